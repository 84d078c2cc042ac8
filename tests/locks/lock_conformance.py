"""What every lock service does, as one suite: subclass LockConformance and give it a `url`.

Two services on one place stand for two nodes; `Locker` is another process. No lease ends during a test,
except in the one of `ExpiringLeases`. test_table_leases.py has the rules of leases, on a manual clock.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from laila.errors import BadValue, LockLost, LockTimeout, LockUnavailable
from laila.locks import Hold, Lock, LockService, connect
from laila.locks.lock_server import ServerSettings
from tests.locks.locker import Locker
from tests.support.effort import amount
from tests.support.waiting import wait_until

SOON = 60.0
"""Seconds within which everything here happens that does not wait for a lease."""
LONG_TTL = 600.0
"""Seconds of a lease that outlasts its test, so that an expiry can neither fail the test nor hide a fault."""

Waiters = Callable[[str], int]

ENDED_BY_THE_SERVER = ("flock", "postgresql", "redis", "etcd")
"""The kinds of service whose server, or the kernel, frees the lock of a dead holder."""


class LockConformance:
    """Subclasses give the fixtures `url` and `waiters`, which counts the requests behind the one holder of a lock."""

    short_waits = amount(10, 1000)

    @pytest.fixture
    def service(self, url: str) -> Iterator[LockService]:
        with connect(url, node="here") as service:
            yield service

    @pytest.fixture
    def another(self, url: str) -> Iterator[LockService]:
        """What another node has: it shares nothing with `service` but the place."""
        with connect(url, node="another") as service:
            yield service

    @pytest.fixture
    def other(self, url: str) -> Iterator[Locker]:
        """Another process on the same place."""
        with Locker(url) as locker:
            yield locker

    # --- exclusion

    def test_other_processes_are_kept_out(self, service, other):
        """Exclusion holds in both directions between two processes."""
        with service.lock("a").acquire(0):
            assert "LockTimeout" in other("acquire", "a", 0)
        assert isinstance(other("acquire", "a", SOON), int)
        assert service.lock("a").try_acquire() is None
        other("release", "a")
        service.lock("a").acquire(SOON).release()

    def test_other_threads_are_kept_out(self, service):
        """A second thread of this process, with the same Lock object, is refused and not told that it re-enters."""
        lock = service.lock("a")
        with lock.acquire(0), ThreadPoolExecutor(1) as pool:
            assert pool.submit(lock.try_acquire).result(SOON) is None

    def test_names_do_not_disturb_each_other(self, service, another):
        """Another name is another lock."""
        with service.lock("a").acquire(0), service.lock("b").acquire(0), another.lock("c").acquire(0):
            assert another.lock("b").try_acquire() is None

    @pytest.mark.parametrize("first", [False, True])
    @pytest.mark.parametrize("second", [False, True])
    def test_shared_holds_go_with_each_other_only(self, service, another, first, second):
        """Shared with shared; every pair that has an exclusive one in it is refused."""
        with service.lock("a").acquire(0, shared=first):
            got = another.lock("a").try_acquire(shared=second)
            assert (got is not None) == (first and second)
            if got is not None:
                got.release()

    def test_four_processes_never_overlap(self, url):
        """Of processes that hammer one lock no exclusive hold overlaps any other one, and tokens rise in their order.

        Shared holds have the token of the last exclusive one.
        """
        turns = amount(4, 30)
        intervals = sorted(self._hammered(url, turns=turns, share=0.3))
        assert len(intervals) == 4 * turns
        exclusive = [each for each in intervals if not each[3]]
        assert len(intervals) / 3 < len(exclusive) < len(intervals)
        for one in exclusive:
            start, end, token, _ = one
            for other in intervals:
                if other is one:
                    continue
                other_start, other_end, other_token, shared = other
                assert other_end <= start or end <= other_start
                if end <= other_start:
                    assert other_token > token or (shared and other_token == token)

    def test_threads_never_overlap(self, service):
        """Eight threads with one Lock object: at most one is inside."""
        lock, inside, seen = service.lock("a"), [0], []
        turns = amount(2, 10)

        def work() -> None:
            for _ in range(turns):
                with lock.acquire(SOON * 3) as hold:
                    inside[0] += 1
                    seen.append((inside[0], hold.token))
                    time.sleep(0.0005)
                    inside[0] -= 1

        with ThreadPoolExecutor(8) as pool:
            for each in [pool.submit(work) for _ in range(8)]:
                each.result(SOON * 4)
        assert [count for count, _ in seen] == [1] * 8 * turns
        assert [token for _, token in seen] == sorted({token for _, token in seen})

    # --- fencing tokens

    def test_tokens_rise_with_every_exclusive_hold(self, service, another):
        """Each token is greater than all before, on whichever node it is acquired."""
        tokens = []
        for each in [service, another, service, service, another]:
            with each.lock("a").acquire(0) as hold:
                tokens.append(hold.token)
        assert tokens == sorted(set(tokens))

    def test_tokens_rise_over_services_and_processes(self, url, service, other):
        """A service that was closed and opened again, and another process, go on where the last one stopped."""
        with service.lock("a").acquire(0) as hold:
            first = hold.token
        service.close()
        second = other("acquire", "a", SOON)
        other("release", "a")
        with connect(url) as fresh, fresh.lock("a").acquire(SOON) as hold:
            assert first < second < hold.token

    def test_shared_holds_carry_the_last_exclusive_token(self, service, another):
        """A reader learns which writer was the last before it."""
        with service.lock("a").acquire(0) as hold:
            token = hold.token
        with (
            another.lock("a").acquire(0, shared=True) as one,
            service.lock("a").acquire(0, shared=True) as two,
        ):
            assert (one.token, two.token) == (token, token)
            assert one.shared
        with service.lock("a").acquire(0) as hold:
            assert hold.token > token
            assert not hold.shared

    # --- waiting

    def test_a_timeout_waits_that_long_and_says_who_holds_it(self, service, another):
        """LockTimeout names host, node, process and purpose of the holder, and how long it waited."""
        with service.lock("a").acquire(0, purpose="a long story"):
            before = time.monotonic()
            with pytest.raises(LockTimeout) as caught:
                another.lock("a").acquire(0.05)
            assert time.monotonic() - before >= 0.05
        for part in ("'a'", f"pid {os.getpid()}", "node here", "a long story", "0.05 s"):
            assert part in str(caught.value)
        assert f"pid {os.getpid()}" in caught.value.holder

    def test_a_waiter_gets_it_when_it_is_released(self, service, another, waiters):
        """A blocked thread goes on after the release, whether its wait has an end or none."""
        for timeout in (SOON, None):
            hold = service.lock("a").acquire(0)
            with ThreadPoolExecutor(1) as pool:
                waiting = pool.submit(another.lock("a").acquire, timeout)
                wait_until(lambda: waiters("a"))
                assert not waiting.done()
                hold.release()
                got = waiting.result(SOON)
            assert got.token > hold.token
            got.release()

    def test_timed_out_waiter_leaves_the_queue(self, service, another):
        """After a timeout the lock is free for all when its holder lets go, also for the one who gave up."""
        mine, theirs = service.lock("a"), another.lock("a")
        hold = mine.acquire(0)
        for _ in range(3):
            with pytest.raises(LockTimeout):
                theirs.acquire(0.01)
        hold.release()
        mine.acquire(SOON).release()
        theirs.acquire(SOON).release()
        mine.acquire(SOON).release()

    def test_short_timeouts_under_contention_leave_it_free(self, url, service):
        """Many waits end just as the lock is granted. The services stay open, since closing would release it."""

        def compete(lock: Lock) -> None:
            for turn in range(self.short_waits):
                timeout, shared = 0.001 * (1 + turn % 6), turn % 5 == 4
                with contextlib.suppress(LockTimeout), lock.hold(timeout, shared=shared):
                    time.sleep(0.002)

        with contextlib.ExitStack() as stack, ThreadPoolExecutor(4) as pool:
            list(pool.map(compete, [stack.enter_context(connect(url)).lock("a") for _ in range(4)]))
            service.lock("a").acquire(SOON).release()

    def test_no_reader_overtakes_a_waiting_writer(self, service, another, waiters):
        """Neither one that waits, nor one that only tries."""
        lock = service.lock("a")
        with ThreadPoolExecutor(1) as pool, lock.shared() as reader:
            writing = pool.submit(another.lock("a").acquire, SOON)
            wait_until(lambda: waiters("a"))
            for timeout in (0, 0.05):
                with pytest.raises(LockTimeout):
                    asyncio.run(lock.acquire_async(timeout, shared=True))
            reader.release()
            writing.result(SOON).release()
        with lock.shared(SOON) as hold:
            assert hold.token == writing.result().token

    def test_readers_go_on_when_the_writer_before_them_gives_up(self, service, another, waiters):
        async def main() -> None:
            writing = asyncio.create_task(another.lock("a").acquire_async())
            await asyncio.to_thread(wait_until, lambda: waiters("a"))
            reading = asyncio.create_task(service.lock("a").acquire_async(SOON, shared=True))
            await asyncio.sleep(0)
            writing.cancel()
            (await reading).release()

        with service.lock("a").shared():
            asyncio.run(main())

    # --- holds

    def test_a_hold_lasts_until_it_is_released(self, service):
        """`lost` is False and `check` silent while held; afterwards `lost` is True and `check` raises."""
        hold = service.lock("a").acquire(0)
        assert not hold.lost
        hold.check()
        assert not service.lock("a").lost
        hold.release()
        assert hold.lost
        assert service.lock("a").lost
        with pytest.raises(LockLost, match="released"):
            hold.check()

    def test_wait_lost_returns_when_the_hold_ends(self, service):
        """False after its timeout while the lock is held, and True once another thread has released it."""
        hold = service.lock("a").acquire(0)
        assert not hold.wait_lost(0)
        assert not asyncio.run(hold.wait_lost_async(0.01))
        with ThreadPoolExecutor(2) as pool:
            waits = [pool.submit(hold.wait_lost, SOON), pool.submit(asyncio.run, hold.wait_lost_async(SOON))]
            assert not hold.wait_lost(0.01)
            assert not any(wait.done() for wait in waits)
            hold.release()
            assert [wait.result(SOON) for wait in waits] == [True, True]
        assert hold.remaining == 0
        for grace in (-1, float("nan"), service.ttl):
            with pytest.raises(BadValue, match="grace"):
                hold.wait_lost(0, grace=grace)

    def test_releasing_twice_does_not_take_it_from_the_next(self, service, another):
        """A second release is nothing, even when somebody else, or the same thread anew, holds it by then."""
        hold = service.lock("a").acquire(0)
        hold.release()
        with another.lock("a").acquire(SOON) as theirs:
            hold.release()
            assert service.lock("a").try_acquire() is None
            assert not theirs.lost
        with service.lock("a").acquire(SOON) as mine:
            hold.release()
            assert service.lock("a").held is mine
            assert another.lock("a").try_acquire() is None

    def test_another_thread_may_release(self, service, another):
        """A hold may be passed on."""
        hold = service.lock("a").acquire(0)
        with ThreadPoolExecutor(1) as pool:
            pool.submit(hold.release).result(SOON)
        another.lock("a").acquire(SOON).release()
        service.lock("a").acquire(SOON).release()

    # --- who holds it

    def test_the_holder_is_named(self, service, another):
        """Both sides see node, process, purpose and token of the exclusive holder, and nobody when it is free."""
        mine, theirs = service.lock("a"), another.lock("a")
        assert mine.holder() is None
        before = time.time()
        with mine.acquire(0, purpose="testing") as hold:
            for holder in (mine.holder(), theirs.holder()):
                assert holder is not None
                assert (holder.node, holder.pid, holder.purpose) == ("here", os.getpid(), "testing")
                assert holder.token == hold.token
                assert before - SOON <= holder.since <= time.time() + SOON  # some servers estimate their time
        assert mine.holder() is None
        assert theirs.holder() is None

    def test_only_living_processes_keep_their_locks(self, url, waiters):
        with _death_of_a_process(url, waiters):
            pass

    def test_a_purpose_may_be_any_text(self, service, another):
        """Line breaks, quotes, other alphabets and great length do no harm; what is not text is refused."""
        lock = service.lock("a")
        for purpose in ("two\nlines\0", "'quoted' \"twice\"", "ключ 鍵 🔑" * 30, "x" * 5000, "| a=b |"):
            with lock.acquire(0, purpose=purpose):
                holder = another.lock("a").holder()
                assert holder is not None
                assert holder.pid == os.getpid()
                assert "\n" not in str(holder)
        with pytest.raises(BadValue, match="purpose"):
            lock.acquire(0, purpose=b"bytes")

    # --- asyncio

    def test_cancelling_a_wait_leaks_nothing(self, service, another):
        """Tasks that are cancelled while they wait, or just as they get it, hold nothing afterwards."""
        lock, theirs = service.lock("a"), another.lock("a")

        async def main() -> None:
            for delay in (0, 0, 0.0001, 0.0005, 0.001, 0.005, 0.02):
                hold = await theirs.acquire_async(SOON)
                waiting = [asyncio.create_task(lock.acquire_async(SOON)) for _ in range(3)]
                await asyncio.sleep(delay)
                for each in waiting[:2]:
                    each.cancel()
                await hold.release_async()
                got = await waiting[2]
                assert not got.lost
                await got.release_async()
                for each in waiting[:2]:
                    try:
                        kept = await each
                    except asyncio.CancelledError:
                        continue
                    await kept.release_async()

        asyncio.run(asyncio.wait_for(main(), SOON * 3))
        theirs.acquire(SOON).release()
        lock.acquire(SOON).release()

    def test_cancelling_as_it_is_granted_leaks_nothing(self, service, another):
        """A task that is cancelled in the moment of the grant does not keep the lock."""
        lock = service.lock("a")

        async def main() -> None:
            for delay in (0, 0.0001, 0.0003, 0.0006, 0.001, 0.002, 0.005):
                asking = asyncio.create_task(lock.acquire_async(SOON))
                await asyncio.sleep(delay)
                asking.cancel()
                with contextlib.suppress(asyncio.CancelledError):
                    await (await asking).release_async()
                (await lock.acquire_async(SOON)).release()

        asyncio.run(asyncio.wait_for(main(), SOON * 3))
        another.lock("a").acquire(SOON).release()

    # --- names, closing, forks

    @pytest.mark.parametrize("name", ["x" * 120, "ключ", "a b", "a@b,c=d~1.lock"])
    def test_every_good_name_locks(self, service, another, name):
        """Long names, other alphabets and spaces are names too."""
        with service.lock(name).acquire(0):
            assert another.lock(name).try_acquire() is None

    def test_closing_the_service_releases(self, url, service):
        """Its locks are free for others and lost for their holders, and it gives no more."""
        theirs = connect(url)
        lock = theirs.lock("a")
        hold = lock.acquire(0)
        theirs.close()
        theirs.close()
        assert hold.lost
        service.lock("a").acquire(SOON).release()
        with pytest.raises(LockUnavailable, match="closed"):
            lock.acquire(0)
        with pytest.raises(LockUnavailable, match="closed"):
            theirs.lock("b")

    def test_closing_ends_the_waits(self, url, service, waiters):
        """A thread that waits while its service is closed ends with LockUnavailable."""
        with service.lock("a").acquire(0), ThreadPoolExecutor(1) as pool:
            theirs = connect(url)
            waiting = pool.submit(theirs.lock("a").acquire, SOON * 3)
            wait_until(lambda: waiters("a"))
            theirs.close()
            with pytest.raises(LockUnavailable, match="closed"):
                waiting.result(SOON)

    def test_a_forked_child_holds_nothing(self, service, other):
        """The child's copy is lost, its release changes nothing for the parent, and it is refused as anybody."""
        assert other("fork", "a") == {
            "child": {"lost": True, "held": False, "acquired": False},
            "parent lost": False,
        }
        assert service.lock("a").try_acquire() is None
        other("release", "a")
        service.lock("a").acquire(SOON).release()

    def test_threads_and_services_come_and_go(self, url):
        """Opening and closing leaves neither descriptors nor threads behind."""
        with connect(url) as service, service.lock("warm").acquire(0):
            pass
        descriptors, threads = _descriptors(), threading.active_count()
        for turn in range(amount(2, 5)):
            with connect(url) as service:
                for name in ("a", "b", f"c{turn}"):
                    service.lock(name).acquire(SOON).release()
        wait_until(lambda: _descriptors() <= descriptors)  # a link to a node closes in the background
        wait_until(lambda: threading.active_count() <= threads)

    # --- parts

    @staticmethod
    def _hammered(url: str, *, turns: int, share: float) -> list[list[float]]:
        """Intervals of four processes; every one of them must have had its turns."""
        lockers = [Locker(url, node=f"n{i}") for i in range(4)]
        try:
            for each in lockers:
                each.send("hammer", "a", turns, 0.001, share)
            return [interval for each in lockers for interval in each.answer(max(60, 10 * turns))]
        finally:
            for each in lockers:
                each.__exit__()


class ExpiringLeases:
    """For a conformance suite whose holds end by themselves, and whose `url` has LONG_TTL."""

    def test_only_living_processes_keep_their_locks(self, url, waiters):
        """The one test that waits for the server to end leases, which therefore has all the cases at once.

        A process that was paused for longer than its lease is overtaken, and learns it.
        """
        url = url.replace(f"ttl={LONG_TTL}", f"ttl={ServerSettings().ttl}")
        with _death_of_a_process(url, waiters) as service, Locker(url) as paused:
            token = paused("acquire", "paused writer", SOON)
            paused("acquire", "paused reader", SOON, True)
            paused.stop()
            holds = [service.lock(name).acquire(SOON) for name in ("paused writer", "paused reader")]
            assert holds[0].token > token
            paused.go_on()
            for hold in holds:
                assert "lease" in paused("loss", hold.name)
                assert paused("release", hold.name) == "released"
                assert not hold.lost


@contextlib.contextmanager
def _death_of_a_process(url: str, waiters: Waiters) -> Iterator[LockService]:
    """Kill a process that writes, reads and waits. After the block, only the holds of a living service must remain."""

    def first_try(name: str, *, shared: bool = False) -> Hold | None:
        """A periodic job is a new process each time, and never waits for its lock."""
        with connect(url) as newcomer:
            return newcomer.lock(name).try_acquire(shared=shared)

    with connect(url) as service, Locker(url) as dying:
        living = [service.lock("awaited").acquire(0), service.lock("read").acquire(0, shared=True)]
        token = dying("acquire", "written", SOON)
        dying("acquire", "unwanted", SOON)
        dying("acquire", "read", SOON, True)
        dying.send("acquire", "awaited", None)
        wait_until(lambda: waiters("awaited"))
        assert service.lock("unwanted").holder().pid == dying.pid
        dying.kill()
        yield service
        wait_until(lambda: service.lock("unwanted").holder() is None)
        if service.kind in ENDED_BY_THE_SERVER:
            wait_until(lambda: service.lock("written").holder() is None)
            assert first_try("written").token > token
        else:  # each client judges a lease for itself, which the tests of these services show on a clock
            assert wait_until(lambda: first_try("written")).token > token
        for hold in living:
            assert not hold.wait_lost(0, grace=0)
            assert first_try(hold.name) is None
            hold.release()
        wait_until(lambda: first_try("read"))
        wait_until(lambda: first_try("awaited", shared=True))


def _descriptors() -> int:
    return len(list(Path("/proc/self/fd").iterdir()))
