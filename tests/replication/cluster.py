"""Real members on real files, with a network, clocks and jobs that follow a seed."""

from __future__ import annotations

import contextlib
import itertools
import math
import os
import random
import sys
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

from msgspec.structs import replace

from laila.errors import LailaError, Unreachable
from laila.replication import admin, client, timeouts
from laila.replication.addresses import node_address
from laila.replication.commands import pack
from laila.replication.links import pieces_from_wire, to_wire
from laila.replication.member.host import Reply, outcome_of
from laila.replication.member.member import Member
from laila.replication.member.replica import Replica
from laila.replication.protocol import (
    ANY,
    Deliver,
    Found,
    Pieces,
    Request,
    Totals,
    answer_decoder,
    store_id,
    validated,
)
from laila.replication.raft.core import Raft
from laila.replication.raft.messages import AppendRequest, MemberInfo, Message
from laila.replication.storage import directory, former_members
from laila.system.files import mounts, syncfs
from tests.replication.invariants import Invariants, require
from tests.replication.scheduler import Event, Scheduler, Thread, current_thread
from tests.replication.simulated_disk import PowerLoss, SimulatedDisk

MIN_DELAY = 0.001
EPOCH = 1e9
"""The true Unix time at which a simulation begins."""


class Machine:
    """The `Host` of one member."""

    def __init__(self, cluster: Cluster, name: str) -> None:
        self._cluster = cluster
        self.node = self.place = name
        self.advertised = node_address(name, "store")
        self.randint = cluster.chance.randint
        self.disk = SimulatedDisk(cluster.root / name, cluster.chance)
        self.disk.root.mkdir()
        self.replica: Replica | None = None
        self.paused_until = self.clock_offset = 0.0
        self._flush_due = False
        self._flush_at = math.inf
        self.slowness = 0.0
        """The seconds by which its answers are late."""
        self.jobs: list[Thread] = []
        self._blocked = False
        """Whether the member's own thread waits for a hung disk."""
        self._backlog_until = 0.0
        """When it has read what arrived meanwhile, which a real thread does before its next tick."""

    @property
    def member(self) -> Member | None:
        return self.replica and self.replica.member

    def start(self) -> None:
        if self.replica is None:
            self.replica = Replica(self.disk.root, self)
            self.run(self._open)
            self._later(self._cluster.chance.uniform(0, timeouts.TICK), self._tick)

    def crash(self, *, power: bool) -> None:
        replica, self.replica, self.disk.failure, self._flush_due = self.replica, None, None, False
        self._blocked = False
        while self.jobs:
            self.jobs.pop().kill()
        if replica is not None:
            replica.close(clean=False)
            replica.directory.unlock()
            if power:
                self.disk.lose_power()

    def run(self, work: Event) -> None:
        """Run work of the member, and flush a little later, so that some events share a batch."""
        self._survive(work)
        if self.replica is not None and not self._flush_due:
            self._flush_due = True
            self._later(0.001, self._flush, self._survive)

    def handle(self, request: Request, reply: Reply) -> None:
        """Take a request from the network. A member that has crashed meanwhile gives no answer."""

        def answer(value: Any) -> None:
            if self.replica is not replica or isinstance(sys.exception(), PowerLoss):
                return
            if isinstance(value, Exception):
                self._emit(partial(reply, value))
                return
            if self.member is not None:
                self._cluster.invariants.answered(self.member, request, value)
            if type(value) is Pieces:
                answer = pieces_from_wire(*to_wire(value))
            else:
                answer = answer_decoder(request)(pack(value))
            self._emit(partial(reply, answer))

        if (replica := self.replica) is not None:
            self._later(0, partial(replica.handle, validated(request), answer))

    def await_disk(self, path: str = "") -> None:
        """Make the calling job wait while the disk hangs, or else the member's thread."""
        if job := current_thread():
            while self.disk.hangs or (self.disk.starves_probe and path.endswith("/probe")):
                job.sleep(timeouts.TICK)
        elif self.disk.hangs:
            self._blocked = True

    def _emit(self, send: Event) -> None:
        """The member's thread cannot be suspended. So it runs on after a hung fsync, but nobody hears of that yet."""
        if self._blocked:
            self._later(0, send)
        else:
            send()

    def _open(self) -> None:
        assert self.replica is not None
        with contextlib.suppress(LailaError, OSError):  # a node would refuse to start, and be started again
            if self.replica.directory.lock_file >= 0 or self.replica.directory.lock():
                self.replica.open()

    def _later(self, delay: float, work: Event, run: Callable[[Event], None] | None = None) -> None:
        cluster, replica = self._cluster, self.replica

        def due() -> None:
            if self.replica is replica and cluster.now < self.paused_until:
                cluster.after(self.paused_until - cluster.now + cluster.chance.random() / 100, due)
            elif self.replica is replica and self._blocked and self.disk.hangs:
                cluster.after(timeouts.RETRY, due)
                self._backlog_until = cluster.now + timeouts.RETRY
            elif self.replica is replica:
                self._blocked = False
                (run or self.run)(work)

        if replica is not None:
            cluster.after(delay, due)

    def _survive(self, work: Event) -> None:
        try:
            work()
        except PowerLoss:
            self._cluster.counts["power lost during an fsync"] += 1
            self.crash(power=True)

    def _flush(self) -> None:
        self._flush_due, replica = False, self.replica
        assert replica is not None
        if replica.flush():
            self.run(lambda: None)
        if self._flush_at != replica.flush_at < math.inf:
            self._flush_at = replica.flush_at
            self._later(self._flush_at - self.now(), self._flush_if_due, self._survive)
        if replica.member is not None:
            self._cluster.invariants.check(replica.member)

    def _flush_if_due(self) -> None:
        if self.replica is not None and self.replica.flush_at <= self.now() + 1e-9:
            self._cluster.counts["hedges"] += 1
            self.run(lambda: None)

    def _tick(self) -> None:
        assert self.replica is not None
        self._later(timeouts.TICK, self._tick)
        if self.member is None and self.replica.may_retry():
            self._open()
        self.replica.tick()
        if self.member is not None:
            if self.now() > self._backlog_until + timeouts.TICK:
                self._cluster.invariants.check_slowly(self.member, self, self.disk)
            if self.member.raft.leader is not None and self._cluster.probing:
                self._later(self._cluster.chance.uniform(0, timeouts.TICK), self._probe)

    def _probe(self) -> None:
        """Read at a member that takes itself for the leader."""
        revision, asked_at = self._cluster.invariants.revision, self.now()

        def answered(answer: Any) -> None:
            if self.member is not None and not isinstance(answer, Exception):
                alone = sum(one.voter for one in self.member.raft.log.membership) == 1
                require(
                    alone or self.now() - asked_at > 2 * MIN_DELAY, "a read was answered without a round trip"
                )
                require(answer[0] >= revision, "a leader has answered a read from the past")

        self.handle(Totals(ANY), answered)

    # -- the member's host --

    def send(self, address: str, request: Request, done: Reply) -> None:
        replica = self.replica
        if self.member is not None and type(request) is Deliver:
            self._cluster.invariants.check_leader(self.member)

        def answered(answer: Any) -> None:
            if self.replica is replica:
                self._later(0, partial(done, answer))

        self._emit(partial(self._cluster.exchange, self, self._cluster.machines[address], request, answered))

    def spawn(self, job: Callable[[], Any], done: Reply) -> None:
        """A job is suspended before it begins, at each fsync, and before it reports."""

        def run() -> None:
            thread.sleep(self._cluster.disk_delay())
            self.await_disk()
            outcome = outcome_of(job)
            self.jobs.remove(thread)
            self._later(self._cluster.disk_delay(), partial(done, outcome))

        if self.replica is not None:
            thread = Thread(run, partial(self._later, run=self._survive))
            self.jobs.append(thread)

    def problem(self, address: str) -> str:
        return ""

    def redial(self, address: str) -> None: ...

    def survey(self) -> tuple[str, list[str]]:
        return "", []

    def now(self) -> float:
        return self._cluster.now

    def wall(self) -> float:
        return EPOCH + self._cluster.now + self.clock_offset


class Cluster(Scheduler):
    """A store of `size` members, and `spare` blank machines. Nothing goes wrong until a test or a fault does it.

    Attributes:
        machines: By address.
        loss: The share of the messages that are lost, and of those that are repeated.
        lateness: The share of the messages that take up to 1.5 s.
        max_delay: The seconds that the other messages take at most.
        cut: The pairs of nodes between which no message passes.
        probing: Whether every leader is asked for a read at each tick.
    """

    def __init__(self, chance: random.Random, root: Path, size: int = 3, spare: int = 0) -> None:
        super().__init__()
        self.chance, self.root, self._size = chance, root, size
        self.loss = self.lateness = 0.0
        self.max_delay = 0.02
        self.invariants, self.counts = Invariants(lambda: self.now), Counter[str]()
        self.cut: set[tuple[str, str]] = set()
        self.probing = False
        self.threads: list[Thread] = []
        self.former_members: dict[Path, list[str]] = {}
        self._by_name = {name: Machine(self, name) for name in "abcdef"[: size + spare]}
        self.machines = {machine.advertised: machine for machine in self._by_name.values()}

    @contextlib.contextmanager
    def running(self) -> Iterator[Cluster]:
        """Create the store. Within the block, the engine's ids, disks and sleeps are the simulation's."""
        with contextlib.ExitStack() as stack:
            for target, values in self._patches():
                stack.enter_context(mock.patch.multiple(target, **values))
            stack.callback(self._stop)
            for machine in self.machines.values():
                machine.start()
            founders = list(self.machines.values())[: self._size]
            members = tuple(MemberInfo(one.member.raft.id, one.advertised) for one in founders if one.member)
            self.ask(founders[0], Found(ANY, store_id(one.id for one in members), 0, members, 1000))
            self.until(self.is_whole, "the store was not created")
            yield self

    def _patches(self) -> list[tuple[Any, dict[str, Any]]]:
        def machine_of(descriptor: int) -> tuple[Machine, str]:
            path = os.readlink(f"/proc/self/fd/{descriptor}")  # noqa: PTH115  # faster
            return self._by_name[path.removeprefix(f"{self.root}/")[0]], path

        def sync(descriptor: int) -> None:
            if job := current_thread():
                job.sleep(self.disk_delay())
            machine, path = machine_of(descriptor)
            machine.await_disk(path)
            machine.disk.sync(descriptor, path)

        def urandom(size: int, real: Callable[[int], bytes] = os.urandom) -> bytes:
            """A thread that an earlier test has left running must not change what follows from the seed."""
            return self.chance.randbytes(size) if threading.get_ident() == own_thread else real(size)

        def step(raft: Raft, sender: str, message: Message, real: Callable[..., None] = Raft.step) -> None:
            if isinstance(message, AppendRequest) and self.chance.random() < self.loss:
                # As when a member still lacks the value of an entry.
                message = replace(
                    message, entries=message.entries[: self.chance.randint(0, len(message.entries))]
                )
            commit, vote = raft.log.commit, raft._vote
            real(raft, sender, message)
            self.invariants.stepped(raft, message, commit, vote)

        def remember_members(root: Path, advertised: str, addresses: list[str]) -> None:
            records[root] = addresses

        own_thread = threading.get_ident()
        mount, records = mounts.mount_of(self.root), self.former_members
        clock = SimpleNamespace(
            monotonic=lambda: self.now,
            time=lambda: EPOCH + self.now,
            time_ns=lambda: int((EPOCH + self.now) * 1e9),
            sleep=lambda seconds: current_thread().sleep(seconds),
        )
        return [
            (os, {"fsync": sync, "fdatasync": sync, "urandom": urandom}),
            (os, {"fstatvfs": lambda descriptor: machine_of(descriptor)[0].disk.usage()}),
            (random, {"_urandom": urandom}),
            (
                mounts,
                {"mount_of": lambda _: mount, "remember": lambda _: None, "require_mounted": lambda _: None},
            ),
            (
                former_members,
                {
                    "read": lambda root, _: records.get(root, []),
                    "write": remember_members,
                },
            ),
            (directory, {"RESERVE_FILE": 1}),
            (Raft, {"step": step}),
            (syncfs, {"is_faster": lambda _: False}),
            (client, {"time": clock}),
            (admin, {"time": clock, "in_parallel": lambda call, items: {item: call(item) for item in items}}),
        ]

    def _stop(self) -> None:
        for thread in self.threads:
            thread.kill()
        for machine in self.machines.values():
            machine.crash(power=False)
            machine.disk.close()

    # -- the network --

    def delay(self) -> float:
        return self.chance.uniform(MIN_DELAY, 1.5 if self.chance.random() < self.lateness else self.max_delay)

    def disk_delay(self) -> float:
        return self.chance.uniform(0, 0.3 if self.chance.random() < self.lateness else 0.005)

    def delivers(self, source: Machine | None, target: Machine | None) -> bool:
        if source is not None and target is not None and (source.node, target.node) in self.cut:
            return False
        return self.chance.random() >= self.loss

    def exchange(self, source: Machine | None, target: Machine, request: Request, done: Reply) -> None:
        """Deliver a request zero, one or two times. `done` gets the first answer, or an error after a while."""
        waiting, replica, sent_at = [done], target.replica, self.now

        def finish(answer: Any) -> None:
            if waiting:
                waiting.pop()(answer)

        def answer(value: Any) -> None:
            if self.delivers(target, source):
                self.after(self.delay() + target.slowness, partial(finish, value))
            else:
                self.after(patience, partial(finish, Unreachable("the answer was lost")))

        def check_link(arrives: bool) -> None:
            """Like a real link, which fails a request only if the other side is silent."""
            alive = replica is not None and target.replica is replica and self.now >= target.paused_until
            if (
                source is None and target.disk.hangs
            ):  # a client waits until another member leads, or it times out
                alive = alive and self.leader() in (target, None) and self.now < sent_at + timeouts.LONG_POLL
            if waiting and arrives and alive and type(request) is not Deliver:
                self.after(patience, partial(check_link, arrives))
            else:
                finish(Unreachable("no answer"))

        patience = self.chance.uniform(0.2, 2.0 if self.lateness else 0.5)
        copies = sum(self.delivers(source, target) for _ in range(1 + (self.chance.random() < self.loss)))
        for _ in range(copies):
            self.after(self.delay(), partial(target.handle, request, answer))
        self.after(patience, partial(check_link, copies > 0))

    def ask(self, machine: Machine, request: Request) -> Any:
        """Return the answer to a request, or its error."""
        answers: list[Any] = []
        machine.handle(request, answers.append)
        self.until(lambda: answers, f"{request} was not answered")
        return answers[0]

    # -- programs --

    def start_program(self, program: Event) -> Thread:
        self.threads.append(Thread(program, self.after))
        return self.threads[-1]

    def run_program(
        self, program: Callable[[], Any], failure: str = "a program hangs", seconds: float = 120
    ) -> Any:
        """Return what a function returns, or raise what it raises. It may use a `Client`."""
        results: list[Any] = []
        self.start_program(lambda: results.append(outcome_of(program)))
        self.until(lambda: results, failure, seconds)
        if isinstance(results[0], Exception):
            raise results[0]
        return results[0]

    # -- the state --

    def leader(self) -> Machine | None:
        leaders = [
            (one.member.directory.identity.epoch, one.member.raft.term, address)
            for address, one in self.machines.items()
            if one.member and one.member.raft.leader
        ]
        return self.machines[max(leaders)[-1]] if leaders else None

    def voters(self) -> list[Machine]:
        """Return the machines of the leader's voters that run with their data."""
        head = (machine := self.leader()) and machine.member
        listed = ((one, self.machines[one.address]) for one in (head.raft.log.membership if head else ()))
        return [
            machine
            for one, machine in listed
            if one.voter and machine.member and machine.member.raft.id == one.id
        ]

    def members(self) -> list[Member]:
        return [machine.member for machine in self.voters() if machine.member]

    def is_whole(self) -> bool:
        """Whether all members run with their data, as voters of one membership."""
        members = self.members()
        memberships = {member.raft.log.membership for member in members}
        return len(memberships) == 1 and len(members) == len(members[0].raft.log.membership)

    def has_converged(self) -> bool:
        ends = {(one.raft.log.last, one.machine.table.header.applied.position) for one in self.members()}
        return self.is_whole() and len(set(itertools.chain(*ends))) == 1
