"""The commands of `laila lab` as a person types them: what they refuse, what they say, how they end.

Nodes are real, of the process driver. A refusal must come before anything is started.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import psutil
import pytest

from laila.cli import lab as cli
from laila.cli.lab import check, doctor
from laila.cli.lab.arguments import CheckArguments, NodeArguments
from laila.cli.lab.runs import choose_driver
from laila.cli.main import Parser, main
from laila.errors import BadConfig, LabError
from laila.lab import drivers, faults
from laila.lab.drivers import run_registry
from laila.lab.drivers.base import Driver
from laila.lab.drivers.process_id import ProcessId
from laila.lab.faults.requests.base import RequestFault
from laila.lab.persistent.view import look
from laila.lab.run import fault_selection, persistent_labs
from laila.lab.run.plan import Plan
from laila.lab.topology import Commands, ComposeSpec, HostSpec, NodeSpec, Topology
from laila.promises.builtin_topologies import replicated, shared_volume
from laila.promises.status import LailaProbe
from laila.testing.lab import Lab
from tests.support.effort import slow_clients
from tests.support.labs import (
    lab,
    processes_of,
)
from tests.support.waiting import wait_until

pytestmark = pytest.mark.real

PROCESS = ("replicated", "--driver", "process")
NO_PACKETS = "cannot drop packets"
"""Why plain processes cannot have the fault `loss`."""


# -- what is refused before anything is started


@pytest.mark.parametrize(
    ("schedule", "message"),
    [
        ("kill@node9", "kill@node9: there is no node node9; the nodes are node1, node2, node3"),
        ("pause,partition@node1/node7", "there is no node node7"),
        ("kill:foo=1", "kill has no option foo; its options are when"),
        ("pause,latency:ms=99999", "latency: ms must be between 2 and 10000, not 99999"),
        ("latency:ms=soon", "latency: ms='soon' is not a valid float"),
        ("slow-fsync:kib=1", "slow-fsync: kib must be between 4 and"),
        ("flip:files=/etc/passwd", "must be inside the node's state directory"),
        ("disk-full:volume=nowhere", "mounts no volume 'nowhere'"),
        ("partition:shape=star", "unknown shape 'star'; choose from pair"),
        ("pause+one-way:new=1", "use --driver docker for new=1"),
        (",", "is empty; use --faults none"),
    ],
)
def test_a_fault_that_is_badly_written_starts_nothing(schedule: str, message: str, tmp_path: Path) -> None:
    done = lab("check", *PROCESS, "--faults", schedule, "--out", str(tmp_path / "out"))
    assert done.returncode == 2
    assert message in done.stderr
    assert len(done.stderr.splitlines()) == 1
    assert "create network" not in done.stdout
    assert not (tmp_path / "out").exists()
    assert run_registry.runs() == []


def test_an_unknown_fault_lists_all_that_there_are(tmp_path: Path) -> None:
    done = lab("check", *PROCESS, "--faults", "kill,earthquake", "--out", str(tmp_path / "out"))
    assert done.returncode == 2
    assert f"unknown fault 'earthquake'; choose from {', '.join(faults.KINDS)}\n" in done.stderr
    assert not (tmp_path / "out").exists()


def test_nor_does_a_lab_in_a_test_start_for_it() -> None:
    with pytest.raises(BadConfig, match="there is no node node9"):
        Lab.start("replicated", driver="process", faults="pause,kill@node9")
    assert run_registry.runs() == []


def test_a_named_fault_that_cannot_be_done_is_an_error_before_nodes_start(tmp_path: Path) -> None:
    """Nor is the other fault of its turn done alone."""
    done = lab("check", *PROCESS, "--faults", "kill+loss,pause", "--json", "--out", str(tmp_path))
    assert done.returncode == 2
    told = json.loads(done.stdout)
    state = {step["key"]: (step["state"], step["detail"]) for step in told["steps"]}
    assert told["verdict"] == "unknown"
    assert told["sentence"].endswith(state["prepare"][1])
    assert state["prepare"][0] == "error"
    assert state["prepare"][1].startswith("loss is not supported here: ")
    assert NO_PACKETS in state["prepare"][1]
    assert (state["start"][0], state["trial"][0]) == ("skipped", "skipped")
    assert not any(log.stat().st_size for log in (Path(told["folder"]) / "logs").iterdir()), (
        "a node was started"
    )
    assert run_registry.runs() == []
    assert processes_of(told["run_id"]) == []


@pytest.mark.parametrize(
    ("schedule", "message"),
    [
        ("pause,kill-holder", "kill-holder is not supported here: none of the workloads has locks"),
        ("flip", "flip is not supported here: .*flip:files=PATTERN"),
    ],
)
def test_a_named_fault_that_would_find_no_target_is_an_error(schedule: str, message: str) -> None:
    with pytest.raises(LabError, match=message):
        fault_selection.select(unprepared(shared_volume()), Plan(faults=schedule), ("register",))


@pytest.mark.parametrize("command", ["check", "up"])
def test_an_image_that_no_node_would_be_made_of_is_refused(command: str, tmp_path: Path) -> None:
    done = lab(command, *PROCESS, "--image", "mine:1")
    assert done.returncode == 2
    assert "the process driver (asked for) creates none: omit it, or use --driver docker" in done.stderr
    assert run_registry.runs() == []


@pytest.mark.parametrize(
    ("topology", "message"),
    [
        (
            replace(replicated(), source=ComposeSpec(("compose.yaml",))),
            "each of its services names its own image",
        ),
        (
            replace(replicated(), source=ComposeSpec(attach="project")),
            "each of its services names its own image",
        ),
        (shared_volume(kind="glusterfs"), "they use laila-volumes:"),
    ],
    ids=["compose file", "attached", "network volume"],
)
def test_nor_is_it_for_compose_files_and_network_volumes(topology: Topology, message: str) -> None:
    with pytest.raises(BadConfig, match=message):
        choose_driver(NodeArguments(driver="auto", image="mine:1"), topology)


def test_nor_is_it_for_machines() -> None:
    with pytest.raises(
        BadConfig, match=r"the ssh driver \(the topology .* names the machines of its nodes\) creates none"
    ):
        choose_driver(NodeArguments(driver="auto", image="mine:1"), on_hosts("10.0.0.1"))


def on_hosts(address: str) -> Topology:
    found = replicated()

    def moved(node: NodeSpec) -> NodeSpec:
        return replace(node, host=HostSpec(address, known_hosts="/dev/null"))

    return replace(
        found, nodes=tuple(map(moved, found.nodes)), extra_nodes=tuple(map(moved, found.extra_nodes))
    )


# -- what falls away


def unprepared(topology: Topology) -> Driver:
    """A process driver of which nothing is made yet."""
    run = run_registry.Run(
        run_registry.new_run_id(), "process", topology.to_dict(), "check", ProcessId.of(os.getpid())
    )
    return drivers.make(run, topology)


def test_a_verdict_names_the_faults_that_were_skipped(ran: dict[str, Any]) -> None:
    """They are announced before the run too."""
    announced = ran["said"].partition("create network")[0]
    assert re.search(f"skipped, not supported here: loss: .*{NO_PACKETS}", announced)
    assert "left out: kill-holder: " in announced
    assert [step["key"] for step in ran["steps"] if step["state"] != "ok"] == ["coverage"]
    assert ran["sentence"].endswith("Not checked here: the fault loss.")
    assert "Faults that were skipped: loss." in lab("recheck", ran["folder"]).stdout


def test_all_where_nothing_can_be_done_is_an_error(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(faults, "KINDS", {"loss": faults.KINDS["loss"]})
    with pytest.raises(LabError, match="none of the faults is supported here; see `laila lab doctor`"):
        fault_selection.select(unprepared(replicated()), Plan(faults="all"), ("register",))


def test_all_are_those_that_can_be_done_and_each_other_one_is_named() -> None:
    driver = unprepared(replace(replicated(), state_mib=64, clocks=True))
    found = fault_selection.select(driver, Plan(faults="all"), ("register", "set"))
    done = {spec.kind for turn in found.turns for spec in turn}
    assert done | set(found.skipped) | set(found.inapplicable) == set(faults.KINDS)
    assert {"kill", "pause", "partition", "flip"} <= done
    assert NO_PACKETS in found.skipped["loss"]
    assert list(found.inapplicable) == [
        *("evict", "delete-pod", "drain", "lose-volume", "node-pool-upgrade", "rollout", "scale"),
        "kill-client",
        "kill-holder",
        *(kind for kind, fault in faults.KINDS.items() if issubclass(fault, RequestFault)),
    ]
    assert found.inapplicable["evict"] == "nodes of the process driver are not pods"
    assert "kill-holder" not in fault_selection.select(driver, Plan(faults="all"), ("lock",)).inapplicable


@pytest.mark.parametrize("fault", ["scale:by=0", "scale:to=5:by=2", "scale:to=-1"])
def test_scale_takes_one_valid_number(fault: str) -> None:
    with pytest.raises(BadConfig, match=r"write either|must be between"):
        fault_selection.validate(unprepared(replicated()), Plan(faults=fault))


def test_a_schedule_without_a_fault_is_an_error() -> None:
    with pytest.raises(BadConfig, match="the schedule is empty"):
        fault_selection.validate(unprepared(replicated()), Plan(faults=""))


def test_what_is_badly_written_is_refused_before_it_is_played_too() -> None:
    """A lab in a test is given faults long after its nodes were started."""
    with pytest.raises(BadConfig, match="there is no node node9"):
        fault_selection.select(unprepared(replicated()), Plan(faults="pause,kill@node9"), ("register",))


# -- laila lab doctor


def told(done: subprocess.CompletedProcess[str]) -> Any:
    assert done.stdout, done.stderr
    return json.loads(done.stdout)


def findings(done: subprocess.CompletedProcess[str], about: str) -> dict[str, dict[str, Any]]:
    return {one["what"]: one for one in told(done)["findings"] if one["about"] == about}


def test_doctor_says_what_each_driver_can_do() -> None:
    done = lab("doctor", "--json")
    assert done.returncode == 0, done.stderr
    assert told(done)["usable"] is True
    assert list(findings(done, "driver")) == list(drivers.DRIVERS)
    assert findings(done, "driver")["process"]["fine"] is True
    assert list(findings(done, "process")) == list(faults.KINDS)
    loss = findings(done, "process")["loss"]
    assert loss["fine"] is False
    assert NO_PACKETS in loss["remedy"]
    ssh = findings(done, "driver")["ssh"]
    assert ssh["fine"] is None, "without hosts nothing is known"
    assert "names hosts" in ssh["remedy"]
    assert run_registry.runs() == []


def test_doctor_shows_it_to_people() -> None:
    done = lab("doctor")
    assert done.returncode == 0
    assert "  ✔ process" in done.stdout
    assert "  ? ssh" in done.stdout
    assert f"process, loss: {faults.KINDS['loss'].proxy_limitation}" in done.stdout  # type: ignore[attr-defined]  # of its kind


def test_ssh_without_its_package_is_not_usable(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "paramiko", None)
    doctor.connection.library.cache_clear()
    monkeypatch.setattr("laila.lab.drivers.DRIVERS", {"ssh": ""})
    ssh = findings(lab("doctor", "--json"), "driver")["ssh"]
    assert ssh["fine"] is False
    assert ssh["detail"] == "the ssh driver needs paramiko: pip install 'laila-kit[lab]'"


def test_doctor_ends_with_2_where_no_driver_can_have_the_nodes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A network volume needs an engine, and there is none."""
    monkeypatch.setenv("DOCKER_HOST", f"unix://{tmp_path}/no-engine.sock")
    volume = '[[volumes]]\nname = "shared"\nat = "/mnt/shared"\nkind = "glusterfs"\n'
    nodes = "".join(f'[[nodes]]\nname = "node{number}"\n' for number in (1, 2, 3))
    (tmp_path / "mine.toml").write_text(nodes + volume)
    done = lab("doctor", str(tmp_path / "mine.toml"), "--json")
    assert done.returncode == 2
    assert told(done)["usable"] is False
    assert not any(one["fine"] for one in findings(done, "driver").values())
    assert "does not support glusterfs volumes" in findings(done, "driver")["process"]["detail"]


def test_doctor_asks_for_a_topology_where_laila_has_no_compose_file(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("laila.lab.drivers.DRIVERS", {"compose": ""})
    (found,) = doctor._drivers(replace(replicated(), source=Commands()))
    assert (found.fine, found.remedy.endswith("laila lab doctor compose.yaml")) == (None, True)


def test_doctor_of_a_topology_that_is_not_there() -> None:
    done = lab("doctor", "nope")
    assert done.returncode == 2
    assert "there are replicated, shared-volume" in done.stderr


# -- laila lab fault


@pytest.fixture(scope="module")
def ran(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, Any]]:
    """What a small check said. It keeps its nodes, which are the persistent lab of this module."""
    home, out = (str(tmp_path_factory.mktemp(name)) for name in ("home", "runs"))
    words = ["--workloads", "register,set", "--clients", "2", "--faults", "all", "--duration", "0.1"]
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("LAILA_LAB_HOME", home)
        patch.delenv("CI", raising=False)
        patch.setattr(
            faults, "KINDS", {kind: faults.KINDS[kind] for kind in ("reset", "loss", "kill-holder")}
        )
        slow_clients(patch.setattr, 0.25)
        done = lab("check", *PROCESS, *words, "--keep", "--seed", "7", "--json", "--out", out)
    run_id = told(done)["run_id"]
    try:
        assert done.returncode == 0, done.stderr
        yield {**told(done), "said": done.stderr, "home": home}
    finally:
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("LAILA_LAB_HOME", home)
            assert lab("down", "--out", out).stdout.startswith(f"down: {run_id}\nreport: {out}/")
    assert processes_of(run_id) == []
    # The commands ran in this process. Real ones would have ended, and left the processes of the lab to init.
    for child in psutil.Process().children():
        if child.status() == psutil.STATUS_ZOMBIE:
            child.wait()


@pytest.fixture
def persistent(ran: dict[str, Any], lab_home: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """A lab of plain processes that stays, with nothing broken before and after."""
    monkeypatch.setenv("LAILA_LAB_HOME", ran["home"])
    assert broken() == []
    yield
    assert lab("fault", "heal").returncode == 0
    assert broken() == []


def broken() -> list[dict[str, Any]]:
    found: list[dict[str, Any]] = told(lab("fault", "list", "--json"))["active"]
    return found


def state_of(node: str) -> str:
    return next(str(one["state"]) for one in told(lab("status", "--json"))["nodes"] if one["name"] == node)


@pytest.mark.usefixtures("persistent")
def test_a_lab_that_stays_is_served_by_other_commands(monkeypatch: pytest.MonkeyPatch) -> None:
    peers = [("node2", "node3"), ("node1", "node3"), ("node1", "node2")]
    assert re.search(r"node1 +ready +\S+ +\S+ +node2, node3", lab("status").stdout)
    with persistent_labs.attached(persistent_labs.find(None)) as driver:
        with monkeypatch.context() as patch:  # no command is started while the pages answer
            patch.setattr("laila.promises.status.PAGE_TIMEOUT", 60.0)
            patch.setattr(type(driver), "exec", None)
            assert [node.peers for node in look(LailaProbe(driver)).nodes] == peers
        with monkeypatch.context() as patch:
            patch.setattr(type(driver), "reach", lambda *_: "127.0.0.1:1")
            patch.setattr("laila.promises.status.CALL_TIMEOUT", 60.0)
            assert [node.peers for node in look(LailaProbe(driver)).nodes] == peers
    done = lab("exec", "node1", "--", "sh", "-c", "echo $LAILA_NAME; exit 7")
    assert (done.returncode, done.stdout) == (7, "node1\n")
    assert '"ready"' in lab("logs", "node1").stdout
    assert lab("logs", "node9").returncode == 2


def test_faults_are_listed_without_a_lab() -> None:
    done, listed = lab("fault", "list"), told(lab("fault", "list", "--json"))
    assert done.returncode == 0
    assert "No persistent lab is running (laila lab up)" in done.stderr
    assert [one["kind"] for one in listed["kinds"]] == list(faults.KINDS)
    assert {one["unsupported_reason"] for one in listed["kinds"]} == {None}
    assert all(line.split()[0] in done.stdout for line in faults.KINDS)
    assert (listed["run_id"], listed["active"]) == (None, [])


@pytest.mark.usefixtures("persistent")
def test_with_a_lab_the_list_says_what_cannot_be_done_on_it() -> None:
    listed = {one["kind"]: one for one in told(lab("fault", "list", "--json"))["kinds"]}
    assert listed["pause"]["unsupported_reason"] == ""
    assert NO_PACKETS in listed["loss"]["unsupported_reason"]
    assert listed["latency"]["options"]["ms"].endswith("(default 100.0 ms)")
    unsupported = lab("fault", "list").stdout.partition("not supported here: ")[2]
    assert re.search(f"loss: .*{NO_PACKETS}", unsupported)
    assert "pause" not in unsupported


@pytest.mark.usefixtures("persistent")
def test_a_fault_by_hand_lasts_until_it_is_healed() -> None:
    done = lab("fault", "inject", "pause@node2", "--json")
    assert done.returncode == 0, done.stderr
    result = told(done)
    assert (result["fault"], result["nodes"]) == ("pause@node2", ["node2"])
    assert "node2 is paused" in result["proof"]
    assert state_of("node2") == "paused"
    assert [(one["id"], one["fault"]) for one in broken()] == [(result["id"], "pause@node2")]
    assert f"active: {result['id']} pause@node2 on node2" in lab("fault", "list").stdout
    wrong = lab("fault", "heal", "nobody")
    assert wrong.returncode == 2
    assert f"no active fault has the id 'nobody'; active faults: {result['id']}" in wrong.stderr
    assert state_of("node2") == "paused"
    healed = lab("fault", "heal", result["id"])
    assert (healed.returncode, healed.stdout) == (0, "healed: pause@node2\n")
    assert state_of("node2") == "running"
    again = lab("fault", "heal")
    assert (again.returncode, again.stdout) == (0, "no active faults\n")


@pytest.mark.usefixtures("persistent")
@pytest.mark.thorough
def test_a_fault_by_hand_follows_a_restart_by_another_command() -> None:
    (node,) = told(lab("fault", "inject", "pause", "--json"))["nodes"]
    kill = told(lab("fault", "inject", f"kill@{node}", "--json"))
    assert lab("fault", "heal", kill["id"]).returncode == 0
    assert state_of(node) == "paused"
    assert [(one["fault"], one["restarted"]) for one in broken()] == [("pause", [])]


@pytest.mark.usefixtures("persistent")
@pytest.mark.thorough
def test_a_fault_for_some_seconds_ends_by_itself() -> None:
    done = lab("fault", "inject", "pause@node3", "--for", "8")
    assert done.returncode == 0, done.stderr
    assert "pause@node3 on node3 for 8 s" in done.stdout
    assert state_of("node3") == "paused"
    (one,) = broken()
    assert one["seconds_left"] <= 8
    wait_until(lambda: state_of("node3") == "running", "node3 to go on by itself")
    wait_until(lambda: not broken(), "nothing to be broken")


@pytest.mark.usefixtures("persistent")
@pytest.mark.parametrize(
    ("words", "message"),
    [
        (["earthquake"], "unknown fault 'earthquake'; choose from partition, "),
        (["kill@node9"], "there is no node node9; the nodes are node1, node2, node3"),
        (["latency:ms=1e9"], "ms must be between 2 and 10000"),
        (["loss"], "loss is not supported here: "),
        (["pause@node1", "--for", "0"], "--for must be greater than 0, not 0"),
        (["Kill!"], "is not a valid fault; write KIND, KIND@NODE"),
    ],
)
def test_a_fault_that_cannot_be_is_refused_and_breaks_nothing(words: list[str], message: str) -> None:
    done = lab("fault", "inject", *words)
    assert done.returncode == 2
    assert message in done.stderr
    assert broken() == []


def test_no_lab_no_fault() -> None:
    for words in (["inject", "pause"], ["heal"]):
        done = lab("fault", *words)
        assert done.returncode == 2
        assert "no persistent lab is running on this machine; start one with `laila lab up`" in done.stderr


# -- check --workloads --clients, recheck, report


@pytest.fixture
def folder(ran: dict[str, Any], tmp_path: Path) -> Path:
    """Its folder, to do with what one likes."""
    return Path(shutil.copytree(ran["folder"], tmp_path / "run"))


def test_workloads_and_clients_are_as_they_were_asked_for(ran: dict[str, Any]) -> None:
    lines = (Path(ran["folder"]) / "history.jsonl").read_text().splitlines()
    invoked = [record for record in map(json.loads, lines) if record["what"] == "invoke"]
    clients = {re.match(r"node\d/\w+/\d+", record["client"])[0] for record in invoked}  # type: ignore[index]  # all match
    nodes, works = ("node1", "node2", "node3"), ("register", "set")
    assert clients == {f"{node}/{work}/{number}" for node in nodes for work in works for number in (0, 1)}
    assert [key for key in (step["key"] for step in ran["steps"]) if key.startswith("judge-")] == [
        "judge-register",
        "judge-set",
    ]
    assert "--workloads register,set --clients 2" in ran["command"]
    assert [record["what"] for record in ran["faults"]] == ["reset"]


def test_a_check_says_what_its_driver_does_not_show(ran: dict[str, Any]) -> None:
    """Faults may limit what the topology does not."""
    line = next(line for line in ran["said"].splitlines() if line.startswith("note: "))
    assert "the topology's memory, CPU and process limits are not applied" in line


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (["--workloads", "register,chess"], "offers no workload 'chess'; it offers "),
    ],
)
def test_what_a_check_cannot_play_is_refused(words: list[str], message: str, tmp_path: Path) -> None:
    done = lab("check", *PROCESS, *words, "--out", str(tmp_path / "out"))
    assert done.returncode == 2
    assert message in done.stderr
    assert not (tmp_path / "out").exists()


def texts(folder: Path) -> dict[str, bytes]:
    return {str(path.relative_to(folder)): path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def test_recheck_judges_again_and_leaves_the_folder_alone(folder: Path) -> None:
    before = texts(folder)
    done, found = lab("recheck", str(folder)), lab("recheck", str(folder), "--json")
    assert (done.returncode, found.returncode) == (0, 0), done.stderr
    assert (told(found)["verdict"], told(found)["same"]) == ("ok", True)
    assert {one["workload"] for one in told(found)["judgements"]} == {"register", "set"}
    assert texts(folder) == before


def made_wrong(folder: Path) -> None:
    """The last read gives what the first one gave, long after it was replaced."""
    path = folder / "history.jsonl"
    records = [json.loads(line) for line in path.read_text().splitlines()]
    reads = [
        one for one in records if one["what"] == "invoke" and one["op"] == "read" and one["outcome"] == "ok"
    ]
    last = reads[-1]
    stale = next(
        one for one in reads if one["key"] == last["key"] and one["result"] not in (None, last["result"])
    )
    last["result"] = stale["result"]
    path.write_text("".join(json.dumps(one) + "\n" for one in records))


def test_recheck_ends_with_1_on_a_history_that_cannot_be(folder: Path) -> None:
    made_wrong(folder)
    before = texts(folder)
    found = lab("recheck", str(folder), "--json")
    assert found.returncode == 1, found.stdout
    assert (told(found)["verdict"], told(found)["same"]) == ("failed", False)
    assert texts(folder) == before
    written = lab("recheck", str(folder), "--write")
    assert written.returncode == 1
    after = texts(folder)
    changed = {name for name, text in after.items() if before.get(name) != text}
    assert changed == {"report.html", "junit.xml"}
    assert b"<failure" in after["junit.xml"]
    assert b"<failure" not in before["junit.xml"]


def test_recheck_ends_with_2_where_nothing_can_be_known(folder: Path, tmp_path: Path) -> None:
    (folder / "result.json").unlink()
    found = lab("recheck", str(folder), "--json")
    assert found.returncode == 2
    assert told(found)["verdict"] == "unknown"
    nothing = lab("recheck", str(tmp_path))
    assert nothing.returncode == 2
    assert "is not a run directory: it has no history.jsonl" in nothing.stderr


@pytest.mark.parametrize("has_operations", [True, False])
def test_recheck_draws_the_page_again(folder: Path, has_operations: bool) -> None:
    (folder / "report.html").unlink()
    if not has_operations:
        first_line = (folder / "history.jsonl").read_text().partition("\n")[0]
        (folder / "history.jsonl").write_text(f"{first_line}\n")
    assert ("nothing in this history" in lab("recheck", str(folder), "--write").stdout) != has_operations
    assert b"node1" in (folder / "report.html").read_bytes()


# -- help


def parsers(parser: argparse.ArgumentParser, words: str) -> Iterator[tuple[str, argparse.ArgumentParser]]:
    yield words, parser
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            for name, sub in action.choices.items():
                yield from parsers(sub, f"{words} {name}".strip())


def every_command() -> dict[str, argparse.ArgumentParser]:
    top = Parser(prog="laila")
    cli.GROUP(top.add_subparsers())
    return {words: parser for words, parser in parsers(top, "") if words}


def test_a_number_of_clients_alone_asks_for_a_trial() -> None:
    assert check._trial(CheckArguments(out="", clients=8)) == Plan(clients=8)


def test_these_are_all_commands() -> None:
    """The list below is of what there is."""
    groups = {
        "lab",
        "lab check",
        "lab campaign",
        "lab races",
        "lab image",
        "lab up",
        "lab status",
        "lab ui",
        "lab env",
        "lab start",
        "lab down",
        "lab logs",
        "lab exec",
        "lab gc",
        "lab doctor",
    }
    faults_ = {"lab fault", "lab fault inject", "lab fault heal", "lab fault list"}
    others = {"lab recheck", "lab judge", "lab client", "lab record"}
    assert set(every_command()) == groups | faults_ | others


def test_the_command_of_client_programs_is_hidden() -> None:
    assert not re.search(r"^ +client\b", every_command()["lab"].format_help(), re.MULTILINE)
    assert re.search(r"^ +doctor\b", every_command()["lab"].format_help(), re.MULTILINE)


@pytest.mark.parametrize(
    ("line", "hint"),
    [
        ("races pytest -x", "put -- before the command to run: laila lab races -- pytest -x"),
        ("campaign compose.yaml ./check all", "laila lab campaign compose.yaml -- ./check all"),
        ("campaign nope.yaml -- true", "nope.yaml does not exist; did you mean compose.yaml?"),
        ("races -- docker compose run app", "laila lab races compose.yaml -- docker compose run app"),
        ("races --known nope.txt -- true", "cannot read nope.txt"),
        ("races --known compose.yaml -- true", "line 1: 'services:' is not the key of a finding"),
    ],
)
def test_a_slip_in_the_command_line_gets_a_hint(line, hint, tmp_path, monkeypatch, capsys) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "compose.yaml").write_text("services:\n")
    assert main(["lab", *line.split()]) == 2
    assert hint in " ".join(capsys.readouterr().err.split())
