"""A busy node acknowledges small versions when they are in its log. Their files follow, also after a crash."""

from __future__ import annotations

import contextlib
import errno
import os
import random
import shutil
import struct
import threading
import zlib
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgpack
import pytest

from laila import ReplicatedStore
from laila.artifacts import TrustSet
from laila.cli.replica_table import status_lines
from laila.errors import ArtifactError, MembershipStale, QuorumLost, StorageError
from laila.maif import create_maif, load_maif
from laila.peering.transport.identity import Identity
from laila.stores.replicated.model.replica import ANY, MAX_BATCHED_SIZE, RESTORED, Replica
from laila.stores.replicated.model.timeouts import DEFAULT_TIMEOUTS, Timeouts
from laila.stores.replicated.model.version_file import VersionFile
from laila.stores.replicated.model.versions import Suspect, VersionInfo
from laila.stores.replicated.storage import directory_storage, replica_log, write_ahead_log
from laila.stores.replicated.storage.directory_replica import DirectoryReplica
from laila.stores.replicated.storage.write_ahead_log import DATA, INDEX
from tests.stores.replicated import test_directory_replica
from tests.stores.replicated.replica_conformance import found, held
from tests.stores.replicated.timing import override_timeouts
from tests.stores.replicated.versions import IDENTITY, ME, Author, bytes_of, clear_suspect, trust_of
from tests.support.clock import ManualClock
from tests.support.effort import amount
from tests.support.waiting import wait_until

pytestmark = pytest.mark.real

Opener = Callable[..., DirectoryReplica]


@pytest.fixture(autouse=True)
def always_busy(monkeypatch: pytest.MonkeyPatch) -> None:
    """A checkpoint comes only when the test asks for it."""
    monkeypatch.setattr(replica_log, "BUSY_THRESHOLD", 0)
    override_timeouts(monkeypatch, log_idle=600.0)
    override_timeouts(monkeypatch, close=120.0)


class Served(DirectoryReplica):
    """As on a node, to which each version comes from its writer."""

    def __init__(self, path: str | Path, trust: TrustSet, timeouts: Timeouts = DEFAULT_TIMEOUTS) -> None:
        super().__init__(path, trust, logs=True, timeouts=timeouts)

    def _remember_mount(self) -> None:
        super()._remember_mount()
        self._log.appends = True  # on whatever file system the tests run

    def put_many(self, copies: Any, number: int) -> list[VersionInfo]:
        for copy in copies:
            with contextlib.suppress(ArtifactError):
                copy.require(self._storage.trust)
                copy.require_digest(self._storage.trust)
        return super().put_many(copies, number)


def opened(place: str, trust: TrustSet) -> Replica:
    replica_log.BUSY_THRESHOLD = 0  # in another process
    return Served(place, trust)


class TestLogged(test_directory_replica.TestDirectory):
    """The suite for all replicas, with every small version in the log until a test touches the files."""

    opener = "tests.stores.replicated.test_write_ahead_log:opened"

    @pytest.fixture(autouse=True)
    def _replicas(self) -> None:
        self.replicas: list[Served] = []

    def opened(self, place: str, trust: TrustSet) -> Replica:
        self.replicas.append(Served(place, trust))
        return self.replicas[-1]

    def _file(self, place: str, name: str) -> Path:
        for replica in self.replicas:
            with contextlib.suppress(StorageError):  # it was closed
                replica.checkpoint()
        return super()._file(place, name)


@pytest.fixture
def without_zeros(monkeypatch: pytest.MonkeyPatch) -> None:
    """A segment ends with its last record."""
    monkeypatch.setattr(write_ahead_log, "PREALLOCATION", 0)


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "replica"


@pytest.fixture
def node(path: Path, trust: TrustSet) -> Iterator[Served]:
    with contextlib.closing(Served(path, trust)) as replica:
        replica.set_identity(IDENTITY)
        yield replica


@pytest.fixture
def other(path: Path, trust: TrustSet) -> Iterator[Opener]:
    """Opens a directory as another program would."""
    with contextlib.ExitStack() as stack:
        yield lambda at=path, by=trust: stack.enter_context(contextlib.closing(DirectoryReplica(at, by)))


def segments(path: Path) -> list[Path]:
    return list((path / ".laila" / "log").iterdir())


def files(path: Path) -> dict[str, int]:
    return {file.stem: load_maif(file).sequence for file in path.glob("*.maif")}


def crashed(path: Path, name: str = "crashed") -> Path:
    """The directory as a node leaves it that is killed now."""
    return Path(shutil.copytree(path, path.with_name(name)))


def sequences(replica: Replica, names: Sequence[str]) -> list[object]:
    return [one.sequence if isinstance(one, VersionInfo) else one for one in replica.stat(names, ANY)]


def full_disk(monkeypatch: pytest.MonkeyPatch, module: Any) -> None:
    class Full(module.AtomicWrite):
        def write(self, data: Any) -> None:
            super().write(data[: len(data) // 2])
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(module, "AtomicWrite", Full)


def test_a_put_is_one_fsync_and_the_files_are_on_disk_before_the_log_goes(
    node: Served, path: Path, author: Author, monkeypatch: pytest.MonkeyPatch
) -> None:
    sync, steps = os.fsync, []

    def synced(descriptor: int) -> None:
        place = Path(f"/proc/self/fd/{descriptor}").readlink()
        if place.is_relative_to(path) and "locks" not in place.parts:
            steps.append((place.name if place.is_dir() else f"in {place.parent.name}", len(segments(path))))
        sync(descriptor)

    monkeypatch.setattr(os, "fsync", synced)
    monkeypatch.setattr(os, "fdatasync", synced)
    node.put(author.version("a", 1), 0)
    assert steps == [("in incoming", 0), ("log", 1), ("in log", 1)]
    steps.clear()
    node.put_many([author.version(name, 2) for name in "ab"], 0)
    assert (steps, files(path)) == ([("in log", 1)], {})
    steps.clear()
    node.checkpoint()
    assert steps == [("in incoming", 1), ("in incoming", 1), ("replica", 1), ("log", 0)]
    assert files(path) == {"a": 2, "b": 2}


def test_threads_that_wait_share_one_write(
    node: Served, author: Author, monkeypatch: pytest.MonkeyPatch
) -> None:
    node.put(author.version("a", 1), 0)
    records, write, go = [], node._storage.wal._write, threading.Event()
    monkeypatch.setattr(
        node._storage.wal,
        "_write",
        lambda copies: records.append(len(copies)) or (go.wait(60) and write(copies)),
    )
    with ThreadPoolExecutor(4) as pool:
        puts = [pool.submit(node.put, author.version("b", 1), 0)]
        wait_until(lambda: records, timeout=60)
        puts += [pool.submit(node.put, author.version(name, 1), 0) for name in "cde"]
        wait_until(lambda: len(node._storage.wal._waiting.items) == 3, timeout=60)
        go.set()
    assert ([put.result().sequence for put in puts], records) == ([1] * 4, [1, 3])


def test_files_follow_by_themselves_and_at_the_end(
    node: Served, path: Path, author: Author, monkeypatch: pytest.MonkeyPatch
) -> None:
    override_timeouts(monkeypatch, log_idle=0.01)
    node.put(author.version("a", 1), 0)
    wait_until(lambda: node._log._thread is None, timeout=60)
    assert (files(path), segments(path)) == ({"a": 1}, [])
    override_timeouts(monkeypatch, log_idle=600.0)
    node.put(author.version("a", 2), 0)
    node.close()
    assert (files(path), segments(path)) == ({"a": 2}, [])


def test_only_a_busy_node_logs_and_only_small_versions_from_their_writer(
    node: Served, path: Path, author: Author, other: Opener, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(replica_log, "BUSY_THRESHOLD", 2)
    node.put_many([author.version(name, 1) for name in "ab"], 0)
    node.put_many([author.version(name, 1) for name in "cde"], 0)
    node.put(author.version("large", 1, size=MAX_BATCHED_SIZE), 0)
    DirectoryReplica.put_many(node, [author.version("repaired", 1)], 0)
    program, direct = other(), [author.version(name, 1) for name in "xyz"]
    for copy in direct:
        copy.require_digest(program._storage.trust)
    program.put_many(direct, 0)
    assert sorted(files(path)) == ["a", "b", "large", "repaired", "x", "y", "z"]


def test_a_node_with_a_slow_disk_is_busy_too_until_the_saves_pause(
    trust: TrustSet, path: Path, author: Author, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock, idle = ManualClock(0.0), DEFAULT_TIMEOUTS.log_idle
    node = Served(path, trust, replace(DEFAULT_TIMEOUTS, clock=clock))
    node.set_identity(IDENTITY)
    place_group = node._storage._place_group

    def slowly(*arguments: Any) -> Any:
        clock.seconds += 2 * idle
        return place_group(*arguments)

    monkeypatch.setattr(replica_log, "BUSY_THRESHOLD", 2)
    monkeypatch.setattr(node._storage, "_place_group", slowly)
    for name in "abc":
        node.put(author.version(name, 1), 0)
    assert sorted(files(path)) == ["a", "b"]
    node.checkpoint()
    clock.seconds = node._log._last_put
    node.put(author.version("d", 1), 0)
    clock.seconds += idle
    node.put(author.version("e", 1), 0)
    assert sorted(files(path)) == ["a", "b", "c", "e"]
    node.close()


def test_another_program_sees_the_log_and_leaves_it_to_its_writer(
    node: Served, path: Path, author: Author, other: Opener
) -> None:
    program = other()
    for sequence in (1, 2):
        node.put(copy := author.version("a", sequence), 0)
        assert (found(program, "a"), held(program, "a")) == (copy.info, bytes_of(copy))
        assert program.names(0).live == ["a"]
        assert program.branches([""])[0].entries == (("a", copy.info),)
    assert files(path) == {}
    node.put(copy := author.version("a", 3), 0)
    node.checkpoint()
    (part,) = program.branches([""])
    assert (part.entries, program._storage.wal.segments) == ((("a", copy.info),), {})


def test_a_comparison_does_not_lose_a_name_whose_checkpoint_comes_in_between(
    node: Served, author: Author, other: Opener, monkeypatch: pytest.MonkeyPatch
) -> None:
    override_timeouts(monkeypatch, scan_cache=600.0)
    program = other()
    node.put(author.version("a", 1), 0)
    program.branches([""])
    node.checkpoint()
    assert sum(part.count for part in program.branches([f"{byte:02x}" for byte in range(256)])) == 1


def test_the_next_program_writes_the_files_of_a_dead_writer(
    node: Served, path: Path, author: Author, other: Opener
) -> None:
    node.put_many([author.version(name, 1) for name in "abc"], 0)
    node.put(author.version("a", 2), 0)
    node.put(author.version("b", 2, gone=True), 0)
    left = crashed(path)
    program = other(left)
    assert program.names(0).live == ["a", "c"]
    program.close()
    assert (files(left), segments(left)) == ({"a": 2, "c": 1}, [])


@pytest.mark.usefixtures("without_zeros")
def test_a_record_that_a_power_failure_tore_is_left_out(
    node: Served, path: Path, author: Author, other: Opener
) -> None:
    node.put(author.version("a", 1), 0)
    (segment,) = segments(path)
    first = segment.read_bytes()
    node.put(author.version("a", 2), 0)
    second = segment.read_bytes()[len(first) :]
    first = first[:INDEX] + segment.read_bytes()[INDEX : len(first)]  # the index may have reached the disk
    torn = [second[:size] for size in (0, 3, 8, 9, len(second) - 1)]
    torn += [bytes(len(second)), second[:512] + bytes(512) + second[1024:], os.urandom(len(second))]
    for number, tail in enumerate([*torn, second]):
        left = crashed(path, str(number))
        segments(left)[0].write_bytes(first + tail)
        program = other(left)
        assert sequences(program, "a") == [1 + (tail is second)], number
        program.close()
        assert (segments(left), other(left).identity().rebuilding) == ([], False)


def flipped(at: int) -> Callable[[bytes], bytes]:
    return lambda data: data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :]


def zeroed(start: int, size: int) -> Callable[[bytes], bytes]:
    return lambda data: data[:start] + bytes(size) + data[start + size :]


def damaged_copy(path: Path, damage: Callable[[bytes], bytes], name: str = "crashed") -> Path:
    (segment,) = segments(left := crashed(path, name))
    segment.write_bytes(damage(segment.read_bytes()))
    return left


def states(replica: Replica, names: Sequence[str]) -> str:
    """The sequence of each name as a digit, "?" for a suspect name, and "-" for one that does not exist."""
    return "".join("?" if isinstance(one, Suspect) else str(one or "-") for one in sequences(replica, names))


DAMAGE: dict[str, tuple[Callable[[bytes], bytes], str]] = {
    "the size of the header": (flipped(3), "223-"),
    "the header": (flipped(15), "223-"),
    "the first block": (zeroed(0, INDEX), "223-"),
    "the size of a record": (flipped(DATA + 2), "?23-"),
    "the checksum of a record": (flipped(DATA + 5), "?23-"),
    "the name in a record": (flipped(DATA + 11), "?23-"),
    "the file in a record": (flipped(DATA + 700), "?23-"),
    "a version that was superseded": (lambda data: flipped(data.index(b"version 2 of c"))(data), "223-"),
    "the last sector": (lambda data: data[:-512] + bytes(512), "22?-"),
    "cut in the second record": (lambda data: data[: data.index(b"version 2 of b")], "2??-"),
    "cut before the versions": (lambda data: data[: 2 * INDEX], "???-"),
    "the index and a record": (lambda data: flipped(INDEX + 9)(flipped(DATA + 700)(data)), "????"),
    "the header and the index": (zeroed(0, 2 * INDEX), "????"),
    "cut in the index": (lambda data: data[: INDEX + 30], "????"),
    "all zeros": (lambda data: bytes(len(data)), "????"),
    "empty": (lambda data: b"", "????"),
}
"""What is damaged, and the `states` of a, b, c and d afterwards."""


@pytest.fixture
def logged(node: Served, path: Path, author: Author, without_zeros: None) -> Path:
    """A replica with version 1 of a, b and c in files, and versions 2, 2, 2 and 3 in the log."""
    node.put_many([author.version(name, 1) for name in "abc"], 0)
    node.checkpoint()
    node.put_many([author.version(name, 2) for name in "abc"], 0)
    node.put(author.version("c", 3), 0)
    return path


@pytest.mark.parametrize("what", DAMAGE)
def test_after_damage_to_the_log_only_the_names_that_it_may_have_touched_are_suspect(
    logged: Path, other: Opener, what: str
) -> None:
    damage, expected = DAMAGE[what]
    (segment,) = segments(left := damaged_copy(logged, damage))
    data = segment.read_bytes()
    for _ in "before", "after it was set aside":
        with contextlib.closing(other(left)) as program:
            assert states(program, "abcd") == expected
    assert other(left).identity().rebuilding == (expected == "????")
    assert (left / ".laila" / "quarantine" / f"{segment.name}.log").read_bytes() == data
    assert other(left).quarantined() == [f"{segment.name}.log"]
    assert files(left).keys() == set("abc"), "intact files stay in their places"


def test_no_single_damaged_byte_costs_more_than_one_name_or_brings_an_old_version_back(
    logged: Path, other: Opener
) -> None:
    size, offsets = segments(logged)[0].stat().st_size, random.Random(0)  # noqa: S311
    for number in range(amount(10, 300)):
        at = offsets.choice(
            [offsets.randrange(24), INDEX + offsets.randrange(90), offsets.randrange(DATA, size)]
        )
        with contextlib.closing(other(damaged_copy(logged, flipped(at), str(number)))) as program:
            assert states(program, "abcd") in ("223-", "?23-", "2?3-", "22?-"), at


def test_a_suspect_name_keeps_its_newest_intact_version(logged: Path, other: Opener) -> None:
    program = other(left := damaged_copy(logged, flipped(-99)))
    assert (states(program, "c"), files(left)["c"]) == ("?", 2)


def test_a_block_that_the_disk_cannot_read_costs_only_its_versions(
    logged: Path, other: Opener, monkeypatch: pytest.MonkeyPatch
) -> None:
    (segment,) = segments(left := crashed(logged))
    pread, status = os.pread, segment.stat()

    def failing(descriptor: int, count: int, at: int) -> bytes:
        if os.path.samestat(os.fstat(descriptor), status) and at < status.st_size <= at + count:
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        return pread(descriptor, count, at)

    monkeypatch.setattr(os, "pread", failing)
    assert states(other(left), "abcd") == "22?-"


@pytest.mark.parametrize("damaged", [False, True])
def test_a_segment_without_an_index_is_read(
    node: Served, path: Path, author: Author, other: Opener, damaged: bool
) -> None:
    """The first builds with a log wrote these."""

    def record(body: bytes) -> bytes:
        return struct.pack(">II", len(body), zlib.crc32(body)) + body

    copies = [author.version(name, 1) for name in "ab"]
    versions = record(msgpack.packb([(one.name, one.info.encode(), bytes_of(one)) for one in copies]))
    data = record((16 + len(versions)).to_bytes(8)) + versions + bytes(1000)
    (path / ".laila" / "log" / ("0" * 32)).write_bytes(flipped(700)(data) if damaged else data)
    assert states(other(), "abc") == ("???" if damaged else "11-")


def test_a_full_index_ends_its_segment(
    node: Served, path: Path, author: Author, other: Opener, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(write_ahead_log, "DATA", INDEX + 30)
    for name in "abc":
        node.put(author.version(name, 1), 0)
    assert (len(segments(path)), files(path), states(other(crashed(path)), "abc")) == (2, {"b": 1}, "111")


@pytest.mark.parametrize("make", [Path.mkdir, os.mkfifo, lambda path: path.symlink_to("nowhere")])
def test_a_segment_that_cannot_be_read_is_damage(node: Served, path: Path, make: Any) -> None:
    make(path / ".laila" / "log" / ("0" * 32))
    node.checkpoint()
    assert (node.identity().rebuilding, segments(path)) == (True, [])


@pytest.mark.parametrize("on_purpose", [False, True])
def test_a_program_that_saw_a_logged_version_misses_it(
    node: Served, path: Path, author: Author, other: Opener, on_purpose: bool
) -> None:
    node.put(author.version("a", 1), 0)
    program = other(left := crashed(path))
    program._log._start_checkpoints = lambda: None  # type: ignore[method-assign]
    assert sequences(program, "a") == [1]
    segments(left)[0].unlink()
    if on_purpose:
        other(left).set_identity(replace(IDENTITY, incarnation=f"{RESTORED}1"))
        program.identity()
    assert type(found(program, "a")) is (type(None) if on_purpose else Suspect)


def test_a_read_does_not_wait_for_a_checkpoint(
    node: Served, path: Path, author: Author, other: Opener
) -> None:
    node.put(author.version("a", 1), 0)
    program = other(crashed(path))
    with ThreadPoolExecutor(1) as pool, program._log._checkpointing:
        assert pool.submit(sequences, program, "a").result(60) == [1]


def test_a_damaged_log_that_cannot_be_set_aside_makes_the_replica_suspect(
    logged: Path, other: Opener, monkeypatch: pytest.MonkeyPatch
) -> None:
    left = damaged_copy(logged, lambda data: flipped(INDEX + 9)(flipped(-99)(data)))
    full_disk(monkeypatch, directory_storage)
    program = other(left)
    program.checkpoint()
    assert states(program, "ab") == "??"
    with pytest.raises(StorageError, match="log"):
        program.names(0)
    with pytest.raises(StorageError, match="log"):
        program.branches([""])


def test_a_name_that_cannot_be_marked_is_suspect_all_the_same(
    logged: Path, other: Opener, monkeypatch: pytest.MonkeyPatch
) -> None:
    left = damaged_copy(logged, flipped(-99))
    full_disk(monkeypatch, directory_storage)
    program = other(left)
    assert (states(program, "abc"), program.names(0).suspect) == ("22?", ["c"])
    assert "damaged in the write-ahead log" in program.check("c", 0).error
    with pytest.raises(ArtifactError, match="damaged in the write-ahead log"):
        program.fetch("c", 0)


@contextlib.contextmanager
def store_after_crash(
    folder: Path, damage: Callable[[bytes], bytes], damaged: int
) -> Iterator[ReplicatedStore]:
    """Three replicas with "old" in its files and "recent" only in their logs, of which the first ones are damaged."""
    identity = Identity.ephemeral()
    places, trust = [folder / name for name in "xyz"], TrustSet([identity])
    options: dict[str, Any] = {"identity": identity, "background": False}
    with ReplicatedStore([Served(place, trust) for place in places], **options) as store:
        store.save("old", create_maif("writer"))
        store.verify_replicas("old")
        store.save("recent", create_maif("writer"))
        wait_until(
            lambda: all(states(one, ["recent"]) == "1" for one in store._members.replicas.by_id.values()),
            timeout=60,
        )
        logs = {segment: segment.read_bytes() for place in places for segment in segments(place)}
    for number, (segment, data) in enumerate(logs.items()):
        (places[number] / "recent.maif").unlink()
        segment.write_bytes(damage(data) if number < damaged else data)
    with ReplicatedStore(places, **options) as store:
        yield store


@pytest.mark.parametrize("what", ["the file in a record", "empty"])
def test_a_store_repairs_a_replica_whose_log_was_damaged(tmp_path: Path, what: str) -> None:
    with store_after_crash(tmp_path, DAMAGE[what][0], damaged=1) as store:
        with contextlib.closing(DirectoryReplica(tmp_path / "x", store._trust)) as program:
            program.checkpoint()
        assert store.repair().rebuilt == ([str(tmp_path / "x")] if what == "empty" else [])
        rows = store.status()["replicas"]
    assert [(row["state"], row["quarantined"]) for row in rows] == [("ok", 1), ("ok", 0), ("ok", 0)]
    assert files(tmp_path / "x") == {"old": 1, "recent": 1}


def test_one_bit_in_two_logs_stops_one_name_until_it_is_accepted(tmp_path: Path) -> None:
    with store_after_crash(tmp_path, flipped(DATA + 700), damaged=2) as store:
        assert store.load("old").sequence == 1
        store.save("new", create_maif("writer"))
        with pytest.raises(QuorumLost, match="`laila replicas accept recent`"):
            store.load("recent")
        status = store.status()
        assert (status["quorum"], status["lost"]) == (True, {"count": 1, "names": ["recent"]})
        assert "`laila replicas accept recent`" in "\n".join(status_lines(status))
        store.accept("recent")
        assert (store.load("recent").sequence, store.status()["lost"]["count"]) == (1, 0)


@pytest.mark.parametrize("damaged", [2, 3])
def test_a_majority_whose_logs_are_destroyed_is_recovered_with_its_files(
    tmp_path: Path, damaged: int
) -> None:
    with store_after_crash(tmp_path, lambda data: b"", damaged) as store:
        assert "`laila replicas recover`" in status_lines(store.status())[0]
        for call in (store.names, lambda: store.load("old"), lambda: store.accept("old")):
            with pytest.raises(QuorumLost, match="`laila replicas recover`"):
                call()
        store.recover()
        assert store.names() == (["old", "recent"] if damaged == 2 else ["old"])
        store.save("new", create_maif("writer"))


def test_one_destroyed_log_and_one_bit_in_another_stop_one_name(tmp_path: Path) -> None:
    damages = iter([lambda data: b"", flipped(DATA + 700)])
    with store_after_crash(tmp_path, lambda data: next(damages)(data), damaged=2) as store:
        assert (store.load("old").sequence, store.status()["lost"]["names"]) == (1, ["recent"])
        with pytest.raises(QuorumLost, match="`laila replicas accept recent`"):
            store.load("recent")
        store.accept("recent")
        assert (store.load("recent").sequence, store.repair().rebuilt) == (1, [str(tmp_path / "x")])


def test_a_program_that_does_not_trust_the_writer_leaves_its_versions_in_the_log(
    node: Served, path: Path, author: Author, another: Author, other: Opener
) -> None:
    node.put_many([author.version("a", 1), another.version("b", 1)], 0)
    left = crashed(path)
    careful = other(left, trust_of(ME))
    assert [type(one) for one in careful.stat("ab", 0)] == [VersionInfo, Suspect]
    with pytest.raises(ArtifactError):
        careful.fetch("b", 0)
    careful.checkpoint()
    assert (files(left), careful.check("b", 0).valid) == ({"a": 1}, False)
    other(left).checkpoint()
    assert (files(left), segments(left)) == ({"a": 1, "b": 1}, [])


def test_a_forged_version_in_the_log_does_not_count(
    node: Served, path: Path, author: Author, other: Opener
) -> None:
    good = author.version("a", 1)
    assert node._storage.wal.append([VersionFile("b", good.info, bytes_of(good))])
    left = crashed(path)
    program = other(left)
    assert isinstance(found(program, "b"), Suspect)
    program.checkpoint()
    assert (files(left), segments(left)) == ({}, [])
    clear_suspect(program, None, "b")
    assert found(program, "b") is None


def test_on_a_full_disk_logged_versions_stay_and_can_be_read(
    node: Served, path: Path, author: Author, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as patch:
        full_disk(patch, directory_storage)
        for sequence in (1, 2):
            node.put(copy := author.version("a", sequence), 0)
            node.checkpoint()
        with pytest.raises(StorageError, match="ENOSPC"):  # the log does not grow without a limit
            node.put(author.version("a", 3), 0)
        assert (held(node, "a"), node.names(0).live, len(segments(path))) == (bytes_of(copy), ["a"], 2)
        assert (node.check("a", 0).found, node.only_in_log()) == (copy.info, ["a"])
    node.close()
    assert (files(path), segments(path), node.only_in_log()) == ({"a": 2}, [], [])


def test_closing_tries_again_to_write_the_files_of_a_dead_writer(
    logged: Path, other: Opener, monkeypatch: pytest.MonkeyPatch
) -> None:
    program = other(left := crashed(logged))
    with monkeypatch.context() as patch:
        full_disk(patch, directory_storage)
        patch.setattr(program._log, "_start_checkpoints", lambda: None)
        program.checkpoint()
    assert program.only_in_log() == ["a", "b", "c"]
    program.close()
    assert (program.only_in_log(), files(left)) == ([], {"a": 2, "b": 2, "c": 3})


@pytest.mark.parametrize("full", [True, False], ids=["full disk", "too long"])
def test_a_put_that_the_log_cannot_take_is_written_to_its_file(
    node: Served, path: Path, author: Author, other: Opener, monkeypatch: pytest.MonkeyPatch, full: bool
) -> None:
    if full:
        full_disk(monkeypatch, write_ahead_log)
    else:
        monkeypatch.setattr(write_ahead_log, "_MAX_LENGTH", 1000)
    node.put(author.version("a", 1), 0)
    assert files(path) == {"a": 1}
    assert sequences(other(crashed(path)), "a") == [1]


def test_a_full_segment_is_followed_by_another(
    node: Served, path: Path, author: Author, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(write_ahead_log, "SEGMENT_SIZE", 1)
    for name in "abc":
        node.put(author.version(name, 1), 0)
    assert (len(segments(path)), files(path), sequences(node, "abc")) == (2, {"c": 1}, [1, 1, 1])


def test_nothing_is_acknowledged_into_a_segment_that_was_replaced(
    node: Served, path: Path, author: Author, other: Opener
) -> None:
    """A backup was put back while the node ran."""
    node.put(author.version("a", 1), 0)
    backup = crashed(path)
    shutil.move(segments(backup)[0], segments(path)[0])
    node.put(author.version("b", 1), 0)
    assert sequences(other(crashed(path, "later")), "ab") == [1, 1]


def test_the_log_of_an_exchanged_disk_is_not_written_to_the_new_one(
    node: Served, path: Path, author: Author
) -> None:
    node.put(author.version("a", 1), 0)
    path.rename(path.with_name("old"))
    path.mkdir()
    node.close()
    assert files(path) == {}


def test_a_membership_that_comes_while_a_put_is_logged_refuses_it(
    node: Served, author: Author, other: Opener, monkeypatch: pytest.MonkeyPatch
) -> None:
    append = node._storage.wal.append
    monkeypatch.setattr(
        node._storage.wal, "append", lambda copies: other().learn(author.membership(1)) or append(copies)
    )
    with pytest.raises(MembershipStale):
        node.put(author.version("a", 1), 0)


def test_a_version_is_never_missing_during_its_checkpoint(
    node: Served, author: Author, other: Opener
) -> None:
    acknowledged, over = [0], threading.Event()

    def read(replica: Replica) -> None:
        while not over.is_set():
            floor, (now,) = acknowledged[0], sequences(replica, "a")
            assert (now or 0) >= floor  # type: ignore[operator]

    with ThreadPoolExecutor(2) as pool:
        readers = [pool.submit(read, replica) for replica in (node, other())]
        try:
            for sequence in range(1, amount(20, 300)):
                acknowledged[0] = node.put(author.version("a", sequence), 0).sequence
                if sequence % 2:
                    node.checkpoint()
        finally:
            over.set()
    assert [reader.result() for reader in readers] == [None, None]


def test_killed_at_every_line_of_logged_puts_and_their_checkpoint(path: Path) -> None:
    """Each name has an old version or its new one, whole; all have the new one if the put was acknowledged."""
    before, taken = 2, 0
    for one in test_directory_replica.kills("logged", path, amount(30, 200)):
        (sequence,) = set(one["witness"])
        assert sequence in ((one["number"],) if one["acknowledged"] else (before, one["number"])), one
        taken += one["killed"] and one["acknowledged"]
        before = sequence
    assert taken, "some kills came during the checkpoint"
