"""Gives the rows that a client reads their verified values, and moves large ones in a pipeline of pieces."""

from __future__ import annotations

import contextlib
from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator
from functools import partial
from typing import TYPE_CHECKING, Any, Protocol

from blake3 import blake3

from laila.errors import (
    Corrupt,
    NotFound,
)
from laila.replication import protocol
from laila.replication.batch import Value
from laila.replication.commands import (
    Row,
)
from laila.replication.protocol import ANY, Request
from laila.replication.transport import Attempt, Transport
from laila.replication.window import Flight, Window
from laila.system.files.durable_files import closing
from laila.system.files.extents import Extent
from laila.system.memory import buffers
from laila.system.runtime.activity import checkpoint
from laila.system.runtime.interrupts import ignoring

if TYPE_CHECKING:
    from laila.replication.service import ReplicaService
    from laila.system.memory.spool import Placement, Spool

Allocate = Callable[[int], memoryview]
"""Returns writable memory for a large value of this size."""
_SLOW_RATE = 6e6


class Session(Protocol):
    """What is needed of a `Client`."""

    transport: Transport
    downloads: Window
    disk: tuple[Spool, ReplicaService] | None

    def request(self, request: Request, *, allowance: float = 0.0, begun: Attempt | None = None) -> Any: ...


class Loader:
    """Gives the rows of one read their verified values. Over all of its attempts, each large one is allocated once.

    Attributes:
        failed: The key of the last row whose value was gone or damaged.
    """

    __slots__ = ("_allocate", "_buffers", "_client", "_downloads", "_loaded", "_placement", "failed")

    def __init__(self, client: Session, allocate: Allocate, downloads: Downloads | None = None) -> None:
        self._client = client
        self._downloads = downloads
        self._allocate = allocate
        self.failed = b""
        self._placement: Placement | None = None
        self._buffers: dict[int, memoryview | Extent] = {}
        self._loaded: dict[int, bytes] = {}
        """The digest of what is in the buffer for each position of the read."""

    def load_all(self, rows: list[Row | None], snapshot: bytes = b"") -> list[Row | None] | None:
        """Return the rows with their values, or None if they must be read again."""
        self.failed = b""
        if self._client.disk is not None:
            if (count := len(rows) - rows.count(None)) > 1:
                self._placement = self._client.disk[0].placement(count)
        elif buffers.counting():
            buffers.foresee(sum(row.size for row in rows if row) - sum(map(len, self._buffers.values())))
        large = [
            row
            for position, row in enumerate(rows)
            if row and row.value is None and self._loaded.get(position) != row.digest
        ]
        if large:
            self._downloads = Downloads(self._client, snapshot)
            if self._placement is not None:  # a node reads the others from the files of its own member
                large = large[: self._placement.count_in_memory(row.size for row in large)]
            self._downloads.expect(large)
        try:
            loaded = [row and self.load(row, position) for position, row in enumerate(rows)]
        finally:
            if self._downloads is not None:
                self._downloads.close()
        return None if self.failed else loaded

    def load(self, row: Row, position: int = 0) -> Row | None:
        """Return a row with its value. If that is gone or damaged, have it repaired, and return None."""
        if row.value is not None:
            if blake3(row.value).digest() == row.digest:
                return row
        elif self._loaded.get(position) == row.digest or self._fetch(row, position):
            return row._replace(value=self._buffers[position])  # type: ignore[arg-type]  # it is not copied
        self.failed = row.key
        try:
            self._client.request(protocol.Repair(ANY, row.key, row.digest), allowance=reading_time(row.size))
        except NotFound:
            raise damaged(row.key) from None
        except Corrupt as error:
            raise Corrupt(f"{_name(row.key)!r} is damaged, and {error}") from None
        return None

    def _fetch(self, row: Row, position: int) -> bool:
        """Get a large value into its buffer or a file, and return whether it is intact."""
        self._loaded.pop(position, None)
        if self._placement is None and self._client.disk is not None:
            self._placement = self._client.disk[0].placement(1)
        try:
            open_file = partial(self._open_file, row)
            if self._placement and (extent := self._placement.in_file(row.size, open_file)):
                self._buffers[position] = extent
            else:
                self._download(row, position)
        except _Unusable:
            return False
        self._loaded[position] = row.digest
        return True

    def _open_file(self, row: Row) -> Extent:
        """Return the file of the node's own member if it is intact, or else a temporary copy of the leader's."""
        assert self._client.disk is not None
        spool, member = self._client.disk
        with (
            ignoring(OSError),
            closing(member.values.open(row.digest)) as descriptor,
        ):
            own = spool.adopt(descriptor, row.size).content
            if Value([own]).digest == row.digest:
                return own
        return spool.copy(self._pieces(row), row.size).content

    def _download(self, row: Row, position: int) -> None:
        target = self._buffers.get(position)
        offset = 0
        for piece in self._pieces(row):
            if not isinstance(target, memoryview) or len(target) != row.size:
                target = self._allocate(row.size)
                self._buffers[position] = target
            target[offset : offset + len(piece)] = piece
            offset += len(piece)

    def _pieces(self, row: Row) -> Iterator[memoryview]:
        return (self._downloads or Downloads(self._client, b"")).pieces(row)


class Downloads:
    """Gets large values from the leader. It asks for the next ones while the caller takes the first."""

    def __init__(self, client: Session, snapshot: bytes) -> None:
        self._client = client
        self._snapshot = snapshot
        self._expected = deque[Row]()
        self._answers: Generator[tuple[protocol.Download, Any]] | None = None

    def expect(self, rows: Iterable[Row]) -> None:
        """Note the rows that will be loaded next, in this order."""
        self.close()
        self._expected = deque(row for row in rows if row.value is None)

    def pieces(self, row: Row) -> Iterator[memoryview]:
        """Yield a value. Raises _Unusable if it is gone, or at its end if it is damaged."""
        if self._expected and self._expected[0] is row:
            self._expected.popleft()
        else:
            self.close()
        answers = self._answers or pipelined(
            self._client, self._client.downloads, self._requests([row, *self._expected])
        )
        self._answers = None
        with contextlib.ExitStack() as on_error:
            on_error.callback(answers.close)
            yield from self._verified(row, answers)
            on_error.pop_all()
        self._answers = answers

    def close(self) -> None:
        if self._answers is not None:
            self._answers.close()
            self._answers = None

    def _requests(self, rows: list[Row]) -> Iterator[tuple[protocol.Download, int, float]]:
        for row in rows:
            offset = 0
            while offset < row.size:
                size = min(self._client.downloads.piece_size, row.size - offset)
                yield protocol.Download(ANY, row.digest, offset, size, self._snapshot), size, 0.0
                offset += size

    def _verified(self, row: Row, answers: Iterator[tuple[protocol.Download, Any]]) -> Iterator[memoryview]:
        hash = blake3()
        left = row.size
        while left:
            try:
                request, (piece,) = next(answers)
            except NotFound:
                raise _Unusable from None
            if isinstance(piece, protocol.Missing):
                raise NotFound("the snapshot has ended, or its member no longer leads; try again")
            if len(piece) != request.size:
                raise _Unusable
            hash.update(piece)
            yield piece
            left -= len(piece)
        if hash.digest() != row.digest:
            raise _Unusable


class _Unusable(Exception):
    """The leader's copy of a value is gone or damaged."""


def pipelined[R: (protocol.Upload, protocol.Download)](
    client: Session, window: Window, requests: Iterator[tuple[R, int, float]]
) -> Generator[tuple[R, Any]]:
    """Yield each request with its answer, while the next ones are in flight as far as the window allows.

    `requests` has the size of each one's piece, and its allowance.
    """
    sent = deque[tuple[R, float, Flight, Attempt | None]]()
    try:
        while True:
            while window.has_capacity(len(sent)) and (following := next(requests, None)):
                request, size, allowance = following
                attempt = client.transport.send_ahead(request)
                sent.append((request, allowance, window.send(size), attempt))
                if attempt is None:
                    break
            if not sent:
                return
            request, allowance, flight, attempt = sent[0]
            answer = client.request(request, allowance=allowance, begun=attempt)
            sent.popleft()
            window.arrived(flight)
            yield request, answer
            checkpoint()
    finally:
        for _, _, flight, attempt in sent:
            window.abandon(flight)
            if attempt is not None:
                attempt.abandon()


def reading_time(size: int) -> float:
    """Return the seconds in which even a slow member verifies or fetches this many bytes."""
    return size / _SLOW_RATE


def _name(key: bytes) -> str:
    return key[1:].decode(errors="replace")


def damaged(key: bytes) -> Corrupt:
    return Corrupt(
        f"{_name(key)!r} is damaged on every replica; write it again, forget it, or restore a backup"
    )
