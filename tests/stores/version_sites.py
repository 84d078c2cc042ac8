"""A store of any kind whose clock can be advanced, and whose kept files can be counted."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from laila import ReplicatedStore
from laila.coordination.table import ANY_VERSION, Table
from laila.pools.pool_table import PoolTable
from laila.replication.replica_table import ReplicaTable
from laila.stores import rows
from laila.stores.base import Store
from laila.system.runtime.clock import SYSTEM
from tests.stores.machines import CombinedSite


def numbers(store: Store, name: str = "plan") -> list[int]:
    return [version.sequence for version in store.history(name)]


class VersionSite(CombinedSite):
    """A `CombinedSite`, or with the kind "replicated" a `ReplicatedStore`."""

    def __init__(self, root: Path, kind: str, name: str = "site") -> None:
        super().__init__(root, "directory" if kind == "replicated" else kind, name)
        self.kind = kind
        if kind == "replicated":
            self._replicas = f"replicas:{self.volume}"
        self._patch = self.enter_context(pytest.MonkeyPatch.context())

    @property
    def store_argument(self) -> str:
        return self._replicas or self.address

    def open(self, **options: Any) -> Any:
        if self.kind == "replicated":
            return ReplicatedStore([self.volume], **options)
        return super().open(**options)

    def advance(self, seconds: float) -> None:
        """Advance the clock by which artifacts expire."""
        owner, method = {"directory": (type(SYSTEM), "wall"), "replicated": (ReplicaTable, "time")}.get(
            self.kind, (PoolTable, "time")
        )
        before = getattr(SYSTEM if self.kind == "directory" else owner, method)
        if self.kind == "directory":
            self._patch.setattr(owner, method, lambda _: before() + seconds)
        else:
            self._patch.setattr(owner, method, lambda table: before(table) + seconds)

    def kept_files(self, store: Any) -> int:
        if self.kind == "directory":
            return len(list((self.volume / ".laila" / "earlier").rglob("*.maif")))
        return len(self._table(store).names(rows.EARLIER))

    def overwrite_kept(self, store: Any, sequence: int, data: bytes) -> None:
        if self.kind == "directory":
            (self.volume / f".laila/earlier/plan.kept/0-{sequence}.maif").write_bytes(data)
        else:
            self._table(store).put(f"{rows.EARLIER}/plan/{sequence}", ANY_VERSION, data)

    def _table(self, store: Any) -> Table:
        return store._engine.table if self.kind == "replicated" else store._engine._table
