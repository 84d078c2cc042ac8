"""Signed artifacts: read, verify and write MAIF 2.1 files. `laila.stores` shares them between programs.

It may import `pools` and the packages below it. Start reading at docs/internals/maif.md for the format, and then at
`artifact.py`. The names below are imported on first use.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from laila.system.lazy import lazy_names

if TYPE_CHECKING:
    from laila.artifacts.artifact import Artifact, UnsignedWarning
    from laila.artifacts.file_writer import Saved
    from laila.artifacts.head import Head, read_head
    from laila.artifacts.layout import Version
    from laila.artifacts.shortcuts import create_maif, load_maif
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
__getattr__ = lazy_names(
    __name__,
    {
        ".artifact": "Artifact UnsignedWarning",
        ".file_writer": "Saved",
        ".head": "Head read_head",
        ".layout": "Version",
        ".shortcuts": "create_maif load_maif",
        ".signing": "Signer certify default_identity",
        ".trust": "TrustSet",
        ".verification": "Finding",
    },
)


def __dir__() -> list[str]:
    return __all__
