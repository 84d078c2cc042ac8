"""A directory and its member, which is closed when its files fail, and opened again from what is on disk."""

from __future__ import annotations

import logging
import math
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import apsw

from laila.errors import LailaError, NotLeader, StorageError
from laila.replication import timeouts
from laila.replication.grants import ReplicaGrants
from laila.replication.member.exchange import Superseded
from laila.replication.member.host import Host, Reply
from laila.replication.member.member import Member, Reopen
from laila.replication.member.requests import Requests
from laila.replication.protocol import Deliver, Request
from laila.replication.raft.core import LogRolledBack
from laila.replication.storage.directory import Directory
from laila.replication.storage.table import as_os_error, is_damage
from laila.system.files.durable_files import storage_error
from laila.system.files.reserve import is_full
from laila.system.runtime.interrupts import raise_if_interrupt
from laila.trust.keyring import Role

log = logging.getLogger("laila.replication")

_ATTEMPTS = 3
"""How many times in a row opening a member is tried.

A damaged table is replaced with a copy of its rows, and that with an empty one.
"""


class _GuardedHost:
    """The host of one member. Its callbacks are dropped once that member is closed."""

    def __init__(self, host: Host, guard: Callable[[Callable[[], object]], object]) -> None:
        self._host = host
        self._guard = guard
        self.open = True

    def __getattr__(self, name: str) -> Any:
        value = getattr(self._host, name)
        setattr(self, name, value)
        return value

    def send(self, address: str, request: Request, done: Reply) -> None:
        self._host.send(address, request, partial(self._finish, done))

    def spawn(self, job: Callable[[], Any], done: Reply) -> None:
        self._host.spawn(job, partial(self._finish, done))

    def _finish(self, done: Reply, outcome: Any) -> None:
        if self.open:
            self._guard(partial(done, outcome))


class Replica:
    """Runs the member of a directory that the host has locked. Not thread-safe: all calls are in one thread at a time.

    Attributes:
        member: None while the directory is unusable.
        error: Why it is unusable.
    """

    def __init__(self, root: Path, host: Host) -> None:
        self.directory = Directory(root)
        self._host = host
        self.member: Member | None = None
        self.error: LailaError = StorageError(f"{root} is not open")
        self._requests: Requests | None = None
        self._guarded: _GuardedHost | None = None
        self._unanswered: dict[object, Reply] = {}
        self.failed_at = -math.inf

    def open(self) -> None:
        """Open the member, unless it is open. If that fails, `error` says why."""
        if self.member is None:
            self._guard(self._open)
        if self.member is None and is_full(self.error):  # the first attempt has given up the reserve
            self._guard(self._open)

    def handle(
        self, request: Request, reply: Reply, role: Role = Role.NODE, grants: ReplicaGrants | None = None
    ) -> None:
        """Answer a request now or later, exactly once. If its caller has `grants`, those have admitted it."""
        if self._requests is None:
            reply(NotLeader(str(self.error)))
            return
        token = object()
        self._unanswered[token] = reply
        self._guard(
            partial(self._handle, self._requests, request, partial(self._answer, token), role, grants)
        )

    def tick(self) -> None:
        if self.member is not None:
            self._guard(self.member.tick)

    def flush(self) -> bool:
        """Finish the work that requests, ticks and callbacks have left. Return whether there is more to do at once."""
        member = self.member
        return member is not None and (bool(self._guard(self._flush)) or self.member not in (member, None))

    @property
    def flush_at(self) -> float:
        """The monotonic time at which a node must call `flush` again, even if nothing has happened."""
        if self.member is None or self.member.leadership is None:
            return math.inf
        return self.member.leadership.hedge.deadline

    def commit(self) -> None:
        """Leave the files so that another process can open them."""
        if self.member is not None:
            self._guard(self.member.housekeeping.commit)

    def checkpoint(self) -> None:
        if self.member is not None:
            self._guard(self.member.checkpoint)

    def close(self, *, clean: bool) -> None:
        """Close the member. Raises StorageError if a `clean` close fails; the log has everything then."""
        member, self.member = self.member, None
        self._requests = None
        try:
            if member is not None and self._guarded is not None:
                self._guarded.open = False
                member.close(clean=clean)
        except Exception as error:  # whatever it is, the next `open` meets it again
            if clean:
                raise self._translated(error) from error
        finally:
            unanswered, self._unanswered = self._unanswered, {}
            for reply in unanswered.values():
                reply(NotLeader("the member was closed", executed="maybe"))

    def may_retry(self) -> bool:
        return self._host.now() - self.failed_at >= timeouts.RETRY

    def _open(self) -> None:
        storage = self.directory.open(self._host.place)
        self._guarded = _GuardedHost(self._host, self._guard)
        host: Any = self._guarded
        try:
            self.member = Member(self.directory, storage, host)
        except BaseException:
            storage.wal.close()
            storage.table.close()
            raise
        self._requests = Requests(self.member, host)

    def _flush(self) -> bool:
        assert self.member is not None
        assert self._requests is not None
        more = self.member.flush()
        self._requests.flush()
        return more

    def _handle(
        self, requests: Requests, request: Request, reply: Reply, role: Role, grants: ReplicaGrants | None
    ) -> None:
        try:
            requests.handle(request, reply, role, grants)
        except LailaError as error:
            if isinstance(error, StorageError) and type(request) is Deliver:
                raise
            reply(error)

    def _answer(self, token: object, answer: Any) -> None:
        if reply := self._unanswered.pop(token, None):
            reply(self._translated(answer) if isinstance(answer, Exception) else answer)

    def _guard(self, work: Callable[[], Any], attempts: int = _ATTEMPTS) -> Any:
        """Run work of the member. After an exception its memory may differ from its disk, so it is closed."""
        try:
            return work()
        except Exception as error:  # see the docstring
            self.close(clean=False)
            raise_if_interrupt(error)  # it says nothing about the disk
            try:
                expected = self._prepare_reopening(error)
            except OSError as failure:
                error = failure
                expected = False
            if expected and attempts:
                self._guard(self._open, attempts - 1)
            else:
                self._fail(error)
        except BaseException:
            self.close(clean=False)
            raise
        return None

    def _prepare_reopening(self, error: Exception) -> bool:
        """Return whether the member can be opened again at once."""
        if isinstance(error, LogRolledBack):
            self.directory.renew("it has lost entries that it had acknowledged", keep_data=True)
        elif isinstance(error, Superseded):
            self.directory.renew(
                "its store was recovered from another member", keep_data=False, epoch=error.epoch
            )
        elif is_damage(error):
            self.directory.note_damage(error)
        else:
            return isinstance(error, Reopen)
        return True

    def _fail(self, error: Exception) -> None:
        self.failed_at = self._host.now()
        before, self.error = self.error, self._translated(error)
        if is_full(self.error):
            self.directory.keep_reserve(False)
        if str(before) != str(self.error):
            unexpected = not isinstance(error, LailaError | OSError | apsw.Error)
            log.warning("a replica is unusable: %s", self.error, exc_info=unexpected and error)

    def _translated(self, error: Exception) -> LailaError:
        if isinstance(error, LailaError):
            return error
        return storage_error(f"use the replica {self.directory.root}", as_os_error(error))
