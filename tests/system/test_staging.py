"""Staging directories alone, without any lock, keep two writers from losing each other's changes."""

from __future__ import annotations

import errno
import itertools
import os
import stat
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from laila.errors import LockLost, StorageError
from laila.system.files import staging as staging_module
from laila.system.files.staging import Staging
from tests.support.effort import amount
from tests.support.system_calls import Stopped


def hold(root: Path, lock: str = "doc", fstype: str = "nfs", **options: Any) -> Staging:
    return Staging(root, root / "staging", lock, fstype, **options)


def new_file(root: Path, text: str) -> Path:
    path = root / f"{text}.tmp"
    path.write_text(text)
    return path


def append(root: Path, letter: str, fstype: str = "nfs") -> None:
    with hold(root, fstype=fstype) as staging:
        staging.replace(new_file(root, (root / "doc").read_text() + letter), root / "doc")


@pytest.mark.parametrize("fstype", ["nfs", "cifs"])
def test_no_interleaving_of_two_writers_loses_a_change(tmp_path: Path, fstype: str) -> None:
    """The first stops before one of its calls, the second too, and then they finish in this order."""
    refused = 0
    for first_at in itertools.count(1):
        for second_at in itertools.count(1 + first_at % amount(2, 1), amount(2, 1)):
            (tmp_path / "doc").write_text("-")
            for evidence in tmp_path.glob("staging/revoked/*"):
                evidence.unlink()
            first = Stopped(partial(append, tmp_path, "a", fstype), first_at)
            second = Stopped(partial(append, tmp_path, "b", fstype), second_at)
            outcomes = {"a": first.finish(), "b": second.finish()}
            # Without a lock, a writer that was revoked may read while its successor has displaced the file.
            assert {type(outcome) for outcome in outcomes.values()} <= {
                type(None),
                LockLost,
                FileNotFoundError,
            }
            acknowledged = [letter for letter, outcome in outcomes.items() if outcome is None]
            assert sorted((tmp_path / "doc").read_text()) == ["-", *acknowledged], (first.call, second.call)
            refused += 2 - len(acknowledged)
            if not second.call:
                break
        if not first.call:
            break
    assert refused > 10
    assert {path.name for path in (tmp_path / "staging").iterdir()} == {"revoked", "spare"}


@pytest.mark.parametrize(
    ("first", "second", "revoked"),
    [
        ({"shared": True}, {"shared": True}, False),
        ({"shared": True}, {}, True),
        ({}, {"shared": True}, True),
        ({}, {"lock": "doc.x"}, False),
    ],
)
def test_who_revokes_whom(
    tmp_path: Path, first: dict[str, Any], second: dict[str, Any], revoked: bool
) -> None:
    with hold(tmp_path, **first) as earlier, hold(tmp_path, **second):
        try:
            earlier.replace(new_file(tmp_path, "late"), tmp_path / "doc")
        except LockLost:
            assert revoked
    assert (tmp_path / "doc").exists() != revoked


def test_a_holder_that_knows_it_is_late_leaves_its_successor_alone(tmp_path: Path) -> None:
    def lost() -> None:
        raise LockLost("overtaken")

    with hold(tmp_path) as successor:
        with pytest.raises(LockLost, match="overtaken"), hold(tmp_path, check=lost):
            pass
        successor.replace(new_file(tmp_path, "kept"), tmp_path / "doc")


def test_a_cached_listing_that_lacks_the_new_holder_is_read_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """NFS can keep a listing despite this machine's own change. It would not show whom to revoke either."""
    with hold(tmp_path) as earlier, pytest.MonkeyPatch.context() as cache:
        cache.setattr(os, "listdir", lambda directory: ["revoked", "spare"])
        monkeypatch.setattr(staging_module, "refresh_listing", lambda directory: cache.undo())
        with hold(tmp_path) as successor:
            successor.replace(new_file(tmp_path, "kept"), tmp_path / "doc")
        with pytest.raises(LockLost):
            earlier.replace(new_file(tmp_path, "late"), tmp_path / "doc")
    assert (tmp_path / "doc").read_text() == "kept"


def send_twice(monkeypatch: pytest.MonkeyPatch, name: str, between: Callable[[], None]) -> None:
    """Execute the next call that changes `doc`, lose its reply, and send it again later."""
    real = getattr(os, name)

    def twice(source: Any, target: Any, **options: Any) -> None:
        if "doc" in (Path(source).name, Path(target).name):
            monkeypatch.undo()
            real(source, target, **options)
            between()
        real(source, target, **options)

    monkeypatch.setattr(os, name, twice)


@pytest.mark.parametrize(("method", "call"), [("replace", "replace"), ("create", "link")])
def test_a_write_whose_reply_was_lost_is_not_reported_as_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, method: str, call: str
) -> None:
    with hold(tmp_path) as staging:
        send_twice(monkeypatch, call, partial(append, tmp_path, "b"))
        with pytest.raises(StorageError, match="unknown whether"):
            getattr(staging, method)(new_file(tmp_path, "a"), tmp_path / "doc")
    assert (tmp_path / "doc").read_text() == "ab"


def test_a_removal_whose_reply_was_lost_succeeds_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def create_again() -> None:
        with hold(tmp_path) as successor:
            assert successor.create(new_file(tmp_path, "new"), tmp_path / "doc")

    (tmp_path / "doc").write_text("old")
    with hold(tmp_path) as staging:
        send_twice(monkeypatch, "rename", create_again)
        assert staging.remove(tmp_path / "doc")
    assert (tmp_path / "doc").read_text() == "new"


def test_what_a_dead_holder_staged_takes_no_space_and_is_forgotten(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def sizes_after_a_death() -> list[int]:
        hold(tmp_path).__enter__()._stage(new_file(tmp_path, "large"))
        with hold(tmp_path):
            return [path.stat().st_size for path in (tmp_path / "staging/revoked").iterdir()]

    assert sizes_after_a_death() == [0]
    monkeypatch.setattr(staging_module, "EVIDENCE_LIFETIME", -1.0)
    assert sizes_after_a_death() == []


def test_files_can_be_removed_from_a_full_volume(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def full(*arguments: Any, **options: Any) -> None:
        raise OSError(errno.ENOSPC, "full")

    for _ in range(2):
        (tmp_path / "doc").write_text("-")
        append(tmp_path, "a")
        monkeypatch.setattr(os, "mkdir", full)
        with hold(tmp_path) as staging:
            assert staging.remove(tmp_path / "doc")
            monkeypatch.undo()
        assert not (tmp_path / "doc").exists()


def test_every_user_of_the_directory_can_revoke(tmp_path: Path) -> None:
    tmp_path.chmod(0o777)
    with hold(tmp_path):
        modes = {stat.S_IMODE(path.stat().st_mode) for path in tmp_path.rglob("*")}
    assert modes == {0o777}


def test_no_link_is_followed(tmp_path: Path) -> None:
    elsewhere, root = tmp_path / "elsewhere", tmp_path / "root"
    elsewhere.mkdir()
    (root / "staging").mkdir(parents=True)
    (elsewhere / "precious").write_text("kept")
    (root / "staging/doc.x0").symlink_to(elsewhere)
    with pytest.raises(NotADirectoryError), hold(root):
        pass
    assert (elsewhere / "precious").read_text() == "kept"
