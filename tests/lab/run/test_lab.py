"""One lab runs several plans on the same nodes."""

from __future__ import annotations

from pathlib import Path

import pytest

from laila.errors import BadConfig, LabError
from laila.lab.drivers import run_registry
from laila.lab.report import run_folder
from laila.lab.report.result import RunVerdict
from laila.lab.run import fault_selection
from laila.lab.run.lab import LabController
from laila.lab.run.plan import Plan, RunOptions
from laila.lab.run.steps import Step, StepContext
from laila.lab.run.system import System
from laila.lab.topology import NodeSpec, Topology
from laila.promises import topologies
from tests.support.labs import processes_of, states
from tests.support.tiny_labs import tiny

pytestmark = pytest.mark.real


def test_the_first_plan_starts_the_nodes_and_the_last_one_removes_them(tmp_path: Path) -> None:
    pids = []

    def note_pid(context: StepContext) -> str:
        pids.append(context.driver.main_pid("node1"))
        return "noted"

    plan = Plan(steps=(Step("pid", "note the pid", note_pid),), trial=False)
    with LabController(tiny(2), RunOptions(directory=tmp_path, driver="process")) as lab:
        first, last = lab.run(plan), lab.run(plan, last=True)
        assert (run_registry.runs(), processes_of(lab.run_id)) == ([], [])
        with pytest.raises(LabError, match="the lab is closed"):
            lab.run(plan)
    assert list(states(first)) == ["prepare", "start", "pid", "detach"]
    assert list(states(last)) == ["attach", "pid", "remove"]
    assert (first.verdict, last.verdict, len(set(pids))) == (RunVerdict.OK, RunVerdict.OK, 1)
    assert sorted(tmp_path.iterdir()) == [first.directory, last.directory]
    assert run_folder.read(last.directory).result.steps == last.steps


def test_a_lab_is_not_kept_when_a_later_start_step_fails() -> None:
    class NeverLinked(System):
        def start_steps(self, topology: Topology) -> tuple[Step, ...]:
            return (
                Step("start", "start", lambda context: "started"),
                Step("links", "links", lambda context: context.fail("no links")),
            )

    topology = Topology("mine", (NodeSpec("a", command=("true",)),), system=NeverLinked())
    with pytest.raises(LabError, match="no links"), LabController(topology, RunOptions(keep=True)) as lab:
        lab.start()
    assert (run_registry.runs(), processes_of(lab.run_id)) == ([], [])


def test_a_report_hides_the_values_of_environment_variables() -> None:
    node = NodeSpec("a", command=("true",), environment={"PASSWORD": "hunter2"})
    with LabController(Topology("mine", (node,), compose_variables={"TOKEN": "hunter2"})) as lab:
        text = str(run_folder.environment(lab.driver, 1, ""))
    assert ("PASSWORD" in text, "TOKEN" in text, "hunter2" in text) == (True, True, False)
    assert node.environment == {"PASSWORD": "hunter2"}


def test_a_trial_leaves_out_the_faults_that_its_topology_excludes() -> None:
    topology = Topology(
        "mine", (NodeSpec("a", command=("true",)),), excluded_faults={"pause": "it has a watchdog"}
    )
    with LabController(topology) as lab:
        selection = fault_selection.select(lab.driver, Plan(default_faults=("pause", "kill")), ["register"])
        with pytest.raises(LabError, match="it has a watchdog"):
            fault_selection.select(lab.driver, Plan(faults="pause"), ["register"])
    assert ([turn[0].kind for turn in selection.turns], list(selection.inapplicable)) == (["kill"], ["pause"])


@pytest.mark.parametrize(
    ("system", "message"),
    [
        ("exits.py:Mine", "cannot load the system exits.py:Mine: SystemExit"),
        ("laila", "laila has its own clients"),
    ],
)
def test_a_system_that_cannot_run_the_topology_is_refused(tmp_path: Path, system: str, message: str) -> None:
    (tmp_path / "exits.py").write_text("raise SystemExit(0)")
    text = f'system = "{system}"\nnodes = [{{name = "a"}}, {{name = "b"}}]\nclient = {{argv = ["true"]}}'
    with pytest.raises(BadConfig, match=message):
        topologies.from_toml(text, source=str(tmp_path / "mine.toml"))
