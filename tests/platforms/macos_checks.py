"""What a user does on macOS. The workflow runs this file there; test_platforms.py runs it in like_macos/ on Linux."""

from __future__ import annotations

import errno
import fcntl
import json
import os
import resource
import stat
import subprocess
import sys
import time
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

import laila
from laila.artifacts import Artifact, input_buffer
from laila.artifacts.file_writer import FileOutput
from laila.errors import BadName, Denied, LabError, StorageError
from laila.lab import drivers
from laila.lab.drivers.process_id import ProcessId
from laila.locks.volumecheck.probe_directory import open_volume
from laila.macros.defaults import DefaultPolicy
from laila.maif import create_maif
from laila.pools import FilesystemPool, SqlitePool
from laila.promises.builtin_topologies import replicated
from laila.stores.rollback_guard import HighWaterMark, RollbackGuard
from laila.system.files import durable_files
from laila.system.files.mounts import mount_of
from laila.system.memory import buffers
from laila.system.runtime.clock import SYSTEM
from tests.peering.support import SECRET, node
from tests.support.running_nodes import Running
from tests.support.running_nodes import laila as command

LARGE = 5 << 20
"""Bytes from which a version travels in a file."""


pytestmark = pytest.mark.real


@pytest.fixture(autouse=True)
def own_home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert os.uname().sysname == "Darwin"
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setenv("LAILA_LAB_HOME", str(tmp_path / "lab"))


@pytest.fixture
def flushed(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The kind of each file for which the drive's cache is emptied."""
    found: list[str] = []
    plain = fcntl.fcntl

    def spy(descriptor: int, what: int, *more: object) -> object:
        if what == fcntl.F_FULLFSYNC:
            found.append("directory" if stat.S_ISDIR(os.fstat(descriptor).st_mode) else "file")
        return plain(descriptor, what, *more)

    monkeypatch.setattr(fcntl, "fcntl", spy)
    return found


@pytest.fixture(scope="module")
def daemon(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Running]:
    """A `laila node` with a pool, a replica and a volume."""
    folder = tmp_path_factory.mktemp("node")
    (folder / "volume").mkdir()
    (folder / "secret").touch(0o600)
    (folder / "secret").write_text(SECRET)
    flags = (
        f"--pools kept=filesystem:{folder}/kept --replicas store={folder}/replica --volumes {folder}/volume"
    )
    running = Running(folder, "n1", folder / "secret", *flags.split()).start()
    try:
        yield running.ready()
    finally:
        running.process.terminate()
        assert running.process.wait(60) == 0
    assert '"level": "error"' not in running.log_text()


def artifact(name: str, text: str, size: int = 0) -> Artifact:
    created = create_maif(name)
    created.add_text(text + " " * size)
    return created


def text_of(found: Artifact) -> str:
    return found.get_content_list()[0]["text"].rstrip()


def test_two_peers_share_small_and_large_values() -> None:
    with node("a") as (a, _), node("b") as (b, port):
        peer = a.peers[a.communication.add_tcpip_peer("127.0.0.1", port.port, SECRET)]
        for value in (np.arange(3), np.arange(1 << 20)):
            entry = laila.constant(value)
            peer.memorize(entry).wait(60)
            assert (peer.remember(entry.global_id).data == value).all()
        assert b.peers[a.global_id].keys("store").data == []


@pytest.mark.parametrize("kind", [FilesystemPool, SqlitePool])
def test_a_pool_keeps_entries(kind: type, tmp_path: Path) -> None:
    entry = laila.constant(bytes(LARGE))
    with DefaultPolicy() as policy:
        policy.memory.extend(kind(tmp_path / "pool"), "kept")
        policy.memorize(entry, pool_nickname="kept").wait(60)
    with DefaultPolicy() as policy:
        policy.memory.extend(kind(tmp_path / "pool"), "kept")
        assert policy.remember(entry.global_id, pool_nickname="kept").data == bytes(LARGE)


def test_a_write_empties_the_drives_cache_before_and_after_its_rename(
    tmp_path: Path, flushed: list[str]
) -> None:
    with DefaultPolicy() as policy:
        policy.memory.extend(FilesystemPool(tmp_path / "pool"), "kept")
        policy.memorize(laila.constant("the first write adds the format file"), pool_nickname="kept").wait(60)
        flushed.clear()
        entries = [laila.constant(number) for number in range(5)]
        policy.memorize(entries, pool_nickname="kept").wait(60)
    assert (flushed.count("file"), flushed[-1]) == (1, "directory"), "once for all files"
    for write in (artifact("a", "text").save, lambda path: durable_files.replace_durably(path, b"")):
        flushed.clear()
        write(tmp_path / "file")
        assert flushed[-2:] == ["file", "directory"]


def test_a_failed_flush_is_an_error_unless_the_volume_has_none(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: object) -> None:
        raise OSError(number, os.strerror(number))

    monkeypatch.setattr(fcntl, "fcntl", refuse)
    number = errno.ENOTSUP
    artifact("a", "text").save(tmp_path / "file")
    number = errno.EIO
    with pytest.raises(StorageError):
        artifact("a", "text").save(tmp_path / "file")


@pytest.mark.parametrize("fstype", ["apfs", "smbfs"])
def test_a_large_artifact_is_mapped(fstype: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(input_buffer, "mount_of", lambda place: replace(mount_of(place), fstype=fstype))
    artifact("a", "large", LARGE).save(tmp_path / "file")
    assert text_of(Artifact.load(tmp_path / "file", read_up_to=1)) == "large"


def test_no_read_asks_for_2_gib(tmp_path: Path) -> None:
    (tmp_path / "file").write_bytes(b"short")
    with (tmp_path / "file").open("rb") as file:
        assert buffers.read(file.fileno(), 3 << 30) == b"short"


def test_no_write_gives_2_gib() -> None:
    output = FileOutput(Path("unused"))
    with Path(os.devnull).open("wb") as nothing:
        output._descriptor = nothing.fileno()
        output.write_at(0, [b"head", buffers.allocate(3 << 30)])


def test_a_forked_child_has_its_own_large_buffers() -> None:
    program = "import os; from laila.system.memory.buffers import allocate; memory = allocate(1 << 20)\n"
    program += "if os.fork(): os.wait(); print(memory[0])\nelse: memory[0] = 1"
    assert subprocess.check_output([sys.executable, "-c", program]) == b"0\n"


def test_the_mount_of_the_users_files_is_the_local_root(tmp_path: Path) -> None:
    mount = mount_of(tmp_path / "missing")
    assert (mount.fstype, mount.point, mount.source, mount.one_kernel) == ("apfs", "/", "/", True)
    assert (mount_of("/dev/null").fstype, mount_of("/dev/null").one_kernel) == ("devfs", False)
    with (tmp_path / "file").open("w") as file:
        assert mount_of(file.fileno()) == mount
    with pytest.raises(StorageError, match="EBADF"):
        mount_of(9999)


def test_the_command_raises_the_default_limit_of_open_files_and_no_other() -> None:
    program = "import resource as r, sys; n = r.RLIMIT_NOFILE; r.setrlimit(n, (int(sys.argv[1]), r.getrlimit(n)[1]))"
    program += "; import atexit; atexit.register(lambda: print(r.getrlimit(n)[0]))"
    program += "; from laila.cli.main import program; sys.argv[1:] = ['version']; program()"
    raised, kept = (
        int(subprocess.check_output([sys.executable, "-c", program, soft]).split()[-1])
        for soft in ("256", "300")
    )
    hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    assert (raised, kept) == (10240 if hard == resource.RLIM_INFINITY else min(hard, 10240), 300)


def test_leases_count_the_time_in_which_the_machine_sleeps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(time, "clock_gettime", {time.CLOCK_MONOTONIC: 7.0}.get)
    assert SYSTEM.boot() == 7.0


def test_the_commands_work_with_a_node(daemon: Running) -> None:
    at = ["--node", daemon.address, "--secret-file", str(daemon.secret_file), "--pool", "kept"]
    assert command("memorize", '{"a": 1}', "--nickname", "greeting", *at).returncode == 0
    assert json.loads(command("remember", "--nickname", "greeting", *at).stdout) == {"a": 1}
    assert b"n1" in command("status", "--status", f"127.0.0.1:{daemon.status_port}").stdout


def test_a_volume_is_checked_with_a_node(daemon: Running) -> None:
    volume = daemon.state.parent / "volume"
    words = ["--with", daemon.address, "--secret-file", str(daemon.secret_file), "--time", "1", "--json"]
    checked = command("volume", "check", str(volume), *words, timeout=300)
    assert checked.returncode == 0, checked
    assert json.loads(checked.stdout)["answer"] == "SAFE"
    (volume / "link").symlink_to(daemon.state)
    with pytest.raises(Denied):
        open_volume(str(volume / "link"), [volume])


@pytest.mark.parametrize("kind", ["directories", "node"])
def test_a_replicated_store_works(daemon: Running, tmp_path: Path, kind: str) -> None:
    replicas = [f"laila://{daemon.address}/store"] if kind == "node" else [tmp_path / name for name in "abc"]
    with laila.ReplicatedStore(replicas, secret=SECRET) as store:
        for name, size in (("Small", 0), ("large", LARGE)):
            store.save(name, artifact(name, name, size))
    with laila.ReplicatedStore(replicas, secret=SECRET) as store:
        assert [text_of(store.load(name)) for name in ("Small", "large")] == ["Small", "large"]


def test_a_shared_store_keeps_a_name_from_one_that_differs_only_in_case(tmp_path: Path) -> None:
    with laila.SharedArtifactStore(tmp_path / "shared", secret=SECRET) as store:
        store.create("model", "first")
        for call in (lambda name: store.create(name, "second"), store.load, store.remove):
            with pytest.raises(BadName, match="'Model' and 'model' are one file"):
                call("Model")
        assert text_of(store.load_cached("model")) == "first"


def test_a_replicated_store_keeps_a_name_from_one_that_differs_only_in_case(tmp_path: Path) -> None:
    with laila.ReplicatedStore([tmp_path / "replica"], secret=SECRET) as store:
        store.save("model", create_maif("first"))
        with pytest.raises(BadName, match="ignores case"):
            store.save("Model", create_maif("second"))


def test_the_versions_seen_of_two_such_names_stay_apart(tmp_path: Path) -> None:
    """The store may be on a volume that has both."""
    RollbackGuard(tmp_path).record("Model", HighWaterMark(5, "ab" * 4))
    later = RollbackGuard(tmp_path)
    assert (later.highest("model"), later.highest("Model").sequence, later.names()) == (None, 5, ["Model"])


def test_agents_keep_a_task_and_an_id_from_those_that_differ_only_in_case(tmp_path: Path) -> None:
    with (
        laila.DistributedAgent("worker", tmp_path / "jobs", secret=SECRET) as one,
        laila.DistributedAgent("Worker", tmp_path / "jobs", secret=SECRET) as other,
    ):
        one.register()
        one.publish_result("task", {"n": 1})
        for call in (
            other.register,
            lambda: one.get_result("Task"),
            lambda: one.publish_result("Task", {"n": 2}),
        ):
            with pytest.raises(BadName, match="ignores case"):
                call()
        assert other.get_result("task")["result"] == {"n": 1}


def test_a_controller_is_recognised_in_any_time_zone_until_it_ends(monkeypatch: pytest.MonkeyPatch) -> None:
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as process:
        known = ProcessId.of(process.pid)
        monkeypatch.setenv("TZ", "XYZ-9")
        assert ProcessId.from_text(str(known)).alive
    assert not known.alive


@pytest.mark.parametrize(
    ("driver", "reason"), [("process", "process driver needs Linux"), ("auto", "such as Docker Desktop")]
)
def test_the_lab_says_why_it_has_no_driver(driver: str, reason: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DOCKER_HOST", "unix:///no/engine.sock")
    with pytest.raises(LabError, match=reason):
        drivers.choose(driver, replicated())
