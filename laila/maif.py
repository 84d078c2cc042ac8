"""The simple interface of the public MAIF library: write `laila.maif` in place of `maif_api`.

docs/reference/coming-from.md lists what is the same, what differs and what is refused.
"""

from __future__ import annotations

from laila.artifacts import Artifact, TrustSet, UnsignedWarning, create_maif, load_maif
from laila.artifacts.shortcuts import quick_multimodal_maif, quick_text_maif

MAIF = Artifact

__all__ = [
    "MAIF",
    "Artifact",
    "TrustSet",
    "UnsignedWarning",
    "create_maif",
    "load_maif",
    "quick_multimodal_maif",
    "quick_text_maif",
]


def __dir__() -> list[str]:
    return __all__
