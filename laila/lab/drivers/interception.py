"""Reaches the proxy in front of a node: the link proxy of the process driver, or the relay in a container's agent.

A container's relay is started on first use, and then stays until the lab closes or the node restarts: ending it would
break the connections that run through it.
"""

from __future__ import annotations

import json
import threading
from collections.abc import Iterable
from contextlib import suppress
from ipaddress import ip_address
from typing import Any

from laila.common.concurrency import in_parallel
from laila.errors import LabError
from laila.lab.client_connection import AgentClient
from laila.lab.drivers.base import ALIVE, Driver, record, unsupported_reason
from laila.lab.drivers.capabilities import Agents, Links, Packets, Relays, Unsupported
from laila.lab.remote.fault_agent import PROBE_PORTS

FACT = "intercepted"
"""The key of the nodes that have had a relay, in the record of a run."""


class Interception:
    """The proxies of one lab. Thread-safe. Methods raise LabError on failure."""

    def __init__(self, driver: Driver) -> None:
        self._driver = driver
        self._agents: dict[str, AgentClient] = {}
        self._lock = threading.Lock()

    @property
    def _has_link_proxy(self) -> bool:
        return not unsupported_reason(self._driver, Links)

    def begin(self, nodes: Iterable[str]) -> int:
        """Route the connections to those of the nodes that are alive through a proxy, and update the peers' addresses.

        Returns the number of connections that had to be reset because they were already open.
        """
        driver = self._driver
        if self._has_link_proxy:
            for node in nodes:
                driver.require(Links).route_test(driver.topology.test_name, node)
            return 0
        with self._lock:
            packets = driver.require(Packets)
            names: dict[str, str] = {}
            for name in driver.topology.names:
                with suppress(LabError):  # it is down
                    names |= dict.fromkeys(packets.ips(name), name)
            targets = [name for name in nodes if driver.state(name) in ALIVE]
            if not set(targets) <= set(known := driver.run.facts.get(FACT, ())):
                record(driver, **{FACT: sorted({*known, *targets})})
            return sum(in_parallel(lambda node: self._intercept(node, packets, names), targets).values())

    def _intercept(self, node: str, packets: Packets, names: dict[str, str]) -> int:
        if node in self._agents and self._agents[node].stale:
            self._agents.pop(node).close(1.0)
        if node not in self._agents:
            self._agents[node] = AgentClient(self._driver.require(Agents).open(node), node)
        test, interfaces = self._driver.topology.test_name, packets.interfaces(node)
        of_test = {str(one.gateway) for one in interfaces}
        with suppress(Unsupported):  # the test is beyond the gateway
            own = map(ip_address, packets.test_ips(node))
            of_test |= {str(ip) for ip in own if any(ip in one.address.network for one in interfaces)}
        answer = self.call(
            node,
            "intercept",
            names=dict.fromkeys(of_test, test) | names,
            subnets=[str(one.address.network) for one in interfaces],
            outside=test,
            loopback=self._driver.require(Relays).loopback,
            probe_ports=[PROBE_PORTS[0], PROBE_PORTS[-1]],
        )
        return int(answer["reset"])

    def call(self, node: str, command: str, **arguments: Any) -> dict[str, Any]:
        """Run a command of `remote.exchanges.RequestRules` at a node's proxy. Does nothing if it has none."""
        arguments |= {"command": command, "target": node}
        if self._has_link_proxy:
            return self._driver.require(Links).requests(**arguments)
        agent = self._agents.get(node)
        return {} if agent is None else agent.must("relay", timeout=30, message=json.dumps(arguments))

    def close(self) -> None:
        """Stop the relays, which closes the connections that run through them."""
        agents, self._agents = self._agents, {}
        in_parallel(lambda node: agents[node].close(), agents)
