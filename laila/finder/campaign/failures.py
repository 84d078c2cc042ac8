"""The trials that have failed in a campaign, grouped by their cause."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from fnmatch import fnmatchcase

from laila.errors import BadConfig
from laila.finder.campaign import wording
from laila.finder.campaign.attempt import RECOVERY, Attempt, command_rule
from laila.finder.campaign.candidates import victims
from laila.finder.effects.findings import UNREPEATED, Finding, Key
from laila.lab.drivers.compose import file as compose_file
from laila.lab.faults.schedule import Schedule, format_schedule
from laila.lab.report.finding import ReportedFinding, Status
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
        finding: The finding in the trials of a command. If that has a doubt, this is only a suspicion.
        keys: The keys of all findings that its trials have proven.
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
    finding: Finding | None = None
    keys: set[Key] = field(default_factory=set)

    @property
    def reliability(self) -> float:
        """The fraction of its replays that have failed."""
        return sum(self.replays) / len(self.replays) if self.replays else 0.0

    @property
    def headline(self) -> str:
        """What has happened, in an English sentence."""
        if self.finding:
            return self.finding.title
        if self.circumstance:
            return f"{self.rule} is violated {self.circumstance}"
        what = "the system does not recover" if self.rule == RECOVERY else f"{self.rule} is violated"
        cause = wording.describe(self.attempt.schedule, self.attempt.calls)
        return f"{what} after {cause}" if cause else f"{what} without any fault"

    def is_shown_by(self, attempt: Attempt) -> bool:
        """Whether a replay has failed in the same way."""
        if self.finding is None:
            return self.rule in attempt.violated
        return any(finding.key[:3] == self.finding.key[:3] for finding in attempt.outcome.proven)


class Failures:
    """Collects failed trials. Those that match a pattern in `known` are accepted, for the reason that it gives.

    With `only_damage`, a violation that damages no data is a warning, and does not fail the campaign.

    Attributes:
        races: The violations and the suspicions of race experiments.
        not_masked: The schedules that have reached a command as an error, and done nothing worse.
    """

    def __init__(
        self, known: Mapping[str, str], topology: Topology | None = None, *, only_damage: bool = False
    ) -> None:
        self._only_damage = only_damage
        self._known = known
        self._owners = services_of(topology) if topology else {}
        self._by_cause: dict[tuple[str, str, str], Failure] = {}
        self._matched: set[str] = set()
        self._suspected: dict[Key, Failure] = {}
        self._proven: set[Key] = set()
        self.races: list[ReportedFinding] = []
        self.not_masked: dict[str, None] = {}

    def add(self, attempt: Attempt, earlier: Schedule = ()) -> list[Failure]:
        """Note each rule that a trial has violated. Return the failures that are new."""
        self._add_suspicions(attempt)
        new = []
        for failure in self._failures_of(attempt, earlier):
            technical = f"{format_schedule(attempt.schedule)} violates {failure.rule}"
            failure.accepted = self.acceptance(failure.finding, failure.headline, technical)
            same = (
                other for other in self if other.accepted == failure.accepted and other.keys & failure.keys
            )
            cause = failure.rule, failure.place, failure.accepted
            first = next(same, None) or self._by_cause.setdefault(cause, failure)
            first.schedules.append(format_schedule(attempt.schedule))
            if first is failure:
                new.append(failure)
            elif failure.finding and attempt.result.started < first.attempt.result.started:
                # It has waited for a late write meanwhile, and has its replays already.
                first.attempt = attempt
                first.finding = failure.finding
                first.schedules.insert(0, first.schedules.pop())
        return new

    def _failures_of(self, attempt: Attempt, earlier: Schedule) -> Iterator[Failure]:
        """Yield one failure for each violated rule.

        If the system is down, yield only that, since it explains the rest.
        """
        for rule in [RECOVERY] if RECOVERY in attempt.violated else attempt.violated:
            if findings := [finding for finding in attempt.outcome.proven if command_rule(finding) == rule]:
                keys = list(map(self._identity, findings))
                yield Failure(rule, str(keys[0]), attempt, finding=findings[0], keys=set(keys))
            else:
                yield Failure(rule, _place(attempt, rule, self._owners), attempt, earlier)

    def _identity(self, finding: Finding) -> Key:
        """Return a key that is the same for all replicas of a node."""
        return finding.key._replace(node=self._owners.get(finding.key.node, finding.key.node))

    def acceptance(self, finding: Finding | None, *texts: str) -> str:
        """Return the user's reason for accepting a failure: by its whole key, or by a part of one of these texts."""
        patterns = [
            pattern
            for pattern in self._known
            if (finding and finding.is_accepted_by(pattern))
            or any(fnmatchcase(text, f"*{pattern}*") for text in texts)
        ]
        self._matched.update(patterns)
        return self._known[patterns[0]] if patterns else ""

    def status(self, finding: Finding | None, accepted: str) -> Status:
        """Return what a failure means for the verdict. `finding` is None for a rule that a workload has violated."""
        if accepted:
            return Status.KNOWN
        if finding and finding.doubt:
            return Status.SUSPICION
        if finding and self._only_damage and not finding.damages_data:
            return Status.WARNING
        return Status.FOUND

    def _add_suspicions(self, attempt: Attempt) -> None:
        outcome = attempt.outcome
        schedule = format_schedule(attempt.schedule)
        self._proven.update(map(self._identity, outcome.proven))
        for finding in [] if RECOVERY in attempt.violated else outcome.suspicions:
            accepted = self.acceptance(finding, finding.title)
            failure = Failure("", str(finding.key), attempt, accepted=accepted, finding=finding)
            self._suspected.setdefault(self._identity(finding), failure).schedules.append(schedule)
        if not (outcome.is_masked or outcome.findings or attempt.violated or attempt.error):
            self.not_masked[schedule] = None

    @property
    def suspicions(self) -> list[Failure]:
        """One failure for each finding that no trial has proven."""
        return [failure for key, failure in self._suspected.items() if key not in self._proven]

    @property
    def unexpected_races(self) -> list[ReportedFinding]:
        return [race for race in self.races if race.status is Status.FOUND]

    def doubt_unrepeated(self) -> None:
        """Turn a failure that may have been chance into a suspicion, if several replays have all passed."""
        for cause, failure in list(self._by_cause.items()):
            finding = failure.finding
            if finding and finding.needs_replay and len(failure.replays) > 2 and not any(failure.replays):
                failure.rule = ""
                failure.finding = replace(finding, doubt=UNREPEATED)
                self._proven.discard(self._identity(finding))
                self._suspected[self._identity(finding)] = self._by_cause.pop(cause)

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
        return [failure for failure in self if self.status(failure.finding, failure.accepted) is Status.FOUND]

    @property
    def unmatched(self) -> list[str]:
        """The patterns of known failures that have not occurred."""
        return [pattern for pattern in self._known if pattern not in self._matched]


def services_of(topology: Topology) -> dict[str, str]:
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
