"""The `replicas` and `entries` clients: registers and sets on replicas, and access to a replica's files.

The program is a peer of every node. It reaches the same nodes as its own node, and none when its node is cut off. It
signs with the identity of its node.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import os
import shutil
import signal
import threading
import time
from collections.abc import Collection, Mapping
from functools import cached_property, partial
from pathlib import Path
from typing import Any

from laila.artifacts import create_maif
from laila.common.host_port import split_address
from laila.common.keyring import cluster_keyring
from laila.common.system.durable_files import sync_directory
from laila.entries import constant, payload
from laila.errors import ArtifactNotFound, BadValue, DeadlineExceeded, QuorumLost
from laila.selfcheck.clients.base import (
    ClientBase,
    Request,
    RequestRefused,
    decode_name,
    encode_name,
    has_artifact,
    option,
    string_field,
)
from laila.selfcheck.clients.node import CLIENT_NAME, own_address
from laila.stores.replicated.model.replica import ANY
from laila.stores.replicated.model.versions import ENTRY, VersionInfo, is_entry
from laila.stores.replicated.pool import ReplicatedPool

JOIN_TIMEOUT = 40.0
"""Seconds to wait for the links to come up."""
_CHECKPOINT_TIMEOUT = 2.0
"""Seconds that `digest` waits for a checkpoint."""


class _Stopped(Exception):
    """Aborts a membership change halfway."""


class ReplicasClient(ClientBase):
    """A client of the replicated store. A key names an artifact, or as `entry:KEY` an entry of the replicated pool.

    Options:
        nodes: NAME=HOST:PORT, comma-separated. The address of the program's own node may be empty.
        links: How many of them must be connected first; by default a majority.
        replicas: The locations of the replicas, comma-separated.
        timeout: The timeout in seconds of one operation.
        directory: The directory of the node's own replica.
        own: The location of that replica. The default is its directory.
        background: With `no`, the program delivers no hints, so that only nodes repair.
    """

    ops: tuple[str, ...] = (
        *("read", "write", "cas", "add", "remove", "list", "digest"),
        *("find", "forget", "reach", "write_and_die", "repair", "verify", "change", "exchange", "rebuilt"),
    )

    def open(self, options: Mapping[str, str]) -> None:
        from laila.peering.policy import Policy
        from laila.stores.replicated.store import ReplicatedStore

        pairs = (pair.split("=", 1) for pair in option(options, "nodes").split(",") if pair)
        self._nodes = {name: address or own_address() for name, address in pairs}
        locations = option(options, "replicas").split(",")
        self._directory = Path(option(options, "directory"))
        self._own_location = options.get("own", str(self._directory))
        policy = self.resources.enter_context(Policy(name=CLIENT_NAME))
        self._communication = policy.communication
        self._join(self._nodes, int(options.get("links", len(self._nodes) // 2 + 1)))
        timeout, background = float(options.get("timeout", "5")), options.get("background") != "no"
        open_store = partial(
            ReplicatedStore, locations, timeout=timeout, policy=policy, background=background
        )
        try:
            store = open_store()
        except QuorumLost as error:
            if error.needed < len(locations):
                raise
            # A majority opens a store, but a new one needs all nodes.
            self._join(self._nodes, len(self._nodes))
            store = open_store()
        self._store = self.resources.enter_context(store)

    def write(self, request: Request, timeout: float) -> dict[str, Any]:
        """Write a value. None deletes an entry."""
        name, value = string_field(request, "key"), request.get("value")
        if value is None and is_entry(name):
            return self.forget(request, timeout)
        self._save(name, json.dumps(value))
        return {}

    def read(self, request: Request, timeout: float) -> dict[str, Any]:
        name = string_field(request, "key")
        if is_entry(name):
            return {"value": json.loads(self._pool[name.removeprefix(ENTRY)] or "null")}
        try:
            return {"value": json.loads(self._store.load(name).get_content_list()[0]["text"])}
        except ArtifactNotFound:
            return {"value": None}

    def cas(self, request: Request, timeout: float) -> dict[str, Any]:
        """Replace an entry whose value is `old`, on the condition that its version is still the one that was read."""
        name, new = string_field(request, "key"), constant(json.dumps(request.get("new"))).record
        if not is_entry(name):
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
        key, value = string_field(request, "key"), string_field(request, "value")
        self._save(f"{key}--{encode_name(value)}", value)
        return {}

    def remove(self, request: Request, timeout: float) -> dict[str, Any]:
        self._store.forget(f"{string_field(request, 'key')}--{encode_name(string_field(request, 'value'))}")
        return {}

    def list(self, request: Request, timeout: float) -> dict[str, Any]:
        prefix = f"{string_field(request, 'key')}--"
        names = [name.removeprefix(prefix) for name in self._store.names() if name.startswith(prefix)]
        return {"values": [decode_name(name) for name in names]}

    def digest(self, request: Request, timeout: float) -> dict[str, Any]:
        """SHA-256 of every artifact's file in the node's own replica, and the digests that it reports for entries."""
        digests = self._entry_digests()
        until = time.monotonic() + min(timeout / 2, _CHECKPOINT_TIMEOUT)
        logged = list(self._directory.glob(".laila/log/*"))  # versions whose files are not written yet
        while any(segment.exists() for segment in logged) and time.monotonic() < until:
            time.sleep(0.01)
        for path in sorted(self._directory.glob("*.maif")):
            try:
                digests[path.stem] = hashlib.sha256(path.read_bytes()).hexdigest()[:32]
            except FileNotFoundError:
                continue  # it was replaced or forgotten meanwhile
        return {"digests": digests}

    # -- for the steps of a check

    def find(self, request: Request, timeout: float) -> dict[str, Any]:
        """Whether the store has the name; see `base.has_artifact`. With `value`, a load must also return that value."""
        if request.get("how") == "load" and "value" in request:
            return {"found": self.read(request, timeout)["value"] == request["value"]}
        how, name = string_field(request, "how"), string_field(request, "key")
        if not is_entry(name):
            return {"found": has_artifact(self._store, how, name)}
        key = name.removeprefix(ENTRY)
        if how == "names":
            return {"found": key in set(self._pool)}
        return {"found": self._pool.exists(key) if how == "exists" else self._pool.get(key) is not None}

    def forget(self, request: Request, timeout: float) -> dict[str, Any]:
        if is_entry(name := string_field(request, "key")):
            self._pool.delete(name.removeprefix(ENTRY))
        else:
            self._store.forget(name)
        return {}

    def reach(self, request: Request, timeout: float) -> dict[str, Any]:
        """Keep links only to these `nodes`, which lets the caller choose the quorum of the next operations."""
        nodes = request["nodes"]
        for peer in list(self._communication.peers.values()):
            if peer.name not in nodes:
                self._communication.remove_peer(peer.global_id)
        self._join(nodes, len(nodes))
        return {}

    def write_and_die(self, request: Request, timeout: float) -> dict[str, Any]:
        """Write all `keys`, and SIGKILL this process as soon as the replica at `at`, and no other, has them.

        It replaces a private method of the store, because the public API has no way to stop halfway.
        """
        register, location, keys = self._store._register, string_field(request, "at"), request["keys"]
        all_put = threading.Barrier(len(keys))

        def put_and_die(copy: Any, limit: object = None) -> None:
            view = register.members.view
            for id in [member.id for member in view if member.where == location]:
                register.calls.put(view, [copy], id, register.replicas.by_id[id])
                all_put.wait(timeout)
                os.kill(os.getpid(), signal.SIGKILL)
            raise BadValue(f"{location} is not a member of the store; give the location of one")

        register.accept = put_and_die  # type: ignore[method-assign]
        value = json.dumps(request.get("value"))
        for key in keys[1:]:
            threading.Thread(target=self._save, args=(key, value), daemon=True).start()
        self._save(keys[0], value)
        return {}

    def repair(self, request: Request, timeout: float) -> dict[str, Any]:
        """Make every replica verify all its files, and repair all names. Returns both reports as text."""
        return {"scrub": str(self._store.scrub()), "repair": str(self._store.repair())}

    def verify(self, request: Request, timeout: float) -> dict[str, Any]:
        """Make every replica verify all bytes of a name. Returns the `errors` of those without its newest version."""
        found = self._store.verify_replicas(string_field(request, "key"))
        return {"errors": [f"{where}: {row['error']}" for where, row in found.items() if row["error"]]}

    def change(self, request: Request, timeout: float) -> dict[str, Any]:
        """Change the members. `how` is `add` or `remove`, of the replica `at` (a location), or `resume`.

        The change is left incomplete at the step whose description begins with `stop`. Returns `steps`: the description
        of each, and which of the names `keys` the node's own replica had at that point.
        """
        steps: list[tuple[str, list[str]]] = []

        def step(message: str) -> None:
            steps.append((message, sorted(self._own_names() & set(request.get("keys", ())))))
            if "stop" in request and message.startswith(request["stop"]):
                raise _Stopped

        store, how = self._store, string_field(request, "how")
        with contextlib.suppress(_Stopped):
            if how == "resume":
                store.resume_change(progress=step)
            elif how == "add":
                store.add_replica(string_field(request, "at"), progress=step)
            elif how == "remove":
                store.remove_replica(string_field(request, "at"), progress=step)
            else:
                raise BadValue(f"`how` must be add, remove or resume, not {how!r}")
        return {"steps": steps}

    def exchange(self, request: Request, timeout: float) -> dict[str, Any]:
        """Replace the directory of the node's own replica with an empty one, to simulate a disk replacement."""
        old = self._directory.rename(self._directory.with_name(f"lab-check-old-disk-{os.getpid()}"))
        self._directory.mkdir(exist_ok=True)  # a put that was in progress may have created it
        sync_directory(self._directory.parent)
        shutil.rmtree(old, ignore_errors=True)
        return {}

    def rebuilt(self, request: Request, timeout: float) -> dict[str, Any]:
        """Wait until the node's own replica counts as rebuilt. Returns the `names` that it has then."""
        identity_file, until = self._directory / ".laila" / "replica.json", time.monotonic() + timeout
        while not identity_file.exists() or json.loads(identity_file.read_bytes())["rebuilding"]:
            if time.monotonic() > until:
                raise DeadlineExceeded(f"the replica was not rebuilt within {timeout:g} s")
            time.sleep(0.005)
        return {"names": sorted(self._own_names())}

    # -- helpers

    @cached_property
    def _pool(self) -> ReplicatedPool:
        return self.resources.enter_context(ReplicatedPool(self._store))

    def _entry_digests(self) -> dict[str, str]:
        """Ask only the node's own replica, because a read through the store would repair it."""
        with contextlib.closing(self._store._locations.open(self._own_location)) as replica:
            names = [name for name in replica.names(ANY).live if is_entry(name)]
            states = zip(names, replica.stat(names, ANY), strict=True)
        return {
            name: info.tag.digest for name, info in states if isinstance(info, VersionInfo) and not info.gone
        }

    def _own_names(self) -> set[str]:
        return {*(path.stem for path in self._directory.glob("*.maif")), *self._entry_digests()}

    def _save(self, name: str, value: str) -> None:
        if is_entry(name):
            self._pool[name.removeprefix(ENTRY)] = value
            return
        artifact = create_maif("lab-check")
        artifact.add_text(value)
        self._store.save(name, artifact)

    def _join(self, nodes: Collection[str], needed: int) -> None:
        """Keep a link to each of these nodes, and wait until `needed` links are up."""
        secret, communication = cluster_keyring(), self._communication
        if secret is None:
            raise BadValue("LAILA_SECRET_FILE names no secret, so every node refuses this program")
        until = time.monotonic() + JOIN_TIMEOUT
        for node in set(nodes) - {link.peer_name for link in communication.links()}:
            communication.maintain(*split_address(self._nodes[node]), secret)
        while len(up := {link.peer_name for link in communication.links() if link.state == "up"}) < needed:
            if time.monotonic() > until:
                raise DeadlineExceeded(f"no link to {', '.join(sorted(set(nodes) - up))}")
            time.sleep(0.005)


class EntriesClient(ReplicasClient):
    """A client of the replicated pool: every key names an entry."""

    ops = ("read", "write", "cas", "digest")

    def answer(self, request: Any) -> dict[str, Any]:
        if isinstance(request, dict) and isinstance(request.get("key"), str):
            request = {**request, "key": ENTRY + request["key"]}
        return super().answer(request)
