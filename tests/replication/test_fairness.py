"""No client can take a member's time, memory or disk from the others."""

from __future__ import annotations

from typing import Any

import pytest

from laila.errors import AccessDenied, BadValue, Busy, NotFound
from laila.replication import protocol, timeouts
from laila.replication.batch import Batch
from laila.replication.member import leadership, requests, state_machine
from laila.replication.member.tasks import Tasks
from laila.replication.protocol import ANY
from laila.replication.storage import history
from laila.replication.storage.table import Reader
from laila.trust.keyring import Role
from tests.replication.cluster import Cluster
from tests.replication.programs import connect
from tests.replication.scripts import delete, head, large_value, member, write

pytestmark = pytest.mark.linux


def ask_as(role: Role, world: Cluster, *asked: protocol.Request) -> list[Any]:
    """Send requests to the leader at once, and return the answers in the order in which they come."""
    leader, answers = head(world), list[Any]()
    for request in asked:
        leader.run(lambda request=request: leader.replica.handle(request, answers.append, role))
    world.until(lambda: len(answers) == len(asked), "not all were answered")
    return answers


@pytest.mark.parametrize(
    "read",
    [
        protocol.Scan(ANY, b"", b"\xff"),
        protocol.Labelled(ANY, b"", b"\xff", b""),
        protocol.Get(ANY, (b"e",) * 3, True),
    ],
    ids=["scan", "labelled", "get"],
)
def test_only_so_many_long_reads_wait_at_once(world: Cluster, read: protocol.Request) -> None:
    answers = ask_as(Role.READ, world, *[read] * (requests.MAX_TASKS + 5))
    assert sum(isinstance(answer, Busy) for answer in answers) == 5


def test_slow_tasks_take_turns_with_the_rest_of_the_member() -> None:
    class Clock:
        time = 0.0

        def now(self) -> float:
            return self.time

    async def slow(number: int) -> int:
        await tasks.between_transactions()
        clock.time += timeouts.TICK
        return number

    clock, ended = Clock(), list[int]()
    tasks = Tasks(clock)
    for number in range(3):
        tasks.start(slow(number), ended.append)
    for count in (1, 2, 3):
        assert tasks.check_conditions()
        assert ended == list(range(count))


def test_a_label_is_read_once_however_often_a_transaction_compares_it(
    world: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    revision, batch, labels = write(world, {b"ekey": b""}, label=b"label"), Batch(), list[bytes]()
    monkeypatch.setattr(Reader, "last_write", lambda _, label: labels.append(label) or revision)
    for offset in range(20, -2, -1):
        batch.require_not_written(b"label", revision + offset)
    assert world.run_program(lambda: connect(world).commit(batch)) is None
    assert len(labels) <= len(world.machines)


def test_long_keys_fill_neither_the_history_nor_memory(
    world: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    key = b"e" * 10_000
    monkeypatch.setattr(history, "MAX_KEY_BYTES", 3 * len(key))
    monkeypatch.setattr(state_machine, "PAGE_BYTES", 3 * len(key))
    revisions = [write(world, {key: b""}) for _ in range(10)]
    world.pass_time(2 * timeouts.CHECKPOINT)
    machine = member(head(world)).machine
    assert machine.table.database.execute("SELECT count(*) FROM history").get == 3
    assert machine.changed_since(revisions[0]) is None
    assert machine.changed_since(revisions[-3]) == [key]


def test_one_removal_copies_no_more_values_than_the_history_keeps(
    world: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(history, "MAX_BYTES", 3500)
    monkeypatch.setattr(timeouts, "CHECKPOINT", 60.0)
    values = {b"e%d" % number: bytes(1000) for number in range(10)}
    write(world, values)
    delete(world, *values)
    assert member(head(world)).machine.table.database.execute("SELECT count(value) FROM history").get == 3


@pytest.mark.parametrize("role", [Role.READ, Role.WRITE])
def test_only_a_member_reads_the_sessions(world: Cluster, role: Role) -> None:
    (answer,) = ask_as(role, world, protocol.OpenSnapshot(ANY, 0, True))
    assert isinstance(answer, AccessDenied)


def test_an_idle_snapshot_makes_way_for_a_new_one(world: Cluster) -> None:
    request = protocol.OpenSnapshot(ANY, 0)
    used, idlest, *_, refused = ask_as(Role.READ, world, *[request] * (requests.MAX_SNAPSHOTS + 1))
    assert isinstance(refused, Busy)
    world.pass_time(timeouts.ANSWER)
    assert world.ask(head(world), protocol.SnapshotPage(ANY, used[0], b"")) == ()
    assert isinstance(ask_as(Role.READ, world, request)[0], tuple)
    assert isinstance(world.ask(head(world), protocol.SnapshotPage(ANY, idlest[0], b"")), NotFound)


def test_a_client_that_is_refused_until_its_timeout_learns_why(
    world: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(requests, "MAX_POLLS", 0)
    impatient = connect(world)
    impatient.timeout = timeouts.ANSWER
    with pytest.raises(Busy, match="too many requests"):
        world.run_program(lambda: impatient.scan(b"e", id))


def test_one_job_at_a_time_reads_snapshots(world: Cluster) -> None:
    leader, answers, jobs = head(world), list[Any](), set()
    snapshot, *_ = world.ask(leader, protocol.OpenSnapshot(ANY, 0))
    for _ in range(5):
        leader.handle(protocol.SnapshotPage(ANY, snapshot, b""), answers.append)
    while len(answers) < 5:
        world.pass_time(0.001)
        jobs.add(len(leader.jobs))
    assert max(jobs) == 1


def test_an_entry_must_fit_into_a_request_between_members(
    world: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(leadership, "MAX_ENTRY", 300)
    with pytest.raises(BadValue, match="too many large values"):
        write(world, {b"e%d" % number: large_value() for number in range(3)})
