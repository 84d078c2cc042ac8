"""Heartbeats and expiry: by the volume's clock, whatever the clocks of the nodes say."""

from __future__ import annotations

import contextlib
import os
import shutil
import threading
import time
from collections.abc import Callable
from dataclasses import replace
from datetime import datetime
from pathlib import Path

import pytest

from laila.agents import DistributedAgent
from laila.agents.liveness import Heartbeat, write_in_place
from laila.errors import ArtifactNotFound
from laila.stores.shared import store_directory
from laila.system.files.mounts import mount_of
from tests.agents.support import ids
from tests.support.clock import ManualClock

Make = Callable[..., DistributedAgent]


def ages(agent: DistributedAgent) -> dict[str, float]:
    return {one["agent_id"]: one["age"] for one in agent.agents()}


def age_clock_files(shared: Path, seconds: float) -> None:
    then = time.time() - seconds
    for path in (shared / "agents" / ".clock").iterdir():
        with contextlib.suppress(FileNotFoundError):  # each beat removes an older value
            os.utime(path, (then, then))


def statuses(agent: DistributedAgent) -> dict[str, str]:
    return {one["agent_id"]: one["status"] for one in agent.agents()}


def test_expires_without_beats_and_comes_back(make: Make, clock: ManualClock) -> None:
    """Alive after registering and after each beat, expired when it has not beaten for its expiry."""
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


def test_beats_in_the_background(make: Make, clock: ManualClock) -> None:
    """Several expiries long an agent with a heart is never seen expired; closing ends the thread and the life."""
    reader = make("reader", clock=clock)
    agent = make("worker-1", expiry=1000, clock=clock).start_heartbeat()
    assert "beating" in repr(agent)
    for _ in range(10):
        assert statuses(reader) == {"worker-1": "active"}
        assert ages(reader)["worker-1"] < 400
        clock.advance(300)
    assert agent.heartbeat_error is None
    agent.close()
    assert not [thread for thread in threading.enumerate() if thread.name.startswith("laila-heart")]
    clock.advance(1000)
    assert statuses(reader) == {"worker-1": "expired"}


def test_each_agent_has_its_own_expiry(make: Make, clock: ManualClock) -> None:
    """A reader takes the expiry that the agent signed, not its own."""
    make("short", expiry=100, clock=clock).register()
    make("long", expiry=1000, clock=clock).register()
    readers = [make("reader", expiry=expiry, clock=clock) for expiry in (50, 5000)]
    for seconds, status in ((0, "active"), (500, "expired")):
        clock.advance(seconds)
        assert [statuses(reader) for reader in readers] == [{"long": "active", "short": status}] * 2


def test_heartbeat_before_registering(make: Make) -> None:
    """An error that says what to do first."""
    with pytest.raises(ArtifactNotFound, match="call register"):
        make("worker-1").heartbeat()


def test_clocks_hours_apart(make: Make) -> None:
    """Nodes whose clocks are hours off in both directions: all see each other alive, and only the silent expire."""

    def let_a_minute_pass() -> None:
        for _ in range(3):
            for clock in clocks.values():
                clock.advance(20)

    hours = {"behind": -9.0, "right": 0.0, "ahead": 7.5}
    clocks = {name: ManualClock(time.time() + off * 3600) for name, off in hours.items()}
    agents = {name: make(name, expiry=200, clock=clock).start_heartbeat() for name, clock in clocks.items()}
    for _ in range(6):
        let_a_minute_pass()
        for reader in (*agents.values(), make("fresh")):
            assert statuses(reader) == dict.fromkeys(hours, "active")
    for dead in ("ahead", "behind"):
        agents[dead].stop_heartbeat()
    for _ in range(5):
        let_a_minute_pass()
    for reader in (agents["right"], make("fresh")):
        assert statuses(reader) == {"ahead": "expired", "behind": "expired", "right": "active"}


def test_file_times_decide_nothing_while_agents_beat(make: Make, shared: Path, clock: ManualClock) -> None:
    """Times of the beats' files hours off, in both directions: who is alive stays alive, who is dead stays dead."""
    make("dead", expiry=1000, clock=clock).register()
    reader = make("reader", clock=clock)
    make("alive", clock=clock).start_heartbeat()
    clock.advance(1300)
    now = time.time()
    for hours in (5, -5):
        for path in (shared / "agents").iterdir():
            os.utime(path, (now + hours * 3600, now + hours * 3600))
        assert statuses(make("fresh")) == statuses(reader) == {"alive": "active", "dead": "expired"}


def test_a_dead_fleet_is_dead_at_the_first_read(shared: Path, make: Make) -> None:
    """Nobody has beaten since yesterday: a new reader, and a new agent, see that at once."""
    for number in range(3):
        make(f"worker-{number}").register()
    assert len(make("reader").get_active_agents()) == 3
    age_clock_files(shared, 86_400)
    assert set(statuses(make("reader")).values()) == {"expired"}
    new = make("new")
    new.register()
    assert ids(new.get_active_agents()) == ["new"]
    assert ids(make("reader").get_active_agents()) == ["new"]


def test_where_file_times_prove_nothing(
    shared: Path, make: Make, clock: ManualClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Where file times come from many clocks, hours off, the living are found by watching, and the dead too."""
    monkeypatch.setattr(store_directory, "mount_of", lambda path: replace(mount_of(path), fstype="nfs"))
    alive = make("alive", expiry=60, clock=clock).start_heartbeat()
    make("dead", expiry=30, clock=clock).register()
    clock.advance(50)
    age_clock_files(shared, 7200)
    assert ids(clock.run(make("reader", clock=clock).get_active_agents)) == ["alive"]
    alive.stop_heartbeat()
    age_clock_files(shared, 7200)
    began = clock.now()
    assert clock.run(make("another", clock=clock).get_active_agents) == []
    assert clock.now() - began == pytest.approx(30, abs=1), "it watches for half of the longest expiry"
    last = make("last", expiry=60, clock=clock)
    clock.run(last.register)
    assert ids(clock.run(last.get_active_agents)) == ["last"]


def test_clock_files_removed(make: Make, shared: Path, clock: ManualClock) -> None:
    """An operator removes the clock's directory: the beats know the time, and it goes on from there."""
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


def test_a_heartbeat_error_is_reported_and_cleared(make: Make, shared: Path, clock: ManualClock) -> None:
    """A heart that cannot write says so, goes on trying, and says that it is well again."""
    agent = make("worker-1", clock=clock).start_heartbeat(10)
    beat = shared / "agents" / "worker-1.beat"
    beat.unlink()
    beat.mkdir()
    clock.advance(10)
    assert "worker-1.beat" in str(agent.heartbeat_error)
    beat.rmdir()
    clock.advance(10)
    assert agent.heartbeat_error is None


def test_heartbeats_stop_when_the_agent_is_gone(make: Make, clock: ManualClock) -> None:
    """Deregistered by another program of the same node: the heart notices and ends."""
    agent = make("worker-1", clock=clock).start_heartbeat(10)
    make("worker-1").deregister()
    clock.advance(10)
    assert isinstance(agent.heartbeat_error, ArtifactNotFound)
    assert "beating" not in repr(agent)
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
    clock = ManualClock(time.time() - 36_000)
    make("worker-1").register()
    (known,) = make("reader", clock=clock).agents()
    last_seen = datetime.fromisoformat(known["last_seen"]).timestamp()
    assert last_seen == pytest.approx(clock.wall() - known["age"], abs=1)
