"""The thread that writes the heartbeat of waiting writers. What readers make of it is in test_flock.py."""

from __future__ import annotations

import threading
from collections.abc import Callable
from pathlib import Path

from laila.locks.writer_heartbeat import INTERVAL, WriterHeartbeat, Writers
from laila.system.runtime.clock import Clock
from tests.support.clock import ManualClock


class BusyMachine(Clock):
    """Its thread runs only when the test starts it."""

    def start(self, call: Callable[[], object], name: str) -> threading.Thread:
        self.thread = threading.Thread(target=call, name=name)
        return self.thread


def test_a_thread_that_runs_after_the_writer_has_left_creates_no_file(tmp_path: Path) -> None:
    machine = BusyMachine()
    heartbeat = WriterHeartbeat(f"{tmp_path}/.a.writer", machine)
    with heartbeat:
        pass
    heartbeat.close()
    machine.thread.start()
    machine.thread.join()
    assert not list(tmp_path.iterdir())


def test_a_file_that_is_removed_while_a_writer_waits_is_created_again(tmp_path: Path) -> None:
    clock = ManualClock()
    file = tmp_path / ".a.writer"
    heartbeat = WriterHeartbeat(str(file), clock)
    with heartbeat:
        clock.advance(INTERVAL)
        file.unlink()
        clock.advance(INTERVAL)
        assert heartbeat.observe() is Writers.WAITING
    heartbeat.close()
