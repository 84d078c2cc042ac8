"""Forwards bytes from one connection to another, applying the rules for each direction.

asyncio does the reading and writing. Data that cannot be sent immediately, because of a delay or a slow reader, is
buffered, up to MAX_BUFFERED bytes per direction. Reading then stops, so that the sender blocks as it would on a slow
link. Dropped data is not read at all: it waits in the kernel's buffers, which are also limited. When the rule ends, it
arrives in order, followed by the end of the stream.

The link proxy of the process driver uses it, and so does `interceptor`, inside the fault agent of a container.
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

MAX_BUFFERED = 4 << 20
"""The maximum number of bytes that are buffered for one direction of one connection."""
ACK_WINDOW = 0.25
"""Seconds for which bytes still travel in one direction after the other is dropped. After that, a real sender would
keep retransmitting its first unacknowledged bytes and send no new ones."""
_BURST = 0.02
"""Seconds' worth of data that a link with limited bandwidth may send in one burst."""
_BLOCK = 64 << 10
_PACKET = 1460
_RESET = struct.pack("ii", 1, 0)


@dataclass(slots=True, eq=False)
class Direction:
    """The rules for the bytes that travel in one direction between two nodes."""

    drop: bool = False
    delay: float = 0.0
    jitter: float = 0.0
    kbit: int = 0
    busy_until: float = 0.0
    """The time at which a link with limited bandwidth will have sent everything that is scheduled."""

    def part(self, data: bytes) -> bytes:
        """Return the part of the data that may be sent in one burst."""
        return data[: max(_PACKET, int(self.kbit * 125 * _BURST))] if self.kbit else data

    def schedule(self, part: bytes, now: float) -> float:
        """Reserve the next slot on a link with limited bandwidth. Returns the time at which the part may be sent."""
        schedule = max(self.busy_until, now - _BURST)
        self.busy_until = schedule + len(part) / (self.kbit * 125)
        return schedule


@dataclass(frozen=True, slots=True)
class Onward:
    """The target of a client's connection, and the firewall mark and the port from which the relay dials it."""

    target: tuple[str, int]
    mark: int
    source_port: int = 0

    async def open(self) -> socket.socket:
        """Return a new connection to the target, which appears to come from the same client. Raises OSError."""
        with contextlib.ExitStack() as on_error:
            family = socket.AF_INET6 if ":" in self.target[0] else socket.AF_INET
            onward = on_error.enter_context(socket.socket(family))
            onward.setblocking(False)
            if self.mark:
                onward.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, self.mark)
            if self.source_port:
                onward.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                onward.bind(("", self.source_port))
            await asyncio.get_running_loop().sock_connect(onward, self.target)
            on_error.pop_all()
        return onward


class End(asyncio.Protocol):
    """One end of a forwarded connection. Data that arrives here is sent on to the `other` end."""

    other: End

    def __init__(self, connection: RelayedConnection, direction: Direction, reverse: Direction) -> None:
        self.connection = connection
        self.direction = direction
        self.reverse = reverse
        self.transport: asyncio.Transport | None = None
        self.eof_sent = False
        self.write_paused = False
        self.has_ended = False
        self._queue: deque[tuple[float, bytes | None]] = deque()
        """Data, and the time at which it may be sent. Empty data is the end of the source, None a reset."""
        self.queued = 0
        self._received = 0
        self._timer_at = float("inf")
        self._send_at = float("inf")
        self._unacked_since: float | None = None
        self.on_hold = False
        """Whether data stays in the queue. Reading continues, so that the end of the stream is noticed."""
        self.slicing: tuple[int, float] | None = None
        """The size of the pieces in which data is sent, and the seconds between them."""
        self._checkpoints: deque[tuple[int, Callable[[], bool]]] = deque()
        """The pending checkpoints, each with its offset in the stream."""
        self._is_stopped = False

    def arrived(self) -> int:
        """Return the number of bytes that have arrived here, including those still in the kernel's buffer."""
        if self.transport is None or self.transport.is_closing():
            return self._received
        unread = fcntl.ioctl(self.transport.get_extra_info("socket").fileno(), termios.FIONREAD, bytes(4))
        return self._received + int(struct.unpack("i", unread)[0])

    # -- called by asyncio

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self.transport = transport
        with contextlib.suppress(OSError):  # asyncio sets this only on sockets that it has created itself
            transport.get_extra_info("socket").setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if self.connection.closed:
            self.close(reset=True)
        # Deferred, because asyncio starts reading after this call even if reading is paused.
        self.connection.loop.call_soon(self.connection.pump)

    def data_received(self, data: bytes) -> None:
        self.connection.receive(self, data)

    def eof_received(self) -> bool:
        self.has_ended = True
        self.connection.receive(self, b"")
        return True  # the other direction goes on

    def connection_lost(self, error: Exception | None) -> None:
        """Pass a reset on to the other end, after all earlier data and when the rules allow it.

        If a write discovered the reset, asyncio has not read all of the earlier data yet.
        """
        if self.transport is None or self.connection.closed:
            return
        with contextlib.suppress(OSError), self.transport.get_extra_info("socket").dup() as rest:
            while data := rest.recv(_BLOCK):
                self.connection.receive(self, data)
        self.connection.receive(self, None)

    def pause_writing(self) -> None:
        self.write_paused = True

    def resume_writing(self) -> None:
        self.write_paused = False
        # asyncio does not expect this call to close the connection.
        self.connection.loop.call_soon(self.other.pump)

    # -- forwarding

    def enqueue(self, data: bytes | None) -> None:
        """Send data on to the other end, as soon as the rules allow it."""
        now = time.monotonic()
        if self.reverse.drop and self._unacked_since is None:
            self._unacked_since = now
        delay = self.direction.delay + random.uniform(-self.direction.jitter, self.direction.jitter)  # noqa: S311  no secret
        self.has_ended |= not data
        self._queue.append((now + max(0.0, delay), data))
        self.queued += len(data or b"")
        self._received += len(data or b"")
        self.pump()

    def add_checkpoint(self, stops: Callable[[], bool]) -> None:
        """Call `stops` just before the next enqueued byte is sent. If it returns True, wait for `leave_checkpoint`."""
        self._checkpoints.append((self._received, stops))

    def leave_checkpoint(self) -> None:
        self._is_stopped = False
        self.pump()

    def _waits_at_checkpoint(self) -> bool:
        sent = self._received - self.queued
        while not self._is_stopped and self._checkpoints and self._checkpoints[0][0] <= sent:
            self._is_stopped = self._checkpoints.popleft()[1]()
        return self._is_stopped

    def stop_slicing(self) -> None:
        """Send the rest without waiting for the next slice's turn."""
        self.slicing = None
        if self._queue:
            self._queue[0] = (0.0, self._queue[0][1])
        self.pump()

    def pump(self) -> None:
        """Send the data that is due. Then read more if there is capacity."""
        if self.transport is None or self.connection.closed:
            return
        if self.other.transport is None:  # it is not connected yet
            self.transport.pause_reading()
            return
        now = time.monotonic()
        if not self.reverse.drop or self.connection.is_probe:
            self._unacked_since = None
        silent = self._unacked_since is not None and now - self._unacked_since > ACK_WINDOW
        held = self.direction.drop or silent
        while not held and not self.on_hold and self._queue and self._send(now):
            pass
        if self.eof_sent and self.other.eof_sent:
            self.connection.close()
        has_capacity = not self._queue or (
            self.queued < MAX_BUFFERED
            and (self.on_hold or self.direction.delay > 0 or self.direction.jitter > 0)
        )
        if has_capacity and not held and not self.has_ended and not self.other.transport.is_closing():
            self.transport.resume_reading()
        else:
            self.transport.pause_reading()

    def _send(self, now: float) -> bool:
        """Send the next data if it is due. Returns whether more may follow at once."""
        due, data = self._queue[0]
        sink = self.other
        part = self.direction.part(data or b"")
        if self.slicing:
            part = part[: self.slicing[0]]
        if part and self.direction.kbit and due <= now:
            # No send is scheduled, or one from before a change of the rule.
            if self._send_at > self.direction.busy_until:
                self._send_at = self.direction.schedule(part, now)
            due = self._send_at
        if due > now:
            if due < self._timer_at:
                self._timer_at = due
                self.connection.loop.call_at(due, self._on_timer)
            return False
        if data is None:
            self.connection.close(reset=True)
            return False
        if sink.write_paused or self._waits_at_checkpoint():
            return False
        self._send_at = float("inf")
        self._queue.popleft()
        self.queued -= len(part)
        if len(part) < len(data):
            self._queue.appendleft((now + self.slicing[1] if self.slicing else due, data[len(part) :]))
        if sink.transport is not None and not sink.transport.is_closing():
            if data:
                sink.transport.write(part)
            else:
                self.eof_sent = True
                with contextlib.suppress(OSError):  # it was reset, which asyncio reports later
                    sink.transport.write_eof()
        return True

    def _on_timer(self) -> None:
        self._timer_at = float("inf")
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


class RelayedConnection:
    """An accepted connection, and the onward connection to its target, which is opened once nothing is dropped."""

    def __init__(
        self,
        client: socket.socket,
        target: tuple[str, int],
        directions: tuple[Direction, Direction],
        ended: Callable[[RelayedConnection], None],
        *,
        is_probe: bool = False,
        mark: int = 0,
    ) -> None:
        self.loop = asyncio.get_running_loop()
        self.is_probe = is_probe
        """Whether this is one of the lab's test connections, to which ACK_WINDOW does not apply."""
        self.closed = False
        self.receive: Callable[[End, bytes | None], None] = End.enqueue
        """Called with everything that arrives at either end. `exchanges` replaces it, and `on_close`."""
        self.on_close: Callable[[], None] = lambda: None
        self.onward = Onward(target, mark)
        self._ended = ended
        self.ends = (End(self, *directions), End(self, *directions[::-1]))
        near, far = self.ends
        near.other = far
        far.other = near
        self._accepting = self.loop.create_task(self.loop.connect_accepted_socket(lambda: near, client))
        self._dialing: asyncio.Task[None] | None = None

    def pump(self) -> None:
        """Forward what can be forwarded now. Called for a new connection, and when the rules have changed."""
        if self._dialing is None and not self.closed and not any(end.direction.drop for end in self.ends):
            self._dialing = self.loop.create_task(self._dial())
        for end in self.ends:
            end.pump()

    def hang_up(self) -> bool:
        """Close the onward connection until `redial`, unnoticed by the client. Returns False unless it is idle."""
        far = self.ends[1]
        # A server may answer before it has read a large request, whose rest must not go to another connection.
        if far.transport is None or far.has_ended or far.write_paused:
            return False
        transport, far.transport = far.transport, None
        transport.set_protocol(asyncio.Protocol())
        transport.close()
        return True

    def redial(self) -> None:
        self._dialing = None
        self.pump()

    async def _dial(self) -> None:
        try:
            await self.loop.create_connection(lambda: self.ends[1], sock=await self.onward.open())
        except OSError:
            self.close(reset=True)

    def close(self, *, reset: bool = False) -> None:
        """Close both sides, and call `ended` once."""
        if self.closed:
            return
        self.closed = True
        if self._dialing is not None:
            self._dialing.cancel()
        for end in self.ends:
            end.close(reset=reset)
        self.on_close()
        self._ended(self)
