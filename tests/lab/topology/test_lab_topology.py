"""Topologies: shipped ones, those from files, and every way to get one wrong."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest
import yaml

from laila.errors import BadConfig
from laila.lab import topology
from laila.lab.drivers import launch
from laila.lab.run import topology_file
from laila.lab.topology import NodeSpec, Resources, Topology, VolumeSpec
from laila.promises import topologies
from laila.promises.builtin_topologies import SHIPPED, replicated, shared_volume
from laila.promises.images import NODE, VOLUMES
from laila.promises.nodes import LailaNode, PoolSpec, ReplicaSpec, laila_node, peers_of
from laila.promises.system import LailaSystem

COMPOSE = Path(__file__).parents[3] / "compose"


def test_replicated_is_a_full_mesh_of_three() -> None:
    topology = topologies.load("replicated")
    assert topology.names == ("node1", "node2", "node3")
    assert peers_of(topology, "node2") == ("node1", "node3")
    assert len(topology.directed_links()) == 6
    assert laila_node(topology, "stranger").secret != laila_node(topology, "node1").secret
    assert peers_of(topology, "stranger") == topology.names


def test_the_number_of_nodes_can_be_chosen() -> None:
    assert topologies.load("replicated", 5).names == ("node1", "node2", "node3", "node4", "node5")


@pytest.mark.parametrize("count", [-1, 0, 1, 129])
def test_too_few_and_too_many_nodes_are_refused(count: int) -> None:
    with pytest.raises(BadConfig, match="2 to 128"):
        topologies.load("replicated", count)


@pytest.mark.parametrize(
    ("file", "key"), [("Chart.yaml", "chart"), ("kustomization.yaml", "kustomize"), ("app.yaml", "manifests")]
)
def test_a_directory_is_answered_with_the_topology_to_write(tmp_path: Path, file: str, key: str) -> None:
    (tmp_path / file).touch()
    with pytest.raises(BadConfig, match=f'`{key} = "{tmp_path}"`.* rules .* needs a compose file'):
        topologies.load(str(tmp_path))


def test_an_unknown_topology_is_answered_with_those_that_exist() -> None:
    with pytest.raises(BadConfig, match=r"unknown topology 'nope'; there are replicated, shared-volume"):
        topologies.load("nope")


@pytest.mark.parametrize("name", sorted(SHIPPED))
def test_a_topology_survives_a_trip_through_json(name: str) -> None:
    topology = topologies.load(name)
    assert topology_file.from_dict(json.loads(json.dumps(topology.to_dict()))) == topology


@pytest.mark.parametrize("kind", topology.VOLUME_KINDS)
def test_the_kind_of_the_shared_volume_can_be_chosen(kind: str) -> None:
    made = shared_volume(3, kind=kind)
    assert [volume.kind for volume in made.volumes] == [kind]
    assert topology_file.from_dict(json.loads(json.dumps(made.to_dict()))) == made


def test_nodes_of_a_network_volume_have_the_image_with_its_programs() -> None:
    topology = shared_volume(3, kind="glusterfs")
    assert {topology.image_of(name) for name in topology.names} == {VOLUMES.name}
    assert topology.images == (VOLUMES.name, NODE.name), "the stranger's too"
    assert shared_volume(3).images == (NODE.name,)


def test_the_stranger_mounts_what_a_machine_shares_and_no_network_volume() -> None:
    """A network volume is made of the nodes themselves; whoever is not one of them is not let in."""
    plain, networked = shared_volume(3), shared_volume(3, kind="sshfs")
    assert [volume.name for volume in plain.volumes_of("stranger")] == ["shared"]
    assert networked.volumes_of("stranger") == ()
    assert networked.network_volume_of("stranger") is None
    assert [volume.name for volume in networked.volumes_of("node2")] == ["shared"]


def test_a_network_volume_of_some_nodes_is_mounted_by_those() -> None:
    topology = topologies.from_toml(
        'volumes = [{name = "v", at = "/v", kind = "s3fs", nodes = ["a", "b"]}]\n'
        + "".join(f'[[nodes]]\nname = "{name}"\n' for name in "abc")
    )
    assert [topology.image_of(name) for name in topology.names] == [topology.volumes_image] * 2 + [
        topology.image
    ]


def test_a_file_needs_little(tmp_path: Path) -> None:
    path = tmp_path / "mine.toml"
    path.write_text('[[nodes]]\nname = "a"\n[[nodes]]\nname = "b"\npeers = []\n', encoding="utf-8")
    topology = topologies.load(str(path))
    assert (topology.name, topology.names) == ("mine", ("a", "b"))
    assert [peers_of(topology, name) for name in topology.all_names] == [("b",), (), ("a", "b")]


def test_a_file_can_say_everything() -> None:
    text = """
    name = "full"
    image = "mine:1"
    dead_after = 3.5
    [[nodes]]
    name = "a"
    pools = [{name = "durable", kind = "sqlite", path = "{state}/d.sqlite"}]
    secret = "other"
    access = ["deny * durable"]
    replicas = [{name = "store", path = "{state}/r"}]
    [[nodes]]
    name = "b"
    [stranger]
    name = "eve"
    [[volumes]]
    name = "common"
    at = "/mnt/common"
    nodes = ["a"]
    [[volumes]]
    name = "far"
    at = "/mnt/far"
    kind = "glusterfs"
    [resources]
    memory_mib = 256
    """
    topology = topologies.from_toml(text)
    settings = LailaNode(
        pools=(PoolSpec("durable", "sqlite", "{state}/d.sqlite"),),
        secret="other",  # noqa: S106  a name
        access=("deny * durable",),
        replicas=(ReplicaSpec("store", "{state}/r"),),
    )
    assert [laila_node(topology, name) for name in ("a", "b")] == [settings, LailaNode()]
    expected = Topology(
        name="full",
        image="mine:1",
        dead_after=3.5,
        nodes=(NodeSpec("a"), NodeSpec("b")),
        extra_nodes=(NodeSpec("eve"),),
        system=LailaSystem(nodes={"a": settings}),
        volumes=(
            VolumeSpec("common", "/mnt/common", ("a",)),
            VolumeSpec("far", "/mnt/far", kind="glusterfs"),
        ),
        resources=Resources(memory_mib=256),
    )
    assert topology == expected.completed() == topology.completed()


def test_a_node_may_be_called_stranger(tmp_path: Path) -> None:
    nodes = '[[nodes]]\nname = "friend"\n[[nodes]]\nname = "stranger"\n'
    (tmp_path / "compose.yaml").write_text("services:\n  friend: {image: x}\n  stranger: {image: x}\n")
    (tmp_path / "app.toml").write_text(f'compose = "compose.yaml"\n[client]\nargv = ["true"]\n{nodes}')
    assert topologies.load(str(tmp_path / "app.toml")).all_names == ("friend", "stranger")
    of_laila = topologies.from_toml(nodes)
    assert (of_laila.names, of_laila.all_names[2:]) == (("friend", "stranger"), ("stranger-0",))
    assert laila_node(of_laila, "stranger").secret == laila_node(of_laila, "friend").secret


def test_a_node_of_another_system_gets_nothing_of_laila() -> None:
    topology = topologies.from_toml('[[nodes]]\nname = "a"\ncommand = ["sleep", "9"]')
    assert topology == Topology("topology", (NodeSpec("a", ("sleep", "9")),))
    assert "laila" not in json.dumps(topology.to_dict()).lower()


def test_placeholders_are_replaced_and_other_braces_stay() -> None:
    argv = (
        "{node}",
        "{port}",
        "{host}:{port:admin}",
        "{address:b}",
        "{state}",
        "{volume:v}",
        "{x} {} ${HOME}",
    )
    nodes = (
        NodeSpec("a", argv, ports={"api": 1, "admin": 2}),
        NodeSpec("b", ("{port:api}",), ports={"db": 3}),
    )
    topology = Topology("t", nodes, volumes=(VolumeSpec("v", "/v"),))
    layout = launch.Layout("/files", "to-{}".format, state="/s", ports={"admin": 7}, host="::1")
    assert launch.command(topology, "a", layout) == ["a", "1", "::1:7", "to-b", "/s", "/v", "{x} {} ${HOME}"]
    with pytest.raises(BadConfig, match="node 'b' uses {port:api}, but its ports are: db"):
        launch.command(topology, "b", launch.Layout("/files", str))


@pytest.mark.parametrize(
    ("system", "message"),
    [
        ("redis", "must be generic, laila or FILE.py:CLASS"),
        ("none.py:Mine", "cannot load the system none.py:Mine: FileNotFoundError"),
        ("mine.py:Other", "AttributeError"),
        ("mine.py:Mine", "is not a subclass of laila.testing.System"),
    ],
)
def test_a_system_that_cannot_be_loaded_is_refused(tmp_path: Path, system: str, message: str) -> None:
    (tmp_path / "mine.py").write_text("class Mine: ...")
    with pytest.raises(BadConfig, match=message):
        topologies.from_toml(f'system = "{system}"\n[[nodes]]\nname = "a"', source=str(tmp_path / "t.toml"))


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("name = ", "topology: not valid TOML at its end: invalid value"),
        ("", r"needs \[\[nodes\]\]"),
        ('nodes = "a"', r"needs \[\[nodes\]\]"),
        ('[[nodes]]\nname = "a"', "2 to 128 nodes"),
        ('[[nodes]]\nname = "a"\n[[nodes]]\nname = "a"', "same name"),
        ('[[nodes]]\nname = "A!"\n[[nodes]]\nname = "b"', "lower-case"),
        ('[[nodes]]\nname = "a"\n[[nodes]]\nsecret = "b"', "name"),
        ('[[nodes]]\nname = "a"\npeers = ["x"]\n[[nodes]]\nname = "b"', "'a' cannot dial x"),
        ('[[nodes]]\nname = "a"\npeers = ["a"]\n[[nodes]]\nname = "b"', "'a' cannot dial a"),
        ('colour = "red"\n[[nodes]]\nname = "a"\n[[nodes]]\nname = "b"', "unknown key colour"),
        ('[[nodes]]\nname = "a"\ncolour = 1\n[[nodes]]\nname = "b"', "unknown key colour; NodeSpec has"),
        ('dead_after = 0\n[[nodes]]\nname = "a"\n[[nodes]]\nname = "b"', "dead_after"),
        ('stranger = 3\n[[nodes]]\nname = "a"\n[[nodes]]\nname = "b"', r"\[stranger\] must be a table"),
        (
            '[[nodes]]\nname = "a"\npools = [{name = "p", kind = "tape"}]\n[[nodes]]\nname = "b"',
            "not one of memory",
        ),
        (
            '[[nodes]]\nname = "a"\npools = [{name = "p", kind = "sqlite"}]\n[[nodes]]\nname = "b"',
            "needs a path",
        ),
        (
            'volumes = [{name = "v", at = "/v", kind = "nfs"}]\n[[nodes]]\nname = "a"\n[[nodes]]\nname = "b"',
            "kind 'nfs' is not one of docker, glusterfs, glusterfs-default, sshfs, s3fs",
        ),
        (
            'volumes = [{name = "v", at = "/v", kind = "sshfs"}, {name = "w", at = "/w", kind = "s3fs"}]\n'
            '[[nodes]]\nname = "a"\n[[nodes]]\nname = "b"',
            "one network volume, not v and w",
        ),
        (
            'volumes = [{name = "v", at = "/v"}, {name = "v", at = "/w"}]\n'
            '[[nodes]]\nname = "a"\n[[nodes]]\nname = "b"',
            "names a volume twice",
        ),
        (
            'volumes = [{name = "v", at = "/v", nodes = ["a", "c"]}]\n[[nodes]]\nname = "a"\n[[nodes]]\nname = "b"',
            "volume 'v' cannot be mounted by c",
        ),
        (
            'volumes = [{name = "v", at = "/v", kind = "s3fs", nodes = ["a", "stranger"]}]\n'
            '[[nodes]]\nname = "a"\n[[nodes]]\nname = "b"',
            "volume 'v' cannot be mounted by stranger",
        ),
        (
            '[[nodes]]\nname = "a"\nreplicas = [{name = "r"}]\n[[nodes]]\nname = "b"',
            "ReplicaSpec.*path",
        ),
        (
            '[[nodes]]\nname = "a"\nreplicas = [{name = "r", path = "/r"}, {name = "r", path = "/s"}]\n'
            '[[nodes]]\nname = "b"',
            "names a replica twice",
        ),
        ('[resources]\ncpus = 0\n[[nodes]]\nname = "a"\n[[nodes]]\nname = "b"', "cannot run within"),
    ],
)
def test_a_bad_file_is_refused_with_what_is_wrong(text: str, message: str) -> None:
    with pytest.raises(BadConfig, match=message):
        topologies.from_toml(text)


def test_a_file_that_is_no_text_is_refused(tmp_path: Path) -> None:
    (tmp_path / "mine.toml").write_bytes('name = "mine"'.encode("utf-16"))
    with pytest.raises(BadConfig, match="mine.toml is not a UTF-8 text file; give a topology in TOML"):
        topologies.load(str(tmp_path / "mine.toml"))


def test_a_pool_on_a_volume_that_is_not_there_is_refused() -> None:
    pool = PoolSpec("common", "filesystem", "{shared}/pool")
    assert pool.text({"shared": "/mnt/shared"}) == "common=filesystem:/mnt/shared/pool"
    with pytest.raises(BadConfig, match="no volume 'shared'"):
        pool.text({"state": "/x"})


def test_every_node_of_replicated_serves_a_replica_of_one_store() -> None:
    topology = replicated()
    texts = {
        node.name: [one.text({"state": "/s"}) for one in laila_node(topology, node.name).replicas]
        for node in topology.nodes
    }
    assert texts == {
        "node1": ["store=/s/replica"],
        "node2": ["store=/s/replica"],
        "node3": ["store=/s/replica"],
    }
    assert laila_node(topology, "stranger").replicas == ()
    assert laila_node(shared_volume(), "node1").replicas == ()
    with pytest.raises(BadConfig, match="replica 'r': no volume 'far'"):
        ReplicaSpec("r", "{far}/r").text({"state": "/s"})


@pytest.mark.parametrize("name", ["replicated", "shared-volume"])
def test_the_compose_files_say_the_same(name: str) -> None:
    """Nodes, pools, peers, image, limits and volume are the same facts in two places: they must not drift apart."""
    topology = topologies.load(name)
    whole = (COMPOSE / "replicated.yaml").read_text(encoding="utf-8")
    places = {"state": "/var/lib/laila"}
    pools = ",".join(pool.text(places) for pool in laila_node(topology, "node1").pools)
    for node in topology.nodes:
        assert re.search(rf"LAILA_NAME: {node.name}\n", whole)
        assert f"LAILA_PEERS: {','.join(f'{peer}:7400' for peer in peers_of(topology, node.name))}\n" in whole
    assert int(re.findall(r"memory: (\d+)M", whole)[0]) >= topology.resources.memory_mib
    assert f"pids: {topology.resources.pids}" in whole
    assert f'cpus: "{topology.resources.cpus}"' in whole
    assert topology.image.partition(":")[0] + ":dev" in whole
    own = (COMPOSE / f"{name}.yaml").read_text(encoding="utf-8")
    environment = yaml.safe_load(own)["x-environment"]
    assert (
        re.sub("laila://.*/", "replicated:", environment["LAILA_POOLS"]) == pools
    )  # the lab creates the store
    assert set(re.findall(r"^  (node\d+):$", own, re.MULTILINE)) == set(topology.names)
    for volume in topology.volumes:
        assert own.count(f'"{volume.name}:{volume.at}"') == len([*topology.nodes, "app"])
    mounted = ",".join(volume.at for volume in topology.volumes)
    assert (f"LAILA_VOLUMES: {mounted}" in own) == bool(mounted)
    replicas = ",".join(replica.text(places) for replica in laila_node(topology, "node1").replicas)
    assert f"LAILA_REPLICAS: {replicas}" in own
