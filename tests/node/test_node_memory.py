"""The real memory of a node under requests of every verb, on every kind of pool and route."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from laila import Limits, Policy, constant
from laila.errors import LimitExceeded
from laila.net.limits import MIB
from laila.net.wire.messages import Opcode, pack_call
from tests.locks.servers import DurablePostgresServer, RedisServer, started
from tests.node.replicated_nodes import configure, leader_first, start
from tests.peering.hand_moved import hand_moved
from tests.pools.s3_server import S3Server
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
        elif kind == "s3":
            server = stack.enter_context(contextlib.closing(started(S3Server)))
            flags = "--pools", f"alpha=s3:{nodes.file('address', server.at(timeout=120))}"
        elif kind != "memory":
            flags = "--pools", f"alpha={kind}:{tmp_path}/pool"
        running = nodes.node("near", *LIMITS, *flags).start().ready()
        wait_until(lambda: kind != "relay" or running.links(), "the link")
        yield running


@pytest.mark.long
@pytest.mark.thorough(but=["[memory]"])
@pytest.mark.parametrize(
    "kind", ["memory", "relay", "sqlite", "filesystem", "redis", "postgres", "s3", "replicated"]
)
def test_no_request_takes_much_more_than_twice_max_body(kind: str, node: Running, nodes: Nodes) -> None:
    excessive = {}
    with Policy() as client:
        peer = client.peers[client.add_peer(node.address, nodes.secret)]
        peer.memorize(constant(0)).wait(60)
        for request in heavy_requests("alpha", MAX_BODY):
            if kind == "s3" and "short ids" in request.name:  # each id takes several HTTP requests
                continue
            Path(f"/proc/{node.process.pid}/clear_refs").write_text("5")  # resets the peak
            before = resident(node, "VmRSS")
            refusal = request.send(peer, "far" if kind == "relay" else None)
            grown = resident(node, "VmHWM") - before
            print(f"{kind}: {request.name}: {before // MIB} + {grown // MIB} MiB {refusal!r:.80}")
            assert not (request.fits and refusal), request.name
            # redis-py holds three copies of the value that it is parsing.
            has_third_copy = kind == "redis" and request.name.startswith(("read 1 of", "remember 1 of"))
            if grown > (ALLOWED + MAX_BODY if has_third_copy else ALLOWED):
                excessive[request.name] = grown // MIB
    assert excessive == {}


@pytest.mark.parametrize("kind", ["replicated"])
@pytest.mark.thorough
def test_ids_count_toward_the_memory_of_a_transaction(node: Running, nodes: Nodes) -> None:
    keys = [f"{number:060000}" for number in range(83)]
    with Policy() as client:
        peer = client.peers[client.add_peer(node.address, nodes.secret)]
        assert isinstance(
            peer.memorize([constant(0, global_id=key) for key in keys]).exception, LimitExceeded
        )
        assert isinstance(peer.forget(keys, missing_ok=True).exception, LimitExceeded)


@pytest.mark.thorough
@pytest.mark.parametrize(("kind", "size"), [("memory", 30_000), ("sqlite", 30_000), ("sqlite", 900_000)])
def test_many_links_that_do_not_read_take_bounded_memory(node: Running, nodes: Nodes, size: int) -> None:
    with Policy() as client, contextlib.ExitStack() as stack:
        peer = client.peers[client.add_peer(node.address, nodes.secret)]
        request = pack_call(Opcode.REMEMBER, None, [peer.memorize(constant(bytes(size))).wait(60)])
        before = resident(node, "VmRSS")
        for _ in range(40):
            idle = stack.enter_context(hand_moved(node.port, nodes.secret))
            for _ in range(15_000_000 // size):
                idle.session.request(request)
            with contextlib.suppress(OSError):  # the node may already have closed the link
                idle.send()
            peer.exists("after its requests").wait(60)
        grown = resident(node, "VmHWM") - before
    print(f"{grown // MIB} MiB")
    assert grown < 4 * Limits().outbox
