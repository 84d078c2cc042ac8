"""Mounts that need root: limited and read-only volumes of plain processes, and mounts that cover a directory.

Without root, or without the right to mount, a volume is a plain directory, and the reason is kept. Everything is
mounted below one directory, so the kernel's list of mounts shows what a run has mounted, also to another process.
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
    """Why nothing can be mounted by this process, and what to do about it; empty when it can."""
    if not _STATUS.exists():
        return "mounting over directories needs Linux"
    if os.geteuid() != 0:
        return "only root may mount: run the lab as root"
    if "SYS_ADMIN" in missing_capabilities(_STATUS.read_text(encoding="ascii", errors="replace")):
        return (
            "root may not mount here (a container without CAP_SYS_ADMIN?): run the lab on the machine itself"
        )
    return "" if program("mount") else "there is no program `mount`; install mount"


def create_volumes(parent: Path, volumes: Sequence[VolumeSpec]) -> dict[str, str]:
    """Make a directory for each volume. Returns, by name, why a volume differs from its description."""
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
    """Mount the files of `original` at `place`, read-only. Both may be the same path, which is then covered. Returns
    why that failed, else an empty string.

    The mount becomes read-only before it is put at `place`, so that no program can open a file there for writing in
    between and keep it busy.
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
    """Cover `place` read-only, with an empty file system or with its own files. Returns why that failed, else an empty
    string.
    """
    if empty:
        return mount("-t", "tmpfs", "-o", "size=4k,mode=0555,ro", "laila-lab-gone", str(path))
    return read_only(path, path)


def mount(*arguments: str) -> str:
    """Run `mount`. Returns why it failed, else an empty string."""
    return run("mount", *arguments)


def unmount(path: Path, *arguments: str) -> str:
    """Unmount the top mount at this place. Returns why that failed, else an empty string."""
    return run("umount", *arguments, str(path))


def program(name: str) -> str | None:
    """The path of a system program. It also looks in the directories for root, which not every PATH has."""
    return shutil.which(name, path=f"{os.environ.get('PATH', '')}:/usr/sbin:/sbin")


def run(name: str, *arguments: str) -> str:
    """Run a system program. Returns why it failed, in one line, else an empty string."""
    if (executable := program(name)) is None:
        return f"there is no program `{name}`"
    try:
        result = run_program([executable, *arguments], _TIMEOUT)
    except subprocess.TimeoutExpired:
        return f"{name} did not end within {_TIMEOUT:g} s"
    lines = [line.strip() for line in result.stderr.splitlines() if line.strip() and "dmesg(1)" not in line]
    return "" if result.returncode == 0 else (lines or [f"{name} failed"])[-1]


def depth(path: Path) -> int:
    """How many mounts lie at this place, one over the other."""
    path = path.resolve()
    return sum(one == path for one in mounted(path))


def uncover(path: Path, down_to: int) -> None:
    """Unmount at this place until `down_to` mounts are left, also when programs have files open there. Raises
    LabError.
    """
    while depth(path) > down_to:
        mount("-o", "remount,bind,rw", str(path))  # for programs that use this mount and stay in it
        if why := unmount(path, "-l"):
            raise LabError(f"{path} cannot be uncovered: {why}")
