"""Acknowledged data survives the power failure of all nodes at once, in every durable place; and a node that
acknowledges before it fsyncs is found out.
"""

from __future__ import annotations

import itertools
import os
import random
import subprocess
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path

import pytest

from laila.lab import drivers, faults
from laila.lab.drivers import run_registry
from laila.lab.drivers.base import Driver
from laila.lab.drivers.capabilities import Disks
from laila.lab.drivers.client_connection import RemoteClient
from laila.lab.drivers.linux import disks
from laila.lab.drivers.process_id import ProcessId
from laila.lab.faults import fault_journal
from laila.lab.faults.base import FaultContext
from laila.lab.faults.schedule import FaultSpec
from laila.lab.topology import Topology
from laila.promises.builtin_topologies import replicated, shared_volume
from laila.promises.commands import client_argv
from tests.support.fault_holder import is_ready
from tests.support.labs import break_nodes, open_client
from tests.support.waiting import wait_until

POOLS = ("durable", "files")
EACH = 6

pytestmark = [
    pytest.mark.real,
    pytest.mark.skipif(
        bool(disks.unavailable_reason()) and not os.environ.get("CI"), reason=disks.unavailable_reason()
    ),
]


@contextmanager
def three_nodes(shape: Topology | None = None) -> Iterator[FaultContext]:
    """Three nodes of their own disks, which see each other, and what they wrote to come so far is on disk."""
    shape = replace(shape or replicated(3), state_mib=32)
    run = run_registry.Run(
        run_registry.new_run_id(), "process", shape.to_dict(), "check", ProcessId.of(os.getpid())
    )
    run.save()
    with drivers.make(run, shape) as driver:
        driver.prepare()
        rng = random.Random(3)  # noqa: S311  repeatable on purpose
        context = FaultContext(driver, shape.names, rng, wait_ready=lambda node: healthy(driver, node))
        for name in shape.names:
            driver.start(name)
        for name in shape.names:
            context.wait_ready(name)
            subprocess.run(["sync", "-f", driver.files.state_path(name)], check=True)
        yield context
        assert driver.remove() == []


def healthy(driver: Driver, node: str) -> None:
    """A node is not ready until a majority runs, so this waits only until it is alive."""
    wait_until(lambda: is_ready(driver, node, "/healthz"), f"{node} to be healthy", 90)


@dataclass
class Acknowledged:
    """By node and pool the ids and fingerprints of entries, and the values of names in the replicated store."""

    entries: dict[tuple[str, str], tuple[list[str], list[str]]] = field(default_factory=dict)
    names: dict[str, str] = field(default_factory=dict)


def write(driver: Driver, each: int = EACH) -> Acknowledged:
    """Everywhere something that is acknowledged."""
    found = Acknowledged()
    client = connected(driver)
    for name in driver.topology.names:
        for pool in POOLS:
            entries = [
                {"nickname": f"{pool}-{n}", "value": {"kind": "small", "seed": n}} for n in range(each)
            ]
            answer = client.must("memorize", **at(name), pool=pool, entries=entries, timeout=30)
            found.entries[name, pool] = (answer["ids"], answer["prints"])
    client.close()
    worker = opened(driver)
    for kind, number in itertools.product(("", "entry:"), range(each)):
        name, value = f"{kind}name-{number}", f"value-{number}-100"
        worker.must("write", key=name, value=value, timeout=60)
        found.names[name] = value
    worker.close()
    return found


def connected(driver: Driver) -> RemoteClient:
    """A client beside node1, which sees both others."""
    client = open_client(driver, "node1")
    peers = {name for name in driver.topology.names if name != "node1"}

    def seen() -> set[str]:
        listed = client.must("peers", timeout=30)["peers"]
        return {item["peer_name"] for item in listed if item["state"] == "up"}

    wait_until(lambda: peers <= seen(), "node1 to see the others")
    return client


def at(name: str) -> dict[str, str]:
    return {} if name == "node1" else {"at": name}


def opened(driver: Driver) -> RemoteClient:
    """A program beside node1 with the replicated store open."""
    return open_client(driver, "node1", argv=client_argv(driver, "node1", "replicas", timeout=30))


def lost(driver: Driver, acknowledged: Acknowledged) -> list[str]:
    """Where something that was acknowledged is not there as it was."""
    missing = []
    client = connected(driver)
    for (name, pool), (ids, prints) in acknowledged.entries.items():
        answer = client.call("remember", **at(name), pool=pool, ids=ids, timeout=30)
        if answer.result.get("prints") != prints:
            missing.append(f"{name} {pool}: {answer}")
    client.close()
    worker = opened(driver)
    for name, value in acknowledged.names.items():
        answer = worker.call("read", key=name, timeout=60)
        if answer.result.get("value") != value:
            missing.append(f"replicas {name}: {answer} {answer.result}")
    worker.close()
    return missing


def lose_power(context: FaultContext, while_down: Callable[[], None] = lambda: None) -> str:
    fault = faults.make(context, FaultSpec.parse("power-loss"))
    entry = fault_journal.inject(fault)
    proof = fault.prove()
    while_down()
    fault_journal.heal(fault, entry)
    fault.prove_healed()
    return proof


class Writeback:
    """The kernel saves data that nobody has fsynced when it gets old, or when any program calls `sync`.

    It begins with the oldest, so a file that is overwritten here shows later whether that has happened.
    """

    def __init__(self, driver: Driver) -> None:
        self.devices = driver.require(Disks).devices
        self.images: dict[str, bytes] = {}
        for name in driver.topology.names:
            witness = Path(driver.files.state_path(name), "witness")
            witness.write_text("old")
            subprocess.run(["fsfreeze", "--freeze", witness.parent], check=True)
            try:
                self.images[name] = (self.devices.directory / f"{name}.ext4").read_bytes()
            finally:
                subprocess.run(["fsfreeze", "--unfreeze", witness.parent], check=True)
            with witness.open("r+") as file:
                file.write("new")

    def undo(self) -> None:
        """Put the disks of the stopped nodes back if the kernel has saved any of them unasked."""
        if any(map(self.has_happened, self.images)):
            for name, image in self.images.items():
                Path(self.devices.device(name)).write_bytes(image)

    def has_happened(self, name: str) -> bool:
        with self.devices.opened(name) as root:
            return (root / "witness").read_text() == "new"


def test_nodes_that_acknowledge_before_they_fsync_lose_what_they_acknowledged(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    break_nodes(monkeypatch, "hasty")
    with three_nodes() as context:
        opened(context.driver).close()  # the creation of the store is durable
        writeback = Writeback(context.driver)
        acknowledged = write(context.driver, each=1)  # a sound pool syncs the whole disk for a batch
        lose_power(context, writeback.undo)
        missing = lost(context.driver, acknowledged)
    intact = [place for place in (*POOLS, "replicas") if not any(place in one for one in missing)]
    assert intact == [], f"they lost nothing: {missing}"


def test_what_was_acknowledged_survives_a_power_failure_of_all() -> None:
    """In pools, in replicas, and on a shared volume, where no node may see a version rolled back."""
    with three_nodes(replace(replicated(), volumes=shared_volume().volumes).completed()) as context:
        driver, words = context.driver, {"store": "store", "name": "doc", "timeout": 30}
        writer, reader = (beside(driver, name) for name in ("node1", "node2"))
        for number in range(EACH):
            created = writer.must("create", seed=number, **words)
            read = reader.must("load", how="load_cached", **words)
            assert read["print"] == created["print"]
        writer.close()
        reader.close()
        locks = partial(open_client, driver, "node1", client_argv(driver, "node1", "locks"))
        with closing(locks()) as client:  # if the lab's own counter were lost, the locks would get the blame
            client.must("write", key="counter", value=1, timeout=30)
        alone = [one.why for one in driver.require(Disks).storage(["node1"])]
        assert alone == ["", "is also mounted by node2, node3, whose power stays on"]
        acknowledged = write(driver)
        assert "on 4 disks (node1, node2, node3, volume.shared)" in lose_power(context)
        assert lost(driver, acknowledged) == []
        with closing(locks()) as client:
            assert client.must("read", key="counter", timeout=30)["value"] == 1
        for name in driver.topology.names:
            client = beside(driver, name)
            for how in ("load", "load_cached"):
                read = client.must("load", how=how, **words)
                assert (read["print"], read["sequence"]) == (created["print"], EACH)
            client.close()


def beside(driver: Driver, name: str) -> RemoteClient:
    """A worker beside a node, on the shared volume."""
    volume = driver.files.volume_path(name, "shared")
    return open_client(driver, name, argv=["laila", "lab", "client", "files", "--set", f"directory={volume}"])
