"""Faults of the network: who is parted from whom, on links that a program carries, and what cannot be done."""

from __future__ import annotations

import itertools
import os
import random
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import ClassVar

import pytest

from laila.errors import BadConfig, LabError
from laila.lab import drivers, faults
from laila.lab.drivers import run_registry
from laila.lab.drivers.base import Driver, unsupported_reason
from laila.lab.drivers.capabilities import Agents, Links, Packets
from laila.lab.drivers.process_id import ProcessId
from laila.lab.faults import fault_journal, link_selection
from laila.lab.faults.base import FaultContext
from laila.lab.faults.schedule import FaultSpec
from laila.lab.topology import Topology
from tests.support.effort import left_out
from tests.support.fault_conformance import FaultConformance, made
from tests.support.tiny_labs import tiny

pytestmark = pytest.mark.real

LINK_FAULTS = ("bandwidth", "isolate", "latency", "one-way", "partition", "refuse", "reset")


class TestNetworkFaultsOfProcesses(FaultConformance):
    driver_name = "process"
    heals_alone = True
    specs: ClassVar[tuple[str, ...]] = (
        "partition",
        "isolate@node2",
        "one-way@node1/node2",
        "latency:ms=60:jitter=20@node2",
        "bandwidth:kbit=800@node1/node3",
        "reset@node2",
        "reset:again=1@node1/node2",
        "refuse@node3",
    )
    turns: ClassVar[tuple[str, ...]] = ("partition@node1/node2+latency:ms=60@node1/node3+refuse@node2/node3",)
    test_it_heals_when_its_controller_and_its_agents_are_killed = left_out("they have no agents")

    def test_loss_cannot_be_done_and_it_says_what_to_do(self, driver: Driver) -> None:
        why = faults.KINDS["loss"].unsupported_reason(driver)
        assert "cannot drop packets; use --driver docker" in why

    def test_only_new_connections_cannot_be_told_from_others(self, driver: Driver) -> None:
        with pytest.raises(BadConfig, match="use --driver docker for new=1"):
            faults.make(context(driver), FaultSpec.parse("one-way:new=1"))


@pytest.mark.thorough(but=["ring", "bridge"])
class TestShapesOfPartitions(FaultConformance):
    """Five nodes, so that every shape differs from the others; and more faults at once than three have links for."""

    driver_name = "process"
    heals_alone = True
    specs: ClassVar[tuple[str, ...]] = ()
    turns: ClassVar[tuple[str, ...]] = ("isolate@node1+one-way@node2/node3+reset:again=1@node2/node4",)
    test_it_can_be_done_here = left_out("TestNetworkFaultsOfProcesses covers that")
    test_it_is_seen_while_it_lasts_and_only_then = left_out("TestNetworkFaultsOfProcesses covers that")
    test_it_heals_when_its_controller_and_its_agents_are_killed = left_out(
        "TestNetworkFaultsOfProcesses covers that"
    )

    @classmethod
    def shape(cls) -> Topology:
        return tiny(5)

    @pytest.mark.parametrize("shape", link_selection.SHAPES)
    def test_a_shape_cuts_what_it_says_and_nothing_else(self, driver: Driver, shape: str) -> None:
        """By its proofs, and by programs beside the nodes that know nothing of faults."""
        every = set(itertools.permutations(driver.topology.names, 2))
        with made(driver, f"partition:shape={shape}") as (fault,):
            entry = fault_journal.inject(fault)
            affected = set(fault.selection.affected)
            assert affected < every
            proof = fault.prove()
            assert connected(driver) == every - affected
            fault_journal.heal(fault, entry)
            print(f"\n{shape}: {proof}; {fault.prove_healed()}")
        assert connected(driver) == every


DIALS = """
import select, socket, sys, time
connections = [socket.socket() for _ in sys.argv[1:]]
for connection, address in zip(connections, sys.argv[1:]):
    host, port = address.rsplit(":", 1)
    connection.setblocking(False)
    connection.connect_ex((host, int(port)))
time.sleep(0.2)  # the kernel completes a connection on loopback at once, whatever the proxy is doing
done = select.select([], connections, [], 0)[1]
print(*(int(each in done and not each.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)) for each in connections))
"""


def connected(driver: Driver) -> set[tuple[str, str]]:
    """Ways on which a new connection is made now, each dialed from beside its beginning."""

    def seen_from(name: str) -> set[tuple[str, str]]:
        others = [other for other in driver.topology.names if other != name]
        doors = [driver.peer_address(other, seen_from=name) for other in others]
        reported = driver.exec(name, [sys.executable, "-ISc", DIALS, *doors], timeout=60)
        assert reported.code == 0, reported.stderr
        return {
            (name, other) for other, got in zip(others, reported.stdout.split(), strict=True) if got == b"1"
        }

    with ThreadPoolExecutor(5) as pool:
        return set().union(*pool.map(seen_from, driver.topology.names))


@pytest.fixture
def driver() -> Iterator[Driver]:
    """Of a run in which nothing was made."""
    shape = tiny(5)
    run = run_registry.Run(
        run_registry.new_run_id(), "process", shape.to_dict(), "check", ProcessId.of(os.getpid())
    )
    run.save()
    found = drivers.make(run, shape)
    yield found
    found.close()


def context(driver: Driver, seed: int = 1) -> FaultContext:
    return FaultContext(driver, driver.topology.names, random.Random(seed))  # noqa: S311  a seed that is told


def of(driver: Driver, text: str, seed: int = 1) -> link_selection.LinkSelection:
    fault = faults.make(context(driver, seed), FaultSpec.parse(text))
    found: link_selection.LinkSelection = fault.selection  # type: ignore[attr-defined]  # every fault of the network has them
    return found


def links(text: str) -> set[tuple[str, str]]:
    """`12 34`: node1 with node2, node3 with node4."""
    return {(f"node{word[0]}", f"node{word[1]}") for word in text.split()}


@pytest.mark.parametrize(
    ("text", "affected", "shaded"),
    [
        ("partition@node2", "12 23 24 25", "2"),
        ("partition@node1.node2", "13 14 15 23 24 25", "12"),
        ("partition@node1/node3", "13", "13"),
        ("partition@node1/node2.node3", "12 13", "1"),
        ("partition@node1/node2/node3", "12 13 23", "123"),
        ("partition@*", "12 13 14 15 23 24 25 34 35 45", "12345"),
        ("latency@node1.node2.node3.node4.node5", "12 13 14 15 23 24 25 34 35 45", "12345"),
        ("isolate@node1.node2", "12 13 14 15 23 24 25", "12"),
    ],
)
def test_both_directions_between_the_groups_are_affected(
    driver: Driver, text: str, affected: str, shaded: str
) -> None:
    found = of(driver, text)
    assert set(found.links) == links(affected)
    assert set(found.affected) == {way for a, b in links(affected) for way in ((a, b), (b, a))}
    assert set(found.nodes) == {f"node{one}" for one in shaded}
    every = set(itertools.permutations(driver.topology.names, 2))
    assert set(found.unaffected) == every - set(found.affected)


def test_one_way_affects_one_direction(driver: Driver) -> None:
    assert of(driver, "one-way@node1/node2.node3").affected == (("node1", "node2"), ("node1", "node3"))
    assert set(of(driver, "one-way@node5").affected) == {("node5", f"node{n}") for n in range(1, 5)}
    assert set(of(driver, "one-way@node1/node2").unaffected_links) == set(
        of(driver, "partition@node1/node2").unaffected_links
    )


def degrees(found: link_selection.LinkSelection) -> list[int]:
    """With how many others each node is connected still, fewest first."""
    return sorted(sum(name in link for link in found.unaffected_links) for name in found.ends)


@pytest.mark.parametrize(
    ("shape", "count", "still"),
    [
        ("pair", 1, [3, 3]),
        ("halves", 6, [1, 1, 2, 2, 2]),
        ("majority", 6, [1, 1, 2, 2, 2]),
        ("bridge", 4, [2, 2, 2, 2]),
        ("ring", 5, [2, 2, 2, 2, 2]),
    ],
)
def test_shapes(driver: Driver, shape: str, count: int, still: list[int]) -> None:
    found = of(driver, f"partition:shape={shape}")
    assert len(found.links) == count
    assert degrees(found) == still


def test_a_bridge_joins_two_halves(driver: Driver) -> None:
    found = of(driver, "partition:shape=bridge")
    (bridge,) = set(driver.topology.names) - set(found.ends)
    assert bridge not in found.nodes
    assert sum(bridge in link for link in found.unaffected_links) == 4


def test_a_ring_is_one_ring(driver: Driver) -> None:
    near = of(driver, "partition:shape=ring").unaffected_links
    reached = {"node1"}
    for _ in range(5):
        reached |= {b for a, b in (*near, *((b, a) for a, b in near)) if a in reached}
    assert reached == set(driver.topology.names)


def test_the_seed_chooses_and_chooses_the_same_again(driver: Driver) -> None:
    for text in ("partition", "partition:shape=halves", "isolate", "latency"):
        assert of(driver, text, 3) == of(driver, text, 3)
        assert len({of(driver, text, seed) for seed in range(20)}) > 2


@pytest.mark.parametrize(
    ("text", "why"),
    [
        ("partition@node9", "there is no node node9; the nodes are node1, node2"),
        ("partition@node1/node1", "node1 cannot be on two sides"),
        ("partition@node1/*", r"there is no node \*; .* \* for all"),
        ("partition:shape=star", "unknown shape 'star'; choose from pair, halves, majority, bridge, ring"),
        ("partition:shape=ring@node1", "a shape chooses its own nodes"),
        ("isolate@node1/node2", "isolation has no sides"),
        ("one-way@node1/node2/node3", "at most two groups"),
        ("latency:ms=0", "ms must be between 2 and 10000, not 0"),
        ("latency:ms=fast", "'fast' is not a valid float"),
        ("loss:percent=101", "percent must be between 1 and 100"),
        ("bandwidth:kbit=1", "kbit must be between 64 and"),
        ("refuse:hard=1", "refuse has no option hard; its options are when"),
    ],
)
def test_what_makes_no_sense_is_refused_with_what_does(driver: Driver, text: str, why: str) -> None:
    with pytest.raises(BadConfig, match=why):
        faults.make(context(driver), FaultSpec.parse(text))


def test_a_small_lab_has_no_ring() -> None:
    shape = tiny(3)
    run = run_registry.Run(
        run_registry.new_run_id(), "process", shape.to_dict(), "check", ProcessId.of(os.getpid())
    )
    small = drivers.make(run, shape)
    with pytest.raises(BadConfig, match="a ring needs 4 nodes or more, not 3"):
        of(small, "partition:shape=ring")
    assert len(of(small, "partition:shape=bridge").links) == 1
    small.close()


def test_processes_have_links_and_no_packets(driver: Driver) -> None:
    assert unsupported_reason(driver, Links) == ""
    assert unsupported_reason(driver, Packets) != ""
    for kind in LINK_FAULTS:
        assert faults.KINDS[kind].unsupported_reason(driver) == ""
    with pytest.raises(LabError):
        driver.require(Agents).open("node1")
