"""flock locks keep the conformance suite, and say what becomes of their files."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import fcntl
import json
import os
import select
import signal
import subprocess
import sys
import threading
import time
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from laila.errors import BadName, BadValue, LockLost, LockReentered, LockTimeout, LockUnavailable
from laila.locks import FlockService, Hold, Lock, LockService, connect
from laila.locks.lockfile import LockDirectory
from laila.locks.waiters import WaitersFile
from laila.locks.writer_heartbeat import STALLED_AFTER
from tests.locks.lock_conformance import SOON, LockConformance, Waiters
from tests.locks.locker import ROOT, Locker
from tests.support import forked
from tests.support.clock import ManualClock
from tests.support.effort import amount
from tests.support.waiting import wait_until

pytestmark = pytest.mark.real


class TestFlock(LockConformance):
    """The suite, and the behaviour of `Lock` that is the same for every service."""

    @pytest.fixture
    def url(self, tmp_path: Path) -> str:
        return f"flock:{tmp_path}/locks"

    @pytest.fixture
    def waiters(self, url: str) -> Waiters:
        return partial(has_waiters, Path(url.removeprefix("flock:")))

    @pytest.fixture
    def holder(self, url: str) -> Iterator[LockService]:
        """A service for the first reader only, because its next request skips the queue during its time slice."""
        with connect(url) as service:
            yield service

    def test_no_reader_overtakes_a_waiting_writer(self, url, holder, waiters):
        """However long the writer waits, because its heartbeat goes on."""
        clock = ManualClock()
        with (
            ThreadPoolExecutor(1) as pool,
            connect(url, clock=clock) as service,
            connect(url, clock=clock) as another,
        ):
            with holder.lock("a").shared():
                writing = pool.submit(another.lock("a").acquire)
                clock.until_waiting(1)  # the heartbeat
                wait_until(partial(waiters, "a"), "the writer to wait")
                for timeout in (0, 0.01, 2 * STALLED_AFTER, 0):
                    with pytest.raises(LockTimeout):
                        clock.run(partial(service.lock("a").acquire, timeout, shared=True))
            writing.result(SOON).release()

    def test_a_writer_whose_heartbeat_has_stopped_is_overtaken(self, url, holder, waiters):
        clock = ManualClock()
        stopped = ManualClock()
        with (
            ThreadPoolExecutor(1) as pool,
            connect(url, clock=clock) as service,
            connect(url, clock=stopped) as another,
        ):
            with holder.lock("a").shared():
                writing = pool.submit(another.lock("a").acquire)
                stopped.until_waiting(1)
                wait_until(partial(waiters, "a"), "the writer to wait")
                began = clock.now()
                clock.run(partial(service.lock("a").acquire, shared=True), limit=2 * STALLED_AFTER).release()
                assert clock.now() - began == pytest.approx(STALLED_AFTER, abs=0.1)
            writing.result(SOON).release()

    # --- blocks that move, as the dependencies and streamed responses of web frameworks do

    def test_a_block_may_end_in_another_thread(self, service, another):
        block = _block(service.lock("a"))
        hold = next(block)
        with ThreadPoolExecutor(1) as pool:
            pool.submit(next, block, None).result(SOON)
        assert hold.loss == "it was released"
        another.lock("a").acquire(SOON).release()

    def test_a_block_may_end_in_another_task(self, service, another):
        async def stream() -> AsyncIterator[None]:
            async with service.lock("a"):
                yield

        async def main() -> None:
            block = stream()
            for _ in range(2):
                await asyncio.gather(anext(block, None))

        asyncio.run(main())
        another.lock("a").acquire(SOON).release()

    def test_a_worker_thread_may_wait_for_a_block_that_it_began_for_another_request(self, service):
        """A framework runs each request in a context of its own, so this is no re-entry."""
        lock = service.lock("a", timeout=0.01)
        first, second = _block(lock), _block(lock)
        with ThreadPoolExecutor(1) as worker:
            worker.submit(contextvars.copy_context().run, next, first).result(SOON)
            with pytest.raises(LockTimeout):
                worker.submit(contextvars.copy_context().run, next, second).result(SOON)
        first.close()

    @pytest.mark.parametrize("first_to_end", [0, 1])
    def test_a_block_releases_only_its_own_hold(self, service, first_to_end):
        """Two blocks of one Lock object are open at once if the hold of the first has ended early."""
        lock = service.lock("a")
        blocks = _block(lock), _block(lock)
        next(blocks[0]).release()
        later = next(blocks[1])
        blocks[first_to_end].close()
        assert later.lost == (first_to_end == 1)
        blocks[1 - first_to_end].close()
        assert later.lost

    # --- re-entrancy, and the rest of the interface

    def test_asking_again_is_refused_at_once(self, service):
        """The holder's second request raises LockReentered in whatever form, also through another Lock object."""
        lock = service.lock("a")
        with lock:
            for again in (lock, service.lock("a")):
                with pytest.raises(LockReentered, match="'a'"):
                    again.acquire(SOON)
                with pytest.raises(LockReentered):
                    again.try_acquire()
                with pytest.raises(LockReentered):
                    with again:
                        pass
        lock.acquire(0).release()

    @pytest.mark.parametrize("timeout", [-1, float("nan")])
    def test_a_timeout_that_is_no_time_is_refused(self, service, timeout):
        """BadValue, and nothing is held."""
        lock = service.lock("a")
        with pytest.raises(BadValue, match="timeout"):
            lock.acquire(timeout)
        lock.acquire(0).release()

    def test_asking_again_for_a_shared_hold_is_refused(self, service):
        """A waiting writer in between would make it wait for itself."""
        with service.lock("a").shared():
            with pytest.raises(LockReentered):
                service.lock("a").acquire(SOON, shared=True)
            with pytest.raises(LockReentered):
                service.lock("a").acquire(SOON)

    def test_a_task_that_asks_again_is_refused(self, service):
        """Tasks are holders of their own: the same task is refused, another one waits."""
        lock = service.lock("a")

        async def main() -> None:
            async with lock:
                with pytest.raises(LockReentered):
                    await lock.acquire_async(SOON)
                with pytest.raises(LockTimeout):
                    await asyncio.create_task(lock.acquire_async(0.05))
                await asyncio.create_task(blocked())

        async def blocked() -> None:
            with pytest.raises(LockReentered, match="event loop"):
                lock.acquire(SOON)  # would block the loop whose other task must release
            assert lock.try_acquire() is None

        asyncio.run(asyncio.wait_for(main(), SOON))
        lock.acquire(SOON).release()  # a waiter that gave up may have it for an instant yet

    def test_a_task_may_ask_again_while_its_cancelled_release_runs(self, service, monkeypatch):
        lock, may_unlock = service.lock("a"), threading.Event()
        unlock = lock.state.unlock
        monkeypatch.setattr(lock.state, "unlock", lambda file: may_unlock.wait(SOON) and unlock(file))

        async def main() -> None:
            with pytest.raises(asyncio.CancelledError):
                async with lock:
                    asyncio.current_task().cancel()
            assert lock.try_acquire() is None
            may_unlock.set()
            async with lock as hold:
                assert lock.held is hold

        asyncio.run(main())

    def test_an_exit_stack_never_releases_a_later_hold(self, service):
        lock, first = service.lock("a"), contextlib.ExitStack()
        first.enter_context(lock).release()
        with contextlib.ExitStack() as second:
            later = second.enter_context(lock)
            first.close()
            assert not later.lost
        assert later.lost

    def test_context_managers_release(self, service, another):
        """`with lock`, `lock.hold()` and `lock.shared()` hold inside and release at the end, also after an error."""
        lock, theirs = service.lock("a"), another.lock("a")
        ways = [lambda: lock, lock.hold, lambda: lock.hold(1, purpose="x"), lock.shared]
        for way in ways:
            with pytest.raises(ZeroDivisionError):
                with way() as hold:
                    assert not hold.lost
                    assert lock.held is hold
                    assert theirs.try_acquire() is None
                    raise ZeroDivisionError
            assert hold.lost
            assert lock.held is None
            theirs.acquire(SOON).release()

    def test_with_waits_as_long_as_the_lock_says(self, service, another):
        """The timeout given to `lock()` is the one of `with`."""
        with service.lock("a"):
            with pytest.raises(LockTimeout, match=r"0\.1 s"):
                with another.lock("a", timeout=0.1):
                    pass

    def test_async_with_holds_and_the_loop_goes_on(self, service, another, waiters):
        """While a task waits for the lock, other tasks run; then it holds it."""
        hold = service.lock("a").acquire(0)
        lock = another.lock("a")

        async def main() -> None:
            async def waiter() -> int:
                async with lock as got:
                    assert service.lock("a").try_acquire() is None
                    return got.token

            waiting = asyncio.create_task(waiter())
            await asyncio.to_thread(wait_until, lambda: waiters("a"))
            assert not waiting.done()
            hold.release()
            assert await waiting > hold.token

        asyncio.run(asyncio.wait_for(main(), SOON))
        service.lock("a").acquire(SOON).release()

    def test_async_shared_and_timed(self, service, another):
        """`async with lock.shared()` and `lock.hold(...)`; a timeout raises in the task."""

        async def main() -> None:
            async with service.lock("a").shared() as one, another.lock("a").shared() as two:
                assert one.shared
                assert two.shared
            async with service.lock("a").hold(5, purpose="async"):
                with pytest.raises(LockTimeout, match="async"):
                    await another.lock("a").acquire_async(0.05)

        asyncio.run(asyncio.wait_for(main(), SOON))

    @pytest.mark.parametrize("name", ["../escape", "", ".hidden", "a/b", "x" * 121, "line\nbreak", 7])
    def test_names_are_checked(self, service, name):
        """An invalid name of a lock is BadName before anything is touched."""
        with pytest.raises(BadName):
            service.lock(name)


@pytest.fixture
def place(tmp_path: Path) -> Path:
    return tmp_path / "locks"


@pytest.fixture
def service(place: Path) -> Iterator[FlockService]:
    with FlockService(place, node="here") as service:
        yield service


@pytest.fixture
def another(place: Path) -> Iterator[LockService]:
    with connect(str(place), node="another") as service:
        yield service


def _block(lock: Lock) -> Iterator[Hold]:
    with lock as hold:
        yield hold


def has_waiters(place: Path, name: str = "a") -> bool:
    with contextlib.closing(WaitersFile(LockDirectory(place), name)) as gate:
        return gate.occupied()


@contextmanager
def naive(path: Path, mode: int = fcntl.LOCK_EX) -> Iterator[None]:
    """What programs without laila do, such as the store this library replaces: truncate, then lock."""
    with path.open("w") as file:
        fcntl.flock(file, mode | fcntl.LOCK_NB)
        yield


class TestRecord:
    """What the lock file says."""

    def test_a_person_can_read_it(self, service: FlockService, place: Path) -> None:
        """Token, process, node and purpose stand in the file as text."""
        with service.lock("a").acquire(0, purpose="indexing") as hold:
            text = (place / "a.lock").read_text()
        head, body, *_, end = text.splitlines()
        assert head == f"laila lock, last taken with token {hold.token:20d} by"
        assert end == f"end of token {hold.token:20d}"
        record = json.loads(body)
        assert (record["pid"], record["node"], record["purpose"]) == (os.getpid(), "here", "indexing")

    @pytest.mark.parametrize("damage", [b"", b"\0" * 512, b"garbage\n", None])
    def test_tokens_rise_over_a_damaged_record(
        self, service: FlockService, another: LockService, place: Path, damage: bytes | None
    ) -> None:
        """Truncated, zeroed, overwritten or with one wrong digit: the next token is greater than all before."""
        with another.lock("a").acquire(0) as hold:
            before = hold.token
        content = (place / "a.lock").read_bytes()
        at = content.rindex(str(before).encode())
        (place / "a.lock").write_bytes(content[:at] + b"9" + content[at + 1 :] if damage is None else damage)
        with service.lock("a").acquire(0) as hold:
            assert before < hold.token < before + 10**9
        with another.lock("a").acquire(0) as later:
            assert later.token > hold.token

    def test_tokens_rise_where_the_other_clock_is_ahead(self, service: FlockService, place: Path) -> None:
        """A truncated file does not lower tokens, though they were given by a node whose clock is an hour ahead."""
        code = (
            "import sys, time; ahead = time.time() + 3600; time.time = lambda: ahead\n"
            "from laila.locks import connect\n"
            "with connect(sys.argv[1]) as service, service.lock('a').acquire(0) as hold: print(hold.token)"
        )
        far = int(run(code, place))
        assert far > (time.time() + 3000) * 1e6
        (place / "a.lock").write_bytes(b"")
        with service.lock("a").acquire(0) as hold:
            assert hold.token > far
        (place / "a.lock").unlink()
        with service.lock("a").acquire(0) as later:
            assert later.token > hold.token

    def test_tokens_rise_over_an_older_record(self, service: FlockService, place: Path) -> None:
        """A lock file that was restored from a copy does not take a service back that saw a later one."""
        ahead = int(time.time() * 1e6) + 10**10
        lock = service.lock("a")
        lock.acquire(0).release()
        older = (place / "a.lock").read_bytes()
        digits = older[-21:-1]
        (place / "a.lock").write_bytes(older.replace(digits, b"%20d" % ahead))
        with lock.acquire(0) as hold:
            assert hold.token == ahead + 1
        (place / "a.lock").write_bytes(older)
        with lock.acquire(0) as hold:
            assert hold.token == ahead + 2

    def test_a_shared_hold_changes_nothing(self, service: FlockService, place: Path) -> None:
        """Readers do not write; before any exclusive hold their token is 0."""
        with service.lock("a").shared() as hold:
            assert hold.token == 0
        assert (place / "a.lock").read_bytes() == b""


class TestLoss:
    """What a holder is told when the file is no longer what it locked."""

    def test_a_removed_file(self, service: FlockService, another: LockService, place: Path) -> None:
        """The hold is lost and stays so; others lock a new file; releasing is silent."""
        hold = service.lock("a").acquire(0)
        (place / "a.lock").unlink()
        assert hold.lost
        with pytest.raises(LockLost, match="removed"):
            hold.check()
        with another.lock("a").acquire(0) as later:
            assert later.token > hold.token
            hold.release()
            assert service.lock("a").try_acquire() is None
            assert not later.lost

    def test_a_replaced_file(self, service: FlockService, place: Path) -> None:
        """Also for a shared hold; putting the old file back does not make it whole again."""
        for shared in (False, True):
            with service.lock("a").acquire(0, shared=shared) as hold:
                assert not hold.lost
                (place / "a.lock").rename(place / "away")
                (place / "a.lock").touch()
                assert hold.lost
                (place / "away").replace(place / "a.lock")
                with pytest.raises(LockLost, match="replaced"):
                    hold.check()

    def test_an_overtaken_holder(self, service: FlockService, another: LockService, place: Path) -> None:
        """A greater token in the file: somebody was let in, as a file server does after a lease ran out."""
        with another.lock("b").acquire(0) as greater, service.lock("a").acquire(0) as hold:
            record = (place / "b.lock").read_bytes().replace(b"%d" % greater.token, b"%d" % (hold.token + 1))
            (place / "a.lock").write_bytes(record)
            with pytest.raises(LockLost, match=r"overtaken by pid \d+ on .*another"):
                hold.check()
            assert hold.lost

    def test_a_descriptor_that_fails(self, service: FlockService, another: LockService) -> None:
        """EBADF, ESTALE, ENOTCONN and EIO all come out of reading: the hold is lost, releasing is silent."""
        hold = service.lock("a").acquire(0)
        useless = os.open("/", os.O_PATH)
        os.dup2(useless, hold.file.fd, inheritable=False)  # type: ignore[attr-defined]  # a FlockHold
        os.close(useless)
        assert hold.lost
        with pytest.raises(LockLost, match="EBADF"):
            hold.check()
        hold.release()
        another.lock("a").acquire(SOON).release()

    def test_a_truncated_file_is_no_loss(self, service: FlockService, place: Path) -> None:
        """The naive program truncates before it waits: the lock stands nevertheless, and tokens rise behind it."""
        with service.lock("a").acquire(0) as hold:
            with pytest.raises(BlockingIOError):
                with naive(place / "a.lock"):
                    pass
            assert (place / "a.lock").read_bytes() == b""
            assert not hold.lost
            hold.check()
        with service.lock("a").acquire(0) as later:
            assert later.token > hold.token

    @pytest.mark.parametrize("how", ["removed", "replaced", "directory moved"])
    def test_a_file_that_changed_between_holds(
        self, service: FlockService, another: LockService, place: Path, how: str
    ) -> None:
        """The next acquisition, however soon, locks what the path leads to now, and so excludes everybody else."""
        lock = service.lock("a")
        for _ in range(20):
            lock.acquire(0).release()
        if how == "removed":
            (place / "a.lock").unlink()
        elif how == "replaced":
            (place / "new").touch()
            (place / "new").replace(place / "a.lock")
        else:
            place.rename(place.with_name("moved"))
            place.mkdir()
        with lock.acquire(0) as hold:
            assert another.lock("a").try_acquire() is None
            assert not hold.lost

    def test_a_waiter_at_a_replaced_file(
        self, service: FlockService, another: LockService, place: Path
    ) -> None:
        """A waiter for a file that was replaced gets the new one, though the old is held for ever."""
        hold = service.lock("a").acquire(0)
        got: list[Any] = []
        waiter = threading.Thread(target=lambda: got.append(another.lock("a").acquire(SOON)))
        waiter.start()
        wait_until(lambda: has_waiters(place))
        (place / "a.lock").unlink()
        waiter.join(SOON)
        assert hold.lost
        assert not got[0].lost
        got[0].release()
        hold.release()


class TestNaive:
    """Programs that lock the same file without laila."""

    def test_both_sides_exclude(self, service: FlockService, place: Path) -> None:
        """They keep us out, we keep them out, and readers go with readers."""
        lock = service.lock("a")
        lock.acquire(0).release()
        with naive(place / "a.lock"):
            assert lock.try_acquire() is None
            assert lock.try_acquire(shared=True) is None
        with naive(place / "a.lock", fcntl.LOCK_SH):
            assert lock.try_acquire() is None
            lock.acquire(0, shared=True).release()
        for shared in (False, True):
            with lock.acquire(0, shared=shared), pytest.raises(BlockingIOError):
                with naive(place / "a.lock"):
                    pass

    def test_its_holder_is_named(self, service: FlockService, another: LockService, place: Path) -> None:
        """A holder without a record is known by the kernel's list, and not taken for the last one with a record."""
        with another.lock("a").acquire(0):
            pass
        code = (
            "import fcntl, sys\nfile = open(sys.argv[1] + '/a.lock')\nfcntl.flock(file, fcntl.LOCK_EX)\n"
            "print('held', flush=True); sys.stdin.read()"
        )
        with python(code, place) as process:
            assert process.stdout is not None
            assert process.stdout.readline() == b"held\n"
            holder = service.lock("a").holder()
            assert holder is not None
            if seen_by_kernel(place / "a.lock"):
                assert (holder.pid, holder.token, holder.purpose) == (process.pid, 0, "")
            with pytest.raises(LockTimeout):
                service.lock("a").acquire(0.05)
        wait_until(
            lambda: service.lock("a").holder() is None
        )  # the thread that waited for us has it for a moment

    def test_shared_holders_are_named_in_a_timeout(
        self, service: FlockService, another: LockService, place: Path
    ) -> None:
        """A writer that waits for readers learns their process ids."""
        with another.lock("a").shared():
            if not seen_by_kernel(place / "a.lock"):
                pytest.skip("this kernel's list shows nothing of this file system")
            with pytest.raises(LockTimeout, match=f"shared.* pid {os.getpid()}"):
                service.lock("a").acquire(0)


class TestQueue:
    """Waiters, and the callers that they do not hold up."""

    def test_a_stopped_waiter_holds_nobody_up(self, service: FlockService, place: Path) -> None:
        """SIGSTOP in the middle of waiting, exclusive and shared: others acquire as before, and it goes on later."""
        with Locker(str(place)) as writer, Locker(str(place)) as reader:
            with service.lock("a").acquire(SOON) as hold:
                reader.send("acquire", "a", SOON, True)
                wait_until(lambda: has_waiters(place))
                writer.send("acquire", "a", SOON)
                wait_until(lambda: (place / ".a.writer").exists() and (place / ".a.writer").read_bytes())
                for each in (writer, reader):
                    each.stop()
            os.utime(place / ".a.writer", (1, 1))  # for a reader that has not watched it
            with FlockService(place) as fresh:
                fresh.lock("a").acquire(0, shared=True).release()
            for shared in (False, True) * 10:
                with service.lock("a").acquire(SOON, shared=shared) as later:
                    assert later.token >= hold.token
            reader.go_on()
            assert reader.answer() >= hold.token
            reader("release", "a")
            writer.go_on()
            assert writer.answer() > hold.token

    def test_a_waiter_that_is_killed_is_forgotten(self, service: FlockService, place: Path) -> None:
        """It neither gets the lock nor keeps others from it."""
        with Locker(str(place)) as other:
            hold = service.lock("a").acquire(SOON)
            other.send("acquire", "a", SOON)
            wait_until(lambda: has_waiters(place))
            other.kill()
            hold.release()
            for _ in range(3):
                service.lock("a").acquire(SOON).release()

    def test_a_killed_holder_never_lowers_a_token(self, service: FlockService, place: Path) -> None:
        """kill -9 at any moment of a busy holder: the lock is free, and the next token is greater than all before."""
        last = 0
        for turn in range(amount(4, 12)):
            with Locker(str(place)) as other:
                other("acquire", "a", SOON)
                other("release", "a")
                other.send("hammer", "a", 10**6, 0.0)
                time.sleep(0.01 + turn * 0.003)
                other.kill()
            with service.lock("a").acquire(SOON) as hold:
                assert hold.token > last
                last = hold.token

    @pytest.mark.parametrize("timeout", [None, 60])
    def test_ctrl_c_ends_a_wait(self, service: FlockService, place: Path, timeout: float | None) -> None:
        """The waiting main thread is interrupted, holds nothing, and can lock afterwards."""
        code = (
            "import signal, sys\nfrom laila.locks import connect\n"
            "signal.siginterrupt(signal.SIGINT, False)\n"  # as importing polars does
            "lock = connect(sys.argv[1]).lock('a')\n"
            "print('waiting', flush=True)\n"
            f"try: lock.acquire({timeout})\n"
            "except KeyboardInterrupt: print('interrupted', flush=True)\n"
            "sys.stdin.readline(); print(lock.acquire(60).token, flush=True); sys.stdin.readline()"
        )
        hold = service.lock("a").acquire(0)
        with python(code, place) as process:
            assert process.stdout is not None
            assert process.stdin is not None
            assert process.stdout.readline() == b"waiting\n"
            wait_until(lambda: has_waiters(place))
            process.send_signal(signal.SIGINT)
            assert select.select([process.stdout], [], [], SOON)[0], "it goes on waiting"
            assert process.stdout.readline() == b"interrupted\n"
            hold.release()
            service.lock("a").acquire(SOON).release()
            process.stdin.write(b"\n")
            process.stdin.flush()
            assert int(process.stdout.readline()) > hold.token

    def test_ctrl_c_during_the_start_of_the_waiting_thread_leaves_no_holder(
        self, service: FlockService, another: LockService, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        def interrupted_start(thread: threading.Thread) -> None:
            start(thread)
            if thread.name == "laila-flock a":
                started.append(thread)
                raise KeyboardInterrupt

        start = threading.Thread.start
        started: list[threading.Thread] = []
        monkeypatch.setattr(threading.Thread, "start", interrupted_start)
        with service.lock("a"), pytest.raises(KeyboardInterrupt) as interrupt:
            another.lock("a").acquire(SOON)
        another.close()
        started[0].join(SOON)
        assert service.lock("a").try_acquire() is not None, interrupt  # its traceback keeps the request alive

    def test_a_child_does_not_keep_its_dead_parents_lock(self, service: FlockService, place: Path) -> None:
        """A forked child has the parent's descriptors no longer, so the kernel frees the lock with the parent."""
        code = (
            "import os, sys, time\nfrom laila.locks import connect\n"
            "service = connect(sys.argv[1]); hold = service.lock('a').acquire(0)\n"
            "child = os.fork()\n"
            "if child == 0: time.sleep(600); os._exit(0)\n"
            "print(child, flush=True); sys.stdin.read()"
        )
        with python(code, place) as process:
            assert process.stdout is not None
            child = int(process.stdout.readline())
            try:
                assert service.lock("a").try_acquire() is None
                process.kill()
                process.wait(SOON)
                service.lock("a").acquire(SOON).release()
                assert Path(f"/proc/{child}").exists(), "the child ended too early to prove anything"
            finally:
                os.kill(child, 9)

    def test_a_service_that_fails_in_a_child_does_not_affect_the_others(self, place: Path) -> None:
        """Starting again can fail, as when a kubeconfig was removed. The child still holds nothing of any service."""
        code = (
            "import os, sys\nfrom laila.locks import FlockService\n"
            "FlockService._after_fork = lambda self: 1 // 0\n"
            "sys.unraisablehook = lambda error: None\n"
            "holds = [FlockService(sys.argv[1]).lock(name).acquire(0) for name in 'ab']\n"
            "if os.fork() == 0: print([hold.loss for hold in holds], flush=True); os._exit(0)\n"
            "os.wait()"
        )
        with python(code, place) as process:
            assert process.stdout is not None
            assert process.stdout.readline().count(b"forked from its holder") == 2

    def test_many_threads_read_at_once(self, service: FlockService) -> None:
        """Each shared hold has a description of its own; what is not needed later is closed."""
        lock = service.lock("a")
        barrier = threading.Barrier(20)
        failed: list[BaseException] = []

        def read() -> None:
            try:
                with lock.shared(SOON):
                    barrier.wait(SOON)
            except BaseException as error:
                failed.append(error)

        before = len(list(Path("/proc/self/fd").iterdir()))
        threads = [threading.Thread(target=read) for _ in range(20)]
        for each in threads:
            each.start()
        for each in threads:
            each.join(SOON)
        assert not failed
        assert len(list(Path("/proc/self/fd").iterdir())) <= before + 6
        lock.acquire(0).release()


class TestPlaces:
    """Where locks cannot live, and what is said about it."""

    def test_a_directory_that_is_not_there(self, tmp_path: Path) -> None:
        """Made when it can be, also with its parents; else acquiring says that it is missing."""
        with FlockService(tmp_path / "x" / "y") as service:
            service.lock("a").acquire(0).release()
        with FlockService(tmp_path / "z", create=False) as service:
            with pytest.raises(LockUnavailable, match="does not exist"):
                service.lock("a").acquire(0)
            assert service.lock("a").holder() is None
            (tmp_path / "z").mkdir()
            service.lock("a").acquire(0).release()
        (tmp_path / "file").touch()
        with (
            FlockService(tmp_path / "file" / "sub") as service,
            pytest.raises(LockUnavailable, match="does not exist"),
        ):
            service.lock("a").acquire(0)

    def test_a_directory_that_goes_away(self, service: FlockService, place: Path) -> None:
        """The hold is lost, acquiring is an error, and when it is back all is well."""
        lock = service.lock("a")
        with lock.acquire(0) as hold:
            place.rename(place.with_name("away"))
            assert hold.lost
        with pytest.raises(LockUnavailable, match="does not exist"):
            lock.acquire(0)
        place.with_name("away").rename(place)
        lock.acquire(0).release()

    def test_without_permission_to_write(self, service: FlockService, place: Path) -> None:
        """Shared holds work on a lock file that exists; exclusive ones, and new files, are refused as read-only."""
        for name in ("a", "b"):
            service.lock(name).acquire(0).release()
        for directory in (place, *place.parents):
            if not directory.stat().st_mode & 0o001:  # pytest's own are closed to strangers
                directory.chmod(0o755)
        report = json.loads(run(AS_STRANGER, place, strange=True))
        assert report["shared"] == "held, not lost"
        assert "read-only for this process (EACCES)" in report["exclusive"]
        assert "read-only for this process (EACCES)" in report["new"]

    def test_on_a_read_only_mount(
        self, service: FlockService, place: Path, read_only_view: Callable[[Path], Path]
    ) -> None:
        """The same with EROFS; a reader there excludes writers elsewhere, and is excluded by them."""
        service.lock("a").acquire(0).release()
        with FlockService(read_only_view(place)) as there:
            with there.lock("a").shared(0) as hold:
                assert not hold.lost
                assert service.lock("a").try_acquire() is None
            with service.lock("a").acquire(0):
                assert there.lock("a").try_acquire(shared=True) is None
                assert there.lock("a").holder() is not None
            with pytest.raises(LockUnavailable, match=r"read-only for this process \(EROFS\)"):
                there.lock("a").acquire(0)
            with pytest.raises(LockUnavailable, match=r"read-only for this process \(EROFS\)"):
                there.lock("new").acquire(0, shared=True)
            (place / "naive.lock").touch()
            with there.lock("naive").shared(0) as hold:
                assert hold.token == 0

    def test_on_a_full_volume(self, small_disk: Path) -> None:
        """No capacity for a token, no lock; it works again when there is capacity."""
        with FlockService(small_disk / "locks") as service:
            filler = small_disk / "filler"
            with filler.open("wb", buffering=0) as file, pytest.raises(OSError, match="No space"):
                while True:
                    file.write(bytes(4096))
            with pytest.raises(LockUnavailable, match="full"):
                service.lock("a").acquire(0)
            filler.unlink()
            service.lock("a").acquire(0).release()

    @pytest.mark.parametrize("kind", ["link", "pipe", "directory"])
    def test_what_is_no_regular_file(
        self, service: FlockService, place: Path, tmp_path: Path, kind: str
    ) -> None:
        """It is refused, at once, and left as it is."""
        path = place / "a.lock"
        if kind == "link":
            path.symlink_to(tmp_path / "elsewhere")
        elif kind == "pipe":
            os.mkfifo(path)
        else:
            path.mkdir()
        with pytest.raises(LockUnavailable):
            service.lock("a").acquire(SOON)
        assert not (tmp_path / "elsewhere").exists()

    def test_many_names_do_not_hold_many_files(self, service: FlockService) -> None:
        """A service keeps the files of the last names open, not of all it ever had."""
        before = len(list(Path("/proc/self/fd").iterdir()))
        for number in range(400):
            service.lock(f"n{number}").acquire(0).release()
        assert len(list(Path("/proc/self/fd").iterdir())) < before + 330
        service.lock("n0").acquire(0).release()


AS_STRANGER = """
import json, os, sys
from laila.errors import LockUnavailable
from laila.locks import FlockService, connect
os.setgid(65534); os.setuid(65534)  # now, as the interpreter's own files may be closed to strangers
service = connect(sys.argv[1])
report = {}
for what, name, shared in (("shared", "a", True), ("exclusive", "b", False), ("new", "c", True)):
    try:
        with service.lock(name).acquire(0, shared=shared) as hold:
            report[what] = "held, lost" if hold.lost else "held, not lost"
    except LockUnavailable as error:
        report[what] = str(error)
print(json.dumps(report))
"""


def run(code: str, place: Path, *, strange: bool = False) -> str:
    """What a program prints that is given the place of the locks."""
    if strange and os.geteuid() != 0:
        pytest.skip("only root can become somebody else")
    done = forked.run([sys.executable, "-c", code, str(place)], text=True, timeout=60)
    assert done.returncode == 0, done.stderr
    return done.stdout


@contextmanager
def python(code: str, place: Path) -> Iterator[subprocess.Popen[bytes]]:
    """A program that runs until the block is left."""
    with subprocess.Popen(
        [sys.executable, "-c", code, str(place)],
        stdin=subprocess.PIPE, stdout=subprocess.PIPE, env={**os.environ, "PYTHONPATH": str(ROOT)},
    ) as process:  # fmt: skip
        try:
            yield process
        finally:
            process.kill()


def seen_by_kernel(path: Path) -> bool:
    """Whether /proc/locks shows this held file; on some file systems its device has another number there."""
    return f":{path.stat().st_ino} " in Path("/proc/locks").read_text()


def test_a_hold_outlives_the_exit_stack_that_has_given_it_up(tmp_path):
    with FlockService(tmp_path) as service, FlockService(tmp_path) as other:
        with contextlib.ExitStack() as stack:
            hold = stack.enter_context(service.lock("report"))
            stack.pop_all()
        assert not hold.lost
        assert other.lock("report").try_acquire() is None
        hold.release()
