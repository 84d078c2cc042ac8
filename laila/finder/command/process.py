"""The process of the user's command. It has a session of its own, and yet does not outlive the lab."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from laila.errors import BadConfig
from laila.lab.drivers.watchdog import Watchdog
from laila.lab.remote import supervisor
from laila.lab.remote.proc import PROC

_TEARDOWN = 10.0
"""Seconds that an interrupted runner gets to remove its test database."""
_NODE_KEEPER = b"\0LAILA_LAB_KEEPER="


class CommandProcess:
    """Starts a command without input. If the lab dies before `close`, a watchdog kills it. Raises BadConfig."""

    def __init__(self, argv: Sequence[str], environment: Mapping[str, str], output: Path) -> None:
        try:
            with output.open("wb") as file:
                self._process = subprocess.Popen(
                    argv,
                    env=environment,
                    stdin=subprocess.DEVNULL,
                    stdout=file,
                    stderr=file,
                    start_new_session=True,
                )
        except OSError as error:
            raise BadConfig(f"cannot run {argv[0]}: {error.strerror}") from error
        try:
            program = f"from {__name__} import kill_family; kill_family({self._process.pid})"
            self._watchdog = Watchdog([sys.executable, "-P", "-c", program])
        except BaseException:
            self.kill()
            raise

    def poll(self) -> int | None:
        return self._process.poll()

    def wait(self) -> int:
        return self._process.wait()

    def interrupt(self) -> None:
        """Send SIGINT to the command and its descendants, give it time to clean up, and kill what is left."""
        family = _family_of(self._process.pid)
        supervisor.signal_all([-group for group in family], signal.SIGINT)
        with suppress(subprocess.TimeoutExpired):
            self._process.wait(_TEARDOWN)
        for group in family:
            kill_family(group)

    def kill(self) -> None:
        """Kill the command, and whatever it has left running."""
        kill_family(self._process.pid)

    def close(self) -> None:
        """Kill the command unless it has ended, and dismiss the watchdog."""
        if self.poll() is None:
            self.kill()
            self.wait()
        self._watchdog.close()


def kill_family(group: int) -> None:
    """Kill a process group and its descendants, except for the keepers, which still have shadows to remove."""
    supervisor.signal_all([-each for each in _family_of(group)], signal.SIGKILL)


def _family_of(group: int) -> set[int]:
    """Return a process group and those of its descendants. Python's keepers and copies are orphans from the start."""
    groups = {group}
    for pid in supervisor.family_of(group) if PROC.exists() else ():
        with suppress(OSError):  # it has ended, or belongs to another user
            if _NODE_KEEPER not in supervisor.environment_of(pid):
                groups.add(os.getpgid(pid))
    return groups
