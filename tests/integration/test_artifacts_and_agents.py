"""Artifacts and agents in a pool: a task gets one result, a late worker is refused, and no addition is lost.

The workers run on this machine. They have the addresses of the nodes, and only the read-write credential.
"""

import os
import signal
import subprocess
import sys
import time
import uuid
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from pathlib import Path

import pytest

from laila import DistributedAgent, SharedArtifactStore
from laila.errors import LailaError
from laila.testing import Lab, RuleBasedWorkload, at_end, eventually, operation, unique

TIMEOUT = 120


class Worker:
    """An agent and a store, with a name and a cache of their own."""

    def __init__(self, address: str, credential: Path) -> None:
        name = uuid.uuid4().hex
        secret = credential.read_text().strip()
        self.store = SharedArtifactStore(address, credential.with_name(name), timeout=TIMEOUT, secret=secret)
        self.agent = DistributedAgent(name, address, secret=secret).start_heartbeat()

    def close(self) -> None:
        self.agent.close()
        self.store.close()


class Tasks(RuleBasedWorkload):
    """Workers compete for a growing list of tasks. Each attempt adds its id to one artifact, and then publishes it."""

    pause = 0.5
    timeout = TIMEOUT

    def __init__(self, address: str, credential: Path, published: list[tuple[str, str]]) -> None:
        self.connect = partial(Worker, address, credential)
        self.published = published
        self.tasks: list[str] = []
        self.added: list[str] = []

    @operation(task=unique)
    def submit_and_work(self, task: str) -> None:
        self.tasks.append(task)
        try:
            self.work()
        except LailaError as error:
            pytest.fail(f"the documented worker loop would have ended with {error!r}")

    def work(self) -> None:
        agent = self.connection.agent
        for task in filter(agent.claim_task, agent.pending_tasks(self.tasks)):
            attempt = uuid.uuid4().hex
            try:
                with self.connection.store.edit(self.key, create=True) as artifact:
                    artifact.add_text(attempt)
                self.added.append(attempt)
                agent.publish_result(task, {"attempt": attempt})
                self.published.append((task, attempt))
            except LailaError as error:
                agent.release_task(task, error)

    @eventually(within=TIMEOUT)
    def all_tasks_end(self) -> None:
        self.work()
        assert self.connection.agent.pending_tasks(self.tasks) == []

    @at_end
    def each_task_has_one_result_and_no_other_was_acknowledged(self) -> None:
        results = [result for task in self.tasks for result in self.connection.agent.get_results(task)]
        assert [result["task_id"] for result in results] == self.tasks
        assert set(self.published) <= {(result["task_id"], result["result"]["attempt"]) for result in results}

    @at_end
    def no_addition_is_lost_or_repeated(self) -> None:
        texts = self.connection.store.load(self.key).texts
        assert [attempt for attempt in self.added if texts.count(attempt) != 1] == []


@pytest.fixture
def address(lab: Lab) -> str:
    return f"laila://{','.join(node.address(7400) for node in lab.nodes.values())}/cluster"


@pytest.fixture
def credential(lab: Lab, tmp_path: Path) -> Path:
    path = tmp_path / "credential"
    path.touch(0o600)
    path.write_bytes(lab.nodes["node1"].exec("laila", "secret", "credential", "write").stdout)
    return path


def wait_until(condition: Callable[[], bool], what: str) -> None:
    deadline = time.monotonic() + TIMEOUT
    while not condition():
        assert time.monotonic() < deadline, f"timed out waiting for {what}"
        time.sleep(0.2)


def work_through(faults: list[str], lab: Lab, address: str, credential: Path) -> None:
    """Run the workload, and keep each fault until tasks have been finished under it."""
    published: list[tuple[str, str]] = []

    def wait_for_results() -> None:
        on_their_way = len(published) + Tasks.clients
        wait_until(lambda: len(published) > on_their_way, "new results")

    def inject() -> None:
        for fault in faults:
            wait_for_results()
            with lab.fault(fault):
                wait_for_results()

    lab.run(partial(Tasks, address, credential, published), faults="none", during=inject).check()


@pytest.mark.thorough(but=["compose-replicated"])
def test_work_continues_when_the_node_in_use_dies(lab: Lab, address: str, credential: Path) -> None:
    work_through(["kill@node1"], lab, address, credential)  # workers prefer the first node of the address


@pytest.mark.thorough
@pytest.mark.parametrize("kind", ["kill", "pause", "partition"])
def test_work_continues_when_each_node_fails_in_turn(
    lab: Lab, address: str, credential: Path, kind: str
) -> None:
    """The faults follow the workers from node to node, and hit the leader if there is one."""
    faults = [f"{kind}@{node}" for node in lab.nodes]
    if kind == "partition":
        if lab.driver.name == "process":
            pytest.skip("only containers can be cut off from the test")
        faults = [f"partition@{node}/test.{'.'.join(sorted(set(lab.nodes) - {node}))}" for node in lab.nodes]
    work_through(faults, lab, address, credential)


@contextmanager
def late_worker(address: str, credential: Path, name: str) -> Iterator[subprocess.Popen[str]]:
    argv = [sys.executable, Path(__file__).with_name("late_worker.py"), address, name]
    settings = {"LAILA_SECRET_FILE": str(credential), "LAILA_STATE_DIR": str(credential.with_name(name))}
    with subprocess.Popen(
        argv, env=os.environ | settings, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as process:
        try:
            assert process.stdout.readline() == "holding\n"
            yield process
        finally:
            process.kill()


@pytest.mark.thorough(but=["compose-stateless", "seaweedfs"])
def test_killed_and_paused_workers_are_replaced_and_the_late_one_is_refused(
    address: str, credential: Path, s3_address: str | None
) -> None:
    """On S3, those two use the server directly, and their successor reaches it through the nodes."""
    names = [f"{fate}-{uuid.uuid4().hex}" for fate in ("killed", "paused")]
    with ExitStack() as stack:
        killed, paused = (
            stack.enter_context(late_worker(s3_address or address, credential, name)) for name in names
        )
        killed.kill()
        paused.send_signal(signal.SIGSTOP)
        successor = stack.enter_context(closing(Worker(address, credential)))
        for name in names:
            wait_until(partial(successor.agent.claim_task, name), f"the task {name}")
            successor.store.add(name, "successor")

        paused.send_signal(signal.SIGCONT)
        assert paused.communicate("\n", TIMEOUT)[0].splitlines() == ["addition refused", "result refused"]
        for name in names:
            successor.agent.publish_result(name, {"by": "successor"})
            assert [result["result"] for result in successor.agent.get_results(name)] == [{"by": "successor"}]
            assert successor.store.load(name).texts == ["acknowledged", "successor"]
