"""Faults by hand, roles and hooks on real nodes: all of them stand in the history and the report of a run."""

from __future__ import annotations

import json
from collections.abc import Iterator

import pytest

from laila.errors import BadConfig
from laila.testing import Lab, Node, TrialResult
from tests.support.tiny_labs import tiny_with_clients
from tests.support.waiting import wait_until

pytestmark = pytest.mark.real


@pytest.fixture(scope="module", autouse=True)
def lab_home(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """These tests share one lab, and so its home."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("LAILA_LAB_HOME", str(tmp_path_factory.mktemp("lab-home")))
        yield


@pytest.fixture(scope="module")
def started(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Lab]:
    """Two nodes. The one that the file `leader` names has that role, and the hook `elect` writes the file."""
    folder = tmp_path_factory.mktemp("by-hand")
    topology = tiny_with_clients(
        roles={"leader": f'test "$LAILA_LAB_NODE" = "$(cat {folder}/leader)"'},
        hooks={"elect": f'echo "$LAILA_LAB_NODE" | tee {folder}/leader'},
    )
    with Lab.start(topology, driver="process", out=folder / "out") as lab:
        yield lab


@pytest.fixture
def lab(started: Lab) -> Iterator[Lab]:
    started.begin_test("test")
    yield started
    started.controller.restore()


def events(ran: TrialResult, *kinds: str) -> list[tuple[str, str, str]]:
    lines = map(json.loads, (ran.folder / "history.jsonl").read_text().splitlines())
    found = sorted((one for one in lines if one["what"] in kinds), key=lambda one: one["t"])
    return [(one["what"], one["node"], one["text"]) for one in found]


@pytest.mark.thorough
def test_a_run_inside_a_fault_has_it_from_beginning_to_end(lab: Lab) -> None:
    """No client works beside a dead node, and the run does not wait for one."""
    with lab.fault("kill@node1"):
        ran = lab.run("register", faults="pause").check()
    record, paused = ran.faults
    assert paused["nodes"] == ["node2"], "the seed chooses no node that is down"
    assert (record["spec"], record["from"], record["proof_of_healing"]) == ("kill@node1", 0.0, "")
    assert events(ran, "fault", "heal", "exit")[:2] == [
        ("fault", "node1", "kill@node1"),
        ("fault", "node2", "pause"),
    ]
    assert ran.summary.endswith("kill@node1 lasted to the end")
    assert record["proof"] in json.loads((ran.folder / "result.json").read_text())["faults"][0].values()
    assert "kill@node1" in (ran.folder / "report.html").read_text()


def test_faults_and_actions_during_a_run_are_part_of_it(lab: Lab) -> None:
    def by_hand() -> None:
        with lab.fault("pause@node1:for=0.3"):
            lab.nodes["node2"].exec("true")
        lab.nodes["node2"].kill()
        lab.nodes["node2"].start()
        pytest.fail("on purpose")

    with pytest.raises(pytest.fail.Exception, match="on purpose"):
        lab.run("register", during=by_hand)
    ran = lab.runs[-1].check()
    assert [one["spec"] for one in ran.faults] == ["pause@node1:for=0.3", "kill@node2"]
    assert all(0 < one["from"] < one["to"] <= one["healed"] and one["proof_of_healing"] for one in ran.faults)
    assert ran.faults[0]["to"] - ran.faults[0]["injected"] >= 0.299
    assert [(what, node) for what, node, _ in events(ran, "fault", "heal", "note", "exit")] == [
        ("fault", "node1"),
        ("note", "node2"),
        ("heal", "node1"),
        ("fault", "node2"),
        ("heal", "node2"),
    ]


@pytest.mark.thorough
def test_an_operator_replaces_the_leader_while_it_is_down(lab: Lab) -> None:
    def restart(node: Node) -> str:
        node.lab.nodes["node2"].kill()
        node.lab.nodes["node2"].start()
        return "done"

    lab.hooks["restart"] = restart
    lab.roles["other"] = lambda node: node.name == "node2"
    faults = "hook:elect@node1,pause@leader:until=new-leader+hook:elect@other,hook:restart@leader"
    ran = lab.run("register", faults=faults).check()
    assert [(one["spec"], one["nodes"]) for one in ran.faults] == [
        ("hook:elect@node1", ["node1"]),
        ("pause@leader:until=new-leader", ["node1"]),
        ("hook:elect@other", ["node2"]),
        ("kill@node2", ["node2"]),
        ("hook:restart@leader", ["node2"]),
    ]
    assert "node2 had the role leader within" in ran.faults[1]["proof"]
    assert [one["proof"] for one in ran.faults[2::2]] == [
        "elect ran on node2 (node2)",
        "restart ran on node2 (done)",
    ]


def test_roles_are_recorded_although_no_fault_names_them(lab: Lab, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("laila.lab.run.role_watch.INTERVAL", 0.1)
    chosen, confirmed = ["node1"], set()

    def is_chosen(node: Node) -> bool:
        holder = chosen[-1]
        node.exec("true")
        confirmed.add((node.name, holder))
        return node.name == holder

    def fail_over() -> None:
        wait_until(lambda: len(confirmed) == 2, "a query of each node")
        chosen.append("node2")
        wait_until(lambda: len(confirmed) == 4, "another query of each node")

    monkeypatch.setattr(
        lab, "roles", {"chosen": is_chosen, "typo": lambda node: node.exec("sh", "-c", "nosuch")}
    )
    ran = lab.run("register", during=fail_over).check()
    assert sorted(text for _, _, text in events(ran, "role", "role-end") if "chosen" in text) == [
        "node1 has the role chosen",
        "node1 no longer has the role chosen: no",
        "node2 had the role chosen to the end",
        "node2 has the role chosen",
    ]
    assert ["the role typo cannot run" in text for _, _, text in events(ran, "note")] == [True, True]


def test_a_failover_that_does_not_come_is_no_pass(lab: Lab) -> None:
    lab.roles["first"] = lambda node: node.name == "node1"
    ran = lab.run("register", faults="pause@first:until=new-first:timeout=0.5")
    assert not ran.ok
    assert "no other node took the role first within 0.5 s (node1: paused; node2: no)" in ran.error
    assert ran.verdict == "illegal", "as in a campaign, and on the command line"
    assert [one["spec"] for one in ran.faults] == ["pause@first:until=new-first:timeout=0.5"]
    assert [node.state for node in lab.nodes.values()] == ["running", "running"]


def test_a_node_that_a_healing_has_started_is_not_down_any_more(lab: Lab) -> None:
    with lab.fault("pause@node1"):
        lab.nodes["node1"].kill()
        assert lab.manual.idle() == {"node1"}
    assert (lab.nodes["node1"].state, lab.manual.active_faults) == ("running", [])


def test_a_block_has_no_fault_that_begins_later(lab: Lab) -> None:
    with pytest.raises(BadConfig, match="without when, delay and repeat"), lab.fault("kill:delay=1"):
        raise AssertionError("not here")
