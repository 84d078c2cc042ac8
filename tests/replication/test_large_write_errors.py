"""The errors of a large write are true: in `executed`, in their cause, and in their advice."""

from __future__ import annotations

import errno
import math
import os
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from laila import Policy
from laila.errors import (
    Busy,
    Closed,
    LailaError,
    NotFound,
    NotLeader,
    OutcomeUnknown,
    PeerLost,
    QuorumLost,
    StorageError,
)
from laila.net.long_poll import MAX_HOLD, LongPoll
from laila.replication import protocol
from laila.replication.client import Client
from laila.replication.protocol import ANY
from laila.replication.remote import OWN, RemoteTransport
from laila.replication.storage import values
from tests.replication import programs
from tests.replication.cluster import Cluster, Machine
from tests.replication.programs import connect
from tests.replication.scheduler import current_thread
from tests.replication.scripts import LARGE, head, read, write

pytestmark = pytest.mark.linux


def break_disks(monkeypatch: pytest.MonkeyPatch, *machines: Machine) -> None:
    """Let every write of a large value fail on these machines."""

    def failing(incoming: values.IncomingValue, *piece: Any, write=values.IncomingValue.write) -> None:
        if any(incoming.path.is_relative_to(machine.disk.root) for machine in machines):
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        write(incoming, *piece)

    monkeypatch.setattr(values.IncomingValue, "write", failing)


def intercepted(world: Cluster, answer: Callable[[protocol.Request, Callable[[], Any]], Any]) -> Client:
    """Return a client whose requests pass through `answer`, which gets a function that really sends each."""
    client = connect(world, slowness=0.001)
    send = client.transport.to_leader
    client.transport.to_leader = lambda request, deadline: answer(request, lambda: send(request, deadline))
    return client


def test_a_leader_whose_disk_fails_leaves_the_value_to_the_others(
    world: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    break_disks(monkeypatch, head(world))
    write(world, {b"ekey": LARGE})
    assert read(world, b"ekey") == LARGE


def test_if_all_disks_fail_the_write_says_so_and_has_no_effect(
    world: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    break_disks(monkeypatch, *world.machines.values())
    with pytest.raises(StorageError) as failure:
        write(world, {b"ekey": LARGE})
    assert (failure.value.reason, failure.value.executed) == ("EIO", "no")
    assert read(world, b"ekey") is None


def test_a_disk_that_damages_each_value_is_not_taken_for_a_lost_majority(
    world: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    def digest_of(path: Path, real=values.digest_of) -> bytes | None:
        return None if path.is_relative_to(leader.disk.root) else real(path)

    leader = head(world)
    monkeypatch.setattr(values, "digest_of", digest_of)
    with pytest.raises(StorageError, match="the leader reads other bytes") as failure:
        write(world, {b"ekey": LARGE})
    assert failure.value.executed == "no"
    assert read(world, b"ekey") is None


def test_an_upload_that_is_always_interrupted_does_not_blame_a_silent_majority(world: Cluster) -> None:
    def answer(request: protocol.Request, send: Callable[[], Any]) -> Any:
        if type(request) is protocol.Upload:
            raise NotFound("the upload was interrupted")
        return send()

    with pytest.raises(
        QuorumLost, match=r"the leader changed or lost it, and nothing was written"
    ) as failure:
        world.run_program(lambda: programs.put(intercepted(world, answer), {b"ekey": LARGE}))
    assert failure.value.executed == "no"
    assert read(world, b"ekey") is None


@pytest.mark.parametrize("value", [b"small", LARGE], ids=["small", "large"])
@pytest.mark.parametrize(
    "error",
    [
        StorageError("nothing was stored", reason="ENOSPC", executed="no"),
        Closed("this store was closed"),
        PeerLost("the node is stopping", executed="no"),
        Busy("other writes still hold the space"),
        QuorumLost("nothing was read or written"),
    ],
    ids=lambda error: type(error).__name__,
)
def test_no_error_denies_a_write_whose_answer_was_lost(
    world: Cluster, error: LailaError, value: bytes
) -> None:
    def answer(request: protocol.Request, send: Callable[[], Any]) -> Any:
        if results and isinstance(error, Busy):
            current_thread().sleep(1)
            raise NotLeader(str(error)) from error
        if results:
            raise error
        if type(request) is not protocol.Write:
            return send()
        results.append(send())
        raise NotLeader("the leader has not answered", executed="maybe")

    results: list[Any] = []
    with pytest.raises(QuorumLost if isinstance(error, QuorumLost) else OutcomeUnknown) as failure:
        world.run_program(lambda: programs.put(intercepted(world, answer), {b"ekey": value}))
    assert failure.value.executed == "maybe"
    assert read(world, b"ekey") == value


@pytest.mark.parametrize("closed", ["transport", "policy"])
def test_a_node_that_stops_does_not_tell_its_client_that_it_has_closed_something(closed: str) -> None:
    own = SimpleNamespace(submit=lambda request: LongPoll(MAX_HOLD))
    with (
        Policy() as policy,
        closing(RemoteTransport([OWN], policy.communication, "s" * 32, own)) as transport,
    ):
        {"transport": transport, "policy": policy}[closed].close()
        with pytest.raises(PeerLost, match="the node is stopping") as failure:
            transport.to_leader(protocol.Barrier(ANY), math.inf)
    assert failure.value.executed == "no"


def test_a_busy_leader_has_not_run_the_write() -> None:
    view, answer = polls = [LongPoll(MAX_HOLD), LongPoll(MAX_HOLD)]
    numbers = dict.fromkeys(("epoch", "term", "membership_index", "version"), 1)
    view.end({"store": "store", "id": "own", "leader": "own", "members": [], **numbers})
    answer.end(Busy("other writes still hold the space"))
    polls.insert(1, LongPoll(MAX_HOLD))
    own = SimpleNamespace(submit=lambda request: polls.pop(0))
    with (
        Policy() as policy,
        closing(RemoteTransport([OWN], policy.communication, "s" * 32, own)) as transport,
    ):
        with pytest.raises(NotLeader) as failure:
            transport.to_leader(protocol.Barrier(ANY), math.inf)
    assert failure.value.executed == "no"
