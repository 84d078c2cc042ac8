"""The main job with real containers, as a person runs it; and that nothing of it is ever left."""

from __future__ import annotations

import json
import signal
from pathlib import Path
from typing import Any

import pytest

from laila.lab.drivers import run_registry
from laila.lab.report import run_folder
from tests.support.effort import slow_clients
from tests.support.labs import collects, interrupted, lab, started, typed

pytestmark = [pytest.mark.container, pytest.mark.usefixtures("engine")]


def left(engine: Any, run_id: str) -> list[str]:
    """What the engine still has of a run."""
    mine = {"label": f"laila.lab.run={run_id}"}
    every = engine.containers.list(all=True, filters=mine) + engine.networks.list(filters=mine)
    return [thing.name for thing in every + engine.volumes.list(filters=mine)]


@pytest.mark.smoke
@pytest.mark.long
def test_the_main_job_in_containers(engine: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    slow_clients(monkeypatch.setattr, 0.2)
    slow_clients(monkeypatch.setattr, 0.3, only=("register", "cas", "convergence"))
    done = lab("check", "--driver", "docker", "--out", str(tmp_path))
    assert done.returncode == 0, done.stdout + done.stderr
    # A log gets a line for every 40 s that a step takes. A terminal shows that status in place.
    lines = [line for line in done.stdout.splitlines() if not line.startswith("working ")]
    assert len(lines) <= 22, "a screen has 24 lines, with the command and the next prompt"
    verdicts = lines[lines.index("") + 1 :][:3]
    assert all("  OK  " in line for line in verdicts)
    assert "\n".join(verdicts) in (Path(__file__).parents[2] / "README.md").read_text()
    (folder,) = tmp_path.iterdir()
    result = run_folder.read(folder, history=False).result
    assert {fault["what"] for fault in result.faults} == {"isolate", "one-way", "pause", "kill-holder"}
    assert left(engine, result.run_id) == []
    assert (folder / "report.html").stat().st_size > 10_000
    assert b'"ready"' in (folder / "logs" / "node1.log").read_bytes()


@collects
@pytest.mark.thorough
def test_all_nodes_of_a_shared_volume_see_the_same_file(engine: Any) -> None:
    up = typed("up", "shared-volume", "--driver", "docker", "--json")
    run_id = json.loads(up.stdout)["run_id"]
    assert lab("exec", "node1", "--", "sh", "-c", "echo hello > /mnt/shared/file").returncode == 0
    assert lab("exec", "node3", "--", "cat", "/mnt/shared/file").stdout == "hello\n"
    assert lab("exec", "node2", "--", "sh", "-c", "echo more >> /mnt/shared/file").returncode == 0
    assert lab("down").returncode == 0
    assert left(engine, run_id) == []


@pytest.mark.thorough
def test_an_interrupted_run_of_containers_leaves_nothing(engine: Any, tmp_path: Path) -> None:
    words = ["check", "replicated", "--nodes", "2", "--driver", "docker", "--out", str(tmp_path)]
    code, output = interrupted(words, lambda line: "start nodes" in line, signal.SIGINT)
    assert code == 2, output
    (folder,) = tmp_path.iterdir()
    assert left(engine, folder.name) == []
    assert run_registry.runs() == []


@collects
@pytest.mark.parametrize("with_record", [True, False])
@pytest.mark.thorough
def test_gc_removes_containers_of_a_killed_run(engine: Any, tmp_path: Path, with_record: bool) -> None:
    """By its record, and by the engine's labels alone when the record is lost too."""
    with started(
        "check", "replicated", "--nodes", "2", "--driver", "docker", "--out", str(tmp_path)
    ) as killed:
        assert killed.stdout is not None
        assert any("start nodes" in line for line in killed.stdout)
        assert json.loads(lab("gc", "--json").stdout) == [], "a living run is left alone"
        killed.send_signal(signal.SIGKILL)
        killed.communicate()
    (run,) = run_registry.runs()
    if not with_record:
        run.forget()
    assert len(left(engine, run.run_id)) > 6
    done = json.loads(lab("gc", "--json").stdout)
    assert done == [{"run_id": run.run_id, "driver": "docker", "left": [], "healed": []}]
    assert left(engine, run.run_id) == []
