"""Nodes that exit unexpectedly: recorded, restarted where their policy says so, and no business of a fault's."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from types import SimpleNamespace
from typing import Any

import pytest

from laila.errors import LabError
from laila.lab.drivers.base import ExitStatus, NodeState
from laila.lab.drivers.capabilities import Restarts
from laila.lab.run.exits import ExitWatch
from tests.support.waiting import wait_until


class Nodes:
    """A driver of nodes that only have a state."""

    topology = SimpleNamespace(names=("east", "west"))

    def __init__(self) -> None:
        self.states = dict.fromkeys(self.topology.names, NodeState.RUNNING)
        self.lives = dict.fromkeys(self.topology.names, 1)
        self.policy = True
        self.one_shots: set[str] = set()

    def state(self, name: str) -> NodeState:
        return self.states[name]

    def has_finished(self, name: str) -> bool:
        return name in self.one_shots

    def require(self, capability: type) -> object:
        assert capability is Restarts
        return self

    def started_at(self, name: str) -> str:
        return str(self.lives[name])

    def exit_status(self, name: str) -> ExitStatus:
        if self.states[name] is not NodeState.EXITED:
            raise LabError("it runs")
        return ExitStatus(3)

    def logs(self, name: str) -> bytes:
        return b"began\nout of cheese\n    +------------\n"  # as an ExceptionGroup ends

    def restart_by_policy(self, name: str) -> bool:
        if self.policy:
            self.states[name] = NodeState.RUNNING
            self.lives[name] += 1
        return self.policy


@pytest.fixture
def nodes() -> Nodes:
    return Nodes()


@pytest.fixture
def watch(nodes: Nodes) -> Iterator[Callable[..., ExitWatch]]:
    with ExitStack() as stack:

        def begun(**more: Any) -> ExitWatch:
            exit_watch = ExitWatch(nodes, **more)  # type: ignore[arg-type]  # all that it asks for
            stack.enter_context(exit_watch.watching())
            return exit_watch

        yield begun


def test_a_node_that_exits_is_named_and_restarted(nodes: Nodes, watch: Any) -> None:
    told: list[tuple[str, str]] = []
    found = watch(exited=lambda node, text: told.append((node, text)))
    nodes.states["west"] = NodeState.EXITED
    wait_until(lambda: "restarted" in found.summary(), "the restart")
    assert told == [("west", "west exited by itself with code 3 (out of cheese)")]
    assert found.summary() == f"{told[0][1]} and was restarted by its policy"
    assert found.down("west") == found.down("east") == ""
    assert found.covers("west", found.exits[0].at, found.exits[0].at, 0.0)
    assert not found.covers("east", found.exits[0].at, found.exits[0].at, 0.0)


def test_the_next_fault_waits_for_a_node_that_is_being_restarted(nodes: Nodes, watch: Any) -> None:
    ready = threading.Event()
    found = watch(ready=lambda node: ready.wait(30))
    nodes.states["west"] = NodeState.EXITED
    waiting = threading.Thread(target=found.settle, args=(30,))
    waiting.start()
    wait_until(lambda: bool(found.exits), "the exit to be seen")
    assert waiting.is_alive()
    ready.set()
    waiting.join()
    assert "restarted" in found.summary()
    nodes.policy = False
    nodes.states["east"] = NodeState.EXITED
    found.settle(30)
    assert found.down("east")


def test_the_end_of_a_one_shot_service_is_expected(nodes: Nodes, watch: Callable[..., ExitWatch]) -> None:
    nodes.one_shots.add("west")
    nodes.states["west"] = NodeState.EXITED
    found = watch()
    found.settle(60)
    assert found.finished == {"west"}
    assert not found.exits


def test_a_node_without_a_policy_stays_down(nodes: Nodes, watch: Any) -> None:
    nodes.policy = False
    away: set[str] = set()
    found = watch(stopped_by_fault=away.__contains__, exited=lambda node, text: away.add(node))
    nodes.states["west"] = NodeState.EXITED
    wait_until(lambda: bool(found.down("west")), "the exit to be seen")
    assert found.down("west") == "west exited by itself with code 3 (out of cheese)"
    assert len(found.exits) == 1


def test_a_node_that_somebody_else_restarted_at_once_is_named(nodes: Nodes, watch: Any) -> None:
    """An engine restarts a container within 0.1 s, and between two looks it has never been away."""
    asked = threading.Event()
    nodes.started_at = lambda name: (asked.set(), str(nodes.lives[name]))[1]  # type: ignore[method-assign]
    found = watch()
    wait_until(asked.is_set, "the first look")
    wait_until(lambda: not asked.clear() and asked.wait(5), "the second look, when the first is over")
    nodes.lives["east"] += 1
    wait_until(lambda: "east exited by itself" in found.summary(), "the exit to be seen")


def test_a_node_that_a_fault_has_ended_did_not_exit_by_itself(nodes: Nodes, watch: Any) -> None:
    asked: list[str] = []
    found = watch(stopped_by_fault=lambda node: (asked.append(node), node == "west")[1])
    nodes.states["west"] = NodeState.EXITED
    wait_until(lambda: asked.count("west") >= 3, "three looks")
    assert found.exits == []
