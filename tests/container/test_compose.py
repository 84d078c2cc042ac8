"""The compose files say the same as the lab's topologies. tests/integration runs them."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import uuid
from pathlib import Path

import pytest

import laila
from laila.lab.topology import Topology
from laila.promises.builtin_topologies import replicated, shared_volume
from laila.promises.nodes import laila_node, peers_of

ROOT = Path(__file__).parents[2]
FILES = {"replicated": replicated(), "shared-volume": shared_volume()}
pytestmark = [pytest.mark.container, pytest.mark.usefixtures("engine")]


class Project:
    """One compose project of its own name and secret."""

    def __init__(self, file: str, secret: Path) -> None:
        self.name = f"laila-test-{uuid.uuid4().hex[:8]}"
        self.file = ROOT / "compose" / f"{file}.yaml"
        self.secret = secret

    def run(self, *arguments: str, check: bool = True) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            ["docker", "compose", "-p", self.name, "-f", str(self.file), *arguments],
            capture_output=True,
            text=True,
            timeout=180,
            check=check,
            stdin=subprocess.DEVNULL,
            env={
                **os.environ,
                "LAILA_HOST_SECRETS_DIR": str(self.secret.parent),
                "LAILA_IMAGE": replicated().image,
            },
        )


@pytest.fixture
def secret(tmp_path: Path) -> Path:
    assert shutil.which("docker"), "compose tests need the docker command"
    path = tmp_path / "secret.txt"
    path.write_text(laila.new_secret())
    path.chmod(0o444)
    return path


@pytest.mark.thorough
def test_a_missing_secret_is_said(tmp_path: Path) -> None:
    project = Project("replicated", tmp_path / "nowhere/secret.txt")
    try:
        done = project.run("up", "--wait", "--no-build", check=False)
        assert done.returncode != 0
        assert "nowhere/secret.txt" in done.stderr
    finally:
        project.run("down", "--volumes", check=False)


@pytest.mark.parametrize("name", FILES)
def test_files_and_topologies_say_the_same(name: str, secret: Path) -> None:
    """Nodes, pools, peers, limits and volumes of the compose file are those of the lab's topology."""
    config = json.loads(Project(name, secret).run("config", "--format", "json").stdout)
    topology: Topology = FILES[name]
    places = {"state": "/var/lib/laila", **{volume.name: volume.at for volume in topology.volumes}}
    assert set(config["services"]) == {node.name for node in topology.nodes}
    for node in topology.nodes:
        service = config["services"][node.name]
        environment = service["environment"]
        assert environment["LAILA_NAME"] == node.name
        assert environment["LAILA_ADVERTISE"] == f"{node.name}:7400"  # the address that a store records
        members = ",".join(f"{member}:7400" for member in topology.names)
        assert set(environment["LAILA_POOLS"].replace(f"laila://{members}/", "replicated:").split(",")) == {
            pool.text(places) for pool in laila_node(topology, node.name).pools
        }
        assert {peer.split(":")[0] for peer in environment["LAILA_PEERS"].split(",")} == set(
            peers_of(topology, node.name)
        )
        limits = service["deploy"]["resources"]["limits"]
        assert float(limits["cpus"]) == topology.resources.cpus
        assert int(limits["memory"]) >= topology.resources.memory_mib << 20
        assert int(limits["pids"]) == topology.resources.pids
        assert service["image"] == topology.image
        mounted = {volume["target"] for volume in service["volumes"]}
        shared = [volume.at for volume in topology.volumes_of(node.name)]
        assert mounted == {"/var/lib/laila", *shared}
        assert environment.get("LAILA_VOLUMES", "") == ",".join(shared)
        replicas = [replica.text(places) for replica in laila_node(topology, node.name).replicas]
        assert environment.get("LAILA_REPLICAS", "") == ",".join(replicas)
        assert service["read_only"] is True
        assert service["cap_drop"] == ["ALL"]
        assert service["restart"] == "unless-stopped"
        assert service["security_opt"] == ["no-new-privileges:true"]
        assert service["healthcheck"]["test"] == ["CMD", "laila", "health"]
        assert service["stop_grace_period"] == "30s"
        assert [one["source"] for one in service["secrets"]] == ["laila_secret"]
        assert environment["LAILA_SECRET_FILE"] == "/run/secrets/laila_secret"  # noqa: S105  a path
    assert all(network["internal"] for network in config["networks"].values())


@pytest.mark.parametrize("kind", ["postgres", "s3"])
def test_stateless_nodes_get_their_server_from_a_secret(
    kind: str, secret: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("LAILA_SERVER_KIND", kind)
    config = json.loads(Project("stateless", secret).run("config", "--format", "json").stdout)
    place = f"{kind}:/run/secrets/laila_server"
    assert tuple(config["services"]) == replicated().names
    for service in config["services"].values():
        assert "volumes" not in service
        assert "laila_server" in [one["source"] for one in service["secrets"]]
        assert service["environment"]["LAILA_POOLS"] == f"scratch=memory,cluster={place}"
        assert service["environment"]["LAILA_STORE"] == place


@pytest.mark.parametrize("name", ["replicated", "shared-volume", "stateless"])
def test_an_application_gets_only_a_credential(name: str, secret: Path) -> None:
    config = json.loads(Project(name, secret).run("--profile", "app", "config", "--format", "json").stdout)
    credential = "laila_write_credential" if name == "shared-volume" else "laila_app_credential"
    assert [one["source"] for one in config["services"]["app"]["secrets"]] == [credential]


@pytest.mark.smoke
def test_the_shared_volume_can_be_an_nfs_export(secret: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    project, words = Project("shared-volume", secret), ("-f", str(ROOT / "compose/nfs-volume.yaml"), "config")
    assert "set it to" in project.run(*words, check=False).stderr
    monkeypatch.setenv("LAILA_NFS_SERVER", "files.example.org")
    monkeypatch.setenv("LAILA_NFS_PATH", "/exports/laila")
    volume = json.loads(project.run(*words, "--format", "json").stdout)["volumes"]["shared"]
    options = {"type": "nfs", "device": ":/exports/laila", "o": "addr=files.example.org,nfsvers=4.2"}
    assert volume["driver_opts"] == options
