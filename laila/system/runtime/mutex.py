"""Locks and waits for code that runs in a caller's thread, which Ctrl-C may interrupt at any instant."""

from __future__ import annotations

import operator
import os
import signal
import struct
import threading

from laila.system import libc
from laila.system.macos import IS_MACOS

_SIGACTION = struct.Struct("136x i 12x")
"""`struct sigaction` of glibc and musl on x86-64 and AArch64: only `sa_flags`."""
_SA_RESTART = 0x10000000


class Condition(threading.Condition):
    """A condition whose `with` runs no Python code, in which a signal could come between locking and the block."""

    __enter__ = property(operator.attrgetter("_lock.__enter__"))
    __exit__ = property(operator.attrgetter("_lock.__exit__"))


class Flag:
    """An `Event` that nobody waits for. It has no lock, which an interrupt could leave taken."""

    __slots__ = ("is_set",)

    def __init__(self) -> None:
        self.is_set = False

    def set(self) -> None:
        self.is_set = True


def interrupt_ends_waits() -> bool:
    """Whether this thread may wait in the kernel without a timeout, and the program still reacts to Ctrl-C.

    A library can install its handler with `SA_RESTART`, as importing polars 2.2.0 does. The kernel then resumes such a
    wait, so Python does not raise KeyboardInterrupt. A wait with a timeout is never resumed; see signal(7).
    """
    if threading.current_thread() is not threading.main_thread():
        return True
    if IS_MACOS or os.uname().machine not in ("x86_64", "aarch64"):
        return False
    import ctypes  # `signal` can set the flag, but not read it

    action = ctypes.create_string_buffer(_SIGACTION.size)
    if libc.library().sigaction(signal.SIGINT, None, action) != 0:
        return False
    (flags,) = _SIGACTION.unpack(action.raw)
    return not flags & _SA_RESTART
