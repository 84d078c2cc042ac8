"""The directory `.tmp` of a filesystem pool: files that have no final name yet, and an empty one for each writer.

A writer locks its empty file. The lock ends with the writer, however it dies; the next process that opens the pool
removes its unfinished files.
"""

from __future__ import annotations

import contextlib
import fcntl
import math
import os
import secrets
import shutil
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import BinaryIO

from laila.codec import Encoded
from laila.pools.record_format import pack, packed_size, write_in_pieces
from laila.system.files.durable_files import (
    TEMPORARY,
    closing,
    flush_drive,
    make_directory,
    refuse_links,
    share,
    try_flock,
    write_all,
)
from laila.system.files.extents import has_extents
from laila.system.files.reserve import is_full
from laila.system.runtime.clock import SYSTEM
from laila.system.runtime.concurrency import wait_until

_OPEN = 128  # files that are open at once
_NEW = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC
_EXISTING = os.O_WRONLY | os.O_NOFOLLOW | os.O_CLOEXEC
_LARGE = 1 << 20  # bytes of a record for which space is reserved
_WRITERS = 64  # space is short if it does not suffice for this many such writes
_TURN_TIMEOUT = 5.0  # seconds; a paused writer must not stop the others
_ABANDONED = 3600.0  # seconds; where locks do not work, unfinished files this old belong to a dead writer


def write_records(
    records: Mapping[str, tuple[bytes, Encoded]], root: Path, *, fsync: bool, is_local: bool
) -> None:
    """Write new files, each with a path, a key and a record, and the group permissions of `root`. Raises OSError."""
    reserved = _reserve(records) if is_local else ()
    files: list[int] = []
    sharing = True
    try:
        for path, (key, record) in records.items():
            files.append(os.open(path, _EXISTING if path in reserved else _NEW, 0o666))
            sharing = sharing and share(files[-1], root)  # if the umask fits one file, it fits all
            if not record.buffers:
                write_all(files[-1], b"".join(pack(key, record)))
            elif has_extents(record.buffers):
                write_in_pieces(files[-1], key, record)
            else:
                for part in pack(key, record):
                    write_all(files[-1], part)
            if len(files) == _OPEN:
                _finish(files, fsync)
        _finish(files, fsync)
    finally:
        for file in files:
            with contextlib.suppress(OSError):  # an earlier error is being raised
                os.close(file)


def _reserve(records: Mapping[str, tuple[bytes, Encoded]]) -> Collection[str]:
    """If space is short, create the large files with their full size, and return their paths. Raises OSError.

    Writers do so in turns. If each filled the disk with a part of its value, all would fail.
    """
    sizes = {path: packed_size(*item) for path, item in records.items() if item[1].nbytes >= _LARGE}
    if not sizes or not hasattr(os, "posix_fallocate"):
        return ()
    directory = Path(next(iter(sizes))).parent
    if shutil.disk_usage(directory).free > _WRITERS * sum(sizes.values()):
        return ()
    with closing(os.open(directory, os.O_RDONLY | os.O_CLOEXEC)) as turn:
        with contextlib.suppress(
            OSError
        ):  # without its turn, a write is as safe, and only less likely to fit
            wait_until(lambda: try_flock(turn, fcntl.LOCK_EX), _TURN_TIMEOUT, interval=0.005)
        try:
            for path, size in sizes.items():
                _allocate(path, size)
        except OSError:
            for path in sizes:  # before the next writer's turn
                Path(path).unlink(missing_ok=True)
            raise
        finally:
            with contextlib.suppress(OSError):  # a forked child may have the descriptor too
                fcntl.flock(turn, fcntl.LOCK_UN)
    return sizes


def _allocate(path: str, size: int) -> None:
    with closing(os.open(path, _NEW, 0o666)) as descriptor:
        try:
            os.posix_fallocate(descriptor, 0, size)
        except OSError as error:
            if is_full(error):  # otherwise this file system cannot reserve space
                raise


def _finish(files: list[int], fsync: bool) -> None:
    """Close the files and empty the list. They are fsynced after all writes: the first fsync writes most of them."""
    while files:
        if fsync:
            os.fsync(files[-1])
        if fsync and len(files) == 1:
            flush_drive(files[0])  # once for all files
        os.close(files.pop())


def announce(directory: Path) -> BinaryIO:
    """Create a writer's empty marker file, which stays locked as long as the writer is alive."""
    while True:
        make_directory(directory, below=directory.parent)
        file = (directory / f"{secrets.token_hex(8)}{TEMPORARY}").open("xb")
        share(file.fileno(), directory)  # so that users of the group can sweep it
        try:
            # Otherwise another process takes it for a dead writer's, and removes it.
            if try_flock(file.fileno(), fcntl.LOCK_EX) and Path(file.name).exists():
                return file
        except OSError:
            return file  # locks do not work here
        file.close()


def remove_dead(path: Path) -> None:
    """Remove a file in `.tmp` if its writer is dead, and the unfinished files of that writer. Raises OSError."""
    refuse_links(path)
    before = math.inf
    if path.suffix != TEMPORARY:
        if path.stat().st_mtime < SYSTEM.wall() - _ABANDONED and not path.with_suffix("").exists():
            path.unlink()
        return
    with contextlib.ExitStack() as stack:
        try:
            if not try_flock(stack.enter_context(path.open("r+b")).fileno(), fcntl.LOCK_EX):
                return
        except OSError:  # locks do not work here: only old files belong to a dead writer
            before = SYSTEM.wall() - _ABANDONED
        for file in [*path.parent.glob(f"{path.name}.*"), path]:  # the locked one goes last
            with contextlib.suppress(FileNotFoundError):
                if file.stat().st_mtime < before:
                    file.unlink()
