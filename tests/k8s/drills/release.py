"""A release of laila's chart in a lab, on which an operator's task runs while an application writes."""

from __future__ import annotations

import json
import os
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from typing import Any

from laila.lab.checkers.operations import Op
from laila.lab.drivers.capabilities import Clients
from laila.lab.drivers.client_connection import RemoteClient
from laila.lab.history.read import read
from laila.lab.report.run_folder import HISTORY
from laila.promises import topologies
from laila.promises.chart import image_values
from laila.system.runtime.concurrency import wait_until
from laila.testing import Lab
from tests.k8s.drills.table import Row
from tests.k8s.drills.writers import CALL_TIMEOUT, KINDS, Writers

IMAGE = os.environ.get("LAILA_TEST_IMAGE", "laila-node:dev")
PREVIOUS_IMAGE = os.environ.get("LAILA_TEST_PREVIOUS_IMAGE", "laila-previous:dev")
REPORTS = Path(__file__).parents[3] / ".build/logs/kubernetes"
TIMEOUT = 400
"""Seconds that one step of a task may take."""


def run(*argv: str | Path, stdin: bytes = b"") -> subprocess.CompletedProcess[bytes]:
    """Run a command that must succeed."""
    done = subprocess.run(argv, input=stdin, capture_output=True, timeout=2 * TIMEOUT)
    assert done.returncode == 0, f"{argv}: {(done.stdout[-2000:] + done.stderr).decode(errors='replace')}"
    return done


class Release:
    """The release `laila` in a lab's namespace. Its drills add their results to `table`."""

    def __init__(self, lab: Lab, table: list[Row]) -> None:
        self.lab, self.table = lab, table
        self.namespace: str = lab.driver.namespace
        self.writers = Writers()
        self.expected: dict[str, int] = {}
        """What the store must contain besides the writes of the current drill."""
        self.sound = True
        """False once a drill may have left the release in another state than it found it."""

    @classmethod
    @contextmanager
    def installed(cls, table: list[Row], image: str = IMAGE, **values: Any) -> Iterator[Release]:
        topology = topologies.load(str(Path(__file__).with_name("chart.toml")))
        deployment = replace(topology.source, set={"image": image_values(image), **values})
        topology = replace(topology, source=deployment, client=replace(topology.client, image=IMAGE))
        with Lab.start(topology, out=REPORTS) as lab:
            yield cls(lab, table)

    # -- drills

    def drill(self, name: str, task: Callable[[], object]) -> None:
        """Run a task under the writers, and assert that no call failed and that no write was lost."""
        row, result = self.measure(name, task), self.lab.runs[-1]
        assert not row.lost, f"{len(row.lost)} lost: {row.lost[:5]}; see {result.folder}"
        assert not row.failed_calls, "\n".join([*row.failed_calls[:10], f"see {result.folder}"])
        result.check()

    def measure(self, name: str, task: Callable[[], object]) -> Row:
        """Run a task under the writers, and count. A task that fails gets its row too."""
        self.writers, self.sound = Writers(), False
        seconds, earlier_runs = 0.0, len(self.lab.runs)

        def during() -> None:
            nonlocal seconds
            self.wait_for_writes(10)
            began = time.monotonic()
            try:
                task()
            finally:
                seconds = time.monotonic() - began
            self.wait_for_writes(10)
            self.sound = True

        try:
            result = self.lab.run(self.writers, clients=len(KINDS), during=during)
        finally:
            if len(self.lab.runs) > earlier_runs:
                self.table.append(self._row(name, seconds))
        assert self.sound, f"the task did not run: {result.error}"
        return self.table[-1]

    def wait_for_writes(self, count: int) -> None:
        """Wait until each writer has had this many more writes acknowledged."""
        writes, before = self.writers.writes, self.writers.writes.copy()
        self.until(
            lambda: all(writes[kind] >= before[kind] + count for kind in KINDS), f"{count} more writes"
        )

    def acknowledged(self) -> dict[str, int]:
        """The last acknowledged value of each key, in all drills so far."""
        return self.expected | self.writers.acknowledged

    def lost(self) -> list[str]:
        """Read every key with a new program, and return those that lack their last acknowledged value."""
        missing = self.acknowledged()
        channel = self.lab.driver.require(Clients).open("laila-0", len(KINDS))
        with closing(RemoteClient(channel, "laila-0")) as program:
            for key, value in list(missing.items()):
                outcome = program.call("read", key=key, timeout=CALL_TIMEOUT)
                if not outcome.ok:  # each further read might take its whole timeout
                    return [f"{key}: {outcome}" for key in missing]
                if (outcome.result["value"] or 0) >= value:
                    del missing[key]
        return list(missing)

    def _row(self, name: str, seconds: float) -> Row:
        with (self.lab.runs[-1].folder / HISTORY).open() as history:
            ops = read(history).ops[Writers.name]
        self.expected = self.acknowledged()
        return Row(
            name,
            writes=sum(op.ok and op.op == "write" for op in ops),
            failed_calls=[f"at {op.start:.1f} s, {op.op} {op.key}: {op.error}" for op in ops if not op.ok],
            lost=self.lost(),
            longest_pause=max(_longest_pause(ops, kind) for kind in KINDS),
            seconds=seconds,
            completed=self.sound,
        )

    # -- an operator's commands

    def kubectl(self, *arguments: str) -> str:
        return run("kubectl", "--namespace", self.namespace, *arguments).stdout.decode()

    def helm(self, *arguments: str) -> None:
        run("helm", "--namespace", self.namespace, *arguments, "--wait", f"--timeout={TIMEOUT}s")

    def upgrade(self, **values: Any) -> None:
        settings = [f"--set-json={name}={json.dumps(value)}" for name, value in values.items()]
        self.helm("upgrade", "laila", self.lab.topology.source.chart, "--reset-then-reuse-values", *settings)

    def laila(self, *arguments: str, stdin: bytes = b"") -> subprocess.CompletedProcess[bytes]:
        """Run a command of laila in the first pod."""
        kubectl = ["kubectl", "--namespace", self.namespace]
        return run(*kubectl, "exec", "--stdin", "laila-0", "--", "laila", *arguments, stdin=stdin)

    def members(self) -> list[str]:
        """The pods that are members of the store."""
        members = json.loads(self.laila("replicas", "members", "--json").stdout)["members"]
        return sorted(member["address"].removeprefix("laila://").partition(".")[0] for member in members)

    def pods(self) -> dict[str, dict[str, Any]]:
        listing = self.kubectl("get", "pods", "--selector=app.kubernetes.io/component=node", "--output=json")
        return {pod["metadata"]["name"]: pod for pod in json.loads(listing)["items"]}

    def wait_for_pods(self, names: list[str]) -> None:
        """Wait until exactly these pods exist, and are up to date and ready."""
        self.kubectl("rollout", "status", "statefulset/laila", f"--timeout={TIMEOUT}s")
        self.until(
            lambda: {name: is_ready(pod) for name, pod in self.pods().items()} == dict.fromkeys(names, True),
            f"the pods {', '.join(names)}",
        )

    @staticmethod
    def until(condition: Callable[[], object], what: str) -> None:
        wait_until(condition, TIMEOUT, interval=1.0, what=what)


def is_terminating(pod: dict[str, Any]) -> bool:
    return "deletionTimestamp" in pod["metadata"]


def container_status(pod: dict[str, Any]) -> dict[str, Any]:
    return pod["status"].get("containerStatuses", [{}])[0]


def is_ready(pod: dict[str, Any]) -> bool:
    return container_status(pod).get("ready", False) and not is_terminating(pod)


def _longest_pause(ops: list[Op], kind: str) -> float:
    ends = sorted(op.end for op in ops if op.ok and op.key.startswith(kind))
    return max((later - earlier for earlier, later in pairwise(ends)), default=0.0)
