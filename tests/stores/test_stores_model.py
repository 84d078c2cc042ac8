"""Stores and agents against a plain model, through restarts, new keys, rotations, forks, clean-up and lost directories.

On servers there are outages too, and failovers that lose the last writes.

Each seed is one random walk. After every step, one of the nodes must read exactly what the model has. A failure shows
the steps that led to it.
"""

from __future__ import annotations

import contextlib
import copy
import itertools
import multiprocessing
import os
import random
import re
import shutil
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from laila import DistributedAgent
from laila.artifacts import Artifact
from laila.connection import retrying_table
from laila.connection.opening import open_pool
from laila.errors import AlreadyPublished, LockLost
from laila.maif import load_maif
from laila.pools import SqlitePool
from laila.system.runtime.clock import Clock
from tests.coordination.storages import POSTGRES, S3
from tests.stores.machines import (
    CombinedSite,
    Site,
    Store,
    artifact_with,
    command,
)
from tests.support.effort import amount
from tests.support.lossy_proxy import LossyProxy

pytestmark = pytest.mark.real

NAMES = ("plan", "notes")
EXPIRY = 3600.0
TIMEOUT = 120.0
DEAD_CHILD = "a dead child"


class SharedClock(Clock):
    """The real time, which a worker needs for its short pauses, and the hours that steps let pass."""

    seconds = 10 * EXPIRY

    def now(self) -> float:
        return super().now() + self.seconds

    def wall(self) -> float:
        return super().wall() + self.seconds


@dataclass
class Model:
    texts: dict[str, list[str]] = field(default_factory=dict)
    results: dict[str, str] = field(default_factory=dict)
    """The agent that has finished each task."""
    finished_at: dict[str, float] = field(default_factory=dict)
    holders: dict[str, str] = field(default_factory=dict)


@dataclass
class Node:
    machine: str
    store: Store
    agent: DistributedAgent


class Walk(contextlib.ExitStack):
    def __init__(self, site: Site, seed: int) -> None:
        super().__init__()
        self.site = site
        self.random = random.Random(seed)  # noqa: S311  repeatable on purpose
        self.model = Model()
        self.clock = SharedClock()
        self.secret = "first"
        self.numbers = itertools.count()
        self.nodes: dict[str, Node] = {}
        self.loaded: dict[str, Artifact] = {}
        self.backup: tuple[Path, Model, str] | None = None
        self.tasks = [self.unique()]

    def run(self, steps: int) -> None:
        self.begin_with_plain_files()
        for agent_id in ("one", "two"):
            self.start(agent_id, agent_id)
        self.check(self.nodes["two"])
        for step in self.choose(steps):
            node = self.random.choice(list(self.nodes.values()))
            name = self.random.choice(NAMES)
            print(step.__name__, node.machine, name)
            with self.site.machine(node.machine, self.secret):
                step(node, name)
            self.check(self.random.choice(list(self.nodes.values())))

    def choose(self, count: int) -> Iterator[Callable[[Node, str], None]]:
        return (self.random.choice(self.steps()) for _ in range(count))

    def steps(self) -> list[Callable[[Node, str], None]]:
        steps = [self.replace, self.edit, self.load, self.put_loaded, self.claim, self.publish] * 2
        steps += [self.remove, self.release, self.publish_unregistered, self.clean_up]
        steps += [self.work, self.clean_up_beside_a_worker]
        steps += [self.restart, self.rotate, self.fork, self.let_time_pass, self.delete_cache]
        if self.site.kind == "replicated":
            return [*steps, self.empty_a_replica]
        return [*steps, self.save_under_lock, self.back_up, self.restore, self.delete_volume]

    def check(self, node: Node) -> None:
        load = getattr(node.store, self.random.choice(["load", "load_cached"]), node.store.load)
        assert {
            name: load(name).texts for name in node.store.names() if name != "agent_states"
        } == self.model.texts
        results = filter(None, map(node.agent.get_result, self.tasks))
        assert {result["task_id"]: result["agent_id"] for result in results} == self.model.results

    def unique(self) -> str:
        return f"number-{next(self.numbers)}"

    def open_agent(self, agent_id: str) -> DistributedAgent:
        return DistributedAgent(agent_id, self.site.jobs, expiry=EXPIRY, max_attempts=100, clock=self.clock)

    def start(self, agent_id: str, machine: str) -> None:
        if (old := self.nodes.get(agent_id)) is not None:
            old.agent.close()
            old.store.close()
            self.end_claims(agent_id)
        with self.site.machine(machine, self.secret):
            node = Node(
                machine, self.enter_context(self.site.open()), self.enter_context(self.open_agent(agent_id))
            )
            node.agent.register()
        self.nodes[agent_id] = node

    def end_claims(self, holder: str) -> None:
        self.model.holders = {task: other for task, other in self.model.holders.items() if other != holder}

    # -- artifacts --

    def begin_with_plain_files(self) -> None:
        """The first of several replicas has missed the last save."""
        if self.random.random() < 0.5:
            return
        with self.site.machine("one"):
            plan = artifact_with("old")
            self.site.save_plainly(plan)
            plan.add_text("new")
            for directory in self.site.directories[-2:]:
                plan.save(directory / "plan.maif")
        self.model.texts["plan"] = plan.texts

    def replace(self, node: Node, name: str) -> None:
        self.model.texts[name] = [self.unique()]
        node.store.save(name, artifact_with(*self.model.texts[name]))

    def edit(self, node: Node, name: str) -> None:
        text = self.unique()
        with node.store.edit(name, create=True) as artifact:
            artifact.add_text(text)
            if self.random.random() < 0.3:
                artifact.save(self.site.root / "local.maif")
        self.model.texts.setdefault(name, []).append(text)

    def save_under_lock(self, node: Node, name: str) -> None:
        with node.store.locked_artifact(name, "w") as path:
            artifact = load_maif(path) if name in self.model.texts else artifact_with()
            artifact.add_text(self.unique())
            artifact.save(path, sign=True)
        self.model.texts[name] = artifact.texts

    def load(self, node: Node, name: str) -> None:
        if name in self.model.texts:
            self.loaded[name] = node.store.load(name)

    def put_loaded(self, node: Node, name: str) -> None:
        if (artifact := self.loaded.pop(name, None)) is None:
            return
        is_current = artifact.texts == self.model.texts.get(name)
        artifact.add_text(self.unique())
        with contextlib.nullcontext() if is_current else pytest.raises(AlreadyPublished):
            node.store.save(name, artifact)
            self.model.texts[name] = artifact.texts

    def remove(self, node: Node, name: str) -> None:
        if self.model.texts.pop(name, None):
            node.store.remove(name)

    # -- tasks --

    def new_task(self) -> str:
        self.tasks.append(self.unique())
        return self.tasks[-1]

    def finish(self, task: str, agent_id: str) -> None:
        self.model.holders.pop(task, None)
        self.model.results[task] = agent_id
        self.model.finished_at[task] = self.clock.seconds

    def some_task(self) -> str:
        if self.random.random() < 0.3:
            self.new_task()
        return self.random.choice(self.tasks[-3:])

    def claim(self, node: Node, name: str) -> None:
        task = self.some_task()
        is_free = task not in self.model.results and task not in self.model.holders
        assert node.agent.claim_task(task) == is_free
        if is_free:
            self.model.holders[task] = node.agent.agent_id

    def release(self, node: Node, name: str) -> None:
        task = self.some_task()
        node.agent.release_task(task)
        if self.model.holders.get(task) == node.agent.agent_id:
            del self.model.holders[task]

    def publish(self, node: Node, name: str) -> None:
        for task, holder in list(self.model.holders.items()):
            with contextlib.nullcontext() if holder == node.agent.agent_id else pytest.raises(LockLost):
                node.agent.publish_result(task, {})
                self.finish(task, holder)

    def publish_unregistered(self, node: Node, name: str) -> None:
        """A job publishes once, and its next run registers with another key."""
        task = self.new_task()
        with self.site.machine(self.unique(), self.secret), self.open_agent("job") as job:
            job.publish_result(task, {})
        with self.site.machine(self.unique(), self.secret), self.open_agent("job") as job:
            job.register()
            job.deregister()
        self.finish(task, "job")

    def run_worker(self, agent: DistributedAgent, tasks: list[str], work: Callable[[], object]) -> list[str]:
        """Return the tasks that a worker has run."""

        def function(task: str) -> dict[str, object]:
            ran.append(task)
            try:
                work()
            except Exception as error:  # the worker would only log it
                pytest.fail(repr(error))
            self.finish(task, agent.agent_id)
            return {}

        ran: list[str] = []
        watchdog = threading.Timer(TIMEOUT, agent.close)
        watchdog.start()
        try:
            summary = agent.run(function, tasks)
        finally:
            watchdog.cancel()
            watchdog.join()
        assert (summary.finished, summary.published) == (len(tasks), len(ran)), summary
        return ran

    def work(self, node: Node, name: str) -> None:
        self.new_task()
        tasks = [task for task in self.tasks if task not in self.model.holders]
        unfinished = [task for task in tasks if task not in self.model.results]
        assert sorted(self.run_worker(node.agent, tasks, lambda: None)) == sorted(unfinished)

    def clean_up(self, node: Node, name: str) -> None:
        assert not set(node.agent.remove_expired_agents()) & set(self.nodes)
        age = self.random.choice([0, EXPIRY, 3 * EXPIRY])
        old = [
            task for task in self.model.results if self.clock.seconds - self.model.finished_at[task] >= age
        ]
        assert sorted(node.agent.remove_tasks("finished", older_than=age)) == sorted(old)
        for task in old:
            del self.model.results[task]

    def clean_up_beside_a_worker(self, node: Node, name: str) -> None:
        """While a worker is busy with one task, another finishes the next, and removes all results that it may."""

        def overtake() -> None:
            for task in tasks:
                if task not in overtaken and other.claim_task(task):
                    overtaken.append(task)
                    other.publish_result(task, {})
                    self.finish(task, other.agent_id)
            self.let_time_pass(node, name)
            for task in other.remove_tasks("finished", older_than=EXPIRY):
                del self.model.results[task]

        other = self.other_than(node).agent
        tasks = [self.new_task(), self.new_task()]
        overtaken: list[str] = []
        assert sorted(self.run_worker(node.agent, tasks, overtake) + overtaken) == sorted(tasks)

    def other_than(self, node: Node) -> Node:
        return next(other for other in self.nodes.values() if other is not node)

    def let_time_pass(self, node: Node, name: str) -> None:
        """Both agents are punctual, but only just."""
        for each in self.nodes.values():
            each.agent.stop_heartbeat()  # its thread waits in real time, and would take these hours for an outage
        for _ in range(3):
            self.clock.seconds += 0.8 * EXPIRY
            for each in self.nodes.values():
                each.agent.heartbeat()
        for task, holder in self.model.holders.items():
            assert node.agent.claim_task(task) == (holder == DEAD_CHILD)
            if holder == DEAD_CHILD:
                self.model.holders[task] = node.agent.agent_id

    # -- ordinary life --

    def restart(self, node: Node, name: str) -> None:
        self.let_time_pass(node, name)  # the model does not know whose child a dead one was
        node.agent.deregister()
        self.start(node.agent.agent_id, self.random.choice([node.machine, self.unique()]))

    def rotate(self, node: Node, name: str) -> None:
        self.let_time_pass(node, name)
        for each in self.nodes.values():
            each.agent.deregister()
        new = self.unique()
        assert self.site.renew(self.secret, new) == 0
        self.secret = new
        for agent_id, each in list(self.nodes.items()):
            self.start(agent_id, each.machine)

    def fork(self, node: Node, name: str) -> None:
        """A child uses its parent's store and agent, and dies with a claim."""
        task = self.unique()

        def work() -> None:
            if name in self.model.texts:
                node.store.add(name, task)
            os._exit(not node.agent.claim_task(task))

        child = multiprocessing.get_context("fork").Process(target=work)
        child.start()
        child.join()
        assert child.exitcode == 0
        self.tasks.append(task)
        self.model.texts.get(name, []).append(task)
        self.model.holders[task] = DEAD_CHILD

    def delete_cache(self, node: Node, name: str) -> None:
        shutil.rmtree(self.site.root / node.machine / "cache", ignore_errors=True)

    def empty_a_replica(self, node: Node, name: str) -> None:
        directory = self.random.choice(self.site.directories)
        shutil.rmtree(directory)
        directory.mkdir()
        with self.site.open() as store:
            assert store.admin.status()["ok"]

    def back_up(self, node: Node, name: str) -> None:
        backup = shutil.copytree(self.site.volume, self.site.root / self.unique())
        self.backup = backup, copy.deepcopy(self.model), self.secret

    def restore(self, node: Node, name: str) -> None:
        if self.backup is None:
            return
        backup, model, secret = self.backup
        shutil.rmtree(self.site.volume)
        shutil.copytree(backup, self.site.volume)
        if secret != self.secret:
            assert self.site.renew(secret, self.secret) == 0
        self.go_on_with(copy.deepcopy(model), node)

    def delete_volume(self, node: Node, name: str) -> None:
        for directory in list(self.site.volume.iterdir()):
            shutil.rmtree(directory)
            directory.mkdir()
        self.go_on_with(Model(), node)

    def go_on_with(self, model: Model, node: Node) -> None:
        """The stores and agents keep running, and give up the work that they had begun."""
        with self.site.machine(self.random.choice([node.machine, self.unique()]), self.secret):
            for directory in (self.site.directories[0], self.site.jobs):
                assert command("backup", "restored", "--store", directory) == 0
        for each in self.nodes.values():
            each.agent.heartbeat()
            for task in self.tasks:
                each.agent.release_task(task)
        self.model = model
        self.loaded.clear()
        model.holders = dict.fromkeys(model.holders, DEAD_CHILD)
        self.let_time_pass(node, "")


class CombinedWalk(Walk):
    """The store and the agents are in one place, and backups are those of `laila backup create`."""

    site: CombinedSite

    def choose(self, count: int) -> Iterator[Callable[[Node, str], None]]:
        """Even a short walk restores a backup that is from an earlier secret."""
        for step in (
            self.fork,
            self.publish_unregistered,
            self.back_up,
            self.rotate,
            self.delete_volume,
            self.restore,
        ):
            yield from super().choose(count // 6 - 1)
            yield step

    def begin_with_plain_files(self) -> None:
        """A pool has none."""

    def back_up(self, node: Node, name: str) -> None:
        file = self.site.root / self.unique()
        assert self.site.back_up(file) == 0
        self.backup = file, copy.deepcopy(self.model), self.secret

    def restore(self, node: Node, name: str) -> None:
        if self.backup is None:
            return
        file, model, secret = self.backup
        for each in self.nodes.values():
            for task in model.results:
                each.agent.release_task(task)
                self.model.holders.pop(task, None)
        with self.site.machine(self.unique(), self.secret):
            assert self.site.restore(file, "--overwrite", "--also-accept", self.site.secret(secret)) == 0
        self.model.texts |= copy.deepcopy(model.texts)
        self.model.results |= model.results
        self.model.finished_at |= model.finished_at
        self.loaded.clear()

    def delete_volume(self, node: Node, name: str) -> None:
        """A mistaken script removes all that it can, after everyone has seen newer versions."""
        self.edit(node, name)
        for each in self.nodes.values():
            self.check(each)
        for other in NAMES:
            self.remove(node, other)
        node.agent.remove_tasks("finished", older_than=0)
        self.model.results.clear()


class ServerSite(CombinedSite):
    """A site whose server is behind a proxy. `pool` reaches its records directly."""

    def __init__(self, root: Path, kind: str) -> None:
        super().__init__(root, kind)
        self.pool = self.enter_context(
            SqlitePool(self.volume) if kind == "nodes" else open_pool(self.address)
        )
        before, port, after = re.split(r"(?<=127\.0\.0\.1:)(\d+)", self.address)
        self.proxy = self.enter_context(LossyProxy(int(port)))
        self.address = self._storage = f"{before}{self.proxy.port}{after}"

    @contextlib.contextmanager
    def writes_that_get_lost(self) -> Iterator[None]:
        """Put all records back after the block, with their versions, as the promotion of a lagging standby does."""
        backend = self.pool.backend
        keys = backend.keys()
        records = {key: record for key, record in zip(keys, backend.read(keys), strict=True) if record}
        yield
        backend.remove(list(set(backend.keys()).difference(records)))
        backend.write(records)


class ServerWalk(CombinedWalk):
    """The server has outages, and fails over to a standby that lacks the last writes."""

    site: ServerSite

    def choose(self, count: int) -> Iterator[Callable[[Node, str], None]]:
        """Even a short walk has each of these faults."""
        faults = [self.fail_over, self.outage, self.start_after_an_outage, self.clean_up_beside_a_worker]
        self.random.shuffle(faults)
        for number, step in enumerate(super().choose(count), 1):
            yield step
            if faults and number % 5 == 0:
                yield faults.pop()

    def steps(self) -> list[Callable[[Node, str], None]]:
        return [*super().steps(), self.fail_over, self.outage, self.start_after_an_outage]

    def hold_new_task(self, node: Node) -> str:
        task = self.new_task()
        assert node.agent.claim_task(task)
        self.model.holders[task] = node.agent.agent_id
        return task

    def fail_over(self, node: Node, name: str) -> None:
        """The standby has a claim, but neither its result nor some writes around that."""
        self.hold_new_task(node)
        stored = copy.deepcopy(self.model)
        others = [self.claim, self.release, self.publish, self.work, lambda each, _: each.agent.heartbeat()]
        tail = [
            (step, self.random.choice(list(self.nodes.values()))) for step in self.random.sample(others, 3)
        ]
        tail.insert(self.random.randrange(4), (self.publish, node))
        with self.site.writes_that_get_lost():
            for step, each in tail:
                print("  lost:", step.__name__, each.machine)
                step(each, name)
        believed = self.model.holders
        self.model = stored
        for each in self.nodes.values():
            each.agent.heartbeat()
        for task, holder in believed.items():
            if holder == DEAD_CHILD:
                continue
            is_stored = stored.holders.get(task) == holder
            with contextlib.nullcontext() if is_stored else pytest.raises(LockLost):
                self.nodes[holder].agent.publish_result(task, {})
                self.finish(task, holder)
            self.nodes[holder].agent.release_task(task)
        # Nobody works on the other stored claims any longer.
        for task, holder in list(stored.holders.items()):
            if holder != DEAD_CHILD:
                successor = self.other_than(self.nodes[holder]).agent
                assert successor.claim_task(task), f"{task} is running, but {holder} has dropped it"
                stored.holders[task] = successor.agent_id

    def outage(self, node: Node, name: str) -> None:
        """The server goes away just before a result is ready, and for longer than any call waits."""

        def lose_server() -> None:
            self.site.proxy.refuse(requests=6)
            self.clock.seconds += 2.4 * EXPIRY

        task = self.new_task()
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(retrying_table, "MAX_OUTAGE", 0.05)  # a request to a node needs some time
            assert self.run_worker(node.agent, [task], lose_server) == [task]
        self.recover(node)

    def start_after_an_outage(self, node: Node, name: str) -> None:
        """A new worker reaches the server before the heartbeats of the others do."""
        held = self.hold_new_task(node)
        free = self.new_task()
        self.site.proxy.refuse(requests=0)
        self.clock.seconds += 2.4 * EXPIRY
        with ThreadPoolExecutor(1) as thread, self.open_agent(self.unique()) as newcomer:
            ran = thread.submit(self.run_worker, newcomer, [held, free], lambda: None)
            node.agent.wait_result(free, TIMEOUT)
            node.agent.heartbeat()
            self.publish(node, name)
            assert ran.result() == [free]
        self.recover(node)

    def recover(self, node: Node) -> None:
        for each in self.nodes.values():
            each.agent.heartbeat()
        self.let_time_pass(node, "")


@pytest.mark.thorough(but=["postgres-0"])
@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("kind", [POSTGRES, S3, "replicas", "nodes", "directory"])
def test_they_agree_with_the_model_in_every_storage(tmp_path: Path, kind: str, seed: int) -> None:
    has_server = kind not in ("replicas", "directory")
    site = (ServerSite if has_server else CombinedSite)(tmp_path, kind)
    with site, (ServerWalk if has_server else CombinedWalk)(site, seed) as walk:
        walk.run(amount(30, 60))


@pytest.mark.parametrize("seed", range(amount(1, 20)))
def test_stores_and_agents_agree_with_the_model(site: Site, seed: int) -> None:
    with Walk(site, seed) as walk:
        walk.run(60)
