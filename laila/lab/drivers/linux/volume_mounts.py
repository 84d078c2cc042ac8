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
_WITHIN = 20.0


def hindrance() -> str:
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


def make(below: Path, volumes: Sequence[VolumeSpec]) -> dict[str, str]:
    """Make a directory for each volume. Returns, by name, why a volume differs from its description."""
    hindrances = {}
    for volume in sorted(volumes, key=lambda volume: bool(volume.read_only_of)):
        place = below / volume.name
        place.mkdir(mode=0o700, parents=True, exist_ok=True)
        why = ""
        if volume.size_mib:
            options = f"size={volume.size_mib}m,mode=0700"
            why = mount("-t", "tmpfs", "-o", options, "laila-lab", str(place))
        elif volume.read_only_of:
            why = read_only(below / volume.read_only_of, place)
        if why:
            hindrances[volume.name] = why
    return hindrances


def read_only(original: Path, place: Path) -> str:
    """Mount the files of `original` at `place`, read-only. Both may be the same path, which is then covered. Returns
    why that failed, else an empty string.

    The mount becomes read-only before it is put at `place`, so that no program can open a file there for writing in
    between and keep it busy.
    """
    aside = place.parent / f".{place.name}.read-only"
    aside.mkdir(mode=0o700, exist_ok=True)
    why = mount("--bind", str(original), str(aside))
    if not why:
        why = mount("-o", "remount,bind,ro", str(aside)) or mount("--bind", str(aside), str(place))
        unmount(aside)
    aside.rmdir()
    return why


def cover(place: Path, *, empty: bool) -> str:
    """Cover `place` read-only, with an empty file system or with its own files. Returns why that failed, else an empty
    string.
    """
    if empty:
        return mount("-t", "tmpfs", "-o", "size=4k,mode=0555,ro", "laila-lab-gone", str(place))
    return read_only(place, place)


def mount(*words: str) -> str:
    """Run `mount`. Returns why it failed, else an empty string."""
    return run("mount", *words)


def unmount(place: Path, *words: str) -> str:
    """Unmount the top mount at this place. Returns why that failed, else an empty string."""
    return run("umount", *words, str(place))


def program(name: str) -> str | None:
    """The path of a system program. It also looks in the directories for root, which not every PATH has."""
    return shutil.which(name, path=f"{os.environ.get('PATH', '')}:/usr/sbin:/sbin")


def run(name: str, *words: str) -> str:
    """Run a system program. Returns why it failed, in one line, else an empty string."""
    if (path := program(name)) is None:
        return f"there is no program `{name}`"
    try:
        done = run_program([path, *words], _WITHIN)
    except subprocess.TimeoutExpired:
        return f"{name} did not end within {_WITHIN:g} s"
    said = [line.strip() for line in done.stderr.splitlines() if line.strip() and "dmesg(1)" not in line]
    return "" if done.returncode == 0 else (said or [f"{name} failed"])[-1]


def depth(place: Path) -> int:
    """How many mounts lie at this place, one over the other."""
    place = place.resolve()
    return sum(one == place for one in mounted(place))


def uncover(place: Path, down_to: int) -> None:
    """Unmount at this place until `down_to` mounts are left, also when programs have files open there. Raises
    LabError.
    """
    while depth(place) > down_to:
        mount("-o", "remount,bind,rw", str(place))  # for programs that use this mount and stay in it
        if why := unmount(place, "-l"):
            raise LabError(f"{place} cannot be uncovered: {why}")
