"""The judge's results: findings, each with a key that names its cause."""

from __future__ import annotations

import enum
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from laila.finder.effects.recording import Order
from laila.lab.remote.calls import Call, SourceLine
from laila.lab.remote.protocols.base import as_pattern


class Rule(enum.StrEnum):
    """The promises of a system that a test command checks."""

    LOST = "no_effect_is_lost"
    REPEATED = "no_effect_is_repeated"
    WRONG = "no_result_is_wrong"
    RACE = "no_requests_race"
    SHUTDOWN = "every_stop_is_graceful"


class Symptom(enum.StrEnum):
    """How a broken promise shows."""

    LOST = "lost"
    HALF_TRANSACTION = "half-transaction"
    REPEATED = "repeated"
    IGNORED_KEY = "ignored-key"
    WRONG_RESULT = "wrong-result"
    IGNORED_SIGTERM = "ignored-sigterm"
    CUT_BY_SIGTERM = "cut-by-sigterm"
    ERROR = "race-error"
    PRECONDITION = "race-precondition"
    STATUSES = "race-statuses"
    MORE = "race-more"
    FEWER = "race-fewer"
    VALUE = "race-value"
    LATER_REPLY = "race-reply"

    @property
    def rule(self) -> Rule:
        return _RULES.get(self, Rule.RACE)


_IN_ROWS = Symptom.MORE, Symptom.FEWER, Symptom.VALUE
_RULES = {
    Symptom.LOST: Rule.LOST,
    Symptom.HALF_TRANSACTION: Rule.LOST,
    Symptom.REPEATED: Rule.REPEATED,
    Symptom.IGNORED_KEY: Rule.REPEATED,
    Symptom.WRONG_RESULT: Rule.WRONG,
    Symptom.IGNORED_SIGTERM: Rule.SHUTDOWN,
    Symptom.CUT_BY_SIGTERM: Rule.SHUTDOWN,
}


DAMAGE = "damage"
"""Ends the scope of an error that leaves wrong data, so that the key of a harmless error does not accept it."""


class Key(NamedTuple):
    """The identity of a finding, which is the same in every campaign. `--accept` and `--strict` take its string.

    Example:
        >>> print(Key(Symptom.MORE, ("POST /orders/*",), "payments", "db"))
        race-more:POST_/orders/*:payments@db

    Attributes:
        requests: The test's request, or two that overlap; none if the test writes by itself. If the source of a race
            is known, the function that decides on its write takes their place.
        subject: The table, or the call that is the effect.
        node: The node that has the subject.
        scope: If a function takes the place of the requests, the route that has called it, and the counters that
            have lost an update, or `damage` if an error leaves wrong data. A known race must not hide a new one.
    """

    symptom: Symptom
    requests: tuple[str, ...]
    subject: str = ""
    node: str = ""
    scope: tuple[str, ...] = ()

    @property
    def general(self) -> Key:
        """The key without its scope, which stands for all routes of its function."""
        return self._replace(scope=())

    def matches(self, name: str) -> bool:
        """Whether a user's name is this key. It may lack the scope, or have further counters that are now fixed."""
        if name == str(self.general):
            return self.scope != (DAMAGE,)
        if not self.scope:
            return False
        with_route = str(self._replace(scope=self.scope[:1])).split(":")
        parts = name.split(":")
        counters = set(map(as_pattern, self.scope[1:]))
        return parts[: len(with_route)] == with_route and counters <= set(parts[len(with_route) :])

    def is_among(self, names: Collection[str]) -> bool:
        """Whether one of the user's names is this key, or its subject such as `payments` or `INSERT_payments`."""
        return any(map(self.matches, names)) or as_pattern(self.subject) in names

    def __str__(self) -> str:
        parts = self.symptom, "+".join(map(as_pattern, self.requests)), as_pattern(self.subject)
        general = ":".join(filter(None, parts)) + (f"@{self.node}" if self.node else "")
        return ":".join([general, *map(as_pattern, self.scope)])


class Doubt(NamedTuple):
    """Why a finding does not prove a bug: the name of a convention, and its reason."""

    name: str
    reason: str


UNREPEATED = Doubt("unrepeated", "replays have not confirmed it")


class Mistake(enum.Enum):
    """The kinds of race, as far as they have different remedies."""

    DUPLICATE_ROW = enum.auto()
    DUPLICATE_VALUE = enum.auto()
    UNHANDLED_CONFLICT = enum.auto()
    LOST_UPDATE = enum.auto()
    REVIVED_ROW = enum.auto()
    DELETED_ROW = enum.auto()
    STALE_DECISION = enum.auto()
    DEADLOCK = enum.auto()


class Cause(NamedTuple):
    """The place of a race in the source.

    Attributes:
        node: The node that has the table.
        decision: The line that decides on a write to the table.
        write: That line; or if the write is queued on an unknown line and stored later, the line that stores it.
        read: The line whose read was out of date by then.
        route: The name of the request that runs them. It is `middleware` if any request would, and `GET` for a GET
            in a named function, since only one of those with the same write is raced.
        junction: The innermost line that leads to the write from a function that also leads to the read. It differs
            from `decision` if that function is a generic helper.
        statements: The innermost lines that send the read and the write.
    """

    mistake: Mistake
    table: str
    node: str
    decision: SourceLine
    write: SourceLine
    read: SourceLine | None
    route: str
    junction: SourceLine
    statements: tuple[SourceLine, ...]

    @property
    def helpers(self) -> list[SourceLine]:
        """The lines that send the statements, unless `read` and `write` do so themselves."""
        return [line for line in dict.fromkeys(self.statements) if line not in (self.read, self.write)]

    @property
    def place(self) -> str:
        """The function that decides, or the module of an anonymous one. Unlike a line, it survives unrelated edits."""
        module = self.decision.file.rpartition(".")[0].replace("/", ".").lstrip(".")
        return f"{module}.{self.decision.function.replace('.<locals>', '')}".rstrip(".")


@dataclass(frozen=True, slots=True)
class Finding:
    """A violation, or with a `doubt` a suspicion.

    Attributes:
        title: What has happened, in an English sentence.
        evidence: The figures behind that.
        needs_replay: Whether it may be chance unless it shows again.
        writes: The calls of a repeated write, up to the first that is one too many.
        ids: Checksums of the ids by which a lost row would be recognized if it came later.
        repeats: The number of replays of a race that have shown it again.
        cause: Its place in the source, if the recording has source lines.
        leaves_rows_right: Whether only the replies of a race are wrong, and none of its effects.
    """

    key: Key
    title: str
    evidence: str
    doubt: Doubt | None = None
    needs_replay: bool = False
    writes: Sequence[Call] = ()
    ids: frozenset[int] = frozenset()
    repeats: int = 0
    cause: Cause | None = None
    leaves_rows_right: bool = False

    @property
    def damages_data(self) -> bool:
        return not (self.leaves_rows_right or self.rule is Rule.SHUTDOWN)

    def is_accepted_by(self, name: str) -> bool:
        """Whether a user's name is this finding's key, or the key of a worse symptom of its cause.

        Whether a race also shows as an error depends on the data of the tests. So a harmless error is accepted with
        any damage that its function does to the same table on the same route.
        """
        keys = [self.key]
        if self.cause and not self.damages_data:
            in_table = self.key._replace(subject=self.cause.table, node=self.cause.node)
            keys += [in_table._replace(symptom=symptom) for symptom in _IN_ROWS]
        return any(key.matches(name) for key in keys)

    @property
    def severity(self) -> tuple[bool, bool]:
        """Greater for a violation than for a suspicion, and then greater if data is damaged."""
        return not self.doubt, self.damages_data

    def outranks(self, other: Finding | None) -> bool:
        """Whether this finding should replace an earlier one with its key."""
        return other is None or self.severity > other.severity

    @property
    def rule(self) -> Rule:
        return self.key.symptom.rule

    @property
    def explanation(self) -> str:
        if self.doubt is None:
            return self.evidence
        return f"{self.evidence}; not proven, because {self.doubt.reason} ({self.doubt.name})"


@dataclass(frozen=True, slots=True)
class Assessment:
    """The verdict on one trial.

    Attributes:
        findings: The violations, and then the suspicions.
        unjudged: Each effect that could not be judged, with the reason.
        needs: The sequential runs that would decide whether the findings stand.
        is_unexplained: Whether its violations are only differences for which the recording shows no reason.
    """

    findings: Sequence[Finding] = ()
    unjudged: Sequence[str] = ()
    needs: Sequence[Order] = ()
    is_unexplained: bool = False
