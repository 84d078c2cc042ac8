"""What a node shows of its replicas: on its page in a real browser, as JSON, as metrics and in `laila status`."""

from __future__ import annotations

import re
import signal

import pytest

from laila.node.replicas import _member_view
from tests.node.replicated_nodes import connect, leader_first, open_store, places, replica_of, run, text
from tests.support.browser import Browser
from tests.support.running_nodes import Nodes, Running
from tests.support.waiting import wait_until

pytestmark = pytest.mark.real


def metrics(node: Running) -> dict[str, float]:
    pattern = r'^laila_replica_(\w+)\{(?:\w+="(\w+)",)?store="store"\} (\S+)$'
    found = re.findall(pattern, node.get("/metrics").body.decode(), re.MULTILINE)
    return {f"{name} {label}".strip(): float(value) for name, label, value in found}


GREEN_DOTS = """
const probe = document.body.appendChild(document.createElement("i"));
probe.style.color = "var(--ok)";
const green = getComputedStyle(probe).color;
probe.remove();
return [...document.querySelectorAll(".dot")].filter((dot) => getComputedStyle(dot).backgroundColor === green).length;
"""


def test_the_page_never_looks_better_than_the_store(nodes, cluster, browser, tmp_path):
    def wait_for(words, selector="#replicas"):
        wait_until(lambda: words in browser.text(selector), f"{words!r} on the page")

    def row(node):
        rows = browser.run("return [...document.querySelectorAll('#replicas tr')].map(row => row.innerText)")
        return next(line for line in rows if node.address in line)

    leader, second, third = leader_first(cluster)
    with connect(nodes, leader.address, "shop") as shop, shop.lock("report"), shop.agent("ann") as ann:
        assert ann.run(lambda task: {"done": True}, ["one", "two"]).finished == 2
        browser.open(f"http://127.0.0.1:{second.status_port}/")
        wait_for("\t1\t1\t2", "#pools")
    wait_for("working; it survives 1 failure")
    assert [row(node).split()[0] for node in cluster] == ["n0", "n1", "n2"]
    assert [("this node" in row(node), "leader" in row(node)) for node in (leader, second)] == [
        (False, True),
        (True, False),
    ]
    assert browser.run(GREEN_DOTS) > 5
    browser.screenshot(tmp_path / "well.png")

    third.kill()
    wait_for("still working; one more failure stops it")
    assert browser.text("#state") == "degraded"
    assert row(third).startswith(third.name)
    assert browser.run("return document.querySelector('#pools .dot').className") == "dot warn"
    browser.screenshot(tmp_path / "degraded.png")

    browser.resize(320, 700)
    browser.dark(True)
    cells = "[...document.querySelectorAll('td')].map((cell) => cell.getBoundingClientRect().right)"
    assert browser.run(f"return Math.max(document.documentElement.scrollWidth, ...{cells}) <= innerWidth")
    browser.screenshot(tmp_path / "phone.png")
    browser.run("scrollTo(0, 400)")
    links = browser.text("#links")
    wait_until(lambda: browser.text("#links") != links, "a refresh")
    assert browser.run("return scrollY") > 300
    browser.resize()

    leader.kill()
    wait_for("no quorum: reads and writes fail")
    assert (browser.text("#state"), browser.run(GREEN_DOTS)) == ("no quorum", 0)
    browser.screenshot(tmp_path / "lost.png")
    assert browser.errors() == []


@pytest.mark.parametrize("has_answer", [True, False])
def test_a_follower_shows_another_one_as_the_leader_sees_it(has_answer):
    own = {"id": "b", "leader": "a", "cannot_reach": {}}
    of_leader = {"id": "a", "followers": {"c": {"lag": 300, "problem": "", "behind": True}}}
    member = _member_view(own, of_leader if has_answer else None, "c", "node3", True)
    assert (member["state"], member["lag"]) == (("behind", 300) if has_answer else ("unknown", None))


def test_a_follower_knows_the_lag_of_a_member_that_is_frozen(nodes, cluster):
    def seen():
        return next(one for one in replica_of(second)["members"] if one["name"] == third.name)

    leader, second, third = leader_first(cluster)
    third.signal(signal.SIGSTOP)
    with open_store([leader]) as store:
        for number in range(5):
            store.save(f"plan-{number}", text("one"))
    wait_until(lambda: (seen()["lag"] or 0) >= 5 and seen()["state"] != "ok", "the lag")
    third.signal(signal.SIGCONT)
    wait_until(lambda: (seen()["state"], seen()["lag"]) == ("ok", 0), "the member to catch up")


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
        assert [numbers[name] for name in ("quorum", f"info {replica['id']}")] == [1, 1]
        wait_until(lambda: metrics(third)["members ok"] == 3, "what the leader knows")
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
