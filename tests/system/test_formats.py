"""Every directory and database states its format, and a build refuses one that it does not know."""

from __future__ import annotations

import contextlib
import errno
import os
import stat
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from laila import DistributedAgent, ReplicatedStore, SharedArtifactStore
from laila.cli.main import main
from laila.codec import Encoded
from laila.errors import LailaError, StorageError
from laila.maif import create_maif
from laila.pools import FilesystemPool
from laila.stores.shared import certificate_file
from laila.system.files import format_file
from laila.trust.secret import new_secret


@dataclass(frozen=True)
class Kind:
    file: str
    format: str
    open: Callable[[Path], Any]
    write: Callable[[Any], object]
    read: Callable[[Any], object]


KINDS = {
    "replica": Kind(
        ".laila/format",
        "replica 7",
        lambda path: ReplicatedStore([path], timeout=5),
        lambda store: store.save("a", create_maif("writer")),
        lambda store: store.load("a"),
    ),
    "shared store": Kind(
        ".laila/format",
        "shared 1",
        SharedArtifactStore,
        lambda store: store.create("a", "text"),
        lambda store: store.load("a"),
    ),
    "agents": Kind(
        ".laila/format",
        "shared 1",
        lambda path: DistributedAgent("a", path),
        lambda agent: (agent.register(), agent.publish_result("task", {"done": True})),
        lambda agent: agent.get_result("task"),
    ),
    "pool": Kind(
        ".format",
        "pool 1",
        FilesystemPool,
        lambda pool: pool.put("a", Encoded(b"1")),
        lambda pool: pool.get("a"),
    ),
}


@pytest.fixture(params=KINDS)
def kind(request: pytest.FixtureRequest) -> Kind:
    return KINDS[request.param]


@pytest.fixture
def path(kind: Kind, tmp_path: Path) -> Path:
    """A directory of this kind, with data."""
    with kind.open(tmp_path / "data") as opened:
        kind.write(opened)
    return tmp_path / "data"


@contextlib.contextmanager
def unchanged(path: Path) -> Iterator[None]:
    def contents() -> dict[Path, bytes | bool]:
        return {file: file.is_dir() or file.read_bytes() for file in path.rglob("*")}

    before = contents()
    yield
    assert contents() == before


def test_a_directory_that_states_no_format_is_read_and_gets_one_at_a_write(kind: Kind, path: Path) -> None:
    assert (path / kind.file).read_text() == f"{kind.format}\n"
    (path / kind.file).unlink()
    with kind.open(path) as opened:
        assert kind.read(opened) is not None
        kind.write(opened)
    assert (path / kind.file).read_text() == f"{kind.format}\n"


@pytest.mark.parametrize("damaged", [False, True])
def test_an_unknown_format_is_refused_before_anything_changes(kind: Kind, path: Path, damaged: bool) -> None:
    (path / kind.file).write_text("" if damaged else f"{kind.format}0")
    advice = f"{kind.file} is damaged. If no newer build" if damaged else "upgrade laila"
    with unchanged(path), pytest.raises(LailaError, match=f"has an unknown format: .*{advice}"):
        kind.open(path)


def test_a_running_program_notices_an_upgrade(
    kind: Kind, path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(format_file, "RECHECK", 0.0)
    with contextlib.closing(kind.open(path)) as opened:
        assert kind.read(opened) is not None
        (path / kind.file).write_text(f"{kind.format}0")
        for call in (kind.read, kind.write):
            with pytest.raises(LailaError, match="has an unknown format"):
                call(opened)


def test_a_full_disk_is_used_without_the_file(
    kind: Kind, path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(*arguments: object, **options: object) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    (path / kind.file).unlink()
    monkeypatch.setattr(format_file, "replace_durably", full)
    with kind.open(path) as opened:
        kind.write(opened)


def test_a_replica_adopts_a_shared_store_but_a_shared_store_would_overlook_the_log(tmp_path: Path) -> None:
    with SharedArtifactStore(tmp_path / "data") as shared:
        shared.create("a", "text")
    with KINDS["replica"].open(tmp_path / "data") as store:
        assert store.load("a").texts == ["text"]
    with pytest.raises(StorageError, match="open it with ReplicatedStore"):
        SharedArtifactStore(tmp_path / "data")


def test_a_reader_writes_no_format_and_can_read_that_of_a_writer_with_a_strict_umask(tmp_path: Path) -> None:
    (path := tmp_path / "data").mkdir(mode=0o755)
    with SharedArtifactStore(path) as store:
        assert (store.names(), list(path.iterdir())) == ([], [])
        umask = os.umask(0o077)
        try:
            store.create("a", "text")
        finally:
            os.umask(umask)
    assert [stat.S_IMODE((path / name).stat().st_mode) for name in (".laila", ".laila/format")] == [
        0o755,
        0o644,
    ]


def test_commands_refuse_an_unknown_format(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    KINDS["replica"].open(path := tmp_path / "data").close()
    (path / ".laila/format").write_text("replica 99")
    with unchanged(path):
        assert main(["replicas", "status", "--store", str(path)]) == 2
        assert "has an unknown format" in capsys.readouterr().err
        with pytest.raises(StorageError, match="has an unknown format"):
            certificate_file.renew(path, [new_secret(), new_secret()])


def test_a_format_file_with_an_unreadable_block_names_the_way_out(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = format_file.FormatFile(tmp_path, tmp_path / ".format", format_file.POOL)
    file.write()

    def fail(descriptor: int, size: int) -> bytes:
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    with monkeypatch.context() as patch, pytest.raises(StorageError, match=r"\(EIO\).*remove it"):
        patch.setattr(os, "read", fail)
        file.check()
