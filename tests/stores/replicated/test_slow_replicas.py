"""Saves, loads and repairs on slow lines and disks last while they make progress and their caller waits."""

from __future__ import annotations

import itertools
import os
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from laila.artifacts import Artifact, create_maif
from laila.errors import PeerLost, QuorumLost
from laila.macros.defaults import DefaultPolicy
from laila.stores.replicated.model import version_file
from laila.stores.replicated.remote.replica_service import ReplicaService
from laila.stores.replicated.storage.directory_replica import DirectoryReplica
from laila.stores.replicated.store import ReplicatedStore
from tests.peering.slow_line import SlowLine, slow_line
from tests.peering.support import FAST, SECRET, node
from tests.stores.replicated.served_replica import ME, TRUST
from tests.stores.replicated.timing import override_timeouts
from tests.support.waiting import wait_until

STALLED = 3.0
RATE = 1_000_000
SIZE = 5 * RATE


@dataclass
class Nodes:
    """Three nodes with a replica each, which a client reaches over a line each."""

    client: DefaultPolicy
    state: Path
    servers: list[DefaultPolicy] = field(default_factory=list)
    services: list[ReplicaService] = field(default_factory=list)
    lines: list[SlowLine] = field(default_factory=list)

    def open(self, timeout: float | None = None) -> ReplicatedStore:
        places = [f"laila://127.0.0.1:{line.port}/store" for line in self.lines]
        options: dict[str, Any] = {"identity": ME, "trust": TRUST, "secret": SECRET, "state": self.state}
        return ReplicatedStore(places, policy=self.client, timeout=timeout, background=False, **options)

    def throttle(self, direction: str, rate: float = RATE) -> None:
        for line in self.lines:
            setattr(line, direction, rate)

    def count(self, what: str) -> int:
        return sum(service.counts[what] for service in self.services)

    @property
    def idle(self) -> bool:
        return all(link.idle for server in self.servers for link in list(server.communication._links))


@pytest.fixture
def nodes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Nodes]:
    override_timeouts(monkeypatch, no_progress=STALLED)
    with ExitStack() as stack:
        made = Nodes(stack.enter_context(DefaultPolicy(limits=FAST)), tmp_path / "state")
        for name in "abc":
            replica = DirectoryReplica(tmp_path / name, TRUST)
            stack.callback(replica.close)
            service = ReplicaService(replica, TRUST)
            stack.callback(service.close)
            server, protocol = stack.enter_context(node(name))
            server.services.offer("replica/store", service)
            made.servers.append(server)
            made.services.append(service)
            made.lines.append(stack.enter_context(slow_line(protocol.port)))
        yield made


def artifact(size: int = SIZE) -> Artifact:
    made = create_maif("writer")
    made.add_binary(os.urandom(size))
    return made


def save_everywhere(nodes: Nodes, size: int = SIZE) -> Artifact:
    saved = artifact(size)
    with nodes.open(timeout=60) as store:
        store.save("model", saved)
        wait_until(lambda: nodes.count("puts") == 3)
    return saved


def test_a_slow_save_succeeds_and_so_does_a_small_one_behind_it(nodes: Nodes) -> None:
    with nodes.open() as store, ThreadPoolExecutor(1) as helper:
        nodes.throttle("up")
        large = helper.submit(store.save, "model", artifact())
        wait_until(lambda: nodes.lines[0].forwarded["up"] > RATE / 4)
        store.save("note", artifact(10))
        assert large.result().sequence == 1


def test_a_slow_load_succeeds_and_downloads_once(nodes: Nodes) -> None:
    saved = save_everywhere(nodes)
    with nodes.open() as store:
        nodes.throttle("down")
        assert store.load("model").root == saved.root
    assert sorted(service.counts["bytes_out"] > SIZE for service in nodes.services) == [False, False, True]


@pytest.mark.thorough
def test_a_slow_repair_succeeds(nodes: Nodes, tmp_path: Path) -> None:
    save_everywhere(nodes, SIZE // 5)
    (tmp_path / "a" / "model.maif").unlink()
    with nodes.open(timeout=STALLED) as store:
        nodes.throttle("down", RATE / 5)
        nodes.throttle("up", RATE / 5)
        assert store.repair("model").ok
    assert (tmp_path / "a" / "model.maif").exists()


def test_a_given_timeout_ends_a_save_names_itself_and_stops_the_uploads(nodes: Nodes) -> None:
    with nodes.open(timeout=STALLED) as store:
        nodes.throttle("up")
        with pytest.raises(
            QuorumLost, match="the timeout of 3 s ended this call while a transfer was in progress"
        ):
            store.save("model", artifact(4 * SIZE))
        nodes.throttle("up", 0)
        wait_until(lambda: not store._register.rounds.is_putting("model"))
        assert nodes.count("puts") == 0


@pytest.mark.thorough
def test_a_save_whose_transfers_always_break_off_ends(nodes: Nodes) -> None:
    """Each attempt makes progress, as behind a proxy that cuts long connections."""
    with nodes.open() as store, ThreadPoolExecutor(1) as helper:
        nodes.throttle("up")
        save = helper.submit(store.save, "model", artifact())
        for cuts in itertools.count(1):
            wait_until(lambda cuts=cuts: save.done() or nodes.lines[0].forwarded["up"] > cuts * RATE)
            if save.done():
                break
            assert cuts < 20
            for server in nodes.servers:
                for link in list(server.communication._links):
                    link.fail(PeerLost("cut by the test"), "broken")
        assert isinstance(save.exception(), QuorumLost)


@pytest.fixture
def slow_disks(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    """The seconds that reading a megabyte of a replica's file takes, in a list of one."""
    seconds = [0.0]

    def slowly(read: Callable[..., Any], descriptor: int, *arguments: Any) -> Any:
        result = read(descriptor, *arguments)
        if os.fstat(descriptor).st_nlink:
            time.sleep(seconds[0] * (result if isinstance(result, int) else len(result)) / RATE)
        return result

    monkeypatch.setattr(version_file, "READ_UP_TO", version_file.SMALL)
    for name in ("pread", "preadv"):
        monkeypatch.setattr(os, name, partial(slowly, getattr(os, name)))
    return seconds


@pytest.mark.thorough
def test_a_load_waits_while_a_node_reads_its_slow_disk(nodes: Nodes, slow_disks: list[float]) -> None:
    saved = save_everywhere(nodes, 2 * SIZE)
    with nodes.open() as store:
        slow_disks[0] = STALLED / 8
        assert store.load("model").root == saved.root


@pytest.mark.parametrize("restarted", [False, pytest.param(True, marks=pytest.mark.thorough)])
def test_the_fetches_of_a_load_that_timed_out_end_on_the_nodes(
    nodes: Nodes, slow_disks: list[float], restarted: bool
) -> None:
    """A node checks the digest of a file that it has put itself, and after a restart its signatures."""
    save_everywhere(nodes, 3 * SIZE)
    for name, service in zip("abc", nodes.services, strict=True):
        if restarted:
            service.replica = DirectoryReplica(nodes.state.parent / name, TRUST)
    with nodes.open(timeout=STALLED) as store:
        slow_disks[0] = STALLED / 8
        with pytest.raises(QuorumLost, match="the timeout of 3 s"):
            store.load("model")
        wait_until(lambda: nodes.idle, timeout=120)
        assert nodes.count("fetches") == 0
        slow_disks[0] = 0.0
    with nodes.open(timeout=60) as store:
        assert all(one["valid"] for one in store.verify_replicas("model").values())


@pytest.mark.thorough
def test_loads_begin_no_second_upload_to_a_replica_that_is_behind(nodes: Nodes) -> None:
    with nodes.open() as store:
        nodes.lines[2].up = RATE
        store.save("model", artifact())
        view, copy = store.view, store._register.read("model")
        # Not the membership, which holds the addresses that the nodes advertise.
        replicas = store._register.members.replicas.by_id
        [behind] = [id for id, replica in replicas.items() if f":{nodes.lines[2].port}/" in replica.where]
        for _ in range(3):
            store._register._read_repair(view, "model", copy, [behind], {})
        wait_until(lambda: nodes.count("puts") >= 3 and nodes.idle, timeout=120)
        assert nodes.lines[2].forwarded["up"] < 2 * SIZE
