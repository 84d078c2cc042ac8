"""A pytest plugin that fails a module which leaves a socket, a file, a thread or a process behind.

It lists these before a module's first test, and again when the module's fixtures have ended and the garbage has been
collected. Whatever is new and does not end within `GRACE` is an error in the teardown of the module's last test:

    tests/pools/test_pools.py has leaked:
      <socket.socket fd=14, family=2, type=1, proto=0, laddr=('127.0.0.1', 41286)>
        created during tests/pools/test_pools.py::test_reconnects
          laila/net/transport/dialer.py:88 in connect

A leaked object is then kept until the process ends. Otherwise its ResourceWarning would fail whichever test runs when
the object is collected. Nor is a later module blamed for the sockets of a leaked thread, which may connect again and
again, or for the children of a leaked process.

What several modules share belongs to a session fixture, or is created by a function with `@for_the_session`.
"""

from __future__ import annotations

import contextlib
import gc
import io
import os
import socket
import subprocess
import sys
import sysconfig
import threading
import time
import uuid
import warnings
from collections.abc import Generator, Iterator
from dataclasses import dataclass
from pathlib import Path
from types import FrameType
from typing import Any, NamedTuple

import psutil
import pytest

from laila.testing.plugin import _LABS
from tests.support import ports

GRACE = 30.0
"""Seconds for which a resource may outlive its module. Some threads end by themselves when they are idle."""
OWNER = "PYTEST_PROCESS_OWNER"
"""The environment variable by which the processes of this one are recognized after their parent has ended."""
_TIMERS = "laila-timers"
"""The one thread that runs all timers of the process, and so belongs to no module."""
_INNERMOST = 3
_LIBRARIES = (sysconfig.get_path("stdlib"), sysconfig.get_path("purelib"), "<")
_FILES = (socket.socket, io.FileIO, io.BufferedReader, io.BufferedWriter, io.BufferedRandom, io.TextIOWrapper)
_POPEN = subprocess.Popen
"""The class itself, which tests/support/forked.py replaces later."""
_INTEGRATION = Path(__file__).parents[1] / "integration"

_owner = uuid.uuid4().hex
_shared: set[Resource] = set()
"""The resources of the session. What its processes start later, such as a database's backends, belongs to it too."""
_origins: dict[int, Origin] = {}
"""By the id of a socket, because weak references are cleared before the collector warns."""
_kept: list[object] = []
_leaked_threads: set[threading.Thread] = set()


class Descriptor(NamedTuple):
    """An open file or socket. The system reuses numbers, so the inode is part of its identity."""

    number: int
    device: int
    inode: int


Resource = Descriptor | threading.Thread | psutil.Process


class Frame(NamedTuple):
    file: str
    line: int
    function: str


class Origin(NamedTuple):
    test: str
    thread_id: int
    frames: list[Frame]


@dataclass
class _Module:
    path: Path
    before: set[Resource]


_MODULE = pytest.StashKey[_Module]()


def _descriptors() -> set[Descriptor]:
    found = set()
    numbers = set(map(int, os.listdir("/dev/fd")))  # noqa: PTH208  only the names are needed
    for number in numbers - {reservation.fileno() for reservation in ports.reservations}:
        with contextlib.suppress(OSError):  # the listing's own descriptor is closed by now
            status = os.fstat(number)
            found.add(Descriptor(number, status.st_dev, status.st_ino))
    return found


def processes_of(root: psutil.Process, owner: str) -> set[psutil.Process]:
    """The descendants of `root`, and the orphans whose environment has `owner` as the value of `OWNER`."""
    found = set(root.children(recursive=True))
    for process in psutil.process_iter():
        with contextlib.suppress(psutil.Error):
            if process not in found and process != root and process.environ().get(OWNER) == owner:
                found |= {process, *process.children(recursive=True)}
    return found


def _threads() -> set[threading.Thread]:
    # Python lists the thread of a native library for ever, once that has called `current_thread`.
    started = (thread for thread in threading.enumerate() if not isinstance(thread, threading._DummyThread))
    return {thread for thread in started if thread.name != _TIMERS}


def _resources() -> set[Resource]:
    return {*_descriptors(), *_threads(), *processes_of(psutil.Process(), _owner)}


@contextlib.contextmanager
def sharing() -> Iterator[None]:
    """What the block leaves behind belongs to the session."""
    before = _resources()
    try:
        yield
    finally:
        _shared.update(_resources() - before)


def _leftovers(before: set[Resource]) -> set[Resource]:
    found = _resources() - before - _shared
    if any(isinstance(resource, psutil.Process) for resource in found):
        for server in _shared:
            if isinstance(server, psutil.Process):
                with contextlib.suppress(psutil.NoSuchProcess):
                    found -= set(server.children(recursive=True))
    if found and _leaked_threads:
        excused = {holder.fileno() for holder in gc.get_objects() if _is_of_leaked_thread(holder)}
        found -= {descriptor for descriptor in _descriptors() if descriptor.number in excused}
    return found


def _is_of_leaked_thread(source: object) -> bool:
    if not issubclass(type(source), socket.socket) or (origin := _origins.get(id(source))) is None:
        return False
    return any(thread.native_id == origin.thread_id for thread in _leaked_threads)


def _frames(frame: FrameType | None) -> list[Frame]:
    frames = []
    while frame is not None:
        frames.append(Frame(frame.f_code.co_filename, frame.f_lineno, frame.f_code.co_name))
        frame = frame.f_back
    return frames


def _record_origin(event: str, arguments: tuple[object, ...]) -> None:
    if event != "socket.__new__":
        return
    frames = _frames(sys._getframe(1))
    test = os.environ.get("PYTEST_CURRENT_TEST", "no test")
    _origins[id(arguments[0])] = Origin(test, threading.get_native_id(), frames)


def _origin_of(source: object) -> list[str]:
    if not isinstance(source, socket.socket) or (origin := _origins.get(id(source))) is None:
        return []
    return [f"  created during {origin.test}", *_callers(origin.frames)]


def _callers(frames: list[Frame]) -> list[str]:
    """Describe the innermost frames, and the others unless they are in the standard library or an installed package."""
    return [
        f"    {file}:{line} in {function}"
        for index, (file, line, function) in enumerate(frames)
        if index < _INNERMOST or not file.startswith(_LIBRARIES)
    ]


def _keep_holders(leaked: set[Resource]) -> dict[int, object]:
    """Keep the objects that would warn about these resources later. Return those with a descriptor, by its number."""
    numbers = {resource.number for resource in leaked if isinstance(resource, Descriptor)}
    pids = {resource.pid for resource in leaked if isinstance(resource, psutil.Process)}
    holders: dict[int, object] = {}
    for candidate in gc.get_objects():
        # Not `isinstance`, which would make lazy proxies load their targets.
        if issubclass(type(candidate), _POPEN):
            if getattr(candidate, "pid", None) in pids:
                _kept.append(candidate)
        elif issubclass(type(candidate), _FILES):
            with contextlib.suppress(OSError, ValueError):  # it is closed, or has no descriptor
                if candidate.fileno() in numbers:
                    holders[candidate.fileno()] = candidate
                    _kept.append(candidate)
    return holders


def _describe(resource: Resource, holders: dict[int, object]) -> list[str]:
    if isinstance(resource, threading.Thread):
        frame = sys._current_frames().get(resource.ident or 0)
        return [f"the thread {resource.name!r}", *_callers(_frames(frame))]
    if isinstance(resource, psutil.Process):
        try:
            return [f"the process {resource.pid} ({resource.status()}): {' '.join(resource.cmdline())[:300]}"]
        except psutil.Error:
            return [f"the process {resource.pid}, which has ended but was not waited for"]
    if (holder := holders.get(resource.number)) is not None:
        return [repr(holder), *_origin_of(holder)]
    return [f"the descriptor {resource.number}: {os.path.realpath(f'/dev/fd/{resource.number}')}"]


def _lasting(before: set[Resource]) -> set[Resource]:
    """Return what is new since `before`, and does not end within `GRACE`."""
    deadline = time.monotonic() + GRACE
    pause = 0.01
    while True:
        leaked = _leftovers(before)
        gc.collect()  # after the look, because a thread that has just ended may have left garbage
        if not leaked or time.monotonic() > deadline:
            return leaked
        time.sleep(pause)
        pause = min(pause * 2, 0.5)


def _module_of(item: pytest.Item) -> Path:
    """The integration tests count as one module: they run in the order of their deployments, whose nodes they share."""
    return _INTEGRATION if item.path.parent == _INTEGRATION else item.path


def pytest_sessionstart(session: pytest.Session) -> None:
    os.environ[OWNER] = _owner
    sys.addaudithook(_record_origin)
    report = sys.unraisablehook

    def with_origin(unraisable: Any) -> None:
        """Explain a socket that is collected in the middle of its module, which pytest itself reports."""
        if lines := _origin_of(unraisable.object):
            unraisable.exc_value.add_note("\n".join(lines))
        report(unraisable)

    sys.unraisablehook = with_origin
    session.config.add_cleanup(lambda: setattr(sys, "unraisablehook", report))


@pytest.hookimpl(wrapper=True)
def pytest_fixture_setup(fixturedef: pytest.FixtureDef[Any]) -> Generator[None, object, object]:
    with sharing() if fixturedef.scope == "session" else contextlib.nullcontext():
        return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    if _MODULE not in item.config.stash:
        item.config.stash[_MODULE] = _Module(_module_of(item), _resources())
    return (yield)


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_teardown(item: pytest.Item, nextitem: pytest.Item | None) -> Generator[None]:
    try:
        yield
    finally:
        if nextitem is None or _module_of(nextitem) != _module_of(item):
            _end_module(item)


def _end_module(last: pytest.Item) -> None:
    config = last.config
    module = config.stash[_MODULE]
    del config.stash[_MODULE]
    with warnings.catch_warnings(record=True) as dropped:
        warnings.simplefilter("always", ResourceWarning)
        last.funcargs.clear()  # pytest would keep the values of its fixtures until the next module begins
        if (labs := config.stash.get(_LABS, None)) is not None:
            labs.close()  # laila's plugin would hand the nodes on to the next module
        leaked = _lasting(module.before)
    lines = []
    for warning in dropped:
        if not _is_of_leaked_thread(warning.source):
            lines += [str(warning.message), *_origin_of(warning.source)]
    if leaked:
        _leaked_threads.update(thread for thread in leaked if isinstance(thread, threading.Thread))
        _shared.update(process for process in leaked if isinstance(process, psutil.Process))
        holders = _keep_holders(leaked)
        for resource in sorted(leaked, key=lambda resource: type(resource).__name__):
            lines += _describe(resource, holders)
    if lines:
        name = os.path.relpath(module.path, config.rootpath)
        pytest.fail("\n  ".join([f"{name} has leaked:", *lines]), pytrace=False)
