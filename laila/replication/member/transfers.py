"""Moves large values: from a client to the leader, from there to the other members, and back to a client.

A member pulls what it lacks from any member that has it: the values that a client is about to write, those that the log
or a snapshot names, and those that are damaged here. So one mechanism serves all three, and the leader keeps no state
for a transfer. Jobs read and write the files, so the member's thread never waits.
"""

from __future__ import annotations

import contextlib
import logging
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final

from blake3 import blake3

from laila.codec import Buffer
from laila.errors import BadValue, Busy, Corrupt, LailaError, NotFound, StorageError
from laila.replication import protocol, timeouts
from laila.replication.commands import Row
from laila.replication.member.host import Host
from laila.replication.member.retention import DOWNLOAD, SNAPSHOT, WRITE, Retention, ValueLease
from laila.replication.member.tasks import Tasks
from laila.replication.protocol import MAX_PIECE, MAX_PIECES, Pieces
from laila.replication.storage.directory import Directory
from laila.replication.storage.values import IncomingValue
from laila.system.files.durable_files import sync_directory

log = logging.getLogger("laila.replication")

MIN_PIECE = 64 << 10
_FULL_PIECE = MAX_PIECE - MIN_PIECE
"""The size of the largest piece.

With the rest of its request, such a piece fits into two huge pages, which are much cheaper to allocate.
"""
LOST: Final = False
NOT_HERE: Final = None
"""In place of a piece: the member needs that value too and has no intact copy; or it merely does not have it."""
_VERIFY_BYTES = 64 << 20
"""The bytes of values after which one job of verifying ends."""


def next_piece_size(size: int, seconds: float) -> int:
    """Adapt the size of a piece to its link, where heartbeats and small writes queue behind it."""
    return max(MIN_PIECE, size // 2) if seconds > 2 * timeouts.TICK else min(_FULL_PIECE, 4 * size)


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
        self._writing_behind: bytes | None = None
        """The lease whose piece is being written after its answer. Only one, because no link counts that memory."""

    # -- for clients --

    async def upload(self, request: protocol.Upload) -> bool:
        """Take the next piece of a client's value, and return whether the value is complete.

        A piece before the last may be written after its answer, while the next one travels. That one gets its error.
        """
        if self._writing_behind == request.lease:
            await self._tasks.until(lambda: self._writing_behind != request.lease, timeouts.ANSWER)
        lease = self._retention.lease(WRITE, request.lease)
        digest = request.digest
        if lease.workers:  # as when the client has repeated a request
            raise Busy("the previous piece is still being written")
        incoming = lease.upload
        if lease.verified.get(digest) == request.size:
            return True
        if not request.offset:
            if incoming is not None:
                incoming.discard()
            lease.upload_error = None
            incoming = IncomingValue(self._values.temporary(), digest, request.size)
            lease.upload = incoming
        elif (error := lease.upload_error) is not None:
            lease.upload_error = None
            raise error
        elif incoming is None or (incoming.digest, incoming.size) != (digest, request.size):
            raise NotFound("the upload was interrupted; send the value again")
        if request.offset + len(request.piece) <= incoming.received:
            return False
        appending = self._append(lease, incoming, request)
        if self._writing_behind is None and request.offset + len(request.piece) < request.size:
            self._writing_behind = request.lease
            self._tasks.start(appending, partial(self._written_behind, lease))
            return False
        await appending
        return incoming.is_complete

    async def download(self, request: protocol.Download) -> Pieces:
        """Return a piece of a value, which is kept until its last piece has been read. Raises NotFound.

        The piece is `NOT_HERE` if the value is missing because its snapshot is not here. That is no sign of damage.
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
            return Pieces([NOT_HERE])
        if not piece:
            raise NotFound(f"this member does not have the value {digest.hex()[:16]}")
        return Pieces([piece])

    # -- for other members --

    async def serve(self, request: protocol.Pull) -> Pieces:
        """Return the pieces, with `LOST` or `NOT_HERE` for those that cannot be read."""

        def read() -> list[bytes | None]:
            return [self._values.read(digest, offset, size) for digest, _, offset, size in request.pieces]

        self._retention.renew(SNAPSHOT, request.snapshot)
        answer = Pieces(await self._tasks.run(read))
        for position, (digest, size, _, _) in enumerate(request.pieces):
            if not answer[position]:
                answer[position] = LOST if await self.inspect(digest, size) else NOT_HERE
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
                # One half is written while the other travels.
                wanted = list(shortfall.values.items())
                halves = [dict(half) for half in (wanted[::2], wanted[1::2]) if half]
                pulls = [self._pull(lease, source, half, lost, snapshot) for half in halves]
                for outcome in await self._tasks.together(pulls):
                    if isinstance(outcome, _Unanswered):
                        shortfall.failures[source] = outcome.error
                    elif outcome is not None:
                        raise outcome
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
        """Give a lease the room for those of the values that it has none for. Raises StorageError and NotFound."""
        if lease.has_ended:
            raise NotFound("the write has ended")
        wanted = {digest: size for digest, size in values.items() if digest not in lease.reserved}
        self.require_room(sum(wanted.values()), promised=lease.unwritten)
        self._retention.reservations.add(lease, wanted)

    def require_room(self, size: int, promised: int = 0) -> None:
        """Raise StorageError unless these bytes fit beside all that were `promised`, which others may have taken."""
        if size > self._spare():
            self._retention.reservations.suspect_writers()
            raise StorageError(
                f"the disk of {self._directory.root} has no room for {size + promised:,} more bytes; enlarge it, "
                "free some space on it, or forget entries",
                reason="ENOSPC",
                executed="no",
            )

    @property
    def _store(self) -> str:
        return self._directory.identity.store

    async def _append(self, lease: ValueLease, incoming: IncomingValue, request: protocol.Upload) -> None:
        """Write a piece of an upload. An error discards the whole value."""
        with self._retention.working_for(lease, {}):
            try:
                if request.offset != incoming.received:
                    raise NotFound("the upload was interrupted; send the value again")
                if await self._write(lease, [(incoming, request.piece)]):
                    raise BadValue(
                        f"the bytes of the value {request.digest.hex()[:16]} do not match its digest"
                    )
            except BaseException:
                lease.upload = None
                incoming.discard()
                raise
        if incoming.is_complete:
            lease.upload = None

    def _written_behind(self, lease: ValueLease, error: Exception | None) -> None:
        self._writing_behind = None
        lease.upload_error = error

    async def _pull(
        self, lease: ValueLease, source: str, values: Mapping[bytes, int], lost: set[bytes], snapshot: bytes
    ) -> None:
        """Pull what one source has, many small values at once. Add those that it has lost to `lost`."""
        queue = deque(IncomingValue(self._values.temporary(), *value) for value in values.items())
        batch = list[tuple[IncomingValue, int]]()
        piece_size = 4 * MIN_PIECE
        try:
            while queue:
                batch = _next_batch(queue, piece_size)
                self.reserve(lease, {incoming.digest: incoming.size for incoming, _ in batch})
                wanted = tuple((one.digest, one.size, one.received, size) for one, size in batch)
                began = self._host.now()
                pieces = await self._ask(source, protocol.Pull(self._store, wanted, snapshot))
                piece_size = next_piece_size(piece_size, self._host.now() - began)
                answered = [(incoming, piece) for (incoming, _), piece in zip(batch, pieces, strict=True)]
                lost.update(incoming.digest for incoming, piece in answered if piece is LOST)
                damaged = await self._write(lease, [pair for pair in answered if pair[1]])
                for incoming, piece in answered:
                    if piece and not incoming.is_complete:
                        queue.appendleft(incoming)
                    else:
                        incoming.discard()
                for incoming in damaged:
                    if await self._ask(source, protocol.Inspect(self._store, incoming.digest, incoming.size)):
                        lost.add(incoming.digest)
        finally:
            for incoming in [*(one for one, _ in batch), *(one for one in queue if one.received)]:
                incoming.discard()

    async def _ask(self, source: str, request: protocol.Request) -> Any:
        try:
            return await self._tasks.ask(source, request)
        except LailaError as error:
            raise _Unanswered(error) from None

    async def _write(
        self, lease: ValueLease, pieces: list[tuple[IncomingValue, Buffer]]
    ) -> list[IncomingValue]:
        """Append pieces, and give the values that they complete to a lease. Return those that are damaged."""

        def write() -> list[bool]:
            self._values.append(pieces)
            return [not incoming.is_damaged() for incoming, _ in pieces]

        intact = await self._tasks.run(write) if pieces else []
        self._progress(lease, written := sum(len(piece) for _, piece in pieces))
        lease.unwritten = max(0, lease.unwritten - written)
        complete = [one for (one, _), good in zip(pieces, intact, strict=True) if good and one.is_complete]
        for incoming in complete:
            lease.values[incoming.digest] = incoming.size
            self._retention.add(incoming)
        if complete:
            await self._tasks.run(partial(sync_directory, self._values.directory))
            lease.verified.update(
                (one.digest, one.size) for one in complete if self._values.inode(one.digest)
            )
        return [incoming for (incoming, _), good in zip(pieces, intact, strict=True) if not good]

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


def _next_batch(queue: deque[IncomingValue], room: int) -> list[tuple[IncomingValue, int]]:
    """Take values from the queue, each with the size of its next piece. Only the last one may stay incomplete."""
    batch = list[tuple[IncomingValue, int]]()
    while queue and room > 0 and len(batch) < MAX_PIECES:
        incoming = queue.popleft()
        batch.append((incoming, max(1, min(room, incoming.size - incoming.received))))
        room -= batch[-1][1]
    return batch
