"""The upgrade drill: a cluster goes to the next release, back, and forward for good, under clients of both releases.

The lab runs only the clients, so the same drill serves processes, Compose and Kubernetes, each by its own runbook.
"""

from __future__ import annotations

import json
import shlex
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Protocol

from laila.lab.history.read import read
from laila.lab.report.run_folder import HISTORY
from laila.lab.run.session import Thresholds
from laila.lab.topology import Topology
from laila.promises import topologies
from laila.testing import Lab, System
from laila.version import LEVEL
from tests.compatibility.next_release import NEXT_VERSION
from tests.support.waiting import wait_until

APPLICATION = Path(__file__).with_name("application.py").read_text()
WORKLOADS = ("register:keys=2:pause=0.1:watch=0", "cas:keys=2:pause=0.1", "lock:wait=90:pause=0.2")
_TOPOLOGY = """
name = "applications"
nodes = [{{name = "current", command = ["sleep", "3600"]}}, {{name = "next", command = ["sleep", "3600"]}}]
client = {{argv = ["sh", "{directory}/{{node}}.sh"], where = "here", workloads = ["register", "cas", "lock"]}}
"""


class Deployment(Protocol):
    """Three running nodes of this release, and what their operator does."""

    def python(self, *, is_next: bool) -> Sequence[str]:
        """Return the command that starts Python for an application of either release."""

    def upgrade(self) -> None: ...

    def roll_back(self) -> None: ...

    def finish(self) -> None: ...

    def status(self) -> dict[str, Any]:
        """Return the output of `laila replicas status --json`, whatever its exit code."""


@dataclass(frozen=True)
class _Applications(System):
    def thresholds(self, topology: Topology) -> Thresholds:
        return Thresholds(op_timeout=120.0)  # so that laila's own timeouts decide whether a call fails


def run_drill(deployment: Deployment, directory: Path) -> None:
    """Assert that no call fails, that no lock has two holders, and that the history is linearizable."""

    def require(*, is_next: bool, level: int) -> None:
        status = wait_until(lambda: (status := deployment.status())["ok"] and status, "all replicas to be ok")
        assert {row["version"] == NEXT_VERSION for row in status["replicas"]} == {is_next}, status
        assert (status["level"], status["mixed_versions"]) == (level, False), status

    def operate() -> None:
        deployment.upgrade()
        require(is_next=True, level=LEVEL)
        deployment.roll_back()
        require(is_next=False, level=LEVEL)
        deployment.upgrade()
        require(is_next=True, level=LEVEL)
        deployment.finish()
        require(is_next=True, level=LEVEL + 1)

    deployment.finish()  # a new store begins one level lower
    under_two_clients(operate, deployment.python(is_next=False), deployment.python(is_next=True), directory)


def under_two_clients(
    operate: Callable[[], None], older: Sequence[str], newer: Sequence[str], directory: Path
) -> None:
    """Operate a cluster while applications of two releases use it. `older` and `newer` start their Python."""
    for name, python in (("current", older), ("next", newer)):
        command = [*python, "-c", APPLICATION]
        (directory / f"{name}.sh").write_text(f"exec {shlex.join(command)}\n")
    topology = topologies.from_toml(_TOPOLOGY.format(directory=directory))
    with Lab.start(
        replace(topology, system=_Applications()), driver="process", out=directory / "runs"
    ) as lab:
        result = lab.run(*WORKLOADS, during=operate, settle=1)
    with (result.folder / HISTORY).open() as history:
        operations = [op for ops in read(history).ops.values() for op in ops]
    failed = [f"at {op.start:.1f} s, {op.client} {op.op}: {op.error}" for op in operations if not op.ok]
    assert not failed, json.dumps(failed[:10], indent=1)
    result.check()
    assert {(op.node, op.op) for op in operations} >= {
        (release, op) for release in ("current", "next") for op in ("read", "write", "cas", "acquire")
    }
