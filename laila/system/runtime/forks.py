"""Connections after a fork: a child must neither use nor close those of its parent.

A server that forks in C, such as uWSGI, runs none of Python's hooks. So the entrances of a connection also compare the
process id, and run laila's hooks late. A worker of `gunicorn -k gevent` patches `threading` after the hooks have run,
so its first call has the inherited objects make their locks once more.
"""

from __future__ import annotations

import contextlib
import importlib
import os
import threading
import time
import weakref
from collections.abc import Callable
from typing import Any, Protocol

from laila.errors import Closed
from laila.system.runtime.green_threads import threads_are_green

FORKED = (
    "this process was forked, and the memory and the links of laila stay with its parent; "
    "use laila.connect, which survives a fork, or create a laila.Policy() here and call laila.add_peer again"
)

_IMPORTED_LATE = frozenset({"laila", "botocore", "cryptography", "psycopg", "redis"})
"""A fork does not wait for the imports of other packages, which may run for as long as the program."""
_IMPORT_PATIENCE = 5.0
_IMPORT_POLL = 0.005

connected: weakref.WeakSet[Any] = weakref.WeakSet()
"""Objects with connections or locks. A forked child calls `leave_to_parent()` of each."""
inherited: list[object] = []
"""Connections of the parent process: kept, so that the garbage collector does not close them."""
_locks: weakref.WeakSet[Any] = weakref.WeakSet()
_hooks: list[Callable[[], object]] = []
_pid = os.getpid()
"""The process whose hooks have run."""
_noticing: dict[int, threading.RLock] = {}
_noticed: dict[int, bool] = {}
_unpatched: list[weakref.ref[Any]] = []
"""Until a child's first call: the objects that have made new locks there, while its threads were not green."""


def in_child(hook: Callable[[], object]) -> None:
    """Run a function in each forked child, before it uses laila."""
    _hooks.append(hook)


def notice_fork() -> None:
    """Run the hooks if this process is a child that has not run them yet."""
    global _pid
    pid = os.getpid()
    if pid == _pid:
        if _unpatched:
            _notice_patch()
        return
    with _noticing.setdefault(pid, threading.RLock()):  # a lock of the parent might be taken
        if pid == _pid or _noticed.get(pid):
            return
        _noticed[pid] = True  # a hook may come here again
        try:
            with contextlib.ExitStack() as calls:  # makes every call, even after one of them raised
                for hook in reversed(_hooks):
                    calls.callback(hook)
        finally:
            _pid = pid
            _noticed.clear()


def _notice_patch() -> None:
    owners = [reference() for reference in _unpatched]
    _unpatched.clear()
    if threads_are_green():
        _leave_to_parent([owner for owner in owners if owner in connected])  # some leave it for good


def unlocked_in_child[Lock](lock: Lock) -> Lock:
    """Return this `threading` lock, set up to be released in a forked child, where its holder does not exist."""
    _locks.add(lock)
    return lock


class _Resource(Protocol):
    def close(self) -> None: ...


class _Opener[Resource: _Resource](Protocol):
    def __call__(self, *, is_forked: bool) -> Resource: ...


class PerProcess[Resource: _Resource]:
    """A resource that each process opens for itself, when it first calls this object. Thread-safe."""

    def __init__(self, open: _Opener[Resource]) -> None:
        self._open = open
        self._locks: dict[int, threading.RLock] = {}
        self._creator = os.getpid()
        self._opened: tuple[int, Resource] | None = None
        self.closed = False

    def __call__(self) -> Resource:
        """Return the resource of this process. Raises Closed."""
        opened = self._opened
        if opened is not None and opened[0] == os.getpid():
            return opened[1]
        notice_fork()
        with self._lock():
            if self._opened is None or self._opened[0] != os.getpid():
                if self.closed:
                    raise Closed("this connection was closed; connect again")
                if self._opened is not None:
                    inherited.append(self._opened)
                self._opened = os.getpid(), self._open(is_forked=os.getpid() != self._creator)
            return self._opened[1]

    def _lock(self) -> threading.RLock:
        """Return this process's lock. It is made only now, since a server may patch `threading` after it has forked."""
        return self._locks.setdefault(os.getpid(), threading.RLock())

    @property
    def opened(self) -> Resource | None:
        """The resource, if this process has opened one."""
        opened = self._opened
        return opened[1] if opened is not None and opened[0] == os.getpid() else None

    def rest(self) -> None:
        """Close the resource of this process. The next call opens another one."""
        with self._lock():
            resource = self.opened
            if resource is not None:
                self._opened = None
        if resource is not None:
            resource.close()

    def close(self) -> None:
        with self._lock():
            self.closed = True
        if (resource := self.opened) is not None:
            resource.close()


def _after_fork() -> None:
    for lock in () if threads_are_green() else list(_locks):  # greenlets go on in the child
        lock._at_fork_reinit()  # as `logging` and `concurrent.futures` do with theirs
    owners = list(connected)
    _unpatched[:] = () if threads_are_green() else map(weakref.ref, owners)
    _leave_to_parent(owners)


def _leave_to_parent(owners: list[Any]) -> None:
    with contextlib.ExitStack() as calls:  # makes every call, even after one of them raised
        for owner in owners:
            calls.callback(owner.leave_to_parent)


def finish_imports() -> None:
    """Before a fork, wait for the late imports of other threads. In the child their locks would stay taken for ever.

    The wait is limited, since another library's hook may have taken a lock that such an import needs.
    """
    deadline = time.monotonic() + _IMPORT_PATIENCE
    while _is_another_thread_importing() and time.monotonic() < deadline:
        time.sleep(_IMPORT_POLL)


def _is_another_thread_importing() -> bool:
    # Unlike `sys.modules`, this table also has the modules that are still being looked for.
    for name, reference in importlib._bootstrap._module_locks.copy().items():  # type: ignore[attr-defined]
        owner = getattr(reference(), "owner", None)
        if name.partition(".")[0] in _IMPORTED_LATE and owner not in (None, threading.get_ident()):
            return True
    return False


in_child(_after_fork)
os.register_at_fork(after_in_child=notice_fork)
