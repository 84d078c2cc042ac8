"""Calls on one entry keep their order on every route, and other calls do not wait for each other."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from laila import Limits, Policy, constant
from laila.entries.versioned_operations import SERVICE, VersionedRequest
from laila.net.limits import MIB
from laila.net.transport.memory_budget import MemoryBudget, MemoryClaim
from laila.net.wire.frames import MAX_INLINE
from laila.net.wire.messages import Opcode, pack_call
from laila.peering import request_handler
from laila.pools import MemoryPool, Pool, SqlitePool
from tests.peering.hand_moved import QUIET, hand_moved
from tests.peering.support import connect, node
from tests.support.waiting import wait_until

LONG_LIST = list(range(30_000))
"""A value whose request is decoded by a worker."""


@contextmanager
def stuck(pool: Pool, method: str) -> Iterator[threading.Event]:
    """Make a method of the pool's backend wait until the block ends. The event tells that it was called."""
    called, released, original = threading.Event(), threading.Event(), getattr(pool.backend, method)

    def wait(*arguments: Any, **options: Any) -> Any:
        called.set()
        released.wait(120)
        return original(*arguments, **options)

    setattr(pool.backend, method, wait)
    try:
        yield called
    finally:
        released.set()


@pytest.mark.parametrize("condition", [{}, {"if_absent": True}], ids=["plain", "conditional"])
def test_the_newer_write_wins_through_a_relay_at_every_size(condition: dict[str, bool]) -> None:
    """The relay adds the caller's name, so a request that arrived in one frame may leave as a body."""
    with Policy(name="s") as server, Policy() as relay, Policy(name="client") as client:
        connect(relay, server)
        target = connect(client, relay).at("s")
        for size in range(MAX_INLINE - 400, MAX_INLINE, 10):
            with relay.communication.paused():
                older = target.memorize(constant("x" * size, nickname=str(size)), **condition)
                newer = target.memorize(constant("newer", nickname=str(size)))
                target.via.link.flush()
            older.wait(30)
            newer.wait(30)
            assert server.remember(str(size)).data[:5] == "newer", size


@pytest.mark.parametrize("versioned", [False, True])
@pytest.mark.parametrize("remote", [False, True])
def test_a_stuck_pool_does_not_delay_another(tmp_path: Path, remote: bool, versioned: bool) -> None:
    with Policy() as server, Policy() as client:
        slow = server.memory.extend(SqlitePool(tmp_path / "slow"), "slow")
        server.memory.extend(SqlitePool(tmp_path / "healthy"), "healthy")
        memory = connect(client, server) if remote else server
        keys = memory.memorize(list(map(constant, range(3 * server.limits.workers))), pool="slow").wait()
        with stuck(slow, "read"):
            calls = [memory.remember(key, pool="slow", versioned=versioned) for key in keys]
            key = memory.memorize(constant(1), pool="healthy").wait(30)
            assert memory.remember(key, pool="healthy", versioned=versioned).wait(30).data == 1
        assert [call.data for call in calls] == list(range(len(keys)))


@pytest.mark.parametrize("method", ["keys", "find"])
def test_a_long_call_on_a_memory_pool_does_not_delay_others(method: str) -> None:
    with Policy() as server, Policy() as client:
        pool, peer = server.memory.extend(MemoryPool(), "large"), connect(client, server)
        keys = peer.memorize(list(map(constant, range(3000))), pool="large").wait()
        other = peer.memorize(constant(1), pool="large").wait()
        with stuck(pool, method) as called:
            call = peer.keys(pool="large") if method == "keys" else peer.exists(keys, pool="large")
            assert called.wait(30)
            assert peer.remember(other, pool="large").wait(30).data == 1
        assert call.data == (sorted([*keys, other]) if method == "keys" else [True] * len(keys))


def test_a_relayed_answer_does_not_wait_for_the_memory_of_its_own_request() -> None:
    with Policy(name="s") as server, Policy(limits=Limits(body_budget=1000)) as relay, Policy() as client:
        connect(relay, server)
        keys = server.memorize(list(map(constant, range(3000)))).wait()
        assert len(connect(client, relay).at("s").remember(keys).wait(30)) == len(keys)


@pytest.mark.parametrize("relayed", [False, True])
@pytest.mark.parametrize("stage", ["receiving", "decoding"])
def test_a_write_that_was_given_up_while_it_waited_for_memory_never_runs(stage: str, relayed: bool) -> None:
    with Policy(name="s") as server, Policy() as relay, Policy() as client:
        connect(relay, server)
        peer = connect(client, relay if relayed else server)
        target, inside = peer.at("s") if relayed else peer, server.communication
        budget = inside._budgets.calls if stage == "receiving" else inside._server.decoding
        claims = [budget.take(budget.size // 2, link, None) for link in "ab"]
        older = target.memorize(constant(LONG_LIST, nickname="k"))
        peer.link.flush()
        wait_until(lambda: budget._waiting, "the write to wait")
        peer.link.cancel(older)
        target.memorize(constant("newer", nickname="k")).wait(30)
        for claim in claims:
            claim.release()
        wait_until(lambda: budget.used == 0 and all(link.idle for link in inside._links), "all calls to end")
        assert server.remember("k").data == "newer"


def test_a_write_that_was_given_up_too_late_keeps_its_order(monkeypatch: pytest.MonkeyPatch) -> None:
    decoding, resume, unpack = threading.Event(), threading.Event(), request_handler.unpack_call

    def unpack_slowly(envelope: bytes) -> Any:
        decoding.set()
        resume.wait(30)
        return unpack(envelope)

    with Policy() as server, Policy() as client:
        peer = connect(client, server)
        monkeypatch.setattr(request_handler, "unpack_call", unpack_slowly)
        older = peer.memorize(constant(LONG_LIST, nickname="k"))
        assert decoding.wait(30)
        peer.link.cancel(older)
        newer = peer.memorize(constant("newer", nickname="k"))
        [link] = server.communication._links
        wait_until(lambda: newer.done or len(link.dispatch_order.held_back) == 2, "the newer write to arrive")
        resume.set()
        newer.wait(30)
        wait_until(lambda: link.idle, "both writes to end")
        assert peer.remember("k").data == "newer"


@pytest.mark.parametrize("values", [range(2000), [bytes(MIB - 1000)]], ids=["decoding", "receiving"])
def test_large_writes_to_a_stuck_pool_leave_memory_for_others(tmp_path: Path, values: Any) -> None:
    with Policy(limits=Limits(max_body=MIB, body_budget=MIB)) as server, Policy() as client:
        slow, peer = server.memory.extend(SqlitePool(tmp_path / "slow"), "slow"), connect(client, server)
        with stuck(slow, "write") as called:
            calls = [peer.memorize(list(map(constant, values)), pool="slow") for _ in range(2)]
            assert called.wait(30)
            peer.memorize(constant(LONG_LIST)).wait(30)
        for call in calls:
            call.wait(30)


@pytest.mark.parametrize("condition", [{}, {"if_absent": True}], ids=["plain", "conditional"])
def test_large_envelopes_of_two_links_to_a_stuck_pool_leave_memory_for_others(
    tmp_path: Path, condition: dict[str, bool]
) -> None:
    limits = Limits(max_body=MIB, body_budget=MIB)
    with Policy(limits=limits) as server, Policy() as first, Policy() as second:
        slow = server.memory.extend(SqlitePool(tmp_path / "slow"), "slow")
        peers, calls = [connect(client, server) for client in (first, second)], []
        with stuck(slow, "write"), stuck(slow, "swap"):
            for peer in peers:
                calls.append(peer.memorize(constant(["x" * 98] * 5000), pool="slow", **condition))
                peer.exists("after the offer").wait(30)
            peers[0].memorize(constant(LONG_LIST)).wait(30)
        for call in calls:
            call.wait(30)


def test_a_padded_wait_keeps_no_memory() -> None:
    fields, _ = VersionedRequest("wait", "never", seconds=20).to_wire(None)
    with node("hub", limits=QUIET) as (hub, listener), hand_moved(listener.port) as idle:
        idle.session.request(pack_call(Opcode.INVOKE, SERVICE, {**fields, "items": bytes(MIB)}))
        for _ in range(2):  # the offer, then the body
            idle.send()
            idle.meet()
        inside = hub.communication
        link = hub.peers[idle.node_id].link
        wait_until(lambda: link.serving == 1, "the request to arrive")  # until then, the memory is free too
        wait_until(lambda: inside._budgets.calls.used == inside._server.decoding.used == 0, "free memory")
        assert link.serving == 1


@pytest.mark.parametrize("greedy", ["link", "pool"])
def test_no_link_and_no_pool_gets_a_whole_budget(greedy: str) -> None:
    budget = MemoryBudget(80)
    for number in range(10):
        owners = {"link": number, "pool": number, greedy: "greedy"}
        budget.ask(10, **owners, use=lambda _: True, wanted=lambda: True)
    assert budget.take(10, "other", "other") is not None
    assert budget.used == 80


def test_small_claims_overtake_a_large_one_but_do_not_starve_it() -> None:
    budget, granted = MemoryBudget(80), list[MemoryClaim]()
    first = budget.take(30, "a", "a")
    budget.ask(60, "b", "b", lambda claim: not granted.append(claim), lambda: True)
    assert [budget.take(10, "c", "c") is not None for _ in range(3)] == [True, True, False]
    assert not granted
    first.release()
    assert granted
