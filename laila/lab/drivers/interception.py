"""Reaches the proxy in front of a node: the link proxy of the process driver, or the relay in a container's agent.

A container's relay stays until the lab closes, because ending it would break the connections that run through it. When
its node restarts, a new one begins just after the node. It would have to reset the connections that came in between,
which is a fault that nobody has declared. So to the other nodes, the node's address stays silent until then.

Requests are intercepted at the server, because one redirect there covers other containers, published ports and the
test, and no address in the user's configuration changes. Patterns are globs, because a regular expression could stall
every connection of the node.
"""

from __future__ import annotations

import itertools
import json
import threading
import time
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from ipaddress import ip_address
from typing import Any

import msgspec

from laila.errors import LabError
from laila.lab.drivers.base import ALIVE, Driver, record, unsupported_reason
from laila.lab.drivers.capabilities import Agents, Links, Packets, Relays, Unsupported
from laila.lab.drivers.client_connection import AgentClient
from laila.lab.remote.calls import Call, Pin
from laila.lab.remote.fault_agent.probes import PROBE_PORTS
from laila.lab.remote.gate import Gate, GateStop
from laila.system.runtime.concurrency import in_parallel

FACT = "intercepted"
"""The key of the nodes that have had a relay, in the record of a run."""
_MAX_PAGES = 2000
_NUMBERS_PER_RELAY = 10**9
"""The size of each relay's own range of call numbers, so that no call is mistaken for one from before a restart."""
_COMMAND_TIMEOUT = 30.0
_RETRY_DELAY = 0.1


@dataclass
class Samples:
    """The calls that the relays have recorded.

    Attributes:
        calls: By the node whose relay has recorded them, and their number.
        gaps: The nodes to which a call may have gone unseen, each with the reason.
    """

    calls: dict[tuple[str, int], Call] = field(default_factory=dict)
    gaps: dict[str, str] = field(default_factory=dict)

    def ordered(self) -> list[Call]:
        """Return the calls in the order in which they began."""
        return sorted(self.calls.values(), key=lambda call: call.start)


class Interception:
    """The proxies of one lab. Thread-safe. Methods raise LabError on failure."""

    def __init__(self, driver: Driver) -> None:
        self._driver = driver
        self._agents: dict[str, AgentClient] = {}
        self._known: dict[str, dict[str, str]] = {}
        """For each node that has a proxy, the names of addresses that it was last told."""
        self._wanted: set[str] = set(driver.topology.names if driver.topology.preparation.relayed else ())
        self._recorded: Samples | None = None
        """During a recording, the calls that have been fetched."""
        self._records_everything = False
        self._first_numbers = itertools.count(1, _NUMBERS_PER_RELAY)
        self._keeps_requests = False
        self._replicas: Collection[str] = ()
        self._gates: dict[str, Gate] = {}
        self.hosts: set[str] = set()
        """The nodes in which a command runs. Their connections to themselves go through the proxy too."""
        self.unreported = 0
        """The connections that were reset before a trial. The next request fault reports them."""
        self._lock = threading.Lock()
        self._starting = 0
        """How many nodes are being started."""
        self._is_postponing = False
        driver.start_hooks.append(self._around_start)

    @contextmanager
    def _around_start(self) -> Iterator[None]:
        self._count_start(+1)
        try:
            yield
            if self._wanted and not unsupported_reason(self._driver, Relays):
                # The node may have exited at once. Whoever needs the relay then begins it again.
                with suppress(LabError):
                    self.begin(self._wanted.copy())
        finally:
            self._count_start(-1)

    def _count_start(self, change: int) -> None:
        """Postpone connections to addresses that were free when a start began, until its relay has begun."""

        def postpone(node: str) -> None:
            with suppress(LabError):  # its agent has ended with it
                self.call(node, "postpone", subnets=subnets)

        with self._lock:
            self._starting += change
            if not self._agents or (change > 0 and self._starting > 1):
                return
            subnets: Mapping[str, Sequence[str]] = {}
            with suppress(LabError):  # the start reports an engine that fails
                subnets = self._driver.require(Relays).addresses_in_use() if self._starting else {}
            if subnets or self._is_postponing:
                self._is_postponing = bool(subnets)
                in_parallel(postpone, [node for node, agent in self._agents.items() if not agent.stale])

    @property
    def in_use(self) -> bool:
        return bool(self._wanted)

    @property
    def _has_link_proxy(self) -> bool:
        return not unsupported_reason(self._driver, Links)

    def begin(self, nodes: Iterable[str]) -> int:
        """Route the connections to those of the nodes that are alive through a proxy, and update the peers' addresses.

        Returns the number of connections that had to be reset because they were already open.
        """
        driver = self._driver
        nodes = list(nodes)
        with self._lock:
            self._wanted.update(nodes)
            if self._has_link_proxy:
                for node in set(nodes) - self._known.keys():
                    driver.require(Links).route_test(driver.topology.test_name, node)
                    self._configure(node)
                    self._known[node] = {}
                return 0
            packets = driver.require(Packets)
            names: dict[str, str] = {}
            for name in driver.topology.names:
                with suppress(LabError):  # it is down
                    names |= dict.fromkeys(packets.ips(name), name)
            if driver.topology.preparation.for_command:  # every other address is one of the command's
                names |= {address: address for address in driver.require(Relays).bystanders()}
            targets = [name for name in nodes if driver.state(name) in ALIVE]
            if not set(targets) <= set(known := driver.run.facts.get(FACT, ())):
                record(driver, **{FACT: sorted({*known, *targets})})

            def intercept(node: str) -> int:
                try:
                    return self.intercept_node(node, packets, names)
                except LabError:
                    if driver.state(node) in ALIVE:
                        raise
                    return 0  # it has just exited, and gets a relay when it starts again

            return sum(in_parallel(intercept, targets).values())

    def intercept_node(self, node: str, packets: Packets, names: dict[str, str]) -> int:
        if node in self._agents and self._agents[node].stale:
            if self._recorded is not None:
                self._collect(node, self._recorded)
                self._recorded.gaps[node] = "its relay was replaced when it restarted"
            self._agents.pop(node).close(1.0)
        if node not in self._agents:
            self._agents[node] = AgentClient(self._driver.require(Agents).open(node), node)
            self._known.pop(node, None)
            self.call(node, "number_from", first=next(self._first_numbers))
            self._configure(node)
        relays = self._driver.require(Relays)
        for_command = self._driver.topology.preparation.for_command
        loopback = relays.loopback or node in self.hosts
        if self._known.get(node) == names and not loopback:
            return 0
        test = self._driver.topology.test_name
        interfaces = packets.interfaces(node)
        of_test = {str(interface.gateway) for interface in interfaces}
        with suppress(Unsupported):  # the test is beyond the gateway
            own = map(ip_address, packets.test_ips(node))
            of_test |= {
                str(ip) for ip in own if any(ip in interface.address.network for interface in interfaces)
            }
        answer = self.call(
            node,
            "intercept",
            names=dict.fromkeys(of_test, test) | names,
            subnets=[] if for_command else [str(interface.address.network) for interface in interfaces],
            outside=test,
            loopback=loopback,
            own_addresses=node in self.hosts or relays.forwards_from_inside(node),
            probe_ports=[PROBE_PORTS[0], PROBE_PORTS[-1]],
        )
        self._known[node] = names
        return int(answer["reset"])

    def _configure(self, node: str) -> None:
        if identity := self._driver.topology.tls.get(node):
            self.call(node, "identity", pem=identity.read())
        if self._keeps_requests:
            self._send_keeping(node)
        if node in self._gates:
            self.call(node, "set_gate", mode=self._gates[node])
        if self._recorded is not None:
            self._record(node)

    def _record(self, node: str) -> None:
        self.call(node, "record", everything=self._records_everything)

    @contextmanager
    def recording(self, *, everything: bool = False) -> Iterator[Samples]:
        """Record the calls to all nodes that have a proxy. The samples are complete after the block.

        Common calls are left out after a while, unless it is to record `everything`.
        """
        self._records_everything = everything
        recorded = Samples()
        self._recorded = recorded
        try:
            for node in self._known.copy():
                with suppress(LabError):  # it is down, and its next relay records; `_collect` notes the gap
                    self._record(node)
            yield recorded
            self.recorded_so_far()
        finally:
            self._recorded = None
        for node in self._known.copy():
            with suppress(LabError):
                self.call(node, "stop_recording")

    def recorded_so_far(self) -> Samples:
        """Return the samples of the recording that is in progress."""
        with self._lock:
            recorded = self._collect_all()
            return Samples(recorded.calls.copy(), recorded.gaps.copy())

    def take_recorded(self) -> Samples:
        """Return the samples so far, and forget them. A call that was still open comes again when it changes."""
        with self._lock:
            recorded = self._collect_all()
            taken = Samples(recorded.calls, recorded.gaps)
            recorded.calls = {}
            recorded.gaps = {}
            return taken

    def _collect_all(self) -> Samples:
        assert self._recorded is not None
        for node in self._known:
            self._collect(node, self._recorded)
        return self._recorded

    def _collect(self, node: str, samples: Samples) -> None:
        names = {*self._driver.topology.names, self._driver.topology.test_name}
        for _ in range(_MAX_PAGES):
            try:
                answer = self.call(node, "samples")
            except LabError as error:
                samples.gaps[node] = str(error)
                return
            for sample in answer.get("samples", ()):
                source = sample["source"] if sample["source"] in names else ""
                call = msgspec.convert({"target": node} | sample | {"source": source}, Call)
                samples.calls[node, call.number] = call
            if not answer.get("complete"):
                samples.gaps[node] = "its relay has not recorded all of them"
            if not answer.get("more"):
                return
        samples.gaps[node] = "they come faster than the lab can fetch them"

    def keep_requests(self, keep: bool, replicas: Collection[str] = ()) -> None:
        """Begin or stop keeping the test's recorded requests for `resend`. Those that are kept already stay.

        The `replicas` also keep the requests of other nodes, such as a proxy.
        """
        with self._lock:
            self._replicas = replicas
            self._keeps_requests = keep
            for node in self._agents:
                with suppress(LabError):  # it is down, and its next relay is told
                    self._send_keeping(node)

    def _send_keeping(self, node: str) -> None:
        topology = self._driver.topology
        sources = [topology.test_name, *(topology.names if node in self._replicas else ())]
        self.call(node, "keep_requests", sources=sources if self._keeps_requests else [])

    def resend(self, call: Call, to: str = "") -> int | None:
        """Send a kept request again, perhaps `to` another node. Return its new number, or None if it is not kept."""
        number: int | None = self.call(call.target, "resend", number=call.number, to=to).get("number")
        return number

    def set_pin(self, nodes: Iterable[str], pin: Pin | None) -> None:
        """Apply a pin at the current relays of its nodes, or remove it."""
        for node in nodes:
            self._call_if_relayed(node, "pin", pin=pin)

    def wait_for_reply(self, node: str, number: int, seconds: float) -> bool:
        """Wait for a call of `resend`, and return whether it has ended, with or without a reply."""
        return bool(self.call(node, "wait_for_reply", number=number, seconds=seconds).get("ended", True))

    def set_gate(self, node: str, mode: Gate) -> None:
        """Choose the calls to a database that wait for `admit`. The mode also applies to the node's later relays."""
        self._gates[node] = mode
        self._call_if_relayed(node, "set_gate", mode=mode)

    def wait_at_gate(self, node: str, seconds: float) -> GateStop | None:
        """Wait until a call has stopped at a node's gate. Return None if none has, or if the node has no relay."""
        if (answer := self._call_if_relayed(node, "wait_at_gate", seconds=seconds)) is None:
            time.sleep(min(seconds, _RETRY_DELAY))  # the caller's loop must not spin
        return msgspec.convert(answer, GateStop) if answer else None

    def admit(self, node: str) -> None:
        """Let all calls that wait at a node's gate go on."""
        self._call_if_relayed(node, "admit")

    def _call_if_relayed(self, node: str, command: str, **arguments: Any) -> dict[str, Any] | None:
        """Send a command to the relay of a node. Return None if it has none, as during a restart."""
        if (agent := self._agents.get(node)) is None:
            return None
        try:
            return self.call(node, command, **arguments)
        except LabError:
            if agent.gone or agent is not self._agents.get(node):
                return None
            raise

    def listening_ports(self, node: str) -> set[int]:
        """Return the TCP ports on which a container listens; none while it is down."""
        with suppress(LabError):
            return set(self.call(node, "ports").get("ports", ()))
        return set()

    def call(self, node: str, command: str, **arguments: Any) -> dict[str, Any]:
        """Run a command of `remote.exchanges.RequestRules` at a node's proxy. Does nothing if it has none."""
        arguments |= {"command": command, "target": node}
        if self._has_link_proxy:
            return self._driver.require(Links).requests(**arguments)
        agent = self._agents.get(node)
        timeout = _COMMAND_TIMEOUT + arguments.get("seconds", 0)
        return {} if agent is None else agent.must("relay", timeout=timeout, message=json.dumps(arguments))

    def close(self) -> None:
        """Stop the relays, which closes the connections that run through them."""
        self._wanted.clear()
        agents, self._agents = self._agents, {}
        in_parallel(lambda node: agents[node].close(), agents)
