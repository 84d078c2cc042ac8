"""The `node` and `memory` clients: they work on the memory of the local node, and of other nodes through it.

The program connects to its own node over loopback, as a peer. `at` names another node, whose memory it then works on
*through its own node*.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import os
import shutil
import time
from collections.abc import Iterable, Mapping
from dataclasses import asdict
from pathlib import Path
from typing import Any

from laila.errors import AccessDenied, BadValue, DeadlineExceeded, EntryNotFound, LailaError, LinkError
from laila.pools.entries import constant
from laila.promises import values
from laila.promises.clients.base import (
    CLIENT_NAME,
    Request,
    mapping_option,
    option,
    string_field,
)
from laila.promises.clients.places import OWN_NODE, PLACE_OPERATIONS, PlaceOperations
from laila.system.host_port import split_address
from laila.trust.keyring import Role
from laila.trust.secret import read_secret

_LOOPBACK = {"": "127.0.0.1", "0.0.0.0": "127.0.0.1", "[::]": "[::1]"}  # noqa: S104  it is not bound


def own_address(variable: str = "LAILA_LISTEN", default_port: int = 7400) -> str:
    """Return the address of a port of the node that this program runs on, whose environment it has."""
    host, _, port = os.environ.get(variable, "").rpartition(":")
    return f"{_LOOPBACK.get(host, host)}:{port or default_port}"


def own_secret_file() -> str:
    return os.environ.get("LAILA_SECRET_FILE", "/run/secrets/laila_secret")


def status_page(path: str, timeout: float, address: str = "") -> bytes:
    """Return a page of the status port at an address; by default that of the node that this program runs on."""
    import urllib.request  # imported here: it takes 50 ms, and most programs never need it

    address = address or own_address("LAILA_STATUS", 7480)
    direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))  # a proxy cannot reach loopback
    with direct.open(f"http://{address}{path}", timeout=timeout) as answer:
        return bytes(answer.read(1 << 20))


class NodeClient(PlaceOperations):
    """A client for the memory of nodes.

    Options: `connect` (host:port of the node), `secret` (its file), `status` (host:port) and `wait` (seconds to wait
    for a node that is starting). The first three default to the configuration of the node that this program runs on.
    `peer_names` (NODE=NAME, comma-separated) has the nodes that call themselves differently than the lab does. Requests
    and answers have the lab's names.
    """

    ops: tuple[str, ...] = (
        *("memorize", "remember", "forget", "exists", "send", "wait"),
        *("peers", "ping", "status", "metrics"),
        *("inventory", "identify", "footprint", "replica_births", "credential"),
        *("mark", "take_turn", "find_marks", "remove_directory"),
        *PLACE_OPERATIONS,
    )

    def open(self, options: Mapping[str, str]) -> None:
        from laila import codec
        from laila.peering.policy import Policy

        super().open(options)
        codec.register(values.Colour)
        codec.register(values.Point)
        self._status = options.get("status", "")
        self._peer_names = mapping_option(options, "peer_names")
        self.policy = self.resources.enter_context(Policy(name=CLIENT_NAME))
        secret = Path(options.get("secret") or own_secret_file())
        until = time.monotonic() + float(options.get("wait", "0"))
        self.own = self._dial(options.get("connect") or own_address(), secret, until)

    def _dial(self, address: str, secret: Path, until: float) -> str:
        """Connect to the node. Retries until `until`, because a node that has just started may not be listening yet."""
        while True:
            try:
                return str(self.policy.communication.add_tcpip_peer(*split_address(address), secret))
            except LinkError, DeadlineExceeded:
                if time.monotonic() > until:
                    raise
                time.sleep(0.05)

    def reach(self, request: Request) -> tuple[str, str | Path | None]:
        address, credential = super().reach(request)
        return address.replace(f"//{OWN_NODE}/", f"//{own_address()}/"), credential or Path(own_secret_file())

    def node(self, at: str | None) -> Any:
        """The proxy of the program's own node, or of another node through it."""
        own = self.policy.peers[self.own]
        return own if at is None else own.at(self._peer_names.get(at, at))

    def memorize(self, request: Request, timeout: float) -> dict[str, Any]:
        """Store entries `{"nickname", "value"}` in one call; returns their ids and fingerprints."""
        named_values = [(item["nickname"], values.make(item["value"])) for item in request["entries"]]
        prints = [values.fingerprint(value) for _, value in named_values]
        entries = [constant(value, nickname=nickname) for nickname, value in named_values]
        node = self.node(request.get("at"))
        node.memorize(entries=entries, pool_nickname=request.get("pool")).wait(timeout)
        return {"ids": [entry.global_id for entry in entries], "prints": prints}

    def send(self, request: Request, timeout: float) -> dict[str, Any]:
        """Start a `memorize` of one entry, `nickname`, on another node, and return once the local node forwards it.

        `ended` says whether the call has already finished, and `wait` returns its outcome.
        """
        entry = constant(None, nickname=string_field(request, "nickname"))
        self._sent = self.node(string_field(request, "at")).memorize(
            entries=[entry], pool_nickname=request.get("pool")
        )
        for _ in range(2):  # a node handles requests in order, and sends what it relays before it reads again
            self.node(None).ping(timeout / 2)
        return {"ended": self._sent.done}

    def wait(self, request: Request, timeout: float) -> dict[str, Any]:
        self._sent.wait(timeout)
        return {}

    def remember(self, request: Request, timeout: float) -> dict[str, Any]:
        """Load the entries in `ids`; returns the fingerprints of their values in the same order."""
        got = self._run_on_ids("remember", request, timeout)
        return {"prints": [values.fingerprint(value) for value in got]}

    def forget(self, request: Request, timeout: float) -> dict[str, Any]:
        self._run_on_ids("forget", request, timeout)
        return {}

    def exists(self, request: Request, timeout: float) -> dict[str, Any]:
        return {"exists": [bool(exists) for exists in self._run_on_ids("exists", request, timeout)]}

    def _run_on_ids(self, op: str, request: Request, timeout: float) -> Any:
        """Run an operation on the entries in `ids`, and return its data."""
        ids = request.get("ids")
        if not isinstance(ids, list) or not all(isinstance(item, str) for item in ids):
            raise BadValue("`ids` must be a list of strings")
        future = getattr(self.node(request.get("at")), op)(entry_ids=ids, pool_nickname=request.get("pool"))
        future.finish(timeout)
        return future.data

    def peers(self, request: Request, timeout: float) -> dict[str, Any]:
        """The node's own list of its links, without client programs like this one."""
        try:
            return {"peers": self._in_lab_names(self.node(request.get("at")).peers)}
        except AccessDenied:
            if request.get("at") is not None:
                raise
            return {"peers": self.status(request, timeout)["status"]["peers"]}

    def _in_lab_names(self, peers: Iterable[Mapping[str, Any]]) -> list[dict[str, Any]]:
        nodes = {name: node for node, name in self._peer_names.items()}
        return [
            {**peer, "peer_name": nodes.get(peer["peer_name"], peer["peer_name"])}
            for peer in peers
            if peer["peer_name"] != CLIENT_NAME
        ]

    def ping(self, request: Request, timeout: float) -> dict[str, Any]:
        return {"rtt": self.node(request.get("at")).ping()}

    def status(self, request: Request, timeout: float) -> dict[str, Any]:
        """Return the status that the local node reports on its status port."""
        status = json.loads(status_page("/status.json", timeout, self._status))
        status["peers"] = self._in_lab_names(status["peers"])
        return {"status": status}

    def metrics(self, request: Request, timeout: float) -> dict[str, Any]:
        """Return the local node's metrics whose names start with `prefix`, as a mapping of `name{labels}` to value."""
        prefix = str(request.get("prefix", "laila_"))
        samples = {}
        for line in status_page("/metrics", timeout, self._status).decode("utf-8").splitlines():
            name, _, number = line.rpartition(" ")
            if name.startswith(prefix) and not line.startswith("#"):
                samples[name] = float(number)
        return {"samples": samples}

    # -- what the node has

    def inventory(self, request: Request, timeout: float) -> dict[str, Any]:
        """Return the node's `Inventory`, whose digests depend on the request's `salt`."""
        from laila.promises.clients.survey import take_inventory

        return asdict(take_inventory(string_field(request, "salt")))

    def identify(self, request: Request, timeout: float) -> dict[str, Any]:
        """Return the `PoolIdentity` of the node's `pool`, which is in a server."""
        from laila.promises.clients.survey import identify_pool

        return identify_pool(string_field(request, "pool"))._asdict()

    def footprint(self, request: Request, timeout: float) -> dict[str, Any]:
        from laila.promises.clients.survey import footprint

        return footprint()

    def replica_births(self, request: Request, timeout: float) -> dict[str, Any]:
        from laila.promises.clients.survey import replica_births

        return replica_births()

    def credential(self, request: Request, timeout: float) -> dict[str, Any]:
        """Derive the write credential from the node's secret, as an operator does for applications."""
        from laila.trust.authorities import credential

        return {"credential": credential(read_secret(Path(own_secret_file())), Role.WRITE)}

    def mark(self, request: Request, timeout: float) -> dict[str, Any]:
        """Create the directory `path` on a volume, and a mark called `name` in it, or return the `problem`."""
        from laila.node.status import write_problem

        directory = Path(string_field(request, "path"))
        problem = write_problem(directory.parent)
        if not problem:
            with contextlib.suppress(FileExistsError):
                directory.mkdir()
                shutil.copymode(directory.parent, directory)  # the nodes may be different users of one group
            (directory / f"{string_field(request, 'name')}.mark").touch()
        return {"problem": problem}

    def take_turn(self, request: Request, timeout: float) -> dict[str, Any]:
        """Take and release an exclusive lock in the directory `path`, or return the `problem`."""
        from laila.locks.flock import UnguardedFlockService

        try:
            with UnguardedFlockService(string_field(request, "path")) as service:
                service.lock("turn").acquire(timeout / 2, purpose="a check of the lab").release()
        except LailaError as error:
            return {"problem": str(error)}
        return {"problem": ""}

    def find_marks(self, request: Request, timeout: float) -> dict[str, Any]:
        """Return those of the `names` that have a mark in `path`. A network volume could serve an old listing."""
        directory = Path(string_field(request, "path"))
        return {"names": [name for name in request["names"] if (directory / f"{name}.mark").exists()]}

    def remove_directory(self, request: Request, timeout: float) -> dict[str, Any]:
        """Remove the directory `path` with everything in it, if it exists."""
        with contextlib.suppress(FileNotFoundError):
            shutil.rmtree(string_field(request, "path"))
        return {}


class ApplicationClient(NodeClient):
    """A client that runs apart from the nodes. It has no secret, and works through its latest `laila.connect`."""

    ops = ("connect", "memorize", "forget", *PLACE_OPERATIONS)

    def open(self, options: Mapping[str, str]) -> None:
        PlaceOperations.open(self, options)
        self._latest = self.resources.enter_context(contextlib.ExitStack())
        self._peer_names = {}

    def node(self, at: str | None) -> Any:
        return self._connection

    def connect(self, request: Request, timeout: float) -> dict[str, Any]:
        """Connect to `pool` at `address` with `credential`, and return the name of the `node` that answers there."""
        from laila.client import connect

        self._latest.close()  # an open link to the same node would hide an address that leads nowhere
        address = f"laila://{string_field(request, 'address')}/{string_field(request, 'pool')}"
        self._connection = self._latest.enter_context(
            connect(address, secret=string_field(request, "credential"), timeout=timeout)
        )
        return {"node": self._connection._nodes().require().pick().name}


class MemoryClient(NodeClient):
    """A key-value client that shards its keys across the durable pools of all nodes.

    Additional options: `nodes` (their names, comma-separated), `own` (the node that this program runs on) and `pool`.
    """

    ops = ("read", "write", "peers")

    def open(self, options: Mapping[str, str]) -> None:
        self._names = sorted(option(options, "nodes").split(","))
        self._own = option(options, "own")
        self._pool = options.get("pool", "durable") or None
        super().open({"wait": "40", **options})

    def write(self, request: Request, timeout: float) -> dict[str, Any]:
        key = string_field(request, "key")
        entry = constant(json.dumps(request.get("value")), nickname=key)
        self._home(key).memorize(entries=[entry], pool_nickname=self._pool).wait(timeout)
        return {}

    def read(self, request: Request, timeout: float) -> dict[str, Any]:
        key = string_field(request, "key")
        entry = constant("", nickname=key).global_id
        future = self._home(key).remember(entry_ids=[entry], pool_nickname=self._pool)
        try:
            future.finish(timeout)
            return {"value": json.loads(future.data[0])}
        except EntryNotFound:
            return {"value": None}

    def peers(self, request: Request, timeout: float) -> dict[str, Any]:
        """The nodes that the program's own node lists as up."""
        peers = super().peers(request, timeout)["peers"]
        names = {str(item.get("peer_name")) for item in peers if item.get("state") == "up"}
        return {"peers": sorted(names & set(self._names))}

    def _home(self, key: str) -> Any:
        number = int.from_bytes(hashlib.sha256(key.encode()).digest()[:4], "big")
        name = self._names[number % len(self._names)]
        return self.node(None if name == self._own else name)
