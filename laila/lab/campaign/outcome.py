"""What a trial of a command shows besides its judgements, and how a fault is aimed at one of the command's tests."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from laila.lab.campaign.calls import ObservedCall

LOST, REPEATED, WRONG = "no_effect_is_lost", "no_effect_is_repeated", "no_result_is_wrong"
RACE = "no_requests_race"
RULES = LOST, REPEATED, WRONG, RACE
"""The rules of a command."""


@dataclass(frozen=True, slots=True)
class Aim:
    """The part of a command in which a fault is to hit.

    Attributes:
        tests: Tests that make its call, the best first. By default any that do.
        within: The request of the test during which that call is made; by default any.
        version: A checksum of the calls that this request causes. It changes with the code that handles the request.
        occurrence: How many calls of the same name come before it in the test's body.
    """

    tests: tuple[str, ...] = ()
    within: str = ""
    version: str = ""
    occurrence: int = 0


@dataclass(frozen=True, slots=True)
class Anomaly:
    """A write that is missing or repeated, or a test that has got a wrong result.

    Attributes:
        rule: The rule that it would violate.
        subject: The call that it concerns, as `--accept` and `--strict` name it.
        request: The request that has caused that call, if there is one. The same call may be a bug in only one.
        title: What has happened, in an English sentence.
        evidence: The figures behind that.
        doubt: Why this does not prove a bug; empty if it does.
        needs_replay: Whether it may be chance unless it shows again.
        writes: The calls of a repeated write, up to the first that is one too many.
    """

    rule: str
    subject: str
    request: str
    title: str
    evidence: str
    doubt: str = ""
    needs_replay: bool = False
    writes: Sequence[ObservedCall] = ()

    @property
    def identity(self) -> tuple[str, str]:
        return self.subject, self.request


@dataclass(slots=True)
class Outcome:
    """The results of a trial of a command.

    Attributes:
        aim: With the one test that has run, if it was not the whole command.
        calls: Those of the run under the faults, and of the time that was waited afterwards.
        own: Those of them that the command has made itself.
        usual: The calls of the same run without faults.
        output: What the test has printed, if it has failed under the faults.
        is_masked: Whether it has passed in spite of them.
        diagram: For a request that was sent twice, the picture of both.
        wants_replay: The anomalies that are in doubt only until they show again.
    """

    aim: Aim = field(default_factory=Aim)
    calls: Sequence[ObservedCall] = ()
    own: Sequence[ObservedCall] = ()
    usual: Sequence[ObservedCall] = ()
    anomalies: list[Anomaly] = field(default_factory=list)
    output: str = ""
    is_masked: bool = True
    needs_new_nodes: bool = False
    diagram: Mapping[str, Any] = field(default_factory=dict)
    wants_replay: Collection[tuple[str, str]] = ()

    @property
    def test(self) -> str:
        return "".join(self.aim.tests[:1])

    @property
    def proven(self) -> list[Anomaly]:
        return [anomaly for anomaly in self.anomalies if not anomaly.doubt]

    @property
    def suspicion(self) -> Anomaly | None:
        """The first anomaly, unless any is proven."""
        return self.anomalies[0] if self.anomalies and not self.proven else None
