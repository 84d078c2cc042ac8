"""Forwarding of bytes from one connection to another, under the rules for their way.

asyncio reads and writes. Data that cannot be sent at once (a delay, a slow reader) is kept, up to HELD bytes for each
direction of a connection. Then nothing more is read, so that the sender blocks as on a slow line. Dropped data is not
read at all: it waits in the kernel's buffers, which are limited too, and arrives when the rule ends, in order, with the
end of the connection last.
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import random
import socket
import struct
import termios
import time
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass

HELD = 4 << 20
"""The most bytes that are kept here for one direction of one connection."""
ROUND = 0.25
"""Seconds for which bytes still travel in one direction after the other is dropped. After that a real sender, whose
bytes are not acknowledged, repeats the first of them and sends no new ones.
"""
_BURST = 0.02
"""Seconds for which a line of limited bandwidth may send at once what it could have sent before."""
_BLOCK = 64 << 10
_PACKET = 1460
_RESET = struct.pack("ii", 1, 0)


@dataclass(slots=True, eq=False)
class Way:
    """One direction between two nodes: the rules for its bytes."""

    drop: bool = False
    delay: float = 0.0
    jitter: float = 0.0
    kbit: int = 0
    free: float = 0.0
    """The time at which a line of limited bandwidth has sent everything that it was given."""

    def part(self, data: bytes) -> bytes:
        """The part of the data that may be sent at once."""
        return data[: max(_PACKET, int(self.kbit * 125 * _BURST))] if self.kbit else data

    def turn(self, part: bytes, now: float) -> float:
        """Give a part the next turn on a line of limited bandwidth. Returns the time at which it may be sent."""
        turn = max(self.free, now - _BURST)
        self.free = turn + len(part) / (self.kbit * 125)
        return turn


class End(asyncio.Protocol):
    """One end of a carried connection. The data that arrives at it travels on its way to the `other` end."""

    other: End

    def __init__(self, connection: Connection, way: Way, back: Way) -> None:
        self.connection, self.way, self.back = connection, way, back
        self.transport: asyncio.Transport | None = None
        self.over = self.full = self._ended = False
        self._queue: deque[tuple[float, bytes | None]] = deque()
        """Data, and the time at which it may be sent. Empty data is the end of the source, None a reset."""
        self._queued = self._received = 0
        self._alarm = self._turn = float("inf")
        self._unanswered: float | None = None

    def arrived(self) -> int:
        """The number of bytes that have arrived here, with those that still wait in the kernel."""
        if self.transport is None or self.transport.is_closing():
            return self._received
        unread = fcntl.ioctl(self.transport.get_extra_info("socket").fileno(), termios.FIONREAD, bytes(4))
        return self._received + int(struct.unpack("i", unread)[0])

    # -- called by asyncio

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self.transport = transport
        if self.connection.closed:
            self.close(reset=True)
        # First asyncio begins to read, also if that is paused.
        self.connection.loop.call_soon(self.connection.pump)

    def data_received(self, data: bytes) -> None:
        self._came(data)

    def eof_received(self) -> bool:
        self._came(b"")
        return True  # the other direction goes on

    def connection_lost(self, error: Exception | None) -> None:
        """It was reset. The other end learns that when its rules let it, after the data that came before: asyncio has
        not read all of it when sending has met the reset.
        """
        if self.transport is None or self.connection.closed:
            return
        with contextlib.suppress(OSError), self.transport.get_extra_info("socket").dup() as rest:
            while data := rest.recv(_BLOCK):
                self._came(data)
        self._came(None)

    def pause_writing(self) -> None:
        self.full = True

    def resume_writing(self) -> None:
        self.full = False
        # asyncio does not expect that this call closes the connection.
        self.connection.loop.call_soon(self.other.pump)

    # -- forwarding

    def _came(self, data: bytes | None) -> None:
        now = time.monotonic()
        if self.back.drop and self._unanswered is None:
            self._unanswered = now
        late = self.way.delay + random.uniform(-self.way.jitter, self.way.jitter)  # noqa: S311  no secret
        self._ended = not data
        self._queue.append((now + max(0.0, late), data))
        self._queued += len(data or b"")
        self._received += len(data or b"")
        self.pump()

    def pump(self) -> None:
        """Send the data that is due. Then read more if there is room."""
        if self.transport is None or self.connection.closed:
            return
        if self.other.transport is None:  # it is not connected yet
            self.transport.pause_reading()
            return
        now = time.monotonic()
        if not self.back.drop or self.connection.ours:
            self._unanswered = None
        silent = self._unanswered is not None and now - self._unanswered > ROUND
        held = self.way.drop or silent
        while not held and self._queue and self._send(now):
            pass
        if self.over and self.other.over:
            self.connection.close()
        room = not self._queue or (self._queued < HELD and (self.way.delay > 0 or self.way.jitter > 0))
        if room and not held and not self._ended and not self.other.transport.is_closing():
            self.transport.resume_reading()
        else:
            self.transport.pause_reading()

    def _send(self, now: float) -> bool:
        """Send the next data if it is due. Returns whether more may follow at once."""
        (due, data), sink = self._queue[0], self.other
        part = self.way.part(data or b"")
        if part and self.way.kbit and due <= now:
            if self._turn > self.way.free:  # it has none, or one from before a change of the rule
                self._turn = self.way.turn(part, now)
            due = self._turn
        if due > now:
            if due < self._alarm:
                self._alarm = due
                self.connection.loop.call_at(due, self._woken)
            return False
        if data is None:
            self.connection.close(reset=True)
            return False
        if sink.full:
            return False
        self._turn = float("inf")
        self._queue.popleft()
        self._queued -= len(part)
        if len(part) < len(data):
            self._queue.appendleft((due, data[len(part) :]))
        if sink.transport is not None and not sink.transport.is_closing():
            if data:
                sink.transport.write(part)
            else:
                self.over = True
                with contextlib.suppress(OSError):  # it was reset, which asyncio reports later
                    sink.transport.write_eof()
        return True

    def _woken(self) -> None:
        self._alarm = float("inf")
        self.pump()

    def close(self, *, reset: bool) -> None:
        if self.transport is None:
            return
        if not reset:
            self.transport.close()
            return
        with contextlib.suppress(OSError):
            self.transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET)
        self.transport.abort()


class Connection:
    """An accepted connection, and the connection from here to its target. The second one is made while nothing is
    dropped.
    """

    def __init__(
        self,
        client: socket.socket,
        onward: tuple[str, int],
        ways: tuple[Way, Way],
        ended: Callable[[Connection], None],
        *,
        ours: bool = False,
    ) -> None:
        self.loop = asyncio.get_running_loop()
        self.ours = ours
        """Whether the lab made this connection to measure. ROUND does not apply then."""
        self.closed = False
        self._ended, self._onward = ended, onward
        near, far = self.ends = (End(self, *ways), End(self, *ways[::-1]))
        near.other, far.other = far, near
        self._accepting = self.loop.create_task(self.loop.connect_accepted_socket(lambda: near, client))
        self._dialing: asyncio.Task[None] | None = None

    def pump(self) -> None:
        """Forward what can be forwarded now. Called for a new connection, and when the rules have changed."""
        if self._dialing is None and not self.closed and not any(end.way.drop for end in self.ends):
            self._dialing = self.loop.create_task(self._dial())
        for end in self.ends:
            end.pump()

    async def _dial(self) -> None:
        try:
            await self.loop.create_connection(lambda: self.ends[1], *self._onward)
        except OSError:
            self.close(reset=True)

    def close(self, *, reset: bool = False) -> None:
        """End both sides, and call `ended` once."""
        if self.closed:
            return
        self.closed = True
        if self._dialing is not None:
            self._dialing.cancel()
        for end in self.ends:
            end.close(reset=reset)
        self._ended(self)
