"""Nodes for tests: several in this process, or one in a process of its own."""

from __future__ import annotations

import contextlib
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

import pytest

from laila.macros.defaults import DefaultPolicy, DefaultPool, DefaultTCPIPProtocol
from laila.net.limits import Limits
from laila.net.transport.reactor import Reactor
from laila.net.wire.messages import Hello
from laila.peering.peer import Peer
from tests.support.forked import Forked
from tests.support.waiting import wait_until

SECRET = "4f1c9a7e0b2d4c8f9e3a6b5d7c1f0e2a"  # noqa: S105  of nodes that live for seconds
OTHER_SECRET = "a2e0f1c7d5b6a3e9f8c4d2b0e7a9c1f4"  # noqa: S105  as above
FAST = Limits(ping_interval=0.2, dead_after=20.0, connect_timeout=10.0, reconnect_min=0.05, reconnect_max=0.3)
IMPATIENT = replace(FAST, dead_after=2.0)
"""Only for tests of silence: on a busy machine a living peer may get no processor for 2 s."""

CHILD = """
import sys
from laila.net.limits import Limits
from laila.macros.defaults import DefaultPolicy, DefaultPool, DefaultTCPIPProtocol
from laila.pools import SqlitePool
secret, port, state, durable = sys.argv[1], int(sys.argv[2]), sys.argv[3], sys.argv[4]
limits = Limits(ping_interval=0.2, dead_after=float(sys.argv[5]), reconnect_min=0.05, reconnect_max=0.3)
policy = DefaultPolicy(name="child", identity_dir=state or None, limits=limits)
policy.memory.extend(DefaultPool(), "store")
if durable:
    policy.memory.extend(SqlitePool(durable), "durable")
protocol = policy.communication.add_connection(DefaultTCPIPProtocol(port=port, peer_secret_key=secret))
print(protocol.port, flush=True)
sys.stdin.read()
policy.close()
"""


@contextmanager
def node(
    name: str = "", secret: str = SECRET, limits: Limits = FAST, host: str = "127.0.0.1", **protocol: object
) -> Iterator[tuple[DefaultPolicy, DefaultTCPIPProtocol]]:
    """A listening node in this process with a pool "store"."""
    with DefaultPolicy(name=name, limits=limits) as policy:
        policy.memory.extend(DefaultPool(), "store")
        connection = DefaultTCPIPProtocol(host=host, peer_secret_key=secret, **protocol)  # type: ignore[arg-type]
        policy.communication.add_connection(connection)
        yield policy, connection


@contextmanager
def child(
    secret: str = SECRET,
    port: int = 0,
    state: str = "",
    durable: str = "",
    dead_after: float = FAST.dead_after,
) -> Iterator[tuple[subprocess.Popen[str], int]]:
    """A node in a process of its own: the process and its port."""
    process = Forked(
        [sys.executable, "-c", CHILD, secret, str(port), state, durable, str(dead_after)],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    )
    try:
        assert process.stdout is not None
        yield process, int(process.stdout.readline())
    finally:
        if process.poll() is None:
            process.kill()
        process.communicate()


@contextlib.contextmanager
def held_up(reactor: Reactor) -> Iterator[None]:
    """This I/O thread does nothing meanwhile, however long a busy machine lets the test's own thread wait."""
    begun, over = threading.Event(), threading.Event()
    reactor.call_soon(lambda: (begun.set(), over.wait()))
    try:
        assert begun.wait(60)
        yield
    finally:
        over.set()


def connect(client: DefaultPolicy, server: DefaultPolicy, allow: list[str] | None = None) -> Peer:
    listener = server.listen("127.0.0.1:0", allow=allow)
    peer = client.peers[client.add_peer(listener.address, listener.secret)]
    wait_until(lambda: server.communication.is_connected(client.global_id), "the link")
    return peer


def misstate(monkeypatch: pytest.MonkeyPatch, liar: str, **fields: Any) -> None:
    """Have the node with this name introduce itself with other fields."""

    def hello(**own: Any) -> Hello:
        return Hello(**(own | fields if own["name"] == liar else own))

    monkeypatch.setattr("laila.net.network.Hello", hello)
