"""The lab on a real podman, as root or rootless. Runs when DOCKER_HOST or the docker context names one that has the
images `laila-node:dev` and `laila-faults:dev`.
"""

from __future__ import annotations

import urllib.request
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from laila.errors import LabError
from laila.lab.drivers.docker import podman
from laila.promises.builtin_topologies import replicated
from laila.testing import Lab
from tests.support.compose_projects import IMAGE, write

pytestmark = [pytest.mark.container, pytest.mark.thorough]
SERVICE = f"""
    image: {IMAGE}
    entrypoint: [python3, -m, http.server, "8000"]
    ports: ["8000"]
    healthcheck: {{test: [CMD, sh, -c, "test 1 = 1"], interval: 1h, start_period: 1m, start_interval: 1s}}
"""
CLIENT = '[client]\nargv = ["true"]\nport = 8000\nworkloads = ["register"]\n'


@pytest.fixture(autouse=True)
def _needs_podman(engine: Any, faults_image: str) -> None:
    if not podman.version(engine):
        pytest.skip("the engine is not podman")


def test_each_fault_works_or_says_what_is_missing(tmp_path: Path) -> None:
    file = write(tmp_path, f"services:\n  east:{SERVICE}  west:{SERVICE}", CLIENT)
    with Lab.start(str(file), out=tmp_path) as lab:
        east, refused = lab.nodes["east"], {}
        with pytest.raises(LabError, match="cannot run 'no-such-program'"):
            east.exec("no-such-program")
        for fault in ("partition", "latency", "kill@east", "pause@east", "pids@east"):
            try:
                with lab.fault(fault):
                    pass
            except LabError as error:
                refused[fault] = str(error)
        assert set(refused) <= {"pause@east", "pids@east"}, refused
        assert all("is not supported here" in why for why in refused.values()), refused
        with urllib.request.urlopen(f"http://{east.address(8000)}/", timeout=30) as answer:
            assert answer.status == 200


@pytest.mark.parametrize("driver", ["docker", "compose"])
def test_our_nodes_link_and_may_write_to_their_volume(tmp_path: Path, driver: str) -> None:
    with Lab.start("shared-volume", driver=driver, nodes=2, out=tmp_path) as lab:
        assert b"node2" in lab.nodes["node1"].exec("laila", "peers").stdout
        assert lab.nodes["node1"].exec("touch", "/mnt/shared/file").code == 0


def test_a_disk_gets_full(tmp_path: Path) -> None:
    """A rootless engine has the limited state of a node in memory."""
    topology = replace(replicated(2), state_mib=16)
    with Lab.start(topology, driver="docker", out=tmp_path) as lab, lab.fault("disk-full@node1"):
        assert lab.nodes["node1"].state == "running"
