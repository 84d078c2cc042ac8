"""Signed artifacts: MAIF 2.1 files, read, verified and written. The format is described in docs/reference/maif.md."""

from __future__ import annotations

from .artifact import Artifact, UnsignedWarning
from .file_writer import Saved
from .head import Head, read_head
from .layout import Version
from .shortcuts import create_maif
from .signing import Signer, certify, default_identity
from .trust import TrustSet
from .verification import Finding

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
