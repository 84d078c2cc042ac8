"""The interface of all lock services: named locks that provide mutual exclusion across threads, processes and nodes.

A backend implements `_acquire`, `_inspect`, `_disconnect` and `_after_fork` of LockService, implements `_check_loss`,
`_remaining` and `_unlock` of Hold, and states its guarantees in `capabilities` and `ttl`. Name checks, re-entrancy
checks, messages, context managers, asyncio support, closing and forks are handled here. So all backends behave alike,
and one conformance suite (tests/locks/lock_conformance.py) tests them all.

Rules
- Locks are not re-entrant. A thread or asyncio task that requests a lock it already holds gets LockReentered
  immediately, in either mode. Two services in one process exclude each other like two nodes.
- A lock is held exactly while a hold exists. An `acquire` that returns none leaves none, and the end of a `with` block
  releases its hold, in whichever thread or task it ends.
- A forked child holds nothing: its copies of holds are lost, and releasing them does not affect the parent.
- The `async` methods never block the event loop, because each wait runs in another thread.

Every lock service derives directly from `LockService`. Those with leases own a `LeasedRequests`. Each repeats a few
lines to connect it, and in return can be read without two further base classes.
"""

from __future__ import annotations

import math
from _thread import LockType, allocate_lock
from abc import ABC, abstractmethod
from collections.abc import Coroutine
from dataclasses import dataclass, field
from functools import partial
from types import EllipsisType
from typing import Any, ClassVar, Self

from laila.errors import BadValue, LockError, LockLost, LockReentered, LockTimeout, LockUnavailable
from laila.locks.callers import (
    Deadline,
    Holder,
    ThreadOwner,
    current_owner,
    in_thread,
    node_name,
    shares_thread,
    turns,
)
from laila.system.call_log import LOCK, CallLog, run_logged
from laila.system.closable import Closable
from laila.system.name_rules import check_name
from laila.system.runtime import forks
from laila.system.runtime.blocks import Block, BlockExit, entered_block
from laila.system.runtime.clock import SYSTEM, Clock
from laila.system.runtime.deadlines import DefaultTimeout
from laila.system.runtime.interrupts import (
    clean_up,
    clean_up_briefly,
    is_interrupted,
    note_answer,
    raise_if_interrupt,
)

__all__ = ["Deadline", "Hold", "Holder", "Lock", "LockCapabilities", "LockService", "node_name"]

LOSS_POLL_INTERVAL = 0.1
"""Seconds between two looks at the clock in `wait_lost`. One long sleep would not count the time of a suspend."""
_OUTAGE_PAUSE = 0.25
MAX_ASYNC_WAITERS = 16
"""The tasks of one loop that wait for one lock in threads. Further ones queue in the loop, and need none."""
GRACE_FRACTION = 0.2
"""The default grace, as a fraction of `ttl`. It leaves a renewal more than a third of `ttl` to be answered."""
MAX_GRACE_FRACTION = 0.5
"""The longest grace, as a fraction of `ttl`. Just before its renewal, a healthy lease has only a little more left."""


@dataclass(frozen=True, slots=True)
class LockCapabilities:
    """The guarantees of a lock backend, available as `service.capabilities`.

    Example:
        >>> import tempfile
        >>> from laila.locks import connect
        >>> with connect(tempfile.mkdtemp()) as service:
        ...     service.capabilities.leased
        False

    Attributes:
        leased: Whether a hold expires unless it is renewed, so that a dead or disconnected holder blocks others only
            briefly.
        survives_holder_pause: Whether a holder keeps its lock while it is paused, as by SIGSTOP or a suspended machine.
    """

    leased: bool
    survives_holder_pause: bool


@dataclass(slots=True, weakref_slot=True, eq=False, repr=False)
class Hold(ABC):
    """One acquisition of a lock, returned by `Lock.acquire`. Call `release`, or use it in `with` or `async with`.

    A process can be paused right after `check()` and lose its lock before its next instruction. To be safe against
    that, the storage that the lock protects must compare tokens and reject a smaller one.

    Example:
        >>> import tempfile
        >>> from laila.locks import connect
        >>> with connect(tempfile.mkdtemp()) as service:
        ...     with service.lock("report").acquire(timeout=5) as hold:
        ...         hold.check()
        ...     hold.loss
        'it was released'

    Attributes:
        token: The fencing token. An exclusive hold has a greater token than all earlier holds of this lock. A shared
            hold has the token of the last exclusive one. With flock after a power loss, it may have an earlier one
            until the next exclusive hold.
        shared: Whether the hold is shared.
        since: The time of acquisition in seconds since the epoch, by this machine's clock.
        purpose: The purpose that was passed to `acquire`.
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
    def _remaining(self) -> float:
        """Return the seconds for which the lock is certain to stay held: 0 or less if it is lost, or infinity.

        Must never wait for a server; called from any thread; must not raise.
        """

    @abstractmethod
    def _unlock(self) -> None:
        """Release the lock, even when it was lost, and keep nothing open for it. Called once; must not raise."""

    def _unlock_later(self) -> None:
        """Have the lock released without waiting, whatever has become of an earlier `_unlock`. Must not raise."""
        if self._released.acquire(False):
            self._unlock()

    def _descriptor(self) -> int | None:
        """Return the file or socket that keeps the lock held while any process has it open, if there is one."""
        return None

    @property
    def name(self) -> str:
        """The lock's name."""
        return self._lock.name

    @property
    def loss(self) -> str:
        """The reason why the lock is no longer held, or "" while it is."""
        if not self._loss:
            if self._released.locked():
                self._loss = "it was released"
            elif reason := self._check_loss():
                # While another thread releases, the backend can report a spurious loss.
                self._loss = "it was released" if self._released.locked() else reason
        return self._loss

    @property
    def lost(self) -> bool:
        """Whether the lock has been lost or released. This queries the backend. Once True, it stays True."""
        return bool(self.loss)

    def check(self) -> None:
        """Raise LockLost if the lock is no longer held. Call this just before publishing the protected data."""
        if loss := self.loss:
            if self._lock.service.closed:
                loss = "its connection or service was closed"
            raise LockLost(
                f"lock {self.name!r} is no longer held: {loss}; acquire it again and redo the work"
            )

    @property
    def remaining(self) -> float:
        """Seconds for which the lock is known to stay held, by this machine's clock. This never waits for a server.

        It is 0 once the lock is lost or released, and infinite for a lock file on a local disk.
        """
        if self._loss or self._released.locked():
            return 0.0
        return max(0.0, self._remaining())

    def wait_lost(self, timeout: float | None = None, *, grace: float | None = None) -> bool:
        """Wait until the holder must stop its work. Return True if it must, and False after `timeout` seconds.

        It must stop when the lock is lost or released, or when the lease has only `grace` seconds left because the
        server has not renewed it. The holder's own clock decides, so a silent server cannot delay the answer. During
        the grace the lock is still held: finish or abandon the work, and release it.

        Example:
            >>> import tempfile
            >>> from laila.locks import connect
            >>> with connect(tempfile.mkdtemp()) as service, service.lock("scheduler") as hold:
            ...     hold.wait_lost(timeout=0.01)
            False

        Args:
            timeout: Seconds to wait. None waits forever, and 0 does not wait.
            grace: Seconds that the holder needs to stop. The default is a fifth of the service's `ttl`, and the
                maximum is half of it.

        Raises:
            BadValue: `timeout` or `grace` is out of range.
        """
        deadline = Deadline(timeout, None, self._lock.service.clock)
        grace = self._lock.service.check_grace(grace)
        while (spare := self.remaining - grace) > 0:
            if deadline.expired:
                return False
            deadline.sleep(min(spare, LOSS_POLL_INTERVAL))
        return True

    async def wait_lost_async(self, timeout: float | None = None, *, grace: float | None = None) -> bool:
        """Wait until the holder must stop its work, like `wait_lost`, but without blocking the event loop."""
        import asyncio

        deadline = Deadline(timeout, None, self._lock.service.clock)
        grace = self._lock.service.check_grace(grace)
        while (spare := self.remaining - grace) > 0:
            if deadline.expired:
                return False
            await asyncio.sleep(deadline.remaining(min(spare, LOSS_POLL_INTERVAL)))
        return True

    def release(self) -> None:
        """Release the lock. It is not an error to call this again, or after the lock was lost."""
        try:
            if self._released.acquire(False):
                self._unlock()  # first, because others wait for it
                self._unregister()
        except BaseException:  # such as Ctrl-C
            self._abandon()
            raise

    def _abandon(self) -> None:
        """End a hold whose release was interrupted, or would wait in vain."""
        self._unlock_later()
        self._unregister()

    def _abandon_if_held(self) -> None:
        if not self._released.locked():
            self._abandon()

    def _unregister(self) -> None:
        key = self._lock.name, self._owner
        if self._lock._holds.get(key) is self:  # the same caller may have a new hold by the next call
            self._lock._holds.pop(key, None)
        self._owner = None

    async def release_async(self) -> None:
        """Release the lock without blocking the event loop. A cancelled call still releases."""
        import asyncio

        try:
            if not self._released.locked():
                self._unregister()  # a cancelled task may ask again before the release has ended
                await in_thread(partial(clean_up_briefly, self.release) if is_interrupted() else self.release)
        except asyncio.CancelledError:  # the thread goes on
            raise
        except BaseException:  # as in `release`
            self._abandon()
            raise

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


class _Grant:
    """Keeps a hold from the moment of its grant, because a signal handler can raise before the caller has it."""

    hold: Hold | None = None

    def release(self) -> None:
        if self.hold is not None:
            self.hold.release()


class _BlockManager(ABC):
    """Acquires a lock for a `with` block, and releases it at the end, in whichever thread or task that is."""

    __slots__ = ("_wrapped",)

    def __init__(self) -> None:
        self._wrapped: dict[Hold, bool] = {}
        """The holds that a wrapper such as `ExitStack` has entered, oldest first: shared ones, or lost ones."""

    @abstractmethod
    def _request(self) -> tuple[Lock, float | None, bool, str]:
        """Return the lock, and the arguments of `acquire`."""

    def __enter__(self) -> Hold:
        block = entered_block(self)
        lock, timeout, shared, purpose = self._request()
        hold = lock._try_for(timeout, shared, purpose, block)
        if hold is None:
            raise lock._timeout_error(timeout)
        if block is None:
            self._wrapped[hold] = True
        return hold

    async def __aenter__(self) -> Hold:
        block = entered_block(self)
        lock, timeout, shared, purpose = self._request()
        hold = await lock._acquire_async(timeout, shared, purpose, block)
        if block is None:
            self._wrapped[hold] = True
        return hold

    def _exit(self, block: Block | None, *_: object) -> None:
        if block is None:
            self._wrapped_hold().release()
        else:
            block.hold.release()
            block.finish()

    def _exit_async(self, block: Block | None, *_: object) -> Coroutine[Any, Any, None]:
        if block is None:
            return self._wrapped_hold().release_async()

        async def release() -> None:
            import asyncio

            try:
                await block.hold.release_async()
            except asyncio.CancelledError:  # a thread goes on with it, so that the loop need not wait
                block.finish()
                raise
            block.finish()

        releasing = release()
        block.lasts_as_long_as(releasing)  # Python drops `__aexit__` before it runs the coroutine
        return releasing

    __exit__ = BlockExit(_exit)
    __aexit__ = BlockExit(_exit_async)

    def _wrapped_hold(self) -> Hold:
        while True:
            holds = list(self._wrapped.copy())
            # Of exclusive holds, the oldest has ended already, so it is never one whose block is still open.
            of_caller = [hold for hold in holds if hold.shared and hold._owner is current_owner()]
            hold = of_caller[-1] if of_caller else holds[0]
            if self._wrapped.pop(hold, False):  # or else another thread chose the same one
                return hold


class Lock(_BlockManager):
    """A named readers-writer lock, returned by `LockService.lock`. Thread-safe, but not re-entrant.

    `with lock as hold:` and `async with lock as hold:` acquire it exclusively, waiting up to `timeout` seconds. A
    thread or task that requests a lock it already holds gets LockReentered immediately. All `Lock` objects with the
    same name and service refer to the same lock.

    Example:
        >>> import tempfile
        >>> from laila.locks import connect
        >>> with connect(tempfile.mkdtemp()) as service:
        ...     lock = service.lock("report", timeout=5)
        ...     with lock.hold(purpose="nightly update"):
        ...         lock.holder().purpose
        'nightly update'

    Attributes:
        service: The service that the lock belongs to.
        name: The lock's name.
        timeout: Seconds that `with lock:` waits, or None for no limit.
    """

    def __init__(self, service: LockService, name: str, timeout: float | None) -> None:
        super().__init__()
        self.service = service
        self.name = name
        self.timeout = timeout
        self.state = service._state_for(name)
        self._holds = service._holds

    def _request(self) -> tuple[Lock, float | None, bool, str]:
        return self, self.timeout, False, ""

    def holder(self) -> Holder | None:
        """Return the exclusive holder as far as the service knows, or None if there is none or it has died.

        Raises LockUnavailable if the service does not respond or has been closed.
        """
        self.service.require_open()
        return self.service._inspect(self)[0]

    def acquire(self, timeout: float | None = None, *, shared: bool = False, purpose: str = "") -> Hold:
        """Acquire the lock, and return the hold.

        Args:
            timeout: Seconds to wait. None waits forever, and 0 does not wait.
            shared: Acquire it as a reader, together with other readers.
            purpose: A short note that others see while they wait. The first 60 characters are recorded.

        Raises:
            LockTimeout: The lock was not free in time. The message names the holder.
            LockReentered: This thread or task already holds the lock.
            LockUnavailable: The service or the volume cannot lock at the moment.
            UnsafeVolume: The lock is a file, and its volume has failed `laila volume check`.
            BadValue: `timeout` or `purpose` is not valid.
        """
        hold = self._try_for(timeout, shared, purpose)
        if hold is None:
            raise self._timeout_error(timeout)
        return hold

    def try_acquire(self, *, shared: bool = False, purpose: str = "") -> Hold | None:
        """Acquire the lock and return the hold, or return None immediately if the lock is not free."""
        return self._try_for(0, shared, purpose)

    def _try_for(
        self, timeout: float | None, shared: bool, purpose: str, block: Block | None = None
    ) -> Hold | None:
        deadline = Deadline(timeout, None, self.service.clock)
        owner = current_owner()
        self._check_request(owner, purpose, deadline.timeout != 0)
        grant = _Grant()
        try:
            hold = self._acquire(grant, deadline, shared, purpose)
            return None if hold is None else self._register(hold, owner, block)
        except BaseException:  # such as Ctrl-C: the caller will never get this hold
            grant.release()
            raise

    def _acquire(self, grant: _Grant, deadline: Deadline, shared: bool, purpose: str) -> Hold | None:
        def acquire() -> None:
            grant.hold = self._acquire_despite_outage(deadline, shared, purpose)

        run_logged(self.service._call_log, self.service._verb, self.name, acquire)
        return grant.hold

    def _acquire_despite_outage(self, deadline: Deadline, shared: bool, purpose: str) -> Hold | None:
        """Ask the service, and again during an outage for its `max_outage`, or for a timeout of the caller's own."""
        service = self.service
        if not service.max_outage:
            return service._acquire(self, deadline, shared, purpose)
        gives_up_at = -math.inf
        while True:
            began = service.clock.now()
            try:
                return service._acquire(self, deadline, shared, purpose)
            except LockUnavailable as error:
                now = service.clock.now()
                if gives_up_at < now - service.max_outage:  # the first failure, or the first for long
                    gives_up_at = max(began, now - service.ttl) + service.max_outage
                has_own_timeout = not isinstance(deadline.timeout, DefaultTimeout | None)
                is_over = service.closed or (now >= gives_up_at and not has_own_timeout)
                if not error.retryable or is_over or not deadline.sleep(_OUTAGE_PAUSE):
                    raise

    async def acquire_async(
        self, timeout: float | None = None, *, shared: bool = False, purpose: str = ""
    ) -> Hold:
        """Acquire the lock without blocking the event loop. Cancelling the call ends the wait and leaks no hold."""
        return await self._acquire_async(timeout, shared, purpose, None)

    async def _acquire_async(
        self, timeout: float | None, shared: bool, purpose: str, block: Block | None
    ) -> Hold:
        import asyncio

        owner = current_owner()
        self._check_request(owner, purpose, False)
        cancelled = self.service.clock.event()
        deadline = Deadline(timeout, cancelled, self.service.clock)
        grant = _Grant()

        def work() -> Hold:
            hold = self._acquire(grant, deadline, shared, purpose)
            if hold is None:
                raise self._timeout_error(timeout)
            return hold

        places = turns((id(self._holds), self.name, timeout == 0), MAX_ASYNC_WAITERS)
        try:
            async with asyncio.timeout(deadline.timeout or None):
                await places.acquire()
        except TimeoutError as error:
            raise_if_interrupt(error)
            raise LockTimeout(
                f"lock {self.name!r} was not free within {timeout:g} s, and other tasks of this program are still "
                "waiting for it; try again later, or use a longer timeout"
            ) from None
        try:
            try:
                hold = await in_thread(work, cancel=cancelled.set, discard=Hold.release)
            finally:
                places.release()
            return self._register(hold, owner, block)
        except asyncio.CancelledError:  # `in_thread` discards the hold, without blocking the loop
            raise
        except BaseException:  # as in `_try_for`
            grant.release()
            raise

    def hold(
        self, timeout: float | EllipsisType | None = ..., *, shared: bool = False, purpose: str = ""
    ) -> Holding:
        """Return a context manager: `with lock.hold(5, purpose="...") as hold:`, also `async with`.

        The arguments are those of `acquire`, but `timeout` defaults to the lock's own.
        """
        return Holding(self, self.timeout if isinstance(timeout, EllipsisType) else timeout, shared, purpose)

    def shared(self, timeout: float | EllipsisType | None = ..., *, purpose: str = "") -> Holding:
        """Return a context manager for a shared hold: `with lock.shared() as hold:`, also `async with`."""
        return self.hold(timeout, shared=True, purpose=purpose)

    @property
    def held(self) -> Hold | None:
        """The current thread's or task's hold on this lock, through any `Lock` object of this service, or None."""
        return self._holds.get((self.name, current_owner()))

    @property
    def lost(self) -> bool:
        """Whether the current thread or task does not hold the lock: lost, released, or never acquired."""
        hold = self.held
        return hold is None or hold.lost

    def _check_request(self, owner: object, purpose: str, blocks: bool) -> None:
        """Raise when the request is not allowed. `blocks`: the caller's thread will wait."""
        if not isinstance(purpose, str):
            raise BadValue(f"the purpose of a hold must be a string, not {type(purpose).__name__}")
        forks.notice_fork()
        self.service.require_open()
        holds = self._holds
        reentered = (self.name, owner) in holds
        if not reentered and blocks and not isinstance(owner, ThreadOwner):
            reentered = any(name == self.name and shares_thread(other) for name, other in list(holds))
        if reentered:
            caller = "thread" if isinstance(owner, ThreadOwner) else "event loop"
            raise LockReentered(
                f"lock {self.name!r} is already held by this {caller}"
                " and is not re-entrant; release that hold first, or pass it on"
            )

    def _register(self, hold: Hold, owner: object, block: Block | None) -> Hold:
        if block is not None:
            block.hold = hold
            block.lasts_as_long_as(block.exit())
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
        waited = f" after {timeout:g} s," if timeout else ""
        return LockTimeout(
            f"lock {self.name!r} is{' still' if timeout else ''} held{waited}{by}; try again later, or use a longer "
            "timeout",
            holder=holder,
        )

    def __repr__(self) -> str:
        return f"<Lock {self.name!r} of {self.service!r}>"


class Holding(_BlockManager):
    """A context manager that acquires on entry and releases on exit. See `Lock.hold`."""

    __slots__ = ("_arguments",)

    def __init__(self, lock: Lock, timeout: float | None, shared: bool, purpose: str) -> None:
        super().__init__()
        self._arguments = lock, timeout, shared, purpose

    def _request(self) -> tuple[Lock, float | None, bool, str]:
        return self._arguments


class LockService(Closable):
    """A set of named locks, and the base class of every backend. `connect` returns one.

    Use it as a context manager, or call `close`, which releases all of its holds.

    Example:
        >>> import tempfile
        >>> from laila.locks import connect
        >>> with connect(tempfile.mkdtemp(), node="n1") as service, service.lock("report"):
        ...     service.kind, service.lock("report").holder().node
        ('flock', 'n1')

    Args:
        node: This node's name in holder records. Defaults to LAILA_NAME, or else the host name.
    """

    kind: ClassVar[str]
    """Short name of the backend, such as "flock", for addresses and messages."""
    capabilities: LockCapabilities
    _unlisted = "check_grace leave_to_parent require_open"
    _where: str
    """The directory or the server, without a login."""
    _call_log: CallLog | None = None
    _verb = LOCK
    """What the log calls an attempt to acquire a lock."""
    max_outage = 0.0
    """Seconds for which acquiring a lock is tried again while the service is unavailable."""

    def __init__(self, node: str = "", clock: Clock = SYSTEM) -> None:
        self.node = node_name(node)
        self.clock = clock
        self.closed = False
        self._holds: dict[tuple[str, object], Hold] = {}
        forks.connected.add(self)

    @property
    def ttl(self) -> float:
        """Seconds after which a holder that is cut off may lose its lock. Infinite if it cannot be cut off."""
        return math.inf

    def check_grace(self, grace: float | None) -> float:
        """Return `grace` in seconds, or the default of `Hold.wait_lost` for None. Raises BadValue if out of range."""
        ttl = self.ttl
        if grace is None:
            return 0.0 if ttl == math.inf else ttl * GRACE_FRACTION
        if not 0 <= grace < math.inf:
            raise BadValue(f"a grace must be a non-negative number of seconds, not {grace!r}")
        if grace > ttl * MAX_GRACE_FRACTION:
            raise BadValue(
                f"a grace of {grace:g} s is more than half of the lock's ttl of {ttl:g} s; shorten it, or use a "
                f"ttl of {grace / GRACE_FRACTION:g} s"
            )
        return grace

    def _state_for(self, name: str) -> Any:
        """Return the backend's per-name state, which a `Lock` keeps as `state`."""
        return None

    @abstractmethod
    def _acquire(self, lock: Lock, deadline: Deadline, shared: bool, purpose: str) -> Hold | None:
        """Try at least once to acquire the lock. Return the hold, or None if the deadline expires.

        May be called from several threads at once. Raises LockUnavailable if the service cannot lock at the moment.
        Must leave nothing behind when it returns None or raises.
        """

    @abstractmethod
    def _inspect(self, lock: Lock) -> tuple[Holder | None, str]:
        """Return the exclusive holder, or None and a description of any shared holders. Raises LockUnavailable."""

    def _revocation(self) -> str:
        """Return why this process's credential has ended, or "" unless a node has said so."""
        return ""

    @abstractmethod
    def _disconnect(self) -> None:
        """Close connections and descriptors. Called once, after all holds were released."""

    @abstractmethod
    def _after_fork(self) -> None:
        """Run in a forked child: drop the parent's connections and descriptors silently, and create new mutexes."""

    def lock(self, name: str, *, timeout: float | None = 30.0) -> Lock:
        """Return the lock with this name, without acquiring it.

        Args:
            name: The lock's name.
            timeout: Seconds that `with lock:` waits, or None for no limit.

        Raises:
            BadName: `name` is not a valid name.
            BadValue: `timeout` is negative or not a number.
            LockUnavailable: The service has been closed.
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
        clean_up(self._release_and_disconnect)

    def _release_and_disconnect(self) -> None:
        for hold in list(self._holds.values()):
            hold.release()
            note_answer()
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

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self._where}{' closed' if self.closed else ''}>"
