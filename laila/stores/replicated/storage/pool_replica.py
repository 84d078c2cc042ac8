"""A pool as a replica: a pool of one node, or one on a server that several nodes share.

A put verifies the copy, writes its bytes, and then swaps the slot of the name. The version is stored at the moment of
the swap; a program whose swap fails reads the slot again. Then the bytes of the old slot are deleted. After a kill at
any point the old version or the new one is there, and at most some bytes that no slot names. `scrub` deletes these
after one hour.

- A swap with an unknown outcome may have been done, or may still be done: bytes that the slot may name stay.
- A reader whose bytes disappeared reads the slot again. They are lost only if the slot still names them.
- A replica is as durable as its pool: what a server without persistence loses, the replica has lost. The stamp is
  lost too, so the answers of an empty replica do not count.
"""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, replace
from functools import partial

from laila.artifacts import TrustSet
from laila.codec import Encoded
from laila.common.buffers import same
from laila.common.name_rules import check_name
from laila.errors import Corrupt, LimitExceeded, StorageError, UntrustedSigner
from laila.pools import Pool
from laila.stores.replicated.model.replica import ReplicaIdentity
from laila.stores.replicated.model.version_file import VersionFile
from laila.stores.replicated.model.versions import VersionInfo
from laila.stores.replicated.storage.clones import original_of
from laila.stores.replicated.storage.pool_layout import UNREADABLE, NameRecord, PoolLayout, content, parsed
from laila.stores.replicated.storage.stored_records import IDENTITY, MEMBERSHIP
from laila.stores.replicated.storage.stored_replica import StoredReplica

STRAY = 3600.0
"""Seconds after which bytes that no slot names are deleted."""
SLOW = 60.0
"""A put that takes more seconds than this checks afterwards that its bytes were not deleted as stray."""
_LOCAL = ("memory", "filesystem", "sqlite")


@dataclass(slots=True)
class _Body:
    """The bytes of a version that is being put."""

    copy: VersionFile
    slot: NameRecord | None = None
    """Refers to them; None before they are written, and from the moment when the slot of the name may refer to them."""
    since: float = 0.0
    """Seconds of the epoch when the first of them was written."""


class PoolReplica(StoredReplica[NameRecord]):
    """The replica of `store` in a pool. The pool must have no upstream, and its owner closes it.

    Several replicas may be in one pool under different store names. Programs that share a pool share its replica.
    """

    def __init__(self, pool: Pool, trust: TrustSet, *, where: str, store: str = "store") -> None:
        super().__init__(where, trust)
        self.remote = pool.kind not in _LOCAL
        self._layout = PoolLayout(pool, store)
        self._replacing = threading.Lock()
        self._document: tuple[Encoded, bytes] | None = None
        self._strays: dict[str, float] = {}

    def identity(self) -> ReplicaIdentity:
        """Programs ask for the stamp first, and again every second. So this is where the format is checked."""
        self._require()
        self._layout.check_format(self.where)
        return super().identity()

    def set_identity(self, identity: ReplicaIdentity, before: ReplicaIdentity | None = None) -> bool:
        self._require()
        if not self._layout.check_format(self.where):
            self._layout.write_format()
        return super().set_identity(identity, before)

    def mark_suspect(self, name: str, reason: str) -> None:
        self._require()
        slot = self._slot(check_name("artifact", name))
        copy = None if slot.info is None else self._read_verified(name, slot)
        if isinstance(copy, UntrustedSigner):  # other processes may trust it
            raise copy
        super().mark_suspect(name, reason)

    def quarantined(self) -> list[str]:
        self._require()
        return self._layout.noted()

    # -- records --

    @property
    def _pool(self) -> Pool:
        self._require()
        return self._layout.pool

    def _home(self) -> str:
        kind, _, path = self._pool.place.partition(":")
        return path if kind in ("filesystem", "sqlite") else ""

    def _location(self, record: str) -> str:
        return f"the pool's entry {self._layout.records[record]!r}"

    def _identity_in(self, record: bytes | None) -> ReplicaIdentity:
        """A pool that was copied also tells where its original is."""
        identity = super()._identity_in(record)
        if record is None or identity.at_home is not False:
            return identity
        return replace(identity, original=original_of(record, self._home()))

    def _number(self) -> int:
        with self._readable(MEMBERSHIP):
            entry = self._pool.get(self._layout.membership)
            number = 0 if entry is None else parsed(entry).get("number")
            if type(number) is not int:
                raise Corrupt("it names no number")
            return number

    def _read(self, record: str) -> bytes | None:
        key = self._layout.records[record]
        for _ in self._tries(f"read the {record}"):
            entry = self._pool.get(key)
            try:
                return self._content(record, entry)
            except Corrupt:
                if same(entry, self._pool.get(key)):  # else a newer one took its place just now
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
                raise Corrupt("its document is not there")
            known = self._document = entry, content(document)
        return known[1]

    def _change(self, record: str, action: str, decide: Callable[[bytes | None], bytes | None]) -> bool:
        key, member = self._layout.records[record], record == MEMBERSHIP
        for _ in self._tries(action):
            with self._readable(record):
                entry = self._pool.get(key)
            now = self._undamaged(record, partial(self._content, record, entry))
            after = decide(now)
            if after is None or after == now:
                return after is not None
            mine = self._layout.entry_of(record, after, self._number_in(after) if member else 0)
            taken = self._exchanged(key, entry, mine)
            unused = entry if taken else mine
            if member and unused is not None:
                self._pool.delete(str(parsed(unused)["document"]))
            if taken:
                return True
        raise AssertionError

    def _exchanged(self, key: str, before: Encoded | None, after: Encoded) -> bool:
        """Swap an entry. When the outcome is unknown, read the entry to find it. Raises StorageError when it stays
        unknown: then `after` may be there, or may still arrive.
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

    def _put(self, copy: VersionFile) -> VersionInfo:
        try:
            return super()._put(copy)
        except LimitExceeded as error:
            raise StorageError(
                f"cannot keep {copy.name!r} in {self.where}: {error}", reason="ENOSPC"
            ) from error

    def _changed(self) -> list[str]:
        names = self._layout.names()
        return [*names, *(self._names.slots().keys() - set(names))]

    def _slots(self, names: Iterable[str]) -> Iterator[tuple[str, NameRecord]]:
        for name, entry in self._layout.heads(names):
            known = self._names.get(name)
            if known is None or known.entry is None or entry is None or known.entry.head != entry.head:
                known = NameRecord.of(entry)
            yield name, known

    def _open(self, name: str, slot: NameRecord, again: bool) -> VersionFile | None:
        return self._layout.open(name, slot, self._trust)

    def _complete(self, slot: NameRecord) -> bool:
        return self._layout.whole(slot)

    @contextlib.contextmanager
    def _written(self, copy: VersionFile) -> Iterator[_Body]:
        body = _Body(copy)
        try:
            yield body
        finally:
            if body.slot is not None:
                with contextlib.suppress(StorageError):  # then they are stray
                    self._layout.drop(body.slot)

    def _place(self, name: str, slot: NameRecord, info: VersionInfo, body: _Body) -> NameRecord | None:
        if body.slot is None:
            body.since = time.time()
            body.slot = self._layout.store(body.copy)
        mine, body.slot = body.slot, None
        try:
            after = self._swap(name, slot, replace(mine, suspect=slot.suspect))
        except LimitExceeded:  # the swap was not started
            body.slot = mine
            raise
        if after is None:
            body.slot = mine
            return None
        with contextlib.suppress(StorageError):  # then they are stray
            self._layout.drop(slot)
        if abs(time.time() - body.since) > SLOW and not self._layout.whole(after):
            return None  # they were deleted as stray meanwhile: they are written again
        return after

    def _mark(self, name: str, slot: NameRecord, reason: str, writing: bool) -> NameRecord | None:
        if slot.entry is UNREADABLE and not writing:
            raise StorageError("it cannot be compared, so a read must not replace it", reason="EBADMSG")
        return self._swap(name, slot, slot.with_new_mark(reason))

    def _set_aside_in(self, name: str, slot: NameRecord, reason: str) -> NameRecord | None:
        note = self._layout.note(name, slot, reason)
        after = self._swap(name, slot, NameRecord().with_new_mark(reason))
        if after is None and note:
            self._pool.delete(note)
        return after

    def _clear(self, name: str, slot: NameRecord) -> NameRecord | None:
        return self._swap(name, slot, replace(slot, suspect=None))

    def _swap(self, name: str, slot: NameRecord, after: NameRecord) -> NameRecord | None:
        """Replace the state of a name. Return the new state; None when the old one was not there any more."""
        key, entry = self._layout.head(name), after.record()
        if slot.entry is not UNREADABLE:
            done = self._exchanged(key, slot.entry, entry)
        else:
            # It cannot be compared. If another process stores a version at the same moment, the mark replaces it: the
            # name is suspect then, and the loss is visible.
            with self._replacing:
                done = dict(self._layout.heads([name]))[name] is UNREADABLE
                if done:
                    self._pool.put(key, entry)
        return replace(after, entry=entry, suspicion="") if done else None

    def _sweep(self) -> None:
        """Delete bodies that this process has seen for an hour without a slot that names them."""
        now = time.monotonic()
        try:
            strays = self._layout.strays()
        except Corrupt:  # the slot may name any of the bodies
            return
        since = {body: self._strays.get(body, now) for body in strays}
        old = [body for body, first in since.items() if now - first > STRAY]
        for body in old:
            with contextlib.suppress(StorageError):  # a read-only replica can still be read
                self._pool.delete_many(strays[body])
                del since[body]
        self._strays = since
