"""Real nodes get a new secret without a restart, while programs write."""

from __future__ import annotations

import contextlib
import json
import shutil
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

import pytest

from laila import DistributedAgent, Policy, ReplicatedPool, SharedArtifactStore, constant
from laila.cli.secret.report import fingerprints
from laila.errors import AuthenticationFailed, UntrustedSigner
from laila.pools import SqlitePool
from laila.trust.identity import Identity
from laila.trust.keyring import Keyring, Secret
from laila.trust.secret import new_secret, read_secret, read_secrets
from tests.node.replicated_nodes import content, open_store, places, text
from tests.node.writers import writing
from tests.support.forked import Forked
from tests.support.running_nodes import Nodes, Running, laila
from tests.support.waiting import wait_until

pytestmark = pytest.mark.real


def start(nodes: Nodes, count: int, *flags: str) -> list[Running]:
    cluster = [nodes.node(f"n{number}") for number in range(count)]
    peers = ",".join(node.address for node in cluster)
    for node in cluster:
        replica = f"store={node.state}/replica"
        node.flags = ("--peers", peers, "--replicas", replica, "--pools", "cluster=replicated:store", *flags)
        node.start()
    return [node.ready() for node in cluster]


def rotate(cluster: Sequence[Running], *flags: str, code: int = 0) -> str:
    ports = [f"127.0.0.1:{node.status_port}" for node in cluster]
    state = {"XDG_STATE_HOME": str(cluster[0].log.parent)}
    done = laila("secret", "rotate", "--local", *ports, *flags, env=state, timeout=200)
    assert done.returncode == code, done.stderr.decode()
    return (done.stdout + done.stderr).decode()


@pytest.mark.parametrize("rotations", [1, pytest.param(2, marks=pytest.mark.thorough)])
def test_no_call_fails_and_everything_stays_readable(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch, rotations: int
) -> None:
    monkeypatch.setenv("LAILA_SECRET_FILE", str(nodes.secret_file))
    cluster = start(nodes, 3)
    with open_store(cluster) as gone:
        gone.save("before", text("before"))
    with (
        open_store(cluster) as idle,
        open_store(cluster) as busy,
        ReplicatedPool(places(cluster)) as pool,
        Policy() as app,
    ):
        peer = app.peers[app.add_peer(cluster[0].address, nodes.secret)]

        def write(name: str) -> None:
            busy.save(name, text(name))
            pool[name] = name
            peer.memorize(constant(name, nickname=f"peer-{name}"), pool_nickname="cluster").wait()
            assert content(busy.load("before")) == "before"

        with writing(write) as names:
            printed = [rotate(cluster, "--json") for _ in range(rotations)]
        assert app.communication.stats.links_lost == 0
        assert idle.admin.members()
        assert content(idle.load("before")) == "before"
        with Policy() as thief, pytest.raises(AuthenticationFailed):
            thief.add_peer(cluster[0].address, nodes.secret)

        assert [node.stop() for node in cluster] == [0, 0, 0]
        shutil.rmtree(cluster[2].state)
        for node in [node.start() for node in cluster]:
            node.ready()
        wait_until(lambda: peer.connected, "the program reconnects with the new secret")
        for name in names:
            assert peer.remember(nickname=f"peer-{name}", pool_nickname="cluster").data == name

    (new,) = read_secrets(nodes.secret_file)
    with open_store(cluster, Keyring([new])) as after, ReplicatedPool(places(cluster), secret=new) as pool:
        assert [content(after.load(name)) for name in names] == [pool[name] for name in names] == names
        assert [row["valid"] for row in after.verify_replicas("before").values()] == [True] * 3
    assert read_secret(Path(json.loads(printed[0])["old_secret_file"])) == nodes.secret
    public = "".join(node.log_text() + node.get("/secret.json").body.decode() for node in cluster)
    assert not any(secret in public + "".join(printed) for secret in (nodes.secret, new))
    assert fingerprints([new])[0] not in public


@pytest.mark.thorough
def test_it_waits_for_a_program_and_force_disconnects_it(nodes: Nodes) -> None:
    cluster = start(nodes, 1)
    copy = nodes.file("copy", nodes.secret)
    with Policy(name="fixed") as fixed, Policy(name="follower") as follower:
        fixed_peer = fixed.peers[fixed.add_peer(cluster[0].address, nodes.secret)]
        peer = follower.peers[follower.add_peer(cluster[0].address, copy)]
        assert "fixed (" in rotate(cluster, "--timeout", "8", code=1)
        old, new = read_secrets(nodes.secret_file)
        assert old == nodes.secret
        fixed_peer.ping()

        result = json.loads(
            rotate(cluster, "--timeout", "8", "--force", "--secret-file", str(copy), "--json")
        )
        assert result["resumed"]
        assert [one.split()[0] for one in result["skipped"]] == ["fixed"]
        assert read_secrets(nodes.secret_file) == read_secrets(copy) == [new]
        wait_until(lambda: not fixed_peer.connected, "its link is closed")
        peer.ping()


@pytest.mark.thorough
def test_it_refuses_without_every_member(nodes: Nodes) -> None:
    cluster = start(nodes, 2)
    open_store(cluster, nodes.secret).close()
    assert f"the member {places(cluster)[1]} is not among these nodes" in rotate(cluster[:1], code=1)
    cluster[1].kill()
    assert f"every node must take part: 127.0.0.1:{cluster[1].status_port}" in rotate(cluster, code=1)
    assert "only a minority" in rotate(cluster, "--force", code=1)
    assert nodes.secret_file.read_text() == nodes.secret


@pytest.mark.thorough
def test_force_rotates_without_a_node_that_rejoins_later(nodes: Nodes) -> None:
    cluster = start(nodes, 3)
    with open_store(cluster, nodes.secret) as store:
        store.save("before", text("before"))
    cluster[2].kill()
    with open_store(cluster, nodes.secret) as store:
        store.save("after an election", text("after"))
    for node in cluster[:2]:
        node.ready()
    assert f"NOT confirmed on 127.0.0.1:{cluster[2].status_port}" in rotate(cluster, "--force")
    cluster[2].start().ready()
    for node in cluster:
        with Policy() as thief, pytest.raises(AuthenticationFailed):
            thief.add_peer(node.address, nodes.secret)
    with open_store(cluster) as store:
        assert [row["valid"] for row in store.verify_replicas("before").values()] == [True] * 3


def test_replicas_and_volumes_survive_a_secret_that_is_simply_overwritten(
    nodes: Nodes, tmp_path: Path
) -> None:
    shared, agents = tmp_path / "volume/team/shared", tmp_path / "volume/agents"
    shared.mkdir(parents=True)
    (node,) = cluster = start(nodes, 1, "--volumes", str(tmp_path / "volume"))

    def shared_store(secret: Secret) -> SharedArtifactStore:
        return SharedArtifactStore(shared, secret=secret, identity=Identity.ephemeral())

    def agent(name: str) -> DistributedAgent:
        return DistributedAgent(name, agents, secret=nodes.secret_file, identity=Identity.ephemeral())

    with open_store(cluster, nodes.secret) as replicated, shared_store(nodes.secret) as writer:
        replicated.save("kept", text("kept"))
        writer.save("kept", text("kept"))
    with shared_store(nodes.secret_file) as reader, agent("early") as early:
        early.register()
        reader.load("kept")
        nodes.file("secret", new := new_secret())
        wait_until(lambda: "secrets reloaded" in node.log_text(), "the node reloads")
        wait_until(lambda: node.get("/secret.json").json()["certified"], "it certifies")

        with open_store(cluster, new) as replicated, agent("late") as late:
            assert content(replicated.load("kept")) == content(reader.load("kept")) == "kept"
            assert [one["agent_id"] for one in late.agents()] == ["early"]
        with shared_store(nodes.secret) as thief:
            thief.save("forged", text("forged"))
        with pytest.raises(UntrustedSigner):
            reader.load("forged")


def test_a_node_without_replicas_certifies_the_signers_in_its_pools(nodes: Nodes, tmp_path: Path) -> None:
    node = nodes.node("n0", "--pools", f"cluster=sqlite:{tmp_path}/pool").start().ready()
    address = f"laila://{node.address}/cluster"
    with DistributedAgent("old", address, identity=Identity.ephemeral(), secret=nodes.secret) as agent:
        agent.publish_result("task", {"answer": 42})
    rotate([node])
    with DistributedAgent("new", address, secret=read_secret(nodes.secret_file)) as agent:
        assert agent.get_result("task")["result"] == {"answer": 42}


BUSY_WORKER = """
import ctypes, pathlib, sys
from laila import DistributedAgent
from laila.agents import leases

leases.MAX_EXPIRIES = 10_000
agent = DistributedAgent("busy", sys.argv[1], secret=pathlib.Path(sys.argv[2]), expiry=0.5).start_heartbeat()
assert agent.claim_task("task")
ctypes.PyDLL(None).dprintf(1, b"claimed\\n")
ctypes.PyDLL(None).pause()
"""


@pytest.mark.linux
def test_the_keeper_of_a_worker_that_holds_the_gil_follows_its_secret_file(
    nodes: Nodes, tmp_path: Path
) -> None:
    node = nodes.node("n0", "--pools", f"cluster=sqlite:{tmp_path}/pool").start().ready()
    command = [sys.executable, "-c", BUSY_WORKER, f"laila://{node.address}/cluster", str(nodes.secret_file)]
    with Forked(command, stdout=subprocess.PIPE) as worker, contextlib.ExitStack() as stack:
        stack.callback(worker.kill)
        assert worker.stdout.readline()
        nodes.file("secret", new_secret())
        wait_until(lambda: "secrets reloaded" in node.log_text(), "the node drops the old secret")
        with SqlitePool(tmp_path / "pool") as pool:
            (lease,) = pool.table.names("kept")
            for _ in range(5):  # a renewal may have been under way
                assert pool.table.next_change(f"kept/{lease}")(30)
