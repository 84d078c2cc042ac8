"""The steps of one node: what they do, what they refuse, and that nothing leads out of the check's directory."""

from __future__ import annotations

import fcntl
import os
import stat
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from laila.errors import BadValue, Denied, StorageError
from laila.locks.volumecheck import steps
from laila.locks.volumecheck.probe_directory import version_bytes, version_of
from laila.locks.volumecheck.steps import STEPS, ProbeRunner

PROBE = "0123456789abcdef"


@pytest.fixture
def runner(tmp_path: Path) -> Iterator[ProbeRunner]:
    """A node with a check that has begun in a directory of the test."""
    found = ProbeRunner()
    found.run({"do": "begin", "path": str(tmp_path), "probe": PROBE})
    yield found
    found.close()


def held(path: Path, how: str = "flock") -> bool:
    """Whether somebody else holds the file's lock."""
    with path.open("r+b") as file:
        try:
            (fcntl.flock if how == "flock" else fcntl.lockf)(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError:
            return True
    return False


def place(tmp_path: Path) -> Path:
    return tmp_path / ".laila" / f"probe-{PROBE}"


def test_a_check_has_a_directory_of_its_own(tmp_path: Path) -> None:
    """Made by the first node, found by the others, usable for all users, removed by anybody."""
    first, second = ProbeRunner(), ProbeRunner()
    step = {"do": "begin", "path": str(tmp_path), "probe": PROBE}
    assert first.run(step)["mount"] == second.run(step)["mount"]
    assert stat.S_IMODE(place(tmp_path).stat().st_mode) == 0o777
    first.run({"do": "write", "file": "x", "text": "hello"})
    assert stat.S_IMODE((place(tmp_path) / "x").stat().st_mode) == 0o666
    assert second.run({"do": "read", "file": "x"})["text"] == "hello"
    first.run({"do": "remove"})
    second.run({"do": "remove"})
    assert list((tmp_path / ".laila").iterdir()) == []


def test_who_it_is(runner: ProbeRunner) -> None:
    found = runner.run({"do": "hello"})
    assert found["pid"] == os.getpid()
    assert found["boot"] == Path("/proc/sys/kernel/random/boot_id").read_text().strip()


@pytest.mark.real
@pytest.mark.parametrize("how", ["flock", "fcntl"])
def test_a_lock_is_kept_until_it_is_let_go(how: str, runner: ProbeRunner, tmp_path: Path) -> None:
    """Another process holds it, in flock terms; within one process fcntl locks do not exclude."""
    answer = runner.run({"do": "hold", "file": "x", "how": how})
    assert answer["held"] is True
    assert held(place(tmp_path) / "x", how)
    with pytest.raises(BadValue, match="already locked here"):
        runner.run({"do": "hold", "file": "x", "how": how})
    other, arguments = ProbeRunner(), {"do": "lock", "file": "x", "how": how, "mode": "exclusive"}
    other.run({"do": "begin", "path": str(tmp_path), "probe": PROBE})
    refused = other.run({**arguments, "wait": 0.05})
    assert (refused["held"], refused["error"]) == (False, None)
    assert refused["seconds"] >= 0.05
    assert runner.run({"do": "unlock", "file": "x"}) == {"had": True}
    assert not Path("/proc", str(answer["pid"])).exists()
    assert other.run(arguments)["held"] is True
    assert other.run({"do": "unlock", "file": "x"}) == {"had": True}
    assert other.run({"do": "unlock", "file": "x"}) == {"had": False}
    other.close()


@pytest.mark.real
def test_a_holder_that_does_not_start_in_time_says_nothing_about_the_volume(
    runner: ProbeRunner, monkeypatch: pytest.MonkeyPatch, tmp_path_factory: pytest.TempPathFactory
) -> None:
    silent = tmp_path_factory.mktemp("holder") / "silent.py"
    silent.write_text("input()")  # on a busy machine the real one may answer before anybody looks
    monkeypatch.setattr(steps.locking, "__file__", str(silent))
    monkeypatch.setattr(steps, "HOLDER_START_TIMEOUT", 0.0)
    with pytest.raises(StorageError, match="did not start within"):
        runner.run({"do": "hold", "file": "x", "how": "flock"})


@pytest.mark.real
def test_the_end_lets_go_of_everything(runner: ProbeRunner, tmp_path: Path) -> None:
    runner.run({"do": "lock", "file": "x", "how": "flock", "mode": "exclusive"})
    pid = runner.run({"do": "hold", "file": "y", "how": "flock"})["pid"]
    assert held(place(tmp_path) / "x")
    runner.run({"do": "end"})
    assert not held(place(tmp_path) / "x")
    assert not held(place(tmp_path) / "y")
    assert not Path("/proc", str(pid)).exists()


def test_what_was_stored_is_recalled(runner: ProbeRunner) -> None:
    """In place and whole, also when it was longer before."""
    arguments = {"how": "flock", "lock": "lock", "file": "x"}
    assert runner.run({"do": "read", **arguments})["text"] is None
    for text in ("a long text", "short"):
        runner.run({"do": "write", "text": text, **arguments})
        assert runner.run({"do": "read", **arguments})["text"] == text


def test_versions_are_whole_or_no_versions() -> None:
    for version in (0, 1, 7, 123456):
        data = version_bytes(version)
        assert version_of(data) == version
        for torn in (
            data[:-1],
            data + b"x",
            data[: len(data) // 2] + version_bytes(8)[len(data) // 2 :],
            b"",
            b"x",
        ):
            assert version_of(torn) is None


def test_observing_reports_what_was_seen_first(runner: ProbeRunner) -> None:
    assert runner.run({"do": "publish", "file": "v", "version": 3})["last"] == 3
    seen = runner.run({"do": "observe", "file": "v", "version": 4, "seconds": 0.02})
    assert (seen["first"], seen["seen"], seen["torn"], seen["gone"]) == (3, 3, 0, 0)
    gone = runner.run({"do": "observe", "file": "w", "version": 1, "seconds": 1.0})
    assert (gone["first"], gone["seen"]) == (None, None)
    assert gone["gone"] == gone["reads"] > 1
    assert gone["longest_gone"] > 0


def test_a_hammer_counts_alone_too(runner: ProbeRunner) -> None:
    """Each hold writes one more, and lies within the others' gaps."""
    found = runner.run({"do": "hammer", "how": "flock", "lock": "l", "file": "c", "seconds": 0.1})
    assert [number for _, _, number in found["holds"]] == list(range(1, len(found["holds"]) + 1))
    assert (found["refused"], found["corrupt"]) == (0, 1), "there was no counter at first"
    assert all(entered < left for entered, left, _ in found["holds"])


@pytest.mark.parametrize("kind", ["create", "link"])
def test_a_race_against_oneself_is_won(kind: str, runner: ProbeRunner) -> None:
    arguments = {"do": "race", "kind": kind, "file": "r", "gap": 0.001, "seconds": 0.05}
    first, second = runner.run(arguments), runner.run(arguments)
    assert first["won"] == list(range(first["tried"]))
    assert first["tried"] > 0
    assert not [number for number in second["won"] if number < first["tried"]]
    assert first["errors"] == second["errors"] == {}


WRONG: list[tuple[dict[str, Any], str]] = [
    ({}, "`do` must be one of hello, time, begin"),
    ({"do": "close"}, "`do` must be one of"),
    ({"do": "begin", "path": "/tmp", "probe": PROBE}, "in progress here"),  # noqa: S108  nothing is written
    ({"do": "write", "file": "x"}, "needs `text`, a string"),
    ({"do": "write", "file": "x", "text": "x" * 70_000}, "needs `text`, a string"),
    ({"do": "lock", "file": "x", "how": "hope", "mode": "shared"}, "needs `how`, one of flock, fcntl"),
    (
        {"do": "lock", "file": "x", "how": "flock", "mode": "shared", "wait": 6},
        "needs `wait`, a number from 0 to 5",
    ),
    ({"do": "lock", "file": "x", "how": "flock", "mode": "shared", "wait": float("nan")}, "`wait`, a number"),
    ({"do": "hammer", "how": "flock", "lock": "l", "file": "f", "seconds": 3600}, "a number from 0 to 5"),
    ({"do": "hammer", "how": "flock", "lock": "l", "file": "f", "seconds": True}, "a number from 0 to 5"),
    ({"do": "observe", "file": "f", "seconds": 1, "start": 1e12}, "`start` must be a time"),
    ({"do": "observe", "file": "f", "seconds": 1, "start": float("nan")}, "`start` must be a time"),
    ({"do": "keep", "path": "/nowhere", "verdict": {}}, "VolumeVerdict needs answer"),
    *(
        ({"do": "write", "file": name, "text": ""}, "is not a valid file name")
        for name in ("../x", "/etc/x", "a/b", "..", ".", "", ".hidden", "a\0b", "x" * 65, "é")
    ),
]


@pytest.mark.parametrize(("step", "expected_text"), WRONG, ids=[str(step)[:60] for step, _ in WRONG])
def test_what_is_no_step_is_refused(step: dict[str, Any], expected_text: str, runner: ProbeRunner) -> None:
    with pytest.raises(BadValue, match=expected_text.replace("(", r"\(")):
        runner.run(step)


@pytest.mark.parametrize("probe", ["", "../../etc", PROBE.upper(), PROBE + "0", "/etc"])
def test_a_check_is_named_by_digits(probe: str, tmp_path: Path) -> None:
    with pytest.raises(BadValue, match="16 hexadecimal digits"):
        ProbeRunner().run({"do": "begin", "path": str(tmp_path), "probe": probe})


def test_a_step_before_the_beginning_is_refused() -> None:
    for name in set(STEPS) - {"hello", "time", "begin", "end", "unlock", "remove", "keep"}:
        step = {
            "do": name,
            "file": "x",
            "how": "flock",
            "mode": "shared",
            "kind": "link",
            "lock": "l",
            "text": "",
        }
        with pytest.raises(BadValue, match="`begin`"):
            ProbeRunner().run({**step, "seconds": 0, "wait": 0, "gap": 0, "version": 0})


def test_a_path_is_absolute_and_a_directory(tmp_path: Path) -> None:
    with pytest.raises(BadValue, match="not an absolute path"):
        ProbeRunner().run({"do": "begin", "path": "here", "probe": PROBE})
    (tmp_path / "file").touch()
    with pytest.raises(StorageError, match="Not a directory"):
        ProbeRunner().run({"do": "begin", "path": str(tmp_path / "file"), "probe": PROBE})


def test_links_in_the_way_are_not_followed(runner: ProbeRunner, tmp_path: Path) -> None:
    """A user who may write on the volume cannot lead a check elsewhere."""
    outside = tmp_path / "outside"
    outside.mkdir()
    (outside / "file").write_text("mine")
    (place(tmp_path) / "x").symlink_to(outside / "file")
    with pytest.raises(StorageError, match="ELOOP"):
        runner.run({"do": "write", "file": "x", "text": "yours"})
    assert (outside / "file").read_text() == "mine"
    volume = tmp_path / "volume"
    volume.mkdir()
    (volume / ".laila").symlink_to(outside)
    with pytest.raises(StorageError, match="cannot write in"):
        ProbeRunner().run({"do": "begin", "path": str(volume), "probe": PROBE})
    runner.close()
    assert (outside / "file").read_text() == "mine"


def test_a_place_outside_the_roots_is_denied(tmp_path: Path) -> None:
    """After all symbolic links; the roots themselves may be links."""
    root, outside = tmp_path / "root", tmp_path / "rootless"
    (root / "below").mkdir(parents=True)
    outside.mkdir()
    (tmp_path / "link-to-root").symlink_to(root)
    (root / "out").symlink_to(outside)
    (root / "up").symlink_to("..")
    for path in (
        outside,
        tmp_path,
        root / "out",
        root / "up",
        root / "..",
        Path("/"),
        root / "below" / ".." / "..",
    ):
        with pytest.raises(Denied, match="not below a volume that this node offers"):
            ProbeRunner(roots=(root,)).run({"do": "begin", "path": str(path), "probe": PROBE})
    assert not list(outside.iterdir())
    for path in (root, root / "below", tmp_path / "link-to-root" / "below"):
        for roots in ((root,), (tmp_path / "link-to-root",)):
            inside = ProbeRunner(roots=roots)
            inside.run({"do": "begin", "path": str(path), "probe": PROBE})
            inside.close()
