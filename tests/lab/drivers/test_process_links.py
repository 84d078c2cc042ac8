"""Nodes that are processes reach each other only over links that the lab carries, and so can be parted.

What faults do to these links is shown by `test_fault_network`.
"""

from __future__ import annotations

import contextlib
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from laila.errors import BadConfig, LabError
from laila.lab import drivers
from laila.lab.drivers import run_registry
from laila.lab.drivers.base import unsupported_reason
from laila.lab.drivers.capabilities import Links, Packets
from laila.lab.drivers.client_connection import RemoteClient
from laila.lab.drivers.process.driver import ProcessDriver
from laila.lab.drivers.process_id import ProcessId
from laila.lab.run import persistent_labs
from laila.lab.topology import Topology
from laila.promises.builtin_topologies import replicated
from tests.support import forked
from tests.support.labs import IMPORTS, open_client, processes_of
from tests.support.waiting import wait_until

pytestmark = pytest.mark.real

NAMES = ("node1", "node2", "node3")


def shape() -> Topology:
    """Nodes that have 6 s to answer a ping: links that are not cut must stay up on a busy machine."""
    return replace(replicated(3), dead_after=8.0)


@pytest.fixture(scope="module")
def home(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("module-home")


@pytest.fixture(autouse=True)
def _same_home(home: Path, lab_home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("LAILA_LAB_HOME", str(home))


class Nodes:
    """Three that run, and a client beside each."""

    def __init__(self, driver: ProcessDriver) -> None:
        self.driver = driver
        self.clients: dict[str, RemoteClient] = {}

    def start(self) -> None:
        for name in NAMES:
            self.driver.start(name)
        for name in NAMES:
            self.clients[name] = open_client(self.driver, name)
        self.wait(dict.fromkeys(NAMES, 2))

    def up(self, name: str) -> list[str]:
        """Whom the node itself lists as connected."""
        found = self.clients[name].must("peers", timeout=60)["peers"]
        return sorted(str(item["peer_name"]) for item in found if item["state"] == "up")

    def wait(self, counts: dict[str, int]) -> None:
        for name, count in counts.items():
            wait_until(lambda: len(self.up(name)) == count, f"{name} to see {count} others")  # noqa: B023  asked at once

    def dialed(self, beside: str, address: str) -> str:
        """What a program beside a node gets that dials: an empty text when it is let in, else the error's name."""
        script = (
            "import socket, sys\n"
            "host, _, port = sys.argv[1].partition(':')\n"
            "try: socket.create_connection((host, int(port)), 0.7).close()\n"
            "except OSError as error: print(type(error).__name__)\n"
        )
        return self.driver.exec(beside, [sys.executable, "-c", script, address]).stdout.decode().strip()


@pytest.fixture(scope="module")
def nodes(home: Path) -> Iterator[Nodes]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("LAILA_LAB_HOME", str(home))
        run = run_registry.Run(
            run_registry.new_run_id(), "process", shape().to_dict(), "check", ProcessId.of(os.getpid())
        )
        run.save()
        with drivers.make(run, shape()) as driver:
            assert isinstance(driver, ProcessDriver)
            driver.prepare()
            started = Nodes(driver)
            started.start()
            yield started
            patch.setenv("LAILA_LAB_HOME", str(home))
            for client in started.clients.values():
                client.close()


def connections(pid: int) -> set[tuple[int, int]]:
    """(own port, other port) of every established TCP connection of a process, by the kernel's word."""
    inodes = set()
    for link in Path(f"/proc/{pid}/fd").iterdir():
        try:
            inodes.add(str(link.readlink()))
        except OSError:
            continue  # closed meanwhile
    found = set()
    for line in Path("/proc/net/tcp").read_text().splitlines()[1:]:
        words = line.split()
        if words[3] == "01" and f"socket:[{words[9]}]" in inodes:
            found.add((int(words[1].rpartition(":")[2], 16), int(words[2].rpartition(":")[2], 16)))
    return found


def test_no_node_has_a_connection_to_another_one_but_over_the_links(nodes: Nodes) -> None:
    """By the kernel's word: what one node holds in its hands, no other node holds at its other end."""
    held: dict[str, set[tuple[int, int]]] = {}

    def all_carried() -> bool:
        """Three links of two ends each; two nodes that have dialed each other at once may still be choosing one."""
        held.update({name: connections(nodes.driver.main_pid(name)) for name in NAMES})
        carried = connections(nodes.driver.require(Links).hello()["pid"])
        return sum(len({(b, a) for a, b in own} & carried) for own in held.values()) >= 6

    wait_until(all_carried, "three links over the program")
    for name, own in held.items():
        others = set().union(*(held[other] for other in NAMES if other != name))
        assert not {(b, a) for a, b in own} & others, f"{name} reaches another node directly"


def test_what_a_node_tells_others_of_itself_leads_over_the_links(nodes: Nodes) -> None:
    """The advertised address, and every address that it dials; its own port is known to programs beside it only."""
    driver = nodes.driver
    own = {name: str(driver.address(name)) for name in NAMES}
    for name in NAMES:
        status = nodes.clients[name].must("status")["status"]
        assert status["advertise"] == driver.peer_address(name)
        assert not {str(item["address"]) for item in status["peers"]} & set(own.values())
        told = driver.exec(name, ["env"]).stdout.decode()
        assert [other for other in NAMES if own[other] in told] == [name]
    addresses = [driver.peer_address(a, seen_from=b) for a in NAMES for b in ("", *NAMES)]
    assert len(set(addresses)) == len(addresses)
    assert driver.peer_address("node1", seen_from="node1") == str(driver.address("node1"))
    with pytest.raises(BadConfig, match="it has node1, node2, node3"):
        driver.peer_address("node1", seen_from="nope")


@pytest.mark.thorough
def test_a_cut_pair_finds_no_way_around(nodes: Nodes) -> None:
    """Each still sees the third node, which sees both; they go on dialing each other, in vain."""
    links = nodes.driver.require(Links)
    pairs = [("node1", "node2"), ("node2", "node1")]
    links.rule("pair", pairs, drop=True)
    nodes.wait({"node1": 1, "node2": 1})
    end = time.monotonic() + 2.5
    while time.monotonic() < end:
        assert [nodes.up(name) for name in NAMES] == [["node3"], ["node3"], ["node1", "node2"]]
        time.sleep(0.1)
    driver = nodes.driver
    assert nodes.dialed("node1", driver.peer_address("node2", seen_from="node1")) == "TimeoutError"
    assert nodes.dialed("node1", driver.peer_address("node2")) == "TimeoutError"
    assert nodes.dialed("node1", driver.peer_address("node3", seen_from="node1")) == ""
    links.clear("pair")
    nodes.wait(dict.fromkeys(NAMES, 2))


def test_a_node_that_is_down_refuses_at_every_address(nodes: Nodes) -> None:
    """So that a dialer learns the same as without links: nobody listens there."""
    driver = nodes.driver
    nodes.clients["node3"].close()
    driver.kill("node3")
    address = driver.peer_address("node3", seen_from="node1")
    wait_until(lambda: nodes.dialed("node1", address) == "ConnectionRefusedError", "node3 to refuse")
    assert driver.require(Links).probe("node2", "node3").outcome == "refused"
    with socket.socket() as other, pytest.raises(OSError, match="in use"):
        other.bind(("127.0.0.1", int(address.rpartition(":")[2])))
    driver.start("node3")
    nodes.clients["node3"] = open_client(driver, "node3")
    nodes.wait(dict.fromkeys(NAMES, 2))


def test_capabilities_say_what_processes_can_do(nodes: Nodes) -> None:
    assert unsupported_reason(nodes.driver, Links) == ""
    assert "share this machine's network" in unsupported_reason(nodes.driver, Packets)


CONTROLLER = """
import os, sys, time
from laila.lab.run import persistent_labs
from laila.lab.drivers import run_registry
from laila.lab.drivers.capabilities import Links
with persistent_labs.attached(run_registry.load(sys.argv[1])) as driver:
    driver.require(Links).rule("cut", [("node2", "node1")], drop=True)
    print("cut", flush=True)
    time.sleep(60)
"""


def test_links_outlive_every_controller_and_end_with_the_run(home: Path) -> None:
    """A lab that stays: whoever comes later can part its nodes; what a controller did that was killed is undone."""
    here = ProcessId.of(os.getpid())
    run = run_registry.Run(run_registry.new_run_id(), "process", shape().to_dict(), "up", here)
    run.save()
    first = drivers.make(run, shape())
    first.prepare()
    proxy = first.require(Links).hello()["pid"]
    first.close()
    run = run_registry.load(run.run_id)
    assert processes_of(run.run_id) == [proxy]
    with persistent_labs.attached(run) as driver:
        for name in ("node1", "node2"):
            driver.start(name)
            wait_until(lambda: driver.require(Links).probe("node3", name).ok, f"{name} to listen")  # noqa: B023  asked at once
        with forked.Forked(
            [sys.executable, "-c", CONTROLLER, run.run_id], imports=IMPORTS, stdout=subprocess.PIPE
        ) as other:
            assert other.stdout is not None
            assert other.stdout.readline() == b"cut\n"
            assert driver.require(Links).probe("node2", "node1", timeout=0.4).outcome == "timed out"
            other.kill()
        wait_until(
            lambda: driver.require(Links).probe("node2", "node1", timeout=0.4).ok, "the cut to be undone"
        )
        driver.require(Links).rule(
            "of one who left", [("node1", "node2")], refuse=True, until=time.time() + 60
        )
    with persistent_labs.attached(run) as driver:
        assert driver.require(Links).probe("node1", "node2").outcome == "refused"
        driver.require(Links).clear("of one who left")
        assert driver.require(Links).probe("node1", "node2").ok
        assert driver.remove() == []
        assert driver.leftovers() == []
    assert processes_of(run.run_id) == []
    with contextlib.suppress(ChildProcessError):  # except with --thorough, its parent is the fork server
        os.waitpid(proxy, 0)  # `laila lab up` would have ended, and left that to init
    run.forget()


def test_nodes_whose_links_are_gone_are_an_error_and_not_a_partition(home: Path) -> None:
    run = run_registry.Run(
        run_registry.new_run_id(), "process", shape().to_dict(), "check", ProcessId.of(os.getpid())
    )
    run.save()
    with drivers.make(run, shape()) as driver:
        driver.prepare()
        driver.start("node1")
        proxy = ProcessId.of(driver.require(Links).hello()["pid"])
        os.kill(proxy.pid, signal.SIGKILL)
        wait_until(lambda: not proxy.alive, "the proxy to end")
        with pytest.raises(LabError, match="node1 is running, but the link proxy is gone"):
            driver.state("node1")
        with pytest.raises(LabError, match="does not respond"):
            driver.require(Links).probe("node1", "node2")
        assert driver.remove() == []
    run.forget()
