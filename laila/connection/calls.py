"""One call of a connection, and its place among the others."""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable, Iterable, Iterator
from enum import Enum, auto
from itertools import chain
from typing import TYPE_CHECKING, Any, Protocol

from laila.entries.call_future import CallFuture
from laila.entries.versioned_calls import VersionedFuture
from laila.entries.versioned_operations import FORGET_PREFIX
from laila.errors import LailaError
from laila.net.futures import Future
from laila.net.wire.messages import KEYS, MEMORIZE, WRITES
from laila.pools.ids import resolve_ids
from laila.system.call_log import WAIT, CallLog
from laila.system.runtime.call_trace import QUEUE, CallTrace
from laila.system.runtime.deadlines import Deadline

if TYPE_CHECKING:
    from laila.connection.pool_nodes import Node
    from laila.entries.replaced_fields import ReplacedEntries
    from laila.net.transport.link import Link
    from laila.system.runtime.activity import Activity


class Stage(Enum):
    NEW = auto()
    """Its caller or the dispatcher may take it."""
    WITH_CALLER = auto()
    """Its caller runs it, or was interrupted while it did."""
    BEHIND = auto()
    """It waits for earlier calls on its entries."""
    READY = auto()
    """It waits for a worker, a link or a leader."""
    PAUSING = auto()
    """An attempt has failed, and the next one is not due yet."""
    WITH_WORKER = auto()
    SENT = auto()
    """A link has it."""
    POLLING = auto()
    """It is a wait on a pool, which reads whenever there may be news."""
    IN_STEPS = auto()
    """It is a series, whose steps are calls of their own."""


class CallOwner(Protocol):
    def wait_for(self, call: Call, until: float | None) -> None: ...
    def take_step(self, series: Call, future: CallFuture, arguments: Any) -> None: ...
    def cancel(self, call: Call) -> None: ...
    def take_back(self, call: Call, error: LailaError) -> bool: ...


class Call:
    """A call from its start to its answer, through any number of attempts. It is the driver of its future.

    Attributes:
        is_wait: Whether it is a long poll.
        has_own_timeout: Whether its caller has set its deadline, which the progress of other calls then never moves.
        claim: Held while its stage is decided, and by its caller while that runs it.
        error: Why its last attempt has failed.
        must_run_alone: Whether a group commit has left it out.
        before: The unfinished calls that it must not overtake.
        author: The thread or the asyncio task that has made a write or a listing.
        begin: Takes the first step of a series. The series has the place in the order, and the deadline, for all steps.
        step: The latest step of a series.
        trace: Where its time went. A step shares that of its series or its update, and is not logged by itself.
        is_awaited: Whether a thread waits for it without a timeout, and will log it.
    """

    __slots__ = (
        "_keys",
        "_owner",
        "_unlogged",
        "activity",
        "arguments",
        "author",
        "before",
        "begin",
        "claim",
        "deadline",
        "error",
        "followers",
        "future",
        "has_own_timeout",
        "is_awaited",
        "is_barrier",
        "is_cancelled",
        "is_listing",
        "is_wait",
        "link",
        "must_run_alone",
        "node",
        "pauses",
        "replaced",
        "retries_end",
        "stage",
        "step",
        "thread",
        "trace",
        "writes",
    )

    def __init__(
        self,
        owner: CallOwner,
        future: CallFuture,
        arguments: Any,
        deadline: Deadline,
        has_own_timeout: bool,
        begin: Callable[[], None] | None = None,
        *,
        step_of: Call | None = None,
    ) -> None:
        self._owner = owner
        self.future = future
        self.arguments = arguments
        self.deadline = deadline
        self.has_own_timeout = has_own_timeout
        self.writes = future.op in WRITES
        self.is_wait = False
        self.is_barrier = False
        """Whether it writes to entries that it does not name, so that it keeps its order with every other call."""
        if isinstance(future, VersionedFuture):
            self.is_wait = future.long_poll
            self.is_barrier = future.request.do == FORGET_PREFIX
        self.begin = begin
        self.step: Call | None = None
        self.is_listing = begin is not None or (future.op is KEYS and future.series is None)
        """Whether it reads entries that it does not name. It follows all writes.

        Only its author's writes follow it, or a long listing would stop all writers of a program.
        """
        self.thread = threading.get_ident()
        self.author = (_current_task() or self.thread) if self.writes or self.is_listing else None
        self.claim: Any = threading.Lock()
        self.stage = Stage.NEW
        self.error: LailaError | None = None
        self.is_cancelled = False
        self.must_run_alone = False
        self.pauses: Iterator[float] | None = None
        self.retries_end = 0.0
        """The deadline at its first failure. Attempts that always fail after some progress do not move this."""
        self.before: set[Call] = set()
        self.followers: list[Call] = []
        self.node: Node | None = None
        self.link: Link | None = None
        self.activity: Activity | None = None
        self.replaced: ReplacedEntries | None = None
        self._keys: frozenset[str] | None = None
        self.is_awaited = False
        shared = future.trace if step_of is None else step_of.trace
        if shared is None:
            self.trace: CallTrace = CallTrace(QUEUE)
            self._unlogged = [self.trace]
        else:
            self.trace = shared
            self._unlogged = []
            shared.enter(QUEUE)
        future.driver = self

    @property
    def keys(self) -> frozenset[str]:
        """The ids of its entries. A call that is alone never needs them."""
        if self._keys is None:
            future = self.future
            if self.begin is not None or future.series is not None:
                self._keys = frozenset()
            elif not isinstance(future, VersionedFuture):
                self._keys = frozenset(resolve_ids(future.ids, nicknames=future.op is not MEMORIZE))
            else:
                self._keys = frozenset(future.request.ids)
        return self._keys

    @property
    def progressed_at(self) -> float:
        """When a link, a server or the replicas have last moved it on."""
        at = max(self.deadline.progressed_at, self.future.progressed_at)
        return at if self.activity is None else max(at, self.activity.progressed_at)

    @property
    def is_with_caller(self) -> bool:
        """Whether its caller is running it now."""
        if self.stage is not Stage.WITH_CALLER:
            return False
        if is_free := self.claim.acquire(False):
            self.claim.release()
        return not is_free

    @property
    def may_have_run(self) -> bool:
        """Whether it is a write that is under way."""
        return self.writes and self.stage in (Stage.WITH_CALLER, Stage.WITH_WORKER, Stage.SENT)

    @property
    def outcome(self) -> str:
        """What the error says of a call that is given up."""
        return "it may have run" if self.may_have_run else "it has not run"

    def log_end(self, log: CallLog) -> None:
        """Log a call that has ended. Its caller and the dispatcher may both do so, and only the first one counts."""
        try:
            trace = self._unlogged.pop()
        except IndexError:
            return
        if log.may_write(trace):
            future = self.future
            verb = WAIT if self.is_wait else future.op.name.lower()
            name = future.subject or next(iter(future.named), "")
            log.write(trace, verb, name, future._error, len(future.named) if self.begin is None else 1)

    def must_follow(self, earlier: Call) -> bool:
        if earlier.is_wait or not (self.writes or earlier.writes):
            return False
        if earlier.is_listing:
            return earlier.author == self.author
        if self.is_listing or self.is_barrier or earlier.is_barrier:
            return True
        return not self.keys.isdisjoint(earlier.keys)

    def drive(self, future: Future, deadline: float | None) -> None:
        self._owner.wait_for(self, deadline)

    def cancel(self, future: Future) -> None:
        self._owner.cancel(self)

    def retry(self, future: Future, error: LailaError) -> bool:
        """Return whether the owner takes care of a failure on a link."""
        return self._owner.take_back(self, error)


def take_step(future: CallFuture, arguments: Any) -> None:
    """Start the next step of a series, unless that has been given up. A connection that is closing takes it too."""
    assert future.series is not None
    if isinstance(series := future.series.driver, Call):
        series._owner.take_step(series, future, arguments)


def _current_task() -> object:
    asyncio = sys.modules.get("asyncio")
    return None if asyncio is None or asyncio._get_running_loop() is None else asyncio.current_task()


class EntryOrder:
    """Which calls a new one must not overtake. Reads of an entry run together, and each write alone.

    Only the dispatcher's thread changes it. Any thread may ask `delays`.
    """

    def __init__(self) -> None:
        self._writes: set[Call] = set()
        self._last_write: dict[str, Call] = {}
        self._reads: dict[str, set[Call]] = {}
        """Those that have entered since the last write."""
        self._listings: dict[object, set[Call]] = {}
        """By their authors."""
        self._barrier: Call | None = None

    def delays(self, call: Call) -> bool:
        if not self._writes and not self._reads and not self._listings:
            return False
        earlier = list(self._before_all(call))
        for key in call.keys:
            if (write := self._last_write.get(key)) is not None:
                earlier.append(write)
            if call.writes:
                earlier += self._reads.get(key, ())
        # The dispatcher may not have heard of an answer yet. After an error, the attempt may still be running.
        return not all(other.future.done and other.future._error is None for other in earlier)

    def enter(self, call: Call) -> Iterable[Call]:
        """Add a call, and return those that it must not overtake. Nothing waits for a long poll."""
        before = {self._last_write[key] for key in call.keys if key in self._last_write}
        before.update(self._before_all(call))
        if call.is_barrier:
            self._barrier = call
        if call.is_listing:
            self._listings.setdefault(call.author, set()).add(call)
        if call.writes:
            self._writes.add(call)
            for key in call.keys:
                before.update(self._reads.pop(key, ()))
                self._last_write[key] = call
        elif not call.is_wait:
            for key in call.keys:
                self._reads.setdefault(key, set()).add(call)
        return before

    def _before_all(self, call: Call) -> Iterable[Call]:
        """Return the calls that one must follow, whichever entries they name. Any thread may ask."""
        if call.is_listing:
            return list(self._writes)
        earlier = list(self._listings.get(call.author, ()))
        if call.is_barrier:
            earlier += [*list(self._writes), *chain.from_iterable(map(list, list(self._reads.values())))]
        elif (barrier := self._barrier) is not None:
            earlier.append(barrier)
        return earlier

    def leave(self, call: Call) -> None:
        if self._barrier is call:
            self._barrier = None
        self._writes.discard(call)
        if call.is_listing and (listings := self._listings.get(call.author)) is not None:
            listings.discard(call)
            if not listings:
                del self._listings[call.author]
        for key in call.keys:
            if self._last_write.get(key) is call:
                del self._last_write[key]
            if (reads := self._reads.get(key)) is not None:
                reads.discard(call)
                if not reads:
                    del self._reads[key]
