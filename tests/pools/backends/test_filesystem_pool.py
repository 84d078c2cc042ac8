"""The filesystem pool keeps both conformance suites, and its own rules about files."""

from __future__ import annotations

import contextlib
import errno
import fcntl
import itertools
import os
import shutil
import subprocess
import sys
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from laila import errors
from laila.pools import FilesystemPool
from laila.pools.backends import filesystem as filesystem_module
from laila.pools.backends import unfinished_files
from laila.system.files.format_file import FormatFile
from laila.system.memory.buffers import MAP_FROM
from tests.pools.durable_conformance import DurablePoolConformance
from tests.pools.pool_conformance import content, record
from tests.support.clock import ManualClock
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.real, pytest.mark.disk]


class TestFilesystemPool(DurablePoolConformance):
    kind = "filesystem"
    atomic_batches = False

    def test_what_a_killed_writer_left_is_removed_and_what_a_live_one_has_is_not(
        self, tmp_path: Path
    ) -> None:
        path = tmp_path / "pool"
        with self.start(path, "sequence") as process:
            process.stdout.readline()
            process.kill()
        killed = list((path / ".tmp").iterdir())
        with FilesystemPool(path) as alive:
            assert killed
            assert not any(file.exists() for file in killed)
            alive.put("k", record())
            (own,) = (path / ".tmp").iterdir()
            FilesystemPool(path).close()
            assert own.exists()
            alive.put("k", record())
        assert list((path / ".tmp").iterdir()) == []


def test_pools_that_are_opened_at_any_moment_leave_a_writers_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    real, calls = fcntl.flock, itertools.count()

    def flock(file: int, kind: int) -> None:
        if next(calls) != 1:  # the writer then makes its file again
            with monkeypatch.context() as others:
                others.setattr(fcntl, "flock", real)
                FilesystemPool(tmp_path).close()
        real(file, kind)

    with FilesystemPool(tmp_path) as pool:
        monkeypatch.setattr(fcntl, "flock", flock)
        pool.put("k", record())
    assert next(calls) > 2


def test_a_forked_process_that_closes_the_pool_leaves_its_parents_files(tmp_path: Path) -> None:
    program = f"""
import os
from laila.pools import FilesystemPool
pool = FilesystemPool({str(tmp_path)!r})
pool["k"] = 1
before = os.listdir({str(tmp_path / ".tmp")!r})
if not os.fork():
    pool["k"] = 2
    pool.close()
    os._exit(0)
os.wait()
assert os.listdir({str(tmp_path / ".tmp")!r}) == before, "the child removed the parent's file"
assert pool["k"] == 2
"""
    subprocess.run([sys.executable, "-c", program], check=True, timeout=60)


def test_names_stay_inside_the_directory(tmp_path: Path) -> None:
    with FilesystemPool(tmp_path / "pool") as pool:
        for key in ("../../escape", "/absolute", "..", "a/../../b", "x" * 5000 + "/.."):
            pool.put(key, record())
        outside = [path for path in tmp_path.iterdir() if path.name != "pool"]
        assert outside == []
        assert pool.count() == 5


@pytest.mark.linux
def test_a_file_is_on_disk_before_it_gets_its_name_and_the_name_before_put_returns(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The calls are real; they are only noted down."""
    calls = []
    real_fsync, real_replace = os.fsync, os.replace

    def fsync(descriptor: int) -> None:
        calls.append(f"sync {Path(f'/proc/self/fd/{descriptor}').readlink().relative_to(tmp_path)}")
        real_fsync(descriptor)

    def replace(source: str, target: str, *, dst_dir_fd: int) -> None:
        shard = Path(f"/proc/self/fd/{dst_dir_fd}").readlink()
        calls.append(f"rename {Path(source).relative_to(tmp_path)} {shard.relative_to(tmp_path) / target}")
        real_replace(source, target, dst_dir_fd=dst_dir_fd)

    with FilesystemPool(tmp_path) as pool:
        pool.put("k", record(b"first"))
        monkeypatch.setattr(os, "fsync", fsync)
        monkeypatch.setattr(os, "replace", replace)
        pool.put("k", record(b"second"))
        (file,) = tmp_path.glob("??/k.rec")
        final, shard = file.relative_to(tmp_path), file.parent.relative_to(tmp_path)
        temporary = calls[0].removeprefix("sync ")
        assert temporary.startswith(".tmp/")
        assert calls == [f"sync {temporary}", f"rename {temporary} {final}", f"sync {shard}"]


def test_a_fill_that_comes_second_does_not_replace_and_leaves_no_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with FilesystemPool(tmp_path) as pool:
        pack = unfinished_files.pack

        def overtaken(*arguments: Any) -> Any:
            monkeypatch.undo()
            pool.put("k", record(b"written"))
            return pack(*arguments)

        monkeypatch.setattr(unfinished_files, "pack", overtaken)
        pool.put_many([("k", record(b"filled"))], replace=False)
        assert content(pool.get("k")) == content(record(b"written"))
        assert len(list(tmp_path.glob(".tmp/*"))) == 1  # the one that is locked while this writer lives


def test_a_directory_that_was_emptied_by_hand_takes_entries_again(tmp_path: Path) -> None:
    with FilesystemPool(tmp_path) as pool:
        pool.put("k", record())
        for each in tmp_path.iterdir():
            shutil.rmtree(each) if each.is_dir() else each.unlink()
        assert pool.get("k") is None
        with pytest.raises(errors.StorageError, match="ENOENT"):
            pool.put("k", record())
        with contextlib.suppress(errors.StorageError):
            pool.put("k", record())
        pool.put("k", record(b"again"))
        assert content(pool.get("k")) == content(record(b"again"))


def test_a_big_buffer_survives_a_replacement(tmp_path: Path) -> None:
    with FilesystemPool(tmp_path) as pool:
        pool.put("k", record(b"a" * MAP_FROM))
        old = pool.get("k").buffers[0]
        pool.put("k", record(b"b" * MAP_FROM))
        pool.delete("k")
        assert bytes(old) == b"a" * MAP_FROM


def test_opening_an_existing_directory_makes_nothing_in_it(tmp_path: Path) -> None:
    FilesystemPool(tmp_path).close()
    assert list(tmp_path.iterdir()) == []


def test_a_file_in_the_directorys_place_is_a_storage_error(tmp_path: Path) -> None:
    (tmp_path / "pool").write_text("")
    with pytest.raises(errors.StorageError, match="ENOTDIR"):
        FilesystemPool(tmp_path / "pool")


def test_a_file_under_another_entrys_name_is_corrupt(tmp_path: Path) -> None:
    with FilesystemPool(tmp_path) as pool:
        pool.put("a", record(b"of a"))
        pool.put("b", record(b"of b"))
        (a,), (b,) = tmp_path.glob("??/a.rec"), tmp_path.glob("??/b.rec")
        b.write_bytes(a.read_bytes())
        with pytest.raises(errors.Corrupt, match="does not match its name"):
            pool.get("b")
        assert content(pool.get("a")) == content(record(b"of a"))


def test_strangers_files_are_not_entries_and_are_left_alone(tmp_path: Path) -> None:
    with FilesystemPool(tmp_path) as pool:
        pool.put("k", record())
        (file,) = tmp_path.glob("??/k.rec")
        (tmp_path / "README").write_text("not an entry")
        (file.parent / "notes.txt").write_text("not an entry")
        (tmp_path / "lost+found").mkdir()
        assert list(pool) == ["k"]
        pool.empty()
        assert sorted(path.name for path in tmp_path.rglob("*.txt")) == ["notes.txt"]


def test_writers_wait_for_a_swap_and_a_swap_for_them(tmp_path: Path) -> None:
    """So nothing changes between its look and its rename; who waits for too long says so, and nothing has changed."""

    def refusal(change: Callable[[], object]) -> str:
        outcome = clock.submit(change)
        clock.jump(filesystem_module.LOCK_TIMEOUT - 1)
        clock.advance(0)
        assert not outcome.done()
        clock.jump(2)
        return outcome.exception(60).reason

    with FilesystemPool(tmp_path) as pool:
        clock = pool.backend.clock = ManualClock()
        pool.put("k", record(b"old"))
        changes = [
            lambda: pool.put("k", record(b"new")), lambda: pool.put_many([("new", record()), ("k", record(b"new"))]),
            lambda: pool.delete("k"), pool.empty, lambda: pool.swap("k", record(b"old"), record(b"new")),
        ]  # fmt: skip
        with (tmp_path / ".swap").open("rb") as held:
            fcntl.flock(held, fcntl.LOCK_EX)
            assert list(map(refusal, changes)) == ["EBUSY"] * len(changes)
            fcntl.flock(held, fcntl.LOCK_SH)
            assert refusal(changes[-1]) == "EBUSY"
            assert (list(pool), content(pool.get("k"))) == (["k"], content(record(b"old")))
            changes[0]()
        assert pool.swap("k", record(b"new"), record(b"swapped"))


def test_where_nothing_can_be_locked_a_swap_is_refused_and_writers_go_on(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def unlockable(descriptor: int, kind: int) -> None:
        raise OSError(errno.ENOLCK, os.strerror(errno.ENOLCK))

    with FilesystemPool(tmp_path) as pool:
        pool.put("k", record(b"old"))
        monkeypatch.setattr(fcntl, "flock", unlockable)
        pool.put("k", record(b"new"))
        with pytest.raises(errors.StorageError) as caught:
            pool.swap("k", record(b"new"), record())
        assert caught.value.reason == "ENOLCK"
        assert content(pool.get("k")) == content(record(b"new"))


def test_threads_begin_once_on_an_exchanged_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A second time would remove the unfinished files of the first thread."""
    with FilesystemPool(tmp_path / "pool") as pool:
        times: list[Path] = []
        monkeypatch.setattr(pool.backend._disk, "exchanged", lambda: True)

        def begin_slowly(root: Path, *more: Any) -> FormatFile:
            times.append(root)
            wait_until(lambda: len(arrived) == 4)
            return FormatFile(root, *more)

        def note_arrival(path: Path) -> object:
            arrived.add(threading.get_ident())
            return identity(path)

        arrived: set[int] = set()
        identity = filesystem_module.identity
        monkeypatch.setattr(filesystem_module, "identity", note_arrival)
        monkeypatch.setattr(filesystem_module, "FormatFile", begin_slowly)
        pool.backend._identity = (0, 0)
        with ThreadPoolExecutor(4) as threads:
            list(threads.map(lambda number: pool.put(str(number), record()), range(4)))
        assert len(times) == 1
        assert len(pool) == 4


@pytest.mark.linux
def test_as_many_simultaneous_large_writes_are_stored_as_fit(
    tmp_path: Path, mounts: Callable[..., None], monkeypatch: pytest.MonkeyPatch
) -> None:
    def meeting(descriptor: int, data: bytes, write_all=unfinished_files.write_all) -> None:
        """Write once every writer has begun or failed."""
        writing.add(threading.get_ident())
        wait_until(lambda: len(writing) + len(refusals) >= 4)
        write_all(descriptor, data)

    def put(number: int) -> None:
        try:
            pool.put(f"k{number}", value)
        except errors.StorageError as error:
            refusals.append((error.reason, error.executed))

    (disk := tmp_path / "disk").mkdir()
    mounts("-t", "tmpfs", "-o", "size=8m", "tmpfs", disk)
    value = record(os.urandom(3 << 20))
    writing: set[int] = set()
    refusals: list[tuple[str, str]] = []
    with FilesystemPool(disk / "pool") as pool, ThreadPoolExecutor(4) as threads:
        monkeypatch.setattr(unfinished_files, "write_all", meeting)
        list(threads.map(put, range(4)))
        assert len(writing) == 2, "the others are refused before they write anything"
        assert refusals == [("ENOSPC", "no")] * 2
        assert [content(pool.get(key)) for key in list(pool.keys())] == [content(value)] * 2
