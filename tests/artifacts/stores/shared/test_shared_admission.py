"""On which volumes a store works: those known to exclude, or with a lock service, and never on one that is stale."""

from __future__ import annotations

import warnings
from dataclasses import replace
from pathlib import Path

import pytest

from laila.artifacts.stores.shared import SharedArtifactStore
from laila.errors import LockUnavailable, StorageError, UnsafeVolume
from laila.locks.volumecheck.probe_directory import keep
from laila.pools import FilesystemPool, SqlitePool
from laila.system.files import volume_verdict
from laila.system.files.mounts import mount_of
from laila.system.files.volume_verdict import BAD, SAFE, UNKNOWN, UNSAFE, Evidence, VolumeVerdict
from tests.artifacts.stores.shared.child import run
from tests.artifacts.stores.shared.mounts import mounted


def judge(shared: Path, answer: str, failed: str = "flock") -> None:
    shared.mkdir(exist_ok=True)
    evidence = (Evidence(failed, BAD, "seen"),) if answer == UNSAFE else ()
    keep(
        shared,
        VolumeVerdict(answer, "both nodes held the lock at once", evidence, mount_of(shared), ("a", "b")),
    )


def test_a_volume_that_is_known_unsafe_is_refused(shared: Path) -> None:
    judge(shared, UNSAFE)
    with pytest.raises(UnsafeVolume) as caught:
        SharedArtifactStore(shared)
    message = str(caught.value)
    assert "both nodes held the lock at once" in message
    assert all(url in message for url in ("redis://", "etcd://", "postgresql://"))
    assert isinstance(caught.value, StorageError)


def test_it_is_taken_with_a_lock_service_elsewhere(shared: Path) -> None:
    judge(shared, UNSAFE)
    with SharedArtifactStore(shared, locks="redis://127.0.0.1:1/0?timeout=1", timeout=1.0) as store:
        assert store.names() == []
        with pytest.raises(LockUnavailable):
            store.create("doc", "one")


@pytest.mark.parametrize("failed", ["read-after-write", "flock rename", "atomic rename", "one volume"])
def test_no_lock_service_makes_up_for_stale_files(shared: Path, failed: str) -> None:
    judge(shared, UNSAFE, failed)
    with pytest.raises(UnsafeVolume, match="whichever locks they use"):
        SharedArtifactStore(shared, locks="redis://127.0.0.1:1/0?timeout=1")


@pytest.mark.parametrize("answer", [SAFE, None], ids=["checked", "one kernel"])
def test_a_safe_volume_is_taken_without_a_word(shared: Path, answer: str | None) -> None:
    if answer is not None:
        judge(shared, answer)
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        with SharedArtifactStore(shared) as store:
            store.create("doc", "one")


WARNED = """
import sys, warnings
from laila.artifacts.stores.shared import SharedArtifactStore, UnprobedVolume
with warnings.catch_warnings(record=True) as caught:
    warnings.simplefilter("always")
    for _ in range(3):
        with SharedArtifactStore(sys.argv[1]) as store:
            store.create("doc", "one")
for warning in caught:
    assert issubclass(warning.category, UnprobedVolume) and issubclass(warning.category, UserWarning)
    print(warning.filename, warning.message)
"""


@pytest.mark.real
def test_a_volume_that_nobody_checked_is_warned_of_once(shared: Path) -> None:
    """ramfs: a real file system that is on no list."""
    message = run(WARNED, shared, before=mounted(shared, "mode=755", "ramfs")).splitlines()
    assert len(message) == 1
    assert f"laila volume check {shared} --with NODE" in message[0]
    assert message[0].startswith("<string>"), "it points at who opened the store"


def test_a_verdict_of_unknown_warns_too(shared: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(volume_verdict, "warned_mounts", set())
    judge(shared, UNKNOWN)
    with pytest.warns(UserWarning, match="laila volume check"), SharedArtifactStore(shared) as store:
        store.create("doc", "one")


@pytest.mark.parametrize("kind", [FilesystemPool, SqlitePool])
def test_pools_obey_the_verdict_too(shared: Path, monkeypatch: pytest.MonkeyPatch, kind: type) -> None:
    monkeypatch.setattr(volume_verdict, "warned_mounts", set())
    judge(shared, UNSAFE)
    with pytest.raises(UnsafeVolume, match="both nodes held the lock at once.*another volume"):
        kind(shared / "pool")
    judge(shared, UNKNOWN)
    with pytest.warns(UserWarning, match="laila volume check"):
        kind(shared / "pool").close()


def pretend(shared: Path, monkeypatch: pytest.MonkeyPatch, fstype: str, *options: str) -> None:
    shared.mkdir()
    mount = replace(mount_of(shared), fstype=fstype, options=options)
    monkeypatch.setattr(volume_verdict, "mount_of", lambda path: mount)


@pytest.mark.parametrize("fstype", ["nfs4", "cifs"])
def test_sqlite_is_refused_on_a_network_volume(
    shared: Path, monkeypatch: pytest.MonkeyPatch, fstype: str
) -> None:
    pretend(shared, monkeypatch, fstype)
    with pytest.raises(UnsafeVolume, match="use a FilesystemPool"):
        SqlitePool(shared / "entries.sqlite")
    assert list(shared.iterdir()) == []


@pytest.mark.parametrize(("fstype", "option"), [("nfs4", "nocto"), ("cifs", "cache=loose")])
def test_an_option_that_serves_old_files_is_refused_by_name(
    shared: Path, monkeypatch: pytest.MonkeyPatch, fstype: str, option: str
) -> None:
    pretend(shared, monkeypatch, fstype, option)
    with pytest.raises(UnsafeVolume, match=f"mounted with {option}"):
        SharedArtifactStore(shared, locks="redis://127.0.0.1:1/0?timeout=1")
