"""The clients of a trial: each is a program that speaks JSON lines, or a Python object with `invoke`, and plays a
workload's script until the trial ends, also when the client or its node fails.

After an unknown outcome the client continues under another name, so that each name stands for one program that does one
thing at a time. A program that ended is started again once its node runs.
"""

from __future__ import annotations

import abc
import math
import queue
import random
import sys
import threading
import time
import traceback
from collections.abc import Callable, Generator, Iterator
from concurrent.futures import Future, wait
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, TypeVar, cast

from laila.errors import LabError, LailaError
from laila.lab.checkers.operations import FAIL, OK, UNKNOWN, Op
from laila.lab.client_connection import BAD_ANSWER, DEAD, MARGIN, Outcome, RemoteClient
from laila.lab.history.client_errors import in_code
from laila.lab.run.defects import Defects
from laila.lab.workloads import protocol
from laila.lab.workloads.base import ClientId, Invocation, Script, Workload


@dataclass(frozen=True, slots=True)
class ClientResult:
    """The outcome of an operation. A client in Python makes it with `ok`, `fail` or `unknown`."""

    outcome: str
    value: Any = None
    error: str = ""
    lie: str = ""
    """Set by the lab: why the answer is invalid, such as a success with a result that the operation cannot have."""
    died: str = ""
    """Set by the lab: why the client ended or hung, with the end of its stderr."""


def ok(value: Any = None) -> ClientResult:
    """The operation succeeded. `value`: the value read, whether it was swapped, the token, the elements; else None."""
    return ClientResult(OK, value)


def fail(reason: str = "refused") -> ClientResult:
    """The operation certainly had no effect, and never will."""
    return ClientResult(FAIL, error=reason)


def unknown(reason: str = "no answer") -> ClientResult:
    """It is unknown whether the operation had an effect, or will have one: a timeout, a broken connection."""
    return ClientResult(UNKNOWN, error=reason)


T = TypeVar("T")
Requests = Generator[tuple[Invocation, float], ClientResult, T]
"""Yields operations with their timeouts, is sent their outcomes, and returns a result."""
_LOOK = 0.25
"""Seconds between two checks whether a client in Python hangs."""


@dataclass(slots=True)
class _Lookups:
    """The addresses that a client in Python asked for during one call."""

    may_have_sent: bool
    count: int = 0
    error: LabError | None = None
    """The error of the last lookup that failed."""


_lookups: ContextVar[_Lookups | None] = ContextVar("lookups", default=None)


@contextmanager
def address_lookup() -> Iterator[None]:
    """Mark a block that finds the address of a node, so that `ObjectClient` can tell when a call has sent nothing."""
    if (lookups := _lookups.get()) is None:
        yield
        return
    lookups.count += 1
    if sys.exception() not in (None, lookups.error):  # the client is recovering from an attempt of its own
        lookups.may_have_sent = True
    try:
        yield
    except LabError as error:
        lookups.error = error
        raise
    lookups.may_have_sent = True


class Client(abc.ABC):
    """One client. Only one thread may use it at a time."""

    pid: int = 0
    """The pid of its process beside the node, if it has one."""
    offers: tuple[str, ...] = ()
    """The operations that it says it supports; empty when it does not say."""

    @abc.abstractmethod
    def invoke(self, invocation: Invocation, timeout: float) -> ClientResult:
        """Run an operation. Never raises for errors of the system, and always returns within `timeout` and a margin."""

    def serve(self, requests: Requests[T]) -> T:
        """Run one operation after another, as `invoke` does, and return the result of the requests."""
        return _answer_all(requests, self.invoke)

    @property
    @abc.abstractmethod
    def gone(self) -> bool:
        """Whether the client will never answer again."""

    @abc.abstractmethod
    def close(self) -> None: ...


@dataclass(eq=False)
class ProgramClient(Client):
    """A client program, which several clients may share. An error with `executed: "no"` is a certain failure; any other
    leaves the outcome unknown.
    """

    client: RemoteClient
    pid: int = 0
    offers: tuple[str, ...] = ()
    name: str = ""
    """`NODE/PART/NUMBER`, for the history."""

    def invoke(self, invocation: Invocation, timeout: float) -> ClientResult:
        words = protocol.request(invocation)
        outcome = self.client.call(invocation.op, timeout=timeout, **words)
        told = answer(invocation, outcome)
        if outcome.error in DEAD or told.lie:
            told = replace(told, died=f"{outcome.message or told.lie}{self.client.last_stderr()}")
        return told

    @property
    def gone(self) -> bool:
        return self.client.gone

    def close(self) -> None:
        """Do nothing: `client_programs.Programs` ends the program."""


class ObjectClient(Client):
    """A Python object: `invoke(Invocation)` returns `ok(…)`, `fail(…)` or `unknown(…)`; an exception counts as unknown.

    The error of `node.address` counts as a failure if the call cannot have sent anything before it: the call has got no
    other address, and the client has no open connection. A client that holds a lock has one. So has a client that has
    ever worked without an address, unless its last call ended with that error too.

    It works in a thread of its own, so that a call that never returns does not block the trial. That thread also plays
    the script: two switches of threads for each operation would cost more than all other work of the controller.
    """

    def __init__(self, client: Any) -> None:
        self._client = client
        self._jobs: queue.SimpleQueue[tuple[Requests[Any], Future[Any]] | None] = queue.SimpleQueue()
        self._call: tuple[str, float, float] | None = None
        """The operation that runs now, its time limit, and when it began."""
        self._lock = threading.Lock()
        self._hangs = self._closed = False
        self._keeps_connections = self._connected = self._holds_lock = False
        self._thread = threading.Thread(target=self._work, name="a client in Python", daemon=True)
        self._thread.start()

    def invoke(self, invocation: Invocation, timeout: float) -> ClientResult:
        def one() -> Requests[ClientResult]:
            return (yield invocation, timeout)

        return self.serve(one())

    def serve(self, requests: Requests[T]) -> T:
        """See Client.serve. When a call hangs, this thread takes the requests over and tells them so."""
        done: Future[T] = Future()
        self._jobs.put((requests, done))
        while True:
            if wait([done], _LOOK).done:
                return done.result()
            with self._lock:
                op, limit, began = self._call or ("", math.inf, 0.0)
                self._hangs = time.monotonic() > began + limit
            if self._hangs:
                break
        late = f"invoke({op}) did not come back within {limit:g} s"
        told = replace(unknown(late), died=f"{late}: give the client's own requests a shorter timeout")
        return _answer_all(requests, lambda invocation, timeout: told, told)

    @property
    def gone(self) -> bool:
        return self._hangs

    def close(self) -> None:
        """Close the client. One that hangs is closed when its call returns, if ever."""
        self._closed = True
        self._jobs.put(None)
        if not self._hangs:
            self._thread.join(MARGIN)

    def _work(self) -> None:
        while (job := self._jobs.get()) is not None:
            requests, done = job
            try:
                done.set_result(_answer_all(requests, self._invoke))
            except BaseException as error:  # raised by `serve`, if that still waits
                done.set_exception(error)
        end = getattr(self._client, "close", None)
        if end is not None:
            end()

    def _invoke(self, invocation: Invocation, timeout: float) -> ClientResult:
        """Call the object. Raises GeneratorExit when the lab has given it up: this thread must leave the requests."""
        self._call = (invocation.op, timeout + MARGIN, time.monotonic())
        _lookups.set(lookups := _Lookups(may_have_sent=self._connected or self._holds_lock))
        try:
            said = self._client.invoke(invocation)
            self._keeps_connections |= not lookups.count
            self._connected = self._keeps_connections
        except BaseException as error:  # a user's client may raise anything
            unreachable = error is lookups.error
            said = (fail if unreachable and not lookups.may_have_sent else unknown)(raised(error))
            self._connected = self._keeps_connections and not unreachable
        with self._lock:
            self._call = None
            if self._hangs or self._closed:
                raise GeneratorExit
        if not isinstance(said, ClientResult):
            return _invalid(f"invoke({invocation.op}) gave {said!r} instead of ok(…), fail(…) or unknown(…)")
        if invocation.op in ("acquire", "release") or said.outcome == UNKNOWN:
            self._holds_lock = invocation.op == "acquire" and said.outcome == OK
        if said.outcome != OK:
            return ClientResult(said.outcome, error=str(said.error))
        return _succeeded(invocation, protocol.result_from_value, said.value)


def _answer_all(
    requests: Requests[T], invoke: Callable[[Invocation, float], ClientResult], told: Any = None
) -> T:
    """Answer requests until they end, and return their result. `told`: the answer that they wait for, if any."""
    try:
        request = requests.send(told)
        while True:
            try:
                told = invoke(*request)
            except Exception as error:  # such as for an operation that no client knows
                request = requests.throw(error)
            else:
                request = requests.send(told)
    except StopIteration as end:
        return cast("T", end.value)


def raised(error: BaseException) -> str:
    """Describe an exception of a user's client, where it was caught. A mistake in the code gets its place: the last
    line that ran in the client's own file.
    """
    text = f"{type(error).__name__}: {error}"
    frames = list(traceback.walk_tb(error.__traceback__))[1:] if in_code(text) else []
    places = [(frame.f_code.co_filename, number) for frame, number in frames]
    own = [f" ({Path(file).name}, line {number})" for file, number in places if file == places[0][0]]
    return text + "".join(own[-1:])


def answer(invocation: Invocation, outcome: Outcome) -> ClientResult:
    """Convert a program's outcome to a ClientResult."""
    if outcome.error == BAD_ANSWER:
        return _invalid(outcome.message)
    if not outcome.ok:
        return ClientResult(FAIL if outcome.executed == "no" else UNKNOWN, error=str(outcome)[:300])
    return _succeeded(invocation, protocol.result, outcome.result)


def _succeeded(invocation: Invocation, result: Callable[..., Any], value: Any) -> ClientResult:
    """Check a reported success. `result` raises ValueError for a value that the operation cannot have."""
    try:
        return ok(result(invocation.op, value, invocation.value))
    except ValueError as error:
        return _invalid(f"the client's answer to {invocation.op} is invalid: {error}")


def _invalid(why: str) -> ClientResult:
    return ClientResult(UNKNOWN, error=why, lie=why)


# -- a client at work

AFTER_AN_ERROR = 0.1
"""Seconds before a client starts again. In its script that is the mean, so that clients do not return together."""
AFTER_A_REFUSAL = 0.01
"""The shortest pause after a refused operation, in seconds: a node that is down refuses in microseconds."""
BRIEF = 0.1
"""The longest pause that a client in a hurry skips, in seconds. Workloads use longer ones to bound their history."""


@dataclass(frozen=True, slots=True)
class Trouble:
    """A failure that is expected only when the client or its node is broken. Times are by the monotonic clock."""

    node: str
    began: float
    ended: float
    text: str
    worked: float = math.inf
    """Since when its program had worked: the time of its first answer; infinite if there was none."""


@dataclass(slots=True)
class ClientProcess:
    """One client of one workload. `start` opens its program; `sink` gets every operation when it ends."""

    workload: Workload
    client_id: ClientId
    start: Callable[[Workload, ClientId], Client]
    sink: Callable[[Workload, Op], None]
    troubles: list[Trouble]
    lies: list[str]
    defects: Defects
    """All clients of a trial add to the same troubles, lies and defects."""
    alive: Callable[[str], bool]
    """Whether a client can be started beside a node now."""
    seed: int
    began: float
    timeout: float
    over: threading.Event
    holding: str = ""
    """The key of the lock that it holds now, not shared."""
    writing: bool = False
    """Its program was asked to change something, and has not answered."""
    served: float = -math.inf
    """When it began its last successful operation. A refusal shows a working client, not a working system."""
    refusal: str = ""
    """The error of its last operation, if its program works and the system did not do the operation."""
    queues: bool = False
    """It did not get a lock in its last operation. That is correct when another client had it."""
    _invoker: Client | None = None
    _worked: float = math.inf
    """When its current program first answered."""

    @property
    def pid(self) -> int:
        return 0 if self._invoker is None else self._invoker.pid

    def run(self) -> None:
        """Play the script until `over` is set."""
        rng = random.Random(f"{self.seed} {self.workload.name} {self.client_id.name}")  # noqa: S311  repeatable on purpose
        incarnation = 0
        while not self.over.is_set():
            name = f"{self.client_id.name}#{incarnation}" if incarnation else self.client_id.name
            client_id = replace(self.client_id, name=name, incarnation=incarnation)
            if client := self._client():
                client.serve(self._play(self.workload.script(client_id, rng), client_id, rng))
                incarnation += 1
            self.over.wait(AFTER_AN_ERROR * rng.uniform(0.5, 1.5))

    def once(self, part: Callable[[ClientId], Script], name: str, within: float) -> bool:
        """Play the opening or the closing, again from its beginning until all its operations succeed. Returns False
        when they did not within `within` seconds. Raises LabError for a client with a defect.
        """
        deadline, turn = time.monotonic() + within, 0
        while time.monotonic() < deadline:
            client_id = replace(self.client_id, name=f"{self.client_id.name}:{name}{turn or ''}")
            if (client := self._client()) and client.serve(
                self._play(part(client_id), client_id, None, deadline)
            ):
                return True
            self.defects.check(wait=False)
            turn += 1
            time.sleep(AFTER_AN_ERROR)
        return False

    def close(self) -> None:
        if self._invoker is not None:
            self._invoker.close()
            self._invoker = None

    # -- inside

    def _client(self) -> Client | None:
        """Its client, started again if necessary; None when that is not possible now."""
        if self._invoker is not None and self._invoker.gone:
            self.close()
        if self._invoker is None and self.alive(self.client_id.node):
            began = time.monotonic()
            try:
                self._worked = math.inf
                self._invoker = self.start(self.workload, self.client_id)
                self.workload.offered = self._invoker.offers or self.workload.ops
            except LailaError as error:
                self._trouble(began, str(error))
        return self._invoker

    def _play(
        self, script: Script, client_id: ClientId, rng: random.Random | None, deadline: float = math.inf
    ) -> Requests[bool]:
        """Play a script. Returns False after an unknown outcome. In an opening and a closing (without `rng`) every
        operation must succeed: one that fails is repeated until the deadline.
        """
        try:
            invocation, refused = next(script), False
            while rng is None or not self.over.is_set():
                self._pause(invocation.pause, refused)
                op = yield from self._ask(invocation, client_id)
                if op.outcome == UNKNOWN:
                    return False
                refused = not op.ok
                if rng is None and refused:
                    if time.monotonic() > deadline or in_code(op.error):
                        return False
                    time.sleep(AFTER_AN_ERROR)
                    continue
                invocation = script.send(op)
        except StopIteration:
            return True
        except Exception as error:  # of a script or of the history: this client has shown nothing
            self.lies.append(f"{client_id.name} could not go on: {type(error).__name__}: {error}")
            return False
        finally:
            script.close()
            self.holding = ""
        return True

    def _pause(self, seconds: float, refused: bool) -> None:
        if refused:
            seconds = max(seconds, AFTER_A_REFUSAL)
        elif self.workload.full_speed and seconds <= BRIEF:
            return
        if seconds:
            (time.sleep if self.over.is_set() else self.over.wait)(seconds)

    def _ask(self, invocation: Invocation, client_id: ClientId) -> Requests[Op]:
        if invocation.op == "release":
            self.holding = ""
        self.writing = invocation.op in protocol.CHANGES
        started = time.monotonic()
        told = yield invocation, invocation.timeout or self.timeout
        ended = time.monotonic()
        self.writing = False
        if told.lie:
            self.lies.append(f"{client_id.name}: {told.died or told.lie}")
        elif told.died:
            self._trouble(started, f"{told.died} (asked for {invocation.op})")
        end = math.inf if told.outcome == UNKNOWN else round(ended - self.began, 6)
        what = (client_id.name, client_id.node, invocation.op, invocation.key, invocation.value, told.value)
        op = Op(*what, round(started - self.began, 6), end, told.outcome, told.error)
        if op.op == "acquire" and op.ok and op.value is None:
            self.holding = op.key
        if op.outcome != UNKNOWN:
            self._worked = min(self._worked, ended)
        if not told.died:
            self.defects.worked((self.client_id.name, ""))
        if op.ok:
            self.served = started
            self.defects.worked((self.workload.name, op.op))
        elif told.lie or in_code(told.error):
            self.defects.failed(
                (self.workload.name, op.op), f"{op.op} by {client_id.name}: {told.died or told.error}"
            )
        self.refusal = "" if op.ok or told.died or told.lie else told.error or "refused without a reason"
        self.queues = op.op == "acquire" and op.outcome == FAIL
        self.sink(self.workload, op)
        return op

    def _trouble(self, began: float, text: str) -> None:
        ended, text = time.monotonic(), f"{self.client_id.name}: {text}"
        self.troubles.append(Trouble(self.client_id.node, began, ended, text, self._worked))
        if self.alive(self.client_id.node):  # else the end of the node explains it
            self.defects.failed((self.client_id.name, ""), text)
