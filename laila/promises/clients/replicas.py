"""The `replicas`, `entries` and `members` clients: registers and sets on replicas, and access to a replica's files.

The program is a peer of every node. It reaches the same nodes as its own node, and none when its node is cut off. It
signs with the identity of its node.
"""

from __future__ import annotations

import hashlib
import itertools
import json
import os
import shutil
import time
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from laila.artifacts import create_maif
from laila.errors import AccessDenied, ArtifactNotFound, BadValue, DeadlineExceeded, MixedReplicas, QuorumLost
from laila.peering.policy import Policy
from laila.pools.entries import constant, payload
from laila.promises.clients.base import (
    CLIENT_NAME,
    ClientBase,
    Request,
    RequestRefused,
    decode_name,
    encode_name,
    mapping_option,
    option,
    string_field,
)
from laila.promises.clients.node import own_address, status_page
from laila.promises.nodes import ENTRY, STORE
from laila.replication.admin import Admin
from laila.replication.commands import MAX_INLINE_VALUE
from laila.replication.opening import await_store, open_client
from laila.replication.pool import ReplicatedPool
from laila.stores.replicated.store import ReplicatedStore
from laila.system.files.durable_files import sync_directory
from laila.system.host_port import split_address
from laila.system.runtime.concurrency import wait_until
from laila.trust.keyring import cluster_keyring

JOIN_TIMEOUT = 40.0
"""Seconds to wait for the links to come up. The DNS of a cluster may remember for 30 s that a pod had no name."""
_LARGE_EVERY = 16
"""One in this many values of a workload on entries is large, so that every fault meets some."""


class MembersClient(ClientBase):
    """Adds members, like `laila replicas`. Unlike a client of the data, it may list nodes that are no members yet.

    Options:
        nodes: NAME=HOST:PORT, comma-separated. The address of the program's own node is empty.
        timeout: The seconds without progress after which an operation fails.
        directory: The directory of the node's own replica.
        store: The name under which the nodes serve their replicas.
        peer_names: As for `NodeClient`.
    """

    ops: tuple[str, ...] = ("add_member",)

    def open(self, options: Mapping[str, str]) -> None:
        pairs = (pair.split("=", 1) for pair in option(options, "nodes").split(","))
        self._peer_names = mapping_option(options, "peer_names")
        self._store_name = options.get("store", STORE)
        nodes = {name: address or own_address() for name, address in pairs}
        self._directory = Path(option(options, "directory"))
        policy = self.resources.enter_context(Policy(name=CLIENT_NAME))
        deadline = time.monotonic() + JOIN_TIMEOUT
        _connect(policy, nodes, deadline)
        # By name, because with the process driver each node reaches the others at addresses of its own.
        replicas = list(map(self._replica_at, nodes))
        self._admin = self._open_store(replicas, policy, float(options.get("timeout", "5")), deadline)

    def add_member(self, request: Request, timeout: float) -> dict[str, Any]:
        """Make the replica of a `node` a member."""
        self._admin.add_member(self._replica_at(string_field(request, "node")))
        return {}

    def _open_store(self, replicas: Sequence[str], policy: Policy, timeout: float, deadline: float) -> Admin:
        client = open_client(replicas, secret=cluster_keyring(None), policy=policy, timeout=timeout)
        self.resources.callback(client.transport.close)
        _open(partial(await_store, client, create=False), deadline)
        return Admin(client)

    def _replica_at(self, node: str) -> str:
        return f"laila://{self._peer_names.get(node, node)}/{self._store_name}"


class ReplicasClient(MembersClient):
    """A client of the replicated store. A key names an artifact, or as `entry:KEY` an entry of the replicated pool."""

    ops: tuple[str, ...] = (
        *("read", "write", "cas", "add", "remove", "list", "digest"),
        *("create", "members", "add_member", "remove_member", "scrub", "replace_disk"),
        *("write_large", "read_large"),
    )

    def _open_store(self, replicas: Sequence[str], policy: Policy, timeout: float, deadline: float) -> Admin:
        store = partial(ReplicatedStore, replicas, timeout=timeout, policy=policy)
        pool = partial(ReplicatedPool, replicas, timeout=timeout, policy=policy)
        self._store = self.resources.enter_context(_open(store, deadline))
        self._pool = self.resources.enter_context(_open(pool, deadline))
        return self._store.admin

    def write(self, request: Request, timeout: float) -> dict[str, Any]:
        """Write a value. None deletes an entry."""
        name = string_field(request, "key")
        value = request.get("value")
        if not name.startswith(ENTRY):
            self._save(name, json.dumps(value))
        elif value is None:
            self._pool.delete(name.removeprefix(ENTRY))
        else:
            self._pool[name.removeprefix(ENTRY)] = self._text_of(value)
        return {}

    def read(self, request: Request, timeout: float) -> dict[str, Any]:
        name = string_field(request, "key")
        if name.startswith(ENTRY):
            return {"value": json.loads(self._pool[name.removeprefix(ENTRY)] or "null")}
        try:
            return {"value": json.loads(self._store.load(name).get_content_list()[0]["text"])}
        except ArtifactNotFound:
            return {"value": None}

    def cas(self, request: Request, timeout: float) -> dict[str, Any]:
        """Replace an entry whose value is `old`, on the condition that its version is still the one that was read."""
        name = string_field(request, "key")
        new = constant(self._text_of(request.get("new"))).record
        if not name.startswith(ENTRY):
            raise RequestRefused("only entries can be swapped; use the workload cas=entries")
        key = name.removeprefix(ENTRY)
        while True:  # the value may be `old` again in a newer version, as after two deletes
            try:
                record, version = self._pool.get_versioned(key) or (None, None)
            except QuorumLost as error:  # each unknown outcome multiplies the checker's work
                raise RequestRefused(f"the read before the swap failed: {error}") from error
            if (None if record is None else json.loads(payload(record))) != request.get("old"):
                return {"swapped": False}
            if self._pool.put_if(key, new, version) is not None:
                return {"swapped": True}

    def add(self, request: Request, timeout: float) -> dict[str, Any]:
        key = string_field(request, "key")
        value = string_field(request, "value")
        self._save(f"{key}--{encode_name(value)}", value)
        return {}

    def remove(self, request: Request, timeout: float) -> dict[str, Any]:
        key = string_field(request, "key")
        value = string_field(request, "value")
        self._store.remove(f"{key}--{encode_name(value)}")
        return {}

    def list(self, request: Request, timeout: float) -> dict[str, Any]:
        prefix = f"{string_field(request, 'key')}--"
        names = [name.removeprefix(prefix) for name in self._store.names() if name.startswith(prefix)]
        return {"values": [decode_name(name) for name in names]}

    def digest(self, request: Request, timeout: float) -> dict[str, Any]:
        """The hash of the table of the node's own replica unless that is empty, and SHA-256 of each artifact's file."""
        table = self._admin.compare()["replicas"][_own_member(self._store_name, timeout)["where"]]
        if table["error"]:
            raise DeadlineExceeded(f"the replica has no hash of its table: {table['error']}")
        digests = {"the table": table["hash"]} if int(table["hash"], 16) else {}
        for path in sorted(self._directory.glob("*.maif")):
            try:
                digests[path.stem] = hashlib.sha256(path.read_bytes()).hexdigest()[:32]
            except FileNotFoundError:
                continue  # it was forgotten meanwhile
        return {"digests": digests}

    # -- for the steps of a check

    def create(self, request: Request, timeout: float) -> dict[str, Any]:
        """Write an entry on the condition that it is absent, without reading it first."""
        key = string_field(request, "key").removeprefix(ENTRY)
        record = constant(json.dumps("")).record
        return {"created": self._pool.put_if(key, record, None) is not None}

    def write_large(self, request: Request, timeout: float) -> dict[str, Any]:
        """Write an entry of `size` random bytes, and return their `digest`."""
        value = os.urandom(int(request["size"]))
        self._pool[string_field(request, "key").removeprefix(ENTRY)] = value
        return {"digest": hashlib.sha256(value).hexdigest()}

    def read_large(self, request: Request, timeout: float) -> dict[str, Any]:
        """Return the `digest` of an entry that `write_large` has written; null if it is absent."""
        value = self._pool[string_field(request, "key").removeprefix(ENTRY)]
        return {"digest": None if value is None else hashlib.sha256(value).hexdigest()}

    def members(self, request: Request, timeout: float) -> dict[str, Any]:
        """Return the status of the store and its members."""
        return self._admin.status()

    def remove_member(self, request: Request, timeout: float) -> dict[str, Any]:
        """Remove the node's own replica from the members."""
        self._admin.remove_member(_own_member(self._store_name, timeout)["id"])
        return {}

    def scrub(self, request: Request, timeout: float) -> dict[str, Any]:
        """Have the node's own replica verify and repair all that it stores. Returns its report."""
        (report,) = self._admin.scrub([_own_member(self._store_name, timeout)["where"]])["replicas"].values()
        return dict(report)

    def replace_disk(self, request: Request, timeout: float) -> dict[str, Any]:
        """Replace the directory of the node's own replica with an empty one, and wait until the node uses that."""
        old = self._directory.rename(self._directory.with_name(f"lab-check-old-disk-{os.getpid()}"))
        self._directory.mkdir(exist_ok=True)
        sync_directory(self._directory.parent)
        wait_until(lambda: any(self._directory.iterdir()), timeout, what="the node to use its new disk")
        shutil.rmtree(old, ignore_errors=True)
        return {}

    def _text_of(self, value: Any) -> str:
        return json.dumps(value)

    def _save(self, name: str, value: str) -> None:
        artifact = create_maif("lab-check")
        artifact.add_text(value)
        self._store.save(name, artifact)


class EntriesClient(ReplicasClient):
    """A client of the replicated pool: every key names an entry. Some values are padded until they are large."""

    ops = ("read", "write", "cas", "digest")

    def open(self, options: Mapping[str, str]) -> None:
        super().open(options)
        self._written = itertools.count()

    def execute(self, request: Request) -> Any:
        if isinstance(request.get("key"), str):
            request = {**request, "key": ENTRY + request["key"]}
        return super().execute(request)

    def _text_of(self, value: Any) -> str:
        if next(self._written) % _LARGE_EVERY:
            return json.dumps(value)
        return json.dumps(value).ljust(MAX_INLINE_VALUE + 1)


def _connect(policy: Policy, nodes: Mapping[str, str], deadline: float) -> None:
    """Keep a link to each node, and wait until a majority of the links is up."""
    secret = cluster_keyring()
    communication = policy.communication
    if secret is None:
        raise BadValue("LAILA_SECRET_FILE names no secret, so every node refuses this program")
    for address in nodes.values():
        communication.maintain(*split_address(address), secret)
    while 2 * len(up := {link.peer_name for link in communication.links() if link.state == "up"}) <= len(
        nodes
    ):
        if time.monotonic() > deadline:
            raise DeadlineExceeded(f"no link to {', '.join(sorted(nodes.keys() - up))}")
        time.sleep(0.005)


def _open[T](make: Callable[[], T], deadline: float) -> T:
    """Open a store or a pool. A majority is not enough for a new one, so try again while the other links come up."""
    while True:
        try:
            return make()
        # A node that lacks a link itself reports MixedReplicas. A call without a link needs a relay, which may deny it.
        except QuorumLost, MixedReplicas, AccessDenied:
            if time.monotonic() > deadline:
                raise
            time.sleep(0.1)


def _own_member(store: str, timeout: float) -> dict[str, Any]:
    """Return the node's row in the members on its status page. Raises RequestRefused if it has none."""
    for replica in json.loads(status_page("/status.json", timeout))["replicas"]:
        for member in replica["members"]:
            if replica["store"] == store and member["here"]:
                return dict(member)
    raise RequestRefused("this node's replica is not a member of the store")
