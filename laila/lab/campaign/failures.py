"""The trials that have failed in a campaign, grouped by their cause."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from fnmatch import fnmatchcase

from laila.errors import BadConfig
from laila.lab.campaign import wording
from laila.lab.campaign.attempt import RECOVERY, Attempt
from laila.lab.campaign.candidates import victims
from laila.lab.campaign.outcome import Anomaly
from laila.lab.drivers.compose import file as compose_file
from laila.lab.faults.schedule import Schedule, format_schedule
from laila.lab.topology import ComposeSpec, Topology


@dataclass(eq=False)
class Failure:
    """Trials that have violated the same rule with a fault at the same place, or that have lost the same write.

    Attributes:
        place: The point, or the node that was stopped. Replicas count as one node.
        attempt: The first such trial; after shrinking, the smallest.
        earlier: The turns that the nodes of the first trial had survived.
        accepted: The user's reason for accepting it; empty if it fails the campaign.
        schedules: The schedules of all its trials.
        replays: For each replay of the smallest schedule, whether it has failed.
        remarks: What else the campaign has noticed about it.
        circumstance: What the lab did to a system that has failed without a scheduled fault.
        found_after: The seconds that the campaign had run.
        anomaly: What the trials of a command have shown. If that has a doubt, this is only a suspicion.
        identities: Those of all anomalies that its trials have proven.
    """

    rule: str
    place: str
    attempt: Attempt
    earlier: Schedule = ()
    accepted: str = ""
    schedules: list[str] = field(default_factory=list)
    replays: list[bool] = field(default_factory=list)
    remarks: list[str] = field(default_factory=list)
    circumstance: str = ""
    found_after: float = 0.0
    anomaly: Anomaly | None = None
    identities: set[tuple[str, str]] = field(default_factory=set)

    @property
    def reliability(self) -> float:
        """The fraction of its replays that have failed."""
        return sum(self.replays) / len(self.replays) if self.replays else 0.0

    @property
    def headline(self) -> str:
        """What has happened, in an English sentence."""
        if self.anomaly:
            return self.anomaly.title
        if self.circumstance:
            return f"{self.rule} is violated {self.circumstance}"
        what = "the system does not recover" if self.rule == RECOVERY else f"{self.rule} is violated"
        cause = wording.describe(self.attempt.schedule, self.attempt.calls)
        return f"{what} after {cause}" if cause else f"{what} without any fault"

    @property
    def descriptions(self) -> list[str]:
        """The texts that the pattern of a known failure may match a part of."""
        technical = f"{format_schedule(self.attempt.schedule)} violates {self.rule}"
        return [self.headline, technical, *([self.anomaly.subject] if self.anomaly else [])]


class Failures:
    """Collects failed trials. Those that match the `known_failures` of the topology are accepted."""

    def __init__(self, topology: Topology) -> None:
        self._known = topology.known_failures
        self._owners = _owners(topology)
        self._by_cause: dict[tuple[str, str, str], Failure] = {}
        self._matched: set[str] = set()
        self._suspected: dict[tuple[str, str], Failure] = {}
        self._proven: set[tuple[str, str]] = set()
        self.not_masked: dict[str, None] = {}
        """The schedules that have reached a command as an error, and done nothing worse."""

    def add(self, attempt: Attempt, earlier: Schedule = ()) -> list[Failure]:
        """Note each rule that a trial has violated. Return the failures that are new."""
        self._add_outcome(attempt)
        if RECOVERY in attempt.violated:  # a system that is down violates its rules too
            found = [Failure(RECOVERY, _place(attempt, RECOVERY, self._owners), attempt, earlier)]
        elif proven := attempt.outcome.proven:
            rule = next(rule for rule in attempt.violated if rule.endswith(proven[0].rule))
            found = [Failure(rule, " in ".join(self._identity(proven[0])), attempt, anomaly=proven[0])]
        else:
            found = [
                Failure(rule, _place(attempt, rule, self._owners), attempt, earlier)
                for rule in attempt.violated
            ]
        new = []
        for failure in found:
            self._accept_if_known(failure)
            if failure.anomaly:
                failure.identities = {self._identity(anomaly) for anomaly in attempt.outcome.proven}
            same = (
                one
                for one in self
                if one.accepted == failure.accepted and one.identities & failure.identities
            )
            key = failure.rule, failure.place, failure.accepted
            first = next(same, None) or self._by_cause.setdefault(key, failure)
            first.schedules.append(format_schedule(attempt.schedule))
            if first is failure:
                new.append(failure)
            elif _is_left_to_chance(first.attempt) and not _is_left_to_chance(attempt):
                first.attempt, first.anomaly, first.rule = attempt, failure.anomaly, failure.rule
                first.schedules.insert(0, first.schedules.pop())
        return new

    def _identity(self, anomaly: Anomaly) -> tuple[str, str]:
        """Return an identity that is the same for all replicas at either end of `CALL@SOURCE/TARGET`."""
        subject, request = anomaly.identity
        call, at, link = subject.rpartition("@")
        return call + at + "/".join(self._owners.get(node, node) for node in link.split("/")), request

    def _accept_if_known(self, failure: Failure) -> None:
        texts = failure.descriptions
        patterns = [one for one in self._known if any(fnmatchcase(text, f"*{one}*") for text in texts)]
        self._matched.update(patterns)
        failure.accepted = self._known[patterns[0]] if patterns else ""

    def _add_outcome(self, attempt: Attempt) -> None:
        outcome, schedule = attempt.outcome, format_schedule(attempt.schedule)
        self._proven.update(self._identity(anomaly) for anomaly in outcome.proven)
        if attempt.violated or attempt.error:
            return
        if suspicion := outcome.suspicion:
            failure = Failure("", suspicion.subject, attempt, anomaly=suspicion)
            self._accept_if_known(failure)
            self._suspected.setdefault(self._identity(suspicion), failure).schedules.append(schedule)
        elif not outcome.is_masked:
            self.not_masked[schedule] = None

    @property
    def suspicions(self) -> list[Failure]:
        """One for each write that no trial has proven to be lost or repeated."""
        return [failure for identity, failure in self._suspected.items() if identity not in self._proven]

    def doubt_unrepeated(self) -> None:
        """Turn a failure that may have been chance into a suspicion, if several replays have all passed."""
        for key, failure in list(self._by_cause.items()):
            anomaly = failure.anomaly
            if anomaly and anomaly.needs_replay and len(failure.replays) > 2 and not any(failure.replays):
                failure.rule, failure.anomaly = "", replace(anomaly, doubt="no replay has shown it again")
                self._proven.discard(self._identity(anomaly))
                self._suspected[self._identity(anomaly)] = self._by_cause.pop(key)

    def merge(self) -> None:
        """Join the failures that have shrunk to the same schedule."""
        firsts: dict[tuple[str, str, str], Failure] = {}
        for key, failure in list(self._by_cause.items()):
            cause = format_schedule(failure.attempt.schedule), failure.headline, failure.accepted
            if (first := firsts.setdefault(cause, failure)) is not failure:
                first.schedules += self._by_cause.pop(key).schedules

    def __iter__(self) -> Iterator[Failure]:
        """Iterate with those first that replay best, then in the order of discovery, and the accepted ones last."""
        return iter(
            sorted(
                self._by_cause.values(), key=lambda failure: (bool(failure.accepted), -failure.reliability)
            )
        )

    @property
    def unexpected(self) -> list[Failure]:
        return [failure for failure in self if not failure.accepted]

    @property
    def unmatched(self) -> list[str]:
        """The patterns of known failures that have not occurred."""
        return [pattern for pattern in self._known if pattern not in self._matched]


def _is_left_to_chance(attempt: Attempt) -> bool:
    """Whether two requests have overlapped without a hold, which would have made that repeatable."""
    specs = (spec for turn in attempt.schedule for spec in turn)
    return any(spec.kind == "duplicate" and not spec.options.keys() & {"hold", "order"} for spec in specs)


def _owners(topology: Topology) -> dict[str, str]:
    """Map each node to a name that it shares with its replicas."""
    source = topology.source
    services = {}
    if isinstance(source, ComposeSpec) and source.files:
        with contextlib.suppress(BadConfig):  # it may require variables that only the driver sets
            services = compose_file.read(source.files, source.profiles)["services"]
    owners = {}
    for node in topology.nodes:
        if node.workload:
            owners[node.name] = f"{node.workload}/{node.container}"
        else:
            service = node.service or node.name
            owners[node.name] = services.get(service, {}).get(compose_file.REPLICA_OF, service)
    return owners


def _place(attempt: Attempt, rule: str, owners: Mapping[str, str]) -> str:
    def named(nodes: Iterable[str]) -> list[str]:
        return sorted(owners.get(node, node) for node in nodes)

    if not attempt.schedule:
        return ""
    turn = attempt.schedule[-1]
    if len(turn) == 1 and (stopped := victims(turn[0])):
        kind = "kill" if turn[0].kind.startswith("kill-on-") else turn[0].kind
        return f"{kind} of {' and '.join(named(stopped))}"
    link = "→".join(".".join(named(group)) for group in turn[0].groups)
    if rule == RECOVERY:  # a client that does not reconnect fails at every point of its link
        return link
    selector = [
        turn[0].options.get(name, "") for name in ("call", "after", "match", "position", "size", "port")
    ]
    return " ".join(filter(None, (link, *selector)))
