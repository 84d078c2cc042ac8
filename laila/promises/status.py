"""The status page and the peers of a laila node, for `laila lab status`."""

from __future__ import annotations

import http.client
import json
from contextlib import closing, suppress
from typing import Any

from laila.errors import LabError
from laila.lab.drivers.base import Driver, NodeState
from laila.system.host_port import split_address

PAGE_TIMEOUT = 0.5
"""Seconds that a node's status page may take to answer."""


def node_status(driver: Driver, node: str) -> dict[str, Any]:
    """Return the URL of the node's status page, and the peers that the node itself lists."""
    spec = driver.topology.node(node)
    if spec.application or "status" not in spec.ports:  # the server behind laila's nodes has no such port
        return {}
    address = ""
    with suppress(LabError):  # it is on no network, or this machine cannot reach its page
        address = driver.reach(node, spec.ports["status"])
    peers = _peers(driver, node, address) if driver.state(node) is NodeState.RUNNING else []
    names = sorted(str(peer.get("peer_name")) for peer in peers if peer.get("state") == "up")
    return {"page": address and f"http://{address}/", "peers": tuple(names)}


def _peers(driver: Driver, node: str, address: str) -> list[dict[str, Any]]:
    """Query the status page. If that fails, run a command on the node, which takes longer."""
    if address:
        with (
            suppress(OSError, http.client.HTTPException, ValueError, KeyError, TypeError),
            closing(http.client.HTTPConnection(*split_address(address), timeout=PAGE_TIMEOUT)) as page,
        ):
            page.request("GET", "/status.json")
            return [dict(peer) for peer in json.load(page.getresponse())["peers"]]
    output = driver.exec(node, ["laila", "peers", "--json"], timeout=15)
    return [] if output.code else list(json.loads(output.stdout).get("peers", []))
