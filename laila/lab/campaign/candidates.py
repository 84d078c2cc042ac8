"""The faults that a campaign tries: first each fault at each point in turn, then random combinations.

The systematic part follows Filibuster (Meiklejohn and others, SoCC 2021) and lineage-driven fault injection (Alvaro and
others, SIGMOD 2015): only what a successful run relied on can break it. Cheap faults come first.
"""

from __future__ import annotations

import itertools
import random
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace

from laila.errors import BadConfig
from laila.lab import faults
from laila.lab.campaign.points import InjectionPoint
from laila.lab.drivers.base import Driver, unsupported_reason
from laila.lab.drivers.capabilities import Disks, Pods
from laila.lab.faults.pods.base import PodFault
from laila.lab.faults.schedule import FaultSpec, Schedule, Timing

SYSTEMATIC = (
    "drop-request", "drop-reply", "kill", "power-loss", "kill-on-request", "delay-reply", "isolate", "pause",
    "kill-on-reply", "delay-request", "evict", "rollout",
)  # fmt: skip
RANDOM_ONLY = ("limit-data", "slice", "reset", "latency", "one-way")
_ON_NODES = ("kill", "power-loss", "isolate", "pause")
_ON_PODS = ("evict", "rollout")
_ON_LINKS = ("reset", "latency", "one-way")
_NEED_NO_REPLY = ("drop-request", "delay-request", "kill-on-request")
_MOMENT = 0.1
"""The duration in seconds of a fault whose damage is done at its beginning."""
_JUST_IN_TIME = 0.8
"""The fraction of a client's timeout for which a reply is delayed so that the client still acts on it."""


@dataclass(frozen=True, slots=True)
class Candidate:
    """A fault, and the node, link or point at which it is injected."""

    spec: FaultSpec
    place: str

    def just_in_time(self, timeout: float) -> Candidate:
        """Return this delay, but ending shortly before the client's timeout, which is in milliseconds."""
        options = {**self.spec.options, "ms": str(max(1, round(timeout * _JUST_IN_TIME)))}
        return replace(self, spec=replace(self.spec, options=options))


class Candidates:
    """The faults that are possible on a running system with these points.

    Attributes:
        systematic: The faults to try in turn.
        left_out: The faults that cannot be tried, each with the reason.
    """

    def __init__(self, driver: Driver, points: Sequence[InjectionPoint], rng: random.Random) -> None:
        self._driver, self._topology, self._rng = driver, driver.topology, rng
        self._points = _interleaved(points, rng)
        self.left_out = {f"killing {name}": "it is in keep_alive" for name in self._topology.keep_alive}
        by_kind = {
            kind: list(self._of_kind(kind)) for kind in (*SYSTEMATIC, *RANDOM_ONLY) if self._allows(kind)
        }
        self.systematic = [one for kind in SYSTEMATIC for one in by_kind.get(kind, ())]
        self._all = [one for candidates in by_kind.values() for one in candidates]

    def random_turns(self) -> Iterator[tuple[Candidate, ...]]:
        """Yield single faults and pairs, at random moments. A pair can hit the code that handles its first fault."""
        companions = [
            one for one in self._all if one.spec.kind in ("drop-request", "drop-reply", "delay-reply")
        ]
        while self._all:
            first = self._varied(self._rng.choice(self._all))
            others = [one for one in companions if one.place != first.place]
            paired = others and first.spec.kind.startswith(("drop-", "delay-")) and self._rng.random() < 0.5
            yield (first, self._varied(self._rng.choice(others))) if paired else (first,)

    def require_allowed(self, schedule: Schedule) -> None:
        """Raise BadConfig if the topology has ruled out a fault since this schedule was saved."""
        for spec in (spec for turn in schedule for spec in turn):
            victims = [spec.options["node"]] if "node" in spec.options else itertools.chain(*spec.groups[-1:])
            spared = faults.fault_class(spec).kills_clients and set(victims) & set(self._topology.keep_alive)
            if spared or spec.kind in self._topology.excluded_faults:
                raise BadConfig("the topology excludes it")
            if self._driver.borrowed and (reason := self._opt_in_reason(spec)):
                raise BadConfig(reason)

    def _opt_in_reason(self, spec: FaultSpec) -> str:
        kind = faults.fault_class(spec)
        return kind.opt_in_reason(self._driver) if issubclass(kind, PodFault) else ""

    def _varied(self, candidate: Candidate) -> Candidate:
        spec, rng = candidate.spec, self._rng
        if spec.kind in (*_ON_NODES, *_ON_PODS, *_ON_LINKS):
            lasts = rng.choice((0.5, 2.0, self._topology.durations[1]))
            return replace(candidate, spec=replace(spec, timing=Timing(lasts=lasts)))
        numbers = {"nth": rng.choice((1, 2, 3, 5)), "count": rng.randint(1, 3) if "drop" in spec.kind else 1}
        options = {name: value for name, value in spec.options.items() if name not in numbers}
        options |= {name: str(number) for name, number in numbers.items() if number > 1}
        return replace(candidate, spec=replace(spec, options=options))

    def _allows(self, kind: str) -> bool:
        if kind in _ON_PODS and unsupported_reason(self._driver, Pods):
            return False  # not a gap in the coverage
        if kind in self._topology.excluded_faults:
            self.left_out[kind] = self._topology.excluded_faults[kind] or "the topology excludes it"
        elif reason := self._opt_in_reason(FaultSpec(kind)) or faults.KINDS[kind].unsupported_reason(
            self._driver, FaultSpec(kind)
        ):
            self.left_out[kind] = reason
        return kind not in self.left_out

    def _of_kind(self, kind: str) -> Iterator[Candidate]:
        names = self._topology.names
        if kind in _ON_NODES:
            lasts = _MOMENT if kind in ("kill", "power-loss") else self._topology.durations[0]
            for group in self._groups(kind):
                yield Candidate(FaultSpec(kind, {}, (group,), Timing(lasts=lasts)), " and ".join(group))
        elif kind in _ON_PODS:
            places: dict[str, list[str]] = {}
            for node in self._topology.nodes:
                places.setdefault(node.workload if kind == "rollout" else node.name, []).append(node.name)
            for place, nodes in places.items():
                if not set(nodes) & set(self._topology.keep_alive):
                    yield Candidate(FaultSpec(kind, {}, (tuple(nodes),), Timing(lasts=_MOMENT)), place)
        elif kind in _ON_LINKS:
            links = {one.link: (one.source, one.target) for one in self._points if one.source in names}
            for place, (source, target) in links.items():
                yield Candidate(FaultSpec(kind, {}, ((source,), (target,))), place)
        else:
            for point in self._points:
                if (point.answered or kind in _NEED_NO_REPLY) and (spec := self._at(point, kind)):
                    yield Candidate(spec, str(point))

    def _groups(self, kind: str) -> list[tuple[str, ...]]:
        """Return the groups of nodes to try. Replicas hide a missing fsync unless they all lose power together."""
        names = self._rng.sample(self._topology.names, len(self._topology.names))
        if kind in ("kill", "power-loss"):
            names = list(filter(self._can_kill, names))
        if kind != "power-loss":
            return [(name,) for name in names]
        storage = self._driver.require(Disks).storage
        groups: list[tuple[str, ...]] = [
            (name,) for name in names if any(one.disk for one in storage([name]))
        ]
        directories = storage(names)
        together = tuple(sorted({one.node for one in directories if one.disk}))
        for one in directories:
            if not one.disk and one.path != "/":
                self.left_out[f"power-loss of {one.path} of {one.node}"] = f"it {one.why}"
        return [together, *groups] if len(together) > 1 else groups

    def _at(self, point: InjectionPoint, kind: str) -> FaultSpec | None:
        """A client dies with its work half done, and a server with its work unacknowledged."""
        if kind == "kill-on-request":
            return point.fault(kind, node=point.source) if self._can_kill(point.source) else None
        if kind == "kill-on-reply" and not self._can_kill(point.target):
            return None
        if kind == "drop-request" and point.repeated:  # perhaps only the last one of an operation matters
            return point.fault(kind, count="3")
        return point.fault(kind, bytes="3") if kind == "slice" else point.fault(kind)

    def _can_kill(self, name: str) -> bool:
        topology = self._topology
        return (
            name in topology.names
            and name not in topology.keep_alive
            and "kill" not in topology.excluded_faults
        )


def _interleaved(points: Sequence[InjectionPoint], rng: random.Random) -> list[InjectionPoint]:
    """Shuffle the points, so that short campaigns differ, and let the links take turns."""
    links: dict[str, list[InjectionPoint]] = {}
    for point in rng.sample(points, len(points)):
        links.setdefault(point.link, []).append(point)
    return [point for row in itertools.zip_longest(*links.values()) for point in row if point is not None]
