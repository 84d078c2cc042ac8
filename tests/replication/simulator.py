"""A deterministic simulator: real members on real files, with a network, clocks and faults that come from a seed.

Messages are lost, late, repeated and reordered. Machines crash, lose power during an fsync, and lose or damage their
disks. Members are added and removed, and short logs force snapshots. `invariants.py` is checked after every step. At
the end all faults heal; the store must then make progress, its members must agree, and its history be linearizable.

    python -m tests.replication.simulator FIRST LAST      run these seeds, and print those that fail
"""

from __future__ import annotations

import contextlib
import hashlib
import heapq
import itertools
import logging
import math
import os
import random
import shutil
import sys
import tempfile
from collections import Counter
from collections.abc import Callable, Generator, Iterator
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

from laila.common.system import mounts, syncfs
from laila.errors import LailaError, NotLeader, Unreachable
from laila.lab.checkers import swaps
from laila.lab.checkers.operations import OK, UNKNOWN, Op
from laila.lab.checkers.verdict import Verdict
from laila.replication import timeouts
from laila.replication.commands import Operation, Result, Row, Status, pack, unpack
from laila.replication.member import housekeeping, state_machine
from laila.replication.member.host import Reply, Request
from laila.replication.member.member import Member
from laila.replication.member.replica import Replica
from laila.replication.member.requests import store_id
from laila.replication.raft import leader
from laila.replication.raft.core import Raft
from laila.replication.raft.messages import AppendRequest, MemberInfo, Message
from laila.replication.storage import wal
from laila.replication.storage.table import TableDamaged
from tests.replication.invariants import Invariants, Violation, require
from tests.replication.simulated_disk import PowerLoss, SimulatedDisk

MIN_DELAY = 0.001
KEYS = (b"eplain", b"/published.maif")
TWIN = b"etwin"
"""Written in the same transaction as the first key, so that a read sees both or neither."""
Steps = Generator[tuple["Machine", Request], Any, None]


class Machine:
    """The `Host` of one member."""

    def __init__(self, simulation: Simulation, name: str) -> None:
        self._simulation = simulation
        self.node = self.advertised = self.place = name
        self.randint = simulation.chance.randint
        self.disk = SimulatedDisk(simulation.root / name, simulation.chance)
        self.disk.root.mkdir()
        self.replica: Replica | None = None
        self.paused_until = self.clock_offset = 0.0
        self._flush_due = False

    @property
    def member(self) -> Member | None:
        return self.replica and self.replica.member

    def start(self) -> None:
        if self.replica is None:
            self.replica = replica = Replica(self.disk.root, self)
            self.run(lambda: replica.directory.lock() and replica.open())
            self._later(self._simulation.chance.uniform(0, timeouts.TICK), self._tick)

    def crash(self, *, power: bool) -> None:
        replica, self.replica, self.disk.failure, self._flush_due = self.replica, None, None, False
        if replica is not None:
            replica.close(clean=False)
            replica.directory.unlock()
            if power:
                self.disk.lose_power()

    def run(self, work: Callable[[], object]) -> None:
        """Run work of the member, and flush a little later, so that some events share a batch."""
        self._survive(work)
        if self.replica is not None and not self._flush_due:
            self._flush_due = True
            self._later(0.001, self._flush, self._survive)

    def handle(self, request: Request, reply: Reply) -> None:
        """Take a request from the network. A member that has crashed meanwhile gives no answer."""

        def answer(value: Any) -> None:
            if self.replica is replica and not isinstance(sys.exception(), PowerLoss):
                if request[0] == "messages" and self.member and not isinstance(value, Exception):
                    self._simulation.invariants.answered(self.member, request, value)
                reply(value if isinstance(value, Exception) else unpack(pack(value)))

        if (replica := self.replica) is not None:
            self._later(0, partial(replica.handle, unpack(pack(request)), answer))

    def _later(
        self, delay: float, work: Callable[[], object], run: Callable[[Any], None] | None = None
    ) -> None:
        simulation, replica = self._simulation, self.replica

        def due() -> None:
            if self.replica is replica and simulation.now < self.paused_until:
                simulation.after(self.paused_until - simulation.now + simulation.chance.random() / 100, due)
            elif self.replica is replica:
                (run or self.run)(work)

        if replica is not None:
            simulation.after(delay, due)

    def _survive(self, work: Callable[[], object]) -> None:
        try:
            work()
        except PowerLoss:
            self._simulation.counts["power lost during an fsync"] += 1
            self.crash(power=True)

    def _flush(self) -> None:
        self._flush_due, replica = False, self.replica
        assert replica is not None
        if replica.flush():
            self.run(lambda: None)
        if replica.member is not None:
            self._simulation.invariants.check(replica.member)

    def _tick(self) -> None:
        assert self.replica is not None
        self._later(timeouts.TICK, self._tick)
        if self.replica.may_retry():
            self.replica.open()
        self.replica.tick()
        if self.member is not None and self.member.raft.leader is not None:
            self._later(self._simulation.chance.uniform(0, timeouts.TICK), self._probe)

    def _probe(self) -> None:
        """Read at a member that takes itself for the leader."""
        revision, asked_at = self._simulation.invariants.revision, self.now()

        def answered(answer: Any) -> None:
            if self.member is not None and not isinstance(answer, Exception):
                alone = sum(one.voter for one in self.member.raft.log.membership) == 1
                require(
                    alone or self.now() - asked_at > 2 * MIN_DELAY, "a read was answered without a round trip"
                )
                require(answer[0] >= revision, "a leader has answered a read from the past")

        self.handle(("totals", ""), answered)

    # -- the member's host --

    def send(self, address: str, request: Request, done: Reply) -> None:
        replica = self.replica
        if self.member is not None:
            self._simulation.invariants.check_leader(self.member)

        def answered(answer: Any) -> None:
            if self.replica is replica:
                self._later(0, partial(done, answer))

        self._simulation.exchange(self, self._simulation.machines[address], request, answered)

    def call(self, address: str, request: Request) -> Any:
        """A job runs at one instant, and so do its requests."""
        simulation = self._simulation
        other, answers = simulation.machines[address], list[Any]()
        if (
            other.replica is None
            or simulation.now < other.paused_until
            or not simulation.delivers(self, other)
        ):
            raise Unreachable(f"{address} does not answer")
        simulation.counts["snapshots"] += request[0] == "open_snapshot"
        simulation.immediate = other
        try:
            other.run(partial(other.replica.handle, unpack(pack(request)), answers.append))
            if other.replica is not None:
                other.run(other.replica.flush)
        finally:
            simulation.immediate = None
        if not answers or other.replica is None:
            raise Unreachable(f"{address} does not answer")
        if isinstance(answers[0], Exception):
            raise answers[0]
        return unpack(pack(answers[0]))

    def spawn(self, job: Callable[[], Any], done: Reply) -> None:
        def outcome() -> Any:
            try:
                return job()
            except (LailaError, OSError, TableDamaged) as error:
                return error

        if self._simulation.immediate is self:
            done(outcome())
        else:
            delay = self._simulation.delay
            self._later(delay(), lambda: self._later(delay(), partial(done, outcome())))

    def problem(self, address: str) -> str:
        return ""

    def redial(self, address: str) -> None: ...

    def now(self) -> float:
        return self._simulation.now

    def wall(self) -> float:
        return 1e9 + self._simulation.now + self.clock_offset


class Simulation:
    """One run. It is calm until `run` begins its faults, so that tests can also script their own."""

    def __init__(self, seed: int, root: Path, size: int = 0) -> None:
        self.chance, self.root = random.Random(seed), root  # noqa: S311  # it must repeat
        self.now, self.loss, self.lateness = 0.0, 0.0, 0.0
        self.invariants, self.counts, self.history = Invariants(), Counter[str](), list[Op]()
        self.cut: set[tuple[str, str]] = set()
        self.immediate: Machine | None = None
        self._events: list[tuple[float, int, Callable[[], object]]] = []
        self._order = itertools.count()
        self._values: dict[bytes, int] = {}
        self._size = size or self.chance.choice((3, 3, 3, 5))
        self.machines = {name: Machine(self, name) for name in "abcdef"[: self._size + (not size)]}
        self._clients_stop = math.inf
        self._reckless = not size and self.chance.random() < 0.1
        """Whether a majority may lose its disks. The store may then stop, but must stay safe."""

    @contextlib.contextmanager
    def running(self) -> Iterator[Simulation]:
        """Create the store, with seeded ids and with limits small enough to be reached."""

        def sync(descriptor: int) -> None:
            path = os.readlink(f"/proc/self/fd/{descriptor}")  # noqa: PTH115  # faster
            self.machines[path.removeprefix(f"{self.root}/")[0]].disk.sync(descriptor, path)

        def step(raft: Raft, sender: str, message: Message, real: Callable[..., None] = Raft.step) -> None:
            if isinstance(message, AppendRequest) and self.chance.random() < self.loss:
                # As when a member still lacks the value of an entry.
                message = message._replace(
                    entries=message.entries[: self.chance.randint(0, len(message.entries))]
                )
            commit, vote = raft.log.commit, raft._vote
            real(raft, sender, message)
            self.invariants.stepped(raft, message, commit, vote)

        choice, mount = self.chance.choice, mounts.mount_of(self.root)
        patches: list[tuple[Any, dict[str, Any]]] = [
            (os, {"fsync": sync, "fdatasync": sync, "urandom": self.chance.randbytes}),
            (random, {"_urandom": self.chance.randbytes}),
            (
                mounts,
                {"mount_of": lambda _: mount, "remember": lambda _: None, "require_mounted": lambda _: None},
            ),
            (wal, {"_PADDING": bytes(choice((0, 300)))}),
            (Raft, {"step": step}),
            (syncfs, {"is_faster": lambda _: False}),
            (leader, {"MAX_APPEND_BYTES": choice((1, 1, 300, 1 << 20))}),
            (
                housekeeping,
                {"LOG_BYTES": choice((0, 2000, 1 << 20)), "MAX_LOG_BYTES": choice((3000, 1 << 20))},
            ),
            (state_machine, {"MAX_SESSIONS": choice((2, 100, 100)), "_STEP": choice((1, 500))}),
            (timeouts, {"CHECKPOINT": choice((0.3, 2.0))}),
        ]
        with contextlib.ExitStack() as stack:
            for module, values in patches:
                stack.enter_context(mock.patch.multiple(module, **values))
            stack.callback(lambda: [machine.crash(power=False) for machine in self.machines.values()])
            for machine in self.machines.values():
                machine.start()
            founders = list(self.machines.values())[: self._size]
            members = [MemberInfo(one.member.raft.id, one.node) for one in founders if one.member]
            founders[0].handle(
                ("found", "", store_id(one.id for one in members), 0, members, 1000), lambda _: None
            )
            self.until(self.is_whole, "the store was not created")
            yield self

    def run(self, seconds: float) -> None:
        """Run clients under faults, heal, and judge. Raises Violation."""
        self.loss, self.lateness = self.chance.choice((0, 0.02, 0.15)), self.chance.choice((0, 0.02, 0.2))
        self._clients_stop = end = self.now + seconds
        for number in range(3):
            self._drive(self._client(f"client-{number}"))
        while self.now < end:
            self.pass_time(self.chance.expovariate(3))
            self._inject_fault()
        self.heal()
        if not self._reckless:
            self._clients_stop = self.now
            self._drive(self._client("last"))
            self.until(
                lambda: sum(op.client == "last" and op.ok for op in self.history) == len(KEYS), "no progress"
            )
            self.until(self.has_converged, "the members did not converge")
            for member in self.members():
                self._require_files(member)
        for judgement in swaps.judge_all(self.history):
            require(judgement.verdict is not Verdict.ILLEGAL, f"the history is not linearizable: {judgement}")

    # -- time and the network --

    def after(self, delay: float, event: Callable[[], object]) -> None:
        heapq.heappush(self._events, (self.now + delay, next(self._order), event))

    def pass_time(self, seconds: float) -> None:
        end = self.now + seconds
        while self._events and self._events[0][0] <= end:
            self.now, _, event = heapq.heappop(self._events)
            event()
        self.now = end

    def until(self, condition: Callable[[], object], failure: str) -> None:
        deadline = self.now + 60
        while not condition():
            require(self.now < deadline, failure)
            self.pass_time(timeouts.TICK / 2)

    def delay(self) -> float:
        return (
            self.chance.uniform(MIN_DELAY, 1.5)
            if self.chance.random() < self.lateness
            else self.chance.uniform(MIN_DELAY, 0.02)
        )

    def delivers(self, source: Machine | None, target: Machine | None) -> bool:
        if source is not None and target is not None and (source.node, target.node) in self.cut:
            return False
        return self.chance.random() >= self.loss

    def exchange(self, source: Machine | None, target: Machine, request: Request, done: Reply) -> None:
        """Deliver a request zero, one or two times. `done` gets the first answer, or an error after a while."""
        waiting = [done]

        def finish(answer: Any) -> None:
            if waiting:
                waiting.pop()(answer)

        def answer(value: Any) -> None:
            if self.delivers(target, source):
                self.after(self.delay(), partial(finish, value))

        for _ in range(1 + (self.chance.random() < self.loss)):
            if self.delivers(source, target):
                self.after(self.delay(), partial(target.handle, request, answer))
        patience = self.chance.uniform(0.2, 2.0 if self.lateness else 0.5)
        self.after(patience, partial(finish, Unreachable("no answer")))

    def ask(self, machine: Machine, *request: Any) -> Any:
        """Return the answer to a request, or its error."""
        answers: list[Any] = []
        machine.handle((request[0], "", *request[1:]), answers.append)
        self.until(lambda: answers, f"{request[0]} was not answered")
        return answers[0]

    # -- the state --

    def leader(self) -> Machine | None:
        leaders = [
            (one.member.raft.term, name)
            for name, one in self.machines.items()
            if one.member and one.member.raft.leader
        ]
        return self.machines[max(leaders)[1]] if leaders else None

    def members(self) -> list[Member]:
        """Return the running members of the leader's membership."""
        head = (machine := self.leader()) and machine.member
        membership = head.raft.log.membership if head else ()
        running = ((one, self.machines[one.address].member) for one in membership)
        return [member for one, member in running if member and member.raft.id == one.id and one.voter]

    def is_whole(self) -> bool:
        """Whether all members run with their data, as voters of one membership."""
        members = self.members()
        memberships = {member.raft.log.membership for member in members}
        return len(memberships) == 1 and len(members) == len(members[0].raft.log.membership)

    def has_converged(self) -> bool:
        ends = {(one.raft.log.last, one.machine.table.header.applied.position) for one in self.members()}
        return self.is_whole() and len(set(itertools.chain(*ends))) == 1

    def _require_files(self, member: Member) -> None:
        for row in filter(None, map(member.machine.table.get, (*KEYS, TWIN))):
            value = row.value or member.directory.values.path(row.digest).read_bytes()
            require(hashlib.sha256(value).digest() == row.digest, "a value is damaged")
            if row.key.startswith(b"/"):
                path = member.directory.files.path(row.key)
                require(
                    path.exists() and path.read_bytes() == value,
                    "a published file is not the current version",
                )

    # -- faults --

    def heal(self) -> None:
        self.loss = self.lateness = 0.0
        self.cut.clear()
        for machine in self.machines.values():
            machine.paused_until, machine.disk.failure = 0.0, None
            machine.start()

    def _inject_fault(self) -> None:
        chance, machines = self.chance, list(self.machines.values())
        victim = (chance.random() < 0.6 and self.leader()) or chance.choice(machines)
        faults = {
            "heal": 4,
            "crash": 3,
            "power": 2,
            "fsync": 3,
            "isolate": 3,
            "cut": 1,
            "pause": 1,
            "election": 3,
        }
        faults |= {"blackout": 1, "disk": 2, "members": 3, "hand over": 1, "clock": 1, "snapshot": 3}
        (fault,) = chance.choices(list(faults), list(faults.values()))
        if fault == "heal":
            self.cut.clear()
            for machine in machines:
                machine.start()
        elif fault in ("crash", "power", "blackout"):
            for machine in machines if fault == "blackout" else [victim]:
                machine.crash(power=fault != "crash")
                self.after(chance.choice((0.01, 0.3, 2.0)), machine.start)
        elif fault == "fsync":
            victim.disk.fail_soon(power=chance.random() < 0.8)
            self.after(1.0, victim.start)
        elif fault in ("isolate", "cut"):
            pairs = [pair for one in machines for pair in ((victim.node, one.node), (one.node, victim.node))]
            self.cut = set(pairs if fault == "isolate" else chance.sample(pairs, len(machines)))
        elif fault == "pause":
            victim.paused_until = self.now + chance.uniform(0.2, 3.0)
        elif fault == "hand over":
            victim.handle(("hand_over", ""), lambda _: None)
        elif fault == "snapshot":  # as when a request for one arrives late
            for machine in machines:
                if machine.member is not None and machine.member.raft.leader is None:
                    machine.member.raft.needs_snapshot = True
        elif fault == "clock":
            victim.clock_offset = chance.uniform(-3600, 3600)
        elif fault == "disk" and (self._reckless or (self.is_whole() and len(self.members()) >= 3)):
            self._break_disk(victim)
        elif fault == "members":
            self._change_members()
        if fault in ("election", "isolate", "crash", "pause"):  # as when links end
            for machine in machines:
                if machine.member is not None and chance.random() < 0.8:
                    machine.run(machine.member.raft.leader_lost)
        self.counts[fault] += 1

    def _break_disk(self, machine: Machine) -> None:
        if machine.member is None:
            return
        machine.crash(power=False)
        metadata = machine.disk.root / ".laila"
        segment = self.chance.choice(sorted(metadata.glob("log/0*"))[-2:])
        data = bytearray(segment.read_bytes())
        kind = self.chance.choice(("lost disk", "flipped bit", "truncated log", "lost table"))
        if kind == "lost disk":
            shutil.rmtree(machine.disk.root)
            machine.disk.root.mkdir()
        elif kind == "lost table":
            (metadata / "table").unlink()
        elif kind == "flipped bit":
            data[self.chance.randrange(len(data))] ^= 1
            segment.write_bytes(data)
        else:
            segment.write_bytes(data[: self.chance.randrange(len(data))])
        self.counts[kind] += 1
        machine.start()

    def _change_members(self) -> None:
        machine = self.leader()
        if machine is None or machine.member is None:
            return
        log = machine.member.raft.log
        members = list(log.membership)
        outside = [
            one
            for one in self.machines.values()
            if one.member and all(one.node != m.address for m in members)
        ]
        if outside and self.chance.random() < 0.6:
            assert outside[0].member is not None
            members.append(MemberInfo(outside[0].member.raft.id, outside[0].node, voter=False))
        elif self._reckless or (self.is_whole() and len(members) > 3):
            members.remove(self.chance.choice(members))
        else:
            return
        machine.handle(("reconfigure", "", log.membership_index, members), lambda _: None)

    # -- clients --

    def _drive(self, steps: Steps, answer: Any = None) -> None:
        with contextlib.suppress(StopIteration):
            machine, request = steps.send(answer)
            self.exchange(None, machine, request, partial(self._drive, steps))

    def _client(self, name: str) -> Steps:
        """Read, write and swap, one operation at a time. The client "last" only reads each key."""
        session, seen, target = name.encode(), 0, self.chance.choice(list(self.machines.values()))
        known: dict[bytes, tuple[int, int | None]] = {}

        def request(*fields: Any) -> Generator[tuple[Machine, Request], Any, Any]:
            nonlocal target
            while isinstance(answer := (yield target, (fields[0], "", *fields[1:])), NotLeader | Unreachable):
                if self._reckless and self.now > self._clients_stop:
                    return answer
                # A client does not always find the latest leader.
                target = (self.chance.random() < 0.5 and self.leader()) or self.chance.choice(
                    list(self.machines.values())
                )
            return answer

        def write(key: bytes, number: int, sequence: int, swap: bool) -> Generator[Any, Any, Any]:
            value, large = f"value {number}".encode(), self.chance.random() < 0.15
            digest = hashlib.sha256(value).digest()
            self._values[digest] = number
            fields = None if large else value, len(value), digest, None, None, None, None, True
            operations = [(Operation.IF_REVISION, key, known[key][0])] if swap else []
            operations += [
                (Operation.PUT, one, *fields) for one in ((key, TWIN) if key == KEYS[0] else (key,))
            ]
            transaction = session, sequence, sequence, seen, pack(operations), ()
            while True:
                if large:
                    yield from request(
                        "upload", b"%d" % next(self._order), digest, len(value), 0, value, False
                    )
                    yield from request("spread", digest, len(value))
                answer = yield from request("write", transaction, [(digest, len(value))] * large, False)
                if not (large and isinstance(answer, LookupError)):
                    return answer

        for sequence in itertools.count(1):
            if self.now >= self._clients_stop and (name != "last" or sequence > len(KEYS)):
                return
            key = KEYS[sequence - 1] if name == "last" else self.chance.choice(KEYS)
            kind = self.chance.choice(("read", "write", "cas")) if key in known and name != "last" else "read"
            number = next(self._order)
            value = None if kind == "read" else number if kind == "write" else [known[key][1], number]
            position = len(self.history)
            record = partial(Op, name, "", kind, key.decode(), value, start=self.now)
            self.history.append(record(result=None, end=math.inf, outcome=UNKNOWN))
            if kind == "read":
                answer = yield from request("get", [key, TWIN], False)
                if isinstance(answer, Exception):
                    return
                revision, ((row, twin), _) = answer
                require(
                    key != KEYS[0] or (row and row[1:4]) == (twin and twin[1:4]),
                    "half of a transaction was read",
                )
                known[key] = (
                    (0, None) if row is None else (Row(*row).revision, self._values[Row(*row).digest])
                )
                result: Any = known[key][1]
            else:
                answer = yield from write(key, number, sequence, kind == "cas")
                if isinstance(answer, Exception):
                    return
                status, revision, _ = Result(*answer)
                require(
                    status not in (Status.INVALID, Status.ROLLED_BACK), f"a write got {Status(status).name}"
                )
                if status == Status.SESSION_EXPIRED:
                    seen = revision
                    continue
                result = status == Status.COMMITTED if kind == "cas" else None
            require(revision >= seen, "a revision went back")
            seen = revision
            self.history[position] = record(result=result, end=self.now, outcome=OK)
            self.counts["operations"] += 1


class _UnexpectedErrors(logging.Handler):
    """A member survives its own bugs by opening its files again, which must not hide them here."""

    def emit(self, record: logging.LogRecord) -> None:
        if record.exc_info:
            raise Violation(f"a member raised {record.exc_info[1]!r}") from record.exc_info[1]


def simulate(seed: int, parent: Path, seconds: float = 6.0) -> Simulation:
    """Run one seed, with this much simulated time of faults, in a new directory below `parent`. Raises Violation."""
    logger = logging.getLogger("laila.replication")
    with (
        mock.patch.multiple(logger, handlers=[_UnexpectedErrors()], propagate=False),
        tempfile.TemporaryDirectory(dir=parent) as root,
        Simulation(seed, Path(root).resolve()).running() as simulation,
    ):
        simulation.run(seconds)
    simulation.counts["elections"] = len(simulation.invariants.leaders)
    simulation.counts["memberships"] = sum(
        bool(one.membership) for one, _ in simulation.invariants.committed.values()
    )
    return simulation


if __name__ == "__main__":
    totals = Counter[str]()
    for one in range(int(sys.argv[1]), int(sys.argv[2]) + 1):
        try:
            totals += simulate(one, Path("/dev/shm")).counts  # noqa: S108  # in memory
        except Violation as violation:
            totals["FAILED"] += 1
            print(f"seed {one}: {violation}"[:300], flush=True)
    print(dict(totals))
    sys.exit(totals["FAILED"] > 0)
