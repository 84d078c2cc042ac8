"""Record which node sees which peer, and when, by polling each node's list of peers through a client on that node.

A directed link (a, b) is up when node a itself lists b as connected. Times come from the controller's clock. A change
between two polls is given the time of the later one, so delays are never underestimated.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Collection
from dataclasses import dataclass
from typing import Any

from laila.lab.drivers.client_connection import RemoteClient
from laila.lab.history.record import History

POLL_INTERVAL = 0.25
"""Seconds between two polls, which is also the precision of the measured times."""

SAME_LINK_TOLERANCE = 0.25
"""Seconds by which the start time of the same link may differ between two answers of a node."""


@dataclass(frozen=True, slots=True)
class Observation:
    """One node's latest view of one peer. `seen` is the controller's monotonic time of the last change."""

    up: bool
    seen: float
    since: float = 0.0
    """When this state of the link began, by the node's clock, in seconds since the epoch."""


class LinkMonitor:
    """Polls every node for which it has a client. Peers that are not among the `nodes` are applications."""

    def __init__(self, history: History, nodes: Collection[str]) -> None:
        self._nodes = nodes
        self._history = history
        self._clients: dict[str, RemoteClient] = {}
        self._observations: dict[tuple[str, str], Observation] = {}
        self._lock = threading.Lock()
        self._stop = threading.Event()
        self._threads: list[threading.Thread] = []

    def follow(self, client: RemoteClient) -> None:
        """Poll this client's node from now on. Replaces an earlier client of the same node."""
        with self._lock:
            self._clients[client.node] = client
        thread = threading.Thread(target=self._poll, args=(client,), name=f"watch {client.node}", daemon=True)
        self._threads.append(thread)
        thread.start()

    def unfollow(self, node: str) -> None:
        """Stop polling this node, and drop its observations."""
        with self._lock:
            self._clients.pop(node, None)
            for pair in [pair for pair in self._observations if pair[0] == node]:
                del self._observations[pair]

    def up(self, node: str, peer: str) -> bool:
        observation = self.matrix().get((node, peer))
        return observation is not None and observation.up

    def matrix(self) -> dict[tuple[str, str], Observation]:
        with self._lock:
            return dict(self._observations)

    def close(self) -> None:
        self._stop.set()
        for thread in self._threads:
            thread.join(10)

    def _poll(self, client: RemoteClient) -> None:
        while not self._stop.is_set() and self._clients.get(client.node) is client and not client.gone:
            outcome = client.call("peers", timeout=5)
            if outcome.ok:
                self._update(client, outcome.result["peers"])
            self._stop.wait(POLL_INTERVAL)

    def _update(self, client: RemoteClient, peers: list[dict[str, Any]]) -> None:
        now = time.monotonic()
        node = client.node
        links = {str(item.get("peer_name")): item for item in peers if item.get("state") == "up"}
        links = {peer: link for peer, link in links.items() if peer in self._nodes}
        with self._lock:
            if self._clients.get(node) is not client:
                return  # its node was killed while it answered
            changes = []
            for peer in {*links, *(p for n, p in self._observations if n == node)}:
                before = self._observations.get((node, peer))
                up = peer in links
                since = float(links[peer].get("since") or 0.0) if up else 0.0
                renewed = before is not None and up and abs(before.since - since) > SAME_LINK_TOLERANCE
                if before is None or before.up != up or renewed:
                    self._observations[node, peer] = Observation(up, now, since)
                    changes.append((peer, before, up))
        for peer, before, up in changes:
            if not up:
                what = "lost"
                text = f"{node} sees that {peer} is gone"
            elif before is None:
                what = "link"
                text = f"{node} sees {peer}"
            else:
                what = "healed"
                text = f"{node} sees {peer} again"
            self._history.event(what, text, node=node, peer=peer, at=now)
