"""Processes of this release and of an imagined next one (next_release.toml) work together."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from laila import Policy, ReplicatedPool, connect, constant
from laila.errors import AuthenticationFailed, LailaError, QuorumLost, UpgradeRequired
from laila.trust.authorities import credential
from laila.trust.grants import NamedCredential
from laila.version import LEVEL, full_version
from tests.compatibility import next_release
from tests.compatibility.next_release import NEXT_VERSION
from tests.compatibility.previous_release import extract
from tests.compatibility.upgrade_drill import run_drill, under_two_clients
from tests.node.replicated_nodes import (
    address_of,
    configure,
    leader_first,
    lose_disk,
    replica_of,
    run,
    start,
    wait_for_reason,
)
from tests.support.running_nodes import LAILA, Nodes, Running, laila
from tests.support.waiting import wait_until

pytestmark = pytest.mark.real

NEW_FIELDS = """
import laila, os
from laila.coordination.lock_queue import LockCall
from laila.errors import UpgradeRequired
from laila.entries.lock_operations import lock_request
from laila.entries.table_operations import TABLE_SERVICE, TableRequest
from laila.replication.batch import Batch
from laila.replication.opening import open_client
from laila.replication.protocol import ANY, Barrier

node = os.environ["LAILA_STORE"].split("/")[2].split(",")[0]
peer = laila.peers[laila.add_peer(f"tcp://{node}", secret=open(os.environ["LAILA_SECRET_FILE"]).read())]
replicas = open_client([f"laila://{node}/store"], secret=None, policy=None, timeout=60, create=False)
lock = lambda trace: LockCall("inspect", "locks/a", trace=trace)
def commit_in_parts(trace):
    batch = Batch()
    for number in range(10):
        batch.require(bytes([number]) * 100_000, 0)
    if trace:
        batch.comparisons.append((100, "a later operation"))
    replicas.commit(batch)
for call in (
    commit_in_parts,
    lambda trace: replicas.request(Barrier(ANY, (), trace)),
    lambda trace: peer.ask(TABLE_SERVICE, TableRequest("time", "alpha", trace=trace).to_wire()),
    lambda trace: peer.ask(TABLE_SERVICE, lock_request("alpha", [lock(trace)], several_nodes=False).to_wire()),
):
    call("")
    try:
        call("on")
    except UpgradeRequired as error:
        print(error)
"""
NEXT_LEVEL = """
import os, sys
from pathlib import Path
from laila.replication.opening import open_client
from laila.replication.protocol import ANY, Totals

client = open_client(sys.argv[1], secret=Path(os.environ["LAILA_SECRET_FILE"]), timeout=60)
client.request(Totals(ANY, with_tally=True))
"""
LONG_READ = """
import laila
cluster = laila.connect()
entries = [laila.constant(bytes(30_000)) for _ in range(100)]
cluster.memorize(entries).wait()
assert len(cluster.remember([entry.global_id for entry in entries]).data) == 100
"""


class Processes:
    """Three nodes on this machine, which an operator replaces one at a time."""

    def __init__(self, nodes: Nodes, *, ignores_level: bool = False) -> None:
        self._nodes = nodes
        self._next = next_release.build(nodes.folder / "next", ignores_level=ignores_level)
        self.cluster = start(configure(nodes))
        self.store = address_of(self.cluster)

    def python(self, *, is_next: bool) -> Sequence[str]:
        variables = [
            f"LAILA_STORE={address_of(self.cluster, 'alpha')}",
            f"LAILA_SECRET_FILE={self._nodes.secret_file}",
        ]
        if is_next:
            variables.append(f"PYTHONPATH={self._next}")
        return ["env", *variables, sys.executable, "-P"]

    def start_next(self, node: Running) -> Running:
        node.program = ("env", f"PYTHONPATH={self._next}", sys.executable, "-P", "-m", "laila.cli.main")
        node.fresh = True
        return node.start()

    def start_current(self, node: Running) -> Running:
        node.program = LAILA
        node.fresh = False
        return node.start()

    def upgrade(self) -> None:
        for node in self.cluster:
            assert node.stop() == 0
            self.start_next(node).ready()

    def roll_back(self) -> None:
        for node in self.cluster:
            assert node.stop() == 0
            self.start_current(node).ready()

    def start_blank_next(self) -> None:
        for node in self.cluster:
            lose_disk(node)
        for node in [self.start_next(node) for node in self.cluster]:
            node.ready()

    def use_next_level(self) -> subprocess.CompletedProcess[str]:
        command = [*self.python(is_next=True), "-c", NEXT_LEVEL, self.store]
        return subprocess.run(command, capture_output=True, text=True, timeout=120)

    def finish(self, code: int = 0) -> Any:
        return self.replicas("finish-upgrade", code=code)

    def status(self) -> dict[str, Any]:
        variables = {"LAILA_SECRET_FILE": str(self._nodes.secret_file)}
        return dict(
            json.loads(laila("replicas", "status", "--store", self.store, "--json", env=variables).stdout)
        )

    def replicas(self, *arguments: str, code: int = 0) -> str:
        return run(self._nodes, "replicas", *arguments, "--store", self.store, code=code)

    def wait_until_ok(self) -> None:
        wait_until(lambda: self.status()["ok"], "all replicas to be ok")


@pytest.mark.long
def test_no_call_fails_during_an_upgrade_a_rollback_and_its_finish(nodes: Nodes, tmp_path: Path) -> None:
    run_drill(Processes(nodes), tmp_path)


def previous_release(folder: Path) -> tuple[Path, tuple[str, ...]]:
    """Extract the last release, and return its directory and its command."""
    previous = extract(folder / "previous", "laila")
    return previous, ("env", f"PYTHONPATH={previous}", sys.executable, "-P", "-m", "laila.cli.main")


@pytest.mark.thorough
def test_a_node_of_the_previous_release_refuses_a_named_credential(nodes: Nodes, tmp_path: Path) -> None:
    *new, old = cluster = configure(nodes)
    old.program = previous_release(tmp_path)[1]
    old.fresh = True
    start(cluster)
    reader = credential(nodes.secret, NamedCredential.new("reader", "alpha", ["shop"], generation=1))
    with Policy() as program:
        with pytest.raises(AuthenticationFailed, match="does not know named credentials such as 'reader'"):
            program.add_peer(old.address, reader)
        relay = program.peers[program.add_peer(new[0].address, reader)]
        with pytest.raises(UpgradeRequired, match=r"runs laila 0\.1\.0"):
            relay.at(old.name).keys(pool="alpha/shop").wait()
        assert relay.at(new[1].name).keys(pool="alpha/shop").data == []
    assert old.name in new[0].links()


@pytest.mark.thorough
def test_no_call_fails_during_an_upgrade_from_the_previous_release(nodes: Nodes, tmp_path: Path) -> None:
    previous, old_program = previous_release(tmp_path)
    cluster = configure(nodes)

    def start_with(node: Running, program: tuple[str, ...]) -> Running:
        node.program = program
        node.fresh = True
        return node.start()

    def operate() -> None:
        for program in (LAILA, old_program, LAILA):
            for node in cluster:
                assert node.stop() == 0
                start_with(node, program).ready()
                assert (node.status()["version"] == full_version()) == (program == LAILA)

    for node in [start_with(node, old_program) for node in cluster]:
        node.ready()
    with connect(address_of(cluster, "alpha"), secret=nodes.secret) as connection:
        connection.memorize(constant(1, nickname="old/entry")).wait()
        assert connection.remember(connection.keys(prefix="old/").data).data == [1]
        for call in (connection.remember, connection.forget, partial(connection.keys, limit=1)):
            with pytest.raises(UpgradeRequired, match=r"runs laila 0\.1\.0"):
                call(prefix="old/").wait()
    settings = "env", f"LAILA_STORE={address_of(cluster, 'alpha')}", f"LAILA_SECRET_FILE={nodes.secret_file}"
    older = [*settings, f"PYTHONPATH={previous}", sys.executable, "-P"]
    under_two_clients(operate, older, [*settings, sys.executable, "-P"], tmp_path)


@pytest.mark.long
def test_the_drill_fails_if_the_next_release_ignores_the_level(nodes: Nodes, tmp_path: Path) -> None:
    processes = Processes(nodes, ignores_level=True)
    processes.cluster = leader_first(processes.cluster)[::-1]  # so the first step that fails is the rollback
    with pytest.raises(AssertionError, match="has ended"):
        run_drill(processes, tmp_path)
    assert "needs a later release than laila" in processes.cluster[0].log_text()


def test_a_request_that_a_node_is_too_old_for_names_both_versions(nodes: Nodes) -> None:
    processes = Processes(nodes)
    command = [*processes.python(is_next=True), "-c", NEW_FIELDS]
    errors = subprocess.run(
        command, stdout=subprocess.PIPE, text=True, timeout=120, check=True
    ).stdout.splitlines()
    assert len(errors) == 4
    for error in errors:
        node = error.split()[0]
        assert error.startswith(
            f"{node} runs laila {full_version()}, which does not support this request of "
        )
        assert f"laila {NEXT_VERSION} (" in error
        assert error.endswith(f"; upgrade {node}")
        assert "valid" not in error


def test_an_upgrade_is_finished_only_when_all_members_have_it(nodes: Nodes) -> None:
    processes = Processes(nodes)
    first, second, last = processes.cluster
    assert "rolled back" not in processes.replicas("status"), "a new store has no upgrade to finish"
    processes.finish()
    assert "nothing to finish" in processes.finish()
    for node in (first, second):
        assert node.stop() == 0
        processes.start_next(node).ready()
    processes.wait_until_ok()
    assert "run different versions" in processes.replicas("status")
    for node in processes.cluster:
        wait_until(
            lambda node=node: replica_of(node)["mixed_versions"], "the mixed versions on the status page"
        )
        assert 'laila_replica_mixed_versions{store="store"} 1' in node.get("/metrics").body.decode()
    assert f"{last.address}/store still runs laila {full_version()}" in processes.finish(code=1)

    assert last.stop() == 0
    assert "did not answer" in processes.finish(code=2)
    assert replica_of(first)["mixed_versions"], "a member that is down has not been upgraded"
    processes.start_next(last).ready()
    processes.wait_until_ok()
    assert "can be rolled back until" in processes.replicas("status")
    wait_until(lambda: not replica_of(first)["mixed_versions"], "the versions to be equal")
    assert f"from {LEVEL} to {LEVEL + 1}" in processes.finish()
    wait_until(lambda: replica_of(last)["level"] == LEVEL + 1, "the level to reach the last member")
    revision = replica_of(last)["revision"]
    wait_until(lambda: replica_of(last)["revision"] > revision, "an entry of the new kind")

    assert last.stop() == 0
    data = {path: path.read_bytes() for path in (last.state / "replica").rglob("*") if path.is_file()}
    assert processes.start_current(last).wait() != 0
    assert "upgrade laila" in last.log_text()
    assert {path: path.read_bytes() for path in (last.state / "replica").rglob("*") if path.is_file()} == data


def test_a_blank_node_of_the_previous_release_is_neither_rebuilt_nor_recovered(nodes: Nodes) -> None:
    processes = Processes(nodes)
    _, lost, old = processes.cluster
    processes.upgrade()
    processes.wait_until_ok()
    processes.finish()
    lose_disk(old)
    processes.start_current(old)
    too_old = f"it runs laila {full_version()}, which lacks the store's compatibility level {LEVEL + 1}"
    wait_until(lambda: too_old in json.dumps(processes.status()), "the status to name the old release")
    assert "roll" not in processes.replicas("status", code=1), "it is too late for a rollback"
    wait_for_reason(old, f"the leader runs a later release than laila {full_version()}", never_ready=False)

    lose_disk(lost)
    wait_until(lambda: not replica_of(processes.cluster[0])["quorum"], "the quorum to be lost")
    assert too_old in processes.replicas("recover", "--lost", f"laila://{lost.address}/store", code=1)


def test_an_old_application_reads_much_and_makes_a_backup_after_the_finish(
    nodes: Nodes, tmp_path: Path
) -> None:
    processes = Processes(nodes)
    processes.upgrade()
    processes.wait_until_ok()
    processes.finish()
    subprocess.run([*processes.python(is_next=False), "-c", LONG_READ], timeout=120, check=True)
    run(nodes, "backup", "create", str(tmp_path / "backup"), "--store", processes.store)


def test_a_restore_onto_blank_nodes_keeps_the_way_back_open(nodes: Nodes, tmp_path: Path) -> None:
    processes = Processes(nodes)
    backup = str(tmp_path / "backup")
    run(nodes, "memorize", "42", "--nickname", "answer", "--node", processes.cluster[0].address)
    run(nodes, "backup", "create", backup, "--store", processes.store)
    processes.start_blank_next()
    run(nodes, "backup", "restore", backup, "--store", processes.store)
    assert "finish-upgrade" in processes.use_next_level().stderr
    processes.roll_back()
    assert run(nodes, "remember", "--nickname", "answer", "--node", processes.cluster[0].address) == "42\n"


def test_a_new_store_takes_the_level_of_its_members_when_it_needs_it(nodes: Nodes) -> None:
    processes = Processes(nodes)
    processes.start_blank_next()
    wait_until(lambda: replica_of(processes.cluster[0])["rows"], "the row that allows the level")
    assert processes.status()["level"] == LEVEL
    assert processes.use_next_level().stderr == ""
    assert processes.status()["level"] == LEVEL + 1


def test_directories_stay_open_to_the_previous_release_until_the_finish(tmp_path: Path) -> None:
    places = [str(tmp_path / name) for name in "abc"]
    python = ["env", f"PYTHONPATH={next_release.build(tmp_path / 'next')}", sys.executable, "-P"]
    create = f"import laila; laila.ReplicatedPool({places})['key'] = 1"
    subprocess.run([*python, "-c", create], timeout=120, check=True)
    with ReplicatedPool(places) as pool:
        pool["key"] += 1
        finish = ["-m", "laila.cli.main", "replicas", "finish-upgrade", "--store", ",".join(places)]
        subprocess.run([*python, *finish], timeout=120, check=True)
        with pytest.raises(LailaError, match="upgrade") as raised:
            pool["key"] = 3
        assert not isinstance(raised.value, QuorumLost), "that would advise a recovery"
