"""A testcontainers module for laila: one node, or a cluster, for tests that only need something to talk to.

It requires the `lab` extra. See docs/use/recipes.md.

`LailaCluster` advertises network aliases, not mapped ports. Other containers can reach them, and they survive a
restart. The test still uses mapped ports, because a store recognises a member by its identity at any address.
"""

from __future__ import annotations

import http.client
import json
import time
from collections.abc import Collection
from contextlib import ExitStack, closing
from dataclasses import replace
from typing import Any, Self

from testcontainers.core.config import testcontainers_config
from testcontainers.core.container import DockerContainer
from testcontainers.core.network import Network
from testcontainers.core.waiting_utils import WaitStrategy

from laila.errors import BadConfig, LabError
from laila.lab.drivers.docker import engine
from laila.lab.drivers.docker.endpoint import EngineEndpoint
from laila.lab.drivers.docker.images import ImageBuilder
from laila.promises.images import NODE
from laila.promises.nodes import CLUSTER, DEFAULT_POOLS, STATE_DIR, STORE
from laila.replication.pool import ReplicatedPool
from laila.stores.replicated.store import ReplicatedStore
from laila.system.host_port import format_address
from laila.trust.secret import check_secret, new_secret

__all__ = ["LailaCluster", "LailaContainer"]

_PEER_PORT = 7400
_STATUS_PORT = 7480
_SECRET_FILE = "/run/secrets/laila_secret"  # noqa: S105  the path at which the image expects it
_POLL_INTERVAL = 0.1
"""Seconds between two checks for whether a node is ready."""


class LailaContainer(DockerContainer):
    """A laila node in a container. `start` returns when the node is ready.

    It has the names of the compose files and the chart: the pools `scratch`, `durable`, `files` and `cluster`, and the
    replica `store`.

    Configure the node through its environment, as in `.with_env("LAILA_POOLS", "scratch=memory")`.

    Example:
        with LailaContainer() as node, laila.connect(node.get_connection_url(), secret=node.secret) as cluster:
            cluster.memorize(laila.constant(42, nickname="answer")).wait()

    Args:
        image: The node's image. The default one is built from the installed package on first use.
        secret: The secret that peers must know. Random by default.
        **kwargs: Passed to testcontainers' `DockerContainer`.

    Attributes:
        secret: The secret that peers must know.

    Raises:
        WeakSecret: The secret is too easy to guess.
    """

    def __init__(self, image: str = NODE.name, *, secret: str | None = None, **kwargs: Any) -> None:
        self.secret = new_secret() if secret is None else check_secret(secret)
        super().__init__(image, **kwargs)
        self.env = {
            "LAILA_REPLICAS": f"{STORE}={STATE_DIR}/replica",
            **_SINGLE_NODE,
            **self.env,
        }
        self.with_exposed_ports(_PEER_PORT, _STATUS_PORT)
        # A copy, unlike a mount, also works with a remote engine and from inside a container.
        self.with_copy_into_container(self.secret.encode(), _SECRET_FILE)
        self.waiting_for(_Ready())

    def start(self) -> Self:
        """Start the container, and wait until the node is ready.

        Raises:
            LabError: An image cannot be built or pulled, or the node exited, as it does with an invalid setting.
            TimeoutError: The node was not ready within testcontainers' startup timeout.
        """
        _ensure_images(self.image)
        super().start()
        if self.env.get("LAILA_POOLS") == _SINGLE_NODE["LAILA_POOLS"] and not self.env.get("LAILA_PEERS"):
            self._create_store()
        return self

    def _create_store(self) -> None:
        """Create the store of a node that has no peers. A node creates one only together with others."""
        _Ready().wait_until_ready(self)
        ReplicatedPool([self.get_replica_url()], secret=self.secret).close()
        _Ready().wait_until_ready(self)

    def get_connection_url(self) -> str:
        """Return the address for `laila.connect` and LAILA_STORE, such as `laila://localhost:32768/cluster`."""
        return f"laila://{self._address(_PEER_PORT)}/{CLUSTER}"

    def get_peer_url(self) -> str:
        """Return the node's address for `laila.add_peer`, such as `tcp://localhost:32768`."""
        return f"tcp://{self._address(_PEER_PORT)}"

    def get_replica_url(self) -> str:
        """Return the address of the node's replica for a `ReplicatedStore`, such as `laila://localhost:32768/store`."""
        return f"laila://{self._address(_PEER_PORT)}/{STORE}"

    def get_status_url(self) -> str:
        """Return the URL of the node's status page. `/status.json` and `/metrics` are below it."""
        return f"http://{self._address(_STATUS_PORT)}"

    def _address(self, port: int) -> str:
        """Raises LabError for a node that is down."""
        self.reload()
        if self.status not in ("running", "paused"):
            raise LabError(f"the node has no address, because its container is {self.status}; start it first")
        # The public `get_exposed_port` refuses a container that is paused.
        return format_address(self.get_container_host_ip(), self._get_exposed_port(port))


class LailaCluster:
    """Several `LailaContainer` nodes on their own network, which are peers and hold the replicas of one store.

    The pool `cluster` is in that store, and so is the same on all nodes.

    As a context manager, it starts the nodes on entry and removes them on exit.

    Example:
        with LailaCluster(3) as nodes, laila.connect(nodes.get_connection_url(), secret=nodes.secret) as cluster:
            cluster.artifacts.save("notes", artifact)

    Args:
        size: The number of nodes.
        image: The nodes' image. The default one is built from the installed package on first use.
        secret: The secret that peers must know. Random by default.

    Attributes:
        nodes: The containers by name: `node1`, `node2` and so on. `Lab.adopt` accepts this mapping.
        network: The testcontainers `Network`, on which other containers reach a node as `node1:7400`.
        secret: The secret that peers must know.

    Raises:
        BadConfig: `size` is not a positive integer.
        WeakSecret: The secret is too easy to guess.
    """

    def __init__(self, size: int = 3, *, image: str = NODE.name, secret: str | None = None) -> None:
        if not isinstance(size, int) or size < 1:
            raise BadConfig(f"the size of a cluster is its number of nodes, at least 1, not {size!r}")
        self.secret = new_secret() if secret is None else check_secret(secret)
        self.network = Network()
        self.nodes = {
            f"node{number}": LailaContainer(image, secret=self.secret) for number in range(1, size + 1)
        }
        self._cleanup: ExitStack | None = None
        for name, node in self.nodes.items():
            peers = ",".join(f"{other}:{_PEER_PORT}" for other in self.nodes if other != name)
            node.with_envs(LAILA_NAME=name, LAILA_ADVERTISE=f"{name}:{_PEER_PORT}", LAILA_PEERS=peers)
            node.with_envs(**_store_settings(self.nodes))
            node.with_network(self.network).with_network_aliases(name)
            node.waiting_for(_NoWait())

    def start(self) -> Self:
        """Start the nodes, and wait until each is ready and connected to the others. On failure, remove them again.

        Raises:
            LabError: The cluster is already running, the default image cannot be built, or a node exited.
            TimeoutError: A node was not ready within testcontainers' startup timeout.
        """
        if self._cleanup is not None:
            raise LabError("the cluster is already running; use either `with` or start()")
        with ExitStack() as cleanup:
            cleanup.enter_context(self.network)
            for node in self.nodes.values():
                cleanup.enter_context(node)
            for name, node in self.nodes.items():
                _Ready(
                    {other: container for other, container in self.nodes.items() if other != name}
                ).wait_until_ready(node)
            self._cleanup = cleanup.pop_all()
        return self

    def stop(self) -> None:
        """Remove the nodes, their data and the network. Does nothing if the cluster is not running."""
        cleanup, self._cleanup = self._cleanup, None
        if cleanup is not None:
            cleanup.close()

    def get_connection_url(self) -> str:
        """Return the address for `laila.connect` and LAILA_STORE. Raises LabError if a node is down.

        It lists all nodes, because the names by which they know each other exist only in their network.
        """
        return f"laila://{','.join(node._address(_PEER_PORT) for node in self.nodes.values())}/{CLUSTER}"

    def get_replica_urls(self) -> list[str]:
        """Return the addresses of all replicas, for a `ReplicatedStore`. Raises LabError if a node is down."""
        return [node.get_replica_url() for node in self.nodes.values()]

    def get_store(self, **options: Any) -> ReplicatedStore:
        """Open the cluster's store. The caller must close it.

        Args:
            **options: Passed to `ReplicatedStore`, such as `timeout`.

        Raises:
            LabError: A node is down.
        """
        return ReplicatedStore(self.get_replica_urls(), secret=self.secret, **options)

    def __enter__(self) -> Self:
        return self.start()

    def __exit__(self, kind: object, error: object, trace: object) -> None:
        self.stop()


def _store_settings(hosts: Collection[str]) -> dict[str, str]:
    """Return the variables for the pools of compose/replicated.yaml, with a store whose members are these hosts."""
    members = [f"{host}:{_PEER_PORT}" for host in hosts]
    address = f"laila://{','.join(members)}/{STORE}"
    pools = [pool.text({"state": STATE_DIR}) for pool in DEFAULT_POOLS]
    # `start` creates the store of a single node.
    cluster = address if len(members) > 1 else f"replicated:{STORE}"
    return {
        "LAILA_POOLS": ",".join([*pools, f"{CLUSTER}={cluster}"]),
        "LAILA_STORE": address,
    }


_SINGLE_NODE = _store_settings(["127.0.0.1"])


def _ensure_images(image: str) -> None:
    """Build or pull what a node's container needs. testcontainers would raise a bare error 500. Raises LabError."""
    endpoint = EngineEndpoint.current()
    if host := testcontainers_config.tc_properties_get_tc_host():  # it overrides docker's own settings
        endpoint = replace(endpoint, host=host, context="")
    with closing(engine.connect(endpoint=endpoint)) as client:
        if not testcontainers_config.ryuk_disabled:
            advice = (
                "set TESTCONTAINERS_RYUK_DISABLED=true, or RYUK_CONTAINER_IMAGE to a copy that can be pulled"
            )
            _pull(client, testcontainers_config.ryuk_image, advice)
        if image == NODE.name:
            ImageBuilder(client).ensure(NODE)
        else:
            _pull(client, image, "load it with `docker load`, or leave out `image` to have one built")


def _pull(client: Any, image: str, advice: str) -> None:
    try:
        if engine.find_image(client, image) is None:
            client.images.pull(image)
    except OSError as error:  # the SDK's errors are OSErrors
        cause = getattr(error, "explanation", None) or error
        raise LabError(f"the image {image} cannot be pulled ({cause}); {advice}") from error


class _NoWait(WaitStrategy):
    """For the nodes of a cluster: a node with a blank replica cannot be ready before its peers have started."""

    def wait_until_ready(self, container: Any) -> None:
        """Return immediately."""


class _Ready(WaitStrategy):
    """Waits until a node is ready and connected to these peers. Fails as soon as any of them exits."""

    def __init__(self, peers: dict[str, LailaContainer] | None = None) -> None:
        super().__init__()
        self._peers = peers or {}

    def wait_until_ready(self, container: Any) -> None:
        deadline = time.monotonic() + self._startup_timeout
        while why := _why_not_ready(container, self._peers):
            for node in (container, *self._peers.values()):
                _raise_if_exited(node)
            if time.monotonic() > deadline:
                raise TimeoutError(
                    f"{_name(container)} was not ready within {self._startup_timeout:g} s: {why}; if it is only slow, "
                    "use `with_startup_timeout`"
                )
            time.sleep(_POLL_INTERVAL)


def _why_not_ready(node: LailaContainer, peers: Collection[str]) -> str:
    try:
        address = node.get_status_url().removeprefix("http://")
        with closing(http.client.HTTPConnection(address, timeout=5)) as connection:
            connection.request("GET", "/status.json")
            status = json.load(connection.getresponse())
    except (LabError, OSError, http.client.HTTPException, ValueError) as error:
        return f"its status port does not answer ({error})"
    if not status["ready"]:
        return "; ".join(status["reasons"]) or f"it is {status['state']}"
    connected = {peer["peer_name"] for peer in status["peers"] if peer["state"] == "up"}
    missing = [name for name in peers if name not in connected]
    return f"it is not connected to {', '.join(missing)}" if missing else ""


def _raise_if_exited(node: LailaContainer) -> None:
    node.reload()
    if node.status in ("exited", "dead"):
        output = node.get_wrapped_container().logs(tail=3).decode("utf-8", "replace").strip()
        raise LabError(f"{_name(node)} exited before it was ready; its last output: {output or 'nothing'}")


def _name(node: LailaContainer) -> str:
    return str(node.env.get("LAILA_NAME", "the node"))
