"""The bar of a real node shows when it ran, whoever has stopped or started it."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from laila.lab.faults import fault_journal
from laila.lab.faults.process_faults import Kill
from laila.lab.faults.schedule import FaultSpec
from laila.lab.report import run_folder
from laila.lab.report.evidence_page import page_data
from laila.lab.report.result import RunVerdict
from laila.lab.run.lab import LabController
from laila.lab.run.plan import Plan, RunOptions
from laila.lab.run.steps import Step, StepContext
from laila.lab.run.trial_steps import make_fault_context
from tests.support.browser import Browser
from tests.support.tiny_labs import tiny

pytestmark = pytest.mark.real


def run_step(folder: Path, work: Callable[[StepContext], str], driver: str = "process") -> Path:
    with LabController(tiny(2), RunOptions(directory=folder, driver=driver)) as lab:
        result = lab.run(Plan(steps=(Step("work", "work", work),), trial=False), last=True)
    assert result.verdict is RunVerdict.OK, result.errors
    return result.directory


def lives(directory: Path) -> dict[str, list[dict[str, Any]]]:
    return {lane["name"]: lane["life"] for lane in page_data(run_folder.read(directory))["lanes"]}


def kill_start_and_stop(context: StepContext) -> str:
    context.driver.kill("node1")
    context.driver.start("node1")
    context.session.wait_ready("node1")
    context.driver.stop("node2", grace=1.0)
    return "done"


@pytest.mark.parametrize("driver", ["process", pytest.param("docker", marks=pytest.mark.container)])
def test_what_a_step_asks_of_the_driver_is_recorded(tmp_path: Path, driver: str) -> None:
    found = lives(run_step(tmp_path, kill_start_and_stop, driver))
    endings = {node: [span["ended"] for span in spans] for node, spans in found.items()}
    assert endings == {"node1": ["killed", ""], "node2": ["stopped"]}


def test_a_node_that_a_step_has_killed_has_a_gap_in_its_bar(each_browser: Browser, tmp_path: Path) -> None:
    directory = run_step(tmp_path, kill_start_and_stop)
    first, second = lives(directory)["node1"]
    killed, started = first["to"], second["from"]
    margin = min(
        started - killed, killed - first["from"], second["to"] - started
    )  # the run may end soon after
    each_browser.open(f"{(directory / 'report.html').as_uri()}#from={killed - margin}&to={started + margin}")
    painted = each_browser.run(
        "const {ctx, xOf, geometry, colours} = timeline.scene;"
        f"return [{killed - margin / 2}, {(killed + started) / 2}, {started + margin / 2}].map(t => "
        "  '#' + ctx.getImageData(xOf(t), geometry.places[0].life + 4, 1, 1).data.slice(0, 3)"
        "    .reduce((hex, part) => hex + part.toString(16).padStart(2, '0'), '') === colours.alive)"
    )
    assert painted == [True, False, True]


def test_a_node_is_up_from_its_start_while_the_lab_still_waits_for_another(tmp_path: Path) -> None:
    answered = []

    def kill_both(context: StepContext) -> str:
        faults = make_fault_context(context, Plan())
        wait_ready = faults.wait_ready

        def wait_for_both(node: str) -> None:
            context.each(context.session.wait_ready)
            answered.append(context.history.now())
            wait_ready(node)

        faults.wait_ready = wait_for_both
        with fault_journal.injected(Kill(faults, FaultSpec(Kill.kind, groups=(context.names,)))):
            return "killed"

    found = lives(run_step(tmp_path, kill_both))
    assert [second["from"] < answered[0] for _, second in found.values()] == [True, True]


def test_the_report_of_a_failed_test_shows_what_it_asked_of_the_driver(tmp_path: Path) -> None:
    with LabController(tiny(2), RunOptions(directory=tmp_path, driver="process")) as lab:
        lab.start()
        lab.driver.kill("node1")
        found = lives(lab.report_failure("on purpose"))
    assert {node: [span["ended"] for span in spans] for node, spans in found.items()} == {
        "node1": ["killed"],
        "node2": [""],
    }
