"""Asks laila's nodes in a persistent lab how they are, and finds the way in for a program on this machine."""

from __future__ import annotations

import http.client
import json
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from laila.errors import LabError, LailaError
from laila.lab.drivers.base import Driver, NodeState
from laila.lab.persistent.view import HeldLock, NodeView, Probe, Verdict
from laila.system.host_port import split_address
from laila.system.runtime.concurrency import in_parallel

if TYPE_CHECKING:
    from laila.coordination.table import Table

PAGE_TIMEOUT = 2.0
"""Seconds that a node's status page may take to answer."""
CALL_TIMEOUT = 5.0
"""The same for a command on a node, and for the list of locks."""
_SHARED_KINDS = ("replicated", "postgres", "redis", "s3")

type Status = dict[str, Any]


class LailaProbe(Probe):
    """Reads the status of each node. The server behind stateless nodes and the user's services have none."""

    def __init__(self, driver: Driver) -> None:
        super().__init__(driver)
        topology = driver.topology
        self._names = [name for name in topology.system_names if "status" in topology.node(name).ports]
        self._ids: dict[str, str] = {}
        """The lab's name for each node's id. A node may call itself something else, such as its container's id."""
        self._members: dict[str, str] = {}
        """The same for the id of each replica."""
        self._routed: set[str] = set()
        """The addresses of status pages that have accepted a connection, so this machine has a route to them."""
        self._connections = ExitStack()
        self._table: Table | None = None

    def judges(self, name: str) -> bool:
        return name in self._names

    def examine(self, nodes: Sequence[NodeView]) -> tuple[Sequence[NodeView], Sequence[Verdict]]:
        running = [node.name for node in nodes if node.name in self._names and node.state == "running"]
        statuses = {name: status for name, status in in_parallel(self._status, running).items() if status}
        for name, status in statuses.items():
            self._ids[status["id"]] = name
            for replica in status["replicas"]:
                self._members |= {member["id"]: name for member in replica["members"] if member["here"]}
        leaders = _leaders(statuses)
        lags = {
            self._members.get(member["id"]): member["lag"]
            for leader in leaders.values()
            for member in leader["members"]
        }
        examined = [
            self._examined(node, statuses.get(node.name), lags.get(node.name))
            if node.name in self._names
            else node
            for node in nodes
        ]
        return examined, list(self._verdicts(examined, statuses, leaders))

    def _examined(self, node: NodeView, status: Status | None, lag: int | None) -> NodeView:
        address = self._reach(node.name, "status")
        node = replace(node, page=address and f"http://{address}/", lag=lag, is_peer=True)
        if status is None:
            problem = (
                "it does not answer; it may be frozen or overloaded"
                if node.state == "running"
                else node.problem
            )
            return replace(node, ready=False, problem=problem)
        links = (link for link in status["peers"] if link["state"] == "up")
        peers = {self._ids.get(link["peer_id"], link["peer_name"]) for link in links}
        problems = status["reasons"] or [
            f"{replica['store']}: {_verdict(replica).text}"
            for replica in status["replicas"]
            if _verdict(replica).level == "bad"
        ]
        return replace(
            node,
            ready=not problems,
            problem="; ".join(problems),
            roles=("leader",) if any(replica["leader"] for replica in status["replicas"]) else (),
            peers=tuple(name for name in self._names if name in peers),
            lists_peers=True,
        )

    def _verdicts(
        self, nodes: Sequence[NodeView], statuses: Mapping[str, Status], leaders: Mapping[str, Status]
    ) -> Iterator[Verdict]:
        stores = {replica["store"] for status in statuses.values() for replica in status["replicas"]}
        for store in sorted(stores):
            verdict = _verdict(leaders[store]) if store in leaders else _NO_QUORUM
            yield Verdict(verdict.level, f"{store}: {verdict.text}")
        ready = sum(bool(node.ready) for node in nodes if node.name in self._names)
        text = f"{ready} of {len(self._names)} nodes are ready"
        if not ready:
            yield Verdict("bad", text)
        elif not stores:
            yield Verdict("good" if ready == len(self._names) else "warn", text)

    def _reach(self, name: str, port: str) -> str:
        with suppress(LabError):  # it is down or on no network, or this machine has no route to it
            return self.driver.reach(name, self.driver.topology.node(name).ports[port])
        return ""

    def _status(self, name: str) -> Status | None:
        """Query the status page, or where this machine has no route to it, run a command, which takes longer.

        A frozen node's kernel still accepts connections, until its queue is full. A command would hang there too.
        """
        if address := self._reach(name, "status"):
            try:
                return self._read_page(address)
            except TimeoutError:
                if address in self._routed:
                    return None
            except OSError, http.client.HTTPException, ValueError:
                pass
        with suppress(LailaError, ValueError):
            return dict(json.loads(self._laila(name, "status")))
        return None

    def _read_page(self, address: str) -> Status:
        with closing(http.client.HTTPConnection(*split_address(address), timeout=PAGE_TIMEOUT)) as page:
            page.connect()
            self._routed.add(address)
            page.request("GET", "/status.json")
            return dict(json.load(page.getresponse()))

    def _laila(self, name: str, *arguments: str) -> bytes:
        output = self.driver.exec(name, ["laila", *arguments, "--json"], timeout=CALL_TIMEOUT)
        if output.code:
            raise LabError(f"`laila {' '.join(arguments)}` has failed on {name}: {output}")
        return output.stdout

    # -- for programs on this machine

    def entrances(self) -> Mapping[str, str]:
        addresses = {name: self._reach(name, "peers") for name in self._names}
        return {name: address for name, address in addresses.items() if address}

    def way_in(self, entrances: Mapping[str, str]) -> tuple[str, str]:
        """Return the address of the nodes' pool, and the write credential. Raises LabError."""
        for name in entrances:
            if self.driver.state(name) is NodeState.RUNNING and (status := self._status(name)):
                credentials = json.loads(self._laila(name, "secret", "credential", "write"))["credentials"]
                return _address(name, status["pools"], entrances), credentials[0]
        raise LabError("no node that this machine can reach is running; see `laila lab status`")

    def locks(self) -> Sequence[HeldLock]:
        from laila.coordination.application_table import table_of  # `laila lab status` needs no client
        from laila.coordination.held_locks import held_locks
        from laila.locks.lock_server import ServerSettings

        whole = self._open_table()
        return [
            HeldLock(
                application,
                lock.name.removeprefix(ServerSettings().prefix),
                f"{holder.requester.host}, process {holder.requester.pid}",
                lock.seen_at - holder.since,
                len(lock.waiters),
            )
            for application in ("", *whole.application_names())
            for lock in held_locks(table_of(whole, application))
            for holder in lock.holders
        ]

    def _open_table(self) -> Table:
        from laila.client import connect
        from laila.connection.opening import open_table

        if self._table is None:
            address, credential = self.way_in(self.entrances())
            connection = self._connections.enter_context(
                connect(address, secret=credential, timeout=CALL_TIMEOUT)
            )
            self._table = self._connections.enter_context(open_table(connection, create=False))
        return self._table

    def close(self) -> None:
        self._table = None
        self._connections.close()


_NO_QUORUM = Verdict("bad", "no quorum: reads and writes fail")


def _verdict(replica: Status) -> Verdict:
    """The lab may run nodes of an older release, which judge nothing themselves."""
    from laila.node.health import of_store

    return Verdict(**of_store(replica))


def _leaders(statuses: Mapping[str, Status]) -> dict[str, Status]:
    """Return the leader's view of each store. One that was cut off leads for a moment longer, in an earlier term."""
    leading = [replica for status in statuses.values() for replica in status["replicas"] if replica["leader"]]
    return {replica["store"]: replica for replica in sorted(leading, key=lambda replica: replica["term"])}


def _address(node: str, pools: Sequence[Status], entrances: Mapping[str, str]) -> str:
    """Prefer the pool that all nodes share. Any other is one node's own, so its address has only that node."""
    shared = [pool["name"] for pool in pools if pool["kind"] in _SHARED_KINDS]
    if shared:
        return f"laila://{','.join(entrances.values())}/{'cluster' if 'cluster' in shared else shared[0]}"
    own = [pool["name"] for pool in pools if pool["durable"]] or [pools[0]["name"]]
    return f"laila://{entrances[node]}/{own[0]}"
