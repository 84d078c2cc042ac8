"""Forks that share nothing with the test's process. Even a driver's goodbye would end the test's transaction."""

from __future__ import annotations

import fcntl
import gc
import logging
import os
import signal
import stat
import sys
import threading
import warnings
from _socket import MSG_DONTWAIT, SHUT_WR, setdefaulttimeout, socket, socketpair
from contextlib import suppress
from importlib import import_module
from os import _exit, fork, listdir, waitpid  # bound now, because tests replace such functions
from threading import Thread
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Callable

_forking = threading.local()
_start_thread = Thread.start
_decoys: list[tuple[socket, Any]] = []
"""For each connection of the test, the far end of the socket that has replaced it, and the address of its server."""


def register_fork_handler() -> None:
    os.register_at_fork(after_in_child=_detach)


def detached_fork(*kept: int) -> int:
    """Like `os.fork`, but the child inherits only these descriptors."""
    _forking.kept = kept
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # of other threads; the lab gives up on a fork that hangs
            return fork()
    finally:
        del _forking.kept


def spawn(main: Callable[[], None], *kept: int) -> None:
    """Run a function in a detached fork that is not a child of this process."""
    if child := detached_fork(*kept):
        with suppress(ChildProcessError):
            waitpid(child, 0)
        return
    try:
        warnings.simplefilter("ignore")
        os.setsid()
        if not fork():
            _silence()
            Thread.start = _start_thread  # type: ignore[method-assign]
            # A new thread has none of the test's connections, contexts or event loops.
            thread = Thread(target=main)
            thread.start()
            thread.join()
    finally:
        _exit(0)


def used_connections() -> list[Any]:
    """Return the servers to which this process has tried to send something on one of the test's connections."""
    used = []
    for decoy, address in _decoys:
        with suppress(OSError):
            if decoy.recv(1, MSG_DONTWAIT):
                used.append(address)
    return used


def _silence() -> None:
    sys.dont_write_bytecode = True
    threading.settrace(None)  # coverage
    # A log is not a reason to leave a request out.
    handlers = import_module("logging.handlers")
    for owner in (logging.FileHandler, handlers.SysLogHandler, handlers.SocketHandler):
        owner.handle = lambda *_: True  # type: ignore[method-assign]
    for number in (signal.SIGALRM, signal.SIGTERM):
        signal.signal(number, signal.SIG_DFL)


def _detach() -> None:
    """Replace the descriptors that a detached fork has inherited.

    This runs before the fork handlers of the application, which may close connections or start threads.
    """
    if not hasattr(_forking, "kept"):
        return
    try:
        Thread.start = lambda _: None  # type: ignore[method-assign,assignment]  # such a thread would not be guarded
        gc.freeze()  # no finalizer may run for the test's garbage
        descriptors = [number for number in map(int, listdir("/dev/fd")) if _is_open(number)]  # noqa: PTH208
        for descriptor in descriptors:
            if descriptor not in _forking.kept:
                replacement = _replacement_for(descriptor)
                os.dup2(replacement, descriptor)
                os.close(replacement)
    except BaseException:
        _exit(1)


def _is_open(descriptor: int) -> bool:
    with suppress(OSError):
        return fcntl.fcntl(descriptor, fcntl.F_GETFD) >= 0
    return False


def _replacement_for(descriptor: int) -> int:
    mode = os.fstat(descriptor).st_mode
    with suppress(OSError):
        if stat.S_ISSOCK(mode) and (address := _peer_of(descriptor)):
            near, far = socketpair()
            far.shutdown(SHUT_WR)
            far.setblocking(False)
            _decoys.append((far, address))
            return near.detach()
        if fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_ACCMODE == os.O_RDONLY and stat.S_ISREG(mode):
            own = os.open(f"/proc/self/fd/{descriptor}", os.O_RDONLY)  # with a position of its own
            os.lseek(own, os.lseek(descriptor, 0, os.SEEK_CUR), os.SEEK_SET)
            return own
    return os.open(os.devnull, os.O_RDWR)


def _peer_of(descriptor: int) -> Any:
    setdefaulttimeout(None)  # a timeout would make the test's socket non-blocking
    borrowed = socket(fileno=descriptor)
    try:
        return borrowed.getpeername()
    finally:
        borrowed.detach()
