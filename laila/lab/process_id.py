"""Identify a process for good: a pid is reused, a pid together with its start time is not.

On Linux the start time is the kernel's (field 22 of /proc/PID/stat, ticks since boot) together with the boot's id; on
other systems it comes from `ps`.
"""

from __future__ import annotations

import socket
from dataclasses import dataclass

from laila.lab.remote import supervisor


@dataclass(frozen=True, slots=True)
class ProcessId:
    """One process of one machine, also after its pid was reused."""

    pid: int
    started: str
    host: str

    @classmethod
    def of(cls, pid: int) -> ProcessId:
        """The process that has this pid now; `started` is empty when there is none."""
        return cls(pid, _start_time(pid), _host())

    @classmethod
    def from_text(cls, text: str) -> ProcessId | None:
        """Parse the text that `str` makes; None for other text."""
        pid, _, rest = text.partition("/")
        started, _, host = rest.partition("/")
        return cls(int(pid), started, host) if pid.isdigit() and host else None

    def __str__(self) -> str:
        return f"{self.pid}/{self.started}/{self.host}"

    @property
    def here(self) -> bool:
        """Whether it was started on this machine, since this boot or before."""
        return self.host.partition(":")[0] == _host().partition(":")[0]

    @property
    def alive(self) -> bool:
        return bool(self.started) and self.host == _host() and _start_time(self.pid) == self.started


def _start_time(pid: int) -> str:
    if (supervisor.PROC / "self" / "stat").exists():
        return (supervisor.stat_of(pid) or ("", ""))[1]
    # Another command must get the same text, whatever its language and time zone: else `gc` would end a living run.
    words = ["env", "LC_ALL=C", "TZ=UTC", "ps", "-o", "state=", "-o", "lstart=", "-p", str(pid)]
    state, *started = supervisor.run_program(words, 60).stdout.split() or ["Z"]
    return "" if state.startswith("Z") else "-".join(started)


def _host() -> str:
    try:
        boot = supervisor.boot()
    except OSError:
        boot = "boot"
    return f"{socket.gethostname()}:{boot}"
