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
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any

from laila.errors import LailaError
from laila.lab.checkers.operations import FAIL, OK, UNKNOWN, Op
from laila.lab.client_connection import BAD_ANSWER, DEAD, MARGIN, Outcome, RemoteClient
from laila.lab.workloads import protocol
from laila.lab.workloads.base import Invocation, Script, Who, Workload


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


class Client(abc.ABC):
    """One client. Only one thread may use it at a time."""

    pid: int = 0
    """The pid of its process beside the node, if it has one."""
    offers: tuple[str, ...] = ()
    """The operations that it says it supports; empty when it does not say."""

    @abc.abstractmethod
    def invoke(self, invocation: Invocation, timeout: float) -> ClientResult:
        """Run an operation. Never raises for errors of the system, and always returns within `timeout` and a margin."""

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
            told = replace(told, died=f"{outcome.message or told.lie}{self.client.complaints()}")
        return told

    @property
    def gone(self) -> bool:
        return self.client.gone

    def close(self) -> None:
        """Do nothing: `client_programs.Programs` ends the program."""


class ObjectClient(Client):
    """A Python object: `invoke(Invocation)` returns `ok(…)`, `fail(…)` or `unknown(…)`; an exception counts as unknown.

    It works in a thread of its own, so that a call that never returns does not block the trial.
    """

    def __init__(self, client: Any) -> None:
        self._client = client
        self._asked: queue.SimpleQueue[Invocation | None] = queue.SimpleQueue()
        self._told: queue.SimpleQueue[Any] = queue.SimpleQueue()
        self._hangs = False
        self._thread = threading.Thread(target=self._work, name="a client in Python", daemon=True)
        self._thread.start()

    def invoke(self, invocation: Invocation, timeout: float) -> ClientResult:
        self._asked.put(invocation)
        try:
            said = self._told.get(timeout=timeout + MARGIN)
        except queue.Empty:
            self._hangs = True
            late = f"invoke({invocation.op}) did not come back within {timeout + MARGIN:g} s"
            return replace(unknown(late), died=f"{late}: give the client's own requests a shorter timeout")
        if not isinstance(said, ClientResult):
            return _invalid(f"invoke({invocation.op}) gave {said!r} instead of ok(…), fail(…) or unknown(…)")
        if said.outcome != OK:
            return ClientResult(said.outcome, error=said.error)
        return _succeeded(invocation, protocol.given, said.value)

    @property
    def gone(self) -> bool:
        return self._hangs

    def close(self) -> None:
        """Close the client. One that hangs is closed when its call returns, if ever."""
        self._asked.put(None)
        if not self._hangs:
            self._thread.join(MARGIN)

    def _work(self) -> None:
        while (invocation := self._asked.get()) is not None:
            try:
                said = self._client.invoke(invocation)
            except BaseException as error:  # a user's client may raise anything: the outcome is unknown
                said = unknown(f"{type(error).__name__}: {error}")
            self._told.put(said)
        end = getattr(self._client, "close", None)
        if end is not None:
            end()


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

PAUSE = (0.0, 0.01)
AFTER_AN_ERROR = 0.1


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
    who: Who
    start: Callable[[Workload, Who], Client]
    sink: Callable[[Workload, Op], None]
    troubles: list[Trouble]
    lies: list[str]
    """All clients of a trial add to the same two lists."""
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
        chance = random.Random(f"{self.seed} {self.workload.name} {self.who.name}")  # noqa: S311  repeatable on purpose
        incarnation = 0
        while not self.over.is_set():
            name = f"{self.who.name}#{incarnation}" if incarnation else self.who.name
            who = replace(self.who, name=name, incarnation=incarnation)
            if self._have_client():
                self._play(self.workload.script(who, chance), who, chance)
                incarnation += 1
            self.over.wait(AFTER_AN_ERROR)

    def once(self, part: Callable[[Who], Script], name: str, within: float) -> bool:
        """Play the opening or the closing, again from its beginning until all its operations succeed. Returns False
        when they did not within `within` seconds.
        """
        deadline, turn = time.monotonic() + within, 0
        while time.monotonic() < deadline:
            who = replace(self.who, name=f"{self.who.name}:{name}{turn or ''}")
            if self._have_client() and self._play(part(who), who, None, deadline):
                return True
            turn += 1
            time.sleep(AFTER_AN_ERROR)
        return False

    def close(self) -> None:
        if self._invoker is not None:
            self._invoker.close()
            self._invoker = None

    # -- inside

    def _have_client(self) -> bool:
        if self._invoker is not None and self._invoker.gone:
            self.close()
        if self._invoker is None and self.alive(self.who.node):
            began = time.monotonic()
            try:
                self._worked = math.inf
                self._invoker = self.start(self.workload, self.who)
                self.workload.offered = self._invoker.offers or self.workload.ops
            except LailaError as error:
                self._trouble(began, str(error))
        return self._invoker is not None

    def _play(
        self, script: Script, who: Who, chance: random.Random | None, deadline: float = math.inf
    ) -> bool:
        """Play a script. Returns False after an unknown outcome. In an opening and a closing (without `chance`) every
        operation must succeed: one that fails is repeated until the deadline.
        """
        try:
            invocation = next(script)
            while chance is None or not self.over.is_set():
                op = self._ask(invocation, who)
                if op.outcome == UNKNOWN:
                    return False
                if chance is not None:
                    time.sleep(chance.uniform(*PAUSE))
                elif not op.ok:
                    if time.monotonic() > deadline:
                        return False
                    time.sleep(AFTER_AN_ERROR)
                    continue
                invocation = script.send(op)
        except StopIteration:
            return True
        except Exception as error:  # of a script or of the history: this client has shown nothing
            self.lies.append(f"{who.name} could not go on: {type(error).__name__}: {error}")
            return False
        finally:
            script.close()
            self.holding = ""
        return True

    def _ask(self, invocation: Invocation, who: Who) -> Op:
        invoker = self._invoker
        if invoker is None:
            raise AssertionError("there is no client to ask")
        if invocation.pause:
            (time.sleep if self.over.is_set() else self.over.wait)(invocation.pause)
        if invocation.op == "release":
            self.holding = ""
        self.writing = invocation.op in protocol.CHANGES
        started = time.monotonic()
        told = invoker.invoke(invocation, invocation.timeout or self.timeout)
        ended = time.monotonic()
        self.writing = False
        if told.lie:
            self.lies.append(f"{who.name}: {told.died or told.lie}")
        elif told.died:
            self._trouble(started, f"{told.died} (asked for {invocation.op})")
        end = math.inf if told.outcome == UNKNOWN else round(ended - self.began, 6)
        what = (who.name, who.node, invocation.op, invocation.key, invocation.value, told.value)
        op = Op(*what, round(started - self.began, 6), end, told.outcome, told.error)
        if op.op == "acquire" and op.ok and op.value is None:
            self.holding = op.key
        if op.outcome != UNKNOWN:
            self._worked = min(self._worked, ended)
        if op.ok:
            self.served = started
        self.refusal = "" if op.ok or told.died or told.lie else told.error or "refused without a reason"
        self.queues = op.op == "acquire" and op.outcome == FAIL
        self.sink(self.workload, op)
        return op

    def _trouble(self, began: float, text: str) -> None:
        ended, text = time.monotonic(), f"{self.who.name}: {text}"
        self.troubles.append(Trouble(self.who.node, began, ended, text, self._worked))
