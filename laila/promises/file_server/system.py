"""A file server and its clients as a system under test: `laila lab check shared-volume --volume nfs`.

The nodes of this topology are machines, not laila nodes. The process driver runs them, and each makes its own
namespaces, so they need root and a kernel that has the file system.
"""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import ClassVar

from laila.errors import BadConfig, LabError
from laila.lab.run.session import SystemSession, Thresholds
from laila.lab.run.steps import Step, StepContext, session_step
from laila.lab.run.system import System
from laila.lab.topology import MAX_NODES, NodeSpec, Topology, VolumeSpec
from laila.promises import SYSTEM_NAME
from laila.promises.file_server import steps
from laila.promises.file_server.session import MACHINE, SERVER, SERVER_KINDS, VOLUME, FileServerSession

_PATH = f"{os.environ.get('PATH', os.defpath)}:/usr/sbin:/sbin"

STEPS = (
    session_step(
        "volume",
        "locks on the volume are exclusive",
        steps.volume_is_safe,
        "`laila volume check` must call the volume SAFE.",
        vital=True,
    ),
    session_step(
        "current",
        "reads see through the clients' caches",
        steps.reads_are_current,
        "A client must see at once that another has created, replaced or removed a file, even if it has just looked.",
    ),
    session_step(
        "late",
        "the server refuses late writes",
        steps.late_writes_are_refused,
        "After a partition the kernel sends a pending rename again. If the lock has had another holder meanwhile, the "
        "server must refuse it, or that holder's acknowledged writes are erased.",
    ),
    session_step(
        "faults",
        "kills, a partition and a restart lose nothing",
        steps.faults_lose_nothing,
        "Every acknowledged addition must be stored exactly once, none that was refused may be, and every client "
        "must be able to write after each fault.",
    ),
)
UNMOUNT = session_step("unmount", "stop the clients", steps.unmount, "A client did not stop.", always=True)


@dataclass(frozen=True)
class FileServerSystem(System):
    """A server of one of the `SERVER_KINDS`, and its clients."""

    name: ClassVar[str] = SYSTEM_NAME
    kind: str

    def for_driver(self, topology: Topology, driver: str) -> Topology:
        """Raise an error unless this machine can run the server and mount it."""
        if driver not in ("auto", "process"):
            raise BadConfig(f"--volume {self.kind} makes its own machines; omit --driver {driver}")
        kind = SERVER_KINDS[self.kind]
        if os.geteuid() != 0:
            raise LabError(f"--volume {self.kind} mounts file systems, which needs root")
        if missing := [name for name in kind.modules if not _has_file_system(name)]:
            raise LabError(
                f"this kernel lacks the file system {missing[0]}; run this on another machine, or in a virtual one"
            )
        if missing := [name for name in kind.programs if shutil.which(name, path=_PATH) is None]:
            raise LabError(f"{missing[0]} is not installed; on Debian, install {kind.packages}")
        return topology

    def thresholds(self, topology: Topology) -> Thresholds:
        return Thresholds(ready_within=180.0, heal_within=240.0, op_timeout=300.0)

    def steps(self, topology: Topology) -> Sequence[Step]:
        return STEPS

    def final_steps(self, topology: Topology) -> Sequence[Step]:
        return (UNMOUNT,)

    def defaults(self, topology: Topology) -> None:
        return None

    def workloads(self, topology: Topology, requested: Sequence[str]) -> dict[str, str]:
        raise BadConfig(
            f"--volume {self.kind} has workloads and faults of its own; omit the options of a trial"
        )

    def session(self, context: StepContext) -> SystemSession:
        return FileServerSession(context, self.kind)


def file_server(clients: int, kind: str) -> Topology:
    """Return a server of this kind and its clients. Raises BadConfig."""
    if not 2 <= clients < MAX_NODES:
        raise BadConfig(f"--nodes must be 2 to {MAX_NODES - 1}, not {clients}")

    def machine(name: str, role: str, *arguments: str) -> NodeSpec:
        return NodeSpec(name, ("bash", str(MACHINE), role, f"{{volume:{VOLUME}}}", kind, *arguments))

    nodes = [machine(f"client{number}", "client", str(number)) for number in range(1, clients + 1)]
    return Topology(
        "shared-volume",
        (machine(SERVER, "server"), *nodes),
        volumes=(VolumeSpec(VOLUME, f"/mnt/{VOLUME}"),),
        system=FileServerSystem(kind),
    )


def _has_file_system(name: str) -> bool:
    """Whether the kernel has a file system, after loading its module if there is one."""
    if modprobe := shutil.which("modprobe", path=_PATH):
        subprocess.run([modprobe, "--quiet", name], check=False, timeout=120)
    return name in Path("/proc/filesystems").read_text().split()
