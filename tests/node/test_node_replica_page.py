"""What a node shows of its replicas: on its page in a real browser, as JSON, as metrics and in `laila status`."""

from __future__ import annotations

import re

import pytest

from tests.node.replicated_nodes import leader_first, open_store, places, replica_of, run, text
from tests.support.browser import Browser
from tests.support.running_nodes import Nodes, Running
from tests.support.waiting import wait_until

pytestmark = pytest.mark.real


def metrics(node: Running) -> dict[str, float]:
    pattern = r'^laila_replica_(\w+)\{(?:\w+="(\w+)",)?store="store"\} (\S+)$'
    found = re.findall(pattern, node.get("/metrics").body.decode(), re.MULTILINE)
    return {f"{name} {label}".strip(): float(value) for name, label, value in found}


def test_the_page_shows_the_leader_and_lost_members(cluster: list[Running], browser: Browser) -> None:
    def wait_for(words: str) -> None:
        wait_until(lambda: words in browser.text("#replicas"), f"{words!r} on the page")

    def row(node: Running) -> str:
        rows = browser.run("return [...document.querySelectorAll('#replicas tr')].map(row => row.innerText)")
        return next(line for line in rows if node.address in line)

    leader, second, third = leader_first(cluster)
    browser.open(f"http://127.0.0.1:{leader.status_port}/")
    wait_for("this node leads")
    assert all(place in browser.text("#replicas") for place in places(cluster))
    assert [("this node" in row(node), "leader" in row(node)) for node in (leader, second)] == [
        (True, True),
        (False, False),
    ]

    second.kill()
    third.kill()
    wait_for("no quorum: reads and writes fail")
    assert browser.run("return document.querySelectorAll('#replicas tbody .dot.bad').length") >= 2
    assert browser.run("return document.documentElement.scrollWidth <= innerWidth")
    assert browser.errors() == []


def test_a_blank_replica_is_shown(nodes: Nodes, browser: Browser) -> None:
    node = nodes.node("n1", "--replicas", f"store={nodes.folder / 'replica'}").start().ready()
    browser.open(f"http://127.0.0.1:{node.status_port}/")
    wait_until(lambda: "belongs to no store yet" in browser.text("#replicas"), "the card")
    assert (replica_of(node)["state"], replica_of(node)["members"]) == ("blank", [])
    assert metrics(node)["rows"] == 0
    assert "quorum" not in metrics(node)


def test_status_and_metrics_follow(nodes: Nodes, cluster: list[Running]) -> None:
    leader, second, third = leader_first(cluster)
    before = metrics(third)
    with open_store(cluster) as store:
        store.save("plan", text("one"))
        path = third.state / "replica/plan.maif"
        wait_until(path.exists, "the artifact's file")
        numbers, replica = metrics(third), replica_of(third)
        assert all(numbers[name] > before[name] for name in ("rows", "bytes", "revision"))
        assert [numbers[name] for name in ("quorum", "members ok", f"info {replica['id']}")] == [1, 3, 1]
        assert [one["where"] for one in replica["members"] if one["here"]] == places([third])
        assert sum(metrics(node)["leader"] for node in cluster) == 1

        path.write_bytes(path.read_bytes()[:-1] + b"!")
        store.admin.scrub()
        assert [metrics(third)[name] for name in ("quarantined", "repairs_total")] == [1, 1]

    third.kill()
    wait_until(lambda: metrics(second)["members unreachable"] == 1, "the loss to be seen")
    shown = run(nodes, "status", "--status", f"127.0.0.1:{leader.status_port}")
    assert re.search(rf"^store +{places([third])[0]} +follower +unreachable", shown, re.MULTILINE), shown
    assert " leader " in shown
