"""After a start, a large directory replica reads only the heads of files that changed."""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace

import pytest

from laila.artifacts import Signer, TrustSet, create_maif
from laila.peering.transport.identity import Identity
from laila.stores.replicated.model.timeouts import DEFAULT_TIMEOUTS
from laila.stores.replicated.model.versions import Found, Suspect
from laila.stores.replicated.storage import index, saved_index
from laila.stores.replicated.storage.directory_replica import DirectoryReplica
from laila.stores.replicated.store import ReplicatedStore
from laila.stores.shared import store_directory
from tests.stores.replicated.versions import (
    IDENTITY,
    ME,
    NEW_SECRET,
    OLD_SECRET,
    Author,
    bytes_of,
    put,
    trust_of,
)
from tests.support.homeless import lose_home

pytestmark = pytest.mark.disk

Start = Callable[..., tuple[dict[str, Found], int]]
NAMES = [f"name-{number}" for number in range(12)]


@pytest.fixture
def start(
    tmp_path: Path, trust: TrustSet, author: Author, another: Author, monkeypatch: pytest.MonkeyPatch
) -> Start:
    """Opens a replica that two writers filled. Returns the state of its names, and how many heads it read."""
    monkeypatch.setattr(index, "MIN_CHANGES_TO_SAVE", 4)
    for limit in ("SETTLE_TIME", "COARSE_SETTLE_TIME"):
        monkeypatch.setattr(store_directory, limit, 0.0)
    with contextlib.closing(DirectoryReplica(tmp_path / "replica", trust)) as replica:
        replica.set_identity(IDENTITY)
        for number, name in enumerate(NAMES):
            put(replica, (author, another)[number % 2].version(name, 1, gone=number > 9))
        replica.names(0)
    heads, read = [], index.read_head
    monkeypatch.setattr(index, "read_head", lambda path: heads.append(path) or read(path))

    def started(by: TrustSet = trust) -> tuple[dict[str, Found], int]:
        heads.clear()
        with contextlib.closing(DirectoryReplica(tmp_path / "replica", by)) as replica:
            return dict(replica.branches([""])[0].entries), len(heads)

    return started


def test_no_head_is_read_but_all_with_a_damaged_index(start: Start, state: Path) -> None:
    (saved,) = (state / "cache" / "replica-indexes").iterdir()
    written = saved.stat().st_ino
    found, heads = start()
    assert (sorted(found), heads) == (sorted(NAMES), 0)
    assert saved.stat().st_ino == written, "nothing has changed"
    saved.write_bytes(saved.read_bytes().replace(found[NAMES[0]].tag.digest.encode(), b"0" * 64))
    assert start() == (found, len(NAMES))
    assert start() == (found, 0)


def test_files_that_changed_meanwhile_are_read(start: Start, tmp_path: Path, author: Author) -> None:
    newer = {name: author.version(name, 2, "a longer text than the first one") for name in NAMES[:6]}
    for name, copy in newer.items():
        (tmp_path / "replica" / f"{name}.maif").write_bytes(bytes_of(copy))
    (tmp_path / "replica" / "name-6.maif").write_bytes(b"damaged")
    (tmp_path / "replica" / "name-7.maif").unlink()
    found, _ = start()
    assert [found[name] for name in newer] == [copy.info for copy in newer.values()]
    assert isinstance(found["name-6"], Suspect)
    assert "name-7" not in found


def test_a_writer_that_is_no_longer_trusted_does_not_count(start: Start) -> None:
    found, _ = start(trust_of(ME))
    assert [name for name in NAMES if isinstance(found[name], Suspect)] == NAMES[1::2]


def test_trust_depends_on_the_certificate_in_each_file(start: Start, tmp_path: Path, trust: TrustSet) -> None:
    """One key wrote under the old secret and under the new one."""
    writer, key = Author(ME, trust), Identity.ephemeral()
    with contextlib.closing(DirectoryReplica(tmp_path / "replica", trust)) as replica:
        for number, name in enumerate(NAMES):
            writer.signer = Signer.of(key, (NEW_SECRET, OLD_SECRET)[number % 2])
            put(replica, writer.version(name, 2))
        replica.names(0)
    assert start()[1] == 0
    found, _ = start(TrustSet(secret=NEW_SECRET))
    assert [name for name in NAMES if isinstance(found[name], Suspect)] == NAMES[1::2]


def test_a_user_without_a_home_has_no_index(start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    lose_home(monkeypatch)
    assert start()[1] == len(NAMES)


def test_an_index_that_others_may_write_is_not_used(start: Start, state: Path) -> None:
    (state / "cache" / "replica-indexes").chmod(0o777)
    assert start()[1] == len(NAMES)


def test_a_store_keeps_the_index_in_its_own_state(
    tmp_path: Path, state: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(index, "MIN_CHANGES_TO_SAVE", 1)
    with ReplicatedStore([tmp_path / "replica"], state=tmp_path / "own") as store:
        store.save("a", create_maif("writer"))
        store.names()
    assert len(list((tmp_path / "own" / "replica-indexes").iterdir())) == 1
    assert not (state / "cache" / "replica-indexes").exists()


def test_indexes_that_are_no_longer_needed_are_removed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Nobody looks for a directory on a network volume, which may hang."""
    state, files = tmp_path / "own", {}
    monkeypatch.setattr(
        saved_index, "mount_of", lambda root: SimpleNamespace(one_kernel=root.name != "remote")
    )
    for name in ("kept", "gone", "remote", "unused", "loaded", "elsewhere"):
        (tmp_path / name).mkdir()
        with monkeypatch.context() as patch:
            if name == "elsewhere":
                patch.setattr(saved_index, "_machine", lambda: b"another machine:")
            saved_index.save(tmp_path / name, state, [], DEFAULT_TIMEOUTS)
        files[name] = saved_index._file_of(tmp_path / name, state)
    for name in ("killed.tmp", "foreign"):
        files[name] = state / "replica-indexes" / name
        files[name].touch()
    for name in ("gone", "remote", "elsewhere"):
        (tmp_path / name).rmdir()
    long_ago = time.time() - DEFAULT_TIMEOUTS.unused_index - 60
    for name in ("unused", "loaded", "killed.tmp", "foreign"):
        os.utime(files[name], (long_ago, long_ago))
    saved_index.load(tmp_path / "loaded", state)
    saved_index.save(tmp_path, state, [], DEFAULT_TIMEOUTS)
    left = [name for name, file in files.items() if file.exists()]
    assert left == [
        "kept",
        "remote",
        "loaded",
        "elsewhere",
        "foreign",
    ]
