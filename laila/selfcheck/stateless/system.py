"""Stateless nodes and their server as a system under test: `laila lab check postgres` and `laila lab check s3`.

The server is a node of the topology, so faults hit it and the links to it. It is a program of this machine, so the
process driver runs all nodes.
"""

from __future__ import annotations

import shutil
import sys
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path
from typing import Any, ClassVar, NamedTuple

from laila.errors import BadConfig, LabError
from laila.lab.run.system import Defaults, System
from laila.lab.topology import MAX_NODES, ClientSpec, FileSpec, NodeSpec, Topology
from laila.selfcheck import SYSTEM_NAME
from laila.selfcheck.nodes import PORTS, SECRET_FILE

SERVER = "server"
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
    """What provides the program."""
    client: str
    """The module with which nodes reach the server."""


KINDS = {
    "postgres": ServerKind("postgres", 5432, "postgresql from Debian or conda-forge", "psycopg"),
    "s3": ServerKind("minio", 9000, "minio-server from conda-forge", "boto3"),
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

    def defaults(self, topology: Topology) -> Defaults:
        return Defaults(faults=FAULTS)

    def workload_options(self, topology: Topology, name: str) -> dict[str, Any]:
        return {"writes": 0.15, "deletes": 0.3} if name == "cas" else {}


def stateless(kind: str, count: int = 3) -> Topology:
    """Return a server of this kind, and the nodes in front of it. Raises BadConfig."""
    if not 2 <= count < MAX_NODES:
        raise BadConfig(f"--nodes must be 2 to {MAX_NODES - 1}, not {count}")

    def command(role: str, *arguments: str) -> tuple[str, ...]:
        return "bash", str(MACHINE), role, kind, "{state}", f"{{files}}/{_PASSWORD.name}", *arguments

    server = NodeSpec(
        SERVER,
        command("server", "{port}", _find(KINDS[kind].program)),
        ports={kind: KINDS[kind].port},
        files=(_PASSWORD,),
        needs_peers=False,
    )
    environment = {
        "LAILA_NAME": "{node}",
        "LAILA_LISTEN": "{host}:{port:peers}",
        "LAILA_STATUS": "{host}:{port:status}",
        "LAILA_SECRET_FILE": f"{{files}}/{SECRET_FILE}",
        "LAILA_POOLS": f"cluster={kind}:{{state}}/url",
    }
    nodes = [
        NodeSpec(
            f"node{number}",
            command("node", f"{{address:{SERVER}}}", "{python}"),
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
        (*nodes, server),
        client=ClientSpec(
            (sys.executable, "-m", "laila.cli.main", "lab", "client", "cluster"),
            workloads=("register", "cas"),
        ),
        clients_on=tuple(node.name for node in nodes),
        system=StatelessSystem(kind),
        failover=False,
    )


def _find(program: str) -> str:
    """Return the path of a program, or ''. Debian keeps those of PostgreSQL outside of the PATH."""
    debian = sorted(Path("/usr/lib/postgresql").glob(f"*/bin/{program}"), reverse=True)
    executable = shutil.which(program) or next(iter(debian), None)
    return str(Path(executable).resolve()) if executable else ""
