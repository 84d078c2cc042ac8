"""Mounts that need root: size-limited and read-only volumes for plain processes, and mounts that cover a directory.

Without permission to mount, a volume is a plain directory, and the reason is recorded. Everything is mounted under one
directory, so any process can tell from the kernel's mount table what a run has mounted.

Functions that return a string return an error message, which is empty on success.
"""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Sequence
from pathlib import Path

from laila.errors import LabError
from laila.lab.remote.supervisor import missing_capabilities, mounted, run_program
from laila.lab.topology import VolumeSpec

_STATUS = Path("/proc/self/status")
_TIMEOUT = 20.0


def unavailable_reason() -> str:
    """Say why this process cannot mount anything, and what to do; empty if it can."""
    if not _STATUS.exists():
        return "mounting over directories needs Linux"
    if os.geteuid() != 0:
        return "only root may mount: run the lab as root"
    if "SYS_ADMIN" in missing_capabilities(_STATUS.read_text(encoding="ascii", errors="replace")):
        return (
            "root may not mount here (a container without CAP_SYS_ADMIN?): run the lab on the machine itself"
        )
    return "" if program("mount") else "the program `mount` was not found; install mount"


def create_volumes(parent: Path, volumes: Sequence[VolumeSpec]) -> dict[str, str]:
    """Create a directory for each volume. Returns, by volume name, why its limit or mode could not be applied."""
    caveats = {}
    for volume in sorted(volumes, key=lambda volume: bool(volume.read_only_of)):
        path = parent / volume.name
        path.mkdir(mode=0o700, parents=True, exist_ok=True)
        why = ""
        if volume.size_mib:
            options = f"size={volume.size_mib}m,mode=0700"
            why = mount("-t", "tmpfs", "-o", options, "laila-lab", str(path))
        elif volume.read_only_of:
            why = read_only(parent / volume.read_only_of, path)
        if why:
            caveats[volume.name] = why
    return caveats


def read_only(original: Path, path: Path) -> str:
    """Mount `original` read-only at `path`. If both are the same directory, the mount covers it.

    The mount is made read-only before it is moved into place, so that no program can open a file for writing in between
    and keep it busy.
    """
    staging = path.parent / f".{path.name}.read-only"
    staging.mkdir(mode=0o700, exist_ok=True)
    why = mount("--bind", str(original), str(staging))
    if not why:
        why = mount("-o", "remount,bind,ro", str(staging)) or mount("--bind", str(staging), str(path))
        unmount(staging)
    staging.rmdir()
    return why


def cover(path: Path, *, empty: bool) -> str:
    """Cover `path` with a read-only mount, of an empty file system or of its own files."""
    if empty:
        return mount("-t", "tmpfs", "-o", "size=4k,mode=0555,ro", "laila-lab-gone", str(path))
    return read_only(path, path)


def mount(*arguments: str) -> str:
    """Run `mount`."""
    return run("mount", *arguments)


def unmount(path: Path, *arguments: str) -> str:
    """Unmount the topmost mount at `path`."""
    return run("umount", *arguments, str(path))


def program(name: str) -> str | None:
    """Find a system program, searching the sbin directories even if they are not on PATH."""
    return shutil.which(name, path=f"{os.environ.get('PATH', '')}:/usr/sbin:/sbin")


def run(name: str, *arguments: str) -> str:
    """Run a system program. The error message is the last line of its stderr."""
    if (executable := program(name)) is None:
        return f"the program `{name}` was not found"
    try:
        result = run_program([executable, *arguments], _TIMEOUT)
    except subprocess.TimeoutExpired:
        return f"{name} did not finish within {_TIMEOUT:g} s"
    lines = [line.strip() for line in result.stderr.splitlines() if line.strip() and "dmesg(1)" not in line]
    return "" if result.returncode == 0 else (lines or [f"{name} failed"])[-1]


def depth(path: Path) -> int:
    """Return the number of mounts that are stacked at `path`."""
    path = path.resolve()
    return sum(point == path for point in mounted(path))


def uncover(path: Path, down_to: int) -> None:
    """Unmount at `path` until `down_to` mounts are left, even if files are open there. Raises LabError."""
    while depth(path) > down_to:
        mount("-o", "remount,bind,rw", str(path))  # for programs that keep using this mount
        if why := unmount(path, "-l"):
            raise LabError(f"{path} cannot be uncovered: {why}")
