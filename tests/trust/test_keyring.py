"""A keyring follows its files, and keeps its secrets while they are unusable."""

from __future__ import annotations

import os
import time
from pathlib import Path

import pytest

from laila.trust import keyring
from laila.trust.keyring import keyring_of
from laila.trust.secret import new_secret

OLD, NEW = "7" + new_secret(), new_secret()


@pytest.fixture
def file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(keyring, "RELOAD_INTERVAL", -1.0)
    (tmp_path / "secret").write_text(OLD)
    return tmp_path / "secret"


@pytest.mark.parametrize(
    "content",
    [None, "", "\n", NEW[:9], "5" + NEW[:35], OLD[:-1], f"{NEW}\n{OLD[:-1]}", "\0" * 44],
    ids=["missing", "empty", "blank", "short", "new-cut", "cut", "second-cut", "zeros"],
)
def test_an_unusable_file_changes_nothing(
    file: Path, content: str | None, caplog: pytest.LogCaptureFixture
) -> None:
    held = keyring_of(file)
    file.unlink()
    if content is not None:
        file.write_text(content)
    assert held.secrets == held.secrets == (OLD,)
    assert caplog.text.count("keeping the current secret") == 1
    assert OLD[:20] not in caplog.text
    file.write_text(f"{NEW}\n{OLD}\n")
    assert list(held.secrets) == [NEW, OLD]


def test_a_fresh_change_counts_when_it_is_seen_twice(file: Path) -> None:
    held = keyring_of(file)
    file.write_text(NEW)
    os.utime(file, (0, time.time() + 3600))
    assert [held.own, held.own] == [OLD, NEW]


def test_only_the_secret_of_the_environment_follows_its_files(
    file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    also, unrelated = file.with_name("also-accept"), new_secret()
    also.touch()
    monkeypatch.setenv("LAILA_SECRET_FILE", str(file))
    monkeypatch.setenv("LAILA_ALSO_ACCEPT", str(also))
    held = [keyring_of(secret) for secret in (None, file, OLD, unrelated)]
    file.write_text(NEW)
    also.write_text(OLD)
    assert [one.secrets for one in held] == [(NEW, OLD)] * 3 + [(unrelated,)]


@pytest.mark.usefixtures("file")
def test_the_copy_for_a_child_starts_without_its_file_and_then_follows_it(file: Path) -> None:
    create, arguments = keyring.ReloadingKeyring([file]).reduce_for_child()
    file.unlink()
    copy = create(*arguments)
    assert copy.own == OLD
    file.write_text(NEW)
    assert copy.own == NEW


def test_a_pipe_is_read_once(caplog: pytest.LogCaptureFixture) -> None:
    reading, writing = os.pipe()
    os.write(writing, OLD.encode())
    os.close(writing)
    assert keyring_of(Path(f"/dev/fd/{reading}")).own == OLD
    os.close(reading)
    assert not caplog.text
