"""The public face of laila.locks: addresses, names, what a backend gets from the base."""

from __future__ import annotations

import asyncio
import errno
import os
import re
import subprocess
import sys
import threading
import time
from functools import partial
from pathlib import Path

import pytest

import laila.locks
from laila.errors import BadConfig, BadValue, LockUnavailable
from laila.locks import FlockService, Holder, LockCapabilities, connect
from laila.locks.base import Deadline
from laila.locks.callers import in_thread
from laila.locks.lock_file_state import parse_proc_locks
from laila.locks.lockfile import (
    RECORD_SIZE,
    parse_holder,
    parse_token,
    record_template,
    unavailable,
)
from tests.support.clock import ManualClock
from tests.support.waiting import wait_until

SOON = 60.0


def test_public_names() -> None:
    """What `laila.locks` offers; each of it is there."""
    assert laila.locks.__all__ == [
        "FlockService",
        "Hold",
        "Holder",
        "Lock",
        "LockCapabilities",
        "LockService",
        "connect",
    ]
    assert all(getattr(laila.locks, name) for name in laila.locks.__all__)


@pytest.mark.real
def test_importing_is_light() -> None:
    """Neither asyncio nor a client of a lock service is loaded before it is needed."""
    code = (
        "import sys, laila.locks, laila.locks.flock\n"
        "heavy = {'asyncio', 'redis', 'psycopg', 'etcd3gw', 'kubernetes', 'requests', 'ssl', 'numpy'}\n"
        "heavy &= set(sys.modules)\n"
        "assert not heavy, heavy"
    )
    subprocess.run([sys.executable, "-c", code], check=True, timeout=60)


class TestConnect:
    """Addresses of lock services."""

    @pytest.mark.parametrize("prefix", ["", "flock:"])
    def test_a_directory(self, tmp_path: Path, prefix: str) -> None:
        """A path, bare or marked, is a directory of lock files; options go to the service."""
        with connect(f"{prefix}{tmp_path}/x", node="n1") as service:
            assert isinstance(service, FlockService)
            assert (service.kind, service.node) == ("flock", "n1")
            service.lock("a").acquire(0).release()
        assert (tmp_path / "x" / "a.lock").exists()

    def test_a_relative_directory(self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        """It stays where it was when the program moves on."""
        monkeypatch.chdir(tmp_path)
        with connect("locks") as service:
            monkeypatch.chdir("/")
            service.lock("a").acquire(0).release()
        assert (tmp_path / "locks" / "a.lock").exists()

    @pytest.mark.parametrize("url", ["ftp://x", "zookeeper://h:2181", "rediss2://x", ":x"])
    def test_an_unknown_scheme(self, url: str) -> None:
        """BadConfig says which there are."""
        with pytest.raises(BadConfig, match=r"redis:.*etcd:.*postgresql:.*kubernetes:"):
            connect(url)

    def test_an_unknown_option(self, tmp_path: Path) -> None:
        """BadConfig, not a TypeError from the depths."""
        with pytest.raises(BadConfig, match="colour"):
            connect(str(tmp_path), colour="red")

    @pytest.mark.parametrize("url", ["redis://u:hushhush@h/0", "mysql://u:hushhush@h", "etcd://u:hushhush@h"])
    def test_a_password_is_not_repeated(self, url: str) -> None:
        """An address that cannot be used may hold one."""
        with pytest.raises(BadConfig) as caught:
            connect(url, colour="red")
        assert "hushhush" not in str(caught.value)

    def test_the_node_is_named_by_the_environment(
        self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        """LAILA_NAME, unless a name is given; else the host's."""
        monkeypatch.setenv("LAILA_NAME", "envious")
        assert connect(str(tmp_path)).node == "envious"
        assert connect(str(tmp_path), node="given").node == "given"
        monkeypatch.delenv("LAILA_NAME")
        assert connect(str(tmp_path)).node == os.uname().nodename


def test_flock_says_what_it_promises() -> None:
    """No lease; a stopped holder keeps its lock."""
    assert FlockService.capabilities == LockCapabilities(leased=False, survives_holder_pause=True)


class TestHolder:
    """How a holder reads."""

    def test_in_full(self) -> None:
        """Process, host, node, since when and what for."""
        holder = Holder("n1", "web1", 12, time.time() - 3000, "indexing", 7)
        assert re.fullmatch(r"pid 12 on web1 \(node n1\), since 30\d\d s, for indexing", str(holder))

    def test_what_is_not_known_is_left_out(self) -> None:
        """No record, no process: no invented words."""
        assert str(Holder("", "web1", 12, 0.0, "", 0)) == "pid 12 on web1"
        assert str(Holder("", "", 0, 0.0, "", 0)) == "a holder without a record"

    def test_a_clock_behind_shows_no_negative_age(self) -> None:
        """The other host's clock may be ahead of ours."""
        assert "since 0 s" in str(Holder("", "web1", 12, time.time() + 100, "", 1))


class TestRecord:
    """The bytes of a lock file's record."""

    def written(self, holder: Holder) -> bytes:
        template = record_template(holder)
        return template % (holder.token, round(holder.since * 1e6), holder.token)

    @pytest.mark.parametrize(
        "holder",
        [
            Holder("n1", "web1", 12, 1763812345.25, "indexing", 1763812345250000),
            Holder("", "h", 1, 0.0, "", 1),
            Holder('"quoted"', "back\\slash", 2**22, 1e9, "100 % {of} it", 10**19),
            Holder("узел", "主机", 7, 1.5, "🔑", 2),
        ],
    )
    def test_what_is_written_is_read(self, holder: Holder) -> None:
        """Every field, in 512 bytes that end with a line break."""
        content = self.written(holder)
        assert len(content) == RECORD_SIZE
        assert content.endswith(b"\n")
        assert parse_holder(content) == holder
        assert parse_token(content) == holder.token

    def test_long_names_are_cut_and_still_fit(self) -> None:
        """Nothing can make a record longer than its place."""
        holder = Holder("🔑" * 300, "\\" * 300, 2**31, 1e9, "主" * 300, 2**63)
        read = parse_holder(self.written(holder))
        assert read is not None
        assert read.token == 2**63
        assert holder.host.startswith(read.host)

    def test_every_change_of_the_token_is_noticed(self) -> None:
        """Any byte of either copy changed, or the record cut anywhere: it is no record."""
        content = self.written(Holder("n", "h", 1, 1e9, "", 1763812345250000))
        places = [i for i in range(len(content)) if content[i : i + 1].isdigit()]
        for at in (*places[:16], *places[-16:]):
            changed = content[:at] + b"%d" % ((int(content[at : at + 1]) + 1) % 10) + content[at + 1 :]
            assert parse_token(changed) == 0
            assert parse_holder(changed) is None
        for size in range(len(content)):
            assert parse_token(content[:size]) == 0
            assert parse_holder(content[:size]) is None

    @pytest.mark.parametrize("at", range(0, RECORD_SIZE, 7))
    def test_no_damage_raises(self, at: int) -> None:
        """Whatever stands there, reading says None or a holder."""
        content = bytearray(self.written(Holder("n", "h", 1, 1e9, "x", 5)))
        for byte in (0, 0x22, 0x7D, 0xFF):
            content[at] = byte
            found = parse_holder(bytes(content))
            assert found is None or found.token == 5


def test_the_kernels_list_is_read() -> None:
    """Exclusive and shared holders of one file; not waiters, other files or other kinds of lock."""
    lines = [
        "1: FLOCK  ADVISORY  WRITE 10 fe:00:77 0 EOF",
        "1: -> FLOCK  ADVISORY  WRITE 11 fe:00:77 0 EOF",
        "2: FLOCK  ADVISORY  READ  12 fe:00:78 0 EOF",
        "3: FLOCK  ADVISORY  READ  13 fe:00:78 0 EOF",
        "4: POSIX  ADVISORY  WRITE 14 fe:00:78 0 EOF",
        "5: FLOCK  ADVISORY  WRITE 15 08:00:78 0 EOF",
        "6: OFDLCK ADVISORY  WRITE -1 fe:00:78 0 EOF",
        "nonsense",
    ]
    device = os.makedev(0xFE, 0)
    assert [parse_proc_locks(lines, device, inode) for inode in (77, 78, 79)] == [
        (10, set()),
        (0, {12, 13}),
        (0, set()),
    ]


@pytest.mark.parametrize(
    ("number", "says"),
    [
        (errno.EROFS, "read-only for this process"),
        (errno.EACCES, "read-only for this process"),
        (errno.ENOLCK, "redis://, etcd:// or postgresql://"),
        (errno.ENOSYS, "does not support flock"),
        (errno.EOPNOTSUPP, "does not support flock"),
        (errno.ENOENT, "does not exist"),
        (errno.ENOSPC, "full"),
        (errno.EDQUOT, "full"),
        (errno.ESTALE, "ESTALE"),
        (errno.EIO, "EIO"),
    ],
)
def test_os_errors_are_explained(number: int, says: str) -> None:
    """Every error of the system becomes LockUnavailable with its name and what to do."""
    error = unavailable("/mnt/x/a.lock", OSError(number, os.strerror(number)))
    assert isinstance(error, LockUnavailable)
    assert says in str(error)
    assert errno.errorcode[number] in str(error)
    assert "/mnt/x" in str(error)


class TestWait:
    """How long a caller waits."""

    @pytest.mark.parametrize("timeout", [-0.1, float("nan"), float("-inf")])
    def test_what_is_no_time_is_refused(self, timeout: float) -> None:
        with pytest.raises(BadValue, match="timeout"):
            Deadline(timeout)

    def test_without_end(self) -> None:
        """None and infinity are never over, and a pause lasts as long as it says."""
        for timeout in (None, float("inf")):
            wait = Deadline(timeout)
            assert not wait.expired
            assert wait.unbounded
            assert wait.remaining(7.0) == 7.0
            assert wait.sleep(0.001)

    def test_with_an_end(self) -> None:
        """A pause ends with the wait."""
        clock = ManualClock()
        wait = Deadline(5, clock=clock)
        assert wait.remaining(7.0) == 5
        assert not clock.run(partial(wait.sleep, 60), limit=5)
        assert wait.expired
        assert wait.remaining(7.0) == 0.0
        assert Deadline(0).expired

    def test_given_up(self) -> None:
        """Another thread ends a pause."""
        clock = ManualClock()
        given_up = clock.event()
        wait = Deadline(None, given_up, clock)
        sleeping = clock.submit(partial(wait.sleep, 60))
        given_up.set()
        assert not sleeping.result(SOON)
        assert wait.expired
        assert wait.cancelled


class TestInThread:
    """How a coroutine waits for what blocks."""

    def test_results_and_errors_come_back(self) -> None:
        """The coroutine returns the result of the work, or raises its error."""

        async def main() -> None:
            assert await in_thread(lambda: 7) == 7
            with pytest.raises(ZeroDivisionError):
                await in_thread(lambda: 1 // 0)

        asyncio.run(main())

    @pytest.mark.parametrize("late", [False, True])
    def test_what_a_cancelled_task_obtained_is_given_back_once(self, late: bool) -> None:
        """Whether the result comes after the cancellation or just before it."""
        discard: list[int] = []
        gave_up: list[bool] = []
        started, go = threading.Event(), threading.Event()
        earlier = set(threading.enumerate())

        def join_new_threads() -> None:
            for thread in set(threading.enumerate()) - earlier:
                thread.join(SOON)

        def work() -> int:
            started.set()
            assert go.wait(SOON)
            return 7

        async def main() -> None:
            task = asyncio.create_task(
                in_thread(work, cancel=lambda: gave_up.append(True), discard=discard.append)
            )
            while not started.is_set():
                await asyncio.sleep(0.001)
            if late:
                task.cancel()
                with pytest.raises(asyncio.CancelledError):
                    await task
                go.set()
            else:
                go.set()
                join_new_threads()  # the result is there, while the loop, which is busy here, has not seen it
                task.cancel()
                with pytest.raises(asyncio.CancelledError):
                    await task

        asyncio.run(main())
        join_new_threads()
        assert discard == [7]
        assert gave_up == [True]

    def test_a_loop_that_was_closed_takes_nothing(self) -> None:
        """The result of work that outlived its loop is given back as well."""
        discard: list[int] = []
        go = threading.Event()

        def work() -> int:
            assert go.wait(SOON)
            return 7

        async def main() -> None:
            asyncio.create_task(in_thread(work, discard=discard.append))  # noqa: RUF006  # cancelled by run()
            await asyncio.sleep(0.01)

        asyncio.run(main())
        go.set()
        wait_until(lambda: discard == [7])
