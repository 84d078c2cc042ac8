"""What the NAME of an address stands for on its nodes: a pool, or a replica.

With `LAILA_REPLICAS=store=…` and `LAILA_POOLS=cluster=replicated:store`, both names lead to the same rows. A client of
`laila://…/cluster` sends its calls to any node, as behind a load balancer. A client of `laila://…/store` talks to the
members themselves, and so can also inspect and change them. Given the wrong one, a client names the right one.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator
from contextvars import ContextVar
from dataclasses import replace
from typing import Any, NamedTuple

from laila.errors import BadConfig, LailaError, Unreachable
from laila.net.network import Network
from laila.net.remote_nodes import LinkedNode
from laila.replication import timeouts
from laila.replication.addresses import NodesAddress
from laila.replication.links import Links
from laila.trust.keyring import Secret

_application = ContextVar("application", default="")


class ServedPool(NamedTuple):
    """A pool of a node. `replica` names the node's replica that holds it, or is empty."""

    kind: str
    replica: str


def pools_of(peer: LinkedNode) -> dict[str, ServedPool]:
    """Return the pools that this process may use on a node, by name. Raises the errors of the link."""
    return {pool["name"]: ServedPool(pool["kind"], pool.get("replica", "")) for pool in peer.pools}


def pools_at(
    address: NodesAddress, secret: Secret | None, network: Network[Any], timeout: float | None = None
) -> dict[str, ServedPool]:
    """Return the pools of the first node that answers. Raises Unreachable after `timeout` seconds, and Denied."""
    address.require_ports()
    with contextlib.closing(Links(network, secret)) as links:
        return _first_answer(address, links, time.monotonic() + (timeout or timeouts.NO_PROGRESS))


def _first_answer(address: NodesAddress, links: Links, deadline: float) -> dict[str, ServedPool]:
    while True:
        errors = []
        for member in address.members():
            try:
                return pools_of(links.peer(member))
            except LailaError as error:
                errors.append(error)
        if not any(error.retryable for error in errors):
            raise errors[0]
        if time.monotonic() > deadline:
            raise Unreachable(f"no node of {address} answers: {'; '.join(map(str, errors))}")
        time.sleep(timeouts.TICK / 20)


@contextlib.contextmanager
def opening_application(application: str) -> Iterator[None]:
    """Have the advice of `refuse_pool` name this application. A client of replicas knows only their members."""
    with _application.set(application):
        yield


def refuse_pool(address: NodesAddress, pools: dict[str, ServedPool]) -> None:
    """Raise BadConfig if an address that should name replicas names one of these pools."""
    pool = pools.get(address.name)
    if pool is None:
        return
    address = replace(address, application=address.application or _application.get())
    if pool.replica:
        raise BadConfig(
            f"{address.name!r} is a pool of these nodes, but this needs its replicas; write {pool.replica!r} "
            f"in its place, as in {replace(address, name=pool.replica)}"
        )
    raise BadConfig(
        f"{address.name!r} is a pool of the kind {pool.kind}, which has no replicas; open {address} with "
        "SharedArtifactStore or DistributedAgent"
    )


def refuse_replica(address: NodesAddress, pools: dict[str, ServedPool]) -> None:
    """Raise BadConfig if an address that should name a pool names the replica of one of these pools."""
    for name, pool in pools.items():
        if pool.replica == address.name:
            raise BadConfig(
                f"{address.name!r} is a replica of these nodes, but this needs the pool on it; write {name!r} "
                f"in its place, as in {replace(address, name=name)}"
            )
