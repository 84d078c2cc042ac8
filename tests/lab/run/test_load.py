"""A step's load is a trial, and its faults are in the journal."""

from __future__ import annotations

import random
import re
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

import pytest

from laila.errors import LabError
from laila.lab.checkers.operations import Op
from laila.lab.checkers.verdict import Explanation, Judgement, conclude
from laila.lab.faults import fault_journal, healing
from laila.lab.faults.process_faults import Kill
from laila.lab.faults.schedule import FaultSpec
from laila.lab.report.result import RunResult
from laila.lab.run.client import ClientResult, fail, ok
from laila.lab.run.load import Load, aimed_faults, under_load
from laila.lab.run.plan import Plan, RunOptions
from laila.lab.run.session import Thresholds
from laila.lab.run.steps import Step, StepContext
from laila.lab.run.system import System
from laila.lab.topology import NodeSpec, Topology
from laila.lab.workloads.base import ClientId, Invocation, Script, Workload
from tests.support.labs import evidence, run_plan, states

pytestmark = pytest.mark.real


@dataclass
class Ones(Workload):
    name, summary, ops = "ones", "every read returns 1", ("read",)

    def script(self, client_id: ClientId, rng: random.Random) -> Script:
        while True:
            yield Invocation("read", "key", pause=0.01)

    def judge(self, ops: Sequence[Op]) -> list[Judgement]:
        wrong = [Explanation.of("not 1", str(op), [op], op) for op in ops if op.ok and op.result != 1]
        return [conclude("ones", "key", len(ops), wrong)]


class Impatient(System):
    def thresholds(self, topology: Topology) -> Thresholds:
        return Thresholds(heal_within=2.0)


def run(step: Callable[[StepContext], object], out: Path) -> RunResult:
    topology = Topology("idle", (NodeSpec("a", (sys.executable, "-c", "import time; time.sleep(600)")),))
    plan = Plan(trial=False, steps=(Step("step", "a step", lambda context: str(step(context))),))
    return run_plan(replace(topology, system=Impatient()), plan, RunOptions(7, out, driver="process"))


@pytest.mark.parametrize(
    ("later", "finding"), [(ok(1), ""), (ok(2), "had a wrong outcome"), (fail("full"), "refused.* with full")]
)
def test_the_load_is_judged(tmp_path: Path, later: ClientResult, finding: str) -> None:
    answers = [ok(1)]
    result = run(
        lambda context: under_load(context, Ones(), lambda *_: answers[-1], lambda _: answers.append(later)),
        tmp_path,
    )
    assert states(result)["step"] == ("failed" if finding else "ok"), result
    assert re.search(finding, evidence(result, "step"))


def test_an_error_of_the_step_hides_no_violation(tmp_path: Path) -> None:
    def give_up(load: Load) -> None:
        raise LabError("too little load")

    result = run(lambda context: under_load(context, Ones(), lambda *_: ok(2), give_up), tmp_path)
    assert states(result)["step"] == "failed"


def test_another_process_could_heal_the_faults_of_a_step(tmp_path: Path) -> None:
    undone = tmp_path / "undone"

    def step(context: StepContext) -> None:
        def during(load: Load) -> None:
            kill = Kill(aimed_faults(context), FaultSpec(Kill.kind))
            with fault_journal.scripted(context.driver, "cut", "a", {"a": ["touch", str(undone)]}):
                assert not healing.heal_all(context.driver)
                assert undone.exists()
            with fault_journal.injected(kill):
                assert not context.is_running("a")
                assert not healing.heal_all(context.driver)
                assert context.is_running("a")

        under_load(context, Ones(), lambda *_: ok(1), during)
        assert not fault_journal.open_entries(context.driver.run)

    assert states(run(step, tmp_path / "runs"))["step"] == "ok"
