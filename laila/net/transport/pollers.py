"""The two ways in which the I/O thread waits for sockets: epoll with an eventfd on Linux, and the standard `selectors`
with a pair of sockets elsewhere (kqueue on macOS). LAILA_PORTABLE_LINKS=1 forces the second one.

Any thread may change what is watched, and wake the I/O thread. Only that thread calls `poll`.
"""

from __future__ import annotations

import contextlib
import os
import select
import selectors
import socket
import threading
import time
import weakref
from collections.abc import Callable
from functools import partial

from laila.errors import BadConfig
from laila.system.runtime import forks
from laila.system.runtime.green_threads import require_poll
from laila.system.runtime.interrupts import ignoring

FORCE = "LAILA_PORTABLE_LINKS"

# The bits of masks are those of epoll, so that they go to Linux unchanged.
READABLE = 0x1
WRITE = 0x4
ERROR = 0x8
_HANG_UP = 0x2000
_ONCE = 1 << 30
READ = READABLE | _HANG_UP
END = _HANG_UP | _ONCE
"""Watches only for the end of the connection, and reports it once. With selectors it watches nothing."""
_RETRY = 0.01
_EVENTS = {0: 0, READABLE: selectors.EVENT_READ, WRITE: selectors.EVENT_WRITE}
_EVENTS[READABLE | WRITE] = selectors.EVENT_READ | selectors.EVENT_WRITE
_MASKS = {events: mask for mask, events in _EVENTS.items()}


def forced() -> bool:
    """Whether portable POSIX polling is forced. Raises BadConfig if the environment variable is invalid."""
    value = os.environ.get(FORCE, "")
    if value not in ("", "0", "1"):
        raise BadConfig(f"{FORCE} must be 1 or 0, not {value!r}")
    return value == "1"


def new_poller() -> EpollPoller | SelectorPoller:
    """Create the fastest poller that this system supports. Raises BadConfig."""
    require_poll("a link between nodes")
    fast = not forced() and hasattr(select, "epoll") and hasattr(os, "eventfd")
    return EpollPoller() if fast else SelectorPoller()


class _OpenDescriptor:
    """Keeps a descriptor open for as long as a poller, or a `wake` in progress, refers to this object.

    Otherwise a `wake` that overlaps `close` could write to another file with the same number. A lock would not do,
    because finalizers call `wake`, in any thread and under any lock.
    """

    def __init__(self, number: int, close: Callable[[], None]) -> None:
        self.number = number
        weakref.finalize(self, close).atexit = False


class EpollPoller:
    """An epoll set. A change takes effect at once, even while the I/O thread waits.

    `poll` reports `wake_descriptor` after a `wake`, until `clear`.
    """

    def __init__(self) -> None:
        epoll = select.epoll()
        self._epoll = epoll
        self.wake_descriptor = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        self._wake_target: _OpenDescriptor | None = _OpenDescriptor(
            self.wake_descriptor, partial(os.close, self.wake_descriptor)
        )
        epoll.register(self.wake_descriptor, READABLE)
        # The methods of epoll itself, so that this class adds no call.
        self.register = epoll.register
        self.modify = epoll.modify
        self.unregister = epoll.unregister
        self.poll = epoll.poll

    def wake(self) -> None:
        if target := self._wake_target:
            os.eventfd_write(target.number, 1)

    def clear(self) -> None:
        os.eventfd_read(self.wake_descriptor)

    def close(self) -> None:
        self._epoll.close()
        self._wake_target = None


class SelectorPoller:
    """A poller based on the standard library's selectors: kqueue where available, and otherwise poll.

    Selectors are not thread-safe, and poll misses changes made while it is waiting. So other threads only record a
    change, and `poll` applies it. They wake the I/O thread only if it is waiting and the change adds something to
    watch.
    """

    def __init__(self) -> None:
        # Not the default one: epoll keeps reporting a closed socket while a child process has it open.
        self._selector: selectors.BaseSelector = getattr(
            selectors, "KqueueSelector", selectors.PollSelector
        )()
        self._waiting = False
        self._woken, self._waker = socket.socketpair()
        self._woken.setblocking(False)
        self._waker.setblocking(False)
        self.wake_descriptor = self._woken.fileno()
        self._wake_target: _OpenDescriptor | None = _OpenDescriptor(self._waker.fileno(), self._waker.close)
        self._lock = threading.Lock()
        self._wanted: dict[int, int] = {}
        """The events of `selectors` to watch, by descriptor."""
        self._applied: dict[int, int] = {}
        """The events that the selector watches, by descriptor, without the descriptors that were unregistered since."""
        self._changed: set[int] = set()
        self.register(self.wake_descriptor, READ)
        forks.connected.add(self)

    def register(self, descriptor: int, mask: int) -> None:
        self._wanted[descriptor] = 0
        self.modify(descriptor, mask)

    def modify(self, descriptor: int, mask: int) -> None:
        events = _EVENTS[mask & (READABLE | WRITE)]
        with self._lock:
            if descriptor not in self._wanted:
                raise ValueError(f"descriptor {descriptor} is not registered")
            self._changed.add(descriptor)
            self._wanted[descriptor] = events
            more = events & ~self._applied.get(descriptor, 0)
        if more and self._waiting:
            self.wake()

    def unregister(self, descriptor: int) -> None:
        with self._lock:
            self._changed.add(descriptor)
            self._wanted.pop(descriptor, None)
            self._applied.pop(descriptor, None)  # a new socket may get the number before the next `poll`

    def poll(self, timeout: float) -> list[tuple[int, int]]:
        """Wait for at most `timeout` seconds. Return the ready descriptors, each with a mask."""
        self._waiting = True  # first, so that a change is either applied now or wakes this thread
        broken = self._apply() if self._changed else []
        try:
            selected = self._selector.select(0 if broken else timeout)
        except OSError:  # poll refuses more sockets than the limit of open files: then try to read them all
            time.sleep(_RETRY)
            selected = [(key, selectors.EVENT_READ) for key in self._selector.get_map().values()]
        self._waiting = False
        ready = ((key.fd, events & self._wanted.get(key.fd, 0)) for key, events in selected)
        return broken + [(descriptor, _MASKS[events]) for descriptor, events in ready if events]

    def _apply(self) -> list[tuple[int, int]]:
        """Apply the changes to the selector.

        A descriptor that it rejects counts as ready and is retried, so that its handler gets the error from the socket.
        """
        broken = []
        with self._lock:
            changed, self._changed = self._changed, set()
            for descriptor in changed:
                events = self._wanted.get(descriptor, 0)
                if events and events == self._applied.get(descriptor):
                    continue
                self._applied.pop(descriptor, None)
                with contextlib.suppress(KeyError):
                    self._selector.unregister(descriptor)
                if not events:
                    continue
                try:
                    self._selector.register(descriptor, events)
                    self._applied[descriptor] = events
                except OSError:
                    self._changed.add(descriptor)
                    broken.append((descriptor, _MASKS[events]))
        return broken

    def wake(self) -> None:
        # A full socket wakes the thread too, and a closed one has no thread to wake.
        if target := self._wake_target:
            with ignoring(OSError):
                os.write(target.number, b"!")

    def clear(self) -> None:
        with contextlib.suppress(BlockingIOError):
            self._woken.recv(4096)

    def close(self) -> None:
        forks.connected.discard(self)
        self._wake_target = None
        self._selector.close()
        self._woken.close()

    def leave_to_parent(self) -> None:
        """Disown the kqueue in a forked child, which does not inherit it.

        Python 3.11 would otherwise close its descriptor number, which may belong to another file by then.
        """
        forks.connected.discard(self)
        forks.inherited.append(self._selector)
        self._lock = threading.Lock()  # another thread of the parent may have held the old one
        self._wake_target = None
        self._woken.close()
        self._waker.close()
