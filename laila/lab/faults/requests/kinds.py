"""The kinds of faults that are aimed at a request. `remote.interference` has the proxy's side of each."""

from __future__ import annotations

import dataclasses
import threading
import time
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor, wait
from typing import Any, ClassVar

from laila.errors import BadConfig, LailaError
from laila.lab.drivers.base import ALIVE, Driver, unsupported_reason
from laila.lab.drivers.capabilities import Links
from laila.lab.faults.base import FaultContext, FaultHadNoEffect, Miss, Option
from laila.lab.faults.probes import KILLED, exit_message
from laila.lab.faults.process_faults import IGNORED, NodeProcesses, main_program, restart_exited
from laila.lab.faults.requests.base import (
    POLL_INTERVAL,
    RequestFault,
    RuleStatus,
)
from laila.lab.faults.requests.names import HOLD, mismatch
from laila.lab.faults.schedule import FaultSpec
from laila.lab.remote.calls import Termination
from laila.lab.remote.interference import (
    COPY_ANSWERED,
    LONGEST_WAIT,
    ORDERS,
    ORIGINAL_ANSWERED,
    OVERLAP,
    Action,
)
from laila.lab.remote.protocols.base import REPLY, REQUEST

_DELAY = f"the delay; 0 waits until the client closes the connection, for at most {LONGEST_WAIT:g} s"
_SIDE = f"the direction to act on: {REPLY} or {REQUEST}"
_EMPTY = "0 spares replies without data, such as those to a poll of an empty queue"
_STATUS = "the status for HTTP; other protocols have their own error"
_MAX_MS = 600_000
_STEP_INTERVAL = 0.005
_SIGNAL_HEAD_START = 0.3
"""Seconds for which a message is still held after SIGTERM. A node may need it to finish its work."""


def _checked_side(spec: FaultSpec, side: str) -> str:
    if side not in (REQUEST, REPLY):
        raise BadConfig(f"{spec}: side must be {REPLY} or {REQUEST}, not {side!r}")
    return side


class DropRequest(RequestFault, kind="drop-request"):
    """The connection is cut just before a request reaches the server."""

    def _action(self) -> Action:
        return Action("drop", REQUEST)


class DropReply(RequestFault, kind="drop-reply"):
    """A request is delivered, but the connection is cut before its reply reaches the client."""

    empty = Option(1, _EMPTY, maximum=1)

    def _action(self) -> Action:
        return Action("drop", REPLY, empty=bool(self.empty))


class FailRequest(RequestFault, kind="fail-request"):
    """A request has no effect, and gets its protocol's own error, such as 503 or a serialization failure."""

    status = Option(503, _STATUS)
    side: ClassVar[str] = REQUEST
    statuses: ClassVar[tuple[int, ...]] = (429, 500, 502, 503, 504)

    def _action(self) -> Action:
        if self.status not in self.statuses:
            raise BadConfig(f"{self.spec}: status must be one of {', '.join(map(str, self.statuses))}")
        return Action("fail", self.side, status=self.status)


class FailReply(FailRequest, kind="fail-reply"):
    """A request takes effect, but gets its protocol's own error in place of the reply."""

    side = REPLY
    statuses = (500, 502, 503, 504)  # a server that limits the rate has not handled the request


class DelayRequest(RequestFault, kind="delay-request"):
    """A request is delivered late, by default after its client has timed out."""

    ms = Option(0.0, _DELAY, " ms", maximum=_MAX_MS)
    side: ClassVar[str] = REQUEST

    def _action(self) -> Action:
        return Action("delay", self.side, self.ms / 1000)


class DelayReply(DelayRequest, kind="delay-reply"):
    """A request is delivered, but its reply is delayed, by default until the client times out."""

    side = REPLY

    def measurements(self) -> Mapping[str, float]:
        return {"client_timeout_ms": self._status.client_timeout}


class SlowClose(RequestFault, kind="slow-close"):
    """One side closes a connection, and the other side learns of it late."""

    ms = Option(1000.0, "the delay", " ms", minimum=1, maximum=_MAX_MS)
    side = Option(REPLY, _SIDE)

    def _action(self) -> Action:
        return Action("slow-close", _checked_side(self.spec, self.side), self.ms / 1000)


class Slice(RequestFault, kind="slice"):
    """A reply or a request arrives in small pieces."""

    bytes = Option(1, "the size of each piece", " bytes", minimum=1)
    ms = Option(2.0, "the pause between two pieces", " ms", minimum=0.1, maximum=10_000)
    side = Option(REPLY, _SIDE)

    def _action(self) -> Action:
        return Action("slice", _checked_side(self.spec, self.side), self.ms / 1000, self.bytes)


class LimitData(RequestFault, kind="limit-data"):
    """The connection is closed in the middle of a reply or a request."""

    bytes = Option(1, "how much still arrives, counted from the selected request on", " bytes")
    side = Option(REPLY, _SIDE)

    def _action(self) -> Action:
        return Action("limit", _checked_side(self.spec, self.side), bytes=self.bytes)


class Duplicate(RequestFault, kind="duplicate"):
    """A request of HTTP or gRPC is sent twice, as by a double click or a retry."""

    order = Option(OVERLAP, f"when the copy is sent: {', '.join(ORDERS)}")
    of = Option("", "send a copy of the latest earlier request with this name instead")
    to = Option("", "send the copy to this other node, such as a replica")
    hold = Option("", "hold the first of the two at this call, until the second has finished or waits")
    hold_after = Option("", "hold only a call that follows this one in its transaction")
    at = Option("", "the node that gets the call to hold")
    ms = Option(
        300.0, "the time without a call after which the second is taken to wait", " ms", maximum=10_000
    )
    repeatable = False

    def __init__(self, context: FaultContext, spec: FaultSpec) -> None:
        super().__init__(context, spec)
        self.driver.topology.check_nodes(str(spec), [node for node in (self.at, self.to) if node])
        if self.to and not unsupported_reason(self.driver, Links):
            raise BadConfig(f"{spec}: to=NODE needs nodes in containers; leave it out, or use such a driver")
        self._healing = threading.Event()
        self._conductor = threading.Thread(target=self._conduct, name=f"hold at {self.at}", daemon=True)
        self._held = ""
        self._hold_status = RuleStatus()
        self._error: LailaError | None = None

    def _action(self) -> Action:
        if self.order not in ORDERS:
            raise BadConfig(f"{self.spec}: order must be one of {', '.join(ORDERS)}")
        if bool(self.hold) != bool(self.at) or (self.hold and self.order != OVERLAP):
            raise BadConfig(f"{self.spec}: write hold=CALL together with at=NODE, and without order")
        return Action(
            "duplicate", REQUEST, order=self.order, copy_of=self.of, copy_to=self.to, in_steps=bool(self.hold)
        )

    @classmethod
    def prepare(cls, context: FaultContext, spec: FaultSpec) -> None:
        super().prepare(context, spec)
        if (node := spec.options.get("at")) in context.names:
            super().prepare(context, dataclasses.replace(spec, groups=((node,),)))

    def inject(self) -> None:
        super().inject()
        if self.hold:
            self._interception.begin([self.at])
            self._conductor.start()

    def _at_hold(self, command: str, **arguments: Any) -> RuleStatus:
        return RuleStatus(**self._interception.call(self.at, command, rule=f"{self.id} hold", **arguments))

    def _conduct(self) -> None:
        """Tell the two relays of a duplicate when the other is ready, since they are in different containers."""
        try:
            if not self._until(lambda: self._poll().stage):
                return
            action = dataclasses.asdict(Action("suspend", REQUEST, deliver=True))
            self._at_hold("arm", action=action, call=self.hold, after=self.hold_after)
            began = time.monotonic()
            self._call("proceed")
            self._until(lambda: self._at_hold("status").total or self._poll().stage == COPY_ANSWERED)
            self._hold_status = self._at_hold("status")
            if held := self._hold_status.evidence:
                self._call("proceed")
                ending = self._wait_for_the_second(time.monotonic() - began)
                self._held = f"the first was held at {held.rpartition(':')[0]} {ending}"
            self._at_hold("disarm")
            self._call("proceed")
        except LailaError as error:
            self._error = error

    def _wait_for_the_second(self, lead: float) -> str:
        """Wait until the second request is answered or stops making calls, and say which.

        Other work makes calls too. So it gets only about twice the `lead` that the first took to reach the held call.

        A longer hold would make the server's own timeouts fail the one that waits for a lock.
        """
        changed = time.monotonic()
        latest = changed + 2 * lead + self.ms / 1000
        seen = self._at_hold("status").seen
        while not self._healing.wait(_STEP_INTERVAL) and self._poll().stage != ORIGINAL_ANSWERED:
            before, seen = seen, self._at_hold("status").seen
            now = time.monotonic()
            changed = now if seen != before else changed
            if now > min(changed, latest) + self.ms / 1000:
                return "until the second waited"
        return "until the second was answered"

    def _until(self, condition: Callable[[], object]) -> bool:
        while not condition():
            if self._healing.wait(_STEP_INTERVAL) or (self._status.total and not self._poll().busy):
                return False
        return True

    def prove_again(self, masked: Mapping[str, str]) -> str:
        proof = super().prove_again(masked)
        if self.hold:
            self._conductor.join()
        if self._error is not None:
            raise self._error
        if not self._status.has_sent_copy:
            limits = "it must be complete without a reply, and below 4 MiB, or 64 KiB in HTTP/2"
            raise FaultHadNoEffect(f"{self.spec}: {Miss.UNCOPYABLE}: {limits}", Miss.UNCOPYABLE)
        if self.hold and not self._held:
            names = mismatch(self.spec.options, self._hold_status.names, HOLD)
            text = f"{self.spec}: {Miss.NOTHING_TO_HOLD}: {self.at} got no {self.hold} meanwhile"
            raise FaultHadNoEffect(f"{text}; {names}" if names else text, Miss.NOTHING_TO_HOLD)
        return "; ".join(filter(None, (proof, self._held)))

    def heal(self) -> None:
        self._healing.set()
        if self._conductor.is_alive():
            self._conductor.join()
        super().heal()
        if self.hold and self.context.interception is not None:
            self._at_hold("disarm")


class _KillOnMessage(RequestFault):
    """The proxy holds a message while a thread kills the node, which therefore dies at an exact point."""

    node = Option("", "the node to kill; by default the server")
    grace = Option(
        0.0, "send SIGTERM, deliver the message, and kill the node after this time", " s", maximum=600
    )
    held: ClassVar[str]
    repeatable = False
    kills_clients = True

    def __init__(self, context: FaultContext, spec: FaultSpec) -> None:
        super().__init__(context, spec)
        self._victim = self.node or self.server
        self.driver.topology.check_nodes(str(spec), [self._victim])
        self.nodes = (self._victim,)
        self.termination: Termination | None = None
        """The SIGTERM that the fault has sent, once the node has exited."""
        self._processes = NodeProcesses(self)
        self._healing = threading.Event()
        self._killer = threading.Thread(target=self._kill_on_hit, name=f"kill {self._victim}", daemon=True)
        self._error: LailaError | None = None

    def _action(self) -> Action:
        bystander = bool(self.clients) and self.node not in ("", self.server, *self.clients)
        return Action("hold", self.held, deliver=bystander or bool(self.grace))

    def inject(self) -> None:
        self._processes.record(self._victim, ALIVE)
        self.save_facts(nodes=[self._victim])
        super().inject()
        self._killer.start()

    def _kill_on_hit(self) -> None:
        try:
            while not self._poll().total:
                if self._healing.wait(POLL_INTERVAL):
                    return
            self.context.before_kill(self._victim)
            if self.grace:
                self._terminate()
            else:
                self._processes.kill(self._victim)
            self._call("disarm")
        except LailaError as error:
            self._error = error

    def _terminate(self) -> None:
        program = main_program(self.driver, self._victim)
        with ThreadPoolExecutor(1) as thread:
            stopping = thread.submit(self.driver.stop, self._victim, self.grace)
            wait([stopping], _SIGNAL_HEAD_START)
            try:
                self._call("disarm")
            finally:
                self.termination = Termination(self._victim, program, was_ignored=stopping.result() in KILLED)
        self.context.close_clients(self._victim)

    def prove_again(self, masked: Mapping[str, str]) -> str:
        status = self._wait_for_hits()
        self._killer.join()
        if self._error is not None:
            raise self._error
        if self.termination is not None and self.termination.was_ignored:
            raise FaultHadNoEffect(
                f"{self.spec}: {self._victim} {IGNORED} {self.grace:g} s of SIGTERM and was killed; its main process "
                f"(PID 1 in a container) is {self.termination.program}; make that handle the signal or pass it on, "
                "or give it more time with grace=SECONDS",
                Miss.IGNORED_SIGTERM,
            )
        # The driver has seen the exit. Since then, another fault's healing may have started the node again.
        outcome = exit_message(self.driver, self._victim) or self._processes.prove_replaced(self._victim)
        return f"it hit {status.evidence} during the kill; {outcome}"

    def heal(self) -> None:
        self._healing.set()
        if self._killer.is_alive():
            self._killer.join()
        try:
            super().heal()
        finally:
            self.undo(self.driver, self.facts)
        if self._status.total:
            self.context.wait_ready(self._victim)

    @classmethod
    def undo(cls, driver: Driver, facts: Mapping[str, Any]) -> None:
        restart_exited(driver, facts, cls.kind)

    def prove_healed(self) -> str:
        return f"{super().prove_healed()}; {self._processes.prove_replaced(self._victim)}"


class KillOnRequest(_KillOnMessage, kind="kill-on-request"):
    """A node is killed just before a request reaches the server; healing restarts it."""

    held = REQUEST


class KillOnReply(_KillOnMessage, kind="kill-on-reply"):
    """A node is killed after a request was handled, and before its reply arrives; healing restarts it."""

    empty = Option(1, _EMPTY, maximum=1)
    held = REPLY

    def _action(self) -> Action:
        return dataclasses.replace(super()._action(), empty=bool(self.empty))
