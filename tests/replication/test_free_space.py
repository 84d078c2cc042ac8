"""Large values on small disks: space is reserved when an upload begins, and freed when it ends."""

from __future__ import annotations

import os
import random
from collections.abc import Callable
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from laila.errors import Busy, StorageError
from laila.replication import protocol, timeouts
from laila.replication.batch import Batch, Value
from laila.replication.member.host import outcome_of
from laila.replication.protocol import ANY
from laila.system.files.reserve import kept_free
from tests.replication import programs
from tests.replication.cluster import Cluster, Machine
from tests.replication.programs import connect
from tests.replication.scripts import delete, digest, files, followers, head, member, read, write
from tests.replication.simulator import no_unexpected_errors

pytestmark = pytest.mark.linux
SIZE = 1_000_000
DISK = 8 << 20


def used(machine: Machine) -> int:
    """Return the bytes of a member's large values, complete or not."""
    folders = (machine.disk.metadata / name for name in ("values", "incoming"))
    return sum(path.stat().st_size for folder in folders for path in folder.iterdir())


def set_free_space(world: Cluster, values: float, *machines: Machine) -> None:
    """Let these disks, or all, hold this many values. A follower may take one more out of its reserve."""

    def usage(machine: Machine, limit: int) -> SimpleNamespace:
        return SimpleNamespace(f_frsize=1, f_blocks=DISK, f_bavail=kept_free(DISK) + limit - used(machine))

    for machine in machines or world.machines.values():
        machine.disk.usage = partial(usage, machine, int(values * SIZE))
    world.pass_time(1)


def at_once(world: Cluster, writes: list[dict[bytes, bytes]]) -> list[Any]:
    """Return the revision or the error of each write."""

    def program(values: dict[bytes, bytes]) -> None:
        outcomes.append(outcome_of(partial(programs.put, connect(world), values)))

    outcomes: list[Any] = []
    for values in writes:
        world.start_program(partial(program, values))
    world.until(lambda: len(outcomes) == len(writes), "a write hangs")
    return outcomes


def refusal_of(world: Cluster, value: bytes) -> StorageError:
    with pytest.raises(StorageError, match="nothing was stored") as refusal:
        write(world, {b"erefused": value})
    assert (refusal.value.reason, refusal.value.executed) == ("ENOSPC", "no")
    assert read(world, b"erefused") is None
    return refusal.value


def begin_upload(world: Cluster, value: bytes, sent: int) -> None:
    upload = protocol.Upload(ANY, b"lease", digest(value), len(value), 0, value[:sent], False)
    assert world.ask(head(world), upload) is (sent == len(value))


def spread(world: Cluster, value: bytes) -> None:
    begin_upload(world, value, len(value))
    assert world.ask(head(world), protocol.Spread(ANY, b"lease", ((digest(value), len(value)),))) is True
    world.until(lambda: all(map(files, world.machines.values())), "not all have the value")


@pytest.mark.parametrize("small", [lambda world: (), followers], ids=["all disks", "the followers' disks"])
@pytest.mark.parametrize("parts", [1, 4])
def test_as_many_simultaneous_writes_are_stored_as_fit(
    world: Cluster, small: Callable[[Cluster], list[Machine]], parts: int
) -> None:
    set_free_space(world, 2.8, *small(world))
    writes = [
        {b"e%d-%d" % (rank, part): os.urandom(SIZE // parts) for part in range(parts)} for rank in range(4)
    ]
    errors = [outcome for outcome in at_once(world, writes) if isinstance(outcome, Exception)]
    assert [(type(error), error.executed) for error in errors] == [(StorageError, "no")] * 2
    world.until(world.has_converged, "not all have the values")
    assert list(map(used, world.machines.values())) == [2 * SIZE] * 3
    assert write(world, {b"erest": os.urandom(SIZE // 2)})


@pytest.mark.parametrize("seed", [1, 53, 86], ids=["plain", "a new leader", "a disk measured during a write"])
def test_writers_that_replace_their_values_take_turns_with_the_space(tmp_path: Path, seed: int) -> None:
    chance = random.Random(seed)  # noqa: S311  # it must repeat
    with no_unexpected_errors(), Cluster(chance, tmp_path.resolve(), 3).running() as world:
        set_free_space(world, 4.5)
        for _ in range(2):
            outcomes = at_once(world, [{b"e%d" % rank: os.urandom(SIZE)} for rank in range(3)])
            assert list(map(type, outcomes)) == [int] * 3


def test_a_write_that_waits_too_long_for_space_says_so(world: Cluster) -> None:
    set_free_space(world, 1.5)
    slow = connect(world, slowness=timeouts.ANSWER / 2)
    world.start_program(lambda: programs.put(slow, {b"eslow": os.urandom(SIZE)}))
    world.until(lambda: used(head(world)), "the upload has not begun")
    impatient = connect(world)
    impatient.timeout = 1.0
    with pytest.raises(Busy, match="nothing was stored: other writes still hold the space"):
        world.run_program(lambda: programs.put(impatient, {b"ekey": os.urandom(SIZE)}))
    assert write(world, {b"esmall": b"value"})


@pytest.mark.parametrize("stage", [partial(begin_upload, sent=1000), spread], ids=["upload", "spread"])
def test_the_space_of_a_dead_writer_goes_to_the_next_one(world: Cluster, stage: Callable[..., None]) -> None:
    set_free_space(world, 3.5)
    stage(world, os.urandom(SIZE))
    began = world.now
    assert write(world, {b"ekey": os.urandom(3 * SIZE)})
    assert world.now - began < timeouts.NO_PROGRESS / 2


def test_a_failed_write_frees_its_space_on_all_members(
    world: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    def to_leader(request: protocol.Request, deadline: float) -> Any:
        if type(request) is protocol.Write:
            raise ZeroDivisionError
        return programs.SimulatedTransport.to_leader(writer.transport, request, deadline)

    def program() -> None:
        with pytest.raises(ZeroDivisionError):
            programs.put(writer, {b"ekey": os.urandom(SIZE)})

    writer = connect(world)
    monkeypatch.setattr(writer.transport, "to_leader", to_leader)
    world.run_program(program)
    world.pass_time(timeouts.CHECKPOINT + timeouts.RETRY)
    assert not any(map(used, world.machines.values()))


def test_a_write_whose_condition_fails_soon_frees_its_space(world: Cluster) -> None:
    batch = Batch()
    batch.require(b"ekey", 1)
    batch.put(b"ekey", Value([os.urandom(SIZE)]))
    assert world.run_program(lambda: connect(world).commit(batch)) is None
    world.pass_time(timeouts.NO_PROGRESS / 2)
    assert not any(map(used, world.machines.values()))


def test_a_leader_that_steps_down_discards_incomplete_uploads(world: Cluster) -> None:
    former = head(world)
    begin_upload(world, os.urandom(SIZE), 1000)
    world.ask(former, protocol.HandOver(ANY))
    assert not used(former)
    assert not member(former).retention.reservations.total


def test_the_values_that_a_follower_fetches_share_its_space(world: Cluster) -> None:
    values = [os.urandom(SIZE) for _ in range(3)]
    follower = followers(world)[0]
    set_free_space(world, 0.5, follower)
    answers: list[Any] = []
    for value in values:
        world.ask(head(world), protocol.Upload(ANY, value[:8], digest(value), SIZE, 0, value, False))
    for value in values:
        follower.handle(protocol.Fetch(ANY, value[:8], ((digest(value), SIZE),)), answers.append)
    world.until(lambda: len(answers) == 3, "a fetch hangs")
    assert [type(answer) for answer in answers] == [StorageError, StorageError, bool]


def test_a_full_leader_hands_over_to_a_member_that_can_store_the_value(world: Cluster) -> None:
    full = head(world)
    set_free_space(world, 2.2)
    set_free_space(world, 0.3, full)
    write(world, {b"ekey": (value := os.urandom(2 * SIZE))})
    assert head(world) is not full
    assert read(world, b"ekey") == value


def test_a_leader_whose_disk_fills_during_an_upload_hands_over(world: Cluster) -> None:
    full = head(world)
    slow = connect(world, slowness=timeouts.RETRY)
    outcomes = []
    world.start_program(lambda: outcomes.append(programs.put(slow, {b"ekey": os.urandom(SIZE)})))
    world.until(lambda: used(full), "the upload has not begun")
    full.disk.usage = lambda: SimpleNamespace(f_frsize=1, f_blocks=DISK, f_bavail=0)
    world.until(lambda: outcomes, "the value was not stored")
    assert not used(full)


@pytest.mark.parametrize("advice", ["forget entries", "enlarge the disks"])
def test_the_advice_of_a_full_store_helps_at_once(world: Cluster, advice: str) -> None:
    set_free_space(world, 2.5)
    write(world, {b"eold": os.urandom(2 * SIZE)})
    message = refusal_of(world, value := os.urandom(SIZE)).message
    assert advice in message
    assert all(f"{address} has space for" in message for address in world.machines)
    if advice == "forget entries":
        delete(world, b"eold")
    else:
        set_free_space(world, 3.5)
    assert write(world, {b"ekey": value})


@pytest.mark.parametrize("down_for", [0.0, 2 * timeouts.LAG])
@pytest.mark.parametrize("role", ["leader", "follower"])
def test_a_full_member_is_not_told_to_give_up_its_data_while_another_is_down(
    world: Cluster, role: str, down_for: float
) -> None:
    """Emptying its directory would leave one member of three."""
    down, other = followers(world)
    full = head(world) if role == "leader" else other
    set_free_space(world, 0.3, full)
    down.crash(power=False)
    world.pass_time(down_for)
    message = refusal_of(world, value := os.urandom(2 * SIZE)).message
    assert "empty" not in message
    assert "start the members that are down" in message
    assert down.advertised in message
    assert full.advertised in message
    down.start()
    world.until(world.has_converged, "it has not started")
    assert write(world, {b"ekey": value})


@pytest.mark.parametrize("advice", ["forget entries", "enlarge it"])
def test_the_advice_of_a_member_that_cannot_catch_up_helps(world: Cluster, advice: str) -> None:
    full = followers(world)[0]
    set_free_space(world, 0.3, full)
    write(world, {b"ekey": os.urandom(2 * SIZE)})
    world.until(lambda: member(full).catch_up.stuck, "it has not noticed")
    assert advice in member(full).catch_up.problem
    assert "empty" not in member(full).catch_up.problem
    if advice == "forget entries":
        delete(world, b"ekey")
    else:
        set_free_space(world, 3, full)
    world.until(world.has_converged, "it has not caught up")
