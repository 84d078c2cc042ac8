"""Network faults: partitions, connection resets, latency, packet loss and bandwidth limits.

They affect routes between nodes, and are proven with new connections. The nodes connect to each other before the
injection, because a route that did not work then proves nothing. A proof tests the affected routes, and checks that the
others still work. Latency, loss and bandwidth apply to each direction separately, as over long distances.
The test's own process can be an end of a route, like a node that is always running.
"""

from __future__ import annotations

import abc
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import cached_property, partial
from typing import Any, ClassVar

from laila.errors import BadConfig, LabError
from laila.lab.drivers.base import ALIVE, Driver, NodeState, unsupported_reason
from laila.lab.drivers.capabilities import NO_TEST_LINKS, REFUSED, RESET, Dial, Links, Packets, Unsupported
from laila.lab.faults import fault_journal, link_selection
from laila.lab.faults.base import (
    Fault,
    FaultContext,
    FaultHadNoEffect,
    Option,
    undo_by_agents,
)
from laila.lab.faults.link_selection import LinkSelection, Route, shown
from laila.lab.faults.network import ANSWERED, Impairment, PacketControl, ProxyControl, by_packets
from laila.lab.faults.schedule import FaultSpec
from laila.lab.remote.fault_agent.packet_queue import HOLD
from laila.lab.remote.fault_agent.probes import PROBE_PORTS
from laila.lab.topology import KubernetesSpec
from laila.system.runtime.concurrency import in_parallel

SILENCE_TIMEOUT = 0.8
"""Seconds without an answer that count as silence: an answer takes a millisecond."""
CONNECT_TIMEOUT = 3.0
"""Maximum seconds for a connection that must succeed, on a busy machine."""
_MAX_PROBED = 24
"""Maximum number of routes of a kind that a proof tests with new connections."""
_MAX_MEASURED = 4
"""Maximum number of routes that a proof measures."""
_MAX_KEPT_OPEN = 6
"""Maximum number of connections that a proof keeps open."""
_DATAGRAMS = 60
"""Number of datagrams that a proof sends on each route."""
Bounds = tuple[float, float]
NEW = "--tcp-flags FIN,SYN,RST,ACK SYN"
"""Packets that open a connection, for iptables."""
OPEN = "--tcp-flags SYN,RST NONE"
"""Packets of open connections, without the resets that a rule itself sends."""
REJECT = "-j REJECT --reject-with tcp-reset"
_OPEN_THE_FIREWALL = (
    f"if this machine has a firewall, open the ports {PROBE_PORTS[0]} to {PROBE_PORTS[-1]} to its containers"
)


class NetworkFault(Fault):
    """The base class of network faults.

    Subclasses choose the routes and the effect (`_choose`, `_effect`), and measure it (`_observe`). By default, all
    packets between groups are dropped, and new connections get no answer in either direction.
    """

    agent_feature: ClassVar[str] = "drop"
    """The feature that the agent must support."""
    proxy_limitation: ClassVar[str] = ""
    """Why the link proxy cannot inject this fault; empty if it can."""
    cuts: ClassVar[bool] = True
    """The proof is that nothing gets through, which another fault on the same link cannot spoil."""
    uses_open_connections = False
    """The proof uses connections that were open before the injection."""

    def __init__(self, context: FaultContext, spec: FaultSpec) -> None:
        super().__init__(context, spec)
        if why := self.no_links(context.driver, spec):
            raise BadConfig(f"{spec}: {why}")
        self.selection: LinkSelection = self._choose()
        self.nodes = self.selection.nodes
        self._test = self.driver.topology.test_name
        self._node_ends = [name for name in self.selection.ends if name != self._test]
        self._baseline: dict[Route, Dial] = {}

    @classmethod
    def unsupported_reason(cls, driver: Driver, spec: FaultSpec | None = None) -> str:
        if why := cls.no_links(driver, spec):
            return why
        with_test = _names_test(driver, spec)
        try:
            packets = driver.require(Packets)
            if with_test:
                packets.require_test_links()
            packets.require_feature(cls.agent_feature)
        except Unsupported as error:
            if unsupported_reason(driver, Links):
                return str(error)
            return NO_TEST_LINKS if with_test else cls.proxy_limitation
        return ""

    @staticmethod
    def no_links(driver: Driver, spec: FaultSpec | None = None) -> str:
        """Why there is no link to break, and what to do about it; empty if there are two ends or more."""
        first, *others = driver.topology.names
        if others or _names_test(driver, spec):
            return ""
        remedy = f"use pause@{first} to make it stop answering its clients"
        if not isinstance(driver.topology.source, KubernetesSpec):
            link = f"@{driver.topology.test_name}/{first}"
            remedy = f"write {link} for the link from the test to a container, or {remedy}"
        return f"a network fault acts between two nodes, and {first} is the only one; {remedy}"

    @cached_property
    def control(self) -> PacketControl | ProxyControl:
        return (PacketControl if by_packets(self.driver) else ProxyControl)(self.context, self.id)

    def _choose(self) -> LinkSelection:
        return link_selection.between(self.context, self.spec)

    def _effect(self) -> Impairment:
        return Impairment({"drop": True})

    # -- the fault

    def inject(self) -> None:
        by = "packets" if by_packets(self.driver) else "links"
        self.save_facts(id=self.id, by=by, nodes=self._node_ends, links=self.selection.links)
        affected = self._sample(self.selection.affected)
        self._baseline = in_parallel(
            partial(self.control.dial, timeout=CONNECT_TIMEOUT),
            affected + self._sample(self.selection.unaffected),
        )
        if not affected:
            apart = not any(map(self._linked, self.selection.affected))
            why = "no network joins the ends of" if apart else "no node runs at one end of"
            remedy = "; put them on the same network" if apart else ""
            raise LabError(f"{self.spec}: {why} {shown(self.selection.affected)}{remedy}")
        if not any(self._baseline[route].ok for route in affected):
            how = self._baseline[affected[0]].outcome
            remedy = f"; {_OPEN_THE_FIREWALL}" if self._test in affected[0] else ""
            raise LabError(
                f"{self.spec}: no connection between these nodes worked before the fault ({how}){remedy}"
            )
        for route in self._kept_routes() if self.uses_open_connections else ():
            self.control.ping(route, CONNECT_TIMEOUT)
        self.control.apply(self.selection.affected, self._effect())

    def heal(self) -> None:
        self.control.end()
        self.control.clear()

    @classmethod
    def undo(cls, driver: Driver, facts: Mapping[str, Any]) -> None:
        if facts.get("by") == "links":
            driver.require(Links).clear(facts["id"])
        elif facts:
            undo_by_agents(driver, "clear", {node: {"fault": facts["id"]} for node in facts["nodes"]})

    def prove(self) -> str:
        if self._test in self.selection.ends and not any(
            self.driver.state(name) in ALIVE for name in self._node_ends
        ):
            raise FaultHadNoEffect(
                f"{self.spec}: {', '.join(self._node_ends)} went down before the fault was proven; stop it later, as "
                f"in {self.spec}+kill@{self._node_ends[0]}:delay=1"
            )
        observed = self._observe()
        if not (count := self.control.hits()):
            raise FaultHadNoEffect(f"{self.spec}: none of the {self.control.unit} was affected")
        others = self._check_others()
        own = sum(self.traffic().values())
        affected = f"{count} {self.control.unit} affected, {own} of the system's own so far"
        return f"{observed}, {affected}; others: {others}"

    def follow(self, restarted: Sequence[str]) -> Sequence[str]:
        """Keep the fault in effect after nodes have exited or restarted. Raises LabError.

        A node may have taken over another's address. Proxy rules name nodes, so they stay valid.
        """
        if self._effect().once or isinstance(self.control, ProxyControl):
            return ()
        self.control.require_rules(but=restarted)  # new rules must not hide that
        self.control.apply(self.selection.affected, self._effect())
        return [name for name in restarted if name in self.selection.ends]

    def prove_again(self, masked: Mapping[str, str]) -> str:
        if self._effect().once:
            return ""
        self.control.require_rules()
        shared = set() if self.cuts else self._links_of_other_faults()
        if routes := self._sample(
            route for route in self.selection.affected if (min(route), max(route)) not in shared
        ):
            return self._observe_again(routes)
        return "its rules are in place; each of its links has another fault or a stopped node"

    def _observe_again(self, routes: Sequence[Route]) -> str:
        """Measure the effect on these routes between running nodes. Connections from before the fault may be gone."""
        return f"{shown(routes)} cut: {self._cut(routes=routes)}"

    def traffic(self) -> dict[Route, int]:
        counted = self.control.traffic()
        return {link: counted[link] + counted[link[::-1]] for link in self.selection.links}

    def _observe(self) -> str:
        """Measure the effect on the affected routes. Raises FaultHadNoEffect."""
        return f"{shown(self.selection.affected)} cut: {self._cut()} after {SILENCE_TIMEOUT:g} s"

    def prove_healed(self) -> str:
        """Check that every route that worked before the fault works again. If those are unknown, check all routes."""
        return f"{shown(self.selection.affected)}: {self._connect(self.selection.affected, LabError)}"

    # -- for proofs

    def _sample(self, routes: Iterable[Route], limit: int = _MAX_PROBED) -> list[Route]:
        """At most `limit` routes between running nodes, evenly spaced. Routes that did not work before are left out."""
        running = self._running()
        known = [
            route
            for route in routes
            if {*route} <= running and (route not in self._baseline or self._baseline[route].ok)
        ]
        known = list(filter(self._linked, known))
        return known[:: max(1, -(-len(known) // limit))]

    def _running(self) -> set[str]:
        """The running nodes, and the test."""
        nodes = {name for name in self.context.names if self.driver.state(name) is NodeState.RUNNING}
        return nodes | {self._test}

    def _kept_routes(self) -> list[Route]:
        """The routes on which a proof keeps a connection open. The test opens its own, as a client does."""
        links = [link[::-1] if link[1] == self._test else link for link in self.selection.links]
        return self._sample(links, _MAX_KEPT_OPEN)

    def _linked(self, route: Route) -> bool:
        """Whether the ends of a route share a network. A compose file may keep them apart."""
        if self._test in route:
            return True
        try:
            near, far = map(self.driver.require(Packets).subnets, route)
        except Unsupported:  # a proxy connects all nodes
            return True
        return not near or not far or bool(near & far)

    def _others(self, limit: int = _MAX_PROBED) -> list[Route]:
        """Both directions between nodes whose link is not affected, by this fault or another one."""
        links = self._links_of_other_faults()
        return self._sample(
            link_selection.both(link for link in self.selection.unaffected_links if link not in links), limit
        )

    def _links_of_other_faults(self) -> set[Route]:
        others = [
            entry for entry in fault_journal.open_entries(self.driver.run) if entry.facts.get("id") != self.id
        ]
        return {tuple(link) for entry in others for link in entry.facts.get("links", ())}

    def _until_all[T](
        self,
        routes: Sequence[Route],
        measure: Callable[[Route], T],
        is_expected: Callable[[T], bool],
        waiting_for: str,
        error: type[LabError] = FaultHadNoEffect,
    ) -> dict[Route, T]:
        """Measure the routes in parallel until each has passed once. Returns the results."""
        results: dict[Route, T] = {}

        def failing() -> dict[Route, T]:
            return {route: result for route, result in results.items() if not is_expected(result)}

        def done() -> bool:
            results.update(in_parallel(measure, failing() or routes))
            return not failing()

        self.wait_for(done, error, lambda: f"{waiting_for} on {shown([*failing()])} ({_counted(failing())})")
        return results

    def _connect(self, routes: Sequence[Route], error: type[LabError] = FaultHadNoEffect) -> str:
        """Wait until all of these routes connect."""
        dial = partial(self.control.dial, timeout=CONNECT_TIMEOUT)
        results = self._until_all(
            self._sample(routes), dial, lambda result: result.ok, "new connections", error
        )
        if not results:
            return "new connections could not be measured"
        slowest = max(result.seconds for result in results.values())
        return f"new connections answer within {slowest * 1000:.1f} ms"

    def _check_others(self) -> str:
        """Check that the unaffected routes work. Raises FaultHadNoEffect if the fault broke more than it should."""
        free = self._others()
        return f"{shown(free)}: {self._connect(free)}" if free else "none"

    def _cut(self, wanted: Sequence[str] = (), routes: Sequence[Route] = ()) -> str:
        """Wait until none of the routes (by default the affected ones) connects, and return how the attempts ended.

        If `wanted` is given, each attempt must end with one of its outcomes. While the nodes are down, packets sent to
        them must still hit the fault. Raises FaultHadNoEffect.
        """
        affected = self.selection.affected
        running = routes or self._sample(affected)
        senders = set() if running else self._running()
        results = self._until_all(
            running or [route for route in affected if route[0] in senders][:_MAX_PROBED],
            partial(self.control.dial, timeout=SILENCE_TIMEOUT),
            lambda dial: not dial.ok and (not wanted or dial.outcome in wanted),
            "new connections to fail",
        )
        return _counted(results) if running else "its nodes are not running"

    def _ping_all(self, wanted: str, error: type[LabError] = FaultHadNoEffect) -> str:
        """Wait until each kept connection does what is wanted: ANSWERED or RESET."""
        routes = self._kept_routes()
        ping = partial(self.control.ping, timeout=2.0)
        results = self._until_all(
            routes, ping, lambda message: message == wanted, f"open connections to be {wanted}", error
        )
        return f"{len(results)} of {len(results)} open connections {wanted}"

    def _measure(
        self,
        routes: Sequence[Route],
        number: Callable[[Route], float],
        bounds: Bounds,
        unit: str,
        error: type[LabError] = FaultHadNoEffect,
    ) -> str:
        """Measure a number on each route until it falls within the bounds. Returns the numbers."""
        minimum, maximum = bounds
        wanted = f"{minimum:g} to {maximum:g}{unit}"
        values = self._until_all(routes, number, lambda value: minimum <= value <= maximum, wanted, error)
        return ", ".join(f"{shown([route])} {value:.1f}{unit}" for route, value in values.items()) or "none"


def _names_test(driver: Driver, spec: FaultSpec | None) -> bool:
    return spec is not None and any(driver.topology.test_name in group for group in spec.groups)


def _counted(results: Mapping[Route, object]) -> str:
    return ", ".join(
        f"{count} {result}" for result, count in sorted(Counter(map(str, results.values())).items())
    )


class Partition(NetworkFault, kind="partition"):
    """Groups of nodes cannot reach each other."""

    shape = Option(
        "", f"a random partition: {', '.join(link_selection.SHAPES)}; by default one node against the rest"
    )

    def _choose(self) -> LinkSelection:
        return link_selection.shaped(self.context, self.spec, self.shape) if self.shape else super()._choose()


class Isolate(NetworkFault, kind="isolate"):
    """Nodes cannot reach any other node."""

    def _choose(self) -> LinkSelection:
        if len(self.spec.groups) > 1:
            raise BadConfig(f"{self.spec}: isolation has no sides; write @NODE.NODE, not @NODE/NODE")
        alone = [name for group in link_selection.groups_of(self.context, self.spec) for name in group]
        links = [(name, other) for name in alone for other in self.context.names if other != name]
        return link_selection.of(self.context.names, link_selection.both(links), alone)


class OneWay(NetworkFault, kind="one-way"):
    """Traffic from one group to another is dropped, while traffic in the opposite direction arrives."""

    new = Option(0, "set to 1 to drop only new connections and keep open ones", maximum=1)

    def __init__(self, context: FaultContext, spec: FaultSpec) -> None:
        super().__init__(context, spec)
        self.uses_open_connections = bool(self.new)
        if self.uses_open_connections and not by_packets(context.driver):
            raise BadConfig(
                f"{spec}: the {context.driver.name} driver routes links through a proxy, which cannot drop only the "
                "packets that open a connection; use --driver docker for new=1"
            )

    def _choose(self) -> LinkSelection:
        return link_selection.towards(self.context, self.spec)

    def _effect(self) -> Impairment:
        return Impairment({"drop": True}, tcp_flags=NEW if self.uses_open_connections else "")

    def _delivery_rate(
        self, routes: Sequence[Route], bounds: Bounds, error: type[LabError] = FaultHadNoEffect
    ) -> str:
        return self._measure(
            routes, lambda route: 100 * self.control.arrived(route, _DATAGRAMS), bounds, " %", error
        )

    def _observe(self) -> str:
        """Check that nothing arrives, or with `new` that new connections fail, and that the other way works."""
        routes = self._sample(
            self.selection.affected, _MAX_PROBED if self.uses_open_connections else _MAX_MEASURED
        )
        back = self._sample(route[::-1] for route in routes)
        if self.uses_open_connections:
            cut = f"{shown(self.selection.affected)}: {self._cut()} when dialed"
            return f"{cut}, the other way {self._connect(back)}, {self._ping_all(ANSWERED)}"
        lost = self._delivery_rate(routes, (0, 0))
        return f"messages arrive: {lost}, the other way {self._delivery_rate(back, _ALL_ARRIVE)}"

    def _observe_again(self, routes: Sequence[Route]) -> str:
        if self.uses_open_connections:
            return super()._observe_again(routes)
        return f"messages arrive: {self._delivery_rate(self._sample(routes, _MAX_MEASURED), (0, 0))}"

    def prove_healed(self) -> str:
        arrived = self._delivery_rate(
            self._sample(self.selection.affected, _MAX_MEASURED), _ALL_ARRIVE, LabError
        )
        return f"{super().prove_healed()}, messages arrive: {arrived}"


_ALL_ARRIVE: Bounds = (80, 100)
"""The percentage of datagrams that counts as all of them, because a busy machine loses some."""


class Reset(NetworkFault, kind="reset"):
    """Open connections are reset; new ones can be opened."""

    agent_feature = "reject"
    again = Option(0, "set to 1 to also reset new connections while the fault lasts", maximum=1)
    uses_open_connections = True

    def _effect(self) -> Impairment:
        if self.again:
            return Impairment({"reset": True}, REJECT, OPEN)
        return Impairment({"reset": True}, REJECT, OPEN, ends=("in",), once=True)

    def _observe(self) -> str:
        reset = self._ping_all(RESET)
        return (
            f"{reset}, {f'new ones: {self._cut()}' if self.again else self._connect(self.selection.affected)}"
        )

    def prove_healed(self) -> str:
        try:
            return f"{super().prove_healed()}, {self._ping_all(ANSWERED, LabError)}"
        finally:
            self.control.end()


class Refuse(NetworkFault, kind="refuse"):
    """New connections are refused, while open ones keep working."""

    agent_feature = "reject"
    cuts = False
    uses_open_connections = True

    def _effect(self) -> Impairment:
        return Impairment({"refuse": True}, REJECT, NEW)

    def _observe(self) -> str:
        return f"new connections within {SILENCE_TIMEOUT:g} s: {self._cut((REFUSED,))}, {self._ping_all(ANSWERED)}"

    def _observe_again(self, routes: Sequence[Route]) -> str:
        return f"new connections: {self._cut((REFUSED,), routes)}"


class _MeasuredFault(NetworkFault):
    """A fault that is proven by a measurement on each route, which has different bounds while the fault lasts."""

    cuts = False
    unit: ClassVar[str]
    what: ClassVar[str]
    """How proofs describe the measured numbers."""

    @abc.abstractmethod
    def _measure_route(self, route: Route, affected: bool) -> float:
        """Measure one route."""

    @abc.abstractmethod
    def _bounds(self, affected: bool) -> Bounds:
        """The bounds of affected routes, and of others."""

    def _measure_routes(
        self, routes: Sequence[Route], affected: bool, error: type[LabError] = FaultHadNoEffect
    ) -> str:
        return self._measure(
            routes,
            lambda route: self._measure_route(route, affected),
            self._bounds(affected),
            self.unit,
            error,
        )

    def _observe(self) -> str:
        return self._observe_again(self.selection.affected)

    def _observe_again(self, routes: Sequence[Route]) -> str:
        return f"{self.what}: {self._measure_routes(self._sample(routes, _MAX_MEASURED), True)}"

    def _check_others(self) -> str:
        return self._measure_routes(self._others(_MAX_MEASURED), False)

    def prove_healed(self) -> str:
        return (
            f"{self.what}: "
            f"{self._measure_routes(self._sample(self.selection.affected, _MAX_MEASURED), False, LabError)}"
        )


_TRIPS = 8


class Latency(_MeasuredFault, kind="latency"):
    """Packets are delayed in both directions."""

    agent_feature = "delay"
    ms = Option(100.0, "the delay in each direction", " ms", minimum=2, maximum=10_000)
    jitter = Option(0.0, "the random variation of the delay", " ms", maximum=10_000)
    unit = " ms"
    what = "round trips"

    def _delay(self) -> tuple[float, float]:
        return self.ms, min(self.jitter, self.ms)

    def _effect(self) -> Impairment:
        ms, jitter = self._delay()
        links = {"delay_ms": ms, "jitter_ms": jitter}
        return Impairment(links, HOLD, hold={"ms": ms, "jitter_ms": jitter}, ends=("in",))

    def _measure_route(self, route: Route, affected: bool) -> float:
        """The mean of round trips, infinite when one fails. A single quick one shows that there is no delay."""
        dial = self.control.dial(route, CONNECT_TIMEOUT + 4 * self.ms / 1000, _TRIPS if affected else 1)
        return dial.seconds * 1000 if dial.ok else float("inf")

    def _bounds(self, affected: bool) -> Bounds:
        ms, jitter = self._delay()
        least = 0.9 * (2 * ms - jitter)
        return (least, 1e9) if affected else (0.0, least / 2)


class Loss(_MeasuredFault, kind="loss"):
    """A fraction of packets is dropped in both directions."""

    agent_feature = "chance"
    proxy_limitation = "the link proxy forwards byte streams, so it cannot drop packets; use --driver docker"
    percent = Option(30.0, "the loss rate in each direction", " %", minimum=1, maximum=100)
    unit = " %"
    what = "datagrams lost"

    def _effect(self) -> Impairment:
        probability = f"--probability {self.percent / 100:.6f}"
        return Impairment({}, f"-m statistic --mode random {probability} -j DROP", ends=("in",))

    def _measure_route(self, route: Route, affected: bool) -> float:
        """Send enough datagrams that at least 40 should be lost, which keeps the sampling error small."""
        return 100 * (1 - self.control.arrived(route, round(min(4000.0, max(400.0, 4000 / self.percent)))))

    def _bounds(self, affected: bool) -> Bounds:
        percent = self.percent
        return (percent / 2, percent + (100 - percent) / 2 + 2) if affected else (0.0, percent / 10)


class Bandwidth(_MeasuredFault, kind="bandwidth"):
    """Bandwidth is limited in both directions."""

    agent_feature = "shape"
    kbit = Option(1000, "the rate in each direction of each link", " kbit/s", minimum=64, maximum=1_000_000)
    unit = " kbit/s"
    what = "bandwidth"

    def _effect(self) -> Impairment:
        kbit = {"kbit": self.kbit}
        return Impairment(kbit, HOLD, hold=kbit, ends=("out",))

    def _measure_route(self, route: Route, affected: bool) -> float:
        """Measure with data that takes a second at the requested bandwidth."""
        nbytes = max(32_768, self.kbit * 125)
        kbits = nbytes * 8 / 1000
        dial = self.control.dial(route, 3 * (CONNECT_TIMEOUT + 2 * kbits / self.kbit), nbytes=nbytes)
        return kbits / max(dial.seconds, 1e-6) if dial.ok else 0.0

    def _bounds(self, affected: bool) -> Bounds:
        return (1e-9, 1.3 * self.kbit) if affected else (1.6 * self.kbit, float("inf"))
