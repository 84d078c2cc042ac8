"""Identify a process uniquely: a pid may be reused, but a pid together with its start time is not.

On Linux the start time comes from the kernel (field 22 of /proc/PID/stat, in ticks since boot) and is paired with the
boot id. On other systems it comes from `ps`.
"""

from __future__ import annotations

import socket
from dataclasses import dataclass

from laila.lab.remote import proc, supervisor


@dataclass(frozen=True, slots=True)
class ProcessId:
    """The identity of a process, valid even after its pid has been reused."""

    pid: int
    started: str
    host: str

    @classmethod
    def of(cls, pid: int) -> ProcessId:
        """Return the identity of the process that currently has this pid; `started` is empty if there is none."""
        return cls(pid, _start_time(pid), _host())

    @classmethod
    def from_text(cls, text: str) -> ProcessId | None:
        """Parse the output of `str()`. Returns None for any other string."""
        pid, _, rest = text.partition("/")
        started, _, host = rest.partition("/")
        return cls(int(pid), started, host) if pid.isdigit() and host else None

    def __str__(self) -> str:
        return f"{self.pid}/{self.started}/{self.host}"

    @property
    def here(self) -> bool:
        """Whether the process was started on this machine, possibly before the last reboot."""
        return self.host.partition(":")[0] == _host().partition(":")[0]

    @property
    def alive(self) -> bool:
        return bool(self.started) and self.host == _host() and _start_time(self.pid) == self.started


def _start_time(pid: int) -> str:
    if (proc.PROC / "self" / "stat").exists():
        return proc.start_time(pid)
    # The output must not depend on the caller's locale or time zone; otherwise `gc` would remove a live run.
    argv = ["env", "LC_ALL=C", "TZ=UTC", "ps", "-o", "state=", "-o", "lstart=", "-p", str(pid)]
    state, *started = supervisor.run_program(argv, 60).stdout.split() or ["Z"]
    return "" if state.startswith("Z") else "-".join(started)


def _host() -> str:
    try:
        boot = supervisor.boot()
    except OSError:
        boot = "boot"
    return f"{socket.gethostname()}:{boot}"
