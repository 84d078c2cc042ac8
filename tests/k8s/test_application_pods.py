"""The chart with a Deployment of the user's: one topology serves its tests and `laila lab check`."""

from __future__ import annotations

import json
import socket
import urllib.request
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

import laila
import laila.locks
from laila.promises.chart import image_values
from laila.system.files.shipped import CHART
from laila.system.host_port import split_address
from laila.system.runtime.concurrency import wait_until
from laila.testing import Lab
from tests.k8s.drills.release import IMAGE, REPORTS
from tests.support import labs

pytestmark = pytest.mark.xdist_group("shop")
LAILA_NODES = ("laila-0", "laila-1", "laila-2")
SERVER = """
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.end_headers()  # without Content-Length
        self.wfile.write(b"open")

ThreadingHTTPServer(("", 8000), Handler).serve_forever()
"""
SHOP = {
    "apiVersion": "apps/v1",
    "kind": "Deployment",
    "metadata": {"name": "shop"},
    "spec": {
        "selector": {"matchLabels": {"app": "shop"}},
        "template": {
            "metadata": {"labels": {"app": "shop", "laila.peer": "allowed"}},
            "spec": {
                "terminationGracePeriodSeconds": 1,
                "containers": [
                    {
                        "name": "web",
                        "image": IMAGE,
                        "command": ["python3", "-c", SERVER],
                        "ports": [{"containerPort": 8000}],
                        "readinessProbe": {"tcpSocket": {"port": 8000}, "periodSeconds": 1},
                    }
                ],
            },
        },
    },
}


@pytest.fixture(scope="module")
def topology(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("shop")
    (folder / "shop.json").write_text(json.dumps(SHOP))
    (folder / "values.yaml").write_text(json.dumps({"image": image_values(IMAGE)}))
    (folder / "lab.toml").write_text(
        f'[kubernetes]\nchart = "{CHART}"\nrelease = "laila"\nvalues = "values.yaml"\nmanifests = "shop.json"\n'
    )
    return folder / "lab.toml"


def test_the_check_judges_only_the_nodes_of_laila(topology: Path) -> None:
    done = labs.lab("check", str(topology), "--faults", "pause:for=1", "--json", "--out", str(REPORTS))
    assert done.returncode == 0, done.stderr
    assert tuple(json.loads(done.stdout)["nodes"]) == LAILA_NODES


@pytest.fixture(scope="module")
def lab(topology: Path) -> Iterator[Lab]:
    with Lab.start(str(topology), out=REPORTS) as started:
        yield started


def get(lab: Lab) -> bytes:
    with urllib.request.urlopen(f"http://{lab.nodes['shop-0'].address(8000)}/", timeout=30) as reply:
        return bytes(reply.read())


def test_a_test_calls_kills_pauses_and_cuts_off_its_service(lab: Lab) -> None:
    assert tuple(lab.nodes) == (*LAILA_NODES, "shop-0")
    for fault in ("kill@shop-0", "pause@shop-0", "isolate@shop-0", "kill@leader"):
        with lab.fault(fault) as proofs:
            assert all(proofs)
        assert get(lab) == b"open"


def test_a_test_reaches_the_cluster(lab: Lab, tmp_path: Path) -> None:
    cluster = lab.cluster
    with laila.Policy() as policy, laila.using(policy):
        assert laila.keys(policy=laila.add_peer(cluster.peer_address, cluster.credential)).data == []
        with laila.ReplicatedStore(cluster.store_address, secret=cluster.credential) as replicas:
            assert replicas.names() == []
        with laila.SharedArtifactStore(cluster.address, tmp_path, secret=cluster.credential) as store:
            with store.edit("orders", create=True) as orders:
                orders.add_text("one")
            assert store.names() == ["orders"]
        with laila.locks.connect(cluster.address, secret=cluster.credential) as locks, locks.lock("stock"):
            pass


def test_a_reply_without_a_length_is_fast_or_its_timeout_is_explained(lab: Lab) -> None:
    """Whether it is late depends on the cluster's container runtime."""
    assert get(lab) == b"open"
    with socket.create_connection(split_address(lab.nodes["shop-0"].address(8000)), 30) as client:
        client.sendall(b"GET / HTTP/1.0\r\n\r\n")
        assert client.recv(4096).startswith(b"HTTP/1.0 200")
        client.settimeout(0.3)
        with suppress(TimeoutError):
            while client.recv(4096):
                pass
            return
    assert "without Content-Length from port 8000 of shop-0" in wait_until(lab.driver.take_client_hint, 30)
