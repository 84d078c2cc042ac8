"""Nodes that admit only certain ids, and the commands that connect to them."""

from __future__ import annotations

import re
import shlex

import pytest

from laila import Policy, ReplicatedPool, constant
from laila.errors import AccessDenied
from laila.replication.links import Call
from laila.replication.protocol import ANY, Totals
from tests.node.replicated_nodes import address_of, configure, leader_first, lose_disk, run, start
from tests.support import pages
from tests.support.running_nodes import Nodes, laila
from tests.support.waiting import wait_until

pytestmark = pytest.mark.real


def test_commands_pass_rules_by_id_with_their_own_key(nodes: Nodes) -> None:
    cluster, key = configure(nodes), nodes.folder / "backup-key"
    script = pages.commands("access.md", "Access rules")
    script = script.replace("/var/lib/laila-backup", str(key)).replace(
        "/backups/", f"{nodes.folder}/backups/"
    )
    print_id, _, back_up = (shlex.split(line, comments=True)[1:] for line in script.splitlines())
    job = run(nodes, *print_id).strip()
    ids = [run(nodes, "id", str(node.state)).strip() for node in cluster]
    of_job = re.findall("allow [^;\n]+", script.replace("ID", job).replace("cluster", "alpha"))
    rules = ";".join(["deny * *", *of_job, *(f"allow {id} read,write *" for id in ids)])
    for node in cluster:
        node.start("--access", rules)
    first, *_ = [node.ready() for node in cluster]
    run(nodes, "memorize", "1", "--node", first.address, "--identity-dir", str(cluster[1].state))

    backup = ("backup", "create", f"{nodes.folder}/backups/", "--store", f"laila://{first.address}/store")
    assert "entries: 1," in run(nodes, *back_up, *backup[-2:])
    settings = {"LAILA_SECRET_FILE": str(nodes.secret_file), "LAILA_STATE_DIR": str(first.state)}
    assert laila(*backup, env=settings | {"LAILA_IDENTITY_DIR": str(key)}).returncode == 0
    assert b"--identity-dir" in laila(*backup, env=settings).stderr
    assert b"has no key" in laila(*backup, "--identity-dir", f"{key}-typo", env=settings).stderr


def test_allow_nodes_applies_to_the_addresses_that_a_node_dials(nodes: Nodes) -> None:
    known, stranger = (nodes.node(name).start().ready() for name in ("known", "stranger"))
    guarded = nodes.node("guarded", "--allow-nodes", known.status()["id"])
    guarded.start("--peers", f"{known.address},{stranger.address}").ready()
    wait_until(lambda: "list of allowed nodes" in str(guarded.status()["dialers"]), "the refusal")
    wait_until(lambda: set(guarded.links()) == {"known"}, "the link to the known node")


def test_the_rules_of_a_pool_cover_its_replicas_and_spare_their_members(nodes: Nodes) -> None:
    keys = {name: str(nodes.folder / name) for name in ("writer", "reader")}
    writer, reader = (run(nodes, "id", key).strip() for key in keys.values())
    rules = "--access", f"deny * alpha; allow {writer} read,write alpha; allow {reader} read alpha"
    cluster = leader_first(start(configure(nodes), *rules))
    run(nodes, "memorize", "1", "--node", cluster[1].address, "--identity-dir", keys["writer"])

    with Policy() as policy, ReplicatedPool(address_of(cluster), secret=nodes.secret, policy=policy) as pool:
        for call in (pool.keys, lambda: pool.get("key"), lambda: pool.__setitem__("key", 1)):
            with pytest.raises(AccessDenied, match="pool 'alpha'"):
                call()
    backup = str(nodes.folder / "backup")
    options = "--store", address_of(cluster)
    assert "may not read pool 'alpha'" in run(nodes, "backup", "create", backup, *options, code=2)
    as_reader = *options, "--identity-dir", keys["reader"]
    assert "entries: 1," in run(nodes, "backup", "create", backup, *as_reader)
    assert "may not write pool 'alpha'" in run(nodes, "backup", "restore", backup, *as_reader, code=2)
    run(nodes, "replicas", "verify", *as_reader)
    remove = "replicas", "members", "remove", address_of(cluster[2:])
    assert "may not write pool 'alpha'" in run(nodes, *remove, *as_reader, code=2)

    lose_disk(cluster[2])  # it has a new id, which no rule names
    cluster[2].start(*rules).ready()
    run(nodes, "replicas", "status", *options)


def test_a_node_does_not_relay_what_it_would_refuse_on_a_shared_pool(nodes: Nodes) -> None:
    gate, *inner = cluster = configure(nodes)
    for node in cluster:
        node.flags += ("--pools", "scratch=memory")
    gate.start("--access", "deny * write alpha; deny * scratch; deny stranger alpha")
    start(inner)
    wait_until(lambda: len(gate.ready().links()) == 2, "the links of the gate")
    with Policy() as writer:  # through a member, because the gate may be the leader
        inside = writer.peers[writer.communication.add_tcpip_peer("127.0.0.1", inner[0].port, nodes.secret)]
        inside.memorize(constant(1, nickname="key")).wait()

    def behind_the_gate(policy: Policy):
        return policy.peers[policy.communication.add_tcpip_peer("127.0.0.1", gate.port, nodes.secret)].at(
            "n1"
        )

    with Policy() as reader, Policy(name="stranger") as stranger:
        target = behind_the_gate(reader)
        assert target.remember("key").data == 1
        assert target.memorize(constant(1), pool="scratch").exception is None, "that is other data"
        for write in target.forget("key"), target.memorize(constant(2), if_absent=True):
            assert isinstance(write.exception, AccessDenied)
        target = behind_the_gate(stranger)
        assert isinstance(target.remember("key").exception, AccessDenied)
        with pytest.raises(AccessDenied):
            next(target.watch(prefix="", timeout=30))
        with pytest.raises(AccessDenied):
            Call(target, "store", Totals(ANY)).wait(30)
