"""Taking a backup: list the names on a quorum, and read each one as any client would.

Reads are linearizable, so each name is saved as it was at some moment after the backup began. Replicas keep only the
newest version of a name, so those moments differ. A manifest needs more than that: replacing it deletes entries that
were listed, and adds others that were not. So manifests are read last, each along with the entries that it names then.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable, Iterable, Sequence

from laila.codec import Buffer
from laila.common.concurrency import in_parallel
from laila.common.ids import COPY, DIGEST, INDEX, MEMBERS, NAMED_ID, NAMED_VERSION, split_reference
from laila.entries import Entry
from laila.errors import BadValue, Corrupt
from laila.manifests import Manifest
from laila.pooling.expiry import NOTICE_KEY
from laila.pooling.manifest_index import LOCK_KEY, read_list
from laila.stores.replicated.backup.archive import BackupSummary, BackupWriter, OnProgress, no_progress
from laila.stores.replicated.model.replica import MAX_BATCH, PARALLEL
from laila.stores.replicated.model.version_file import CHUNK, VersionFile
from laila.stores.replicated.model.versions import ENTRY
from laila.stores.replicated.pool import name_of, record_in
from laila.stores.replicated.register.edit_lock import EDIT_LOCK
from laila.stores.replicated.register.entry_writes import version_of
from laila.stores.replicated.store import ReplicatedStore

NOTICE = ENTRY + NOTICE_KEY
_MANIFEST_ATTEMPTS = 10


def dump(
    store: ReplicatedStore, write: Callable[[Buffer], object], progress: OnProgress = no_progress
) -> BackupSummary:
    """Write a backup of all artifacts and entries through `write`. Raises like `ReplicatedStore.load`."""
    return _Dump(store, BackupWriter(write, store.view.store, store._signer), progress).run()


def batches_of(names: Sequence[str]) -> list[Sequence[str]]:
    """Split names into batches that fit into one request."""
    return [names[start : start + MAX_BATCH] for start in range(0, len(names), MAX_BATCH)]


class _Dump:
    def __init__(self, store: ReplicatedStore, writer: BackupWriter, progress: OnProgress) -> None:
        self._store, self._writer, self._progress = store, writer, progress
        self._large = threading.Lock()
        """Lets one large version be read at a time, which bounds memory and temporary files."""
        listed = [*store.names(settled=False), *store.entries.names(settled=False)]
        self._names = [name for name in listed if name != ENTRY + LOCK_KEY and not name.startswith(EDIT_LOCK)]
        self._manifests = {
            owner.removeprefix(ENTRY)
            for owner, selector in map(split_reference, self._names)
            if owner.startswith(ENTRY) and selector.startswith(MEMBERS)
        }
        self._manifest_names = {_name(key) for id in self._manifests for key in (id, id + MEMBERS)}

    def run(self) -> BackupSummary:
        indexes = {name for name in self._names if name.endswith(INDEX)}
        self._add_all(set(self._names) - indexes - {NOTICE})
        incomplete = [id for id in sorted(self._manifests) if not self._add_manifest(id)]
        # Writers change these before the entries that they describe, so they are read after them.
        self._add_all([*indexes, NOTICE])
        return self._writer.finish(incomplete)

    def _add_all(self, names: Iterable[str]) -> None:
        new = set(names) - self._writer.names - self._manifest_names
        # Pins come first, so that an expired entry which a manifest keeps is not reclaimed during a restore.
        pins = {name for name in new if split_reference(name)[1].startswith((NAMED_ID, NAMED_VERSION))}
        for group in (pins, new - pins):
            for batch in batches_of(sorted(group)):
                with self._store._call() as limit:
                    found = self._store._register.read_batch(batch, limit)
                for copy in found.values():
                    self._add(copy)
                others = [name for name in batch if name not in found]
                in_parallel(
                    self._read_and_add, others, max_threads=PARALLEL, name="laila-backup", fail_fast=True
                )

    def _read_and_add(self, name: str) -> None:
        with self._store._call() as limit:
            info = self._store._register.newest(name, limit)
        with (
            self._large if info and info.size > CHUNK else contextlib.nullcontext(),
            self._store._call() as limit,
        ):
            self._add(self._store._register.read(name, limit))

    def _add(self, copy: VersionFile | None) -> None:
        if copy is not None and not copy.info.gone:
            self._writer.add(copy)
            done = len(self._writer.names)
            self._progress(done, max(done, len(self._names)), self._writer.summary.bytes)

    def _add_manifest(self, id: str) -> bool:
        """Add a manifest's entries, and then the manifest. Return False if it was replaced during every attempt."""
        entries, names = self._store.entries, [_name(id), _name(id + MEMBERS)]
        for _ in range(_MANIFEST_ATTEMPTS):
            blueprint, pointer = copies = [entries.read(name) for name in names]
            lists = _listed(id + MEMBERS, pointer)
            held = [key for list_key in lists for key in _listed(list_key, entries.read(_name(list_key)))]
            # The blueprint and the pointer are not written atomically, so the list alone may be the wrong one.
            needed = set(map(_name, [*lists, *held, *_leaves(id, blueprint)]))
            self._add_all(needed)
            # What an unchanged manifest lacks is missing in the store too.
            complete = not needed - self._writer.names - self._manifest_names or all(
                version_of(entries.stat(name)) == version_of(None if copy is None else copy.info)
                for name, copy in zip(names, copies, strict=True)
            )
            if complete:
                break
        for copy in filter(None, copies):
            self._writer.add(copy)
        return complete


def _name(key: str) -> str:
    return name_of(key.encode())


def _listed(key: str, copy: VersionFile | None) -> list[str]:
    """Return the keys in a manifest's list or pointer. Any peer can write nonsense there, which is saved as it is."""
    try:
        return [] if copy is None else read_list(key, record_in(copy, key.encode()))
    except Corrupt:
        return []


def _leaves(id: str, blueprint: VersionFile | None) -> list[str]:
    """Return the keys of the entries that a blueprint names by their content."""
    if blueprint is None:
        return []
    try:
        leaves = list(Manifest(Entry.from_record(id, record_in(blueprint, id.encode())).data))
    except (BadValue, Corrupt):  # another kind of entry has replaced it
        return []
    return [
        name if selector.startswith(DIGEST) else name + selector
        for name, selector in map(split_reference, leaves)
        if selector.startswith((COPY, DIGEST))
    ]
