"""The current and peak resident memory of a process, from /proc (Linux)."""

from __future__ import annotations

from pathlib import Path


def resident(pid: int) -> int:
    """Return the current resident size in bytes."""
    return _status(pid, "VmRSS")


def peak(pid: int) -> int:
    """Return the peak resident size in bytes since the process started, or since `reset_peak`."""
    return _status(pid, "VmHWM")


def reset_peak(pid: int) -> None:
    """Reset the peak to the current resident size (see clear_refs in proc(5))."""
    Path(f"/proc/{pid}/clear_refs").write_text("5")


def _status(pid: int, field: str) -> int:
    for line in Path(f"/proc/{pid}/status").read_text().splitlines():
        if line.startswith(field + ":"):
            return int(line.split()[1]) * 1024
    raise OSError(f"/proc/{pid}/status has no {field}")
