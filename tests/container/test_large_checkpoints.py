"""An array of 2 GB passes through the nodes of the shipped compose file, which get half of its memory limit."""

from __future__ import annotations

import os
import re
import subprocess
import time
import uuid
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import yaml

from laila import Policy, constant
from laila.net.futures import Future
from laila.net.limits import MIB
from laila.peering.peer import Peer
from laila.promises.builtin_topologies import replicated
from tests.peering.support import SECRET
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.container, pytest.mark.thorough, pytest.mark.alone]
FILE = Path(__file__).parents[2] / "compose/replicated.yaml"
NAMES = ("node1", "node2", "node3")
MEMORY = 256 * MIB
SIZE = 2_000_000_000


@pytest.fixture
def containers(engine: Any, tmp_path: Path) -> Iterator[list[Any]]:
    secret = tmp_path / "secret.txt"
    secret.write_text(SECRET)
    secret.chmod(0o644)
    service = {
        "deploy": {"resources": {"limits": {"memory": str(MEMORY)}}},
        "memswap_limit": MEMORY,
        "networks": ["peers", "default"],
        "ports": ["127.0.0.1::7400"],
        "restart": "no",
    }
    override = tmp_path / "override.yaml"
    override.write_text(yaml.safe_dump({"services": dict.fromkeys(NAMES, service)}))
    project = f"laila-test-{uuid.uuid4().hex[:8]}"
    compose = ["docker", "compose", "-p", project, "-f", str(FILE), "-f", str(override)]
    environment = os.environ | {"LAILA_HOST_SECRETS_DIR": str(tmp_path), "LAILA_IMAGE": replicated().image}
    try:
        subprocess.run([*compose, "up", "--wait", "--no-build"], env=environment, check=True, timeout=300)
        yield [engine.containers.get(f"{project}-{name}-1") for name in NAMES]
    finally:
        subprocess.run([*compose, "down", "--volumes"], env=environment, check=False, timeout=300)


def connect(app: Policy, container: Any) -> Peer:
    container.reload()
    return app.peers[app.add_peer(f"127.0.0.1:{container.ports['7400/tcp'][0]['HostPort']}", SECRET)]


def beside_small_calls(what: str, call: Future, peer: Peer, pool: str) -> Any:
    """Return the data of a call. Until it ends, keep writing small entries on its link and to its pool."""
    began = time.monotonic()
    durations = [0.0]
    while not call.done:
        sent = time.monotonic()
        peer.memorize(constant(sent, nickname="small"), pool=pool).wait()
        durations.append(time.monotonic() - sent)
        time.sleep(0.1)
    print(f"{what}: {time.monotonic() - began:.0f} s; small writes: {np.percentile(durations, [50, 100])} s")
    return call.data


def require_within_limit(container: Any) -> None:
    container.reload()
    assert (container.status, container.attrs["HostConfig"]["Memory"]) == ("running", MEMORY)
    status = container.exec_run(["python3", "-c", "print(open('/proc/1/status').read())"]).output
    peak = int(re.findall(rb"VmHWM:\s+(\d+)", status)[0]) * 1024
    print(f"{container.name}: at most {peak // MIB} MiB")
    assert peak < MEMORY // 2


def test_the_replicated_pool_and_a_member_that_catches_up(containers: list[Any]) -> None:
    first, second, late = containers
    array = np.arange(SIZE // 8)
    late.stop()
    with Policy() as app:
        writer = connect(app, first)
        put = writer.memorize(constant(array, nickname="model", copy=False), pool="cluster")
        beside_small_calls("put", put, writer, "cluster")
        reader = connect(app, second)
        get = reader.remember("model", pool="cluster")
        assert np.array_equal(beside_small_calls("get", get, reader, "cluster"), array)
    late.start()
    wait_until(lambda: late.exec_run(["laila", "health"]).exit_code == 0, "the third copy", 600)
    for action in "replicas verify", "replicas scrub", "backup create - >/dev/null":
        done = late.exec_run(["sh", "-c", f"laila {action}"])
        assert done.exit_code == 0, done.output
    for container in containers:
        require_within_limit(container)


def test_a_checkpoint_of_many_layers_through_a_relay_to_a_filesystem_pool(containers: list[Any]) -> None:
    layers = np.split(np.arange(SIZE // 8), 5000)
    with Policy() as app:
        relay = connect(app, containers[0])
        target = relay.at("node2")
        put = target.memorize(constant(layers, nickname="model"), pool="files")
        beside_small_calls("put", put, relay, "cluster")
        read = beside_small_calls("get", target.remember("model", pool="files"), relay, "cluster")
    assert all(np.array_equal(*pair) for pair in zip(read, layers, strict=True))
    for container in containers:
        require_within_limit(container)
