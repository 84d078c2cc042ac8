"""`laila volume probe` on volumes that are broken on purpose: the argument says how.

Real volumes like these need a container (s3fs, sshfs, GlusterFS with caches); what each does wrong is small enough
to be done to a good one here, below the steps, which do not know.
"""

from __future__ import annotations

import errno
import functools
import os
import sys
import time
from pathlib import Path
from typing import Any

from laila.locks import lock_file_state
from laila.locks.volumecheck import locking, service, steps
from laila.locks.volumecheck.probe_directory import ProbeDirectory
from laila.locks.volumecheck.steps import HOLD_TIME, ProbeRunner
from laila.system.files.durable_files import try_flock

KEPT = 5
"""Reads that a cache answers with the same bytes. A time could run out between any two reads on a busy machine."""

take, read, open_file = locking.try_lock, ProbeDirectory.read, ProbeDirectory.open
hammer = ProbeRunner.hammer


def no_lock(descriptor: int, how: str, mode: str) -> bool:
    """Every lock is granted: sshfs, NFS with nolock."""
    return True


def no_flock(descriptor: int, how: str, mode: str) -> bool:
    """Only byte ranges exclude: flock on GPFS."""
    return how == locking.FLOCK or take(descriptor, how, mode)


def refuse_locks(descriptor: int, how: str, mode: str) -> bool:
    """No lock is to be had at all."""
    raise OSError(errno.ENOLCK, os.strerror(errno.ENOLCK))


def leaky_lock(descriptor: int, how: str, mode: str) -> bool:
    """Excludes when tried once, and lets somebody in while others hammer."""
    return take(descriptor, how, mode) or (mode == locking.EXCLUSIVE and time.monotonic_ns() % 7 == 0)


@functools.wraps(hammer)
def leaky_hammer(runner: ProbeRunner, **arguments: Any) -> dict[str, Any]:
    steps.try_lock = leaky_lock
    try:
        return hammer(runner, **arguments)
    finally:
        steps.try_lock = take


spared: list[object] = []
cache: dict[str, list[bytes]] = {}


def stale_read(self: ProbeDirectory, name: str) -> bytes:
    """Reads are kept for some time, whatever others write: attribute and entry caches."""
    if not cache.get(name):
        cache[name] = [read(self, name)] * KEPT
    return cache[name].pop()


missing: set[str] = set()


def remembers_missing(self: ProbeDirectory, name: str) -> bytes:
    """A name that was missing once stays so: negative caching that nothing clears."""
    try:
        if name not in missing:
            return read(self, name)
    except FileNotFoundError:
        missing.add(name)
    raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT))


def grace(descriptor: int, how: str, mode: str) -> bool:
    """No request for a lock is answered until the file of the second argument exists."""
    while not Path(sys.argv[2]).exists():
        time.sleep(0.02)
    return take(descriptor, how, mode)


def busy_is_an_error(descriptor: int, operation: int) -> bool:
    """The volume is fine, but laila's own locks misread one of its answers."""
    if not try_flock(descriptor, operation):
        raise OSError(errno.EIO, os.strerror(errno.EIO))
    return True


def open_anyway(self: ProbeDirectory, name: str, flags: int) -> int:
    """O_EXCL is not passed on: s3fs."""
    return open_file(self, name, flags & ~os.O_EXCL)


def overwrite(self: ProbeDirectory, name: str, data: bytes) -> None:
    """A rename that copies: the file is seen half written."""
    with os.fdopen(self.open(name, os.O_WRONLY | os.O_CREAT), "wb", buffering=0) as file:
        half = len(data) // 2
        file.write(data[:half])
        time.sleep(HOLD_TIME * 4)
        file.write(data[half:])
        file.truncate()


def no_rename(self: ProbeDirectory, name: str, data: bytes) -> None:
    """Nothing can be renamed over what is there."""
    os.close(self.open(name, os.O_WRONLY | os.O_CREAT | os.O_EXCL))
    self.write(name, data)


def spare(process: object) -> None:
    """A killed holder keeps its lock, as one does whose machine went away without a word."""
    process.returncode = -9  # type: ignore[attr-defined]
    spared.append(process)


def no_link(self: ProbeDirectory, source: str, name: str) -> None:
    raise OSError(errno.ENOTSUP, os.strerror(errno.ENOTSUP))


def break_it(how: str) -> None:
    if how in ("no_lock", "no_flock", "refuse_locks", "grace"):
        steps.try_lock = globals()[how]
    elif how == "leaky_lock":
        steps.STEPS = {**steps.STEPS, "hammer": leaky_hammer}
    elif how == "busy_is_an_error":
        lock_file_state.try_flock = busy_is_an_error
    elif how in ("stale_read", "remembers_missing"):
        ProbeDirectory.read = globals()[how]  # type: ignore[method-assign]
    elif how == "open_anyway":
        ProbeDirectory.open = open_anyway  # type: ignore[method-assign]
    elif how in ("overwrite", "no_rename"):
        ProbeDirectory.publish = globals()[how]  # type: ignore[method-assign]
    elif how == "no_link":
        ProbeDirectory.link = no_link  # type: ignore[method-assign]
    else:
        assert how == "spare"
        steps._kill = spare


if __name__ == "__main__":
    break_it(sys.argv[1])
    sys.exit(service.run())
