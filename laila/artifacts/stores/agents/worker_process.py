"""The process behind a claim, as other processes on the same Linux machine see it in /proc."""

from __future__ import annotations

import os
from dataclasses import dataclass
from enum import Enum, auto
from pathlib import Path

_HALTED_STATES = (b"T", b"t", b"Z", b"X")
_START_TIME = 19
"""The index of the start time among the fields of /proc/PID/stat that follow the command's name."""


class ProcessState(Enum):
    RUNNING = auto()
    HALTED = auto()
    """Dead, or stopped by a signal."""
    UNKNOWN = auto()


@dataclass(frozen=True, slots=True)
class WorkerProcess:
    """A process. `namespace` identifies the boot and the pid namespace, and is empty where there is no /proc."""

    pid: int
    namespace: str = ""
    started: int = 0

    @classmethod
    def current(cls) -> WorkerProcess:
        pid = os.getpid()
        try:
            boot = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
            return cls(pid, f"{boot} {Path('/proc/self/ns/pid').readlink()}", int(_stat(pid)[_START_TIME]))
        except OSError:
            return cls(pid)

    def state(self, thread: int) -> ProcessState:
        """What the calling process can find out about one thread of this process."""
        if not self.namespace or self.namespace != self.current().namespace:
            return ProcessState.UNKNOWN
        try:
            fields = _stat(self.pid)
        except OSError:
            return ProcessState.HALTED
        if fields[0] in _HALTED_STATES or int(fields[_START_TIME]) != self.started:
            return ProcessState.HALTED
        return (
            ProcessState.RUNNING if Path(f"/proc/{self.pid}/task/{thread}").exists() else ProcessState.HALTED
        )


def _stat(pid: int) -> list[bytes]:
    return Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()
