"""Moves large bodies between a link and files, with a few blocks in memory.

Suppose that a client sends a value of 1 GB to a node with 256 MB of memory:

1. The client offers the body. The node creates a file for it, and grants credit for the first `WINDOW` of four blocks.
2. The link's thread reads a block from the socket, and hands it to the `BodyWriter`, which queues it for the spool's
   thread.
3. When that thread has written a block, the client gets credit for one more. So at most four blocks are in memory, and
   the disk sets the pace.
4. The pool gets the value as an extent of that file. For a later read, a `BodyReader` does the reverse: the spool's
   thread reads a few blocks ahead of those that the link is sending.

The rule is that the thread that reads a link never touches the disk. A slow or hung disk then delays only these bodies,
and the link carries all other messages meanwhile.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import TYPE_CHECKING, cast

from laila.codec import Buffer
from laila.errors import StorageError
from laila.net.transport.channel import Channel
from laila.net.transport.memory_budget import MemoryBudget, MemoryClaim
from laila.net.wire.frames import FrameKind, IncomingBody, OutgoingBody
from laila.net.wire.messages import size_of_only_head
from laila.system.files.extents import BLOCK, Extent, pieces_of
from laila.system.files.record_layout import buffer_positions

if TYPE_CHECKING:
    from laila.system.memory.spool import BlockFile

WINDOW = 4 * BLOCK
"""The bytes of one body that may be between the link and the disk."""
_HUNG_READ = 1.0
"""Seconds after which a read is given up on a disk that takes no writes. A frozen one may still be read."""


class BodyWriter:
    """Writes the buffers of an incoming body to a file. Its public methods are called under the link's lock.

    The last block gets its credit only when all others are written. So the body is complete as soon as its last byte
    arrives, and keeps its place among the link's events.
    """

    def __init__(
        self,
        link: Channel,
        kind: FrameKind,
        body: IncomingBody,
        file: BlockFile,
        failed: Callable[[StorageError], None],
    ) -> None:
        self._link = link
        self._body = body
        self._key = kind, body.request_id
        self._table_size = body.size - file.size
        self._file = file
        self._failed = failed
        self._received = 0

    @property
    def content(self) -> Extent:
        return self._file.content

    @property
    def allowed(self) -> int:
        file = self._file
        last_block = (file.size - 1) // BLOCK * BLOCK
        if file.written == last_block:
            return self._table_size + file.size
        return self._table_size + min(file.written + WINDOW, last_block)

    def write(self, block: memoryview) -> None:
        if not self._received and self._file.spool.is_lasting:  # only now has the whole table arrived
            self._file.spool.submit(self._lay_out)
        self._received += len(block)
        if self._received == self._file.size:
            self._file.end_with(block)
        else:
            self._file.spool.submit(partial(self._append, block))

    def close(self) -> None:
        self._file.close()

    def _lay_out(self) -> None:
        """Give the buffers of a single entry the places that they have on a replica, which can then keep the file."""
        body = self._body
        if self._file.size > BLOCK and (head_size := size_of_only_head(body.envelope)) is not None:
            self._file.lay_out(body.sizes, buffer_positions(b"", head_size, body.sizes))

    def _append(self, block: memoryview) -> None:
        try:
            self._file.append(block)
        except StorageError as error:
            if not self._file.closed:
                self._file.close()
                self._failed(error)
        else:
            with self._link.lock:
                self._link.session.extend_credit(*self._key)
                self._link.flush_locked()


class BodyReader:
    """Reads an outgoing body ahead of its link. `refill` and `close` are called under the link's lock.

    It claims its memory only when the body has credit, or a body that is not taken could block one that is. Without a
    `budget`, that memory is counted already.
    """

    def __init__(
        self,
        link: Channel,
        body: OutgoingBody,
        buffers: Sequence[Buffer],
        budget: MemoryBudget | None,
        failed: Callable[[StorageError], None],
    ) -> None:
        self._link = link
        self._body: OutgoingBody | None = body
        self._pieces = pieces_of(body.buffers)
        self._files = files_of(buffers)
        self._spool = self._files[0].spool
        self._budget = budget
        self._failed = failed
        self._claim: MemoryClaim | None = None
        self._is_busy = False
        self._reading_since: float | None = None

    def refill(self) -> None:
        body = self._body
        if self._is_busy or body is None or body.loaded == body.left or body.loaded > WINDOW - BLOCK:
            return
        self._is_busy = True
        if self._claim is None and self._budget is not None:
            ask = partial(self._budget.ask, WINDOW, self._link, self._spool, self._start, self._is_open)
            self._link.call_soon(ask)
        else:
            self._submit_read()

    def close(self) -> None:
        self._body = None
        for file in self._files:
            file.close()
        if self._claim is not None:
            self._link.call_soon(self._claim.release)

    def fail_if_stalled(self, now: float, timeout: float) -> None:
        waited = 0.0 if self._reading_since is None else now - self._reading_since
        if waited > _HUNG_READ and self._spool.hangs():
            self._failed(self._spool.no_response())
        elif waited > timeout:
            message = (
                f"the disk of {self._spool.directory} has not answered for {timeout:g} s; check the volume"
            )
            self._failed(StorageError(message, reason="ETIMEDOUT"))

    def _is_open(self) -> bool:
        return self._body is not None

    def _start(self, claim: MemoryClaim) -> bool:
        with self._link.lock:
            if self._body is None:
                return False
            self._claim = claim
        self._submit_read()
        return True

    def _submit_read(self) -> None:
        self._reading_since = time.monotonic()
        self._spool.submit(self._read)

    def _read(self) -> None:
        pieces = []
        size = 0
        try:
            while size < BLOCK // 2 and (piece := next(self._pieces, None)) is not None:
                pieces.append(memoryview(piece).cast("B"))
                size += len(pieces[-1])
        except StorageError as error:
            if self._is_open():
                self._failed(error)
            return
        with self._link.lock:
            self._is_busy = False
            if self._body is not None:
                self._body.load(pieces)
                if self._link.session.resume(self._body):
                    self._link.call_soon(self._link.flush)  # this thread reads on meanwhile
                self.refill()


def files_of(buffers: Iterable[Buffer | Extent]) -> list[BlockFile]:
    return cast("list[BlockFile]", list({buffer.file for buffer in buffers if isinstance(buffer, Extent)}))
