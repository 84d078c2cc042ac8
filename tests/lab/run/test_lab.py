"""One lab runs several plans on the same nodes."""

from __future__ import annotations

from pathlib import Path

import pytest

from laila.errors import LabError
from laila.lab import run_registry
from laila.lab.report import run_folder
from laila.lab.report.result import RunVerdict
from laila.lab.run.lab import LabController
from laila.lab.run.plan import Plan, RunOptions
from laila.lab.run.steps import Step, StepContext
from laila.selfcheck.topologies import replicated
from tests.support.labs import processes_of, states

pytestmark = pytest.mark.real


def test_the_first_plan_starts_the_nodes_and_the_last_one_removes_them(tmp_path: Path) -> None:
    pids = []

    def note_pid(context: StepContext) -> str:
        pids.append(context.driver.main_pid("node1"))
        return "noted"

    plan = Plan(steps=(Step("pid", "note the pid", note_pid),), trial=False)
    with LabController(replicated(2), RunOptions(directory=tmp_path, driver="process")) as lab:
        first, last = lab.run(plan), lab.run(plan, last=True)
        assert (run_registry.runs(), processes_of(lab.run_id)) == ([], [])
        with pytest.raises(LabError, match="the lab is closed"):
            lab.run(plan)
    assert list(states(first)) == ["prepare", "start", "links", "pid", "detach"]
    assert list(states(last)) == ["attach", "pid", "remove"]
    assert (first.verdict, last.verdict, len(set(pids))) == (RunVerdict.OK, RunVerdict.OK, 1)
    assert sorted(tmp_path.iterdir()) == [first.directory, last.directory]
    assert run_folder.read(last.directory).result.steps == last.steps
