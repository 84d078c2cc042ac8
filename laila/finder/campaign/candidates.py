"""The faults that a campaign tries: each fault at each point, second faults, and random combinations.

The systematic part follows Filibuster (Meiklejohn and others, SoCC 2021) and lineage-driven fault injection (Alvaro and
others, SIGMOD 2015): only what a successful run relied on can break it. What a run relied on to survive one fault gets
a second one.

Campaigns never lose volumes. The lab cannot know whether a system promises to survive that.

A trial has one fault, or one pair. Several independent faults in one trial would be faster, but one can hide another: a
restart sweeps up the job that a lost reply has stranded. Copies and slower clients save the time instead.

SIGTERM is aimed at the moment at which a node gets work. A plain `restart` comes at the start of its trial, when a
worker may be idle, and so would miss a system that drops its jobs at a shutdown.

A campaign cannot tell a mock from a stateless service, as neither has a volume. It kills both, unless `keep_alive`
names one: losing acknowledged state in a kill is otherwise a bug that it must find.
"""

from __future__ import annotations

import itertools
import math
import random
from collections import Counter, deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

from laila.errors import BadConfig
from laila.finder.campaign import points
from laila.finder.campaign.attempt import Attempt
from laila.finder.campaign.outcome import Aim
from laila.finder.campaign.points import InjectionPoint
from laila.lab import faults
from laila.lab.drivers.base import Driver, unsupported_reason
from laila.lab.drivers.capabilities import AddressChanges, Disks, Pods
from laila.lab.faults.pods.base import PodFault
from laila.lab.faults.schedule import FaultSpec, Schedule, Timing
from laila.lab.remote.protocols.base import REPLY, REQUEST
from laila.system.grouping import grouped

SYSTEMATIC = {
    "drop-reply": 8, "drop-request": 8, "fail-request": 4, "restart": 3, "kill": 2, "new-address": 1, "power-loss": 1,
    "fail-reply": 1, "kill-on-request": 1, "delay-request": 1, "delay-reply": 1, "kill-on-reply": 1, "isolate": 1,
    "pause": 1, "evict": 1, "rollout": 1,
}  # fmt: skip
"""How many faults of each kind are tried in one round. The kinds take turns, so that each comes early."""
RANDOM_ONLY = ("limit-data", "slice", "reset", "latency", "one-way")
DOWN_AT_START = "a dependency that is down at the start"
_SECOND = ("drop-request", "drop-reply", "fail-request", "kill-on-request")
_STOPS = ("kill", "restart", "new-address", "power-loss")
_ON_NODES = (*_STOPS, "isolate", "pause")
_ON_PODS = ("evict", "rollout")
_ON_LINKS = ("reset", "latency", "one-way")
_ON_REQUESTS = ("drop-request", "delay-request", "kill-on-request", "fail-request")
_MOMENT = 0.1
"""The duration in seconds of a fault whose damage is done at its beginning."""
GRACE = "5"
"""Seconds in which a node must exit after SIGTERM."""
_DOWN_FOR = 2.0
_RACE_WINDOW = "700"
"""Milliseconds for which a request is delayed so that another operation overtakes it, but its own does not time out."""
_JUST_IN_TIME = 0.8
"""The fraction of a client's timeout for which a reply is delayed so that the client still acts on it."""
_SECOND_FAULT_MARGIN = 4
"""Seconds that a second fault waits longer than its call took to appear."""
_MAX_VARIANTS = 3
"""The maximum number of first faults behind which a second fault is tried, if its call does not come again."""
_MAX_CAUSES = 8
"""The maximum number of lost messages behind which a call with an id is dropped. Each may need another repair."""
_BY_SIGTERM = " by SIGTERM"
SECOND_FAULT = " as a second fault"


@dataclass(frozen=True, slots=True)
class Candidate:
    """The faults of one turn, what they are called, and the node, link or point at which they are injected.

    In a turn with two request faults, the first one is the one that is meant to hit last, so that it is ready in time.
    """

    turn: tuple[FaultSpec, ...]
    kind: str
    place: str
    aim: Aim = Aim()  # noqa: RUF009  it is frozen

    @property
    def is_race(self) -> bool:
        """Whether the candidate stands for a race experiment, which its harness runs by itself."""
        return not self.turn

    @property
    def location(self) -> str:
        """The candidate's place, and the request within which it is aimed there."""
        return f"{self.place} in {self.aim.within}" if self.aim.within else self.place

    def __str__(self) -> str:
        """Return a name that is the same in every campaign, until the calls of the candidate's request change."""
        return f"{self.kind} at {self.location}" + (f" ({self.aim.version})" if self.aim.version else "")

    def just_in_time(self, timeout: float) -> Candidate:
        """Return this delay, but ending shortly before the client's timeout, which is in milliseconds."""
        (spec,) = self.turn
        options = {**spec.options, "ms": str(max(1, round(timeout * _JUST_IN_TIME)))}
        return replace(self, turn=(replace(spec, options=options),), kind=f"{self.kind} until just in time")


@dataclass(frozen=True, slots=True)
class _Cause:
    """A fault after which a call has appeared, and after how many seconds."""

    fault: Candidate
    seconds: float
    has_ids: bool


def _single(spec: FaultSpec, place: str, remark: str = "") -> Candidate:
    return Candidate((spec,), spec.kind + remark, place)


class Candidates:
    """The faults that are possible on a running system with these points.

    Attributes:
        points: The points, including those that have appeared only after a fault.
        systematic: The single faults to try, in their order.
        left_out: The faults that cannot be tried, each with the reason.
    """

    def __init__(self, driver: Driver, observed: Sequence[InjectionPoint], rng: random.Random) -> None:
        self._driver = driver
        self._topology = driver.topology
        self._rng = rng
        self.points = _interleaved(observed, self._topology.names, rng)
        self._links = {
            point.link: (point.source, point.target)
            for point in observed
            if point.source in self._topology.names
        }
        self.left_out = {f"stopping {name}": "it is in keep_alive" for name in self._topology.keep_alive}
        self._causes: dict[InjectionPoint, list[_Cause]] = {
            point: [] for point in self.points if point.selector
        }
        self._conditional: dict[InjectionPoint, int] = {}
        """The points whose calls come only after a fault, and how many of their causes have been planned for."""
        self._repeatable: dict[str, tuple[FaultSpec, ...]] = {}
        """For the place of a second fault, the first fault behind which its call has come again."""
        self._kinds = [kind for kind in (*SYSTEMATIC, *RANDOM_ONLY) if self._allows(kind)]
        by_kind = {kind: list(self._of_kind(kind)) for kind in self._kinds}
        self._all = [candidate for candidates in by_kind.values() for candidate in candidates]
        unread = {str(point): point for point in observed if point.encrypted}
        for point in unread.values():
            advice = f"give the test certificate and its key in [tls.{point.target}]"
            self.left_out[f"the calls on {point.link}"] = f"its TLS is not read; {advice}"
        self.systematic = [candidate for candidate in self._plan(by_kind) if candidate.place not in unread]

    def _plan(self, by_kind: Mapping[str, Sequence[Candidate]]) -> list[Candidate]:
        """Return the systematic faults in their order, given every fault of each kind."""
        queues = [(SYSTEMATIC[kind], list(by_kind[kind])) for kind in self._kinds if kind in SYSTEMATIC]
        queues.insert(3, (3, list(self._races(by_kind.get("delay-request", ())))))
        queues.insert(4, (2, list(self._terminations())))
        queues.append((1, list(self._down_at_start())))
        return list(_in_rounds(queues))

    def second_faults(self, first: Candidate, attempt: Attempt) -> list[Candidate]:
        """Return the faults for the calls that a trial with one fault has caused: retries, and calls of a new kind."""
        if len(first.turn) > 1:
            return []
        began = attempt.result.started + min(
            (fault["from"] for fault in attempt.result.faults), default=math.inf
        )
        calls = [
            call for call in attempt.calls if call.source in self._topology.names and call.start >= began
        ]
        for point in points.discover(self.points, calls):
            self.points.append(point)
            self._causes[point] = []
            self._conditional[point] = 0
        for point, causes in self._causes.items():
            if selected := [call for call in calls if point.selects(call)]:
                causes.append(_Cause(first, selected[-1].start - began, any(call.ids for call in selected)))
        retry = self._on_retry(first, attempt)
        return [*filter(None, [retry]), *self._behind_new_causes()]

    def after_miss(self, missed: Candidate) -> list[Candidate]:
        """Return second faults for a call that does not come by itself: a timeout may have caused the observed one."""
        for point in self._causes:
            if str(point) == missed.place and len(missed.turn) == 1 and missed.kind == "drop-request":
                self._conditional.setdefault(point, 0)
        return list(self._behind_new_causes())

    def _behind_new_causes(self) -> Iterator[Candidate]:
        """Yield every kind of second fault behind the first cause of a call, and a drop behind some others."""
        for point, planned in self._conditional.items():
            causes = self._causes[point]
            if causes and not planned:
                yield from self._after(point, causes[0])
            drops = [cause for cause in causes[1:] if cause.has_ids and cause.fault.kind in _SECOND[:2]]
            for cause in drops[: _MAX_CAUSES - 1]:
                if cause in causes[planned:] and (drop := next(self._after(point, cause), None)):
                    yield replace(drop, place=f"{point} behind {cause.fault}")
            self._conditional[point] = len(causes)

    def variants(self, planned: Candidate) -> list[Candidate]:
        """Return the ways to try a candidate until one hits. A second fault has several, behind different first faults.

        A call that appears in a short trial may be the late effect of the trial before it, such as a sweep. So the
        planned first fault is followed by those that were waited for longest, unless one is known to cause the call.
        """
        others = [
            candidate
            for point in self._conditional
            if str(point) == planned.place
            for cause in sorted(self._causes[point], key=lambda cause: -cause.seconds)
            for candidate in self._after(point, cause)
            if candidate.kind == planned.kind and candidate.turn[1:] != planned.turn[1:]
        ]
        known = self._repeatable.get(planned.place)
        variants = sorted([planned, *others], key=lambda variant: variant.turn[1:] != known)
        return variants[:_MAX_VARIANTS]

    def note_hit(self, variant: Candidate) -> None:
        """Remember the first fault behind which a second one has hit."""
        if variant.kind.endswith(SECOND_FAULT):
            self._repeatable[variant.place] = variant.turn[1:]

    def _on_retry(self, first: Candidate, attempt: Attempt) -> Candidate | None:
        (spec,) = first.turn
        point = next((point for point in self.points if str(point) == first.place), None)
        if point is None or not point.distinct or "count" in spec.options or spec.kind not in _SECOND[:3]:
            return None
        copies = Counter(call.digest for call in attempt.calls if point.selects(call))
        if not any(copies[call.digest] > 1 for call in attempt.calls if call.hit):
            return None
        twice = replace(spec, options={**spec.options, "count": "2"})
        return replace(first, turn=(twice,), kind=f"{spec.kind} with its retry")

    def _second_kinds(self, point: InjectionPoint) -> Sequence[str]:
        return _SECOND

    def _after(self, point: InjectionPoint, cause: _Cause) -> Iterator[Candidate]:
        (first,) = cause.fault.turn
        timeout = math.ceil(cause.seconds) + _SECOND_FAULT_MARGIN
        if first.kind.startswith("kill-on-"):  # its node must be back before the second fault ends
            first = replace(first, timing=replace(first.timing, lasts=_MOMENT))
        kinds = self._second_kinds(point)
        specs = [spec for kind in kinds if kind in self._kinds and (spec := self._at(point, kind))]
        variants = [(spec, "") for spec in specs]
        if "restart" in self._kinds:
            kills = [spec for spec in specs if spec.kind == "kill-on-request"]
            variants += [
                (replace(kill, options={**kill.options, "grace": GRACE}), _BY_SIGTERM) for kill in kills
            ]
        for spec, remark in variants:
            turn = replace(spec, timing=Timing(timeout=timeout)), first
            yield Candidate(turn, spec.kind + remark + SECOND_FAULT, str(point), Aim(cause.fault.aim.tests))

    def random_turns(self) -> Iterator[Candidate]:
        """Yield single faults and pairs, at random moments."""
        companions = [
            candidate
            for candidate in self._all
            if candidate.kind in ("drop-request", "drop-reply", "delay-reply")
        ]
        while self._all:
            first = self._rng.choice(self._all)
            others = [candidate for candidate in companions if candidate.place != first.place]
            paired = others and first.kind.startswith(("drop-", "delay-")) and self._rng.random() < 0.5
            chosen = (first, self._rng.choice(others)) if paired else (first,)
            yield replace(first, turn=tuple(self._varied(candidate.turn[0]) for candidate in chosen))

    def aim_at(self, test: str) -> Aim:
        """Return the aim for a schedule that was saved with this test, which may no longer exist."""
        return Aim()

    def require_allowed(self, schedule: Schedule) -> None:
        """Raise BadConfig if the topology has ruled out a fault since this schedule was saved."""
        for spec in (spec for turn in schedule for spec in turn):
            if (
                set(victims(spec)) & set(self._topology.keep_alive)
                or spec.kind in self._topology.excluded_faults
            ):
                raise BadConfig("the topology excludes it")
            if self._driver.borrowed and (reason := self._opt_in_reason(spec)):
                raise BadConfig(reason)

    def _opt_in_reason(self, spec: FaultSpec) -> str:
        kind = faults.fault_class(spec)
        return kind.opt_in_reason(self._driver) if issubclass(kind, PodFault) else ""

    def _varied(self, spec: FaultSpec) -> FaultSpec:
        rng = self._rng
        if spec.kind in (*_ON_NODES, *_ON_PODS, *_ON_LINKS):
            return replace(spec, timing=Timing(lasts=rng.choice((0.5, 2.0, self._topology.durations[1]))))
        numbers = {"nth": rng.choice((1, 2, 3, 5)), "count": rng.randint(1, 3) if "drop" in spec.kind else 1}
        options = {name: value for name, value in spec.options.items() if name not in numbers}
        options |= {name: str(number) for name, number in numbers.items() if number > 1}
        return replace(spec, options=options)

    def _allows(self, kind: str) -> bool:
        if kind in _ON_PODS and unsupported_reason(self._driver, Pods):
            return False  # not a gap in the coverage
        if kind == "new-address" and not unsupported_reason(self._driver, Pods):
            return False  # an eviction gives a pod a new address
        excluded = self._topology.excluded_faults
        if kind in excluded:
            self.left_out[kind] = excluded[kind] or "the topology excludes it"
        elif reason := self._opt_in_reason(FaultSpec(kind)) or faults.KINDS[kind].unsupported_reason(
            self._driver, FaultSpec(kind)
        ):
            self.left_out[kind] = reason
        return kind not in self.left_out

    def _of_kind(self, kind: str) -> Iterator[Candidate]:
        if kind in _ON_NODES:
            lasts = _MOMENT if kind in _STOPS else self._topology.durations[0]
            options = {"grace": GRACE} if kind == "restart" else {}
            for group in self._groups(kind):
                yield _single(FaultSpec(kind, options, (group,), Timing(lasts=lasts)), " and ".join(group))
        elif kind in _ON_PODS:
            places: dict[str, list[str]] = {}
            for node in self._topology.nodes:
                places.setdefault(node.workload if kind == "rollout" else node.name, []).append(node.name)
            for place, nodes in places.items():
                if not set(nodes) & set(self._topology.keep_alive):
                    yield _single(FaultSpec(kind, {}, (tuple(nodes),), Timing(lasts=_MOMENT)), place)
        elif kind in _ON_LINKS:
            for place, (source, target) in self._links.items():
                yield _single(FaultSpec(kind, {}, ((source,), (target,))), place)
        else:
            yield from (_single(spec, str(point)) for point in self.points if (spec := self._at(point, kind)))

    def _races(self, delays: Iterable[Candidate]) -> Iterator[Candidate]:
        for candidate in delays:
            (spec,) = candidate.turn
            if candidate.place.partition(" ")[0] in self._links:
                yield _single(
                    replace(spec, options={**spec.options, "ms": _RACE_WINDOW}),
                    candidate.place,
                    " for a moment",
                )

    def _terminations(self) -> Iterator[Candidate]:
        """Send each client SIGTERM as it gets work, or in the middle of some. A `restart` may find it idle."""
        if not {"restart", "kill-on-reply", "kill-on-request"} <= set(self._kinds):
            return
        for node in filter(self._can_stop, self._topology.names):
            own = sorted((point for point in self.points if point.source == node), key=_work_first)
            if fetches := [point for point in own if point.polls or point.pushed]:
                for point in fetches:
                    spec = point.fault("kill-on-reply", node=node, grace=GRACE, empty="0")
                    yield _single(spec, str(point), _BY_SIGTERM)
            elif own:
                yield _single(
                    own[0].fault("kill-on-request", node=node, grace=GRACE), str(own[0]), _BY_SIGTERM
                )

    def _down_at_start(self) -> Iterator[Candidate]:
        for place, (source, target) in self._links.items():
            if {"kill", "restart"} <= set(self._kinds) and self._can_stop(source) and self._can_stop(target):
                down = FaultSpec("kill", {}, ((target,),), Timing(lasts=_DOWN_FOR))
                yield Candidate(
                    (down, FaultSpec("restart", {"grace": GRACE}, ((source,),))), DOWN_AT_START, place
                )

    def _groups(self, kind: str) -> list[tuple[str, ...]]:
        """Return the groups of nodes to try. Replicas hide a missing fsync unless they all lose power together."""
        names = self._rng.sample(self._topology.names, len(self._topology.names))
        if kind in _STOPS:
            names = list(filter(self._can_stop, names))
        if kind == "new-address":
            dialed = {target for _, target in self._links.values()}
            names = [name for name in names if name in dialed and self._can_move(name)]
        if kind != "power-loss":
            return [(name,) for name in names]
        storage = self._driver.require(Disks).storage
        groups: list[tuple[str, ...]] = [
            (name,) for name in names if any(directory.disk for directory in storage([name]))
        ]
        directories = storage(names)
        together = tuple(sorted({directory.node for directory in directories if directory.disk}))
        for directory in directories:
            if not directory.disk and directory.path != "/":
                self.left_out[f"power-loss of {directory.path} of {directory.node}"] = f"it {directory.why}"
        return [together, *groups] if len(together) > 1 else groups

    def _at(self, point: InjectionPoint, kind: str) -> FaultSpec | None:
        """Return the fault of a kind at a point, if it makes sense there."""
        side = REQUEST if kind in _ON_REQUESTS else REPLY
        if point.pushed if side == REQUEST else not point.answered:
            return None
        # A workload's own client takes an error for a refusal, and nothing is learned about the system.
        if kind.startswith("fail-") and (
            side not in point.failable or point.source not in self._topology.names
        ):
            return None
        # A client dies with its work half done, and a server with its work unacknowledged.
        if kind == "kill-on-request":
            return point.fault(kind, node=point.source) if self._can_stop(point.source) else None
        if kind == "kill-on-reply" and not self._can_stop(point.target):
            return None
        if kind in ("drop-reply", "kill-on-reply") and point.polls:
            return point.fault(kind, empty="0")
        if kind == "drop-request" and point.repeated:  # perhaps only the last one of an operation matters
            return point.fault(kind, count="3")
        return point.fault(kind, bytes="3") if kind == "slice" else point.fault(kind)

    def _can_stop(self, name: str) -> bool:
        topology = self._topology
        return (
            name in topology.names
            and name not in topology.keep_alive
            and "kill" not in topology.excluded_faults
        )

    def _can_move(self, name: str) -> bool:
        if reason := self._driver.require(AddressChanges).obstacle(name):
            self.left_out[f"new-address of {name}"] = reason
        return not reason


def victims(spec: FaultSpec) -> tuple[str, ...]:
    """Return the nodes that a fault stops."""
    if not faults.fault_class(spec).kills_clients:
        return ()
    return (spec.options["node"],) if "node" in spec.options else tuple(itertools.chain(*spec.groups[-1:]))


def stops_a_node(schedule: Schedule) -> bool:
    return any(victims(spec) for turn in schedule for spec in turn)


def _work_first(point: InjectionPoint) -> tuple[bool, str]:
    """Sort work before housekeeping, in the same way in every campaign, so that the next one can continue."""
    return not point.is_work, str(point)


def _interleaved(
    observed: Sequence[InjectionPoint], nodes: Sequence[str], rng: random.Random
) -> list[InjectionPoint]:
    """Shuffle the points, and let the links take turns. Housekeeping comes later, and the workload's own calls last."""
    links = grouped((point.link, point) for point in rng.sample(observed, len(observed)))
    mixed = [point for row in itertools.zip_longest(*links.values()) for point in row if point is not None]
    return sorted(mixed, key=lambda point: (point.source not in nodes, not point.is_work))


def _in_rounds(kinds: Sequence[tuple[int, list[Candidate]]]) -> Iterator[Candidate]:
    """Take each kind's share in turn."""
    queues = [(share, deque(candidates)) for share, candidates in kinds]
    while any(queue for _, queue in queues):
        for share, queue in queues:
            yield from (queue.popleft() for _ in range(min(share, len(queue))))
