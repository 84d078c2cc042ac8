"""Nodes on a shared volume, and links to their hands: what tests of volumes in containers stand on."""

from __future__ import annotations

import json
import os
import queue
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any

from laila.common.line_channel import Output
from laila.common.system.volume_verdict import VolumeVerdict
from laila.errors import DeadlineExceeded, PeerLost
from laila.lab import drivers, run_registry
from laila.lab.drivers.base import Driver, NodeState
from laila.lab.process_id import ProcessId
from laila.selfcheck.topologies import shared_volume
from laila.volumecheck import check
from laila.volumecheck.nodes import PROBE, NodeLink, step_error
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
        self._number = 0
        self._channel = driver.open(name, PROBE)
        self._answers: queue.Queue[bytes | None] = queue.Queue()
        self._reader = threading.Thread(target=self._read, name=f"answers of {name}", daemon=True)
        self._reader.start()

    def ask(self, step: dict[str, Any], timeout: float) -> dict[str, Any]:
        self._number += 1
        self._channel.send(json.dumps({"id": self._number, "step": step}).encode())
        deadline = time.monotonic() + timeout
        while True:
            try:
                line = self._answers.get(timeout=max(0.0, deadline - time.monotonic()))
            except queue.Empty:
                raise DeadlineExceeded(f"{self.name} did not answer {step} within {timeout:g} s") from None
            if line is None:
                self._answers.put(None)
                raise PeerLost(f"the agent beside {self.name} is gone: {self._channel.stderr()}")
            answer = json.loads(line)
            if answer["id"] != self._number:
                continue  # the late answer to a step that was given up
            if answer["ok"]:
                return dict(answer["answer"])
            message = answer["error"]
            raise step_error(message["kind"], message["message"], message.get("reason", ""))

    def close(self) -> None:
        self._channel.close()
        self._reader.join(60)

    def _read(self) -> None:
        for line in self._channel.lines():
            self._answers.put(line)
        self._answers.put(None)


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
