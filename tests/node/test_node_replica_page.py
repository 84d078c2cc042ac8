"""What a node shows of the replicas that it serves: on its page in a real browser, as JSON and as metrics."""

from __future__ import annotations

import contextlib
import shutil
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from laila.artifacts import TrustSet
from laila.maif import create_maif
from laila.node.replicas import BEHIND, OK, REBUILDING, UNREACHABLE, ServedReplica, completed, replica_counts
from laila.peering.transport.identity import Identity
from laila.stores.replicated.model.replica import ReplicaIdentity
from laila.stores.replicated.remote.replica_service import ReplicaService
from laila.stores.replicated.storage.directory_replica import DirectoryReplica
from laila.stores.replicated.store import ReplicatedStore
from tests.support.browser import Browser
from tests.support.clock import ManualClock
from tests.support.running_nodes import Nodes, Running
from tests.support.waiting import wait_until

pytestmark = pytest.mark.real

SLOW = 60.0
"""Seconds for what nodes do by themselves."""


class Trio:
    """Three nodes, each with a replica of one store, and the store."""

    def __init__(self, nodes: Nodes) -> None:
        self.nodes = [
            nodes.node(name, "--replicas", f"store={nodes.folder / name}-replica")
            for name in ("n1", "n2", "n3")
        ]
        for node in self.nodes:
            node.start()
        self.where = [f"laila://{node.ready().address}/store" for node in self.nodes]
        self.store = ReplicatedStore(
            self.where, identity=Identity.ephemeral(), secret=nodes.secret, timeout=20, background=False
        )

    def save(self, name: str) -> None:
        artifact = create_maif(name)
        artifact.add_text("Critical information")
        self.store.save(name, artifact)


@pytest.fixture
def trio(nodes: Nodes) -> Iterator[Trio]:
    found = Trio(nodes)
    yield found
    found.store.close()


def shown(node: Running) -> dict[str, Any]:
    """The one replica of a node, as its status document has it."""
    (found,) = node.status()["replicas"]
    return dict(found)


def metrics(node: Running) -> dict[str, float]:
    lines = node.get("/metrics").body.decode().splitlines()
    pairs = (line.rsplit(" ", 1) for line in lines if line.startswith("laila_replica_"))
    return {name.removeprefix("laila_replica_"): float(value) for name, value in pairs}


def states(node: Running) -> list[str]:
    return [member["state"] for member in shown(node)["members"]]


def colour(browser: Browser, selector: str) -> str:
    found: str = browser.run(f"return getComputedStyle(document.querySelector({selector!r})).backgroundColor")
    return found


def test_the_page_maps_the_replicas(trio: Trio, browser: Browser) -> None:
    """A line for each, with colour and words; a dead one is called dead, a lost quorum lost, and both come back."""
    first, second, third = trio.nodes
    trio.save("plan")
    trio.save("report")
    browser.open(f"http://127.0.0.1:{first.status_port}/")
    wait_until(lambda: "quorum: 3 of 3 answer" in browser.text("#replicas"), "the map", SLOW)
    text = browser.text("#replicas")
    assert all(where in text for where in trio.where)
    assert browser.run("return document.querySelectorAll('#replicas .way').length") == 1
    wait_until(lambda: "2 names" in browser.text("#replicas"), "the names")
    dots = "return document.querySelectorAll('#replicas .map .dot.good').length"
    wait_until(lambda: browser.run(dots) == 3, "three replicas that are well")
    good = colour(browser, "#replicas tbody tr:nth-child(2) .dot")

    third.kill()
    wait_until(lambda: "quorum: 2 of 3 answer" in browser.text("#replicas"), "one that is missed", SLOW)
    third_row = "#replicas tbody tr:nth-child(3)"
    # A question that the kill interrupted gives another reason, until the next question.
    wait_until(lambda: "not connected" in browser.text(third_row), "the reason", SLOW)
    assert "does not answer" in browser.text(third_row)
    assert colour(browser, "#replicas tbody tr:nth-child(3) .dot") != good
    assert browser.run("return document.documentElement.scrollWidth <= innerWidth")

    second.kill()
    wait_until(
        lambda: "quorum lost: saves and loads fail" in browser.text("#replicas"), "the lost quorum", SLOW
    )
    second.start()
    third.start()
    wait_until(lambda: "quorum: 3 of 3 answer" in browser.text("#replicas"), "all again", SLOW)
    assert browser.errors() == []


def test_a_replica_that_no_store_used(nodes: Nodes, browser: Browser) -> None:
    """Is shown, and said to be unused."""
    node = nodes.node("n1", "--replicas", f"store={nodes.folder / 'replica'}").start().ready()
    browser.open(f"http://127.0.0.1:{node.status_port}/")
    wait_until(lambda: "no store has used it yet" in browser.text("#replicas"), "the card")
    found = shown(node)
    assert (found["store"], found["state"], found["names"], found["members"]) == ("store", "blank", 0, [])
    assert metrics(node)['names{store="store"}'] == 0


def test_status_and_metrics_follow(trio: Trio) -> None:
    """Names, lag, repairs and quarantine, as numbers. What a node owes to another survives its restart."""
    first, _, third = trio.nodes
    trio.save("plan")
    wait_until(lambda: states(first) == ["ok", "ok", "ok"], "all to be ok", SLOW)
    found = shown(first)
    assert [member["where"] for member in found["members"]] == trio.where
    assert [member["here"] for member in found["members"]] == [True, False, False]
    assert (found["number"], found["quorum"], found["lag"], found["owed"]) == (1, True, 0, 0)
    numbers = metrics(first)
    assert numbers['membership{store="store"}'] == 1
    assert numbers['quorum{store="store"}'] == 1
    assert numbers['members{state="ok",store="store"}'] == 3
    assert numbers['lag{store="store"}'] == 0
    assert numbers['puts_total{store="store"}'] >= 1
    assert numbers['bytes_total{direction="in",store="store"}'] > 100
    assert numbers['compared_timestamp_seconds{store="store"}'] > first.status()["started"]

    third.kill()
    wait_until(lambda: states(first)[2] == "unreachable", "the loss to be seen", SLOW)
    assert metrics(first)['members{state="unreachable",store="store"}'] == 1
    trio.save("missed")
    wait_until(lambda: shown(first)["owed"] == 1, "the debt", SLOW)
    first.kill()
    first.start().ready()
    wait_until(lambda: shown(first)["owed"] == 1, "the debt after the restart", SLOW)
    third.start().ready()
    wait_until(lambda: shown(third)["names"] == 2, "what was missed to be brought", SLOW)
    wait_until(lambda: shown(first)["owed"] == 0, "the debt to be paid", SLOW)
    wait_until(
        lambda: sum(metrics(node)['repairs_total{store="store"}'] for node in trio.nodes) >= 1,
        "the repair",
        SLOW,
    )

    path = Path(str(shown(third)["where"])) / "plan.maif"
    data = bytearray(path.read_bytes())
    data[-20] ^= 1
    path.write_bytes(data)

    def quarantined() -> bool:
        trio.store.scrub()
        return metrics(third)['quarantined{store="store"}'] == 1

    wait_until(quarantined, "the quarantine", SLOW)
    wait_until(lambda: metrics(third)['suspect{store="store"}'] == 0, "the repair", SLOW)


@pytest.mark.parametrize("case", ["stamp after the membership", "joins again", "another store"])
def test_a_node_maintains_its_replica_under_the_id_that_it_has_now(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, case: str
) -> None:
    """Under another id it would never scrub the replica."""
    monkeypatch.setattr("laila.node.replicas.COMPARE_INTERVAL", 0.05)
    identity, (own, *others) = Identity.ephemeral(), [tmp_path / name for name in "abc"]
    ids: list[str] = []

    def open_store(id: str) -> ReplicatedStore:
        ids.append(id)
        return ReplicatedStore(
            [own], identity=identity, state=tmp_path / "state", maintain=(id,), create=False
        )

    with contextlib.ExitStack() as undo:
        store = undo.enter_context(ReplicatedStore([own, *others], identity=identity, background=False))
        replica = DirectoryReplica(own, TrustSet([identity]))
        served = ServedReplica("store", ReplicaService(replica, TrustSet([identity])))
        undo.callback(served.close)
        undo.callback(served.end)
        real_identity = replica.identity
        wait_until(lambda: real_identity().replica, "the stamp")
        if case == "stamp after the membership":
            monkeypatch.setattr(replica, "identity", lambda: real_identity() if ids else ReplicaIdentity())
        served.maintain(open_store)
        wait_until(lambda: ids and served.view()["members"], "the first comparison")
        if case == "joins again":
            store.remove_replica(own)
            shutil.rmtree(own / ".laila")
            store.add_replica(own)
        elif case == "another store":
            store.close()
            (own / ".laila").rename(tmp_path / "old")
            ReplicatedStore([own], identity=identity, background=False).close()
        wait_until(
            lambda: ids[-1] == real_identity().replica != ids[0], "the store to be opened with the new id"
        )
        wait_until(
            lambda: [one["id"] for one in served.view()["members"] if one["here"]] == ids[-1:], "its own row"
        )


def test_numbers_of_one_replica(tmp_path: Path) -> None:
    """Names, those that it is unsure of, and those in quarantine, also when the digest tree has many parts."""
    identity = Identity.ephemeral()
    with (
        ReplicatedStore([tmp_path / "r"], identity=identity, background=False) as store,
        contextlib.closing(DirectoryReplica(tmp_path / "r", TrustSet([identity]))) as replica,
    ):
        for number in range(40):  # more than a part that is not divided
            store.save(f"name{number}", create_maif("x"))
        assert replica_counts(replica) == {"names": 40, "quarantined": 0, "suspect": 0}
        for name in ("name1", "name30"):
            replica.mark_suspect(name, "a test")
        assert replica_counts(replica) == {"names": 38, "quarantined": 2, "suspect": 2}


def test_waiting_does_not_stop_the_comparisons_for_long(monkeypatch: pytest.MonkeyPatch) -> None:
    """Only comparisons that are slow again and again, while all members answer, take 1/20 of the time."""
    clock = ManualClock()
    monkeypatch.setattr("laila.node.replicas.time", SimpleNamespace(monotonic=clock.now, time=clock.wall))
    served = ServedReplica("store", Mock(**{"replica.identity.return_value": ReplicaIdentity()}))
    served.service.counts = {"puts": 0}

    def pause_after(seconds: float, state: str = OK) -> float:
        def status(timeout: float, between_nodes: bool) -> dict[str, Any]:
            clock.advance(seconds)
            return found({}, {"state": state})

        return served._compare(Mock(status=status))

    assert [pause_after(seconds) for seconds in (3, 0, 3, 3, 0)] == [4, 4, 4, 60, 4]
    assert [pause_after(5, UNREACHABLE) for _ in range(3)] == [4, 30, 30]

    compared = []
    for _ in range(10):  # under heavy writes: until all members count again, and then every half minute
        served.service.counts["puts"] += 5000
        before = served._last_status
        clock.advance(pause_after(0))
        compared.append(served._last_status is not before)
    assert compared == [True, *[False] * 7, True, False]


def found(*members: dict[str, Any], quorum: bool = True) -> dict[str, Any]:
    """What a store says of its replicas."""
    rows = [
        {"id": f"id{n}", "where": f"/r{n}", "state": OK, "behind": 0, "error": "", **one}
        for n, one in enumerate(members)
    ]
    return {"number": 4, "changing": False, "quorum": quorum, "replicas": rows}


def kept(*owed: int | str) -> dict[str, Any]:
    """What a keeper says."""
    rows = [{"id": f"id{n}", "owed": one} for n, one in enumerate(owed)]
    return {"problem": None, "repairs": 1, "quorum_failures": 2, "replicas": rows}


def test_a_view_is_completed_by_what_is_known_of_the_others() -> None:
    """States of all, debts, and when they were compared; of the replica here its own word counts."""
    here = {"state": OK, "error": None, "names": 7}
    others = ({}, {"state": BEHIND, "behind": 2}, {"state": UNREACHABLE, "behind": None, "error": "gone"})
    view = completed(here, found(*others), kept(0, 2, "everything"), {"id0"}, {"id0": 5.0, "id1": 4.0})
    assert [(one["state"], one["here"], one["owed"], one["compared"]) for one in view["members"]] == [
        (OK, True, 0, 5.0),
        (BEHIND, False, 2, 4.0),
        (UNREACHABLE, False, 7, None),
    ]
    names = ("quorum", "number", "owed", "lag", "compared", "repairs", "quorum_failures")
    assert [view[name] for name in names] == [True, 4, 9, 0, 5.0, 1, 2]
    rebuilt = {"state": REBUILDING, "error": None, "names": None}
    view = completed(rebuilt, found({}, {}, quorum=False), kept(), {"id0"}, {})
    assert [one["state"] for one in view["members"]] == [REBUILDING, OK]
    assert view["quorum"] is False
