"""What Linux shows of a process in /proc. The facts are from proc_pid_stat(5)."""

from __future__ import annotations

import os
from dataclasses import dataclass, field
from pathlib import Path

PROC = Path("/proc")


@dataclass(frozen=True)
class ProcessInfo:
    """One process or thread. `started` is in ticks since boot; unlike the pid alone, the pair is never reused."""

    pid: int
    parent: int
    started: int
    state: str = field(default="", compare=False)
    """The kernel's letter for the state of the process, such as T for a stopped one."""
    threads: int = field(default=0, compare=False)
    resident_pages: int = field(default=0, compare=False)
    program: str = field(default="", compare=False)
    """The first word of the process's name. A program may put its arguments into the rest."""

    def __str__(self) -> str:
        return f"{self.pid}/{self.started}"

    @classmethod
    def parse(cls, stat: bytes) -> ProcessInfo | None:
        """Parse a line of /proc/PID/stat. Return None for a dead process or an invalid line."""
        pid, _, rest = stat.partition(b" ")
        name, _, rest = rest.rpartition(b")")  # the name, in parentheses, may hold anything
        fields = rest.split()
        program = name[1:].partition(b" ")[0].decode(errors="replace").rstrip(":")
        if len(fields) < 22 or fields[0] in (b"Z", b"X"):
            return None
        parent, threads, started, resident_pages = (int(fields[position]) for position in (1, 17, 19, 21))
        return cls(int(pid), parent, started, fields[0].decode("ascii"), threads, resident_pages, program)


def read(pid: int, name: str) -> bytes:
    """Return a file of a process. Raises OSError."""
    # A search reads this for every process of the machine, and a file object would take most of its time.
    descriptor = os.open(f"{PROC}/{pid}/{name}", os.O_RDONLY)
    try:
        content = b""
        while part := os.read(descriptor, 1 << 16):
            content += part
        return content
    finally:
        os.close(descriptor)


def process_info(pid: int) -> ProcessInfo | None:
    """Return a process of this machine; None when it is gone or a zombie."""
    try:
        return ProcessInfo.parse(read(pid, "stat"))
    except OSError:
        return None


def start_time(pid: int) -> str:
    """Return the start time of a process, which identifies it because pids are reused; empty when it is gone."""
    process = process_info(pid)
    return "" if process is None else str(process.started)
