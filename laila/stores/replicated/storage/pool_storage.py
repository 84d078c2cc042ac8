"""The storage of a pool replica (pool_layout.py).

A put writes the bytes of the verified copy, and then swaps the slot of the name. The version is stored at the moment of
the swap; a process whose swap fails reads the slot again. Finally the bytes of the old slot are deleted. If the process
is killed at any point, either the old version or the new one is there, plus at most some orphans: bytes that no slot
refers to. A scrub deletes those after an hour.

- A swap with an unknown outcome may have happened, or may still happen. Bytes that the slot may refer to are kept.
- A reader whose bytes have disappeared reads the slot again. They are lost only if the slot still refers to them.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial

from laila.artifacts import Artifact, TrustSet
from laila.codec import Encoded
from laila.common.buffers import same
from laila.errors import Corrupt, LimitExceeded, StorageError
from laila.pools import Pool
from laila.stores.replicated.model.ballots import NO_PROMISE, Promise
from laila.stores.replicated.model.timeouts import Timeouts
from laila.stores.replicated.model.version_file import VersionFile
from laila.stores.replicated.model.versions import VersionInfo
from laila.stores.replicated.storage.base import DAMAGED, IDENTITY, MEMBERSHIP, ReadRecord, Storage
from laila.stores.replicated.storage.clones import original_of
from laila.stores.replicated.storage.pool_layout import (
    UNREADABLE,
    NameRecord,
    PoolLayout,
    content,
    parsed,
    written,
)

_LOCAL = ("memory", "filesystem", "sqlite")


@dataclass(slots=True)
class _Body:
    """The bytes of a version that is being put."""

    copy: VersionFile
    slot: NameRecord | None = None
    """The slot that refers to them. None before they are written, and once the name's own slot may refer to them."""
    since: float = 0.0
    """When the first of them was written, in seconds since the epoch."""


class PoolStorage(Storage[NameRecord]):
    """The entries of one store's replica in a pool."""

    def __init__(
        self,
        pool: Pool,
        store: str,
        where: str,
        trust: TrustSet,
        timeouts: Timeouts,
        require: Callable[[], None],
    ) -> None:
        super().__init__(where, trust, timeouts, require)
        self.remote = pool.kind not in _LOCAL
        self.layout = PoolLayout(pool, store)
        self._replacing = threading.Lock()
        self._document: tuple[Encoded, bytes] | None = None
        self._orphans: dict[str, float] = {}
        """When each orphan was first seen."""

    # -- records --

    @property
    def _pool(self) -> Pool:
        self.require()
        return self.layout.pool

    def home(self) -> str:
        kind, _, path = self._pool.place.partition(":")
        return path if kind in ("filesystem", "sqlite") else ""

    def location(self, record: str) -> str:
        return f"the pool's entry {self.layout.records[record]!r}"

    def original(self, identity: bytes) -> str:
        return original_of(identity, self.home())

    def membership_number(self) -> int:
        with self.reading(MEMBERSHIP):
            entry = self._pool.get(self.layout.membership)
            number = 0 if entry is None else parsed(entry).get("number")
            if type(number) is not int:
                raise Corrupt("it has no number")
            return number

    def read_record(self, record: str) -> bytes | None:
        key = self.layout.records[record]
        for _ in self.attempts(f"read the {record}"):
            entry = self._pool.get(key)
            try:
                return self._content(record, entry)
            except Corrupt:
                if same(entry, self._pool.get(key)):  # otherwise a newer one has just replaced it
                    raise
        raise AssertionError

    def _content(self, record: str, entry: Encoded | None) -> bytes | None:
        if entry is None or record == IDENTITY:
            return entry and entry.head
        if record != MEMBERSHIP:
            return content(entry)
        known = self._document
        if known is None or known[0].head != entry.head:
            document = self._pool.get(str(parsed(entry).get("document")))
            if document is None:
                raise Corrupt("its document is missing")
            known = self._document = entry, content(document)
        return known[1]

    def update_record(self, record: str, action: str, update: Callable[[ReadRecord], bytes | None]) -> None:
        key, is_membership = self.layout.records[record], record == MEMBERSHIP
        for _ in self.attempts(action):
            with self.reading(record):
                entry = self._pool.get(key)
            after = update(partial(self._content, record, entry))
            if after is None:
                return
            mine = self.layout.entry_of(
                record, after, Artifact.from_bytes(after).sequence if is_membership else 0
            )
            swapped = self._swap_entry(key, entry, mine)
            unused = entry if swapped else mine
            if is_membership and unused is not None:
                self._pool.delete(str(parsed(unused)["document"]))
            if swapped:
                return

    def _swap_entry(self, key: str, before: Encoded | None, after: Encoded) -> bool:
        """Swap an entry. If the outcome is unknown, read the entry to find out.

        Raises StorageError if it remains unknown: `after` may then be there, or may still arrive.
        """
        try:
            return self._pool.swap(key, before, after)
        except StorageError:
            now = self._pool.get(key)
            if same(now, after):
                return True
            if same(now, before):
                raise
            return False

    # -- names --

    def changed_names(self) -> list[str]:
        names = self.layout.names()
        return [*names, *(self.known.slots().keys() - set(names))]

    def slots(self, names: Iterable[str]) -> Iterator[tuple[str, NameRecord]]:
        for name, entry in self.layout.heads(names):
            known = self.known.get(name)
            if known is None or known.entry is None or entry is None or known.entry.head != entry.head:
                known = NameRecord.of(entry)
            yield name, known

    def open(self, name: str, slot: NameRecord, uncached: bool) -> VersionFile | None:
        return self.layout.open(name, slot, self.trust)

    def is_complete(self, slot: NameRecord) -> bool:
        return self.layout.whole(slot)

    @contextlib.contextmanager
    def stage(self, copy: VersionFile) -> Iterator[_Body]:
        body = _Body(copy)
        try:
            yield body
        finally:
            if body.slot is not None:
                with contextlib.suppress(StorageError):  # they are orphans then
                    self.layout.drop(body.slot)

    def place(self, name: str, slot: NameRecord, info: VersionInfo, body: _Body) -> NameRecord | None:
        if body.slot is None:
            body.since = self.timeouts.clock.wall()
            body.slot = self.layout.store(body.copy)
        mine, body.slot = body.slot, None
        try:
            after = self._swap(name, slot, replace(mine, suspect=slot.suspect))
        except LimitExceeded:  # the swap was not started
            body.slot = mine
            raise
        if after is None:
            body.slot = mine
            return None
        with contextlib.suppress(StorageError):  # they are orphans then
            self.layout.drop(slot)
        if abs(
            self.timeouts.clock.wall() - body.since
        ) > self.timeouts.slow_pool_put and not self.layout.whole(after):
            return None  # a sweep has deleted them as orphans, so they are written again
        return after

    def mark(self, name: str, slot: NameRecord, reason: str, writing: bool) -> NameRecord | None:
        if slot.entry is UNREADABLE and not writing:
            raise StorageError("it cannot be compared, so a read must not replace it", reason="EBADMSG")
        return self._swap(name, slot, slot.with_new_mark(reason))

    def set_aside(self, name: str, slot: NameRecord, reason: str) -> NameRecord | None:
        note = self.layout.note(name, slot, reason)
        after = self._swap(name, slot, NameRecord().with_new_mark(reason))
        if after is None and note:
            self._pool.delete(note)
        return after

    def clear_mark(self, name: str, slot: NameRecord) -> NameRecord | None:
        return self._swap(name, slot, replace(slot, suspect=None))

    def _swap(self, name: str, slot: NameRecord, after: NameRecord) -> NameRecord | None:
        """Replace the state of a name. Return the new state, or None after a conflict."""
        key, entry = self.layout.head(name), after.record()
        if slot.entry is not UNREADABLE:
            done = self._swap_entry(key, slot.entry, entry)
        else:
            # It cannot be compared. If another process stores a version at the same moment, the mark replaces it: the
            # name is suspect then, and the loss is visible.
            with self._replacing:
                done = dict(self.layout.heads([name]))[name] is UNREADABLE
                if done:
                    self._pool.put(key, entry)
        return replace(after, entry=entry, suspicion="") if done else None

    def sweep(self) -> None:
        """Delete the bodies that have been orphans for `Timeouts.orphan_age`, as far as this process has seen."""
        now = self.timeouts.clock.now()
        try:
            orphans = self.layout.orphans()
        except Corrupt:  # the unreadable slot may refer to any of the bodies
            return
        since = {body: self._orphans.get(body, now) for body in orphans}
        old = [body for body, first in since.items() if now - first > self.timeouts.orphan_age]
        for body in old:
            with contextlib.suppress(StorageError):  # a read-only replica can still be read
                self._pool.delete_many(orphans[body])
                del since[body]
        self._orphans = since


@dataclass(frozen=True, slots=True)
class PoolPromises:
    """The `PromiseStorage` of a pool replica. `lost()` has the replica rebuilt, before a damaged promise is removed."""

    storage: PoolStorage
    lost: Callable[[], None]

    def read(self, names: Sequence[str]) -> list[Promise]:
        layout = self.storage.layout
        try:
            return list(map(_promise_in, layout.pool.get_many(list(map(layout.promise, names)))))
        except Corrupt:
            return [self._read_one(name)[1] for name in names]

    def update(self, names: Sequence[str], change: Callable[[str, Promise], Promise]) -> None:
        layout = self.storage.layout
        for name in names:
            for _ in self.storage.attempts(f"promise a ballot for {name!r}"):
                entry, before = self._read_one(name)
                after = change(name, before)
                # An unknown outcome stays an error: an equal entry may be another process's grant of the same ballot.
                if after == before or layout.pool.swap(
                    layout.promise(name), entry, written({"promise": after})
                ):
                    break

    def page(self, after: str, limit: int) -> list[tuple[str, int]]:
        names = sorted(name for name in self.storage.layout.promised_names() if name > after)[:limit]
        return [(name, promise.ballot) for name, promise in zip(names, self.read(names), strict=True)]

    def _read_one(self, name: str) -> tuple[Encoded | None, Promise]:
        layout = self.storage.layout
        try:
            entry = layout.pool.get(layout.promise(name))
            return entry, _promise_in(entry)
        except Corrupt as error:
            self.lost()
            layout.pool.delete(layout.promise(name))
            raise StorageError(
                f"the promise of {self.storage.where} for {name!r} was damaged, so the replica is being rebuilt",
                reason=DAMAGED,
            ) from error


def _promise_in(entry: Encoded | None) -> Promise:
    if entry is None:
        return NO_PROMISE
    match parsed(entry).get("promise"):
        case [int(ballot), int(voted_sequence), int(voted_ballot)]:
            return Promise(ballot, voted_sequence, voted_ballot)
    raise Corrupt("it is not a promise")
