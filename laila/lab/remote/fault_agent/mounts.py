"""The mounts of a node. Another process changes them, because one with threads cannot enter a mount namespace."""

from __future__ import annotations

import ctypes
import fcntl
import os
import re
from typing import IO, Any

from laila.lab.remote.fault_agent.system import (
    CLONE_NEWNS,
    AgentError,
    child,
    enter,
    run,
)
from laila.lab.remote.program import FILE


def in_mounts(pid: int, action: str, place: str, depth: int = 0) -> None:
    """Call `mount` in the mount namespace of a process."""
    run(child("mount", pid, action, place, depth), name=f"{action} {place}")


def mount(pid: int, action: str, place: str, depth: int) -> None:
    """Cover a directory with an empty one, remount it read-only, or uncover it until `depth` mounts are left."""
    libc = ctypes.CDLL(None, use_errno=True)
    path = os.fsencode(place)

    def system(name: str, *args: Any) -> None:
        if getattr(libc, name)(*args):
            raise AgentError(f"{name} {place}: {os.strerror(ctypes.get_errno())}")

    def put(source: bytes, kind: bytes | None, flags: int, data: bytes | None = None) -> None:
        system("mount", source, path, kind, ctypes.c_ulong(flags), data)

    with FILE.open("rb") as lock_file, mounts_of(pid) as known:
        # One at a time on this host: an agent that ends and one that clears after it would each remove a mount.
        fcntl.flock(lock_file, fcntl.LOCK_EX)
        enter(pid, "mnt", CLONE_NEWNS)  # after this, /proc is another one
        if action == "cover":  # as if the disk were gone
            put(b"laila-lab-gone", b"tmpfs", 1 | 2 | 4 | 8, b"size=4k,mode=0555")
        elif action == "remount":
            flags = 0x1000 | 0x20 | 1  # BIND REMOUNT RDONLY
            options = "".join(mounts_at(known, place)[-1:])
            for option, flag in (("nosuid", 2), ("nodev", 4), ("noexec", 8)):
                flags |= flag if option in options else 0
            # This fails as busy if a node opened a file for writing in between.
            for attempts_left in range(50, 0, -1):
                put(path, None, 0x1000)
                try:
                    put(b"", None, flags)
                    break
                except AgentError:
                    system("umount2", path, 2)
                    if attempts_left == 1:
                        raise
        while action == "uncover" and len(mounts_at(known, place)) > depth:
            system("umount2", path, 2 | 8)  # DETACH NOFOLLOW


def mounts_of(pid: int) -> IO[str]:
    """Open the list of mounts that a process sees. Raises AgentError when the process is gone."""
    try:
        return open(f"/proc/{pid}/mountinfo", encoding="utf-8", errors="surrogateescape")  # noqa: PTH123
    except OSError as error:
        raise AgentError(f"the mounts of process {pid} cannot be read: {error.strerror}") from None


def mounts_at(known: IO[str], place: str) -> list[str]:
    """Return the options of each mount at a path, topmost last."""
    known.seek(0)
    fields = [line.split(" ") for line in known.read().splitlines()]
    path = re.sub(r"[ \t\n\\]", lambda match: f"\\{ord(match.group()):03o}", place)
    return [field[5] for field in fields if field[4] == path]
