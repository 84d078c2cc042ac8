"""The real memory of a node under requests of every verb, on every kind of pool and route."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from laila import Policy, constant
from laila.peering.limits import MIB
from tests.locks.servers import DurablePostgresServer, RedisServer, started
from tests.node.replicated_nodes import configure, leader_first, start
from tests.support.heavy_requests import heavy_requests
from tests.support.running_nodes import Nodes, Running
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.real, pytest.mark.linux]
MAX_BODY = 16 * MIB
LIMITS = ("--limits", f"max_body={MAX_BODY},body_budget={MAX_BODY},dead_after=60")
ALLOWED = 2 * MAX_BODY + 10 * MIB


def resident(node: Running, field: str) -> int:
    (kibibytes,) = re.findall(rf"{field}:\s+(\d+)", Path(f"/proc/{node.process.pid}/status").read_text())
    return int(kibibytes) * 1024


@pytest.fixture
def node(kind: str, nodes: Nodes, tmp_path: Path) -> Iterator[Running]:
    """A node whose default pool is of this kind. As a relay, it has the peer "far"."""
    with contextlib.ExitStack() as stack:
        if kind == "replicated":
            yield leader_first(start(configure(nodes), *LIMITS))[0]
            return
        flags: tuple[str, ...] = ()
        if kind == "relay":
            flags = "--peers", nodes.node("far").start().ready().address
        elif server_class := {"redis": RedisServer, "postgres": DurablePostgresServer}.get(kind):
            server = stack.enter_context(contextlib.closing(started(server_class)))
            flags = "--pools", f"alpha={kind}:{nodes.file('address', server.at(timeout=120))}"
        elif kind != "memory":
            flags = "--pools", f"alpha={kind}:{tmp_path}/pool"
        running = nodes.node("near", *LIMITS, *flags).start().ready()
        wait_until(lambda: kind != "relay" or running.links(), "the link")
        yield running


@pytest.mark.long
@pytest.mark.thorough(but=["[memory]"])
@pytest.mark.parametrize(
    "kind", ["memory", "relay", "sqlite", "filesystem", "redis", "postgres", "replicated"]
)
def test_no_request_takes_much_more_than_twice_max_body(kind: str, node: Running, nodes: Nodes) -> None:
    excessive = {}
    # Redis's client library copies a reply twice, and members have a budget of their own for their traffic.
    allowed = ALLOWED + MAX_BODY if kind in ("redis", "replicated") else ALLOWED
    with Policy() as client:
        peer = client.peers[client.add_peer(node.address, nodes.secret)]
        peer.memorize(constant(0)).wait(60)
        for request in heavy_requests("alpha", MAX_BODY):
            Path(f"/proc/{node.process.pid}/clear_refs").write_text("5")  # resets the peak
            before = resident(node, "VmRSS")
            refusal = request.send(peer, "far" if kind == "relay" else None)
            grown = resident(node, "VmHWM") - before
            print(f"{kind}: {request.name}: {before // MIB} + {grown // MIB} MiB {refusal!r:.80}")
            assert not (request.fits and refusal), request.name
            if grown > allowed:
                excessive[request.name] = grown // MIB
    assert excessive == {}
