"""A node with the chart's memory limit and a full memory pool survives several clients' heaviest requests at once."""

from __future__ import annotations

import re
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
import yaml

from laila import Limits, Policy, constant
from laila.errors import LimitExceeded
from laila.net.limits import MIB
from laila.peering.peer import Peer
from laila.promises.builtin_topologies import replicated
from tests.peering.support import SECRET
from tests.support.heavy_requests import heavy_requests, memorize
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.container, pytest.mark.thorough]
VALUES = yaml.safe_load((Path(__file__).parents[2] / "k8s/chart/values.yaml").read_text())
MEMORY = int(VALUES["resources"]["limits"]["memory"].removesuffix("Mi")) * MIB
PATIENT = Limits(dead_after=300, request_timeout=300, connect_timeout=60)


@pytest.fixture(params=[[], [VALUES["env"]["LAILA_LIMITS"]]], ids=["defaults", "chart"])
def container(request: pytest.FixtureRequest, engine: Any, tmp_path: Path) -> Iterator[Any]:
    secret = tmp_path / "secret"
    secret.write_text(SECRET)
    secret.chmod(0o644)
    started = engine.containers.run(
        replicated().image,
        detach=True,
        mem_limit=MEMORY,
        memswap_limit=MEMORY,
        ports={"7400/tcp": ("127.0.0.1", None)},
        volumes=[f"{secret}:/run/secrets/laila_secret:ro"],
        environment={
            "LAILA_POOLS": "alpha=memory,one=sqlite:/var/lib/laila/one,two=sqlite:/var/lib/laila/two",
            "LAILA_LIMITS": ",".join([*request.param, "dead_after=300", "request_timeout=300"]),
        },
    )
    try:
        wait_until(lambda: b'"ready"' in started.logs(), "the node")
        started.reload()
        yield started
    finally:
        started.remove(force=True, v=True)


def connect(policy: Policy, container: Any) -> Peer:
    return policy.peers[policy.add_peer(f"127.0.0.1:{container.ports['7400/tcp'][0]['HostPort']}", SECRET)]


def peak(container: Any) -> int:
    status = container.exec_run(["python3", "-c", "print(open('/proc/1/status').read())"]).output
    return int(re.findall(rb"VmHWM:\s+(\d+)", status)[0]) * 1024


def fill(peer: Peer) -> None:
    """Fill the memory pool with the smallest entries, whose overhead is the largest."""
    for batch in range(MEMORY // (10_000 * 100)):  # no entry takes under 100 bytes
        keys = [f"{batch:018}{number:018}" for number in range(10_000)]
        if refusal := memorize("small entries", "alpha", keys, constant(0).record).send(peer, None):
            assert isinstance(refusal, LimitExceeded)
            assert refusal.limit == "max_bytes"
            return
    pytest.fail("the pool has no limit")


def test_the_limits_fit_the_container(container: Any) -> None:
    def press(pool: str, target: str | None) -> None:
        with Policy(limits=PATIENT) as client:
            peer = connect(client, container)
            is_full = (pool, target) == ("alpha", None)
            for request in heavy_requests(pool, peer.link.peer.max_body):
                refusal = request.send(peer, target)
                assert is_full or not (request.fits and refusal), request.name

    with Policy(limits=PATIENT) as far, ThreadPoolExecutor() as threads:
        far.communication.access.relayed_calls = True
        fill(connect(far, container))
        print(f"with a full pool: {peak(container) // MIB} MiB")
        routes = ("alpha", None), ("one", None), ("two", None), ("alpha", far.global_id)
        for pressing in [threads.submit(press, *route) for route in routes]:
            pressing.result()
    print(f"at most: {peak(container) // MIB} MiB")
    assert peak(container) < MEMORY
