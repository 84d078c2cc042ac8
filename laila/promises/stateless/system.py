"""Stateless nodes and their server as a system under test: `laila lab check postgres`, `redis` and `s3`.

The server is a node of the topology, so faults hit it and the links to it. It is a program of this machine, so the
process driver runs all nodes. PostgreSQL has a synchronous standby, and the nodes know both addresses.
"""

from __future__ import annotations

import shutil
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path
from typing import Any, ClassVar, NamedTuple

from laila.errors import BadConfig, LabError
from laila.lab.run.steps import Step
from laila.lab.run.system import System
from laila.lab.topology import MAX_NODES, ClientSpec, FileSpec, NodeSpec, Topology
from laila.promises import SYSTEM_NAME
from laila.promises.nodes import LOCK_TTL, LOCKS_FILE, PORTS, SECRET_FILE
from laila.promises.stateless.steps import POSTGRES_STEPS, READY, SERVER, SILENCE, STANDBY

MACHINE = Path(__file__).with_name("machine.sh")
FAULTS = (
    "kill@node1",
    "pause@node2",
    "isolate@node1",
    f"latency@{SERVER}",
    f"reset@{SERVER}",
    f"kill@{SERVER}",
)
_PASSWORD = FileSpec("password", random="password")


class ServerKind(NamedTuple):
    program: str
    port: int
    packages: str
    """The packages that provide the server's program."""
    client: str
    """The module with which nodes reach the server."""
    write: str
    """Selects the request with which a write to the pool takes effect, as options of a request fault."""
    lock: str = ""
    """Selects the requests on a lock, as options of a request fault, if the server keeps locks."""
    servers: tuple[str, ...] = (SERVER,)

    @property
    def lost_replies(self) -> tuple[str, ...]:
        """The faults that lose the server's replies to one node.

        A repeated write shows only if another node writes in between, for which the latency leaves time.
        """
        link = f"node1/{SERVER}"
        of_writes = f"latency:ms=20@{link}+drop-reply:{self.write}:count=30@{link}:timeout=180"
        of_locks = f"drop-reply:{self.lock}:count=3@{link}:timeout=180"
        return (of_writes, of_locks) if self.lock else (of_writes,)


KINDS = {
    "postgres": ServerKind(
        "postgres",
        5432,
        "postgresql from Debian or conda-forge",
        "psycopg",
        write="match=excluded.digest",
        lock="match=advisory_lock",
        servers=(SERVER, STANDBY),
    ),
    "redis": ServerKind(
        "redis-server",
        6379,
        "redis-server from Debian or conda-forge",
        "redis",
        write="match=HSET*laila/pool",
        lock="match=lock-0",
    ),
    "s3": ServerKind("minio", 9000, "minio-server from conda-forge", "botocore", write="call=PUT*"),
}


@dataclass(frozen=True)
class StatelessSystem(System):
    """Nodes that serve the pool `cluster` from a server of one of the `KINDS`."""

    name: ClassVar[str] = SYSTEM_NAME
    kind: str

    def for_driver(self, topology: Topology, driver: str) -> Topology:
        """Raise an error unless this machine can run the server and reach it."""
        if driver not in ("auto", "process"):
            raise BadConfig(f"{self.kind} runs its server on this machine; omit --driver {driver}")
        kind = KINDS[self.kind]
        if not _find(kind.program):
            raise LabError(f"{kind.program} is not on the PATH; install {kind.packages}")
        if find_spec(kind.client) is None:
            raise LabError(f"the nodes need {kind.client}: pip install 'laila-kit[{self.kind}]'")
        return topology

    def steps(self, topology: Topology) -> Sequence[Step]:
        return READY, SILENCE, *(POSTGRES_STEPS if STANDBY in topology.names else ())

    def workload_options(self, topology: Topology, name: str) -> dict[str, Any]:
        if name == "lock":  # the pool does not check tokens, so a late write could undo a counter's increment
            return {"lease": LOCK_TTL, "counter": False}
        # On a single key, other nodes read and write between the two attempts of a repeated write.
        return {"writes": 0.15, "deletes": 0.3} if name == "cas" else {"keys": 1}


def stateless(kind: str, count: int = 3) -> Topology:
    """Return a server of this kind, and the nodes in front of it. Raises BadConfig."""
    addresses = {name: f"{{address:{name}}}" for name in KINDS[kind].servers}
    if not 2 <= count <= MAX_NODES - len(addresses):
        raise BadConfig(f"--nodes must be 2 to {MAX_NODES - len(addresses)}, not {count}")

    def command(role: str, *arguments: str) -> tuple[str, ...]:
        return "bash", str(MACHINE), role, kind, "{state}", f"{{files}}/{_PASSWORD.name}", *arguments

    def server(name: str) -> NodeSpec:
        others = (address for other, address in addresses.items() if other != name)
        argv = command(name, "{port}", _find(KINDS[kind].program), *others)
        return NodeSpec(name, argv, ports={kind: KINDS[kind].port}, files=(_PASSWORD,), needs_peers=False)

    environment = {
        "LAILA_NAME": "{node}",
        "LAILA_LISTEN": "{host}:{port:peers}",
        "LAILA_STATUS": "{host}:{port:status}",
        "LAILA_SECRET_FILE": f"{{files}}/{SECRET_FILE}",
        "LAILA_POOLS": f"scratch=memory,cluster={kind}:{{state}}/url",
    }
    # Pools refuse conditional writes on MinIO, where one could bring a forgotten entry back.
    workloads: tuple[str, ...] = ("register",) if kind == "s3" else ("register", "cas")
    if KINDS[kind].lock:
        environment[LOCKS_FILE] = "{state}/locks-url"
        workloads += ("lock",)
    nodes = [
        NodeSpec(
            f"node{number}",
            command("node", ",".join(addresses.values()), "{python}"),
            environment,
            PORTS,
            (_PASSWORD, FileSpec(SECRET_FILE, random="main")),
            probe="status",
            needs_peers=False,
        )
        for number in range(1, count + 1)
    ]
    return Topology(
        kind,
        (*nodes, *map(server, addresses)),
        client=ClientSpec(
            (sys.executable, "-m", "laila.cli.main", "lab", "client", "cluster"),
            workloads=workloads,
        ),
        clients_on=tuple(node.name for node in nodes),
        system=StatelessSystem(kind),
        faults=",".join((*KINDS[kind].lost_replies, *FAULTS)),
        failover=False,
    )


def _find(program: str) -> str:
    """Return the path of a program, or ''. Debian keeps those of PostgreSQL outside of the PATH."""
    debian = sorted(Path("/usr/lib/postgresql").glob(f"*/bin/{program}"), reverse=True)
    executable = shutil.which(program) or next(iter(debian), None)
    return str(Path(executable).absolute()) if executable else ""
