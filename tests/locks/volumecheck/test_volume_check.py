"""The conductor: real processes on good volumes and on volumes broken on purpose, each of which must be caught."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import pytest

from laila.errors import BadValue
from laila.locks.volumecheck import volume_trials
from laila.locks.volumecheck.check import run
from laila.locks.volumecheck.nodes import LOCAL, AgentNode, NodeLink
from laila.system.files.volume_verdict import VolumeVerdict, find_verdict

pytestmark = pytest.mark.real

BROKEN = Path(__file__).with_name("broken_agent.py")
FAST = 1.0


def agents(*paths: Path | None, argv: Sequence[str] = LOCAL) -> list[NodeLink]:
    return [
        AgentNode(argv, name=f"n{number}", path=None if path is None else str(path))
        for number, path in enumerate(paths, 1)
    ]


def checked(path: Path, links: Sequence[NodeLink], **options: object) -> VolumeVerdict:
    try:
        for link in links:
            link.ask({"do": "time"}, 120)  # that it starts is not what is bounded here
        return run(str(path), links, seconds=FAST, **options)  # type: ignore[arg-type]
    finally:
        for link in links:
            link.close()


@pytest.fixture
def only(monkeypatch: pytest.MonkeyPatch) -> Callable[..., None]:
    """`only(*names)` limits a check to these trials."""

    def select(*names: str) -> None:
        trials = [trial for trial in volume_trials.TRIALS if trial[0] in names]
        assert len(trials) == len(names)
        monkeypatch.setattr("laila.locks.volumecheck.check.TRIALS", trials)

    return select


def outcomes(verdict: VolumeVerdict) -> dict[str, str]:
    """The worst outcome of each check."""
    order = ("ok", "note", "unknown", "bad")
    found: dict[str, str] = {}
    for line in verdict.evidence:
        found[line.check] = max(found.get(line.check, "ok"), line.outcome, key=order.index)
    return found


def left(path: Path) -> list[str]:
    """What a check has left beside its verdict."""
    return [place.name for place in (path / ".laila").iterdir() if place.name != "volume.json"]


@pytest.mark.disk
def test_a_local_file_system_is_safe_and_one_kernel(tmp_path: Path) -> None:
    """Three processes exclude each other; it says that this is no evidence for a network volume."""
    lines: list[str] = []
    verdict = checked(tmp_path, agents(None, None, None), progress=lines.append)
    assert (verdict.answer, verdict.one_kernel) == ("SAFE", True), str(verdict)
    assert "one kernel, and no evidence for a network volume" in verdict.reason
    assert verdict.nodes == ("n1", "n2", "n3")
    assert set(outcomes(verdict)) == {
        "nodes", "one volume", "clock", "flock", "fcntl", "flock holder killed", "fcntl holder killed", "flock hammer",
        "fcntl hammer", "flock counter", "fcntl counter", "flock read-after-write", "fcntl read-after-write",
        "rename", "replace", "O_EXCL", "link", "new names", "reads without a lock", "locked updates",
    }  # fmt: skip
    assert {line.outcome for line in verdict.evidence} == {"ok", "note"}
    assert left(tmp_path) == []
    assert find_verdict(tmp_path)[0] == verdict
    assert len(lines) >= len(verdict.evidence)
    # Evidence counts: no check passes by having done nothing.
    numbers = {line.check: line.numbers for line in verdict.evidence if line.numbers}
    assert numbers["flock"] == numbers["fcntl"] == {"refused": 18, "granted": 6}
    for how in ("flock", "fcntl"):
        assert int(numbers[f"{how} hammer"]["fewest"]) >= 3
        assert int(numbers[f"{how} hammer"]["refused"]) > 0
        assert numbers[f"{how} holder killed"]["kills"] == 3
        assert int(numbers[f"{how} read-after-write"]["rounds"]) >= 3
    assert int(numbers["O_EXCL"]["rounds"]) >= 10
    assert int(numbers["link"]["rounds"]) >= 10
    assert int(numbers["rename"]["rounds"]) >= 3
    assert int(numbers["replace"]["versions"]) >= 2
    assert abs(float(numbers["clock"]["n1"])) < 60


def test_one_node_shows_nothing(tmp_path: Path) -> None:
    verdict = checked(tmp_path, agents(None))
    assert verdict.answer == "UNKNOWN"
    assert "one node alone" in verdict.reason
    assert find_verdict(tmp_path)[0] is None, "what is not known is not kept"
    assert left(tmp_path) == []


def test_one_process_twice_is_no_second_node(tmp_path: Path) -> None:
    link = AgentNode(name="n1")
    verdict = checked(tmp_path, [link, link])
    assert verdict.answer == "UNKNOWN"
    assert "the same process" in verdict.reason


LOCKS = {
    f"{how}{what}" for how in ("flock", "fcntl") for what in ("", " hammer", " counter", " holder killed")
}
MUTANTS = {
    "no_lock": (LOCKS, "got the exclusive flock lock while n1 held the exclusive one; use redis"),
    "no_flock": ({name for name in LOCKS if name.startswith("flock")}, "n2 got the exclusive flock lock"),
    "refuse_locks": (
        {"flock", "fcntl", "flock holder killed", "fcntl holder killed"},
        "n1 cannot lock with flock: ENOLCK; use redis, etcd or postgresql locks",
    ),
    "leaky_lock": ({"flock hammer"}, "two nodes held one flock lock at the same time"),
    "stale_read": (
        {
            "flock counter",
            "fcntl counter",
            "flock read-after-write",
            "fcntl read-after-write",
            "rename",
            "laila read-after-write",
        },
        "the lock excludes, but nodes read stale bytes under it; no lock service helps",
    ),
    "remembers_missing": ({"new names"}, "did not find a file that n2 had just created"),
    "busy_is_an_error": ({"locked updates"}, "an update by laila's own code failed"),
    "open_anyway": ({"O_EXCL"}, "O_EXCL: two nodes created the same name in"),
    "overwrite": ({"replace"}, "reads were torn"),
    "no_rename": (
        {"atomic rename"},
        "cannot rename a new version over the old one: EEXIST; artifacts are published",
    ),
    "spare": (
        {"flock holder killed", "fcntl holder killed"},
        "did not get the flock lock of n1's killed process",
    ),
}


@pytest.mark.parametrize("how", MUTANTS)
def test_a_broken_volume_is_unsafe(how: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each way of being broken is caught, by the checks that are about it, and named in the reason."""
    monkeypatch.setattr("laila.locks.volumecheck.participants.RACE_LEAD_TIME", 0.02)
    monkeypatch.setattr(volume_trials, "TAKEOVER_TIMEOUT", 0.3)
    monkeypatch.setattr(volume_trials, "MAX_WAIT", 0.3)
    caught, expected_text = MUTANTS[how]
    verdict = checked(tmp_path, agents(None, None, argv=(sys.executable, str(BROKEN), how)))
    assert verdict.answer == "UNSAFE", str(verdict)
    assert expected_text in verdict.reason
    bad = {check for check, outcome in outcomes(verdict).items() if outcome == "bad"}
    assert bad >= caught, verdict.evidence
    if how not in (
        "leaky_lock",
        "no_lock",
        "remembers_missing",
    ):  # whose counters and reads go wrong by chance
        assert bad <= caught | {"replace", "one volume"}, verdict.evidence
    kept = find_verdict(tmp_path)[0]
    assert kept is not None
    assert kept.answer == "UNSAFE"
    assert left(tmp_path) == []


def test_no_hard_links_are_no_fault(tmp_path: Path, only: Callable[..., None]) -> None:
    only("link")
    verdict = checked(tmp_path, agents(None, None, argv=(sys.executable, str(BROKEN), "no_link")))
    assert verdict.answer == "SAFE"
    assert "the volume does not support hard links (ENOTSUP)" in [line.text for line in verdict.evidence]


@pytest.mark.parametrize(
    ("limit", "answer", "outcome"), [(120.0, "SAFE", "note"), (0.1, "UNKNOWN", "unknown")]
)
def test_a_grace_period_is_awaited_and_named(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    only: Callable[..., None],
    limit: float,
    answer: str,
    outcome: str,
) -> None:
    only("grace period", "flock")
    monkeypatch.setattr(volume_trials, "MAX_WAIT", 0.1)
    monkeypatch.setattr(volume_trials, "GRACE_TIMEOUT", limit)

    def end_it(line: str) -> None:
        if "grace period" in line:
            (tmp_path / "granting").touch()

    argv = (sys.executable, str(BROKEN), "grace", str(tmp_path / "granting"))
    verdict = checked(tmp_path, agents(None, None, argv=argv), progress=end_it)
    assert (verdict.answer, outcomes(verdict)["grace period"]) == (answer, outcome)
    assert answer == "SAFE" or "wait for the end of its grace period" in verdict.reason


DYING = """
import os, sys, time
from laila.locks.volumecheck import service, steps
def hammer(runner, **step): {what}
steps.STEPS = {{**steps.STEPS, "hammer": hammer}}
print("about to go", file=sys.stderr, flush=True)
sys.exit(service.run())
"""
FAILING = {
    "dies": ("os._exit(7)", "exited with code 7 (stderr: about to go)"),
    "hangs": ("time.sleep(60)", "did not answer the step 'hammer' within"),
    "garbage": ("os.write(1, b'what?\\n'); time.sleep(60)", "answered 'what?\\n', which is not a response"),
    "an empty answer": ("return {}", "its answer has no field 'refused'"),
    "nonsense": ("return {'holds': [['n2']], 'refused': 0, 'corrupt': 0}", "cannot be read (ValueError"),
    "no space": ("raise OSError(28, 'No space left on device')", "No space left on device (ENOSPC)"),
}


@pytest.mark.parametrize("how", FAILING)
def test_a_node_that_fails_in_the_middle_leaves_it_unknown(
    how: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, only: Callable[..., None]
) -> None:
    """Bounded, with the reason, and the directory is gone."""
    only("flock", "flock hammer", "flock read-after-write")
    what, expected_text = FAILING[how]
    ask = AgentNode.ask

    def patient(link: AgentNode, step: dict[str, Any], timeout: float) -> dict[str, Any]:
        """The short limit of the check applies only to the step that hangs."""
        return ask(link, step, timeout if (how, link.name, step["do"]) == ("hangs", "n2", "hammer") else 120)

    monkeypatch.setattr(AgentNode, "ask", patient)
    monkeypatch.setattr("laila.locks.volumecheck.nodes.EXIT_TIMEOUT", 0.3 if "sleep" in what else 60)
    monkeypatch.setattr("laila.locks.volumecheck.participants.MAX_START", 0.5)
    links = [AgentNode(name="n1"), AgentNode((sys.executable, "-c", DYING.format(what=what)), name="n2")]
    verdict = checked(tmp_path, links, grace=0.5)
    assert verdict.answer == "UNKNOWN"
    assert expected_text in verdict.reason
    assert outcomes(verdict)["flock"] == "ok", "what was found before stays"
    assert left(tmp_path) == []


def test_a_node_with_another_laila_leaves_it_unknown(tmp_path: Path) -> None:
    """Its steps may do something else: its `unlock` does not kill a holder, which looks like a lost lock."""
    old = (
        "from laila.locks.volumecheck import service, steps; known = dict(steps.STEPS); del known['read']; "
        "known['unlock'] = lambda runner, file: {'had': False}; steps.STEPS = known; service.run()"
    )
    verdict = checked(tmp_path, [AgentNode(name="n1"), AgentNode((sys.executable, "-c", old), name="n2")])
    assert verdict.answer == "UNKNOWN"
    assert "does it run the same version of laila?" in verdict.reason
    assert left(tmp_path) == []


def test_unsafe_stays_unsafe_when_a_node_dies_later(tmp_path: Path, only: Callable[..., None]) -> None:
    """The evidence from before its death still counts."""
    only("flock", "O_EXCL")
    argv = (sys.executable, "-c", "import sys; sys.argv = ['', 'no_lock']; import runpy; "
            f"broken = runpy.run_path({str(BROKEN)!r}); broken['break_it']('no_lock'); import os; "
            "from laila.locks.volumecheck import service, steps; "
            "steps.STEPS = {**steps.STEPS, 'race': lambda runner: os._exit(1)}; service.run()")  # fmt: skip
    verdict = checked(tmp_path, agents(None, None, argv=argv))
    assert verdict.answer == "UNSAFE"
    assert outcomes(verdict)["O_EXCL"] == "unknown"


def test_a_place_that_cannot_be_written_leaves_it_unknown(tmp_path: Path) -> None:
    verdict = checked(tmp_path / "nowhere", agents(None, None))
    assert verdict.answer == "UNKNOWN"
    assert "No such file or directory (ENOENT)" in verdict.reason


def test_a_verdict_that_cannot_be_kept_is_still_given(tmp_path: Path, only: Callable[..., None]) -> None:
    only("flock")
    (tmp_path / ".laila" / "volume.json").mkdir(parents=True)
    verdict = checked(tmp_path, agents(None, None))
    assert verdict.answer == "SAFE"
    assert verdict.evidence[-1].check == "kept"
    assert "could not be stored" in verdict.evidence[-1].text
    assert "EISDIR" in verdict.evidence[-1].text


def test_a_node_that_did_not_store_an_unsafe_verdict_is_named(
    tmp_path: Path, only: Callable[..., None]
) -> None:
    """It may see another directory than the nodes that stored it."""
    only("flock")
    without = "steps.STEPS = {name: step for name, step in steps.STEPS.items() if name != 'keep'}"
    deaf = (
        sys.executable,
        "-c",
        f"from laila.locks.volumecheck import service, steps; {without}; service.run()",
    )
    verdict = checked(
        tmp_path, [*agents(None, argv=deaf), *agents(None, argv=(sys.executable, str(BROKEN), "no_lock"))]
    )
    assert (verdict.answer, verdict.evidence[-1].check) == ("UNSAFE", "kept")


def test_leftovers_of_killed_checks_are_removed_after_an_hour(
    tmp_path: Path, only: Callable[..., None]
) -> None:
    only("flock")
    old, fresh, other = (
        tmp_path / ".laila" / name for name in ("probe-" + "0" * 16, "probe-" + "1" * 16, "keep")
    )
    for place in (old, fresh, other):
        place.mkdir(parents=True)
        (place / "file").touch()
    for place in (old, other):
        os.utime(place, (0, time.time() - 4000))
    checked(tmp_path, agents(None, None))
    assert sorted(left(tmp_path)) == ["keep", fresh.name]


def test_the_time_is_bounded(tmp_path: Path) -> None:
    with pytest.raises(BadValue, match="out of range"):
        run(str(tmp_path), [], seconds=0.0)


def test_ctrl_c_leaves_nothing(tmp_path: Path) -> None:
    """The command stops after the step under way, in order: no directory, no process, no verdict."""
    command = [
        sys.executable,
        "-m",
        "laila.cli.main",
        "volume",
        "check",
        str(tmp_path),
        "--with",
        "local",
        "--time",
        "5",
    ]
    process = subprocess.Popen(command, stderr=subprocess.PIPE, stdout=subprocess.PIPE)
    assert process.stderr is not None
    for line in process.stderr:
        if b"all nodes lock" in line:
            break
    assert len(left(tmp_path)) == 1
    agents_of = subprocess.run(
        ["ps", "-o", "pid=", "--ppid", str(process.pid)], capture_output=True, text=True, check=True
    ).stdout.split()
    assert len(agents_of) == 2
    process.send_signal(signal.SIGINT)
    process.communicate(timeout=90)
    assert process.returncode == 130
    assert list((tmp_path / ".laila").iterdir()) == []
    assert not any(Path("/proc", pid).exists() for pid in agents_of)


def test_an_agent_whose_coordinator_was_killed_leaves_nothing(tmp_path: Path) -> None:
    """Its input ends: it lets go and removes what the check has left."""
    link = AgentNode()
    link.ask({"do": "begin", "path": str(tmp_path), "probe": "ab" * 8}, 60)
    link.ask({"do": "hold", "file": "lock", "how": "flock"}, 60)
    assert len(left(tmp_path)) == 1
    link.close()
    assert left(tmp_path) == []


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGHUP])
def test_an_agent_that_is_told_to_end_leaves_nothing(number: signal.Signals, tmp_path: Path) -> None:
    step = {"do": "begin", "path": str(tmp_path), "probe": "ab" * 8}
    process = subprocess.Popen(LOCAL, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    assert process.stdin is not None
    assert process.stdout is not None
    process.stdin.write(json.dumps({"id": 1, "step": step}).encode() + b"\n")
    process.stdin.flush()
    assert json.loads(process.stdout.readline())["ok"] is True
    process.send_signal(number)
    process.communicate(timeout=90)
    assert process.returncode == 128 + number
    assert left(tmp_path) == []
