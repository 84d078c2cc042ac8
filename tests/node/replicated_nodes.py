"""Real nodes that each serve a replica of one store, and what the tests do with them."""

from __future__ import annotations

import itertools
import shutil
from collections.abc import Sequence
from typing import Any

import pytest

from laila import Connection, ReplicatedStore
from laila.artifacts import Artifact, create_maif
from laila.errors import LailaError
from laila.net.dialer import resolve
from laila.trust.identity import Identity
from laila.trust.keyring import Secret
from tests.peering.slow_line import SlowLine
from tests.support.ports import free_port
from tests.support.running_nodes import Nodes, Running, laila
from tests.support.waiting import wait_until

IMPATIENT = ("--limits", "request_timeout=6")
"""Such a node waits one second for a quorum."""


class Balancer(SlowLine):
    """A round-robin TCP load balancer without health checks."""

    def __init__(self, cluster: Sequence[Running]) -> None:
        self._ports = itertools.cycle(node.port for node in cluster)
        super().__init__(0)
        self.address = f"127.0.0.1:{self.port}"

    def next_target(self) -> int:
        return next(self._ports)


def configure(nodes: Nodes, count: int = 3, *, initial: int = 3) -> list[Running]:
    """Return nodes whose default pool is replicated. None is started yet."""
    cluster = [nodes.node(f"n{number}") for number in range(count)]
    addresses = [node.address for node in cluster]
    pool = f"laila://{','.join(addresses[:initial])}/store" if initial else "replicated:store"
    for node in cluster:
        node.flags = (
            *("--peers", ",".join(addresses)),
            *("--replicas", f"store={node.state}/replica"),
            *("--pools", f"alpha={pool}"),
        )
    return cluster


def start(cluster: Sequence[Running], *flags: str) -> list[Running]:
    """Start the nodes together, and wait until all are ready."""
    return [node.ready() for node in [node.start(*flags) for node in cluster]]


def places(cluster: Sequence[Running]) -> list[str]:
    return [f"laila://{node.address}/store" for node in cluster]


def address_of(cluster: Sequence[Running], name: str = "store") -> str:
    return f"laila://{','.join(node.address for node in cluster)}/{name}"


def connect(nodes: Nodes, address: str, application: str = "") -> Connection:
    """Return an application's connection through one address."""
    return Connection(
        f"laila://{address}/alpha/{application}".removesuffix("/"), secret=nodes.secret, timeout=60
    )


def hide(cluster: Sequence[Running], monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the nodes' own addresses unreachable for this process, as if it were outside of their network."""

    def resolve_others(host: str, port: int) -> object:
        return resolve(host, closed if port in ports else port)

    ports = {node.port for node in cluster}
    closed = free_port()
    monkeypatch.setattr("laila.net.dialer.resolve", resolve_others)


def open_store(cluster: Sequence[Running], secret: Secret | None = None, **options: Any) -> ReplicatedStore:
    """Open the store with a key that no node has seen."""
    secret = secret or cluster[0].secret_file
    return ReplicatedStore(places(cluster), secret=secret, identity=Identity.ephemeral(), **options)


def text(words: str, size: int = 0) -> Artifact:
    artifact = create_maif("writer")
    artifact.add_text(words)
    if size:
        artifact.add_binary(bytes(size))
    return artifact


def content(artifact: Artifact) -> str:
    return str(artifact.get_content_list()[0]["text"])


def run(nodes: Nodes, *arguments: str, code: int = 0) -> str:
    """Run an operator's command. Return its output, with its errors if it is expected to fail."""
    settings = {
        "LAILA_SECRET_FILE": str(nodes.secret_file),
        "LAILA_STATE_DIR": str(nodes.folder / "operator"),
    }
    done = laila(*arguments, env=settings)
    assert done.returncode == code, done
    return (done.stdout + (done.stderr if code else b"")).decode()


def replica_of(node: Running) -> dict[str, Any]:
    (replica,) = node.status()["replicas"]
    return dict(replica)


def leader_first(cluster: Sequence[Running]) -> list[Running]:
    leader = wait_until(lambda: [node for node in cluster if replica_of(node)["leader"]], "a leader")[0]
    return [leader, *(node for node in cluster if node is not leader)]


def lose_disk(node: Running) -> None:
    node.kill()
    shutil.rmtree(node.state)


def wait_for_reason(node: Running, words: str, *, never_ready: bool = True) -> None:
    """Wait until the node gives this reason for not being ready."""
    reasons: list[str] = []

    def found() -> bool:
        try:
            reasons[:] = node.get("/readyz").json()["reasons"]
        except LailaError:  # it does not listen yet
            return False
        assert reasons or not never_ready, f"{node.name} is ready"
        return any(words in reason for reason in reasons)

    try:
        wait_until(found, f"the reason {words!r} at {node.name}")
    except AssertionError as error:
        error.add_note(f"its reasons: {reasons}")
        raise
