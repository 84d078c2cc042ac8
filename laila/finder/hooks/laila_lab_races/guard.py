"""Keeps a copy from everything but its shadow, and notes what it has tried, even if it swallows the error.

An audit hook sees what Python code does. On Linux, `kernel` also stops C libraries. This protects from accidents; it is
not a sandbox for hostile code.
"""

from __future__ import annotations

import errno
import os
import re
import socket
import sys
import tempfile
from contextlib import contextmanager
from contextvars import ContextVar
from pathlib import Path
from typing import TYPE_CHECKING, Any, NoReturn

from . import kernel, processes, sources, tracing

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

_PROGRAMS = frozenset({
    "subprocess.Popen", "os.system", "os.exec", "os.posix_spawn", "os.spawn", "os.fork", "os.forkpty",
})  # fmt: skip
_FILE_CHANGES = {
    "os.chmod": ((0, 2),),
    "os.chown": ((0, 3),),
    "os.link": ((0, 2), (1, 3)),
    "os.mkdir": ((0, 2),),
    "os.remove": ((0, 1),),
    "os.removexattr": ((0, None),),
    "os.rename": ((0, 2), (1, 3)),
    "os.rmdir": ((0, 1),),
    "os.setxattr": ((0, None),),
    "os.symlink": ((1, 2),),
    "os.truncate": ((0, None),),
    "os.utime": ((0, 3),),
}
"""For each audit event, the positions of each path and of its `dir_fd` (Python's "Audit events table")."""
_METADATA_CHANGES = "os.chmod", "os.chown", "os.removexattr", "os.setxattr", "os.utime"
"""The audit events that can change a file which is open only for reading."""
_LOCAL_HOST = re.compile(r"localhost|[\d.]*|.*:.*")
_MOCK = "mock that client, or use fakeredis in place of redis"
_FAKE_CONNECTION = '"CONNECTION_POOL_KWARGS": {"connection_class": fakeredis.FakeConnection}'
_obstacles: dict[str, None] = {}
_is_permitted = ContextVar("laila_lab_is_permitted", default=False)
_gate: kernel.Gate


def note(reason: str) -> None:
    _obstacles[reason] = None


def refuse(reason: str) -> NoReturn:
    note(reason)
    raise PermissionError(errno.EACCES, f"laila lab has stopped a copy of a request, because {reason}")


def obstacles() -> list[str]:
    for address in (*processes.used_connections(), *_gate.take_refused()):
        if not str(address).endswith("/nscd/socket"):  # the C library goes on without that cache
            note(_connects_to(address))
    return list(_obstacles)


@contextmanager
def permitting() -> Iterator[None]:
    token = _is_permitted.set(True)
    try:
        with _gate.open_for_this_thread():
            yield
    finally:
        _is_permitted.reset(token)


def install(directory: str, server: str) -> list[str]:
    """Confine this thread and all later ones to a directory. Return what the kernel cannot guard here."""
    global _gate

    def resolve(original: Callable[..., Any], host: Any, port: Any, *args: Any, **kwargs: Any) -> Any:
        name = os.fsdecode(host or "")
        if not (_is_permitted.get() or _LOCAL_HOST.fullmatch(name) or name == server.rpartition(":")[0]):
            refuse(_connects_to((name, port)))
        with permitting():
            return original(host, port, *args, **kwargs)

    tempfile.tempdir = directory
    os.environ["TMPDIR"] = directory
    tracing.wrap(socket, "getaddrinfo", resolve)
    _gate, gaps = kernel.confine(directory)
    sys.addaudithook(_Auditor(directory))
    return gaps


def _connects_to(address: Any) -> str:
    shown = (
        ":".join(map(str, filter(None, address[:2]))) if isinstance(address, tuple) else os.fsdecode(address)
    )
    return f"it connects to {shown} (in the tests, {_remedy_for_caller()})"


def _remedy_for_caller() -> str:
    """Say how the tests can do without the connection that this thread is opening."""
    frames = [frame for frame, _ in sources.current_frames()]
    packages = {str(frame.f_globals.get("__name__")).partition(".")[0] for frame in frames}
    if "redis" in packages and "django_redis" in sys.modules:
        return f"{_MOCK}; for django-redis, add {_FAKE_CONNECTION} to the OPTIONS in CACHES"
    django = sys.modules.get("django.core.cache")
    if django and any(issubclass(type(frame.f_locals.get("self")), django.BaseCache) for frame in frames):
        return 'set the BACKEND in CACHES to "django.core.cache.backends.locmem.LocMemCache"'
    return _MOCK


class _Auditor:
    def __init__(self, directory: str) -> None:
        self._directory = os.path.realpath(directory) + os.sep

    def __call__(self, event: str, arguments: tuple[Any, ...]) -> None:
        if event == "open":
            if arguments[2] & kernel.WRITING:
                self._check_file(arguments[0])
        elif event in _METADATA_CHANGES and isinstance(arguments[0], int):
            self._check_file(os.path.realpath(f"/dev/fd/{arguments[0]}"))
        elif event in _FILE_CHANGES:
            if not (event == "os.mkdir" and Path(os.fsdecode(arguments[0])).is_dir()):
                for path, directory in _FILE_CHANGES[event]:
                    self._check_file(arguments[path], None if directory is None else arguments[directory])
        elif event in ("socket.connect", "socket.sendto", "socket.sendmsg"):
            if arguments[1] is not None and not _is_permitted.get():
                refuse(_connects_to(arguments[1]))
        elif event == "sqlite3.connect":
            if arguments[0] != ":memory:":
                self._check_file(arguments[0])
        elif event in _PROGRAMS:
            refuse(f"it starts another process with {event}")
        elif event in ("os.kill", "os.killpg") and arguments[1]:
            refuse(f"it sends a signal with {event}")

    def _check_file(self, path: Any, directory: int | None = None) -> None:
        if isinstance(path, int):
            return  # it was checked when it was opened
        parent = "" if directory in (None, -1) else f"/dev/fd/{directory}"
        real = os.path.realpath(Path(parent, os.fsdecode(path)))
        if real != os.devnull and not (real + os.sep).startswith(self._directory):
            refuse(f"it changes the file {os.fsdecode(path)}")
