"""Faults of links: nodes do not reach each other, connections break, and links are late, lossy or narrow.

They affect ways between nodes, and are proven by new connections. Before the injection, the nodes connect to each
other; a way that did not work then shows nothing. A proof tests the affected ways and the others, which must work as
before. Latency, loss and bandwidth affect each direction separately, as over long distances.
"""

from __future__ import annotations

import abc
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import cached_property, partial
from typing import Any, ClassVar, TypeVar

from laila.errors import BadConfig, LabError
from laila.lab.drivers.base import Driver, NodeState, unsupported_reason
from laila.lab.drivers.capabilities import REFUSED, RESET, Dial, Links, Packets, Unsupported
from laila.lab.faults import fault_journal, link_selection
from laila.lab.faults.base import (
    Fault,
    FaultContext,
    FaultHadNoEffect,
    NotHealed,
    Option,
    at_once,
    undo_by_agents,
)
from laila.lab.faults.link_selection import LinkSelection, Route, shown
from laila.lab.faults.network import ANSWERED, Effect, PacketControl, ProxyControl, by_packets
from laila.lab.faults.schedule import FaultSpec
from laila.lab.remote.fault_agent import HOLD

T = TypeVar("T")
QUICK = 0.8
"""Seconds without an answer that count as silence: an answer takes a millisecond."""
PATIENT = 3.0
"""Maximum seconds for a connection that must succeed, on a busy machine."""
_MOST = 24
"""Maximum number of ways of a kind that a proof tests with new connections."""
_MEASURED = 4
"""Maximum number of ways that a proof measures."""
_STANDING = 6
"""Maximum number of connections that a proof keeps open."""
_SENT = 60
"""Number of datagrams that a proof sends on each way."""
Bounds = tuple[float, float]
NEW = "--tcp-flags FIN,SYN,RST,ACK SYN"
"""Packets that open a connection, for iptables."""
OPEN = "--tcp-flags SYN,RST NONE"
"""Packets of open connections, without the resets that a rule itself sends."""
REJECT = "-j REJECT --reject-with tcp-reset"


class NetworkFault(Fault):
    """Subclasses choose the ways and the effect (`_choose`, `_effect`), and measure it (`_seen`). By default, all
    packets between groups are dropped, and new connections get no answer in both directions.
    """

    needs: ClassVar[str] = "drop"
    """The feature that the agent must support."""
    links_cannot: ClassVar[str] = ""
    """Why a program that carries links cannot inject the fault."""
    cuts: ClassVar[bool] = True
    """The proof is that nothing gets through, which another fault on the same link cannot spoil."""
    standing = False
    """The proof uses connections that were open before the injection."""

    def __init__(self, context: FaultContext, spec: FaultSpec) -> None:
        super().__init__(context, spec)
        if why := self.no_links(context.driver):
            raise BadConfig(f"{spec}: {why}")
        self.sides: LinkSelection = self._choose()
        self.nodes = self.sides.nodes
        self._before: dict[Route, Dial] = {}

    @classmethod
    def hindrance(cls, driver: Driver, spec: FaultSpec | None = None) -> str:
        if why := cls.no_links(driver):
            return why
        try:
            driver.require(Packets).require_feature(cls.needs)
        except Unsupported as error:
            return str(error) if unsupported_reason(driver, Links) else cls.links_cannot
        return ""

    @staticmethod
    def no_links(driver: Driver) -> str:
        """Why there is no link to break, and what to do about it; empty when there are two nodes or more."""
        first, *others = driver.topology.names
        if others:
            return ""
        return (
            f"a network fault acts between two nodes, and {first} is the only one; make the program that talks to it "
            f"a node too, or use pause@{first} to make it stop answering its clients"
        )

    @cached_property
    def wires(self) -> PacketControl | ProxyControl:
        return (PacketControl if by_packets(self.driver) else ProxyControl)(self.context, self.id)

    def _choose(self) -> LinkSelection:
        return link_selection.between(self.context, self.spec)

    def _effect(self) -> Effect:
        return Effect({"drop": True})

    # -- the fault

    def inject(self) -> None:
        by = "packets" if by_packets(self.driver) else "links"
        self.remember(id=self.id, by=by, nodes=list(self.sides.ends), links=self.sides.links)
        affected = self._some(self.sides.affected)
        self._before = at_once(
            affected + self._some(self.sides.free), partial(self.wires.dial, patience=PATIENT)
        )
        if not affected:
            apart = not any(map(self._linked, self.sides.affected))
            why = "no network joins the ends of" if apart else "no node runs at one end of"
            raise LabError(f"{self.spec}: {why} {shown(self.sides.affected)}")
        if not any(self._before[route].ok for route in affected):
            how = self._before[affected[0]].outcome
            raise LabError(f"{self.spec}: no connection between these nodes worked before the fault ({how})")
        for route in self._some(self.sides.links, _STANDING) if self.standing else ():
            self.wires.talk(route, PATIENT)
        self.wires.impose(self.sides.affected, self._effect())

    def heal(self) -> None:
        self.wires.end()
        self.wires.lift()

    @classmethod
    def undo(cls, driver: Driver, facts: Mapping[str, Any]) -> None:
        if facts.get("by") == "links":
            driver.require(Links).clear(facts["id"])
        elif facts:
            undo_by_agents(driver, "clear", {node: {"fault": facts["id"]} for node in facts["nodes"]})

    def prove(self) -> str:
        seen = self._seen()
        if not (count := self.wires.hits()):
            raise FaultHadNoEffect(f"{self.spec}: none of the {self.wires.unit} was affected")
        others, own = self._others_work(), sum(self.traffic().values())
        affected = f"{count} {self.wires.unit} affected; {own} of the system's own met the fault so far"
        return f"{seen}, {affected}; others: {others}"

    def follow(self, restarted: Sequence[str]) -> Sequence[str]:
        """See Fault.follow. Any node may have got the address of another one. A proxy's rules name nodes, and stay."""
        if self._effect().once or isinstance(self.wires, ProxyControl):
            return ()
        self.wires.require_rules(but=restarted)  # new rules must not hide that
        self.wires.impose(self.sides.affected, self._effect())
        return [name for name in restarted if name in self.sides.ends]

    def prove_again(self, masked: Mapping[str, str]) -> str:
        if self._effect().once:
            return ""
        self.wires.require_rules()
        shared = set() if self.cuts else self._links_of_other_faults()
        if routes := self._some(
            route for route in self.sides.affected if (min(route), max(route)) not in shared
        ):
            return self._seen_again(routes)
        return "its rules are in place; each of its links has another fault or a node that does not run"

    def _seen_again(self, routes: Sequence[Route]) -> str:
        """Measure the effect on these ways between running nodes. Connections from before the fault may be gone."""
        return f"{shown(routes)} cut: {self._cut(routes=routes)}"

    def traffic(self) -> dict[Route, int]:
        counted = self.wires.traffic()
        return {link: counted[link] + counted[link[::-1]] for link in self.sides.links}

    def _seen(self) -> str:
        """Measure the effect on the affected ways. Raises FaultHadNoEffect."""
        return f"{shown(self.sides.affected)} cut: {self._cut()} after {QUICK:g} s"

    def prove_healed(self) -> str:
        """Check that all ways work that worked before the fault; if that is unknown, all ways."""
        return f"{shown(self.sides.affected)}: {self._connect(self.sides.affected, NotHealed)}"

    # -- for proofs

    def _some(self, routes: Iterable[Route], most: int = _MOST) -> list[Route]:
        """At most `most` ways between running nodes, evenly chosen. Ways that did not work before are left out."""
        running = {name for name in self.context.names if self.driver.state(name) is NodeState.RUNNING}
        known = [
            route
            for route in routes
            if {*route} <= running and (route not in self._before or self._before[route].ok)
        ]
        known = list(filter(self._linked, known))
        return known[:: max(1, -(-len(known) // most))]

    def _linked(self, route: Route) -> bool:
        """Whether the ends of a way share a network. A compose file may keep them apart."""
        try:
            near, far = map(self.driver.require(Packets).subnets, route)
        except Unsupported:  # a proxy connects all nodes
            return True
        return not near or not far or bool(near & far)

    def _others(self, most: int = _MOST) -> list[Route]:
        """Both directions between nodes whose link is not affected, by this fault or another one."""
        links = self._links_of_other_faults()
        return self._some(
            link_selection.both(link for link in self.sides.free_links if link not in links), most
        )

    def _links_of_other_faults(self) -> set[Route]:
        others = [
            one for one in fault_journal.open_entries(self.driver.run) if one.facts.get("id") != self.id
        ]
        return {tuple(link) for entry in others for link in entry.facts.get("links", ())}

    def _until_all(
        self,
        routes: Sequence[Route],
        measure: Callable[[Route], T],
        right: Callable[[T], bool],
        waiting_for: str,
        error: type[LabError] = FaultHadNoEffect,
    ) -> dict[Route, T]:
        """Measure in parallel until each way was right once. Returns the results."""
        found: dict[Route, T] = {}

        def wrong() -> dict[Route, T]:
            return {route: one for route, one in found.items() if not right(one)}

        def done() -> bool:
            found.update(at_once(wrong() or routes, measure))
            return not wrong()

        self.until(done, error, lambda: f"{waiting_for} on {shown([*wrong()])} ({_counted(wrong())})")
        return found

    def _connect(self, routes: Sequence[Route], error: type[LabError] = FaultHadNoEffect) -> str:
        """Wait until all of them connect."""
        dial = partial(self.wires.dial, patience=PATIENT)
        found = self._until_all(self._some(routes), dial, lambda one: one.ok, "new connections", error)
        slowest = max((one.seconds for one in found.values()), default=0.0)
        return f"new connections answer within {slowest * 1000:.1f} ms"

    def _others_work(self) -> str:
        """Check that ways work which no fault affects. Raises FaultHadNoEffect when they do not: the fault broke more
        than it should.
        """
        free = self._others()
        return f"{shown(free)}: {self._connect(free)}" if free else "there are none"

    def _cut(self, wanted: Sequence[str] = (), routes: Sequence[Route] = ()) -> str:
        """Wait until none of the ways connects, by default the affected ones, and each attempt ends with one of
        `wanted`, if given. Returns how they ended. While the nodes are down, packets to them must meet the fault.
        Raises FaultHadNoEffect.
        """
        affected, state = self.sides.affected, self.driver.state
        there = routes or self._some(affected)
        found = self._until_all(
            there or [route for route in affected if state(route[0]) is NodeState.RUNNING][:_MOST],
            partial(self.wires.dial, patience=QUICK),
            lambda one: not one.ok and (not wanted or one.outcome in wanted),
            "new connections to fail",
        )
        return _counted(found) if there else "its nodes do not run"

    def _talk(self, wanted: str, error: type[LabError] = FaultHadNoEffect) -> str:
        """Wait until each kept connection does what is wanted: ANSWERED or RESET."""
        routes, talk = self._some(self.sides.links, _STANDING), partial(self.wires.talk, patience=2.0)
        found = self._until_all(
            routes, talk, lambda said: said == wanted, f"open connections to be {wanted}", error
        )
        return f"{len(found)} of {len(found)} open connections {wanted}"

    def _measure(
        self,
        routes: Sequence[Route],
        number: Callable[[Route], float],
        bounds: Bounds,
        unit: str,
        error: type[LabError] = FaultHadNoEffect,
    ) -> str:
        """Measure a number on each way until it was within the bounds once. Returns the numbers."""
        least, most = bounds
        wanted = f"{least:g} to {most:g}{unit}"
        found = self._until_all(routes, number, lambda one: least <= one <= most, wanted, error)
        return (
            ", ".join(f"{shown([route])} {one:.1f}{unit}" for route, one in found.items()) or "there are none"
        )


def _counted(found: Mapping[Route, object]) -> str:
    return ", ".join(f"{count} {one}" for one, count in sorted(Counter(map(str, found.values())).items()))


class Partition(NetworkFault, kind="partition"):
    """Groups of nodes do not reach each other."""

    shape = Option(
        "", f"which nodes, by the seed: {', '.join(link_selection.SHAPES)}; without it one against the rest"
    )

    def _choose(self) -> LinkSelection:
        return link_selection.shaped(self.context, self.spec, self.shape) if self.shape else super()._choose()


class Isolate(NetworkFault, kind="isolate"):
    """One node, or each of several, reaches no other node."""

    def _choose(self) -> LinkSelection:
        if len(self.spec.groups) > 1:
            raise BadConfig(f"{self.spec}: isolation has no sides; write @NODE.NODE, not @NODE/NODE")
        alone = [name for group in link_selection.groups_of(self.context, self.spec) for name in group]
        links = [(name, other) for name in alone for other in self.context.names if other != name]
        return link_selection.of(self.context.names, link_selection.both(links), alone)


class OneWay(NetworkFault, kind="one-way"):
    """Data from one group to another is lost, and data the other way arrives."""

    new = Option(0, "1: only new connections fail, and open ones go on", most=1)

    def __init__(self, context: FaultContext, spec: FaultSpec) -> None:
        super().__init__(context, spec)
        self.standing = bool(self.new)
        if self.standing and not by_packets(context.driver):
            raise BadConfig(
                f"{spec}: the {context.driver.name} driver carries links by a program, which cannot drop only the "
                "packets that open a connection; use --driver docker for new=1"
            )

    def _choose(self) -> LinkSelection:
        return link_selection.towards(self.context, self.spec)

    def _effect(self) -> Effect:
        return Effect({"drop": True}, tcp_flags=NEW if self.standing else "")

    def _arrive(
        self, routes: Sequence[Route], bounds: Bounds, error: type[LabError] = FaultHadNoEffect
    ) -> str:
        return self._measure(
            routes, lambda route: 100 * self.wires.arrived(route, _SENT), bounds, " %", error
        )

    def _seen(self) -> str:
        """Check that nothing arrives, or with `new` that new connections fail, and that the other way works."""
        routes = self._some(self.sides.affected, _MOST if self.standing else _MEASURED)
        back = [route[::-1] for route in routes]
        if self.standing:
            cut = f"{shown(self.sides.affected)}: {self._cut()} when dialed"
            return f"{cut}, the other way {self._connect(back)}, {self._talk(ANSWERED)}"
        lost = self._arrive(routes, (0, 0))
        return f"messages arrive: {lost}, the other way {self._arrive(back, _ALL)}"

    def _seen_again(self, routes: Sequence[Route]) -> str:
        if self.standing:
            return super()._seen_again(routes)
        return f"messages arrive: {self._arrive(self._some(routes, _MEASURED), (0, 0))}"

    def prove_healed(self) -> str:
        arrived = self._arrive(self._some(self.sides.affected, _MEASURED), _ALL, NotHealed)
        return f"{super().prove_healed()}, messages arrive: {arrived}"


_ALL: Bounds = (80, 100)
"""Per cent of datagrams that count as all of them, because a busy machine loses some."""


class Reset(NetworkFault, kind="reset"):
    """Connections are reset, and can be made again."""

    needs = "reject"
    again = Option(0, "1: new ones are reset as well, as long as it lasts", most=1)
    standing = True

    def _effect(self) -> Effect:
        if self.again:
            return Effect({"reset": True}, REJECT, OPEN)
        return Effect({"reset": True}, REJECT, OPEN, ends=("in",), once=True)

    def _seen(self) -> str:
        reset = self._talk(RESET)
        return f"{reset}, {f'new ones: {self._cut()}' if self.again else self._connect(self.sides.affected)}"

    def prove_healed(self) -> str:
        try:
            return f"{super().prove_healed()}, {self._talk(ANSWERED, NotHealed)}"
        finally:
            self.wires.end()


class Refuse(NetworkFault, kind="refuse"):
    """New connections are refused, and standing ones go on."""

    needs = "reject"
    cuts = False
    standing = True

    def _effect(self) -> Effect:
        return Effect({"refuse": True}, REJECT, NEW)

    def _seen(self) -> str:
        return f"new connections within {QUICK:g} s: {self._cut((REFUSED,))}, {self._talk(ANSWERED)}"

    def _seen_again(self, routes: Sequence[Route]) -> str:
        return f"new connections: {self._cut((REFUSED,), routes)}"


class _MeasuredFault(NetworkFault):
    """A fault that is proven by a number for each way: it has other bounds while the fault lasts."""

    cuts = False
    unit: ClassVar[str]
    what: ClassVar[str]
    """The numbers, for proofs."""

    @abc.abstractmethod
    def _number(self, route: Route, affected: bool) -> float:
        """Measure one way."""

    @abc.abstractmethod
    def _bounds(self, affected: bool) -> Bounds:
        """The bounds of affected ways, and of others."""

    def _numbers(
        self, routes: Sequence[Route], affected: bool, error: type[LabError] = FaultHadNoEffect
    ) -> str:
        return self._measure(
            routes, lambda route: self._number(route, affected), self._bounds(affected), self.unit, error
        )

    def _seen(self) -> str:
        return self._seen_again(self.sides.affected)

    def _seen_again(self, routes: Sequence[Route]) -> str:
        return f"{self.what}: {self._numbers(self._some(routes, _MEASURED), True)}"

    def _others_work(self) -> str:
        return self._numbers(self._others(_MEASURED), False)

    def prove_healed(self) -> str:
        return f"{self.what}: {self._numbers(self._some(self.sides.affected, _MEASURED), False, NotHealed)}"


_TRIPS = 8


class Latency(_MeasuredFault, kind="latency"):
    """Packets are delayed, each way."""

    needs = "delay"
    ms = Option(100.0, "how much later, each way", " ms", least=2, most=10_000)
    jitter = Option(0.0, "random variation of the delay", " ms", most=10_000)
    unit = " ms"
    what = "round trips"

    def _delay(self) -> tuple[float, float]:
        return self.ms, min(self.jitter, self.ms)

    def _effect(self) -> Effect:
        ms, jitter = self._delay()
        links = {"delay_ms": ms, "jitter_ms": jitter}
        return Effect(links, HOLD, hold={"ms": ms, "jitter_ms": jitter}, ends=("in",))

    def _number(self, route: Route, affected: bool) -> float:
        """The mean of round trips, infinite when one fails. A single quick one shows that there is no delay."""
        dial = self.wires.dial(route, PATIENT + 4 * self.ms / 1000, _TRIPS if affected else 1)
        return dial.seconds * 1000 if dial.ok else float("inf")

    def _bounds(self, affected: bool) -> Bounds:
        ms, jitter = self._delay()
        least = 0.9 * (2 * ms - jitter)
        return (least, 1e9) if affected else (0.0, least / 2)


class Loss(_MeasuredFault, kind="loss"):
    """Some packets are lost, each way."""

    needs = "chance"
    links_cannot = (
        "the program that carries the links forwards the bytes of connections, where no packet can be lost; "
        "use --driver docker"
    )
    percent = Option(30.0, "how many of a hundred, each way", " %", least=1, most=100)
    unit = " %"
    what = "datagrams lost"

    def _effect(self) -> Effect:
        rng = f"--probability {self.percent / 100:.6f}"
        return Effect({}, f"-m statistic --mode random {rng} -j DROP", ends=("in",))

    def _number(self, route: Route, affected: bool) -> float:
        """Send so many datagrams that at least 40 should be lost, so that chance matters little."""
        return 100 * (1 - self.wires.arrived(route, round(min(4000.0, max(400.0, 4000 / self.percent)))))

    def _bounds(self, affected: bool) -> Bounds:
        percent = self.percent
        return (percent / 2, percent + (100 - percent) / 2 + 2) if affected else (0.0, percent / 10)


class Bandwidth(_MeasuredFault, kind="bandwidth"):
    """The bandwidth is limited, each way."""

    needs = "shape"
    kbit = Option(1000, "thousand bits a second, each way of each link", " kbit/s", least=64, most=1_000_000)
    unit = " kbit/s"
    what = "bandwidth"

    def _effect(self) -> Effect:
        kbit = {"kbit": self.kbit}
        return Effect(kbit, HOLD, hold=kbit, ends=("out",))

    def _number(self, route: Route, affected: bool) -> float:
        """Measure with data that takes a second at the requested bandwidth."""
        nbytes = max(32_768, self.kbit * 125)
        kbits = nbytes * 8 / 1000
        dial = self.wires.dial(route, 3 * (PATIENT + 2 * kbits / self.kbit), nbytes=nbytes)
        return kbits / max(dial.seconds, 1e-6) if dial.ok else 0.0

    def _bounds(self, affected: bool) -> Bounds:
        return (1e-9, 1.3 * self.kbit) if affected else (1.6 * self.kbit, float("inf"))
