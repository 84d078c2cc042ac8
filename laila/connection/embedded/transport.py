"""How the programs that use an embedded store take turns at running its member.

A turn is that of replicas in directories (laila/replication/local.py). When it passes to another process, the member
must be opened again, which takes as long as ten writes. So:

- All connections of a process share one member, and each has an `EmbeddedTransport` to it.
- A process that wants a turn waits at a *gate*, which is a second lock. One that has had turns for `_SLICE` seconds
  must pass that gate too. So a busy worker neither starves an API, nor hands over after every request.
"""

from __future__ import annotations

import contextlib
import fcntl
import math
import os
import shutil
import threading
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from laila.errors import BadConfig, Closed, LailaError, MixedReplicas, StorageError
from laila.replication import timeouts
from laila.replication.local import LocalTransport
from laila.replication.member.host import Reply
from laila.replication.protocol import Changes, Request
from laila.replication.storage.directory import Directory
from laila.system.files.durable_files import closing, reported, try_flock
from laila.system.runtime.blocks import holding
from laila.system.runtime.clock import SYSTEM, Clock
from laila.system.runtime.forks import unlocked_in_child
from laila.system.runtime.interrupts import ignoring
from laila.system.runtime.jitter import jitter

_SLICE = 0.05
"""Seconds for which a process may take turn after turn while others wait."""
_GATE_POLL = 0.004
_CHANGE_POLL = 0.02
"""Seconds between two looks at whether anybody has written."""


class _Member(LocalTransport):
    """The member of one store in this process. `users` counts the transports to it."""

    def __init__(self, replica: Path, clock: Clock, timeout: float) -> None:
        self.clock = clock
        self.users = 0
        self._replica = replica
        self._slice_ends = -math.inf
        super().__init__([str(replica)], timeout, create=True)

    def wall(self) -> float:
        return self.clock.wall()

    @holding
    def turn(self, timeout: float) -> Iterator[None]:
        """Wait up to `timeout` seconds for the other threads, and as long for the other processes."""
        if self._depth and self._thread == threading.get_ident():
            yield
            return
        try:
            if not self._mutex.acquire(
                timeout=timeout
            ):  # within `try`, because an interrupt may follow at once
                raise self._occupied("thread", timeout)
            self._timeout = timeout
            with self.exclusive():
                yield
        finally:
            try:  # noqa: SIM105  an interrupt could come within `suppress`
                self._mutex.release()
            except RuntimeError:  # this thread has not got it
                pass

    def await_change(self, revision: int, is_closed: threading.Event) -> None:
        """Wait a while until the store may have changed after a revision, without taking a turn."""
        deadline = SYSTEM.now() + timeouts.LONG_POLL
        while not is_closed.wait(_CHANGE_POLL) and SYSTEM.now() < deadline:
            if self._last_change > revision or self._has_news(self._changes):
                return

    def copy_to(self, replica: Path) -> None:
        """Copy the member during a turn. Large values never change, so the copy gets links to them."""

        def copy(source: str, target: str) -> None:
            if Path(source).is_relative_to(self._replica / ".laila" / "values"):
                with ignoring(OSError):  # a file system without links
                    os.link(source, target)
                    return
            shutil.copyfile(source, target)

        # Closing a file of SQLite's would drop the locks of this process's open database.
        self._close_members(clean=False)
        with reported(f"copy the embedded store in {self._replica.parent}"):
            unneeded = shutil.ignore_patterns("quarantine", "incoming", "reserve", "table-shm")
            shutil.copytree(self._replica / ".laila", replica / ".laila", ignore=unneeded, copy_function=copy)

    def _begin_turn(self) -> None:
        if SYSTEM.now() < self._slice_ends and self._try_lock():
            super()._begin_turn()
            return
        with reported(f"use the embedded store in {self._replica.parent}"):
            self._lock_through_gate()
        super()._begin_turn()
        self._slice_ends = SYSTEM.now() + _SLICE

    def _lock_through_gate(self) -> None:
        deadline = SYSTEM.now() + self._timeout

        def wait_until(is_locked: Callable[[], bool], pause: float) -> None:
            while not is_locked():
                if SYSTEM.now() > deadline:
                    raise self._occupied("process", self._timeout)
                SYSTEM.sleep(jitter.uniform(pause / 2, pause))

        with closing(os.open(self._replica, os.O_RDONLY | os.O_DIRECTORY)) as gate:
            # The gate only makes it fair. A process that was paused while it waited there must stop nobody.
            patience = SYSTEM.now() + timeouts.RETRY
            wait_until(lambda: try_flock(gate, fcntl.LOCK_EX) or SYSTEM.now() > patience, _GATE_POLL)
            try:
                wait_until(self._try_lock, _GATE_POLL / 4)
            finally:
                fcntl.flock(gate, fcntl.LOCK_UN)  # a forked child may have the descriptor too

    def _occupied(self, other: str, timeout: float) -> StorageError:
        return StorageError(
            f"another {other} has been using the embedded store in {self._replica.parent} for {timeout:g} s; "
            "is it paused?",
            reason="EBUSY",
            executed="no",
        )

    def _elect(self) -> str:
        (replica,) = self._replicas.values()
        if replica.member is None:  # its own error says more than that there is no majority
            raise replica.error
        return super()._elect()

    def _require_own(self, directory: Directory) -> None:
        """Accept a copy of a store. Without other members, it cannot be mistaken for its original."""
        identity = directory.stored_identity()
        if identity is not None and identity.store and self.store not in ("", identity.store):
            raise MixedReplicas(f"{self._replica.parent} has another store now; connect again")


_members: dict[tuple[int, Path, str], _Member] = {}
"""By the process, the directory and the secret. That tells a store from a later one in its place."""
_sharing = unlocked_in_child(threading.RLock())


class EmbeddedTransport:
    """The `Transport` of one client to the member in the directory `replica`."""

    def __init__(self, replica: Path, secret: str, clock: Clock, timeout: float) -> None:
        self._key = os.getpid(), replica, secret
        self._timeout = timeout
        self._closed = threading.Event()
        with _sharing:
            if self._key not in _members:
                _members[self._key] = _Member(replica, clock, timeout)
            self._member = _members[self._key]
            self._member.users += 1
        self.listed = self._member.listed

    @property
    def store(self) -> str:
        return self._member.store

    @store.setter
    def store(self, store: str) -> None:
        self._member.store = store

    def to_leader(self, request: Request, deadline: float) -> Any:
        if isinstance(request, Changes) and request.wait:
            self._member.await_change(request.revision, self._closed)
            request = replace(request, wait=False)
        with self.exclusive():
            return self._member.to_leader(request, deadline)

    def to_member(self, address: str, request: Request, timeout: float) -> Any:
        if address not in self.listed:
            raise _only_one_member()
        with self.exclusive():
            return self._member.to_member(address, request, timeout)

    def copy_to(self, replica: Path) -> None:
        """Make an empty directory a copy of the member as it is now."""
        with self.exclusive():
            self._member.copy_to(replica)

    def send_ahead(self, request: Request) -> None:
        """Send nothing, because there is no round trip to save."""

    def poll_leader(self, request: Request, done: Reply) -> None:
        """Send nothing, because the member runs only during a call."""

    def listed_as(self, address: str) -> str:
        return self.listed[0]  # a copy of a store still has the address of its original

    def prepare(self, addresses: Sequence[str]) -> None:
        if list(addresses) != self.listed:
            raise _only_one_member()

    def problems(self) -> dict[str, str]:
        return self._member.problems()

    def exclusive(self) -> contextlib.AbstractContextManager[None]:
        if self._closed.is_set():
            raise Closed("this embedded store was closed; connect again")
        return self._member.turn(self._timeout)

    def close(self) -> None:
        with _sharing:
            if self._closed.is_set():
                return
            self._closed.set()
            self._member.users -= 1
            if self._member.users:
                return
            del _members[self._key]
        self._member.close()


def _only_one_member() -> LailaError:
    return BadConfig("an embedded store has one member; move its data to a cluster with `laila backup`")
