"""The results of a command's trial besides its steps, and how a fault is aimed at one of the command's tests."""

from __future__ import annotations

import zlib
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field

from laila.finder.effects.case import SavedCase
from laila.finder.effects.findings import Finding, Key
from laila.finder.effects.recording import CommandRun, Recording
from laila.lab.remote.calls import Call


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


@dataclass(slots=True)
class TrialOutcome:
    """The results of a trial of a command.

    Attributes:
        aim: The aim of the faults. It names the one test that has run, unless the whole command has.
        recording: The run under the faults, with the time that was waited afterwards.
        usual: The calls of the same run without faults.
        cases: What the judge was given, and has answered.
        unjudged: The effects that the recording may lack, each with the reason.
        output: The test's output, if it has failed under the faults.
        is_masked: Whether the test has passed in spite of the faults.
        wants_replay: The findings that are in doubt only until they show again.
        overdue: The ids of a lost row for which the trial has not waited long enough yet.
    """

    aim: Aim = field(default_factory=Aim)
    recording: Recording = field(default_factory=lambda: Recording(CommandRun(0.0, 0.0)))
    usual: Sequence[Call] = ()
    cases: list[SavedCase] = field(default_factory=list)
    findings: list[Finding] = field(default_factory=list)
    unjudged: list[str] = field(default_factory=list)
    output: str = ""
    is_masked: bool = True
    needs_new_nodes: bool = False
    wants_replay: Collection[Key] = ()
    overdue: frozenset[int] = frozenset()

    @property
    def test(self) -> str:
        return "".join(self.aim.tests[:1])

    @property
    def proven(self) -> list[Finding]:
        return [finding for finding in self.findings if not finding.doubt]

    @property
    def suspicions(self) -> list[Finding]:
        """The findings with a doubt, unless they have the rule of a proven one and so probably its cause."""
        rules = {finding.rule for finding in self.proven}
        return [finding for finding in self.findings if finding.rule not in rules]


def version_of(names: Collection[str]) -> str:
    """Return `Aim.version` for a request that causes the calls with these names."""
    return f"{zlib.crc32(str(sorted(names)).encode()):08x}"
