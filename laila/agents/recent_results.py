"""A journal from which workers on one machine learn which tasks the others have just finished.

Without it, each of N workers would read every result. It is only a shortcut: a worker that misses a line reads the
result. A line has the publisher's status byte, as a row in a pool does, so that the results of strangers are read too.
"""

from __future__ import annotations

import os
from pathlib import Path

from laila.system.files.durable_files import closing, open_shared
from laila.system.runtime.interrupts import ignoring

_MAX_SIZE = 1 << 20
"""The size at which the journal is removed, and begins again."""
_FLAGS = os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC


def record_result(journal: Path, task_id: str, status_byte: int) -> None:
    """Append a line. That is atomic only among the processes of one kernel."""
    with (
        ignoring(OSError),
        closing(open_shared(journal, os.O_WRONLY | os.O_APPEND | _FLAGS)) as file,
    ):
        os.write(file, f"\n{status_byte}/{task_id}/".encode())  # a full disk may cut it short
        if os.fstat(file).st_size > _MAX_SIZE:
            journal.unlink()


class RecentResults:
    """Reads the lines that are appended to a journal from now on."""

    def __init__(self, journal: Path) -> None:
        self._journal = journal
        self._inode: int | None = None
        self._offset = 0
        with ignoring(OSError):  # then the lines before the first call are missed
            os.close(open_shared(journal, os.O_RDONLY | _FLAGS))
        self(0)

    def __call__(self, status_byte: int) -> list[str]:
        """Return the tasks that were finished with this status byte since the last call."""
        data = b""
        with ignoring(OSError), closing(os.open(self._journal, os.O_RDONLY | _FLAGS)) as file:
            status = os.fstat(file)
            # Another file may be from a backup, and name tasks that were removed since.
            if status.st_ino == self._inode and status.st_size > self._offset:
                data = os.pread(file, min(status.st_size - self._offset, _MAX_SIZE), self._offset)
            self._inode = status.st_ino
            self._offset = status.st_size
        lines = (line.split("/") for line in data.decode(errors="replace").split("\n")[1:])
        wanted = str(status_byte)
        return [line[1] for line in lines if len(line) == 3 and line[0] == wanted]
