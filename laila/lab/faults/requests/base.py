"""The base class of faults that wait for a request on a link, and then interfere with it.

Such a fault has no effect until the system sends that request, so it cannot be proven with a probe. Its proof comes at
its end instead: the proxy says which of the user's own requests it hit, and what it did to how many bytes.
"""

from __future__ import annotations

import abc
import dataclasses
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, ClassVar
from urllib.parse import unquote_to_bytes

from laila.errors import BadConfig, LabError
from laila.lab.drivers.base import ALIVE, Driver, require_state, unsupported_reason
from laila.lab.drivers.capabilities import Links, Relays
from laila.lab.drivers.interception import Interception
from laila.lab.faults.base import Fault, FaultContext, FaultHadNoEffect, Miss, Option, named
from laila.lab.faults.requests.names import mismatch
from laila.lab.faults.schedule import FaultSpec
from laila.lab.remote.interference import LONGEST_WAIT, Action
from laila.system.runtime.concurrency import wait_until

HIT_TIMEOUT = 10.0
"""Seconds that a fault without `timeout` waits for its request."""
POLL_INTERVAL = 0.02


@dataclass(frozen=True, slots=True)
class RuleStatus:
    """The counts of one rule of the proxy. See `remote.exchanges.RequestRule`."""

    seen: int = 0
    names: Sequence[Sequence[str]] = ()
    encrypted: int = 0
    matched: int = 0
    hits: Mapping[str, int] = field(default_factory=dict)
    busy: bool = False
    stage: str = ""
    client_timeout: int = 0
    has_sent_copy: bool = False
    evidence: str = ""

    @property
    def total(self) -> int:
        return sum(self.hits.values())


class RequestFault(Fault):
    """A fault on the requests that clients send to one node: `@CLIENT/SERVER`, or `@SERVER` for any client."""

    capability = Relays
    repeatable: ClassVar[bool] = True
    """Whether `count` can be other than 1."""

    call = Option("", "only calls with this name, such as POST_/orders/* or COMMIT; _ stands for a space")
    after = Option("", "only calls that follow this one in their transaction or connection")
    match = Option(
        "", "only requests that contain this, in any case; * stands for anything, and %XX for a byte"
    )
    position = Option(0, "only the request with this number in its connection")
    size = Option(0, "only requests of this size", " bytes")
    port = Option(0, "only requests to this port", maximum=65535)
    nth = Option(1, "begin with this one of the selected requests", minimum=1)
    count = Option(1, "the number of requests to hit; 0 hits all while the fault lasts")

    def __init__(self, context: FaultContext, spec: FaultSpec) -> None:
        super().__init__(context, spec)
        if len(spec.groups) > 2 or (spec.groups and len(spec.groups[-1]) > 1):
            raise BadConfig(f"{spec}: write @CLIENT/SERVER or @SERVER, with one server")
        if self.count != 1 and not self.repeatable:
            raise BadConfig(f"{spec}: it hits one request; use repeat= instead of count=")
        test = self.driver.topology.test_name
        self.clients = spec.groups[0] if len(spec.groups) == 2 else ()
        if spec.groups[-1:] == ((test,),):
            raise BadConfig(f"{spec}: the server comes last and must be a node, as in @{test}/NODE")
        self.server = named(context, spec, with_test=True)[-1][0]
        if self.server in self.clients:
            raise BadConfig(f"{spec}: {self.server} cannot be on two sides")
        self.nodes = (*(name for name in self.clients if name != test), self.server)
        self.momentary = bool(self.count)
        self._status = RuleStatus()
        """The latest status of the rule."""
        self._earlier = self._status
        """The rule's last status before the server restarted."""
        self._reset = 0
        self._action()  # an invalid option raises now

    @classmethod
    def prepare(cls, context: FaultContext, spec: FaultSpec) -> None:
        """Start the proxy before the clients connect. A role or a random choice can fall on any node."""
        servers = [name for group in spec.groups[-1:] for name in group if name in context.names]
        interception = _interception(context, spec)
        interception.unreported += interception.begin(servers or context.names)

    @abc.abstractmethod
    def _action(self) -> Action:
        """Return what the proxy does. Raises BadConfig for an invalid option."""

    def inject(self) -> None:
        require_state(self.driver, self.server, ALIVE, "intercept the requests to")
        interception = self._interception
        self._reset = interception.begin([self.server]) + interception.unreported
        interception.unreported = 0
        self._arm()

    def _arm(self) -> None:
        self._call(
            "arm",
            action=dataclasses.asdict(self._action()),
            sources=self.clients,
            call=self.call,
            after=self.after,
            fragments=[unquote_to_bytes(part).hex() for part in self.match.split("*") if part],
            port=self._actual_port(),
            position=self.position,
            size=self.size,
            nth=self.nth,
            count=self.count and self.count - self._status.total,
        )

    def _actual_port(self) -> int:
        """Return the selected port as the proxy knows it.

        The link proxy forwards only the first port of a node, to which it has assigned another number.
        """
        proxied = not unsupported_reason(self.driver, Links)
        return 0 if proxied and self.port == self.driver.topology.node(self.server).port else self.port

    @property
    def _interception(self) -> Interception:
        return _interception(self.context, self.spec)

    def _call(self, command: str, **arguments: Any) -> dict[str, Any]:
        return self._interception.call(self.server, command, rule=self.id, **arguments)

    def _poll(self) -> RuleStatus:
        """Return the rule's status, or its last one if the rule has gone with its node."""
        if answer := self._call("status"):
            status = RuleStatus(**answer)
            hits = Counter(status.hits) + Counter(self._earlier.hits)
            first = self._earlier if self._earlier.total else status
            self._status = dataclasses.replace(
                status, hits=hits, evidence=first.evidence, has_sent_copy=first.has_sent_copy
            )
        if self._status.total < (self.count or 1):
            self.context.keep_pace()
        return self._status

    def prove(self) -> str:
        if not self._call("status") and not self._status.total:
            raise FaultHadNoEffect(f"{self.spec}: the proxy of {self.server} does not have its rule")
        reset = f", after resetting {self._reset} older connections that bypassed it" if self._reset else ""
        return f"the proxy waits for a request {self._link}{reset}"

    @property
    def _link(self) -> str:
        return f"from {' or '.join(self.clients) or 'any client'} to {self.server}"

    def follow(self, restarted: Sequence[str]) -> Sequence[str]:
        if not restarted:
            return ()
        status = self._poll()
        self._reset += self._interception.begin([self.server])
        if self._call("status") or 0 < self.count <= status.total:
            return ()
        self._earlier = status
        self._arm()
        return [self.server]

    def prove_again(self, masked: Mapping[str, str]) -> str:
        status = self._wait_for_hits()
        if self.count:
            longest = (self._action().seconds or LONGEST_WAIT) + self.context.proof_timeout
            status = wait_until(
                self._poll, longest, interval=POLL_INTERVAL, done=lambda polled: not polled.busy
            )
        if status.total == 1 and self.count <= 1:
            return f"it hit {status.evidence}"
        return f"it hit {status.total} requests, first {status.evidence}"

    def _wait_for_hits(self) -> RuleStatus:
        """Wait for `count` hits, and accept fewer after the timeout. Raises FaultHadNoEffect if there is none."""
        timeout = self.spec.timing.timeout or HIT_TIMEOUT
        wanted = self.count or 1
        status = wait_until(
            self._poll, timeout, interval=POLL_INTERVAL, done=lambda polled: polled.total >= wanted
        )
        if not status.total:
            raise FaultHadNoEffect(
                f"{self.spec}: it hit no request within {timeout:g} s: {self._why_missed(status)}",
                Miss.NO_TRAFFIC,
            )
        return status

    def _why_missed(self, status: RuleStatus) -> str:
        names = mismatch(self.spec.options, status.names)
        if status.matched >= self.nth and not names:
            return f"{status.matched} were selected, but none had what this fault needs, such as a reply"
        if not status.seen:
            return f"none was sent {self._link}; name the side that opens the connection first"
        text = f"{status.matched} of {status.seen} requests {self._link} were selected"
        if status.encrypted and (self.match or self.call):
            text += f"; the link uses TLS, so give the key in [tls.{self.server}], or select by position= or size="
        elif self.call and not status.names:
            text += "; the lab cannot read their protocol, so they have no names; select by match= instead"
        elif names:
            text += f"; {names}"
        return text

    def traffic(self) -> dict[tuple[str, str], int]:
        hits = self._poll().hits
        return {(min(client, self.server), max(client, self.server)): count for client, count in hits.items()}

    def heal(self) -> None:
        if self.context.interception is not None:
            self._call("disarm")

    @classmethod
    def undo(cls, driver: Driver, facts: Mapping[str, Any]) -> None:
        """Do nothing: a proxy's rules end with the process that has set them."""

    def prove_healed(self) -> str:
        if self._call("status"):
            raise LabError(f"{self.spec}: the proxy of {self.server} still has its rule")
        return "the proxy has removed its rule, and holds nothing back"


def _interception(context: FaultContext, spec: FaultSpec) -> Interception:
    if context.interception is None:
        raise LabError(f"{spec.kind} has to wait for its request; use it in a test or with `laila lab check`")
    return context.interception
