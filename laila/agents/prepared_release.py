"""Lets a keeper free its worker's task after SIGTERM, while the worker itself is stuck in a call.

The keeper has no key. The worker signs one release for its lease in advance, which fits each of its claims.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from laila.agents.leases import Leases
from laila.agents.on_volume import VolumeStorage
from laila.agents.signed_files import AgentFiles
from laila.agents.storage import AgentStorage
from laila.agents.tasks import Tasks
from laila.artifacts import Signer, TrustSet
from laila.connection.opening import Storage, table_opener
from laila.stores.shared.store_locks import StoreLocks
from laila.system.files.volume_verdict import VolumeGuard
from laila.system.runtime.clock import SYSTEM
from laila.trust.identity import Identity
from laila.trust.keyring import Secret

if TYPE_CHECKING:
    from laila.coordination.table import Table

_LOCK_TIMEOUT = 10.0


@dataclass(frozen=True, slots=True)
class PreparedRelease:
    """A picklable function that releases a task if the `lease` holds it. `record` is the signed release."""

    open_storage: Callable[[], AgentStorage]
    lease: str
    record: bytes

    def __call__(self, task_id: str) -> None:
        storage = self.open_storage()
        leases = Leases(storage)
        tasks = Tasks(storage.logs, storage.signatures, leases.alive, storage.clock)
        if tasks.append_release(task_id, self.lease, self.record):
            leases.announce_release()


def storage_opener(
    storage: AgentStorage, shared_path: Storage, secret: Secret | None, locks: object
) -> Callable[[], AgentStorage] | None:
    """Return a picklable function that opens an agent's storage in another process, or None if no other can."""
    if not isinstance(storage, VolumeStorage):
        open_table = table_opener(shared_path, secret)
        return None if open_table is None else partial(_pool_storage, open_table)
    if locks is None or isinstance(locks, str):
        return partial(_volume_storage, storage.files.root, locks)
    return None


def _volume_storage(root: Path, locks: str | None) -> AgentStorage:
    files = AgentFiles(root, TrustSet(), create=False)
    storage = VolumeStorage(files, SYSTEM)
    volume = VolumeGuard(root, file_locks=locks is None, example="")
    locking = StoreLocks(files, volume, locks, timeout=_LOCK_TIMEOUT, node="")
    files.enable_writing(Signer.of(Identity.ephemeral(), None), locking, storage.clock.refresh)
    return storage


def _pool_storage(open_table: Callable[[], Table]) -> AgentStorage:
    from laila.agents.on_pool import PoolStorage  # agents on a directory need no pools

    return PoolStorage(open_table(), TrustSet(), SYSTEM, None)
