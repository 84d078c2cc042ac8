"""Artifacts, directories and real nodes for the tests of the replicated store."""

from __future__ import annotations

import contextlib
import shutil
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from laila import Policy, ReplicatedPool, ReplicatedStore
from laila.artifacts import Artifact
from laila.maif import create_maif
from laila.peering.peer import Peer
from laila.replication.admin import Admin
from laila.replication.opening import open_client
from laila.trust.identity import Identity
from tests.support.running_nodes import Nodes, Running
from tests.support.waiting import wait_until

OLD_SECRET, NEW_SECRET = "0123456789abcdef" * 4, "fedcba9876543210" * 4


def artifact(text: str, data: bytes = b"") -> Artifact:
    created = create_maif("writer")
    created.add_text(text)
    if data:
        created.add_value(data)
    return created


def damage(path: Path) -> None:
    """Flip a bit in place, as a disk does."""
    data = bytearray(path.read_bytes())
    data[len(data) // 2] ^= 1
    path.write_bytes(data)


@contextlib.contextmanager
def unchanged(directory: Path) -> Iterator[None]:
    def contents() -> dict[Path, bytes | bool]:
        return {path: path.is_dir() or path.read_bytes() for path in directory.rglob("*")}

    before = contents()
    yield
    assert contents() == before


def url(node: Running) -> str:
    return f"laila://{node.address}/store"


def replica(node: Running) -> Path:
    return node.state / "replica"


class Cluster(contextlib.ExitStack):
    """Nodes with one replica each, and their clients. Each client has its own links, like a program."""

    def __init__(self, folder: Path) -> None:
        super().__init__()
        self.nodes = self.enter_context(contextlib.closing(Nodes(folder)))
        self.clients = self.enter_context(contextlib.ExitStack())
        self.secret = self.nodes.secret
        self.members: list[Running] = []

    def node(self, name: str) -> Running:
        node = self.nodes.node(name)
        node.flags = "--replicas", f"store={replica(node)}", "--pools", "alpha=replicated:store"
        return node

    def start(self, members: Sequence[Running] = ()) -> Cluster:
        """Create a store on these nodes, or on three new ones."""
        self.members = [node.start() for node in members or map(self.node, "abc")]
        with Policy() as policy, ReplicatedPool(self.urls, secret=self.secret, policy=policy) as pool:
            self.await_ok(pool.admin)
        return self

    @property
    def urls(self) -> list[str]:
        return list(map(url, self.members))

    def policy(self) -> Policy:
        return self.clients.enter_context(Policy())

    def pool(self, urls: Sequence[str] = (), **options: Any) -> ReplicatedPool:
        options = {"secret": self.secret, "policy": self.policy()} | options
        return self.clients.enter_context(ReplicatedPool(urls or self.urls, **options))

    def store(self, urls: Sequence[str] = (), **options: Any) -> ReplicatedStore:
        options = {"secret": self.secret, "policy": self.policy(), "identity": Identity.ephemeral()} | options
        return self.clients.enter_context(ReplicatedStore(urls or self.urls, **options))

    def peer(self, node: Running) -> Peer:
        policy = self.policy()
        return policy.peers[policy.add_peer(node.ready().address, self.secret)]

    def admin(self) -> Admin:
        """Return an admin that needs no quorum."""
        client = open_client(self.urls, secret=self.secret, policy=self.policy())
        self.clients.callback(client.transport.close)
        return Admin(client)

    def by_role(self, admin: Admin) -> list[Running]:
        """Return the members when all are ok, the leader first."""
        leader = next(row["address"] for row in self.await_ok(admin)["replicas"] if row["leader"])
        return sorted(self.members, key=lambda node: url(node) != leader)

    @staticmethod
    def await_ok(admin: Admin) -> dict[str, Any]:
        return wait_until(lambda: (status := admin.status())["ok"] and status, "all members to be ok")

    @staticmethod
    def lose_disk(node: Running) -> None:
        node.kill()
        shutil.rmtree(replica(node))
        node.start()
