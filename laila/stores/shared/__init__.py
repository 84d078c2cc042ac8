"""Stores of signed artifacts on volumes that nodes share."""

from __future__ import annotations

from typing import TYPE_CHECKING

from laila.system.files.volume_verdict import UnprobedVolume

if TYPE_CHECKING:
    from laila.stores.shared.store import SharedArtifactStore

__all__ = ["SharedArtifactStore", "UnprobedVolume"]


def __getattr__(name: str) -> type[SharedArtifactStore]:
    """Import the store on first use: the replicated store needs only `store_directory` of this package."""
    if name != "SharedArtifactStore":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from laila.stores.shared.store import SharedArtifactStore

    return SharedArtifactStore
