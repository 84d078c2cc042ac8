"""The clients of a trial.

Each is a program that speaks JSON lines or a Python object with `invoke`, and runs a workload's script until the trial
ends, even if the client or its node fails.

After an unknown outcome the client continues under a new name, so that each name in the history stands for a process
that does one thing at a time. A program that has exited is restarted once its node is running. The new name
must not inherit a lock, because it would never release it: the client releases a lock that it is known to hold, and a
program that has not answered an `acquire` or a `release` is replaced.

Only the error of `node.address` becomes `fail`, not a refused connection: libraries reconnect and retry requests on
their own, and a wrong `fail` blames a correct system.
"""

from __future__ import annotations

import abc
import math
import queue
import random
import socket
import sys
import threading
import time
import traceback
from collections.abc import Callable, Generator, Iterator
from concurrent.futures import Future, wait
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, cast
from urllib.error import HTTPError

from laila.errors import LabError, LailaError
from laila.lab.checkers.operations import FAIL, OK, UNKNOWN, Op
from laila.lab.drivers.client_connection import BAD_ANSWER, DEAD, MARGIN, OperationResult, RemoteClient
from laila.lab.history.client_errors import in_code
from laila.lab.run.defects import Defects, is_suspicious
from laila.lab.run.pace import Pace
from laila.lab.workloads import protocol
from laila.lab.workloads.base import ClientId, Invocation, Script, Workload


@dataclass(frozen=True, slots=True)
class ClientResult:
    """The outcome of an operation. A Python client creates it with `ok`, `fail` or `unknown`.

    Example:
        def invoke(self, op):
            try:
                return ok(self.connection.get(op.key))
            except TimeoutError:
                return unknown("timed out")

    Attributes:
        outcome: `ok`, `fail` or `unknown`.
        value: The result of a successful operation.
        error: Why the operation failed, or why its outcome is unknown.
        invalid: Set by the lab: why the answer is invalid, such as a success with a result that the operation cannot
            have.
        died: Set by the lab: why the client exited or hung, with the end of its stderr.
        node: The node that answered, if it is known.
        suspicion: Set by the lab: the exception and its line, if it looks like a mistake in the client's code.
    """

    outcome: str
    value: Any = None
    error: str = ""
    invalid: str = ""
    died: str = ""
    node: str = ""
    suspicion: str = ""


def ok(value: Any = None, *, node: object = "") -> ClientResult:
    """Report that the operation succeeded.

    Args:
        value: Its result, if it has one: the value read, whether a compare-and-swap happened, a lock's fencing
            token, or the elements of a set.
        node: The node that answered, or its name. By default it is the node whose address the call has looked up if
            there is only one, and otherwise the client's own.
    """
    return ClientResult(OK, value, node=str(node or ""))


def fail(reason: str = "refused", *, node: object = "") -> ClientResult:
    """Report that the operation definitely had no effect and never will. If in doubt, use `unknown`.

    Args:
        reason: The error to show in the report.
        node: The node that refused, as for `ok`.
    """
    return ClientResult(FAIL, error=reason, node=str(node or ""))


def unknown(reason: str = "no answer", *, node: object = "") -> ClientResult:
    """Report that the operation may or may not take effect, for example after a timeout or a broken connection.

    Args:
        reason: The error to show in the report.
        node: The node that was asked, as for `ok`.
    """
    return ClientResult(UNKNOWN, error=reason, node=str(node or ""))


type Requests[T] = Generator[tuple[Invocation, float], ClientResult, T]
"""Yields operations with their timeouts, is sent their outcomes, and returns a result."""
_CALLERS = ("laila.lab.", "concurrent.futures.")
"""The modules through which the lab calls a user's code."""
_LOCK_OPERATIONS = ("acquire", "release")
_HANG_CHECK_INTERVAL = 0.25
"""Seconds between two checks for a hung Python client."""


@dataclass(slots=True)
class _Lookups:
    """The address lookups of a Python client during one call."""

    may_have_sent: bool
    nodes: set[str] = field(default_factory=set)
    error: LabError | None = None
    """The error of the last lookup that failed."""
    doubt: Callable[[], str] | None = None
    """Says why the port of the last lookup may be the wrong one."""


_lookups: ContextVar[_Lookups | None] = ContextVar("lookups", default=None)


@contextmanager
def address_lookup(node: str, doubt: Callable[[], str] | None = None) -> Iterator[None]:
    """Mark a block that looks up a node's address, so that `ObjectClient` can tell when a call has sent nothing.

    `doubt` says why the port may be the wrong one. A refused connection then looks like a mistake of the client.
    """
    if (lookups := _lookups.get()) is None:
        yield
        return
    lookups.nodes.add(node)
    lookups.doubt = doubt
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
    """The pid of the client's process on the node, if it has one."""
    offers: tuple[str, ...] = ()
    """The operations that the client declares support for; empty if it declares none."""

    @abc.abstractmethod
    def invoke(self, invocation: Invocation, timeout: float) -> ClientResult:
        """Run an operation. Never raises for errors of the system, and always returns within `timeout` and a margin."""

    def serve[T](self, requests: Requests[T]) -> T:
        """Run one operation after another, as `invoke` does, and return the result of the requests."""
        return _answer_all(requests, self.invoke)

    @property
    def gone(self) -> bool:
        """Whether the client can no longer be used, and must be replaced."""
        return False

    def close(self) -> None:  # noqa: B027  optional
        """Release what the client owns. Its program, if it has one, belongs to the session."""


@dataclass(eq=False)
class ProgramClient(Client):
    """A client program, which several clients may share.

    An error with `executed: "no"` is a definite failure. Any other error leaves the outcome unknown.
    """

    client: RemoteClient
    pid: int = 0
    offers: tuple[str, ...] = ()
    name: str = ""
    """`NODE/PART/NUMBER`, for the history."""
    _abandoned: bool = field(default=False, init=False)
    """Whether the program must be replaced, because it may hold a lock that no script will release."""

    def invoke(self, invocation: Invocation, timeout: float) -> ClientResult:
        fields = protocol.request(invocation)
        outcome = self.client.call(invocation.op, timeout=timeout, **fields)
        reply = answer(invocation, outcome)
        if outcome.error in DEAD or reply.invalid:
            reply = replace(reply, died=f"{outcome.message or reply.invalid}{self.client.last_stderr()}")
        if outcome.error in DEAD and invocation.op in _LOCK_OPERATIONS:
            self._abandoned = True
        return reply

    @property
    def gone(self) -> bool:
        return self._abandoned or self.client.gone


class ObjectClient(Client):
    """Wraps a Python object whose `invoke(op)` returns `ok(…)`, `fail(…)` or `unknown(…)`.

    An exception counts as unknown. The one exception to this is an error from `node.address`, which counts as a failure
    if the call cannot have sent anything yet: it obtained no other address, and the client has no open connection. A
    client is assumed to have one if it holds a lock, or if it has ever worked without looking up an address, unless its
    previous call also ended with that error.

    The object runs in its own thread, so that a call that never returns does not block the trial. That thread also runs
    the script, because two thread switches per operation would cost more than everything else the controller does.
    """

    def __init__(self, client: Any) -> None:
        self._client = client
        self._jobs: queue.SimpleQueue[tuple[Requests[Any], Future[Any]] | None] = queue.SimpleQueue()
        self._call: tuple[str, float, float] | None = None
        """The running operation, its timeout, and its start time."""
        self._lock = threading.Lock()
        self._hangs = False
        self._closed = False
        self._keeps_connections = False
        self._connected = False
        self._holds_lock = False
        self._thread = threading.Thread(target=self._work, name="python-client", daemon=True)
        self._thread.start()

    def invoke(self, invocation: Invocation, timeout: float) -> ClientResult:
        def one() -> Requests[ClientResult]:
            return (yield invocation, timeout)

        return self.serve(one())

    def serve[T](self, requests: Requests[T]) -> T:
        """Run one operation after another. If one hangs, the calling thread takes over and tells the requests."""
        done: Future[T] = Future()
        self._jobs.put((requests, done))
        while True:
            if wait([done], _HANG_CHECK_INTERVAL).done:
                return done.result()
            with self._lock:
                op, limit, began = self._call or ("", math.inf, 0.0)
                self._hangs = time.monotonic() > began + limit
            if self._hangs:
                break
        late = f"invoke({op}) did not return within {limit:g} s"
        setting = "the workload's `timeout`" if op.endswith("()") else "`op_timeout` in `System.thresholds`"
        advice = f"give the client's own requests a shorter timeout, or if it needs longer, raise {setting}"
        reply = replace(unknown(late), died=f"{late}: {advice}")
        return _answer_all(requests, lambda invocation, timeout: reply, reply)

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
        """Call the object. Raises GeneratorExit if the lab has abandoned the client, so that this thread stops."""
        self._call = (invocation.op, timeout + MARGIN, time.monotonic())
        _lookups.set(lookups := _Lookups(may_have_sent=self._connected or self._holds_lock))
        try:
            returned = self._client.invoke(invocation)
            self._keeps_connections |= not lookups.nodes
            self._connected = self._keeps_connections
        except BaseException as error:  # a user's client may raise anything
            close_responses(error)
            unreachable = error is lookups.error
            returned = (fail if unreachable and not lookups.may_have_sent else unknown)(describe_error(error))
            returned = with_suspicion(returned, error)
            self._connected = self._keeps_connections and not unreachable
        with self._lock:
            self._call = None
            if self._hangs or self._closed:
                raise GeneratorExit
        if not isinstance(returned, ClientResult):
            return _invalid(
                f"invoke({invocation.op}) returned {returned!r} instead of ok(…), fail(…) or unknown(…)"
            )
        if invocation.op in _LOCK_OPERATIONS or returned.outcome == UNKNOWN:
            self._holds_lock = invocation.op == "acquire" and returned.outcome == OK
        node = returned.node or (min(lookups.nodes) if len(lookups.nodes) == 1 else "")
        if returned.outcome != OK:
            return ClientResult(
                returned.outcome, error=str(returned.error), node=node, suspicion=returned.suspicion
            )
        if protocol.is_method(invocation.op):
            return replace(returned, node=node)
        return _succeeded(invocation, protocol.result_from_value, returned.value, node)


def _answer_all[T](
    requests: Requests[T], invoke: Callable[[Invocation, float], ClientResult], reply: Any = None
) -> T:
    """Answer requests until they end, and return their result. `reply` answers a pending request, if there is one."""
    try:
        request = requests.send(reply)
        while True:
            try:
                reply = invoke(*request)
            except Exception as error:  # for example, an operation that no client supports
                request = requests.throw(error)
            else:
                request = requests.send(reply)
    except StopIteration as end:
        return cast("T", end.value)


def involved(error: BaseException) -> Iterator[BaseException]:
    """Yield an exception and those that it hides: the members of a group, and one whose cleanup has raised it."""
    pending = [error]
    seen = set()
    while pending:
        if id(current := pending.pop()) not in seen:
            seen.add(id(current))
            yield current
            if isinstance(current, BaseExceptionGroup):
                pending += current.exceptions
            if current.__context__ is not None and not current.__suppress_context__:
                pending.append(current.__context__)


def close_responses(error: BaseException) -> None:
    """Close what an exception of a user's client holds. urllib raises the open response to a failed request."""
    for one in involved(error):
        if isinstance(one, HTTPError):
            one.close()


def with_suspicion(
    result: ClientResult, error: BaseException, explain: Callable[[], str] | None = None
) -> ClientResult:
    """Return the result of a call that has raised `error`, and say so if that looks like a mistake in its code.

    `explain` says why a connection may have failed, if the call has not looked up an address.
    """
    errors = list(involved(error))
    if (lookups := _lookups.get()) and lookups.doubt:
        explain = lookups.doubt
    doubt = ""
    if explain and any(isinstance(one, ConnectionError | socket.gaierror) for one in errors):
        doubt = explain()
    if not doubt and not is_suspicious(errors):
        return result
    suspicion = f"{type(error).__name__}: {error}{_location(error)}"
    return replace(result, suspicion=f"{suspicion}; {doubt}" if doubt else suspicion)


def describe_error(error: BaseException) -> str:
    """Describe an exception from a user's client. For a bug in its code, add the last line run in its file."""
    text = f"{type(error).__name__}: {error}"
    return text + _location(error) if in_code(text) else text


def _location(error: BaseException) -> str:
    frames = list(traceback.walk_tb(error.__traceback__))[1:]
    locations = [
        (frame.f_code.co_filename, number)
        for frame, number in frames
        if not frame.f_globals.get("__name__", "").startswith(_CALLERS)
    ]
    own = [f" ({Path(file).name}, line {number})" for file, number in locations if file == locations[0][0]]
    return "".join(own[-1:])


def answer(invocation: Invocation, outcome: OperationResult) -> ClientResult:
    """Convert a program's outcome to a ClientResult."""
    if outcome.error == BAD_ANSWER:
        return _invalid(outcome.message)
    if not outcome.ok:
        return ClientResult(FAIL if outcome.executed == "no" else UNKNOWN, error=str(outcome)[:300])
    return _succeeded(invocation, protocol.result, outcome.result, outcome.result.get("answered_by"))


def _succeeded(invocation: Invocation, result: Callable[..., Any], value: Any, node: object) -> ClientResult:
    """Check a reported success. `result` raises ValueError for a value that the operation cannot have."""
    try:
        return ok(result(invocation.op, value, invocation.value), node=node)
    except ValueError as error:
        return _invalid(f"the client's answer to {invocation.op} is invalid: {error}")


def _invalid(why: str) -> ClientResult:
    return ClientResult(UNKNOWN, error=why, invalid=why)


# -- a client at work

RETRY_DELAY = 0.1
"""Seconds before a client retries. A script adds jitter, so that the clients do not all return at once."""
REFUSAL_DELAY = 0.01
"""The shortest pause after a refused operation, in seconds: a node that is down refuses in microseconds."""
MAX_SKIPPED_PAUSE = 0.1
"""The longest pause that a client at full speed skips, in seconds. Workloads use longer ones to bound their history."""


@dataclass(frozen=True, slots=True)
class ClientFailure:
    """A client failure that only a fault on the client or its node can excuse. Times are on the monotonic clock."""

    node: str
    began: float
    ended: float
    text: str
    worked: float = math.inf
    """When the client's program first answered; infinite if it never did."""


@dataclass(slots=True)
class ClientProcess:
    """One client of one workload. `start` opens its program; `sink` gets every operation when it ends."""

    workload: Workload
    client_id: ClientId
    start: Callable[[Workload, ClientId], Client]
    sink: Callable[[Workload, ClientId, Op], None]
    failures: list[ClientFailure]
    invalid_answers: list[str]
    defects: Defects
    """`failures`, `invalid_answers` and `defects` are shared by all clients of a trial."""
    alive: Callable[[str], bool]
    """Whether a client can currently be started on a node."""
    seed: int
    began: float
    timeout: float
    over: threading.Event
    pace: Pace
    holding: str = ""
    """The key of the lock that the client holds exclusively, if any."""
    writing: bool = False
    """Whether a write is in flight."""
    served: float = -math.inf
    """When the client began its last successful operation. A refusal shows a working client, not a working system."""
    refusal: str = ""
    """The error of the client's last operation, if its program works but the system refused."""
    waits_for_lock: bool = False
    """Whether the client's last operation failed to acquire a lock, which is correct if another one held it."""
    _invoker: Client | None = None
    _worked: float = math.inf
    """When the client's current program first answered."""

    @property
    def pid(self) -> int:
        return 0 if self._invoker is None else self._invoker.pid

    def run(self) -> None:
        """Run the script until `over` is set."""
        rng = random.Random(f"{self.seed} {self.workload.name} {self.client_id.name}")  # noqa: S311  repeatable on purpose
        incarnation = 0
        while not self.over.is_set():
            name = f"{self.client_id.name}#{incarnation}" if incarnation else self.client_id.name
            client_id = replace(self.client_id, name=name, incarnation=incarnation)
            if client := self._client():
                client.serve(self._run_script(self.workload.script(client_id, rng), client_id, rng))
                incarnation += 1
            self.over.wait(RETRY_DELAY * rng.uniform(0.5, 1.5))

    def once(self, part: Callable[[ClientId], Script], name: str, within: float) -> bool:
        """Run the workload's setup or final reads, starting over until all operations succeed.

        Returns False if they did not within `within` seconds. Raises LabError if the client has a defect.
        """
        deadline = time.monotonic() + within
        turn = 0
        while time.monotonic() < deadline:
            client_id = replace(self.client_id, name=f"{self.client_id.name}:{name}{turn or ''}")
            if (client := self._client()) and client.serve(
                self._run_script(part(client_id), client_id, None, deadline)
            ):
                return True
            self.defects.check(wait=False)
            turn += 1
            time.sleep(RETRY_DELAY)
        return False

    def close(self) -> None:
        if self._invoker is not None:
            self._invoker.close()
            self._invoker = None

    def _client(self) -> Client | None:
        """Return the client, restarting it if necessary; None if that is not possible right now."""
        if self._invoker is not None and self._invoker.gone:
            self.close()
        if self._invoker is None and (self.client_id.observer or self.alive(self.client_id.node)):
            began = time.monotonic()
            try:
                self._worked = math.inf
                self._invoker = self.start(self.workload, self.client_id)
                self.workload.offered = self._invoker.offers or self.workload.ops
            except LailaError as error:
                self._record_failure(began, str(error))
        return self._invoker

    def _run_script(
        self, script: Script, client_id: ClientId, rng: random.Random | None, deadline: float = math.inf
    ) -> Requests[bool]:
        """Run a script. Returns False after an unknown outcome.

        In the setup and the final reads (no `rng`), a refused operation is retried until the deadline.
        """
        try:
            invocation = next(script)
            refused = False
            held = ""
            while rng is None or not self.over.is_set():
                self.pause_before(invocation.pause, refused)
                while self.workload.paused and not (client_id.observer or self.over.wait(REFUSAL_DELAY)):
                    pass
                op = yield from self._perform(invocation, client_id)
                if op.op in _LOCK_OPERATIONS:
                    held = op.key if op.op == "acquire" and op.ok else ""
                if op.outcome == UNKNOWN:
                    if held:
                        yield from self._abandon_lock(held)
                    return False
                refused = not op.ok
                if rng is None and refused and invocation.retry:
                    if time.monotonic() > deadline or in_code(op.error):
                        return False
                    time.sleep(RETRY_DELAY)
                    continue
                # Before the script goes on, because it takes an operation that starts late for one that is held up.
                if not self.workload.full_speed and (invocation.pause or not client_id.observer):
                    self.pace.wait(time.monotonic())
                invocation = script.send(op)
            if held:  # otherwise the trial would not end until the other clients have given up waiting
                yield from self._perform(Invocation("release", held), client_id)
        except StopIteration:
            return True
        # The script or the history has failed, so this client's operations prove nothing.
        except Exception as error:
            self.invalid_answers.append(
                f"{client_id.name} could not continue: {type(error).__name__}: {error}"
            )
            return False
        finally:
            script.close()
            self.holding = ""
        return True

    def _abandon_lock(self, key: str) -> Requests[None]:
        """Release a lock after an unknown outcome.

        The history does not record this. The client may have lost the lock together with its connection, so a release
        that succeeds must not count as proof that it held the lock until then.
        """
        self.holding = ""
        yield Invocation("release", key), self.timeout

    def pause_before(self, seconds: float, refused: bool) -> None:
        if refused:
            seconds = max(seconds, REFUSAL_DELAY)
        elif self.workload.full_speed and seconds <= MAX_SKIPPED_PAUSE and not self.client_id.observer:
            seconds *= self.workload.pause_at_full_speed
        if seconds:
            (time.sleep if self.over.is_set() else self.over.wait)(seconds)

    def _perform(self, invocation: Invocation, client_id: ClientId) -> Requests[Op]:
        if invocation.op == "release":
            self.holding = ""
        self.writing = invocation.op in protocol.CHANGES
        started = time.monotonic()
        reply = yield invocation, invocation.timeout or self.timeout
        ended = time.monotonic()
        self.writing = False
        if reply.invalid:
            self.invalid_answers.append(f"{client_id.name}: {reply.died or reply.invalid}")
        elif reply.died:
            self._record_failure(started, f"{reply.died} (during {invocation.op})")
        end = math.inf if reply.outcome == UNKNOWN else round(ended - self.began, 6)
        what = (
            client_id.name,
            reply.node or client_id.node,
            invocation.op,
            invocation.key,
            invocation.value,
            reply.value,
        )
        op = Op(*what, round(started - self.began, 6), end, reply.outcome, reply.error)
        if op.op == "acquire" and op.ok and op.value is None:
            self.holding = op.key
        if op.outcome != UNKNOWN:
            self._worked = min(self._worked, ended)
        if not reply.died:
            self.defects.worked((self.client_id.name, ""))
        if op.ok:
            self.served = started
            self.defects.worked((self.workload.name, op.op))
        elif reply.invalid or in_code(reply.error):
            self.defects.failed(
                (self.workload.name, op.op), f"{op.op} by {client_id.name}: {reply.died or reply.error}"
            )
        elif reply.suspicion:
            self.defects.suspect(
                (self.workload.name, op.op), f"{op.op} by {client_id.name}: {reply.suspicion}"
            )
        self.refusal = (
            "" if op.ok or reply.died or reply.invalid else reply.error or "refused without a reason"
        )
        self.waits_for_lock = op.op == "acquire" and op.outcome == FAIL
        self.sink(self.workload, client_id, op)
        return op

    def _record_failure(self, began: float, text: str) -> None:
        ended = time.monotonic()
        text = f"{self.client_id.name}: {text}"
        self.failures.append(ClientFailure(self.client_id.node, began, ended, text, self._worked))
        if self.alive(self.client_id.node):  # otherwise the node's outage explains it
            self.defects.failed((self.client_id.name, ""), text)
