"""Moves large values and snapshots. Their files are read and written by jobs, so the member's thread never waits.

A member pulls what it lacks, from any member that has it: a value that a client is about to write, one that an entry
names, one that is damaged here, or a whole snapshot.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from laila.errors import Busy, Corrupt, LailaError, NotFound
from laila.replication import timeouts
from laila.replication.commands import Row
from laila.replication.member.host import Host, Reply
from laila.replication.storage.directory import Directory
from laila.replication.storage.snapshots import Snapshot, SnapshotWriter
from laila.replication.storage.table import Header
from laila.replication.storage.values import Upload, digest_of

MIN_PIECE, MAX_PIECE = 64 << 10, 4 << 20
_MAX_SNAPSHOTS = 16


def next_piece_size(size: int, seconds: float) -> int:
    """Adapt the size of a piece to its link, where heartbeats and small writes queue behind it."""
    return max(MIN_PIECE, size // 2) if seconds > 2 * timeouts.TICK else min(MAX_PIECE, 4 * size)


@dataclass(slots=True)
class _Fetch:
    received: int = 0
    waiting: list[Reply] = field(default_factory=list)


class Transfers:
    """The large values of one member while they move. `sources` returns the others' addresses, the leader's first.

    Attributes:
        in_use: For values that no entry may name yet or any more: the monotonic time until which they are kept.
        received: The bytes that have arrived from other members since the last snapshot began.
    """

    def __init__(self, directory: Directory, host: Host, sources: Callable[[], list[str]]) -> None:
        self._directory, self._values, self._host, self._sources = directory, directory.values, host, sources
        self.in_use: dict[bytes, float] = {}
        self.received = 0
        self._uploads: dict[bytes, tuple[Upload, float]] = {}
        self._fetches: dict[bytes, _Fetch] = {}

    def upload(self, reply: Reply, id: bytes, digest: bytes, size: int, offset: int, piece: bytes) -> None:
        """Take the next piece of a client's value. The answer is whether the value is complete."""
        upload, _ = self._uploads.pop(id, None) or (Upload(self._values, digest, size), 0)
        if offset != upload.received:
            upload.discard()
            raise NotFound("the upload was interrupted; send the value again")

        def written(complete: Any) -> None:
            if complete is False:
                self._uploads[id] = upload, self._deadline()
            else:
                upload.discard()
                self.keep(digest)
            reply(complete)

        self.keep(digest)
        self._host.spawn(partial(upload.write, piece), written)

    def download(self, reply: Reply, digest: bytes, offset: int, size: int) -> None:
        if not self._values.has(digest):
            raise NotFound(f"this member does not have the value {digest.hex()[:16]}")
        self.keep(digest)
        self._host.spawn(partial(self._values.read, digest, offset, min(size, MAX_PIECE)), reply)

    def fetch(self, reply: Reply | None, digest: bytes, size: int) -> None:
        """Get a value from another member. The answer is True, or after a while the bytes so far."""
        self.keep(digest)
        if digest not in self._fetches:
            if self._values.has(digest):
                if reply is not None:
                    reply(True)
                return
            self._fetches[digest] = _Fetch()
            job = partial(self.pull, self._sources(), digest, size)
            self._host.spawn(job, partial(self._fetched, digest))
        if reply is not None:
            self._fetches[digest].waiting.append(reply)

    def pull(self, sources: Sequence[str], digest: bytes, size: int) -> bool:
        """In a job: replace a value with an intact copy. Raises NotFound only if every source says it has none."""
        return bool(self._from_any(sources, partial(self._pull_from, digest=digest, size=size)))

    def pull_inline(self, sources: Sequence[str], row: Row) -> bytes:
        """Like `pull`, for a value in the table, which it returns."""

        def ask(source: str) -> bytes:
            value: bytes = self._host.call(source, ("value", self._store, row.key, row.digest))
            if hashlib.sha256(value).digest() != row.digest:
                raise Corrupt("its copy is damaged")
            return value

        return bytes(self._from_any(sources, ask))

    def keep(self, digest: bytes) -> None:
        self.in_use[digest] = self._deadline()

    def tick(self, report: bool) -> None:
        """Discard abandoned uploads. With `report`, tell those who wait for a value how much of it has arrived."""
        now = self._host.now()
        for id in [id for id, (_, deadline) in self._uploads.items() if deadline < now]:
            self._uploads.pop(id)[0].discard()
        for digest, fetch in self._fetches.items() if report else ():
            self.keep(digest)
            waiting, fetch.waiting = fetch.waiting, []
            for reply in waiting:
                reply(fetch.received)

    @property
    def _store(self) -> str:
        return self._directory.identity.store

    def _deadline(self) -> float:
        return self._host.now() + timeouts.NO_PROGRESS

    def _fetched(self, digest: bytes, outcome: Any) -> None:
        self.keep(digest)
        for reply in self._fetches.pop(digest).waiting:
            reply(outcome)

    def _from_any(self, sources: Sequence[str], attempt: Callable[[str], Any]) -> Any:
        failure: LailaError = NotFound("no member has an intact copy of the value")
        for source in sources:
            try:
                return attempt(source)
            except (NotFound, Corrupt):
                continue
            except LailaError as error:
                failure = error
        raise failure

    def _pull_from(self, source: str, digest: bytes, size: int) -> bool:
        upload, piece_size = Upload(self._values, digest, size), 4 * MIN_PIECE
        try:
            while True:
                began = self._host.now()
                piece = self._host.call(
                    source, ("download", self._store, digest, upload.received, piece_size)
                )
                piece_size = next_piece_size(piece_size, self._host.now() - began)
                if not piece:
                    raise Corrupt("its copy is truncated")
                self.received += len(piece)
                if upload.write(piece):
                    return True
                if fetch := self._fetches.get(digest):
                    fetch.received = upload.received
        finally:
            upload.discard()


class Snapshots:
    """The snapshots that one member serves, and the one that it receives."""

    def __init__(self, directory: Directory, host: Host, transfers: Transfers) -> None:
        self._directory, self._host, self._transfers = directory, host, transfers
        self._open: dict[bytes, tuple[Snapshot, float]] = {}
        self.receiving = False

    @property
    def in_use(self) -> bool:
        """Whether a snapshot may need values that the table no longer has."""
        return self.receiving or bool(self._open)

    def add(self, snapshot: Snapshot) -> tuple[bytes, bytes, Any]:
        """Serve a snapshot. Return its id, its header and its sessions."""
        if len(self._open) >= _MAX_SNAPSHOTS:
            snapshot.close()
            raise Busy(
                f"{_MAX_SNAPSHOTS} backups or rebuilds are reading this member already; try again later"
            )
        id = os.urandom(16)
        self._open[id] = snapshot, self._host.now() + timeouts.NO_PROGRESS
        return id, snapshot.header.pack(), snapshot.sessions

    def get(self, id: bytes) -> Snapshot:
        if id not in self._open:
            raise NotFound(
                "the snapshot has ended, because its member was restarted or it was not read; try again"
            )
        self._open[id] = self._open[id][0], self._host.now() + timeouts.NO_PROGRESS
        return self._open[id][0]

    def close(self, id: bytes) -> None:
        if id in self._open:
            self._open.pop(id)[0].close()

    def expire(self, now: float) -> None:
        for id in [id for id, (_, deadline) in self._open.items() if deadline < now]:
            self.close(id)

    def renew_all(self) -> None:
        """Keep the snapshots while a large value is being read, which may be one of theirs."""
        for id in self._open:
            self.get(id)

    def receive(self, sources: Sequence[str]) -> SnapshotWriter:
        """In a job: copy a snapshot of the first source, with its large values."""
        store, call = self._directory.identity.store, partial(self._host.call, sources[0])
        id, header, sessions = call(("open_snapshot", store, 0))
        try:
            writer = SnapshotWriter(self._directory.values.temporary(), Header.unpack(header), sessions)
            try:
                after, self._transfers.received = b"", 0
                while page := call(("snapshot_page", store, id, after)):
                    writer.add([self._completed(sources, fields) for fields in page])
                    after = page[-1][0]
                    self._transfers.received += sum(len(fields[0]) + len(fields[8] or b"") for fields in page)
                writer.finish()
            except BaseException:
                writer.discard()
                raise
            return writer
        finally:
            with contextlib.suppress(LailaError):
                call(("close_snapshot", store, id))

    def _completed(self, sources: Sequence[str], fields: Sequence[Any]) -> Sequence[Any]:
        """Return a row of a page once its value is here and intact, unless it is damaged on all members."""
        with contextlib.suppress(NotFound):
            if fields[8] is None:
                row = Row._make(fields[:9])
                if digest_of(self._directory.values.path(row.digest)) != row.digest:
                    self._transfers.pull(sources, row.digest, row.size)
            elif hashlib.sha256(fields[8]).digest() != fields[3]:
                return (
                    *fields[:8],
                    self._transfers.pull_inline(sources[1:], Row._make(fields[:9])),
                    *fields[9:],
                )
        return fields
