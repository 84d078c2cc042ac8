"""Group commit of the filesystem pool: few syncs for many entries, and the promise of a single put for each."""

from __future__ import annotations

import contextlib
import errno
import os
import sys
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

import laila
from laila import errors
from laila.codec import Encoded
from laila.entries import keyed_executor
from laila.entries.call_future import CallFuture
from laila.entries.memory_api import MemoryApi
from laila.entries.worker_threads import WorkerThreads
from laila.lab.drivers.linux import disks
from laila.macros.defaults import DefaultPolicy, DefaultTCPIPProtocol
from laila.net.futures import FutureGroup
from laila.net.limits import Limits
from laila.pools import FilesystemPool
from laila.system.files import syncfs
from laila.system.files.durable_files import sync_directory
from laila.system.files.mounts import mount_of
from laila.system.files.staging import DIRECT

pytestmark = pytest.mark.disk

COUNT = 100
KEYS = [f"key{number}" for number in range(COUNT)]
needs_disks = pytest.mark.skipif(
    bool(disks.unavailable_reason()) and not os.environ.get("CI"), reason=disks.unavailable_reason()
)


def items(value: bytes) -> list[tuple[str, Encoded]]:
    return [(key, Encoded(value + key.encode())) for key in KEYS]


def entries(value: str) -> list[laila.Entry]:
    return [laila.constant(value, nickname=key) for key in KEYS]


def values(pool: FilesystemPool) -> list[str]:
    return [pool[one.global_id] for one in entries("") if one.global_id in pool]


@pytest.fixture(autouse=True)
def meminfo(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Let syncfs be used, whatever this machine's kernel and file system are, and whatever other tests write."""
    file = tmp_path / "meminfo"
    file.write_text("Dirty:   12 kB\nWriteback:   0 kB\nWritebackTmp:   0 kB\n")
    monkeypatch.setattr(syncfs, "MEMINFO", file)
    monkeypatch.setattr(syncfs, "OLDEST_KERNEL", (0, 0))
    monkeypatch.setattr(syncfs, "FILE_SYSTEMS", syncfs.FILE_SYSTEMS | {mount_of(tmp_path).fstype})
    return file


@pytest.fixture
def calls(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Notes syncs and renames. The syncs are not made: they would wait for the data of all other tests."""
    noted: list[str] = []
    real = os.replace
    monkeypatch.setattr(syncfs, "system_call", lambda: lambda directory: noted.append("syncfs") or 0)
    monkeypatch.setattr(os, "fsync", lambda descriptor: noted.append("fsync"))
    monkeypatch.setattr(os, "replace", lambda *names, **more: (noted.append("rename"), real(*names, **more)))
    return noted


@pytest.fixture
def pool(tmp_path: Path, calls: list[str]) -> Iterator[FilesystemPool]:
    with FilesystemPool(tmp_path / "pool") as found:
        yield found


@contextlib.contextmanager
def busy(node: DefaultPolicy) -> Iterator[None]:
    """Keep all workers of the pool "disk" busy during the block, so that its calls have to wait."""
    go_on = threading.Event()
    for _ in range(node.limits.workers):
        node.executor().submit(lambda: go_on.wait(60), pool=node.memory.pool("disk"))
    try:
        yield
    finally:
        go_on.set()


@contextlib.contextmanager
def serving(pool: FilesystemPool, caller: str = "local") -> Iterator[tuple[DefaultPolicy, MemoryApi]]:
    """A node that has the pool as "disk", and the memory through which the caller reaches it."""
    with DefaultPolicy(limits=Limits(workers=2)) as node, DefaultPolicy() as guest:
        node.memory.extend(pool, "disk")
        if caller == "local":
            yield node, node
        else:
            port = node.communication.add_connection(DefaultTCPIPProtocol())
            yield (
                node,
                guest.peers[guest.communication.add_tcpip_peer("127.0.0.1", port.port, port.peer_secret_key)],
            )


def memorize_each(node: DefaultPolicy, memory: MemoryApi, given: list[laila.Entry]) -> list[laila.Future]:
    """Make a call for each entry while the workers are busy, and wait for their ends."""
    with busy(node):
        futures = [memory.memorize(entry, pool_nickname="disk") for entry in given]
        memory.keys().wait(60)  # the default pool needs no worker; the calls before this one have arrived
    FutureGroup(futures).finish(60)
    return futures


def test_a_batch_takes_two_syncs_and_its_readers_none(pool: FilesystemPool, calls: list[str]) -> None:
    pool.put_many(items(b"old"))
    calls.clear()
    pool.put_many(items(b"new"))
    assert [bytes(found.head) for found in pool.get_many(KEYS)] == [one.head for _, one in items(b"new")]
    assert calls == ["syncfs", "fsync", *["rename"] * COUNT, "syncfs", "fsync"]
    calls.clear()
    assert pool.delete_many(KEYS) == COUNT
    assert calls == ["syncfs", "fsync"]


@pytest.mark.parametrize("why", ["file system", "kernel", "other data", "no meminfo", "no function"])
def test_each_file_is_fsynced_where_syncfs_is_unsafe_or_slow(
    why: str, tmp_path: Path, meminfo: Path, calls: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    {
        "file system": lambda: monkeypatch.setattr(syncfs, "FILE_SYSTEMS", {"another"}),
        "kernel": lambda: monkeypatch.setattr(syncfs, "OLDEST_KERNEL", (999, 0)),
        "other data": lambda: meminfo.write_text("Dirty:   20000 kB\nWriteback:   20000 kB\n"),
        "no meminfo": meminfo.unlink,
        "no function": lambda: monkeypatch.setattr(syncfs, "system_call", lambda: None),
    }[why]()
    with FilesystemPool(tmp_path / "pool") as pool:
        pool.put_many(items(b"old"))
        calls.clear()
        pool.put_many(items(b"new"))
    directories = len(list(pool.path.glob("??")))
    assert calls == ["fsync"] * COUNT + ["rename"] * COUNT + ["fsync"] * directories


def test_a_failed_sync_changes_nothing(pool: FilesystemPool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(syncfs, "system_call", lambda: lambda directory: errno.EIO)
    with pytest.raises(errors.StorageError, match="EIO"):
        pool.put_many(items(b"new"))
    assert pool.count() == 0
    assert len(list(pool.path.glob(".tmp/*"))) == 1  # the writer's empty file


def test_every_file_of_a_batch_gets_the_permissions_of_the_group(pool: FilesystemPool) -> None:
    pool.path.chmod(0o770)
    pool.put_many(items(b"new"))
    assert {file.stat().st_mode & 0o060 for file in pool.path.glob("??/*")} == {0o060}


@pytest.mark.parametrize("caller", ["local", "peer"])
def test_waiting_calls_share_their_syncs(
    caller: str, pool: FilesystemPool, calls: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(keyed_executor, "MAX_GROUP", COUNT // 2)
    with serving(pool, caller) as (node, memory):
        calls.clear()
        futures = memorize_each(node, memory, entries("new"))
        assert [future.data for future in futures] == [one.global_id for one in entries("new")]
        assert values(pool) == ["new"] * COUNT
    assert calls.count("syncfs") == 4
    assert calls.count("fsync") < 10


def test_calls_on_one_entry_keep_their_order(pool: FilesystemPool) -> None:
    with serving(pool) as (node, _):
        with busy(node):
            futures = [
                future
                for old, new in zip(entries("old"), entries("new"), strict=True)
                for future in (
                    node.memorize(old, pool_nickname="disk"),
                    node.remember(old, pool_nickname="disk"),
                    node.memorize(new, pool_nickname="disk"),
                )
            ]
        assert [entry.data for entry in FutureGroup(futures).wait(60)[1::3]] == ["old"] * COUNT
        assert values(pool) == ["new"] * COUNT


def test_a_large_entry_joins_no_group(pool: FilesystemPool, calls: list[str]) -> None:
    with serving(pool) as (node, _):
        memorize_each(node, node, entries("x" * keyed_executor.MAX_GROUPED_BYTES)[:10])
        assert pool.count() == 10
    assert "syncfs" not in calls


@pytest.mark.parametrize("caller", ["local", "peer"])
def test_a_call_that_fails_in_a_group_fails_alone(
    caller: str, pool: FilesystemPool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The entries before it are not written twice: that could undo the write of another process."""
    bad, place, placed = entries("")[COUNT // 2].global_id, DIRECT.replace, []

    def refuse_one(temporary: str, name: str, directory: int) -> None:
        if name.startswith(bad):
            raise OSError(errno.EACCES, os.strerror(errno.EACCES))
        placed.append(name)
        place(temporary, name, directory)

    monkeypatch.setattr(DIRECT, "replace", refuse_one)
    with serving(pool, caller) as (node, memory):
        futures = memorize_each(node, memory, entries("new"))
        (failed,) = (future for future in futures if future.exception)
        assert (failed.exception.reason, bad in str(failed.exception)) == ("EACCES", True)
        assert values(pool).count("new") == len(placed) == COUNT - 1


@pytest.mark.parametrize("caller", ["local", "peer"])
def test_no_call_of_a_group_succeeds_when_its_names_are_not_durable(
    caller: str, pool: FilesystemPool, calls: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        syncfs, "system_call", lambda: lambda directory: errno.EIO if "rename" in calls else 0
    )
    with serving(pool, caller) as (node, memory):
        calls.clear()
        futures = memorize_each(node, memory, entries("new"))
        assert {future.exception and future.exception.reason for future in futures} == {"EIO"}


def test_puts_run_in_parallel_where_syncfs_is_declined(
    pool: FilesystemPool, meminfo: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pool.put_many([(one.global_id, one.record) for one in entries("old")])
    meminfo.unlink()
    both, threads = threading.Barrier(2), set()

    def fsync(descriptor: int) -> None:
        if threading.get_ident() not in threads:
            threads.add(threading.get_ident())
            both.wait(30)

    with serving(pool) as (node, _):
        monkeypatch.setattr(os, "fsync", fsync)
        FutureGroup(memorize_each(node, node, entries("new"))).wait(60)


def test_a_callback_that_waits_or_exits_does_not_hold_up_its_group(pool: FilesystemPool) -> None:
    with serving(pool) as (node, _):
        with busy(node):
            futures = [node.memorize(entry, pool_nickname="disk") for entry in entries("new")]
            futures[0].add_done_callback(lambda _: futures[-1].wait(60))
            futures[1].add_done_callback(lambda _: sys.exit())
        FutureGroup(futures).wait(30)


def test_a_callback_that_is_added_during_the_answers_may_wait_for_its_group(
    pool: FilesystemPool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Another thread may add it just before the answer. Every call gets one, so there are more than workers."""
    stored, waited, end = CallFuture.stored, [], time.monotonic() + 40

    def add_late(future: CallFuture, error: Exception | None) -> object:
        future.add_done_callback(lambda _: waited.append(futures[-1].wait(end - time.monotonic())))
        return stored(future, error)

    monkeypatch.setattr(CallFuture, "stored", add_late)
    with serving(pool) as (node, _):
        with busy(node):
            futures = [node.memorize(entry, pool_nickname="disk") for entry in entries("new")]
        FutureGroup(futures).wait(30)
    assert len(waited) == COUNT


def test_an_answer_that_fails_does_not_stop_the_others(
    pool: FilesystemPool, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    stored = CallFuture.stored

    def fail(future: CallFuture, error: Exception | None) -> None:
        stored(future, error)
        raise MemoryError

    monkeypatch.setattr(CallFuture, "stored", fail)
    with serving(pool) as (node, _):
        memorize_each(node, node, entries("new"))
    assert "MemoryError" in capfd.readouterr().err


def test_a_put_that_is_interrupted_while_it_begins_a_group_is_stored(
    pool: FilesystemPool, monkeypatch: pytest.MonkeyPatch
) -> None:
    submit = WorkerThreads.submit

    def interrupt(*arguments: Any) -> None:
        submit(*arguments)
        raise KeyboardInterrupt

    with serving(pool) as (node, _):
        with busy(node), monkeypatch.context() as patch:
            patch.setattr(WorkerThreads, "submit", interrupt)
            with pytest.raises(KeyboardInterrupt):
                node.memorize(entries("new")[0], pool_nickname="disk")
        assert node.remember(nickname=KEYS[0], pool_nickname="disk").wait(30).data == "new"


def test_no_group_passes_by_the_put_of_a_subclass(tmp_path: Path, calls: list[str]) -> None:
    class Refusing(FilesystemPool):
        def put(self, key: str, record: Encoded) -> None:
            raise errors.BadValue("refused")

    with serving(Refusing(tmp_path / "pool")) as (node, _):
        assert all(future.exception for future in memorize_each(node, node, entries("new")))


def test_groups_are_committed_when_the_program_ends(
    pool: FilesystemPool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The worker threads take no more calls then."""

    def refuse(*arguments: Any) -> None:
        raise RuntimeError("its worker threads were shut down")

    monkeypatch.setattr(keyed_executor, "MAX_GROUP", 10)
    with serving(pool) as (node, _):
        with busy(node):
            futures = [node.memorize(entry, pool_nickname="disk") for entry in entries("new")]
            monkeypatch.setattr(WorkerThreads, "submit", refuse)
        FutureGroup(futures).wait(60)
        assert values(pool) == ["new"] * COUNT


# -- on a disk that loses power, with real syncs


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[tuple[Path, Callable[[], None], Callable[[], None]]]:
    """The place of a pool on a disk of its own, and the functions that cut its power and that mount it again."""
    loop_disks, place = disks.LoopDisks(tmp_path / "disks", 32), tmp_path / "disk"
    place.mkdir()
    assert loop_disks.provision({"disk": place})["kind"] == disks.EXT4
    yield (
        place / "pool",
        lambda: loop_disks.cut("disk", place),
        lambda: (loop_disks.unmount("disk"), loop_disks.mount("disk", place)),
    )
    assert loop_disks.remove() == []


@pytest.mark.real
@needs_disks
@pytest.mark.parametrize("whole", [True, False], ids=["syncfs", "fsync"])
def test_acknowledged_entries_survive_a_power_loss(
    whole: bool, disk: tuple[Path, Callable[[], None], Callable[[], None]], meminfo: Path
) -> None:
    path, cut, restart = disk
    if not whole:
        meminfo.unlink()
    with serving(FilesystemPool(path)) as (node, _):
        FutureGroup(memorize_each(node, node, entries("new"))).wait(60)
        cut()
    restart()
    with FilesystemPool(path) as pool:
        assert values(pool) == ["new"] * COUNT


@pytest.mark.real
@needs_disks
def test_a_power_loss_between_the_two_syncs_tears_no_entry(
    disk: tuple[Path, Callable[[], None], Callable[[], None]], monkeypatch: pytest.MonkeyPatch
) -> None:
    path, cut, restart = disk
    place, placed = DIRECT.replace, []

    def place_half(temporary: str, name: str, directory: int) -> None:
        if len(placed) == COUNT // 2:
            sync_directory(path / ".tmp")  # commits the journal with the renames, but writes no data
            cut()
        placed.append(name)
        place(temporary, name, directory)

    with FilesystemPool(path) as pool:
        pool.put_many([(one.global_id, one.record) for one in entries("old")])
        monkeypatch.setattr(DIRECT, "replace", place_half)
        with pytest.raises(errors.StorageError):
            pool.put_many([(one.global_id, one.record) for one in entries("new")])
    restart()
    with FilesystemPool(path) as pool:
        assert sorted(values(pool)) == ["new"] * (COUNT // 2) + ["old"] * (COUNT // 2)
