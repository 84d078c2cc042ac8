"""The verdicts on a store and on a node are never better than what is known."""

import pytest

from laila.node.health import of_node, of_store


def store(*states, quorum=True, learners=()):
    members = [{"state": state, "voter": True} for state in states]
    members += [{"state": state, "voter": False} for state in learners]
    replica = {"state": states[0], "id": "1f", "quorum": quorum, "members": members}
    return replica | {"health": of_store(replica)}


@pytest.mark.parametrize(
    ("replica", "level", "text"),
    [
        (store("ok", "ok", "ok"), "good", "working; it survives 1 failure"),
        (store(*["ok"] * 5), "good", "working; it survives 2 failures"),
        (store("ok"), "good", "working; it needs every member"),
        (store("ok", "ok", "unreachable"), "warn", "still working; one more failure stops it"),
        (store("ok", "ok", "behind"), "warn", "still working; one more failure stops it"),
        (store(*["ok"] * 4, "unreachable"), "warn", "still working; it survives 1 failure"),
        (store("ok", "ok", "ok", learners=["rebuilding"]), "warn", "still working; it survives 1 failure"),
        (store("ok", "ok", "unknown"), "warn", "the leader has not said how the other members are"),
        (store("ok", "unreachable", "unreachable"), "bad", "no quorum: reads and writes fail"),
        (store("ok", "ok", "ok", quorum=False), "bad", "no quorum: reads and writes fail"),
    ],
)
def test_a_store_is_judged_by_the_failures_that_it_can_still_take(replica, level, text):
    assert replica["health"] == {"level": level, "text": text}


@pytest.mark.parametrize(
    ("reasons", "stores", "dialer", "expected"),
    [
        ([], [store("ok", "ok", "ok")], "up", "good ready"),
        ([], [], "waiting", "warn degraded"),
        ([], [store("ok", "ok", "unreachable")], "up", "warn degraded"),
        ([], [store("ok", "ok", "ok", quorum=False)], "up", "bad no quorum"),
        (["the disk is full"], [store("ok", "ok", "ok")], "up", "bad not ready"),
    ],
)
def test_a_node_is_as_well_as_its_worst_part(reasons, stores, dialer, expected):
    assert " ".join(of_node("ready", reasons, stores, [{"state": dialer}]).values()) == expected
