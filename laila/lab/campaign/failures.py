"""The trials that have failed in a campaign, grouped by their cause."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from fnmatch import fnmatchcase

from laila.lab.campaign.attempt import RECOVERY, Attempt
from laila.lab.campaign.candidates import victims
from laila.lab.campaign.command.baseline import Anomaly
from laila.lab.faults.schedule import Schedule, format_schedule


@dataclass(eq=False)
class Failure:
    """Trials that have violated the same rule with a fault at the same place.

    Attributes:
        place: The point, or the node that was stopped.
        attempt: The first such trial; after shrinking, the smallest.
        earlier: The turns that the nodes of the first trial had survived.
        accepted: The user's reason for accepting it; empty if it fails the campaign.
        schedules: The schedules of all its trials.
        replays: For each replay of the smallest schedule, whether it has failed.
        remarks: What else the campaign has noticed about it.
        circumstance: What the lab did to a system that has failed without a scheduled fault.
        found_after: The seconds that the campaign had run.
        suspicion: What the trials have shown instead of a violation, if that is not proven.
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
    suspicion: Anomaly | None = None

    @property
    def reliability(self) -> float:
        """The fraction of its replays that have failed."""
        return sum(self.replays) / len(self.replays) if self.replays else 0.0

    @property
    def headline(self) -> str:
        if self.suspicion:
            return f"after {format_schedule(self.attempt.schedule)}, {self.suspicion.subject} {self.suspicion.text}"
        if self.circumstance:
            return f"{self.rule} is violated {self.circumstance}"
        return _headline(self.attempt.schedule, self.rule)


def _headline(schedule: Schedule, rule: str) -> str:
    return (
        f"{format_schedule(schedule)} violates {rule}"
        if schedule
        else f"{rule} is violated without any fault"
    )


class Failures:
    """Collects failed trials. `known` maps patterns of their headlines to the reasons for accepting them."""

    def __init__(self, known: Mapping[str, str]) -> None:
        self._known = known
        self._by_cause: dict[tuple[str, str, str], Failure] = {}
        self._matched: set[str] = set()
        self._suspected: dict[str, Failure] = {}
        self._proven: set[str] = set()
        self.not_masked: dict[str, None] = {}
        """The schedules that have reached a command as an error, and done nothing worse."""

    def add(self, attempt: Attempt, earlier: Schedule = ()) -> list[Failure]:
        """Note each rule that a trial has violated. Return the failures that are new."""
        self._add_outcome(attempt)
        new = []
        # A system that is down violates its rules too.
        for rule in [RECOVERY] if RECOVERY in attempt.violated else attempt.violated:
            headline = _headline(attempt.schedule, rule)
            patterns = [pattern for pattern in self._known if fnmatchcase(headline, f"*{pattern}*")]
            self._matched.update(patterns)
            accepted, place = self._known[patterns[0]] if patterns else "", _place(attempt, rule)
            if (key := (rule, place, accepted)) not in self._by_cause:
                self._by_cause[key] = Failure(rule, place, attempt, earlier, accepted)
                new.append(self._by_cause[key])
            self._by_cause[key].schedules.append(format_schedule(attempt.schedule))
        return new

    def _add_outcome(self, attempt: Attempt) -> None:
        outcome, schedule = attempt.outcome, format_schedule(attempt.schedule)
        self._proven.update(anomaly.subject for anomaly in outcome.anomalies if not anomaly.doubt)
        if attempt.violated or attempt.error:
            return
        if suspicion := outcome.suspicion:
            failure = Failure("", suspicion.subject, attempt, suspicion=suspicion)
            self._suspected.setdefault(suspicion.subject, failure).schedules.append(schedule)
        elif not outcome.is_masked:
            self.not_masked[schedule] = None

    @property
    def suspicions(self) -> list[Failure]:
        """One for each write that no trial has proven to be lost or repeated."""
        return [failure for subject, failure in self._suspected.items() if subject not in self._proven]

    def merge(self) -> None:
        """Join the failures that have shrunk to the same schedule."""
        firsts: dict[tuple[str, str], Failure] = {}
        for key, failure in list(self._by_cause.items()):
            if (first := firsts.setdefault((failure.headline, failure.accepted), failure)) is not failure:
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


def _place(attempt: Attempt, rule: str) -> str:
    if not attempt.schedule:
        return ""
    turn = attempt.schedule[-1]
    if len(turn) == 1 and (stopped := victims(turn[0])):
        kind = "kill" if turn[0].kind.startswith("kill-on-") else turn[0].kind
        return f"{kind} of {' and '.join(stopped)}"
    link = "→".join(".".join(group) for group in turn[0].groups)
    if rule == RECOVERY:  # a client that does not reconnect fails at every point of its link
        return link
    selector = [
        turn[0].options.get(name, "") for name in ("call", "after", "match", "position", "size", "port")
    ]
    return " ".join(filter(None, (link, *selector)))
