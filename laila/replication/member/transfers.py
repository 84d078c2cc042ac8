"""Moves large values: from a client to the leader, from there to the other members, and back to a client.

A large value is a file, named by its digest. The log holds only that name, so the file must be on a quorum first.
Suppose that a client writes 100 MB, and that A leads B and C:

1. The client sends `Upload` requests of up to 4 MiB to A, under a *lease* that keeps the unfinished file from being
   removed. A verifies the digest when the last piece has arrived (`upload`).
2. The client sends `Spread`, and A asks B and C to `Fetch` the value. Each pulls the pieces from A (`fetch`), which
   reads them from its file (`serve`).
3. Once B or C has it, the client sends the transaction, and A appends that to the log.
4. If C was down, it later finds the digest in the log or in a snapshot, and pulls the value from A or B. It does the
   same if its own file turns out to be damaged.

The rule is that a member pulls what it lacks, from any member that has it. So one mechanism serves writes, catching up
and repair, and the leader keeps no state for a transfer. Jobs read and write the files, so the member's thread never
waits.
"""

from __future__ import annotations

import contextlib
import logging
from collections import deque
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NamedTuple

from blake3 import blake3

from laila.codec import Buffer
from laila.errors import BadValue, Busy, Corrupt, LailaError, NotFound, StorageError
from laila.replication import protocol, timeouts
from laila.replication.commands import Row
from laila.replication.member.host import Host
from laila.replication.member.retention import DOWNLOAD, SNAPSHOT, WRITE, Retention, ValueLease
from laila.replication.member.tasks import Tasks
from laila.replication.protocol import MAX_PIECES, Missing, Pieces
from laila.replication.storage.directory import Directory
from laila.replication.storage.values import IncomingValue, Piece
from laila.replication.window import FULL_PIECE, MAX_REQUESTS, MAX_WINDOW, Flight, Window
from laila.system.files.durable_files import sync_directory
from laila.system.files.extents import Extent, pieces_of
from laila.system.memory import buffers

log = logging.getLogger("laila.replication")

_VERIFY_BYTES = 64 << 20
"""The bytes of values after which one job of verifying ends."""
_MAX_OPEN = 2 * MAX_REQUESTS
"""The most incomplete values of one upload, and the most gaps in each."""


@dataclass(slots=True)
class Shortfall:
    """The values that could not be fetched.

    Attributes:
        values: The size of each, by digest.
        lost: Those of them that the first source has lost.
        failures: The error of each source that has not answered, and so may have some.
    """

    values: dict[bytes, int]
    lost: set[bytes] = field(default_factory=set)
    failures: dict[str, LailaError] = field(default_factory=dict)

    def error(self) -> LailaError:
        return no_copy(self.failures)


def no_copy(failures: Mapping[str, LailaError]) -> LailaError:
    if not failures:
        return NotFound("no member has an intact copy of the value")
    details = "; ".join(f"{address}: {error}" for address, error in failures.items())
    return Corrupt(f"no member that answers has an intact copy of the value; start the others ({details})")


class _Span(NamedTuple):
    """The part of a value that is asked for."""

    value: IncomingValue
    offset: int
    size: int


class Transfers:
    """The large values of one member while they move. `spare` returns the bytes that its disk may still take.

    Attributes:
        received: The bytes that have arrived from other members since the last snapshot began.
    """

    def __init__(
        self, directory: Directory, retention: Retention, tasks: Tasks, host: Host, spare: Callable[[], int]
    ) -> None:
        self._directory = directory
        self._values = directory.values
        self._retention = retention
        self._tasks = tasks
        self._host = host
        self._spare = spare
        self.received = 0
        self._windows: dict[str, Window] = {}

    # -- for clients --

    async def upload(self, request: protocol.Upload) -> bool:
        """Take a piece of a client's value, and return whether the value is complete. An error discards the value."""
        lease = self._retention.lease(WRITE, request.lease)
        key = request.digest, request.size

        def is_free() -> bool:
            return key not in lease.uploads or not lease.uploads[key].is_busy

        with self._retention.working_for(lease, {}):
            if not is_free() and not await self._tasks.until(is_free, timeouts.ANSWER):
                raise Busy("another piece of the value is still being written")
            if lease.verified.get(request.digest) == request.size:
                return True
            incoming = self._incoming(lease, request)
            if request.offset + len(request.piece) <= incoming.received:
                return False
            incoming.is_busy = True
            try:
                if await self._write(lease, [Piece(incoming, request.offset, request.piece)]):
                    raise BadValue(
                        f"the bytes of the value {request.digest.hex()[:16]} do not match its digest"
                    )
            except BaseException:
                lease.uploads.pop(key, None)
                incoming.discard()
                raise
            incoming.is_busy = False
            if incoming.is_complete:
                lease.uploads.pop(key, None)
            return incoming.is_complete

    async def adopt(
        self, lease: ValueLease, digest: bytes, size: int, pieces: Sequence[Buffer | Extent]
    ) -> None:
        """Give a lease a value that this member's node has received. Its file is linked if possible, or else copied."""
        if self._values.inode(digest):
            return
        incoming = IncomingValue(self._values.temporary(), digest, size)
        with self._retention.working_for(lease, {}), contextlib.ExitStack() as stack:
            stack.callback(incoming.discard)
            if await self._tasks.run(partial(incoming.link, pieces)):
                self._count(lease, size)
                if not await self._tasks.run(incoming.is_damaged):
                    await self._keep(lease, [incoming])
                return
            self.reserve(lease, {digest: size})
            chunks = buffers.chunks(pieces_of(pieces), FULL_PIECE)
            while not incoming.is_complete and not lease.has_ended:
                chunk = await self._tasks.run(partial(next, chunks))
                await self._write(lease, [Piece(incoming, incoming.received, chunk)])

    async def download(self, request: protocol.Download) -> Pieces:
        """Return a piece of a value, which is kept until its last piece has been read. Raises NotFound.

        The piece is `NOT_HERE` if the value is missing because its snapshot is not here. That is not a sign of damage.
        """
        digest = request.digest
        snapshot = self._retention.renew(SNAPSHOT, request.snapshot)
        try:
            size = self._values.path(digest).stat().st_size
        except FileNotFoundError:
            size = 0
        piece = None
        if request.offset < size:
            with self._retention.working_for(self._retention.lease(DOWNLOAD, digest), {digest: size}):
                piece = await self._tasks.run(
                    partial(self._values.read, digest, request.offset, request.size)
                )
        if not piece or request.offset + len(piece) >= size:
            self._retention.end(DOWNLOAD, digest)
        if not piece and request.snapshot and snapshot is None:
            return Pieces([Missing.NOT_HERE])
        if not piece:
            raise NotFound(f"this member does not have the value {digest.hex()[:16]}")
        return Pieces([piece])

    # -- for other members --

    async def serve(self, request: protocol.Pull) -> Pieces:
        """Return the pieces, and for each that cannot be read, why it is `Missing`."""

        def read() -> list[bytes | None]:
            return [self._values.read(digest, offset, size) for digest, _, offset, size in request.pieces]

        self._retention.renew(SNAPSHOT, request.snapshot)
        answer = Pieces()
        for piece, (digest, size, _, _) in zip(await self._tasks.run(read), request.pieces, strict=True):
            if piece:
                answer.append(piece)
            elif await self.inspect(digest, size):
                answer.append(Missing.LOST)
            else:
                answer.append(Missing.NOT_HERE)
        return answer

    async def inspect(self, digest: bytes, size: int) -> bool:
        """Verify the file of a value. Return whether this member needs the value, and has no intact copy."""
        inode = self._values.inode(digest)
        if inode and await self._tasks.run(partial(self._values.intact_size, digest)) is not None:
            return False
        return self._lose(digest, size, inode)

    # -- for this member --

    async def verify(self, lease: ValueLease, values: Mapping[bytes, int]) -> dict[bytes, int]:
        """Have a lease verify the values that are here. Return the others."""
        inodes = {digest: self._values.inode(digest) for digest in values if digest not in lease.verified}
        present = deque(digest for digest, inode in inodes.items() if inode)

        def sizes_of(digests: list[bytes]) -> list[int | None]:
            sizes = [self._values.intact_size(digest) for digest in digests]
            # A killed process may have left a name that is not durable.
            sync_directory(self._values.directory)
            return sizes

        with self._retention.working_for(lease, {digest: values[digest] for digest in present}):
            while present:
                batch = []
                total = 0
                while present and total < _VERIFY_BYTES:
                    batch.append(present.popleft())
                    total += values[batch[-1]]
                for digest, size in zip(batch, await self._tasks.run(partial(sizes_of, batch)), strict=True):
                    if size is None:
                        self._lose(digest, values[digest], inodes[digest])
                    elif self._values.inode(digest):
                        lease.verified[digest] = size
                        self._retention.found([digest])
                self._progress(lease, total)
        return {digest: size for digest, size in values.items() if lease.verified.get(digest) != size}

    async def fetch(
        self, lease: ValueLease, values: Mapping[bytes, int], sources: Sequence[str], snapshot: bytes = b""
    ) -> Shortfall:
        """Have a lease verify these values, and pull those that are not here. Raises StorageError and OSError.

        `snapshot` is the one that the first source keeps open meanwhile.
        """
        with self._retention.working_for(lease, values), contextlib.ExitStack() as stack:
            stack.callback(self._retention.reservations.remove, lease)
            shortfall = Shortfall(await self.verify(lease, values))
            for source in sources:
                lost = shortfall.lost if source == sources[0] else set()
                try:
                    await self._pull(lease, source, shortfall.values, lost, snapshot)
                except _Unanswered as unanswered:
                    shortfall.failures[source] = unanswered.error
                shortfall.values = {
                    digest: size for digest, size in shortfall.values.items() if digest not in lease.verified
                }
        shortfall.lost.intersection_update(shortfall.values)
        return shortfall

    async def fetch_inline(self, row: Row, sources: Sequence[str]) -> bytes:
        """Return an intact copy of a value that is in the table. Raises like `no_copy`."""
        failures = {}
        for source in sources:
            try:
                value: bytes = await self._tasks.ask(
                    source, protocol.GetValue(self._store, row.key, row.digest)
                )
            except NotFound:
                continue
            except LailaError as error:
                failures[source] = error
                continue
            if blake3(value).digest() == row.digest:
                return value
        raise no_copy(failures)

    def reserve(self, lease: ValueLease, values: Mapping[bytes, int]) -> None:
        """Give a lease the space for those of the values that it has none for. Raises StorageError and NotFound."""
        if lease.has_ended:
            raise NotFound("the write has ended")
        wanted = {digest: size for digest, size in values.items() if digest not in lease.reserved}
        self.require_space(sum(wanted.values()), promised=lease.unwritten)
        self._retention.reservations.add(lease, wanted)

    def require_space(self, size: int, promised: int = 0) -> None:
        """Raise StorageError unless these bytes fit beside all that were `promised`, which others may have taken."""
        if size > self._spare():
            self._retention.reservations.suspect_writers()
            raise StorageError(
                f"the disk of {self._directory.root} has no space for {size + promised:,} more bytes; enlarge it, "
                "free some space on it, or forget entries",
                reason="ENOSPC",
                executed="no",
            )

    @property
    def _store(self) -> str:
        return self._directory.identity.store

    def _incoming(self, lease: ValueLease, request: protocol.Upload) -> IncomingValue:
        """Return the file for a piece of an upload. Whichever piece arrives first begins it."""
        key = request.digest, request.size
        incoming = lease.uploads.get(key) or IncomingValue(self._values.temporary(), *key)
        # No client sends so far ahead, so another leader has answered the pieces in the gap.
        gap = request.offset - incoming.received
        has_gap = gap > MAX_WINDOW or (gap > 0 and len(incoming.ahead) >= _MAX_OPEN)
        if has_gap or lease.has_ended:  # it may have ended while this piece waited for the previous one
            raise NotFound("the upload was interrupted; send the value again")
        if key not in lease.uploads and len(lease.uploads) >= _MAX_OPEN:
            raise Busy(f"this upload has {_MAX_OPEN} incomplete values; complete those first")
        lease.uploads[key] = incoming
        return incoming

    async def _pull(
        self, lease: ValueLease, source: str, values: Mapping[bytes, int], lost: set[bytes], snapshot: bytes
    ) -> None:
        """Pull what one source has, many small values at once. Add those that it has lost to `lost`."""
        window = self._windows.setdefault(source, Window(self._host.now))
        files = [IncomingValue(self._values.temporary(), *value) for value in values.items()]
        queue = deque(_Span(file, 0, file.size) for file in files)
        asked = deque[tuple[list[_Span], Flight, Awaitable[Any]]]()
        try:
            while True:
                while window.has_capacity(len(asked)) and (batch := _next_batch(queue, window.piece_size)):
                    self.reserve(lease, {span.value.digest: span.value.size for span in batch})
                    wanted = tuple((one.digest, one.size, offset, size) for one, offset, size in batch)
                    answer = self._tasks.ask(source, protocol.Pull(self._store, wanted, snapshot))
                    asked.append((batch, window.send(sum(span.size for span in batch)), answer))
                if not asked:
                    return
                batch, flight, answer = asked[0]
                pieces = await _from_source(answer)
                asked.popleft()
                window.arrived(flight)
                lost.update(await self._take(lease, source, batch, pieces))
        finally:
            for _, flight, _ in asked:
                window.abandon(flight)
            for file in files:
                file.discard()  # a complete one has another name by now

    async def _take(self, lease: ValueLease, source: str, batch: list[_Span], answer: Pieces) -> list[bytes]:
        """Write the pieces that a source has sent. Return the digests of the values that it has lost."""
        lost = []
        pieces = []
        damaged = []
        for (incoming, offset, size), data in zip(batch, answer, strict=True):
            if incoming.is_discarded:
                continue
            if data is Missing.LOST:
                lost.append(incoming.digest)
            if isinstance(data, Missing):
                incoming.discard()
            elif len(data) == size:
                pieces.append(Piece(incoming, offset, data))
            else:
                damaged.append(incoming)
        for incoming in damaged + await self._write(lease, pieces):
            incoming.discard()
            inspect = protocol.Inspect(self._store, incoming.digest, incoming.size)
            if await _from_source(self._tasks.ask(source, inspect)):
                lost.append(incoming.digest)
        return lost

    async def _write(self, lease: ValueLease, pieces: list[Piece]) -> list[IncomingValue]:
        """Write pieces, and give the values that they complete to a lease. Return those that are damaged."""

        def write() -> list[IncomingValue]:
            self._values.write(pieces)
            return [piece.value for piece in pieces if piece.value.is_damaged()]

        damaged = await self._tasks.run(write) if pieces else []
        self._count(lease, sum(len(piece.data) for piece in pieces))
        if complete := [one for one, _, _ in pieces if one.is_complete and one not in damaged]:
            await self._keep(lease, complete)
        return damaged

    async def _keep(self, lease: ValueLease, complete: list[IncomingValue]) -> None:
        """Give values to a lease, whose files are durable and intact."""
        for incoming in complete:
            lease.values[incoming.digest] = incoming.size
            self._retention.add(incoming)
        await self._tasks.run(partial(sync_directory, self._values.directory))
        lease.verified.update((one.digest, one.size) for one in complete if self._values.inode(one.digest))

    def _count(self, lease: ValueLease, written: int) -> None:
        self._progress(lease, written)
        lease.unwritten = max(0, lease.unwritten - written)

    def _progress(self, lease: ValueLease, size: int) -> None:
        lease.progress += size
        self.received += size

    def _lose(self, digest: bytes, size: int, inode: int) -> bool:
        if inode:
            log.warning("the value %s in %s is damaged", digest.hex()[:16], self._directory.root)
        return self._retention.lose(digest, size, inode)


class _Unanswered(LailaError):
    """The error of another member, as opposed to one of this member's disk."""

    def __init__(self, error: LailaError) -> None:
        super().__init__(str(error))
        self.error = error


async def _from_source(answer: Awaitable[Any]) -> Any:
    try:
        return await answer
    except LailaError as error:
        raise _Unanswered(error) from None


def _next_batch(queue: deque[_Span], max_bytes: int) -> list[_Span]:
    """Take up to `max_bytes` from what is left to ask for. Only the last value may have a rest."""
    batch = list[_Span]()
    while queue and max_bytes > 0 and len(batch) < MAX_PIECES:
        incoming, offset, size = queue.popleft()
        if incoming.is_discarded:
            continue
        if size > max_bytes:
            queue.appendleft(_Span(incoming, offset + max_bytes, size - max_bytes))
        batch.append(_Span(incoming, offset, max(1, min(max_bytes, size))))
        max_bytes -= size
    return batch
