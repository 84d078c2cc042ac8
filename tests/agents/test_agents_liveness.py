"""Heartbeats and expiry: by the volume's clock, whatever the clocks of the nodes say."""

from __future__ import annotations

import contextlib
import os
import shutil
import threading
import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from laila.agents import DistributedAgent
from laila.agents.liveness import Heartbeat, write_in_place
from laila.errors import ArtifactNotFound
from laila.stores.shared import store_directory
from laila.system.clock import Clock
from laila.system.files.mounts import mount_of
from tests.agents.support import ids
from tests.stores.shared.child import Child, run
from tests.support.clock import ManualClock
from tests.support.waiting import wait_until

Make = Callable[..., DistributedAgent]

ROUND_THE_CLOCK = """
import pathlib, sys, time
from laila.agents import DistributedAgent
from laila.system.clock import Clock
name, shared, skipped = sys.argv[1], sys.argv[2], pathlib.Path(sys.argv[3])
hours, interval = float(sys.argv[4]), float(sys.argv[5])

class Off(Clock):
    # where a monotonic clock begins says nothing either
    def now(self): return time.monotonic() + float(skipped.read_text()) + hours * 1e6
    def wall(self): return time.time() + hours * 3600

time.time = lambda real=time.time: real() + hours * 3600
time.time_ns = lambda real=time.time_ns: real() + int(hours * 3600e9)
agent = DistributedAgent(name, shared, expiry=200, clock=Off())
agent.start_heartbeat(interval)
print("up", flush=True)
for line in sys.stdin:
    known = {one["agent_id"]: one["status"] for one in agent.agents()}
    print(sorted(known.items()), flush=True)
agent.close()
"""


class SkippingClock(Clock):
    """The monotonic clock and the seconds in a file, so that time passes for several processes at the same moment."""

    def __init__(self, file: Path) -> None:
        self.file = file
        file.write_text("0")

    def now(self) -> float:
        return time.monotonic() + float(self.file.read_text())

    def advance(self, seconds: float) -> None:
        new = self.file.with_suffix(".new")
        new.write_text(str(float(self.file.read_text()) + seconds))
        new.replace(self.file)


def ages(agent: DistributedAgent) -> dict[str, float]:
    return {one["agent_id"]: one["age"] for one in agent.agents()}


def age_clock_files(shared: Path, seconds: float) -> None:
    then = time.time() - seconds
    for path in (shared / "agents" / ".clock").iterdir():
        with contextlib.suppress(FileNotFoundError):  # each beat removes an older value
            os.utime(path, (then, then))


def statuses(agent: DistributedAgent) -> dict[str, str]:
    return {one["agent_id"]: one["status"] for one in agent.agents()}


def test_expires_without_beats_and_comes_back(make: Make) -> None:
    """Alive after registering and after each beat, expired when it has not beaten for its expiry."""
    clock = ManualClock()
    agent, reader = make("worker-1", expiry=1000, clock=clock), make("reader", clock=clock)
    agent.register()
    assert statuses(reader) == {"worker-1": "active"}
    clock.advance(800)
    assert statuses(reader) == {"worker-1": "active"}
    clock.advance(200)
    assert statuses(reader) == {"worker-1": "expired"}
    assert reader.get_active_agents() == []
    assert ages(reader)["worker-1"] >= 1000
    agent.heartbeat()
    assert statuses(reader) == {"worker-1": "active"}


def test_beats_in_the_background(make: Make) -> None:
    """Several expiries long an agent with a heart is never seen expired; closing ends the thread and the life."""
    clock = ManualClock()
    reader = make("reader", clock=clock)
    agent = make("worker-1", expiry=1000, clock=clock).start_heartbeat(0.02)
    assert "beating" in repr(agent)
    assert statuses(reader) == {"worker-1": "active"}
    for _ in range(10):
        clock.advance(300)
        assert statuses(reader) == {"worker-1": "active"}
        wait_until(lambda: ages(reader)["worker-1"] < 150, "the next beat")
    assert agent.heartbeat_error is None
    agent.close()
    assert not [thread for thread in threading.enumerate() if thread.name.startswith("laila-heart")]
    clock.advance(1000)
    assert statuses(reader) == {"worker-1": "expired"}


def test_each_agent_has_its_own_expiry(make: Make) -> None:
    """A reader takes the expiry that the agent signed, not its own."""
    make("short", expiry=0.3).register()
    make("long", expiry=100).register()
    reader = make("reader", expiry=50)
    wait_until(lambda: statuses(reader) == {"long": "active", "short": "expired"}, "expiry of the short one")


def test_heartbeat_before_registering(make: Make) -> None:
    """An error that says what to do first."""
    with pytest.raises(ArtifactNotFound, match="call register"):
        make("worker-1").heartbeat()


@pytest.mark.real
def test_clocks_hours_apart(shared: Path, make: Make, tmp_path: Path) -> None:
    """Nodes whose clocks are hours off in both directions: all see each other alive, and only the killed one expire."""
    hours = {"behind": -9.0, "right": 0.0, "ahead": 7.5}
    clock = SkippingClock(tmp_path / "skipped")
    reader = make("reader", clock=clock)
    with contextlib.ExitStack() as stack:
        children = {
            name: stack.enter_context(Child(ROUND_THE_CLOCK, name, shared, clock.file, off, 0.2))
            for name, off in hours.items()
        }
        assert [child.hear() for child in children.values()] == ["up"] * 3

        def seen_by(name: str) -> str:
            children[name].say()
            return children[name].hear()

        alive = str([("ahead", "active"), ("behind", "active"), ("right", "active")])
        for _ in range(6):
            clock.advance(60)
            assert {name: seen_by(name) for name in hours} == dict.fromkeys(hours, alive)
            assert len(make("fresh").get_active_agents()) == 3
            wait_until(lambda: max(ages(reader).values()) < 30, "a beat of each")
        for dead in ("ahead", "behind"):
            children[dead].process.kill()
            children[dead].process.wait(60)
        for _ in range(4):
            clock.advance(60)
            wait_until(lambda: ages(reader)["right"] < 30, "a beat of the living one")
        assert ids(reader.get_active_agents()) == ["right"]
        assert ids(make("fresh").get_active_agents()) == ["right"]
        assert seen_by("right") == alive.replace("'active'", "'expired'", 2)


def test_file_times_decide_nothing_while_agents_beat(make: Make, shared: Path) -> None:
    """Times of the beats' files hours off, in both directions: who is alive stays alive, who is dead stays dead."""
    make("dead", expiry=0.5).register()
    reader = make("reader")
    make("alive").start_heartbeat(0.2)
    # A new reader knows only what is published, which is behind the clock of this one.
    wait_until(lambda: (age := ages(reader))["dead"] - age["alive"] > 0.5, "a beat after the expiry")
    now = time.time()
    for hours in (5, -5):
        for path in (shared / "agents").iterdir():
            os.utime(path, (now + hours * 3600, now + hours * 3600))
        assert statuses(make("fresh")) == statuses(reader) == {"alive": "active", "dead": "expired"}


@pytest.mark.real
def test_a_dead_fleet_is_dead_at_the_first_read(shared: Path, make: Make) -> None:
    """Nobody has beaten since yesterday: a new reader, and a new agent, see that at once."""
    code = """
import sys
from laila.agents import DistributedAgent
DistributedAgent(sys.argv[2], sys.argv[1], expiry=3600).register()
"""
    for number in range(3):
        run(code, shared, f"worker-{number}")
    assert len(make("reader").get_active_agents()) == 3
    age_clock_files(shared, 86_400)
    assert set(statuses(make("reader")).values()) == {"expired"}
    new = make("new")
    new.register()
    assert ids(new.get_active_agents()) == ["new"]
    assert ids(make("reader").get_active_agents()) == ["new"]


@pytest.mark.real
def test_where_file_times_prove_nothing(
    shared: Path, make: Make, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Where file times come from many clocks, hours off, the living are found by watching, and the dead too."""
    monkeypatch.setattr(store_directory, "mount_of", lambda path: replace(mount_of(path), fstype="nfs"))
    with Child(ROUND_THE_CLOCK, "alive", shared, SkippingClock(tmp_path / "skipped").file, 0, 1.0) as child:
        assert child.hear() == "up"
        make("dead", expiry=0.2).register()
        time.sleep(0.3)
        age_clock_files(shared, 7200)
        assert ids(make("reader").get_active_agents()) == ["alive"]
        child.process.kill()
        child.process.wait(60)
    make("alive", expiry=1).register()  # a clock that stands still is watched for half of the longest expiry
    age_clock_files(shared, 7200)
    assert make("another").get_active_agents() == []
    last = make("last", expiry=1, clock=ManualClock())
    last.register()
    assert ids(last.get_active_agents()) == ["last"]


def test_clock_files_removed(make: Make, shared: Path) -> None:
    """An operator removes the clock's directory: the beats know the time, and it goes on from there."""
    clock = ManualClock()
    agent, reader = make("worker-1", expiry=1000, clock=clock), make("reader", clock=clock)
    agent.register()
    clock.advance(200)
    agent.heartbeat()
    shutil.rmtree(shared / "agents" / ".clock")
    assert statuses(make("fresh")) == {"worker-1": "active"}
    agent.heartbeat()
    assert statuses(reader) == {"worker-1": "active"}
    clock.advance(1000)
    assert statuses(reader) == {"worker-1": "expired"}
    age_clock_files(shared, 1100)  # the next one goes by file times
    make("alive").register()
    shutil.rmtree(shared / "agents" / ".clock")
    assert statuses(make("fresh")) == {"alive": "active", "worker-1": "expired"}
    make("new", expiry=1000).register()
    assert statuses(make("fresh")) == {"alive": "active", "new": "active", "worker-1": "expired"}


def test_a_heartbeat_error_is_reported_and_cleared(make: Make, shared: Path) -> None:
    """A heart that cannot write says so, goes on trying, and says that it is well again."""
    agent = make("worker-1", expiry=0.6).start_heartbeat(0.05)
    beat = shared / "agents" / "worker-1.beat"
    with agent._mutex:  # a beat between the two would make the file again
        beat.unlink()
        beat.mkdir()
    wait_until(lambda: agent.heartbeat_error is not None, "trouble")
    assert "worker-1.beat" in str(agent.heartbeat_error)
    beat.rmdir()
    wait_until(lambda: agent.heartbeat_error is None, "no trouble")


def test_heartbeats_stop_when_the_agent_is_gone(make: Make, nodes: object) -> None:
    """Deregistered by another program of the same node: the heart notices and ends."""
    agent = make("worker-1", expiry=0.6).start_heartbeat(0.05)
    make("worker-1").deregister()
    wait_until(lambda: agent.heartbeat_error is not None, "the heart noticed")
    assert isinstance(agent.heartbeat_error, ArtifactNotFound)
    wait_until(lambda: "beating" not in repr(agent), "the heart ended")
    assert statuses(agent) == {"worker-1": "gone"}


def test_beats_are_small_and_checked(tmp_path: Path) -> None:
    """A line per agent, rewritten in place; a torn or foreign one counts as none."""
    path = tmp_path / "a.beat"
    beat = Heartbeat("0" * 31 + "a", 7, 123_456)
    write_in_place(path, beat.encode())
    assert Heartbeat.read(path) == beat
    inode = path.stat().st_ino
    for count in range(5):
        write_in_place(path, Heartbeat(beat.instance, count, 10**14).encode())
    assert (path.stat().st_ino, path.stat().st_size) == (inode, 98)
    line = path.read_bytes()
    for torn in (line[:-1], line[:70] + beat.encode()[70:], b"x" + line, b"", b"x" * 108, line.replace(b"1 ", b"2 ", 1),
                 Heartbeat(beat.instance, 1, 10**14 + 1).encode()):  # fmt: skip
        path.write_bytes(torn)
        assert Heartbeat.read(path) is None
    assert Heartbeat.read(tmp_path / "none.beat") is None
    for held in (range(2000), range(1), ()):  # a shorter line leaves the end of the longer one behind
        lease = Heartbeat(beat.instance, 1, 5, frozenset(held), horizon=len(held))
        write_in_place(path, lease.encode())
        assert Heartbeat.read(path) == lease


def test_wall_clock_is_for_people(make: Make) -> None:
    """`last_seen` is on the reader's own clock."""

    class Off(Clock):
        def wall(self) -> float:
            return time.time() - 36_000

    make("worker-1").register()
    (known,) = make("reader", clock=Off()).agents()
    from datetime import datetime

    assert abs(datetime.fromisoformat(known["last_seen"]).timestamp() - (time.time() - 36_000)) < 30
