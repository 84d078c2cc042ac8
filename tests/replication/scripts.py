"""What a test with scripted faults does to the simulator's cluster."""

from __future__ import annotations

import os
import shutil
from typing import Any

from blake3 import blake3

from laila.replication.admin import Admin
from laila.replication.batch import Batch
from laila.replication.commands import MAX_INLINE_VALUE
from laila.replication.member.member import Member
from laila.replication.member.status import state_of
from tests.replication import programs
from tests.replication.cluster import Cluster, Machine
from tests.replication.programs import connect

LARGE = bytes(MAX_INLINE_VALUE + 1)


def large_value() -> bytes:
    return os.urandom(len(LARGE))


def head(world: Cluster) -> Machine:
    world.until(world.leader, "there is no leader")
    machine = world.leader()
    assert machine is not None
    return machine


def followers(world: Cluster) -> list[Machine]:
    return [machine for machine in world.machines.values() if machine is not head(world)]


def member(machine: Machine) -> Member:
    assert machine.member is not None
    return machine.member


def write(world: Cluster, values: dict[bytes, bytes], **options: Any) -> int:
    return world.run_program(lambda: programs.put(connect(world), values, **options))


def delete(world: Cluster, *keys: bytes) -> None:
    batch = Batch()
    for key in keys:
        batch.delete(key)
    world.run_program(lambda: connect(world).commit(batch, frees_space=True))


def read(world: Cluster, key: bytes) -> bytes | None:
    (row,) = world.run_program(lambda: connect(world).get([key]))
    return row and bytes(row.value)


def digest(value: bytes) -> bytes:
    return blake3(value).digest()


def rot(world: Cluster, machine: Machine, value: bytes) -> None:
    """Flip a bit in a member's file of a large value."""
    world.invariants.damaged_values.add(digest(value))
    machine.disk.flip(machine.disk.metadata / "values" / digest(value).hex())


def state(machine: Machine) -> str:
    return state_of(member(machine), machine)[0]


def files(machine: Machine) -> int:
    """Return the number of a member's large values."""
    return len(member(machine).directory.values.digests())


def wipe(machine: Machine) -> None:
    """Stop a machine, and empty its disk."""
    machine.crash(power=False)
    shutil.rmtree(machine.disk.root)
    machine.disk.root.mkdir()


def admin(world: Cluster, *listed: Machine) -> Admin:
    """Return an `Admin` for `Cluster.run_program`."""
    client = connect(world, [machine.advertised for machine in listed])
    if not listed and (members := world.members()):
        client.transport.store = members[0].directory.identity.store
    return Admin(client)
