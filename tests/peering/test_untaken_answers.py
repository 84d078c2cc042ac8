"""A peer that asks for much and takes nothing holds a bounded amount of a node's memory, for a bounded time."""

from __future__ import annotations

import time
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

import pytest

from laila import Manifest, Policy, constant
from laila.errors import Busy, DeadlineExceeded, EntryNotFound, LimitExceeded
from laila.net.callers import Respond
from laila.net.limits import MIB
from laila.net.wire import frames as wire
from laila.net.wire.messages import Opcode, pack_call, unpack_error
from laila.pools import FilesystemPool, MemoryPool, SqlitePool
from laila.trust.authorities import credential
from laila.trust.keyring import Role
from tests.peering.hand_moved import QUIET, hand_moved
from tests.peering.support import SECRET, connect, node
from tests.support.waiting import wait_until


def test_a_relayed_answer_counts_until_it_is_dropped() -> None:
    with node("relay", limits=QUIET) as (relay, listener), Policy(name="far", limits=QUIET) as far:
        connect(relay, far)
        key, budget = far.memorize(constant(bytes(MIB))).wait(), relay.communication._budgets.calls
        with hand_moved(listener.port) as idle:
            idle.session.request(pack_call(Opcode.REMEMBER, None, [key], ["to", "far"]))
            idle.send()
            idle.read_until(wire.BodyOffered)
            with relay.communication.paused():
                assert budget.used == MIB
            relay.peers[idle.node_id].link.progress.check(time.monotonic() + 10 * QUIET.request_timeout)
            assert isinstance(unpack_error(idle.read_until(wire.Failure).envelope), DeadlineExceeded)
            wait_until(lambda: budget.used == 0, "the memory to be free")


@pytest.mark.parametrize("entries", [1, 3])
def test_answers_of_small_records_wait_for_the_earlier_ones(tmp_path: Path, entries: int) -> None:
    limits = replace(QUIET, max_body=2 * MIB, body_budget=2 * MIB, outbox=MIB, request_timeout=0.1)
    with node("hub", limits=limits) as (hub, listener), hand_moved(listener.port) as idle:
        hub.memory.extend(SqlitePool(tmp_path / "pool"), "disk")
        key = hub.memorize(constant(bytes(MIB // 2)), pool="disk").wait()
        for expected in wire.BodyOffered, wire.Failure:
            idle.session.request(pack_call(Opcode.REMEMBER, "disk", [key] * entries))
            idle.send()
            event = idle.read_until(expected)
        assert isinstance(unpack_error(event.envelope), Busy)


@pytest.mark.parametrize("prefix", [None, ""])
def test_a_listing_beyond_max_body_is_refused_before_it_is_read(tmp_path: Path, prefix: str | None) -> None:
    with Policy(limits=replace(QUIET, max_body=MIB)) as hub, Policy() as client:
        pool = hub.memory.extend(SqlitePool(tmp_path / "pool"), "disk")
        pool.put_many([(f"{number:020000}", constant(0).record) for number in range(500)])
        refusal = connect(client, hub).keys(pool="disk", prefix=prefix).exception
        assert isinstance(refusal, LimitExceeded)
        assert refusal.got < 5 * MIB


def test_an_error_about_long_ids_keeps_its_class() -> None:
    with Policy() as hub, Policy() as client, pytest.raises(EntryNotFound):
        connect(client, hub).remember([f"{number:020000}" for number in range(30)]).wait(30)


@pytest.mark.parametrize("untaken", [2, 15])
def test_an_untaken_answer_leaves_memory_for_others(tmp_path: Path, untaken: int) -> None:
    limits = replace(QUIET, max_body=16 * MIB, body_budget=16 * MIB)
    with node("hub", limits=limits) as (hub, listener), Policy() as client, hand_moved(listener.port) as idle:
        hub.memory.extend(SqlitePool(tmp_path / "pool"), "disk")
        keys = hub.memorize([constant(bytes(untaken * MIB)), constant(bytes(MIB))], pool="disk").wait()
        idle.session.request(pack_call(Opcode.REMEMBER, "disk", keys[:1]))
        idle.send()
        idle.read_until(wire.BodyOffered)
        assert len(connect(client, hub).remember(keys[1], pool="disk").wait(30).data) == MIB
        idle.socket.close()
        wait_until(lambda: hub.communication._server.answers.memory.used == 0, "the memory to be free")


def test_reads_that_outgrow_their_memory_do_not_block_each_other(tmp_path: Path) -> None:
    with Policy(limits=replace(QUIET, max_body=8 * MIB, body_budget=8 * MIB)) as hub, Policy() as client:
        hub.memory.extend(FilesystemPool(tmp_path), "disk")
        batches = [
            hub.memorize([constant(bytes(MIB)) for _ in range(5)], pool="disk").wait() for _ in range(4)
        ]
        peer = connect(client, hub)
        calls = [peer.remember(keys, pool="disk") for keys in batches]
        assert [len(call.wait(30)) for call in calls] == [5] * 4


def test_a_cached_value_does_not_count_as_an_answer(tmp_path: Path) -> None:
    with Policy() as hub, Policy() as client:
        hub.memory.extend(MemoryPool(), "cache") << hub.memory.extend(SqlitePool(tmp_path / "pool"), "disk")
        key = hub.memorize(constant(bytes(2 * MIB)), pool="disk").wait()
        connect(client, hub).remember(key, pool="cache").wait(30)
        wait_until(lambda: hub.communication._server.answers.memory.used == 0, "the memory to be free")


def test_a_pool_that_is_too_large_to_list_can_still_be_searched(tmp_path: Path) -> None:
    with Policy(limits=replace(QUIET, max_body=50_000)) as hub, Policy() as client:
        pool, peer = hub.memory.extend(FilesystemPool(tmp_path), "disk"), connect(client, hub)
        pool.put_many([(f"{number:020000}", constant(0).record) for number in range(10)])
        assert isinstance(peer.keys(pool="disk").exception, LimitExceeded)
        key = peer.memorize(constant(1, nickname="needle", ttl=1000), pool="disk").wait(30)
        assert peer.keys(pool="disk", prefix="needle").data == [key]
        for value in range(2):
            manifest = Manifest({"leaf": constant(value)}, nickname="manifest")
            peer.memorize(manifest, pool="disk").wait(30)
        peer.forget(manifest, pool="disk").wait(30)
        assert pool.remove_expired() == 0


def test_links_that_read_are_slowed_and_not_closed_by_their_backlogs(tmp_path: Path) -> None:
    limits = replace(QUIET, max_body=4 * MIB, body_budget=4 * MIB, outbox=8 * MIB)
    with Policy(limits=limits) as hub, ExitStack() as stack:
        hub.memory.extend(SqlitePool(tmp_path / "pool"), "disk")
        key = hub.memorize(constant(bytes(MIB // 2)), pool="disk").wait()
        clients = [stack.enter_context(Policy(limits=QUIET)) for _ in range(12)]
        peers = [connect(client, hub) for client in clients]
        with ExitStack() as pauses:
            for client in clients:
                pauses.enter_context(client.communication.paused())
            calls = [peer.remember(key, pool="disk") for peer in peers for _ in range(4)]
            for peer in peers:
                peer.link.flush()
            wait_until(lambda: hub.communication._server.answers.memory.used, "small answers to claim memory")
        assert {len(call.wait(60).data) for call in calls} == {MIB // 2}


@pytest.mark.parametrize("role", [Role.READ, Role.NODE])
def test_the_unread_answers_of_a_replica_to_clients_have_one_bound(role: Role) -> None:
    def read(caller: object, fields: object, buffers: object, respond: Respond) -> None:
        """Answer as a replica does: from the I/O thread, with a value that no budget has granted."""
        respond(({}, [bytes(next(sizes) * MIB)]))

    sizes = iter([4, 3, 3])  # each fits its link, but the bound for all is 8 MiB
    limits = replace(QUIET, max_body=8 * MIB, body_budget=16 * MIB, outbox=4 * MIB)
    secret = SECRET if role is Role.NODE else credential(SECRET, role)
    with node("hub", limits=limits) as (hub, listener), ExitStack() as stack:
        hub.communication.services.offer_inline("table", read)
        links = []
        for _ in range(3):
            idle = stack.enter_context(hand_moved(listener.port, secret))
            idle.session.request(pack_call(Opcode.INVOKE, "table", {}))
            idle.send()
            idle.read_until(wire.BodyOffered)
            idle.meet()
            links.append(hub.peers[idle.node_id].link)
        assert [link.closed for link in links] == [role is Role.READ, False, False]
