"""Calls in awkward company: awaited, unwaited, interrupted, behind large bodies, beside callers who err."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import pytest

import laila
from laila.codec import Buffer
from laila.entries.call_future import CallFuture
from laila.errors import (
    BadConfig,
    BadValue,
    Busy,
    DeadlineExceeded,
    LailaError,
    LimitExceeded,
    PeerLost,
    ProtocolError,
)
from laila.macros.defaults import DefaultPolicy
from laila.net.futures import Future
from laila.net.limits import Limits
from laila.net.transport import multiplexer
from laila.net.transport.call_order import CallOrder, OrderedCall, PendingCall
from laila.net.transport.reactor import Reactor
from laila.net.wire.messages import Opcode, pack
from laila.peering.peer import Peer
from laila.pools import MemoryPool
from tests.peering.support import FAST, IMPATIENT, SECRET, child, held_up, node
from tests.support.effort import amount
from tests.support.pauses import pause
from tests.support.waiting import wait_until

pytestmark = pytest.mark.real


@pytest.fixture
def limits() -> Limits:
    return FAST


@pytest.fixture
def peer(limits: Limits) -> Iterator[Peer]:
    """A node in another process, as a peer of one here; "x" is in its store."""
    with DefaultPolicy(name="a", limits=limits) as a, child() as (_, port):
        proxy = a.peers[a.communication.add_tcpip_peer("127.0.0.1", port, SECRET)]
        proxy.memorize(laila.constant("value", nickname="x"), pool_nickname="store").wait()
        yield proxy


def ask(peer: Peer) -> CallFuture:
    return peer.remember(nickname="x", pool_nickname="store")


@pytest.fixture
def no_patrol(monkeypatch: pytest.MonkeyPatch) -> None:
    """A call that is left to the reactor's patrol is a few milliseconds late. Without the patrol it gets no answer."""
    monkeypatch.setattr(Reactor, "patrol", lambda reactor, handler: None)


@pytest.mark.usefixtures("no_patrol")
def test_awaited_calls_are_answered_promptly(peer: Peer) -> None:
    """Nobody drives the socket for a task: the I/O thread must watch it at once."""

    async def main() -> list[str]:
        async with asyncio.timeout(120):
            return [(await ask(peer)).data for _ in range(60)]

    assert asyncio.run(main()) == ["value"] * 60


@pytest.mark.parametrize("limits", [IMPATIENT], ids=["impatient"])
def test_unwaited_calls_do_not_starve_their_link(peer: Peer) -> None:
    """Calls that are started again and again and looked at only later are answered all along."""
    calls = []
    for _ in range(int(2 * IMPATIENT.dead_after / 0.01)):
        calls.append(ask(peer))
        time.sleep(0.01)
    early = list(calls)

    def answered() -> bool:
        calls.append(ask(peer))  # they go on, since the link of a caller who pauses is read anyway
        return all(call.done for call in early)

    wait_until(answered)
    assert [call.data for call in calls] == ["value"] * len(calls)
    assert peer.connected


@pytest.mark.usefixtures("no_patrol")
def test_threads_that_share_a_peer_wait_no_longer_than_they_must(peer: Peer) -> None:
    """When the thread that reads has its answer, the others' answers are read without delay."""
    with ThreadPoolExecutor(4) as pool:
        for _ in range(50):  # no later call of a round can read the answers that were left
            assert list(pool.map(lambda _: ask(peer).wait(60).data, range(4))) == ["value"] * 4


LARGE = {
    "an array": np.zeros(1_000_000),
    "a non-empty string": "x" * 40_000,
    "many entries": ["x" * 500] * 100,
}
"""The data of an entry, or of several; all of them are more than one frame holds."""


@pytest.mark.one_poller
@pytest.mark.parametrize("pool", ["store", "durable"])
@pytest.mark.parametrize("kind", LARGE)
def test_a_small_call_does_not_overtake_a_large_one_on_the_same_entry(
    kind: str, pool: str, tmp_path: Path
) -> None:
    """Small frames pass large bodies on the wire; calls on one entry keep their order all the same."""
    data = LARGE[kind]
    values = data if isinstance(data, list) else [data]
    with DefaultPolicy(limits=FAST) as a, child(durable=str(tmp_path / "d.sqlite")) as (_, port):
        peer = a.peers[a.communication.add_tcpip_peer("127.0.0.1", port, SECRET)]
        large = [laila.constant(value, nickname=f"k{number}") for number, value in enumerate(values)]
        for _ in range(3):
            with laila.guarantee:
                peer.memorize(large, pool_nickname=pool)
                middle = peer.remember(nickname="k0", pool_nickname=pool)
                peer.memorize(laila.constant("new", nickname="k0"), pool_nickname=pool)
                last = peer.remember(nickname="k0", pool_nickname=pool)
            assert len(middle.data) == len(values[0])
            assert last.data == "new"


def test_a_large_call_that_never_went_out_holds_up_nobody(peer: Peer) -> None:
    """It was refused here; later calls on the same entry do not wait for its answer."""
    entry = laila.constant(np.arange(1000.0), nickname="refused")
    with pytest.raises(LimitExceeded, match="large values"):
        peer.memorize([entry] * 66_000, pool_nickname="store").wait(60)
    assert peer.exists(entry, pool_nickname="store").wait(60) is False


class Answer:
    """A receiver that keeps the error."""

    error: LailaError | None = None

    def answered(self, envelope: bytes, buffers: tuple[Buffer, ...]) -> None: ...

    def failed(self, error: LailaError) -> None:
        self.error = error


def test_calls_wait_for_earlier_ones_on_each_of_their_entries() -> None:
    """A large one in between stops the others again, and one that cannot be sent does not."""
    order, went = CallOrder(), []
    receivers: dict[str, PendingCall] = {}

    def submit(name: str, ids: str, *, large: bool = False, error: LailaError | None = None) -> Answer:
        def send(receiver: PendingCall) -> None:
            went.append(name)
            receivers[name] = receiver
            if error is not None:
                raise error
            if name == "second":
                submit("late", "a")  # while the calls that waited are being sent

        answer = Answer()
        order.submit(ids, answer, send, large=large)
        return answer

    submit("array a", "a", large=True)
    submit("array b", "b", large=True)
    submit("both", "ab")
    submit("other", "c")
    submit("second", "a")
    refused = submit("refused", "a", large=True, error=PeerLost("not now"))
    submit("array", "aa", large=True)
    submit("last", "a")
    assert went == ["array a", "array b", "other"]
    receivers["array a"].failed(PeerLost("for a test"))
    assert went == ["array a", "array b", "other"]
    receivers["array b"].failed(PeerLost("for a test"))
    assert went[3:] == ["both", "second", "refused", "array"]
    assert isinstance(refused.error, PeerLost)
    receivers["array"].failed(PeerLost("for a test"))
    assert went[7:] == ["last", "late"]
    assert not order.last


def large_and_next(peer: Peer) -> tuple[CallFuture, CallFuture]:
    """A call with a large body, and one on the same entry that waits for it."""
    entry = laila.constant(bytes(1 << 20), nickname="large")
    return peer.memorize(entry, pool_nickname="store"), peer.exists(entry, pool_nickname="store")


def test_a_signal_after_a_large_answer_leaves_no_call_waiting(peer: Peer) -> None:
    def interrupt(_: Future) -> None:
        raise KeyboardInterrupt

    assert peer.link is not None
    with held_up(peer.link._reactor):  # else it may read the answer, and no signal reaches that thread
        large, behind = large_and_next(peer)
        large.add_done_callback(interrupt)
        with pytest.raises(KeyboardInterrupt):
            large.finish(60)
    with pytest.raises(PeerLost):
        behind.wait(60)


def test_a_signal_while_an_error_is_read_ends_the_call(peer: Peer, monkeypatch: pytest.MonkeyPatch) -> None:
    def interrupt(envelope: bytes) -> LailaError:
        if threading.current_thread() is threading.main_thread():  # no signal reaches the I/O thread
            raise KeyboardInterrupt
        return PeerLost("for a test")

    monkeypatch.setattr(multiplexer, "unpack_error", interrupt)
    call = peer.remember("nothing", pool_nickname="store")
    with contextlib.suppress(KeyboardInterrupt):
        call.finish(60)
    with pytest.raises(PeerLost):
        call.wait(60)


def test_a_fork_while_another_thread_orders_its_calls(peer: Peer) -> None:
    """Its lock stays locked in the child, which must not wait for it."""
    link = peer.link
    assert link is not None
    large = OrderedCall((), link._order, CallFuture(Opcode.KEYS, (), True), print, True)
    with link._order._lock:
        link.pending[0] = (large, time.monotonic() + 60)
        pid = os.fork()
        if not pid:
            os._exit(0)
        del link.pending[0]
    try:
        wait_until(lambda: os.waitpid(pid, os.WNOHANG)[0])
    except AssertionError:
        os.kill(pid, signal.SIGKILL)
        raise


def test_interrupts_lose_nothing_for_ever(peer: Peer, monkeypatch: pytest.MonkeyPatch) -> None:
    """Ctrl-C at any instant of a wait: later every call ends, with its value or with PeerLost, and the link works."""
    armed = False

    def interrupted(number: int, frame: object) -> None:
        nonlocal armed
        if armed:  # only while the library is at work, so that the test itself is not broken off
            armed = False
            raise KeyboardInterrupt

    # An interrupt may hit a finalizer of the garbage collector. Python then only reports it.
    report = sys.unraisablehook
    monkeypatch.setattr(sys, "unraisablehook", lambda one: one.exc_type is KeyboardInterrupt or report(one))
    calls: list[CallFuture] = []
    interrupts = 0
    before = signal.signal(signal.SIGALRM, interrupted)
    signal.setitimer(signal.ITIMER_REAL, 0.01, 0.0101)
    try:
        end = time.monotonic() + 120
        while interrupts < amount(30, 150) and time.monotonic() < end:
            call = ask(peer)
            calls.append(call)
            try:
                armed = True
                call.finish(5)
            except KeyboardInterrupt:
                interrupts += 1
            armed = False
            if isinstance(call.exception if call.done else None, PeerLost):
                wait_until(lambda: peer.connected)
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, before)
    assert interrupts > 5
    for call in calls:
        try:
            assert call.wait(60).data == "value"
        except PeerLost:
            continue

    def answers() -> bool:  # after an interrupted send, the I/O thread replaces the link a moment later
        with contextlib.suppress(PeerLost):
            return ask(peer).wait(60).data == "value"
        return False

    wait_until(answers)


@pytest.mark.one_poller
def test_threads_that_wait_for_one_future_all_wake() -> None:
    for _ in range(amount(150, 500)):
        future, woken = Future("x"), []
        threads = [threading.Thread(target=lambda f=future, w=woken: w.append(f.wait(60))) for _ in range(3)]
        for thread in threads:
            thread.start()
        future.resolve(1)
        for thread in threads:
            thread.join(60)
        assert woken == [1, 1, 1]


def test_a_callback_may_wait_for_an_answer_itself(peer: Peer) -> None:
    """It runs in the thread that reads; that thread goes on reading for it."""
    seen: list[object] = []
    for _ in range(20):
        call = ask(peer)
        call.add_done_callback(
            lambda _: seen.append(threading.current_thread().name[:5] == "laila" or ask(peer).wait(60).data)
        )
        assert call.wait(60).data == "value"
    wait_until(lambda: len(seen) == 20)  # the I/O thread wakes the caller before it runs a callback


def test_a_callback_that_raises_harms_nobody_else(peer: Peer, capfd: pytest.CaptureFixture[str]) -> None:
    calls = [ask(peer) for _ in range(20)]
    calls[0].add_done_callback(lambda _: 1 / 0)
    assert [call.wait(60).data for call in calls] == ["value"] * 20
    assert "ZeroDivisionError" in capfd.readouterr().err


def test_a_listener_to_events_that_raises_harms_nobody(capfd: pytest.CaptureFixture[str]) -> None:
    with node("a") as (a, _), child() as (process, port):
        a.communication.events.subscribe(lambda kind, fields: 1 / 0)
        peer = a.peers[a.communication.add_tcpip_peer("127.0.0.1", port, SECRET)]
        pause(process.pid)
        calls = [peer.keys("store") for _ in range(5)]
        process.kill()
        assert all(isinstance(call.exception, PeerLost) or call.data == [] for call in calls)
    assert "ZeroDivisionError" in capfd.readouterr().err


def test_a_callers_mistake_is_the_callers_error(peer: Peer) -> None:
    """Wrong arguments are refused here; the link and the calls of others stay."""
    for pool in (5, b"alpha", ""):
        with pytest.raises(BadValue, match="nickname"):
            peer.remember("x", pool_nickname=pool)  # type: ignore[arg-type]
    with pytest.raises(BadValue, match="peer is named"):
        peer.at(5)  # type: ignore[arg-type]
    with pytest.raises(BadValue, match="Unicode"):
        peer.remember("\ud800").wait()
    assert ask(peer).data == "value"


def test_arguments_in_the_wrong_order_show_no_secret() -> None:
    with DefaultPolicy(limits=FAST) as policy:
        with pytest.raises(BadConfig) as caught:
            policy.communication.add_tcpip_peer("127.0.0.1", SECRET, 7400)  # type: ignore[arg-type]
        assert SECRET not in str(caught.value)
        with pytest.raises(BadConfig, match="host must be a name"):
            policy.communication.add_tcpip_peer(123, 7400, SECRET)  # type: ignore[arg-type]


def test_an_answer_that_does_not_fit_is_an_error_of_that_call(peer: Peer) -> None:
    """More large values in one answer than a message holds: that call fails, the link stays."""
    tiny = [laila.constant(np.full(512, number), nickname=f"n{number}") for number in range(400)]
    ids = [entry.global_id for entry in tiny]
    peer.memorize(tiny, pool_nickname="store").wait(60)
    with pytest.raises(LimitExceeded, match="large values"):
        peer.remember(ids * 170, pool_nickname="store").wait(60)
    assert ask(peer).data == "value"


@pytest.mark.parametrize("op", list(Opcode))
def test_answers_that_make_no_sense_are_not_believed(op: Opcode) -> None:
    answers = (None, -1, "rubbish", [7], {"a": 1}, ["x", None], 3)
    for value in (
        one for one in answers if not (op is Opcode.INVOKE and type(one) is dict)
    ):  # a service may say that
        future = CallFuture(op, ["a", "b"], True)
        future.answered(pack(value), ())
        assert isinstance(future.exception, ProtocolError), value


def test_a_given_up_dial_leaves_no_peer() -> None:
    with node("b") as (b, at_b), DefaultPolicy(name="a", limits=FAST) as a:
        for timeout in (1e-6, 0.0001, 0.0003, 0.0005, 0.001):  # at every stage of a handshake
            with contextlib.suppress(DeadlineExceeded):
                a.communication.remove_peer(
                    a.communication.add_tcpip_peer("127.0.0.1", at_b.port, SECRET, timeout=timeout)
                )
        with held_up(b.communication.reactor), pytest.raises(DeadlineExceeded):
            a.communication.add_tcpip_peer("127.0.0.1", at_b.port, SECRET, timeout=1e-6)
        wait_until(lambda: not b.peers)
        time.sleep(0.3)
        assert (dict(a.peers), dict(b.peers), a.communication.dialers) == ({}, {}, [])
        for _ in range(3):
            peer_id = a.communication.add_tcpip_peer("127.0.0.1", at_b.port, SECRET)
        assert len(a.communication.dialers) == 1
        a.communication.remove_peer(peer_id)
        time.sleep(0.5)
        assert (dict(a.peers), dict(b.peers)) == ({}, {})


def test_a_dial_that_succeeds_as_its_time_runs_out_is_no_error(monkeypatch: pytest.MonkeyPatch) -> None:
    def too_late(future: Future, timeout: float | None) -> None:
        wait_until(lambda: future.done)
        raise DeadlineExceeded("for a test")

    with node("b") as (b, at_b), DefaultPolicy(name="a", limits=FAST) as a, monkeypatch.context() as patch:
        patch.setattr(Future, "finish", too_late)
        assert a.communication.add_tcpip_peer("127.0.0.1", at_b.port, SECRET) == b.global_id
        assert len(a.communication.dialers) == 1


def test_a_pool_that_fails_in_its_own_way_ends_the_call() -> None:
    class Broken(MemoryPool):
        def get(self, key: str) -> None:
            raise RuntimeError("the driver failed")

    with node("a") as (a, _), node("b") as (b, at_b):
        a.memory.extend(Broken(), "broken")
        b.memory.extend(Broken(), "broken")
        peer = a.peers[a.communication.add_tcpip_peer("127.0.0.1", at_b.port, SECRET)]
        with pytest.raises(RuntimeError, match="the driver failed"):
            a.remember("x", pool_nickname="broken").wait(60)
        with pytest.raises(laila.LailaError, match="the driver failed"):
            peer.remember("x", pool_nickname="broken").wait(60)


def test_data_and_result_never_share_what_can_be_written(peer: Peer) -> None:
    array = np.arange(100_000.0)
    peer.memorize(laila.constant(array, nickname="big"), pool_nickname="store").wait()
    first = peer.remember(nickname="big", pool_nickname="store")
    entry = first.result
    first.data[0] = 99
    assert entry.data[0] == 0
    second = peer.remember(nickname="big", pool_nickname="store")
    second.data[0] = 99
    with pytest.raises(BadValue, match="`.result` before `.data`"):
        _ = second.result.data


def test_wait_after_data_gives_the_entries_and_withholds_only_what_was_handed_out(peer: Peer) -> None:
    large, small = laila.variable(np.zeros(100_000), nickname="large"), laila.constant(7)
    peer.memorize([large, small], pool_nickname="store").wait()
    future = peer.remember([large.global_id, small.global_id], pool_nickname="store")
    future.data[0][0] = 99
    first, second = future.wait()
    assert (first.global_id, first.nickname, second) == (large.global_id, "large", small)
    with pytest.raises(BadValue, match="already returned"):
        peer.memorize(first, pool_nickname="store").wait()
    first.data = 1
    assert (first.data, first.evolution) == (1, 1)


def test_a_dataclass_that_computes_in_post_init_comes_back_as_it_was(poller: str) -> None:
    @laila.register(name=f"tests.Doubling.{poller}")
    @dataclass
    class Doubling:
        x: int

        def __post_init__(self) -> None:
            self.x *= 2

    with DefaultPolicy() as policy:
        policy.memorize(laila.constant(Doubling(1), nickname="d")).wait()
        assert policy.remember(nickname="d").data.x == 2


def test_work_handed_to_the_io_thread_is_not_forgotten() -> None:
    """A call that is handed in while others run is run at once too."""
    reactor = Reactor("test", failed=print)  # it has no timers, so a call that is forgotten is never run
    with contextlib.closing(reactor):
        for others in (0, 1):
            done = threading.Event()
            with held_up(reactor):
                reactor.call_soon(lambda done=done: reactor.call_soon(done.set))
                for _ in range(others):
                    reactor.call_soon(lambda: None)
            assert done.wait(60)


def test_more_requests_than_allowed_are_refused() -> None:
    """A peer that ignores max_requests is told so, and what is queued stays bounded."""
    limits = Limits(max_requests=4)
    gate = threading.Event()

    class Slow(MemoryPool):
        capabilities = MemoryPool.capabilities.__class__(durable=False, blocking=True, shared=False)

        def get(self, key: str) -> None:
            gate.wait(60)

    with node("b", limits=limits) as (b, at_b), node("a") as (a, _):
        b.memory.extend(Slow(), "slow")
        peer = a.peers[a.communication.add_tcpip_peer("127.0.0.1", at_b.port, SECRET)]
        assert peer.link is not None
        assert peer.link.peer is not None
        peer.link.peer = peer.link.peer._replace(max_requests=1000)
        calls = [peer.remember(str(number), pool_nickname="slow") for number in range(50)]
        wait_until(lambda: sum(call.done for call in calls) >= 40)
        gate.set()
        refused = sum(isinstance(call.exception, Busy) for call in calls)
        assert refused >= 40


def test_a_rotation_of_the_secret_loses_nobody() -> None:
    """Three rounds: accept the new one too, show the new one, drop the old one; peering works in each."""
    old, new = SECRET, laila.new_secret()
    rounds = [((old, ()), (old, (new,))), ((new, (old,)), (old, (new,))), ((new, (old,)), (new, ()))]
    for (listens, also), (dials, accepts) in rounds:
        with node("a", secret=listens, also_accept=also) as (a, at_a), DefaultPolicy(limits=FAST) as b:
            peer_id = b.communication.add_tcpip_peer("127.0.0.1", at_a.port, dials, also_accept=accepts)
            assert peer_id == a.global_id
