"""Private directories on a volume to which the kubelet applies `fsGroup` at each mount."""

from __future__ import annotations

import os
import stat
from collections.abc import Callable
from pathlib import Path

import pytest

from laila.errors import BadConfig
from laila.system.files.durable_files import cache_home, private_directory

NOBODY = 65534
needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a file away")


def mount(volume: Path) -> None:
    """Change the modes as the kubelet does."""
    for path in (volume, *volume.rglob("*")):
        added = 0o770 | stat.S_ISGID if path.is_dir() else 0o660
        path.chmod(stat.S_IMODE(path.stat().st_mode) | added)


@pytest.fixture
def state(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A state directory as the second pod finds it, with a record that the first has written."""
    state = tmp_path / "volume/state"
    monkeypatch.setenv("LAILA_STATE_DIR", str(state))
    record = private_directory(cache_home(), "versions") / "record"
    record.touch(0o600)
    record.write_text("seen")
    private_directory(cache_home(), "mounts")
    private_directory(tmp_path / "volume/elsewhere", "versions")
    mount(tmp_path / "volume")
    return state


def test_the_next_pod_keeps_its_records_and_closes_them_again(state: Path) -> None:
    assert (private_directory(cache_home(), "versions") / "record").read_text() == "seen"
    assert [path for path in state.rglob("*") if path.stat().st_mode & 0o077] == []
    assert private_directory(cache_home(), "mounts").is_dir()
    assert state.stat().st_mode & stat.S_IWGRP, "the volume itself keeps its mode"


@pytest.mark.parametrize(
    "change",
    [
        pytest.param(lambda state: state.chmod(0o2750), id="the group may not write the state"),
        pytest.param(lambda state: (state / "cache").chmod(0o770), id="not the kubelet's mode"),
        pytest.param(lambda state: (state / "cache/versions").chmod(0o2777), id="open to all"),
        pytest.param(lambda state: (state / "cache/versions/link").symlink_to(state), id="a link"),
        pytest.param(
            lambda state: os.chown(state / "cache/versions/record", NOBODY, -1),
            id="a foreign file",
            marks=needs_root,
        ),
        pytest.param(
            lambda state: os.chown(state / "cache", -1, NOBODY), id="a foreign group", marks=needs_root
        ),
    ],
)
def test_what_the_kubelet_cannot_have_done_is_refused_each_time(
    state: Path, change: Callable[[Path], None]
) -> None:
    change(state)
    for _ in range(2):
        with pytest.raises(BadConfig, match="may be written by others"):
            private_directory(cache_home(), "versions")


def test_a_cache_outside_the_state_directory_is_refused_with_the_remedy(state: Path) -> None:
    with pytest.raises(BadConfig, match="fsGroupChangePolicy: OnRootMismatch"):
        private_directory(state.parent / "elsewhere", "versions")
