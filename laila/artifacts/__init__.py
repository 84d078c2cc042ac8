"""Signed artifacts: read, verify and write MAIF 2.1 files. See docs/reference/maif.md for the format."""

from __future__ import annotations

from laila.artifacts.artifact import Artifact, UnsignedWarning
from laila.artifacts.file_writer import Saved
from laila.artifacts.head import Head, read_head
from laila.artifacts.layout import Version
from laila.artifacts.shortcuts import create_maif
from laila.artifacts.signing import Signer, certify, default_identity
from laila.artifacts.trust import TrustSet
from laila.artifacts.verification import Finding

__all__ = [
    "Artifact",
    "Finding",
    "Head",
    "Saved",
    "Signer",
    "TrustSet",
    "UnsignedWarning",
    "Version",
    "certify",
    "create_maif",
    "default_identity",
    "load_maif",
    "read_head",
]

load_maif = Artifact.load


def __dir__() -> list[str]:
    return __all__
