"""Notices a disk that hangs while the member's own thread does not wait for it.

That thread writes only the log. So a member that is idle, or has only large values to move, would go on answering
heartbeats. The probe is a job that overwrites one byte and syncs it. A job of a transfer cannot serve as the probe: it
may be long, and an idle member has none.
"""

from __future__ import annotations

import errno
import math
import os
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

from laila.replication import timeouts
from laila.replication.member.host import Host
from laila.replication.storage.directory import Directory
from laila.system.files.durable_files import closing, fdatasync, open_shared


class DiskProbe:
    """The probes of one member. A directory without a node has none, since its jobs run in the calling thread.

    Attributes:
        silence: The seconds for which the running probe has waited while no piece of a value reached the disk either.
            They are counted in ticks, so that a process that was paused does not blame its disk.
    """

    def __init__(self, directory: Directory, host: Host) -> None:
        self._directory = directory
        self._host = host
        self.silence = 0.0
        self._is_running = False
        self._ended_at = -math.inf
        self._last_silence = 0.0
        self._synced_pieces = directory.values.synced_pieces
        self._waiting: list[Callable[[], object]] = []

    @property
    def hangs(self) -> bool:
        return self.silence > timeouts.ANSWER

    @property
    def is_late(self) -> bool:
        """Whether the probe takes much longer than the last one, so that the disk may have just begun to hang."""
        return self.silence >= timeouts.RETRY + 2 * self._last_silence

    def tick(self, *, busy: bool) -> None:
        """Count the wait, or begin a probe if one is due. Clients wait for a `busy` member, so it probes more often."""
        synced, self._synced_pieces = self._synced_pieces, self._directory.values.synced_pieces
        if not self._is_running:
            self._begin(2 * timeouts.RETRY if busy else timeouts.ANSWER)
            return
        if synced != self._synced_pieces:  # it is only slow
            self.silence = 0.0
            self._release()
            return
        self.silence += timeouts.TICK
        if self.silence >= timeouts.RETRY:
            self._release()

    def refresh(self, then: Callable[[], object]) -> None:
        """Probe the disk unless it has just responded, and call a function when it responds or after a moment."""
        self._begin(timeouts.RETRY)
        if self._is_running and self.silence < timeouts.RETRY:
            self._waiting.append(then)
        else:
            then()

    def _begin(self, interval: float) -> None:
        if self._host.node and not self._is_running and self._host.now() - self._ended_at >= interval:
            self._is_running = True
            self._host.spawn(partial(_overwrite, self._directory.probe), self._ended)

    def _ended(self, outcome: Any) -> None:
        if isinstance(outcome, OSError) and outcome.errno in (errno.EIO, errno.EROFS):
            raise outcome  # this closes the member, as a failed write of the log does
        self._is_running = False
        self._ended_at = self._host.now()
        self._last_silence = self.silence
        self.silence = 0.0
        self._release()

    def _release(self) -> None:
        waiting, self._waiting = self._waiting, []
        for then in waiting:
            then()


def _overwrite(path: Path) -> None:
    """Write to the disk, and wait until it has that. This needs no new block, except the first time."""
    with closing(open_shared(path, os.O_WRONLY | os.O_NOFOLLOW)) as descriptor:
        os.write(descriptor, b"\n")
        fdatasync(descriptor)
