"""A compose file with laila's nodes and a service of the user's: one lab for both, and a check of laila alone."""

import shutil
import tarfile
import urllib.request
import uuid
from contextlib import closing
from functools import partial
from pathlib import Path

import pytest

import laila
import laila.locks
from laila.errors import BadConfig
from laila.lab.drivers.compose import file as compose_file
from laila.lab.drivers.compose.builds import own_tag
from laila.lab.drivers.docker.engine import connect
from laila.lab.run import defects
from laila.lab.run.lab import LabController
from laila.lab.run.plan import Plan, RunOptions, plan_check
from laila.promises import topologies
from laila.system.runtime.concurrency import wait_until
from laila.testing import Lab, RuleBasedWorkload, operation

pytestmark = [pytest.mark.real, pytest.mark.container]

LAILA_NODES = ("node1", "node2", "node3")
COMPOSE = """
include: [replicated.yaml]
services:
  shop:
    image: ${LAILA_IMAGE:-laila-node:dev}
    entrypoint: [python3, -m, http.server, "8000", --bind, 0.0.0.0, --directory, /run/secrets]
    healthcheck:
      test: [CMD, python3, -Sc, "import socket; socket.create_connection(('localhost', 8000))"]
      interval: 1s
    networks: [peers, default]
    ports: ["8000", "9000"]
    secrets: [{source: laila_write_credential, target: credential}]
"""
ONE_SHOTS = """
  migrate:
    image: ${LAILA_IMAGE:-laila-node:dev}
    entrypoint: [python3, -Sc, ""]
  seed:
    image: ${LAILA_IMAGE:-laila-node:dev}
    entrypoint: [python3, -Sc, "import signal; signal.signal(signal.SIGUSR1, lambda *_: None); signal.pause()"]
    healthcheck: {disable: true}
"""


@pytest.fixture
def file(tmp_path):
    folder = shutil.copytree(Path(__file__).parents[2] / "compose", tmp_path / "compose")
    (folder / "compose.yaml").write_text(COMPOSE)
    return folder / "compose.yaml"


def test_a_check_leaves_the_application_alone_unless_it_is_named(file):
    topology = topologies.load(str(file))
    assert topology.names == (*LAILA_NODES, "shop")
    assert plan_check(topology)[0].names == LAILA_NODES
    assert plan_check(topology, Plan(faults="kill"))[0].names == LAILA_NODES
    assert plan_check(topology, Plan(faults="kill@shop"))[0].names == topology.names
    assert plan_check(topology, Plan(workloads=("rules.py:Shop",)))[0].names == topology.names


def test_a_listed_service_that_does_not_run_laila_is_an_application(file):
    def load(*names):
        listed = "".join(f'[[nodes]]\nname = "{name}"\n' for name in names)
        return topologies.from_toml(f'compose = "{file}"\n{listed}')

    assert load("shop", *LAILA_NODES).system_names == LAILA_NODES
    assert load(*LAILA_NODES).names == LAILA_NODES
    with pytest.raises(BadConfig, match="an application must be a service"):
        topologies.from_toml('[[nodes]]\nname = "a"\napplication = true')


@pytest.mark.long
def test_a_test_reaches_its_service_and_the_cluster(file, tmp_path, monkeypatch):
    file.write_text(COMPOSE + ONE_SHOTS)
    with Lab.start(str(file), out=tmp_path) as lab:
        seed = lab.nodes["seed"]

        def finish_seed():
            lab.driver.exec("seed", ["python3", "-Sc", "import os, signal; os.kill(1, signal.SIGUSR1)"])
            wait_until(lambda: seed.state == "exited", 60, what="the end of seed")

        shop = lab.nodes["shop"]
        cluster = lab.cluster
        with pytest.raises(
            KeyError, match="no node 'sohp'; the nodes are node1, node2, node3, seed, shop. A service is"
        ):
            lab.nodes["sohp"]
        assert tuple(cluster.nodes) == LAILA_NODES

        shop.kill()
        shop.start()
        with urllib.request.urlopen(f"http://{shop.address(8000)}/credential", timeout=30) as reply:
            assert reply.read().decode().strip() == cluster.credential
        with lab.fault("isolate@shop") as (proof,):
            assert "shop" in proof

        with laila.Policy() as policy, laila.using(policy):
            peer = laila.add_peer(cluster.peer_address, cluster.credential)
            assert laila.keys(policy=peer).data == []
            with laila.ReplicatedStore(cluster.store_address, secret=cluster.credential) as store:
                assert store.names() == []
            with laila.SharedArtifactStore(
                cluster.address, tmp_path / "cache", secret=cluster.credential
            ) as store:
                with store.edit("orders", create=True) as orders:
                    orders.add_text("one")
                assert store.names() == ["orders"]
            with (
                laila.locks.connect(cluster.address, secret=cluster.credential) as locks,
                locks.lock("stock"),
            ):
                pass

        result = lab.run(
            "register:pause=0.05",
            faults="pause@shop:for=0.2+pause@leader:for=0.2",
            settle=0,
            during=finish_seed,
        ).check()
        paused = {node for fault in result.faults for node in fault["nodes"]}
        assert len(paused) == 2
        assert "shop" in paused
        lab.controller.restore()
        assert "seed" not in lab.nodes

        class WrongAddress(RuleBasedWorkload):
            def __init__(self, address):
                self.address = address

            @operation
            def get(self):
                urllib.request.urlopen(f"http://{self.address()}/", timeout=30).close()

        monkeypatch.setattr(defects, "SUSPICION_GRACE", 0.0)
        mistakes = {
            "declares the port 8000, 9000, and not 8001": lambda: shop.address(8001),
            "listens on 0.0.0.0:8000, and not on 0.0.0.0:9000": lambda: shop.address(9000),
            "use self.nodes[NAME].address(PORT)": lambda: "127.0.0.1:1",
        }
        for message, address in mistakes.items():
            assert f"{message}. This looks like a mistake" in lab.run(partial(WrongAddress, address)).error


def test_the_image_of_an_application_is_built_for_each_lab_under_a_tag_of_its_own(file, tmp_path):
    image = f"laila-test-shop:{uuid.uuid4().hex[:8]}"
    (file.parent / "Dockerfile").write_text(f"FROM scratch\nLABEL version={image}\n")
    file.write_text(
        f"include: [replicated.yaml]\nservices: {{shop: {{build: ., image: '{image}', command: [x]}}}}"
    )
    with closing(connect()) as engine:
        engine.api.import_image_from_data(bytes(tarfile.RECORDSIZE), *image.split(":"))
        deployed = engine.images.get(image)
        built = own_tag(compose_file.read([str(file)])["services"]["shop"])
        try:
            with LabController(topologies.load(str(file)), RunOptions(directory=tmp_path)) as lab:
                try:
                    lab.driver.prepare()
                    used = engine.containers.get(f"laila-{lab.run_id}-shop-1").image
                finally:
                    lab.driver.remove()
            assert (used.tags, used.labels.get("version")) == ([built], image)
            assert engine.images.get(image) == deployed
        finally:
            for tag in (image, built):
                engine.images.remove(tag, force=True)
