"""A channel: a socket with TLS and a session, and the rules for which thread reads it.

At most one thread at a time has the *reading role*. A thread that waits for an answer takes the role and reads the
socket itself, because a hop to another thread costs more than the round trip. When no thread waits, the I/O thread has
the role. Either polls for at most 100 µs (`Limits.spin`) before it blocks, as long as that has been successful. The
reading thread handles all events in order, even those for other callers.

A thread that sends a request *claims* the channel, so that the I/O thread does not take the answer first. That thread
watches the socket again after the wait, at an `await`, or when its patrol finds neither after 5 to 20 ms.

Taking and releasing a claim cost one system call each. So the claim outlasts the wait when nothing else needs the I/O
thread: the other side has never sent a request, no body is in flight, and no other thread or task waits for an answer.
The patrol ends such a claim, and with epoll so does the end of the connection, at once. A claim that ends with its wait
needs no patrol, so the I/O thread sleeps on.

Every thread may write: frames are queued in the session and flushed under the lock. Whatever the socket does not accept
at once is flushed by the reading thread, or by the I/O thread if there is none.

Rules: `lock` guards the session and TLS and is never held while waiting. Events are handled without the lock.

A signal in the middle of a read or a write ends the link: only a new link is sure to be in a consistent state. Ctrl-C
in the usual wait costs nothing.
"""

from __future__ import annotations

import errno
import os
import select
import socket
import ssl
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable
from functools import partial
from typing import Protocol

from laila.errors import LailaError, Unreachable
from laila.net.futures import Future
from laila.net.transport.pollers import END, ERROR, READ, READABLE, WRITE
from laila.net.transport.reactor import Patrol, Reactor, Spinner
from laila.net.transport.tls import TlsStream
from laila.net.wire.frames import MAX_CHUNK, Event
from laila.net.wire.messages import Hello
from laila.net.wire.session import Session
from laila.system.memory.buffers import counting, uncounted
from laila.system.runtime.interrupts import ignoring, is_interrupt, raise_if_interrupt

RECEIVE = 64 * 1024
"""Bytes of one read. During a body it takes up to `MAX_CHUNK`."""
_HANDSHAKE_RECEIVE = 16 * 1024
_TLS_HANDSHAKE = b"\x16"
"""The first byte that a dialer sends."""
_READ_ROUNDS = 4
"""Number of reads that the I/O thread does for one large body before it serves other links."""
_POLL_TIMEOUT = 0.2
"""Seconds after which a blocked reading thread checks for changes by other threads."""


class _Scratch(threading.local):
    def __init__(self) -> None:
        self.view = memoryview(bytearray(MAX_CHUNK))


_scratch = _Scratch()


class Borrower(Protocol):
    """A thread that reads channels in place of the I/O thread; see inbox.py."""

    def watch(self, descriptor: int, channel: Channel) -> bool:
        """Begin to read a channel, or return False to decline it."""

    def unwatch(self, descriptor: int) -> None: ...


class Channel(ABC):
    """One socket with TLS and a session; a `Link` handles its events. The module's docstring has the rules."""

    # Slots, because Python 3.11 looks up attributes and methods more slowly in an object with over 30 attributes.
    __slots__ = (
        "_awaited",
        "_blocked",
        "_borrower",
        "_claimed",
        "_connecting",
        "_context",
        "_driven",
        "_driver",
        "_ended",
        "_fd",
        "_in_read",
        "_patrolled",
        "_poller",
        "_reactor",
        "_reading",
        "_shared",
        "_sock",
        "_spinner",
        "_stream",
        "bytes_in",
        "closed",
        "dialed",
        "has_bystanders",
        "last_contact",
        "lock",
        "low_priority",
        "requests_in",
        "session",
    )  # fmt: skip

    def __init__(
        self,
        sock: socket.socket,
        context: Callable[[], ssl.SSLContext],
        *,
        dialed: bool,
        hello: Hello,
        reactor: Reactor,
        spin: float,
    ) -> None:
        self.low_priority = True
        self.lock = threading.Lock()
        self.session = Session(hello)
        self.closed = False
        self._ended = False
        self.last_contact = time.monotonic()
        self.bytes_in = 0
        self.requests_in = 0
        self._sock = sock
        self._fd = sock.fileno()
        self._context = context
        self._connecting = dialed
        self.dialed = dialed
        self._reactor = reactor
        self._stream: TlsStream | None = None
        # Reentrant, because a callback that runs while this thread reads may itself wait for an answer.
        self._reading = threading.RLock()
        self.has_bystanders = False
        """Whether the main thread must not read: a signal there would end the link, and with it others' writes."""
        self._driver: int | None = None
        self._blocked = dialed
        self._borrower: Borrower | None = None
        self._claimed = False
        self._shared = False
        """Whether a call in flight may depend on the I/O thread: its caller waits and does not read the socket."""
        self._patrolled = False
        """Whether a patrol is scheduled, which is always true for a claim that may outlast a wait."""
        self._driven = False
        """Whether a thread waited here since the last patrol."""
        self._in_read = False
        self._awaited: object = None
        """The future for which a caller is reading."""
        self._spinner = Spinner(spin)
        self._poller = select.poll()
        self._poller.register(self._fd, select.POLLIN)
        sock.setblocking(False)
        reactor.add(self._fd, self, WRITE if dialed else READ)

    @abstractmethod
    def on_authenticated(self, certificate: bytes | None, binding: bytes) -> None:
        """TLS is up, and the other side has proved the secret. Raise LailaError to refuse it."""

    @abstractmethod
    def handle(self, event: Event) -> None:
        """Handle one event. Raise LailaError when that fails."""

    @abstractmethod
    def on_error(self, error: Exception | None) -> None:
        """Called when the connection closes (None), fails, or the other side violates the protocol."""

    @abstractmethod
    def interrupted(self, error: BaseException) -> None:
        """A signal interrupted the reading thread."""

    @property
    @abstractmethod
    def calling(self) -> bool:
        """Whether any call from this side is still waiting for its answer."""

    @property
    @abstractmethod
    def messages_in(self) -> int:
        """The number of requests that have arrived, plus that of the calls from this side that have ended."""

    @property
    def is_own_turn(self) -> bool:
        """Whether the socket has connected or has received bytes, and this side has not got to it yet."""
        awaited = select.POLLOUT if self._connecting else select.POLLIN
        poller = select.poll()
        poller.register(self._fd, awaited)
        return any(mask & awaited for _, mask in poller.poll(0))

    def peek(self) -> bytes:
        """Return the next byte that has arrived and is still unread, if there is one."""
        try:
            return self._sock.recv(1, socket.MSG_PEEK)
        except OSError:
            return b""

    @property
    def bytes_out(self) -> int:
        return self._stream.sent if self._stream is not None else 0

    @property
    def has_output(self) -> bool:
        """Whether something is still to be sent, including encrypted bytes that the socket has not taken yet."""
        return self.session.has_output or (self._stream is not None and self._stream.has_output)

    @property
    def established(self) -> bool:
        """Whether TLS is up."""
        return self._stream is not None and self._stream.established

    # ---- driving ----

    def drive(self, future: Future, deadline: float | None) -> None:
        """Read and write until `future` is done or the monotonic deadline has passed."""
        if counting():  # the reading thread handles the events of all calls, in both directions
            with uncounted():
                return self.drive(future, deadline)
        session = self.session
        if deadline is not None and deadline <= time.monotonic():
            self.share()  # a caller that does not wait leaves the reading to the I/O thread
            return
        thread = threading.get_ident()
        if thread in self._reactor.serving_threads:
            raise RuntimeError("the I/O thread must not wait for an answer")
        leading = False
        try:
            if not (self.has_bystanders and thread == threading.main_thread().ident):
                leading = self._reading.acquire(False)
            if leading:
                # Without the lock: if a patrol ends the claim just now, both threads watch, which only costs time.
                self._driver = thread
                self._awaited = future
                self._driven = True
                if self._blocked or not self._claimed:
                    with self.lock:
                        self._claim_locked(outlasts_wait=not self._shared)
                if session.out_bytes or session.sending:
                    self.flush()
                self._drive(future, deadline)
        except BaseException as error:
            # A signal during a read may have lost bytes, so the link must be replaced.
            if leading and self._in_read:
                self._in_read = False
                self.interrupted(error)
            raise
        finally:
            # Release the role even after a signal. Releasing an RLock that this thread does not hold only raises
            # RuntimeError.
            try:
                if leading:
                    self._driver = None
                    self._awaited = None
                    self._driven = True
                    bodies = session.receiving or session.waiting or session.sending  # without a call
                    if self._shared or self.requests_in or self._blocked or bodies:
                        with self.lock:
                            self._shared = self._shared and self.calling
                            self._unclaim_locked()
            except BaseException:
                self._driver = None
                self._reactor.patrol(self)
                raise
            finally:
                try:  # noqa: SIM105  # `suppress` takes three calls
                    self._reading.release()
                except RuntimeError:
                    pass
        if not leading:
            self.share()
        if not leading or (self.closed and not future.done):
            future.block(deadline)  # the thread that reads, or that closed the link, completes the future

    def _claim_locked(self, *, outlasts_wait: bool = True) -> None:
        if outlasts_wait and not self._patrolled:
            self._reactor.patrol(self)
            self._patrolled = True
        if self._borrower is not None:
            self._end_loan_locked()
        self._claimed = True
        self._update_mask()

    def _unclaim_locked(self) -> None:
        """Let the I/O thread watch the socket, unless a thread waits on it."""
        if self._driver is None and (self._claimed or self._blocked):
            self._claimed = False
            self._update_mask()

    def share(self) -> None:
        """Send what is queued, and let the I/O thread watch the socket as soon as no other thread waits on it."""
        with self.lock:
            self._shared = True
            self._unclaim_locked()
            if self.session.out_bytes or self.session.sending:
                self.flush_locked()

    def _drive(self, future: Future, deadline: float | None) -> None:
        while not (future.done or self.closed):
            if future.driver is None:
                future.block(deadline)  # another thread has the answer and completes the future
                return
            if not self._blocked and self._spinner.spin(self._poller.poll) and self._read():
                if deadline is None or future.done or time.monotonic() < deadline:
                    continue
                return  # a continuous stream of bytes must not extend the wait
            timeout = _POLL_TIMEOUT if deadline is None else min(_POLL_TIMEOUT, deadline - time.monotonic())
            if timeout <= 0:
                return
            poller = self._poller
            if self._blocked:
                poller = select.poll()
                poller.register(self._fd, select.POLLIN | select.POLLOUT)
            for _, mask in poller.poll(timeout * 1000):
                if mask & select.POLLOUT:
                    self.flush()
                if mask != select.POLLOUT:
                    self._read()

    def _update_mask(self) -> None:
        if self.closed:
            return
        mask = READ if not self._claimed and self._borrower is None else 0
        if self._blocked and self._driver != threading.get_ident():
            mask |= WRITE
        try:
            self._reactor.modify(self._fd, mask or END)
        except (OSError, ValueError) as error:  # the socket was closed in the meantime
            raise_if_interrupt(error)

    def call_soon(self, call: Callable[[], object]) -> None:
        """Run `call` in the I/O thread, without the lock."""
        self._reactor.call_soon(call)

    # ---- lending ----

    def lend(self, borrower: Borrower) -> None:
        """Have another thread than the I/O thread read the socket, unless the channel is in use for other work."""
        if self._borrower is not None:
            return
        with self.lock, ignoring(OSError):  # the I/O thread can just as well go on
            in_use = self._borrower or self._claimed or self.session.bodies
            if not (in_use or self.closed) and borrower.watch(self._fd, self):
                self._borrower = borrower
                self._update_mask()

    def end_loan(self) -> None:
        """Let the I/O thread watch the socket again. Any thread may call this."""
        with self.lock:
            self._end_loan_locked()
            self._update_mask()

    def _end_loan_locked(self) -> None:
        if (borrower := self._borrower) is not None:
            self._borrower = None
            borrower.unwatch(self._fd)

    # ---- called by the reactor ----

    def ready(self, mask: int) -> None:
        """The I/O thread found the socket readable, writable, or broken."""
        if mask != READABLE:
            if self._connecting and not self._connected(mask):
                return
            if mask & WRITE:
                self.flush()
            if mask & END:
                if self._stream is None and self.peek() == _TLS_HANDSHAKE:
                    self.on_error(None)  # it has given up while it waited, so an answer would be wasted work
                    return
                self.end_loan()
                self.share()
        if mask != WRITE and self._reading.acquire(False):
            try:
                rounds = 1
                while self._read() and self.session.receiving and rounds < _READ_ROUNDS:
                    rounds += 1
            finally:
                self._reading.release()

    def patrol(self) -> Patrol:
        """Finish work that callers left: send queued frames, and watch a socket that was claimed and then not read."""
        with self.lock:
            if self.closed:
                return Patrol.DONE
            if self._driven or self._driver is not None:
                self._driven = False
                return Patrol.BUSY
            outcome = Patrol.DONE
            self._patrolled = False
            if self.session.has_output and not self._blocked:
                self.flush_locked()
                outcome = Patrol.LATE
            if self._claimed:
                self._claimed = False
                outcome = Patrol.LATE
            self._update_mask()  # in any case: a signal may have kept a caller from doing it
            return outcome

    def _connected(self, mask: int) -> bool:
        """End the attempt to connect, whichever event has come. Return whether it has succeeded.

        If a router's ICMP error arrives during `connect` itself, as it does between containers on one machine, Linux
        goes on trying for two minutes. The socket is not writable meanwhile, and reports `ERROR` at every poll.
        """
        self._connecting = False
        code = self._sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
        if not code and mask & ERROR:  # a later attempt has got through, but the report would never end
            code = errno.EHOSTUNREACH
        if code:
            self.on_error(Unreachable(os.strerror(code)))
            return False
        with self.lock:
            self._blocked = False
            self._update_mask()
            self._stream = TlsStream(self._sock, self._context(), server=False)
            self._stream.handshake()
        return True

    # ---- writing ----

    def send_locked(self, now: bool) -> None:
        """Send a request that the caller has queued under the lock, or leave it to the wait that follows."""
        if threading.get_ident() in self._reactor.serving_threads:
            self._shared = True
            self._unclaim_locked()
            if now:
                self.flush_locked()
            else:
                self._reactor.call_soon(self.flush)
            return
        # While the I/O thread reads the answers, a claim and its end would cost each call four system calls.
        if not (self._claimed and self._patrolled) and not (now and self._shared):
            self._claim_locked()
        if now:
            self.flush_locked()

    def flush(self) -> None:
        """Send queued frames until the socket takes no more."""
        with self.lock:
            self.flush_locked()

    def flush_locked(self) -> None:
        """Send queued frames until the socket takes no more. The caller holds the lock."""
        stream = self._stream
        if stream is None or self.closed or self._ended:
            return
        try:
            if stream.send(self.session) == self._blocked:
                self._blocked = not self._blocked
                self._update_mask()
        except BaseException as error:
            if isinstance(error, OSError | ValueError) and not is_interrupt(error):
                # This must not be handled under the lock, so the I/O thread does it later.
                self._reactor.call_soon(partial(self.on_error, error))
                return
            # The signal may have come between encrypting and sending. Then the other side could not decrypt what
            # follows. Calls that are made until the link is closed stay unsent, and so can be repeated.
            self._ended = True
            self._reactor.call_soon(partial(self.interrupted, error))
            raise

    # ---- reading ----

    def _read(self) -> bool:
        """Read once and handle the events; False when there was nothing to read. The caller holds the reading role."""
        view = _scratch.view
        limit = _HANDSHAKE_RECEIVE if self.low_priority else MAX_CHUNK if self.session.receiving else RECEIVE
        self._in_read = True
        try:
            count = self._sock.recv_into(view, limit)
        except BlockingIOError:
            self._in_read = False
            return False
        except OSError as error:
            raise_if_interrupt(error)
            self.on_error(error)
        else:
            if count:
                self._received(view[:count])
            else:
                self.on_error(None)
        self._in_read = False
        return True

    def _received(self, ciphertext: memoryview) -> None:
        self.last_contact = time.monotonic()
        self.bytes_in += len(ciphertext)
        try:
            with self.lock:
                if self.closed:
                    return
                stream = self._stream
                if stream is None:  # a silent connection needs no memory for TLS
                    stream = TlsStream(self._sock, self._context(), server=True)
                    self._stream = stream
                if stream.established:
                    events = stream.decrypt_into(self.session, ciphertext)
                elif self._handshake(stream, ciphertext):
                    events = stream.decrypt_into(self.session)
                else:
                    events = []
            for event in events:
                self.handle(event)
        except (ssl.SSLError, LailaError) as error:
            self.on_error(error)
        if self.session.out_bytes or self.session.sending:  # as `has_output`, without a call
            self.flush()

    def _handshake(self, stream: TlsStream, ciphertext: memoryview) -> bool:
        """Continue the handshake, and return whether it is complete. The caller holds the lock."""
        try:
            done = stream.handshake(ciphertext)
        finally:
            with ignoring(OSError):  # the other side is gone, and the next read says so
                stream.send()  # this also sends the TLS alert with the reason of a failure
        if done:
            self.on_authenticated(stream.certificate(), stream.binding())
            self.low_priority = False
            if self.dialed:
                self.session.send_hello()
        return done

    # ---- the end ----

    def end_output(self) -> None:
        """Stop sending, and keep reading until the other side closes the connection.

        If the socket were closed now, the system would discard the bytes that the other side has not read as soon as it
        sent anything.
        """
        with self.lock, ignoring(OSError):
            self._ended = True
            self._sock.shutdown(socket.SHUT_WR)

    def close_locked(self) -> None:
        """End the connection; the caller holds the lock."""
        self.closed = True
        with ignoring(OSError, ValueError):
            self._reactor.remove(self._fd)
        self._end_loan_locked()
        with ignoring(OSError):
            self._sock.shutdown(socket.SHUT_RDWR)
        self._reactor.call_soon(self._close_socket)

    def abandon(self) -> None:
        """Release the link in a forked child. The connection stays with the parent."""
        self.closed = True
        self.lock = threading.Lock()  # another thread of the parent may have held the old one
        self._sock.close()

    def _close_socket(self) -> None:
        # A thread may still poll this descriptor. If it were closed now, the thread could poll a new socket with the
        # same number.
        if self._reading.acquire(timeout=0.25):
            self._sock.close()
            self._reading.release()
        elif self._reactor.stopping:  # no further call is made; a signal may have ended the reading thread
            self._sock.close()
        else:
            self._reactor.call_soon(self._close_socket)
