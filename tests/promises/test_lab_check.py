"""The long checks with plain processes: they pass on what is right, and fail on each thing that is wrong.

The mutants are wrong by configuration alone: real nodes that forget, refuse, let everybody in, or keep to themselves.
"""

from __future__ import annotations

import json
import signal
from dataclasses import replace
from pathlib import Path

import pytest

from laila.lab.drivers import run_registry
from laila.lab.report.result import RunVerdict
from laila.promises.builtin_topologies import replicated, shared_volume
from laila.promises.nodes import DEFAULT_POOLS
from laila.promises.steps import VOLUME_STEPS
from laila.promises.system import LailaSystem
from tests.support.labs import (
    QUICK,
    check_steps,
    collects,
    evidence,
    forgetful,
    interrupted,
    lab,
    only,
    processes_of,
    run_check,
    started,
    states,
    typed,
    with_node,
    with_pools,
)
from tests.support.tiny_labs import tiny_toml

pytestmark = pytest.mark.real


@pytest.mark.long
def test_correct_nodes_pass_every_drill_and_leave_only_the_report(tmp_path: Path) -> None:
    """The load has no time of its own here: as on a slow machine, it must go on until it has done enough."""
    at_once = replace(QUICK, workers=1, load_duration=0.0, volume_check_duration=1.0, election=0.0)
    topology = replace(replicated(), volumes=shared_volume().volumes).completed()
    topology = with_pools(topology, DEFAULT_POOLS[1:2])  # the main job works on the other pools too
    steps = (*LailaSystem().steps(topology), *LailaSystem().final_steps(topology))
    steps = tuple(
        step for step in steps if step.key != "alive"
    )  # it needs shifted clocks, and has its own test
    result, folder = run_check(topology, "process", tmp_path, steps=steps, thresholds=at_once)
    assert result.verdict is RunVerdict.OK, result.bad_steps or result.sentence
    assert {step.key for step in result.steps if step.state != "ok"} <= {"full", "read-only"}
    assert run_registry.runs() == []
    assert processes_of(result.run_id) == []
    files = {str(path.relative_to(folder)) for path in folder.rglob("*") if path.is_file()}
    logs = {f"logs/{name}.log" for name in ("node1", "node2", "node3", "stranger")}
    assert files == {"report.html", "junit.xml", "history.jsonl", "result.json", "environment.json", *logs}
    assert json.loads((folder / "result.json").read_text())["verdict"] == "ok"
    records = [json.loads(line) for line in (folder / "history.jsonl").read_text().splitlines()]
    assert {"op", "link", "lost", "healed", "kill", "refused", "up"} <= {record["what"] for record in records}
    worked = {(r["client"], r["at"]) for r in records if r["what"] == "op" and r["op"] == "remember"}
    assert worked >= set(replicated().directed_links())
    assert result.summary.details["acknowledged"] >= QUICK.min_writes
    assert result.summary.details["cut_calls"] > 0
    assert result.summary.details["volume"]["answer"] == "SAFE"
    assert result.summary.details["volume"]["one_kernel"] is True
    assert {len(case["said"]) for case in result.summary.details["damage"]["cases"]} == {3}
    assert result.summary.details["replica_damage"]["served"] == 0
    assert "their replicas answer as one store" in result.sentence
    assert "damaged files, never served, repaired in" in (folder / "report.html").read_text()


def test_what_is_checked_goes_by_what_the_nodes_share() -> None:
    """All of them peer; one volume for all, and replicas, are checked too; on a network volume peering is not."""
    keys = {
        kind: [step.key for step in check_steps(shared_volume(kind=kind))] for kind in ("docker", "glusterfs")
    }
    volume = [step.key for step in VOLUME_STEPS]
    peering = ["memory", "stranger", "crash", "durable"]
    replicas = ["majority", "hurt", "large", "members", "disk"]
    tried = [
        f"judge-{name}" for name in ("peering", "sessions", "lock", "register", "cas", "set", "convergence")
    ]
    on_a_volume = [
        f"judge-{name}" for name in ("peering", "sessions", "register", "cas", "lock", "registrations")
    ]
    assert [step.key for step in check_steps(replicated())] == [
        "start",
        "links",
        "create-store",
        "lists",
        *peering,
        *replicas,
        "trial",
        *tried,
        "inside",
    ]
    assert [step.key for step in check_steps(replicated(2))] == [
        "start",
        "links",
        "lists",
        *peering,
        "inside",
    ]
    assert keys["docker"] == [
        "start",
        "links",
        "lists",
        *volume,
        "removed",
        "alive",
        *peering,
        "trial",
        *on_a_volume,
        "inside",
    ]
    network = [f"judge-{name}" for name in ("register", "lock", "registrations")]
    assert keys["glusterfs"] == [
        "start",
        "links",
        "lists",
        *volume,
        "trial",
        *network,
        "inside",
    ]


@pytest.mark.thorough
def test_a_durable_pool_that_forgets_is_caught(tmp_path: Path) -> None:
    result, folder = run_check(forgetful(), "process", tmp_path, steps=only("crash", "durable"))
    assert result.verdict is RunVerdict.FAILED
    assert states(result)["durable"] == "failed"
    assert "acknowledged durable writes are lost" in evidence(result, "durable")
    assert "FAILED" in (folder / "report.html").read_text()
    assert run_registry.runs() == []


def test_a_refused_peer_and_an_accepted_stranger_are_caught_and_too_little_load_proves_nothing(
    tmp_path: Path,
) -> None:
    """Each has a step of its own, so they share their nodes."""
    open_house = with_node(replicated(2), "stranger", secret="main")  # noqa: S106  a name
    grumpy = with_node(open_house, "node2", access=("deny node1 *",))
    too_many = replace(QUICK, min_writes=10**6, heal_within=0.1, load_duration=0.0)
    result, _ = run_check(
        grumpy, "process", tmp_path, thresholds=too_many, steps=only("memory", "stranger", "crash")
    )
    assert result.verdict is RunVerdict.FAILED
    assert states(result)["memory"] == "failed"
    assert "AccessDenied" in evidence(result, "memory")
    assert (states(result)["stranger"], states(result)["crash"]) == ("failed", "error")
    assert "accepted the stranger as a peer" in evidence(result, "stranger")
    assert "are needed for a verdict" in evidence(result, "crash")


def test_nodes_that_do_not_accept_each_other_are_named(tmp_path: Path) -> None:
    split = with_node(replicated(), "node3", secret="other")  # noqa: S106  a name
    result, _ = run_check(split, "process", tmp_path)
    assert result.verdict is RunVerdict.FAILED
    assert states(result)["links"] == "failed"
    assert states(result)["crash"] == "skipped"
    assert "node3 has another secret than node1, node2" in result.promise_lines[0]


def test_a_node_that_cannot_start_makes_it_unknown_with_the_nodes_own_words(tmp_path: Path) -> None:
    broken = with_node(replicated(2), "node2", access=("this is no rule",))
    result, _ = run_check(broken, "process", tmp_path)
    assert result.verdict is RunVerdict.UNKNOWN
    assert states(result)["start"] == "error"
    assert "node2 exited right after it started" in evidence(result, "start")
    assert "access" in evidence(result, "start")


def test_an_interrupted_run_leaves_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """test_interrupted_runs.py has later moments. Without an engine, `auto` falls back to processes and says why."""
    monkeypatch.setenv("DOCKER_HOST", f"unix://{tmp_path}/no-engine.sock")
    words = ["check", "replicated", "--nodes", "2", "--out", str(tmp_path)]
    code, output = interrupted(words, lambda line: "create network" in line, signal.SIGTERM)
    assert "process driver (no containers: no container engine answers" in output
    assert code == 2, output
    assert "interrupted" in output
    assert run_registry.runs() == []
    (folder,) = tmp_path.iterdir()
    assert processes_of(folder.name) == []
    assert json.loads((folder / "result.json").read_text())["verdict"] == "unknown"
    assert (folder / "report.html").exists()


def test_an_interrupted_up_leaves_nothing() -> None:
    code, output = interrupted(
        ["up", "--driver", "process"], lambda line: "create network" in line, signal.SIGINT
    )
    assert (code, "interrupted" in output) == (2, True), output
    assert run_registry.runs() == []


@collects
def test_gc_removes_what_a_killed_run_left_and_leaves_living_runs_alone(tmp_path: Path) -> None:
    topology = tmp_path / "tiny.toml"
    topology.write_text(tiny_toml())
    up = typed("up", str(topology), "--driver", "process")
    persistent_run = up.stdout.partition("\nup: ")[2].split()[0]
    with started(
        "check", str(topology), "--faults", "none", "--time", "600", "--out", str(tmp_path)
    ) as killed:
        assert killed.stdout is not None
        assert any("start nodes" in line for line in killed.stdout)
        (dead_run,) = (run for run in run_registry.runs() if run.controller.pid == killed.pid)
        killed.send_signal(signal.SIGSTOP)
        try:
            assert lab("gc").stdout == "nothing to remove\n"
        finally:
            killed.kill()
    assert len(processes_of(dead_run.run_id)) >= 2
    done = json.loads(lab("gc", "--json").stdout)
    assert done == [{"run_id": dead_run.run_id, "driver": "process", "left": [], "healed": []}]
    assert processes_of(dead_run.run_id) == []
    assert [run.run_id for run in run_registry.runs()] == [persistent_run]
    assert lab("gc").stdout == "nothing to remove\n"
    assert lab("gc", "--all").returncode == 0
    assert run_registry.runs() == []


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (["check", "nope", "--driver", "process"], "there are replicated, shared-volume"),
        (["check", "replicated", "--driver", "magic"], "choose from auto, docker, process"),
        (["check", "replicated", "--driver", "process", "--nodes", "1"], "2 to 128"),
        (
            ["check", "replicated", "--driver", "process", "--out", "/proc/nowhere"],
            "choose another with --out",
        ),
        (
            ["check", "replicated", "--driver", "docker", "--image", "no/such:image"],
            "docker driver cannot work here",
        ),
        (["check", "--nodes", "2"], "3 to 128 to check replicas"),
        (["check", "--driver", "compose"], "name the topology replicated or shared-volume"),
        (["up", "nope"], "there are replicated, shared-volume"),
        (["down", "nope"], "no lab 'nope'"),
        (["exec", "node1"], "no command given"),
    ],
)
def test_what_cannot_be_done_is_said_in_one_line_with_exit_2(words: list[str], message: str) -> None:
    done = lab(*words)
    assert done.returncode == 2
    assert message in done.stderr
    assert len(done.stderr.splitlines()) == 1
    assert run_registry.runs() == []


@collects
def test_the_next_run_removes_what_a_killed_one_left(tmp_path: Path) -> None:
    topology = tmp_path / "tiny.toml"
    topology.write_text(tiny_toml())
    with started(
        "check", str(topology), "--faults", "none", "--time", "600", "--out", str(tmp_path)
    ) as killed:
        assert any("start nodes" in line for line in killed.stdout)
        killed.kill()
    (dead_run,) = run_registry.runs()
    assert processes_of(dead_run.run_id)
    done = typed("up", str(topology), "--driver", "process")
    try:
        assert f"removed the run {dead_run.run_id}, which was killed" in done.stdout + done.stderr
        assert processes_of(dead_run.run_id) == []
    finally:
        assert lab("down").returncode == 0
