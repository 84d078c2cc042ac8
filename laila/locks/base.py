"""The interface of all lock services: locks by name, which exclude each other between threads, processes and nodes.

Strategy: a backend implements `_acquire`, `_inspect`, `_disconnect` and `_after_fork` of LockService, `_check_loss` and `_unlock`
of Hold, and states its guarantees in `capabilities`. Checking of names, re-entrancy, messages, context managers, the
asynchronous side, closing and forks are implemented here once. So all backends behave alike, and one conformance suite
(tests/locks/lock_conformance.py) tests them all.

Rules
- A lock is not re-entrant: a thread or asyncio task that holds a name of a service and asks for it again gets
  LockReentered at once, in either mode. Two services in one process exclude each other like two nodes.
- A forked child holds nothing: its copies of holds are lost, and releasing them does not affect the parent's holds.
- The `async` methods never block an event loop; each wait has a thread of its own.
"""

from __future__ import annotations

import threading
from _thread import LockType, allocate_lock
from abc import ABC, abstractmethod
from dataclasses import dataclass, field
from types import EllipsisType
from typing import Any, ClassVar, Self

from laila.common.closable import Closable
from laila.common.name_rules import check_name
from laila.common.system import forks
from laila.errors import BadValue, LockError, LockLost, LockReentered, LockTimeout, LockUnavailable
from laila.locks.callers import Deadline, Holder, current_owner, in_thread, node_name, shares_thread

__all__ = ["Deadline", "Hold", "Holder", "Lock", "LockCapabilities", "LockService", "node_name"]


@dataclass(frozen=True, slots=True)
class LockCapabilities:
    """The guarantees of a kind of lock service."""

    leased: bool
    """A hold ends by itself when it is not renewed in time, so a dead or cut-off holder blocks others only briefly."""
    survives_holder_pause: bool
    """A holder that was stopped (SIGSTOP, a suspended machine) still holds it afterwards; no other process got it."""


@dataclass(slots=True, weakref_slot=True, eq=False, repr=False)
class Hold(ABC):
    """One acquisition of a lock. Release it, or use it as a context manager (also `async with`).

    `token` is the fencing token: the token of an exclusive hold is greater than all earlier ones under this name; a
    shared hold has the token of the last exclusive one. `since` is in seconds since the epoch, by this machine's clock.

    A hold does not guarantee that other processes do nothing while this process is stopped between `check()` and its
    next instruction. The storage of the guarded data must compare tokens and refuse a smaller one.
    """

    _lock: Lock
    token: int
    shared: bool
    since: float
    purpose: str
    _owner: object = field(default=None, init=False)  # the thread or task; None until `acquire` returns it
    _loss: str = field(default="", init=False)
    _released: LockType = field(default_factory=allocate_lock, init=False)
    """Acquired by the first call of `release`, and never released."""

    @abstractmethod
    def _check_loss(self) -> str:
        """Return why this hold was lost, as a clause such as "the lock file was replaced"; "" while it is held.

        Must be cheap (a few system calls, or local knowledge); called from any thread; must not raise.
        """

    @abstractmethod
    def _unlock(self) -> None:
        """Release the lock, also when it was lost, and keep nothing open for it. Called once; must not raise."""

    @property
    def name(self) -> str:
        """The lock's name."""
        return self._lock.name

    @property
    def loss(self) -> str:
        """Why the lock is no longer held; "" while it is held."""
        if not self._loss:
            if self._released.locked():
                self._loss = "it was released"
            elif found := self._check_loss():
                # While another thread releases, the backend can report a loss that is none.
                self._loss = "it was released" if self._released.locked() else found
        return self._loss

    @property
    def lost(self) -> bool:
        """Whether the lock is no longer held: lost, or released. Asks the backend; once True it stays True."""
        return bool(self.loss)

    def check(self) -> None:
        """Raise LockLost when the lock is no longer held. Call it right before publishing the guarded data."""
        if loss := self.loss:
            raise LockLost(
                f"lock {self.name!r} is held no longer: {loss}; acquire it again and redo the work"
            )

    def release(self) -> None:
        """Release the lock. Idempotent; releasing a lost hold is no error."""
        if not self._released.acquire(False):
            return
        self._unlock()  # first, because others wait for it
        self._lock._holds.pop((self._lock.name, self._owner), None)

    async def release_async(self) -> None:
        """Release the lock without blocking the event loop. A cancelled call still releases."""
        if not self._released.locked():
            await in_thread(self.release)

    def _orphan(self) -> None:
        """Mark this copy as lost in a forked child: the parent holds the lock. Sends nothing to the backend."""
        self._released = allocate_lock()
        self._released.acquire()
        self._loss = "this process was forked from its holder"

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.release()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *error: object) -> None:
        await self.release_async()

    def __repr__(self) -> str:
        mode = "shared" if self.shared else "exclusive"
        state = "lost" if self._loss else "released" if self._released.locked() else "held"
        return f"<{type(self).__name__} {self.name!r} {mode} token={self.token} {state}>"


class Lock:
    """One name of a lock service; a program may have many Lock objects for it. Thread-safe.

    `with lock as hold:` and `async with lock as hold:` hold it exclusively and wait at most `timeout` seconds (the
    service's `lock(name, timeout=...)`, 30 by default). NOT re-entrant: a thread or task that holds it and asks again
    gets LockReentered at once.
    """

    def __init__(self, service: LockService, name: str, timeout: float | None) -> None:
        self.service = service
        self.name = name
        self.timeout = timeout
        self.state = service._state_for(name)
        self._holds = service._holds
        self._entered: dict[object, Hold] = {}

    def holder(self) -> Holder | None:
        """Return the exclusive holder, as far as the service knows; None when there is none, or when it is dead.

        Raises LockUnavailable when the service does not answer, or was closed.
        """
        self.service.require_open()
        return self.service._inspect(self)[0]

    def acquire(self, timeout: float | None = None, *, shared: bool = False, purpose: str = "") -> Hold:
        """Acquire the lock: exclusively, or shared. `timeout` in seconds: None = no limit, 0 = do not wait.

        Raises LockTimeout (names the holder), LockReentered, LockUnavailable (the service or the volume cannot lock
        now), BadValue.
        """
        hold = self._try_until(Deadline(timeout), shared, purpose)
        if hold is None:
            raise self._timeout_error(timeout)
        return hold

    def try_acquire(self, *, shared: bool = False, purpose: str = "") -> Hold | None:
        """Return a hold if the lock is free now, else None. Raises as `acquire` does, except LockTimeout."""
        return self._try_until(Deadline(0), shared, purpose)

    def _try_until(self, deadline: Deadline, shared: bool, purpose: str) -> Hold | None:
        owner = current_owner()
        self._check_request(owner, purpose, deadline.timeout != 0)
        hold = self.service._acquire(self, deadline, shared, purpose)
        return None if hold is None else self._register(hold, owner)

    async def acquire_async(
        self, timeout: float | None = None, *, shared: bool = False, purpose: str = ""
    ) -> Hold:
        """`acquire` for coroutines: never blocks the event loop. Cancelling ends the wait and leaks no hold."""
        owner = current_owner()
        self._check_request(owner, purpose, False)
        cancelled = threading.Event()
        deadline = Deadline(timeout, cancelled)

        def work() -> Hold:
            hold = self.service._acquire(self, deadline, shared, purpose)
            if hold is None:
                raise self._timeout_error(timeout)
            return hold

        return self._register(await in_thread(work, cancel=cancelled.set, discard=Hold.release), owner)

    def hold(
        self, timeout: float | EllipsisType | None = ..., *, shared: bool = False, purpose: str = ""
    ) -> Holding:
        """Return a context manager: `with lock.hold(5, purpose="...") as hold:`, also `async with`.

        The default timeout is the lock's own.
        """
        return Holding(self, self.timeout if isinstance(timeout, EllipsisType) else timeout, shared, purpose)

    def shared(self, timeout: float | EllipsisType | None = ..., *, purpose: str = "") -> Holding:
        """Return a context manager for a shared hold: `with lock.shared() as hold:`, also `async with`."""
        return self.hold(timeout, shared=True, purpose=purpose)

    @property
    def held(self) -> Hold | None:
        """The hold of the current thread or task under this name, by any Lock object of this service; else None."""
        return self._holds.get((self.name, current_owner()))

    @property
    def lost(self) -> bool:
        """Whether the current thread or task does not hold the lock: lost, released, or never acquired."""
        hold = self.held
        return hold is None or hold.lost

    def _check_request(self, owner: object, purpose: str, blocks: bool) -> None:
        """Raise when the request is not allowed. `blocks`: the caller's thread will wait."""
        if not isinstance(purpose, str):
            raise BadValue(f"the purpose of a hold is text, not {type(purpose).__name__}")
        self.service.require_open()
        holds = self._holds
        reentered = (self.name, owner) in holds
        if not reentered and blocks and not isinstance(owner, threading.Thread):
            reentered = any(name == self.name and shares_thread(other) for name, other in list(holds))
        if reentered:
            caller = "thread" if isinstance(owner, threading.Thread) else "event loop"
            raise LockReentered(
                f"lock {self.name!r} is held by this {caller}"
                " already and is not re-entrant; release that hold first, or pass it on"
            )

    def _register(self, hold: Hold, owner: object) -> Hold:
        hold._owner = owner
        self._holds[self.name, owner] = hold
        if self.service.closed:  # closed during the wait: `close` did not see this hold
            hold.release()
            self.service.require_open()
        return hold

    def _timeout_error(self, timeout: float | None) -> LockTimeout:
        self.service.require_open()
        try:
            exclusive, readers = self.service._inspect(self)
            holder = str(exclusive) if exclusive else readers
        except LockError:
            holder = ""
        by = f" by {holder}" if holder else " by an unknown holder"
        waited = f" after {timeout:g} s" if timeout else ""
        return LockTimeout(
            f"lock {self.name!r} is{' still' if timeout else ''} held{by}{waited}; try again later, or wait longer",
            holder=holder,
        )

    def __enter__(self) -> Hold:
        hold = self.acquire(self.timeout)
        self._entered[hold._owner] = hold
        return hold

    def __exit__(self, *error: object) -> None:
        self._entered.pop(current_owner()).release()

    async def __aenter__(self) -> Hold:
        hold = await self.acquire_async(self.timeout)
        self._entered[hold._owner] = hold
        return hold

    async def __aexit__(self, *error: object) -> None:
        await self._entered.pop(current_owner()).release_async()

    def __repr__(self) -> str:
        return f"<Lock {self.name!r} of {self.service!r}>"


@dataclass(slots=True, eq=False, repr=False)
class Holding:
    """A context manager: acquires on entry, releases on exit. Made by `Lock.hold` and `Lock.shared`; use once."""

    _lock: Lock
    _timeout: float | None
    _shared: bool
    _purpose: str
    _hold: Hold = field(init=False)

    def __enter__(self) -> Hold:
        self._hold = self._lock.acquire(self._timeout, shared=self._shared, purpose=self._purpose)
        return self._hold

    def __exit__(self, *error: object) -> None:
        self._hold.release()

    async def __aenter__(self) -> Hold:
        self._hold = await self._lock.acquire_async(self._timeout, shared=self._shared, purpose=self._purpose)
        return self._hold

    async def __aexit__(self, *error: object) -> None:
        await self._hold.release_async()


class LockService(Closable):
    """A set of locks by name. Use it as a context manager or call `close()`, which releases all its holds.

    `node` is this node's name in holder records: as given, else LAILA_NAME, else the host's name.
    """

    kind: ClassVar[str]
    """Short name of the backend, such as "flock", for addresses and messages."""
    capabilities: ClassVar[LockCapabilities]

    def __init__(self, node: str = "") -> None:
        self.node = node_name(node)
        self.closed = False
        self._holds: dict[tuple[str, object], Hold] = {}
        forks.connected.add(self)

    def _state_for(self, name: str) -> Any:
        """Return what this service keeps for a name, for `state` of its locks."""
        return None

    @abstractmethod
    def _acquire(self, lock: Lock, deadline: Deadline, shared: bool, purpose: str) -> Hold | None:
        """Return a hold, or None when `deadline` is over; try at least once.

        Called from any thread, also from several at once.

        Raises LockUnavailable when the service cannot lock now. Leaves nothing behind when it returns None or raises.
        """

    @abstractmethod
    def _inspect(self, lock: Lock) -> tuple[Holder | None, str]:
        """Return the exclusive holder, and without one a description of the shared holders, "" when they are unknown.

        Raises LockUnavailable.
        """

    @abstractmethod
    def _disconnect(self) -> None:
        """Close connections and descriptors. Called once, after all holds were released."""

    @abstractmethod
    def _after_fork(self) -> None:
        """Run in a forked child: drop the parent's connections and descriptors, send nothing, make new mutexes."""

    def lock(self, name: str, *, timeout: float | None = 30.0) -> Lock:
        """Return the lock of this name; `timeout` is how long `with lock:` waits, in seconds, None = no limit.

        Raises BadName, BadValue, and LockUnavailable when the service was closed.
        """
        Deadline(timeout)
        checked = check_name("lock", name)
        self.require_open()
        return Lock(self, checked, timeout)

    def close(self) -> None:
        """Release every hold of this service and close its connections and files. Idempotent."""
        if self.closed:
            return
        self.closed = True
        for hold in list(self._holds.values()):
            hold.release()
        self._disconnect()

    def require_open(self) -> None:
        """Raise LockUnavailable if the service was closed."""
        if self.closed:
            raise LockUnavailable(f"this {self.kind} lock service was closed; connect again")

    def leave_to_parent(self) -> None:
        """Run in a forked child: mark its copies of holds as lost, and start again without connections."""
        for hold in list(self._holds.values()):
            hold._orphan()
        self._holds.clear()
        self._after_fork()
