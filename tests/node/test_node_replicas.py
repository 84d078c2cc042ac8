"""Replicas that a real node serves to its peers: the setting, and what comes of it."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from laila.artifacts import Artifact, Signer, TrustSet, create_maif
from laila.errors import AccessDenied, BadConfig, StorageError
from laila.macros.defaults import DefaultPolicy
from laila.node.config import NodeConfig, load
from laila.node.replicas import ReplicaConfig
from laila.stores.replicated.model.replica import ReplicaIdentity
from laila.stores.replicated.model.version_file import VersionFile
from laila.stores.replicated.remote.peer_replica import PeerReplica
from laila.stores.replicated.storage.index import MIN_CHANGES_TO_SAVE
from laila.stores.replicated.store import ReplicatedStore
from tests.support.running_nodes import Nodes, Running, laila
from tests.support.waiting import wait_until

pytestmark = pytest.mark.real

SECRET = {"LAILA_SECRET_FILE": "/keys/secret"}
POOLS = '[pools.kept]\nkind = "sqlite"\npath = "kept"\n[pools.quick]\nkind = "memory"\n'


def configured(tmp_path: Path, text: str) -> NodeConfig:
    path = tmp_path / "node.toml"
    path.write_text(text)
    return load({}, SECRET, config_file=str(path))


def test_the_setting_is_read_from_everywhere(tmp_path: Path) -> None:
    expected = (ReplicaConfig("store", path=tmp_path / "a"), ReplicaConfig("more", pool="kept"))
    assert configured(tmp_path, f'{POOLS}[replicas]\nstore = "a"\nmore = "pool:kept"').replicas == expected
    assert configured(tmp_path, f'replicas = ["store=a", "more=pool:kept"]\n{POOLS}').replicas == expected
    one = f"store={tmp_path}/a"
    pools = {"LAILA_POOLS": "kept=sqlite:/data/kept"}
    environ = {**SECRET, **pools, "LAILA_REPLICAS": f"{one}, more=pool:kept"}
    assert load({}, environ).replicas == expected
    assert load({"replicas": [one, "more=pool:kept"]}, {**SECRET, **pools}).replicas == expected
    assert load({}, {**SECRET, "LAILA_REPLICAS": ""}).replicas == ()


WRONG = [
    (
        'replicas = ["store"]',
        r"replicas \(.*node.toml:1\): 'store' is not a valid replica; expected NAME=PATH",
    ),
    ("replicas = 3", r"replicas \(.*:1\): expected a table like \[replicas\]"),
    ('replicas = ["store="]', r"replicas \(.*:1\): replica 'store' has no location; use store=PATH"),
    ('replicas = ["a b=/x"]', r"replicas \(.*:1\): 'a b' is not a valid replica name; use up to 63 letters"),
    ('replicas = ["a=/x", "a=/y"]', r"replicas \(.*:1\): the replica 'a' is defined twice"),
    ('replicas = ["a=/x", "b=/x"]', r"replicas \(.*:1\): two replicas use the path /x; give each its own"),
    ("[replicas]\nstore = 3", r"replicas \(.*:2\): replica 'store' is a number; write a path or pool:NICK"),
    ('[replicas]\n"a/b" = "/x"', r"replicas \(.*\): 'a/b' is not a valid replica name"),
    ('replicas = ["a=pool:x"]', r"replicas \(.*:1\): .* pool 'x', which is not in `pools` .*defined: none"),
    (
        'replicas = ["a=pool:quick"]\n' + POOLS,
        r"replicas \(.*:1\): .* pool 'quick', which is lost when the node stops.* use a durable pool",
    ),
]


@pytest.mark.parametrize(("text", "sentence"), WRONG, ids=[text for text, _ in WRONG])
def test_a_wrong_setting_is_one_sentence_that_says_where(tmp_path: Path, text: str, sentence: str) -> None:
    with pytest.raises(BadConfig) as caught:
        configured(tmp_path, text)
    assert re.search(sentence, str(caught.value)), str(caught.value)
    assert "\n" not in str(caught.value)


def test_check_shows_what_would_be_served(tmp_path: Path) -> None:
    words = ("node", "--check", "--secret-file", "/keys/secret", "--replicas", f"store={tmp_path}/a")
    done = laila(*words)
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout)["replicas"] == [f"store={tmp_path}/a"]
    assert not (tmp_path / "a").exists()


def test_a_place_that_cannot_be_used_stops_the_start(nodes: Nodes, tmp_path: Path) -> None:
    (tmp_path / "file").write_text("in the way")
    node = nodes.node("n1", "--replicas", f"store={tmp_path}/file").start()
    assert node.wait() == 2
    assert "replicas (--replicas): replica 'store' cannot be opened: " in node.log_text()


@contextmanager
def asked(node: Running, secret: str, name: str = "store") -> Iterator[tuple[PeerReplica, Any]]:
    """The replica that a node serves, and what makes versions that the cluster believes."""
    with DefaultPolicy(name="client") as policy:
        trust = TrustSet([policy.identity], secret=secret)
        signer = Signer.of(policy.identity, secret)
        peer = policy.peers[policy.communication.add_tcpip_peer("127.0.0.1", node.port, secret)]

        def version(name: str, sequence: int, text: str) -> VersionFile:
            artifact = Artifact.create("client")
            artifact.add_text(text)
            artifact.name_as(name, sequence=sequence)
            return VersionFile.encode(name, artifact, signer, trust)

        replica = PeerReplica(
            f"laila://n1/{name}", lambda: peer, f"replica/{name}", timeout=90.0, trust=trust
        )
        yield replica, version
        replica.close()


def test_a_node_serves_its_replica_also_after_it_was_killed(nodes: Nodes, tmp_path: Path) -> None:
    node = nodes.node("n1").start(env={"LAILA_REPLICAS": f"store={tmp_path}/replica"}).ready()
    with asked(node, nodes.secret) as (replica, version):
        assert replica.identity() == ReplicaIdentity()
        replica.set_identity(ReplicaIdentity("one", "first"))
        with version("report", 1, "hello") as small, version("large", 1, "x" * (5 << 20)) as large:
            assert replica.put(small, 0) == small.info
            assert replica.put(large, 0) == large.info
            infos = [small.info, large.info]
    view = node.status()["replicas"][0]
    assert (view["store"], view["where"], view["state"]) == ("store", f"{tmp_path}/replica", "ok")
    assert (view["names"], view["quarantined"], view["puts"], view["number"]) == (2, 0, 2, None)
    assert view["bytes_in"] == sum(info.size for info in infos)
    node.kill()
    node.start("--replicas", f"store={tmp_path}/replica").ready()
    with asked(node, nodes.secret) as (replica, version):
        assert replica.identity() == ReplicaIdentity("one", "first")
        assert replica.stat(["report", "large"], 0) == infos
        with replica.fetch("report", 0) or pytest.fail("nothing came") as copy:
            assert copy.artifact().get_content_list()[0]["text"] == "hello"
    assert node.stop() == 0
    assert sorted(path.name for path in (tmp_path / "replica").glob("*.maif")) == [
        "large.maif",
        "report.maif",
    ]


def test_a_node_saves_its_index_in_the_configured_state_directory(nodes: Nodes, tmp_path: Path) -> None:
    node = nodes.node("n1", "--replicas", f"store={tmp_path}/replica").start().ready()
    with asked(node, nodes.secret) as (replica, version):
        replica.set_identity(ReplicaIdentity("one", "first"))
        for name in map(str, range(MIN_CHANGES_TO_SAVE)):
            (tmp_path / "replica" / f"{name}.maif").write_bytes(version(name, 1, "").read(0, 1 << 20))
        assert len(replica.names(0).live) == MIN_CHANGES_TO_SAVE
    assert node.stop() == 0
    assert len(list((node.state / "cache" / "replica-indexes").iterdir())) == 1


def test_a_replica_may_live_in_a_pool(nodes: Nodes, tmp_path: Path) -> None:
    pools = ("--pools", f"kept=sqlite:{tmp_path}/kept", "--replicas", "store=pool:kept")
    node = nodes.node("n1", *pools).start().ready()
    with asked(node, nodes.secret) as (replica, version), version("report", 1, "hello") as copy:
        replica.set_identity(ReplicaIdentity("one", "first"))
        assert replica.put(copy, 0) == copy.info
    assert node.stop() == 0
    node.start().ready()
    with asked(node, nodes.secret) as (replica, version):
        assert replica.names(0).live == ["report"]
    assert node.stop() == 0


def test_rules_bind_the_replica_and_others_are_not_served(nodes: Nodes, tmp_path: Path) -> None:
    rule = "deny client service:replica/store"
    node = nodes.node("n1", "--replicas", f"store={tmp_path}/a,open={tmp_path}/b", "--access", rule)
    node.start().ready()
    with asked(node, nodes.secret) as (replica, _):
        with pytest.raises(AccessDenied):
            replica.identity()
    with asked(node, nodes.secret, "open") as (replica, _):
        assert replica.identity() == ReplicaIdentity()
    with asked(node, nodes.secret, "other") as (replica, _):
        with pytest.raises(StorageError, match=r"LAILA_REPLICAS.*replica/open, replica/store"):
            replica.identity()
    assert node.stop() == 0


def test_a_node_cares_for_its_replica_also_where_its_group_may_write_its_state(
    nodes: Nodes, tmp_path: Path
) -> None:
    """As in the image, whose state directory belongs to a group so that any user may run it."""
    node = nodes.node("n1")
    node.state.mkdir()
    node.state.chmod(0o770)
    node.start(env={"LAILA_REPLICAS": f"store={node.state}/replica"}).ready()
    with DefaultPolicy(name="client") as policy:
        policy.communication.add_tcpip_peer("127.0.0.1", node.port, nodes.secret)
        with ReplicatedStore(["laila://n1/store"], policy=policy, secret=nodes.secret) as store:
            artifact = create_maif("client")
            artifact.add_text("kept")
            store.save("report", artifact)
            wait_until(lambda: any((node.state / "care").glob("replicas-*")), "its keeper to begin")
    assert node.stop() == 0
    assert "replica maintenance failed" not in node.log.read_text()


def test_a_node_does_not_start_on_the_directory_of_a_newer_build(nodes: Nodes, tmp_path: Path) -> None:
    (tmp_path / "replica" / ".laila").mkdir(parents=True)
    (tmp_path / "replica" / ".laila" / "format").write_text("replica 3\n")
    node = nodes.node("n1", "--replicas", f"store={tmp_path}/replica").start()
    assert node.wait() == 2
    assert "has an unknown format: it is 'replica 3'" in node.log_text()
