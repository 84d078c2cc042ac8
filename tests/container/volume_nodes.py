"""Nodes in containers on a shared volume, and links to their agents."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any

from laila.lab import drivers
from laila.lab.drivers import run_registry
from laila.lab.drivers.base import Driver, NodeState
from laila.lab.drivers.process_id import ProcessId
from laila.locks.volumecheck import check
from laila.locks.volumecheck.nodes import PROBE, NodeLink, step_error
from laila.promises.builtin_topologies import shared_volume
from laila.system.files.volume_verdict import VolumeVerdict
from laila.system.line_channel import JsonLineClient, Output
from tests.support.effort import amount
from tests.support.fault_holder import is_ready
from tests.support.waiting import wait_until

VOLUME = "shared"
START = 90.0
"""Seconds in which a node must be healthy; most of it is for machines that do much else."""


class DriverNode(NodeLink):
    """A node of a run, by the stdio agent that the driver starts beside it."""

    def __init__(self, driver: Driver, name: str) -> None:
        self.name = name
        self.path = driver.files.volume_path(name, VOLUME)
        self._client = JsonLineClient(driver.open(name, PROBE), name)

    def ask(self, step: dict[str, Any], timeout: float) -> dict[str, Any]:
        answer = self._client.exchange({"step": step}, timeout)
        if error := answer.get("error"):
            raise step_error(error["code"], error["message"], error.get("reason", ""))
        return dict(answer["result"])

    def close(self) -> None:
        self._client.close()


class Cluster:
    """A running lab of `shared-volume`."""

    def __init__(self, driver: Driver, kind: str) -> None:
        self.driver, self.kind, self.names = driver, kind, driver.topology.names
        self.path = driver.files.volume_path(self.names[0], VOLUME)

    def start(self, *names: str) -> None:
        """Start them at once, and wait until each is healthy."""
        for name in names:
            self.driver.start(name)
        for name in names:
            wait_until(lambda name=name: self._healthy(name), f"{name} to be healthy", START)

    def _healthy(self, name: str) -> bool:
        state = self.driver.state(name)
        assert state is NodeState.RUNNING, (
            f"{name} is {state.value}; it wrote: {self.driver.logs(name)[-2000:]!r}"
        )
        time.sleep(0.3)  # a network volume takes seconds, and each look costs the engine three requests
        return is_ready(self.driver, name)

    def shell(self, name: str, command: str, timeout: float = 60) -> Output:
        return self.driver.exec(name, ["sh", "-c", command], timeout=timeout)

    def check(self, seconds: float, names: Sequence[str] = ()) -> VolumeVerdict:
        """`laila volume check`, by agents beside these nodes."""
        with ExitStack() as links:
            nodes = [links.enter_context(DriverNode(self.driver, name)) for name in names or self.names]
            return check.run(self.path, nodes, seconds=seconds)


@contextmanager
def cluster(kind: str) -> Iterator[Cluster]:
    """Healthy nodes on a volume of this kind; nothing of them is left afterwards."""
    shape = shared_volume(amount(2, 3), kind=kind)
    controller = ProcessId.of(os.getpid())
    run = run_registry.Run(run_registry.new_run_id(), "docker", shape.to_dict(), "check", controller)
    run.save()
    driver = drivers.make(run, shape)
    try:
        driver.prepare()
        started = Cluster(driver, kind)
        started.start(*started.names)
        yield started
    finally:
        left = driver.remove()
        driver.close()
        run.forget()
    assert left == []
