"""Notifications about files in directories, by Linux's inotify(7). It does not see what other machines write."""

from __future__ import annotations

import os
import selectors
import struct
from collections.abc import Iterator
from pathlib import Path

from laila.system import libc

AVAILABLE = os.uname().sysname == "Linux"
_MOVED_FROM = 0x40
_MOVED_TO = 0x80
_CREATE = 0x100
_DELETE = 0x200
_ONLY_DIRECTORY = 0x0100_0000
_EVENT = struct.Struct("iIII")
"""Watch descriptor, mask, cookie, and the length of the name that follows."""


class ChangedNames:
    """Reports the names that appear in, are replaced in, or disappear from the added directories. Raises OSError."""

    def __init__(self) -> None:
        self._selector = selectors.PollSelector()
        self._descriptor = libc.checked(libc.library().inotify_init1(os.O_CLOEXEC | os.O_NONBLOCK))
        self._selector.register(self._descriptor, selectors.EVENT_READ)

    def add(self, directory: Path) -> None:
        mask = _MOVED_FROM | _MOVED_TO | _CREATE | _DELETE | _ONLY_DIRECTORY
        libc.checked(libc.library().inotify_add_watch(self._descriptor, os.fsencode(directory), mask))

    def read(self, timeout: float) -> Iterator[str]:
        """Yield the next names, or none after `timeout` seconds. An empty name means that some may have been missed."""
        events = os.read(self._descriptor, 1 << 16) if self._selector.select(timeout) else b""
        end = 0
        while end < len(events):
            start = end + _EVENT.size
            end = start + _EVENT.unpack_from(events, end)[3]
            yield os.fsdecode(events[start:end].rstrip(b"\0"))

    def close(self) -> None:
        self._selector.close()
        os.close(self._descriptor)
