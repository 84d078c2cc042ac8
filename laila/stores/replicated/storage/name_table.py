"""The name table of a directory replica: its entries, its promises, and the ballots of contested artifact files.

Each name has one `NameRow`, stored as a head in the table's file (table_file.py). Every process keeps all heads in
memory, packed and sorted by the hash of the name. So a lookup reads no disk, a name is absent only if it is absent from
a complete and verified set, and the Merkle tree needs no list of names of its own.

- The file is created on the first write, and the directory's format then becomes `replica 2`. From then on a missing
  file is damage.
- A damaged file is replaced with one that has all of its intact rows. If any head is lost, the replica is rebuilt.
- If an older file is put back, a running process restores the promises that it knows, and reports the missing versions
  as losses.
"""

from __future__ import annotations

import bisect
import heapq
import logging
import math
import secrets
import threading
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from typing import NamedTuple, TypeVar

import msgpack

from laila.codec import Buffer
from laila.common.system.durable_files import storage_error
from laila.errors import Corrupt, StorageError
from laila.stores.replicated.model.ballots import NO_PROMISE, Promise, later_promise
from laila.stores.replicated.model.merkle_tree import NameTree, hash_of, span_of
from laila.stores.replicated.model.timeouts import Timeouts
from laila.stores.replicated.model.versions import Found, Suspect, Tag, VersionInfo
from laila.stores.replicated.storage.base import DAMAGED
from laila.stores.replicated.storage.directory_layout import MAX_MARK_SIZE, DirectoryLayout, status_of
from laila.stores.replicated.storage.known_names import KnownNames, Slot
from laila.stores.replicated.storage.records import Records
from laila.stores.replicated.storage.table_file import (
    TRAILER,
    TableFile,
    TableSummary,
    Transaction,
    checksum_of,
    id_of,
    sealed,
)
from laila.stores.shared.store_directory import Fingerprint

log = logging.getLogger("laila.stores.replicated")
T = TypeVar("T")

LIVE, GONE, SUSPECT, _CONTESTED, _OTHER = b"lgscp"
"""The kinds of heads. The last two have only the ballots of an artifact, or a promise."""
_ENTRIES = LIVE, GONE, SUSPECT
_KIND, _HAS_PROMISE, _NAME = 32, 33, 34
"""Offsets in a head: the name's hash, the kind, a flag, the name, a NUL, the fields in msgpack, and the trailer."""
_CACHED_ROWS = 2048
_SALVAGE_PAUSE = 10
"""After a failed salvage, the next one waits this many times as long as it took."""

Ballots = tuple[tuple[str, int], ...]
"""The ballots of an artifact's files, each after its digest."""


class NameRow(NamedTuple):
    """Everything that the table has about one name."""

    promise: Promise = NO_PROMISE
    info: VersionInfo | None = None
    body: int = 0
    """The id of the entry's bytes in the table, or 0 if they are in a file."""
    suspect: Suspect | None = None
    ballots: Ballots = ()

    @property
    def found(self) -> Found:
        return self.suspect or self.info


_NO_ROW = NameRow()
Change = tuple[str, NameRow, Buffer | None]
"""A name, its new row, and the bytes of a new body."""


class Heads:
    """Packed rows, in the order of their hashes. Not thread-safe."""

    def __init__(self, heads: Iterable[bytes] = ()) -> None:
        self.buckets: list[list[bytes]] = [[] for _ in range(256)]
        """By their first byte, because inserting into one long list is slow."""
        self.kinds = Counter[int]()
        self.ballots: dict[str, Ballots] = {}
        self._last_id = self._checksum = 0
        for head in heads:
            self.add(head)

    @property
    def summary(self) -> TableSummary:
        return TableSummary(self._last_id, self._checksum)

    def __iter__(self) -> Iterator[bytes]:
        for bucket in self.buckets:
            yield from bucket.copy()  # so that listings need no lock

    def get(self, hash: bytes) -> bytes | None:
        bucket = self.buckets[hash[0]]
        at = bisect.bisect_left(bucket, hash)
        return bucket[at] if at < len(bucket) and bucket[at].startswith(hash) else None

    def add(self, head: bytes) -> None:
        """Add a head, unless its name has a newer one."""
        hash, bucket, id = head[:_KIND], self.buckets[head[0]], id_of(head)
        at = bisect.bisect_left(bucket, hash)
        if at < len(bucket) and (old := bucket[at]).startswith(hash):
            if id <= id_of(old):
                return
            bucket[at] = head
            self.kinds[old[_KIND]] -= 1
            self._checksum -= checksum_of(old)
        else:
            bucket.insert(at, head)
        self.kinds[head[_KIND]] += 1
        self._checksum += checksum_of(head)
        self._last_id = max(id, self._last_id)
        if head[_KIND] == _CONTESTED:
            self.ballots[_name_in(head)] = _row_in(head).ballots

    def summary_with(self, heads: Collection[bytes]) -> TableSummary:
        """Return what the summary would be after adding these newer heads."""
        replaced = filter(None, [self.get(head[:_KIND]) for head in heads])
        checksum = self._checksum + sum(map(checksum_of, heads)) - sum(map(checksum_of, replaced))
        return TableSummary(max(map(id_of, heads), default=self._last_id), checksum)


class NameTable:
    """The table of one directory. Thread-safe. Methods that use the file raise StorageError."""

    def __init__(
        self, layout: DirectoryLayout, records: Records, timeouts: Timeouts, require: Callable[[], None]
    ) -> None:
        self._layout, self._records, self._clock, self._require = layout, records, timeouts.clock, require
        self.file = TableFile(layout, timeouts)
        self.tree = NameTree(base=self)
        self.known = KnownNames[Slot](str(layout.root), only_doubts=True)
        self._mutex = threading.Lock()
        self._heads = Heads()
        self._rows: dict[str, NameRow] = {}
        """Recently used rows, because one write looks its name up six times."""
        self.foreign_changes = 0
        """How many times the changes of other processes have been read."""
        self._fingerprint: Fingerprint | None = None
        self._current = False
        """Whether a thread holds the file's lock and has read all changes, so that no other needs to look for any."""
        self._damage = ""
        self._salvage_at = -math.inf
        self._lost_promises: dict[str, Promise] = {}
        self._restored = False

    # -- the rows as of the last `refresh` --

    def row(self, name: str) -> NameRow:
        row = self._rows.get(name)
        if row is None:
            with self._mutex:
                if len(self._rows) >= _CACHED_ROWS:
                    self._rows = {}
                head = self._heads.get(hash_of(name))
                row = self._rows[name] = _NO_ROW if head is None else _row_in(head)
        return row

    @property
    def ballots(self) -> Mapping[str, Ballots]:
        """The recorded ballots of artifacts, by name."""
        return self._heads.ballots

    def count(self, kind: int) -> int:
        return self._heads.kinds[kind]

    def entries(self) -> Iterator[tuple[str, int]]:
        """Yield the name and the kind of each entry."""
        return ((_name_in(head), head[_KIND]) for head in self._heads if head[_KIND] in _ENTRIES)

    def promised_names(self, after: str, limit: int) -> list[str]:
        """Return the first `limit` names that sort after `after` and have a promise."""
        start = after.encode(errors="surrogatepass") + b"\1"
        tails = (tail for head in self._heads if head[_HAS_PROMISE] and (tail := head[_NAME:]) > start)
        return [tail.partition(b"\0")[0].decode() for tail in heapq.nsmallest(limit, tails)]

    def hashes(self, prefix: bytes) -> Iterable[bytes]:
        """Implement `TreeBase.hashes`."""
        heads: Iterable[bytes] = self._heads
        if prefix:
            with self._mutex:
                bucket = self._heads.buckets[prefix[0]]
                heads = bucket[span_of(bucket, prefix)]
        return (head[:_KIND] for head in heads if head[_KIND] in _ENTRIES)

    def entry(self, hash: bytes) -> tuple[str, Found]:
        """Implement `TreeBase.entry`."""
        with self._mutex:
            head = self._heads.get(hash)
        if head is None:
            return "", None
        return _name_in(head), _row_in(head).found

    # -- the file --

    def refresh(self) -> None:
        """Read what other processes have changed."""
        if not self._current and not self._is_unchanged():
            self.locked(lambda: None)

    def create(self) -> None:
        """Create the file if there is none yet, which keeps builds that know no table out of the directory."""
        if self.file.inode is None or not self._layout.format.is_upgraded:
            self.locked(lambda: None, writing=True)

    def locked(self, action: Callable[[], T], *, writing: bool = False) -> T:
        """Run `action` with current rows, under the file's lock. If it finds damage, it runs again after a salvage."""
        for _ in range(4):
            exclusive = writing or bool(self._damage or self._lost_promises)
            try:
                with self.file.locked(exclusive):
                    self._prepare(exclusive)
                    if not self._damage and not self._lost_promises:
                        try:
                            self._current = True
                            return action()
                        finally:
                            self._current = False
            except Corrupt as error:
                self._damage, self._fingerprint = str(error), None
        raise self._damaged()

    def write(self, changes: Collection[Change]) -> None:
        """Durably replace the rows of distinct names. Call it from an action of `locked` with `writing`."""
        if not changes:
            return
        transaction, (id, checksum) = Transaction(), self._heads.summary
        rows = {}
        for name, row, data in changes:
            id += 1
            hash = hash_of(name)
            if data is not None:
                row = NameRow(row.promise, row.info, id, row.suspect)
                transaction.bodies.append((id, data))
            if (old := self._heads.get(hash)) is not None:
                transaction.old_heads.append(id_of(old))
                checksum -= checksum_of(old)
                if (body := self.row(name).body) not in (0, row.body):
                    transaction.old_bodies.append(body)
            transaction.heads.append(sealed(hash + _packed(name, row), id))
            rows[name] = row
        self._fingerprint = None  # after an error, the outcome is unknown
        summary = TableSummary(id, checksum + sum(map(checksum_of, transaction.heads)))
        fingerprint = self.file.commit(transaction, summary)
        self._add(transaction.heads, rows)
        self._fingerprint = fingerprint

    def save_promises(self, promises: Mapping[str, Promise]) -> None:
        """Durably store those of these promises that are later than the stored ones."""
        self.refresh()
        if self._promise_changes(promises):
            self.locked(lambda: self.write(self._promise_changes(promises)), writing=True)

    def forget_seen(self) -> None:
        """Accept older rows than were seen, because they were restored on purpose."""
        self._restored = True
        self.known.forget_seen()

    def _promise_changes(self, promises: Mapping[str, Promise]) -> list[Change]:
        return [
            (name, row._replace(promise=promise), None)
            for name, promise in promises.items()
            if (row := self.row(name)).promise != promise and later_promise(row.promise, promise) is promise
        ]

    def _is_unchanged(self) -> bool:
        if self._damage or self._lost_promises or self._restored:
            return False
        try:
            status = status_of(self.file.path)
        except OSError as error:
            raise storage_error(f"read {self.file.path}", error) from error
        if status is None:
            return self.file.inode is None and not self._layout.format.is_upgraded
        fingerprint = self._fingerprint
        return self._layout.is_local and fingerprint is not None and fingerprint.matches(status)

    def _prepare(self, exclusive: bool) -> None:
        """Bring the rows up to date. With the `exclusive` lock, also create or mend the file."""
        if self._damage:
            if not exclusive:
                return
            self._salvage()
        if not self._is_unchanged():
            self._catch_up()
        if not exclusive:
            return
        if self.file.inode is None:
            self._catch_up()  # reads the format again
            self.file.rewrite([], [])
            self._catch_up()
        self._layout.format.upgrade(self._layout.incoming)
        self.write(self._promise_changes(self._lost_promises))
        self._lost_promises = {}

    def _catch_up(self) -> None:
        self._require()
        fingerprint = self.file.open()
        if fingerprint is None:
            self._layout.format.check(now=True)
            if self._layout.format.is_upgraded and self._records.peek_identity().store:
                raise Corrupt("it is missing")
            self._replace(Heads())
        elif (summary := self.file.summary()) != self._heads.summary:
            self.file.sync()
            last_id = self._heads.summary.last_id
            new = list(self.file.heads(last_id)) if last_id else []
            if self._heads.summary_with(new) == summary:
                self._add(new)
            elif (heads := Heads(self.file.heads(0))).summary == summary:
                self._replace(heads)
            else:
                raise Corrupt("rows are missing")
        self._fingerprint, self._restored = fingerprint, False

    def _add(self, heads: Collection[bytes], rows: Mapping[str, NameRow] | None = None) -> None:
        with self._mutex:
            for head in heads:
                self._heads.add(head)
            if rows is None:
                self._rows = {}
                self.foreign_changes += 1
            else:
                self._rows.update(rows)
        self.tree.invalidate(heads)

    def _replace(self, heads: Heads) -> None:
        """Use the heads of a file that does not continue the known one, and note what it lacks."""
        if self._heads.summary.last_id and self._records.is_complete() and not self._restored:
            for old in self._heads:
                if (new := heads.get(old[:_KIND])) != old:
                    self._note_loss(_name_in(old), _row_in(old), _NO_ROW if new is None else _row_in(new))
        with self._mutex:
            before, self._heads, self._rows = self._heads, heads, {}
            self.foreign_changes += 1
        self.tree.invalidate(before)
        self.tree.invalidate(heads)

    def _note_loss(self, name: str, before: NameRow, now: NameRow) -> None:
        if later_promise(now.promise, before.promise) != now.promise:
            self._lost_promises[name] = before.promise
        if before.info is not None and (now.info is None or now.info.tag < before.info.tag):
            self.known.saw(name, before.info.tag)

    def _salvage(self) -> None:
        """Replace the damaged file, unless another process already has."""
        self._require()
        status, began = status_of(self.file.path), self._clock.now()
        if (status and (status.st_dev, status.st_ino)) == self.file.inode:
            if began < self._salvage_at:
                raise self._damaged()
            try:
                self._rewrite_intact_rows()
            except BaseException:
                self._salvage_at = began + _SALVAGE_PAUSE * (self._clock.now() - began)
                raise
        self._damage = ""

    def _rewrite_intact_rows(self) -> None:
        heads = Heads()
        complete = self.file.salvage(heads.add) == heads.summary
        if not complete:
            self._records.start_rebuild()
        bodies = set()
        for head in heads:
            name, row = _name_in(head), _row_in(head)
            if (
                row.body and self.file.readable_body(row.body) is None
            ):  # a repair finds it only if it is marked
                row = NameRow(
                    row.promise, suspect=new_mark(f"the bytes of {name!r} were lost in {self.file.path}")
                )
                heads.add(sealed(head[:_KIND] + _packed(name, row), heads.summary.last_id + 1))
            bodies.add(row.body)
        self.file.rewrite(list(heads), bodies - {0})
        fields = {"path": self.file.path, "reason": self._damage, "rebuilding": not complete}
        log.warning("a damaged name table was replaced", extra=fields)

    def _damaged(self) -> StorageError:
        return StorageError(
            f"{self.file.path} is damaged ({self._damage}); it is repaired as soon as its disk is writable and has "
            "room for a copy of it",
            reason=DAMAGED,
        )


def new_mark(reason: str) -> Suspect:
    """Return a suspect mark with a new id."""
    return Suspect(
        reason.encode(errors="replace")[:MAX_MARK_SIZE].decode(errors="ignore"), secrets.token_hex(8)
    )


def _packed(name: str, row: NameRow) -> bytes:
    promise, info, body, suspect, ballots = row
    kind, version, mark = _CONTESTED if ballots else _OTHER, None, None
    if info is not None:
        kind, tag = GONE if info.gone else LIVE, info.tag
        version = (
            tag.sequence,
            tag.ballot,
            bytes.fromhex(tag.digest),
            info.gone,
            info.size,
            info.at,
            info.receipts,
        )
    if suspect is not None:
        kind, mark = SUSPECT, (suspect.reason, suspect.mark)
    fields = msgpack.packb((promise, version, body, mark, ballots))
    return b"%c%c%b\0%b" % (kind, promise.ballot > 0, name.encode(), fields)


def _name_in(head: bytes) -> str:
    return head[_NAME : head.index(0, _NAME)].decode()


def _row_in(head: bytes) -> NameRow:
    fields = head[head.index(0, _NAME) + 1 : -TRAILER]
    promise, version, body, mark, ballots = msgpack.unpackb(fields, use_list=False)
    info = None
    if version is not None:
        sequence, ballot, digest, gone, size, at, receipts = version
        info = VersionInfo(Tag(sequence, ballot, "", digest.hex()), "", gone, size, at, receipts)
    return NameRow(Promise(*promise), info, body, mark and Suspect(*mark), ballots)
