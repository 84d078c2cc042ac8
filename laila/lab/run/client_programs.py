"""Choose and open the programs that do operations beside a node: those of workloads, and those of a check's steps.

For laila's own nodes they are `laila lab subject`; for other systems the topology names them. Clients of one subject
beside one node share a program, except for locks: two holders in one process would show less.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field

from laila.errors import BadConfig, LabError
from laila.lab.client_connection import RemoteClient
from laila.lab.drivers.base import Driver
from laila.lab.run.client import ProgramClient
from laila.lab.topology import STORE, Topology
from laila.lab.workloads import parse
from laila.lab.workloads.base import ClientId, Workload

LEAST_REPLICAS = 3
PLACE = "lab-trial"
"""The directory of a trial on a shared volume."""
HELLO = 30.0
"""The lowest time limit, in seconds, for the start of a workload's program; after it the trial tries again."""
START = 60.0
"""Seconds that the start of a program of a step may take on a busy machine."""


def serve_a_store(topology: Topology) -> bool:
    return len(topology.nodes) >= LEAST_REPLICAS and all(node.replica(STORE) for node in topology.nodes)


def offered(topology: Topology) -> dict[str, str]:
    """The workloads that laila's own nodes offer, with their default subjects; replicas before a shared volume."""
    found = {"peering": "memory", "sessions": "memory"}
    if topology.common_volume is not None:
        found |= {"register": "shared", "cas": "shared", "lock": "locks", "registrations": "agents"}
    if serve_a_store(topology):
        found |= {"register": "replicas", "set": "replicas", "convergence": "replicas"}
    return found


def chosen(topology: Topology, wanted: Sequence[str]) -> dict[str, str]:
    """Return the subject of each wanted workload (see `parse`); without any, of all offered. Raises BadConfig."""
    if topology.client is not None:
        return dict.fromkeys(parse(wanted or topology.client.workloads), "")
    if topology.foreign and not (topology.compose or topology.attach):
        raise BadConfig("adopted containers need a client in Python: lab.run('register', client=Client)")
    if topology.foreign:
        raise BadConfig(
            f"the nodes of {topology.name!r} are not laila's, and nothing says how they are worked on: give it "
            "a [client] (docs/lab/clients.md), or, in a test, a client in Python: lab.run('register', client=Client)"
        )
    can = offered(topology)
    if not wanted:
        return can
    found = {}
    for name, (subject, _) in parse(wanted).items():
        if not subject and name not in can:
            has = ", ".join(f"{one}={by}" for one, by in can.items())
            raise BadConfig(f"{topology.name} offers no workload {name!r}; it offers {has}")
        found[name] = subject or can[name]
    return found


def argv(driver: Driver, node: str, subject: str, part: str = "", patience: float = 5.0) -> list[str]:
    """The command line of a client program beside a node.

    `part` is for `files` the volume (empty: the node's state directory), and for `replicas` the number of nodes to
    which there must be links (empty: more than half; else it is a program of a step, and delivers no hints).
    `patience`: seconds for an operation on replicas.
    """
    words = ["laila", "lab", "subject", subject]
    for name, value in _options(driver, node, subject, part, patience).items():
        words += ["--set", f"{name}={value}"]
    return words


def _options(driver: Driver, node: str, subject: str, part: str, patience: float) -> Mapping[str, str]:
    topology = driver.topology
    if subject == "memory":
        return {"connect": driver.inside(node).peer, "nodes": ",".join(topology.names), "own": node}
    if subject == "files":
        return {"directory": driver.volume_path(node, part) if part else driver.state_path(node)}
    if subject == "replicas":
        doors = {
            name: driver.inside(name).peer if name == node else driver.door(name, seen_from=node)
            for name in topology.names
        }
        spec = topology.node(node).replica(STORE)
        if spec is None:
            raise BadConfig(f"{node} serves no replica named {STORE!r}")
        return {
            "nodes": ",".join(f"{name}={door}" for name, door in doors.items()),
            "replicas": ",".join(f"laila://{name}/{STORE}" for name in topology.names),
            "patience": f"{patience:g}",
            "directory": spec.path.format(state=driver.state_path(node)),
            **({"links": part, "background": "no"} if part else {}),
        }
    shared = topology.common_volume
    if shared is None:
        raise BadConfig(f"the nodes of {topology.name!r} share no volume, so there are no {subject} on it")
    place = f"{driver.volume_path(node, shared.name)}/{PLACE}"
    if subject == "locks":
        return {"service": f"{place}/locks", "values": f"{place}/values"}
    return {"directory": f"{place}/{subject}"}


Place = tuple[str, str, str, int]
"""Node, subject, part and number."""


@dataclass(slots=True)
class Programs:
    """The client programs of a run. Each starts when it is first needed, and ends with its node. Safe for threads."""

    driver: Driver
    patience: float
    """Seconds for one operation on a replicated store."""
    ready_within: float
    """Seconds that a start may take on this machine. A workload's program gets two attempts in them."""
    _open: dict[Place, ProgramClient] = field(default_factory=dict)
    _locks: dict[Place, threading.Lock] = field(default_factory=dict)
    _guard: threading.Lock = field(default_factory=threading.Lock)
    _closed: bool = False

    def start(self, subjects: Mapping[str, str], workload: Workload, client_id: ClientId) -> ProgramClient:
        """Return the program that does a workload's operations for this client. `subjects` maps workloads to subjects;
        an empty one is the topology's own client. Raises as `at` does.
        """
        subject, within = subjects[workload.name], max(HELLO, self.ready_within / 2)
        if subject in ("", "locks"):
            return self.at(
                client_id.node, subject, client_id.number, "" if subject else workload.name, within
            )
        return self.at(client_id.node, subject, within=within)

    def at(
        self, node: str, subject: str, number: int = 0, part: str = "", within: float = START
    ) -> ProgramClient:
        """Return the program with this number beside the node, started if necessary. `part`: see `argv`.

        Raises LabError with its last output when it cannot start, and after `close`.
        """
        key = (node, subject, part, number)
        with self._guard:
            lock = self._locks.setdefault(key, threading.Lock())
        with lock:
            found = self._open.get(key)
            if found is None or found.gone:
                if found is not None:
                    found.client.close()
                found = self._opened(key, within)
                with self._guard:
                    self._open[key] = found
                    closed = self._closed
                if closed:  # opened by a client that still works while the run ends
                    found.client.close()
                    raise LabError("the trial has ended")
        return found

    def _opened(self, key: Place, within: float) -> ProgramClient:
        node, subject, part, number = key
        if subject:
            client = self.driver.client(node, argv=argv(self.driver, node, subject, part, self.patience))
        else:
            client = RemoteClient(self.driver.open_client(node, number), node)
        hello = client.greet(f"the client beside {node}", within, optional=True)
        pid, ops = hello.get("pid"), hello.get("ops")
        offers = tuple(str(op) for op in ops) if isinstance(ops, list) else ()
        name = f"{node}/{part or subject}/{number}"
        return ProgramClient(client, pid if isinstance(pid, int) else 0, offers, name)

    def leave(self, node: str) -> None:
        """Close the programs of a node that goes down."""
        self._end(lambda key, program: key[0] == node, 0.5)

    def dismiss(self, *programs: ProgramClient) -> None:
        """End programs that are not needed any more, or drop programs that were killed."""
        self._end(lambda key, program: program in programs)

    def close(self) -> None:
        self._closed = True  # first: a program that opens now ends itself
        self._end(lambda key, program: True)

    def _end(self, chosen: Callable[[Place, ProgramClient], bool], timeout: float = 5.0) -> None:
        with self._guard:
            ended = [self._open.pop(key) for key, one in list(self._open.items()) if chosen(key, one)]
        for program in ended:
            program.client.close(timeout)
