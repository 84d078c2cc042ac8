"""Reaches a store whose members are directories, by running them in the calling thread.

A process takes a *turn*: it locks the directories, delivers the members' messages until its request is answered, and
unlocks them. The lock files say who had the last turn. If that was another process, the members are opened again, and
one is elected at once.

This needs no port and no background thread. The price is that a file system which hangs blocks the call beyond its
timeout.
"""

from __future__ import annotations

import contextlib
import math
import os
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from laila.errors import (
    BadConfig,
    Busy,
    Closed,
    LailaError,
    MixedReplicas,
    NotFound,
    NotLeader,
    QuorumLost,
    StorageError,
    UnsafeVolume,
    UpgradeRequired,
)
from laila.replication import timeouts
from laila.replication.addresses import is_node, replicas_command
from laila.replication.member.host import Reply, outcome_of
from laila.replication.member.member import Member
from laila.replication.member.replica import Replica
from laila.replication.protocol import Changes, Deliver, Request, store_id, validated
from laila.replication.raft.leader import ELECTION_TICKS
from laila.replication.storage import former_members
from laila.replication.storage.directory import Directory
from laila.system.files import mounts
from laila.system.files.durable_files import reported
from laila.system.runtime.blocks import holding
from laila.system.runtime.interrupts import ignoring, is_interrupt, raise_if_interrupt
from laila.system.runtime.jitter import jitter

_TOKEN = 8
"""A lock file has two tokens of this size: the owner of the last turn, and one that changes with the rows."""
_transports: weakref.WeakSet[LocalTransport] = weakref.WeakSet()
_forking: list[LocalTransport] = []


class _Host:
    """The `Host` of one directory. Messages and jobs wait in the transport's queue."""

    node = ""
    advertised = ""

    def __init__(self, transport: LocalTransport, root: str) -> None:
        self._transport = transport
        self.place = os.path.realpath(root)
        self.now = time.monotonic
        self.wall = transport.wall
        self.randint = jitter.randint

    def send(self, address: str, request: Request, done: Reply) -> None:
        queue = self._transport.queue
        queue.append(
            partial(
                self._transport.deliver, address, request, lambda answer: queue.append(partial(done, answer))
            )
        )

    def spawn(self, job: Callable[[], Any], done: Reply) -> None:
        self._transport.queue.append(lambda: done(outcome_of(job)))

    def problem(self, address: str) -> str:
        return self._transport.problems().get(address, "")

    def redial(self, address: str) -> None:
        """Do nothing, because a path needs no resolving."""

    def survey(self) -> tuple[str, Sequence[str]]:
        return "", ()


class LocalTransport:
    """The `Transport` to directories. With `create`, missing ones are created unless any of them has a store."""

    def __init__(self, listed: list[str], timeout: float, *, create: bool) -> None:
        self.listed = listed
        self.store = ""
        self._timeout = timeout
        self.queue: deque[Callable[[], object]] = deque()
        self._mutex = threading.RLock()
        self._depth = 0
        self._thread = 0
        """The thread that has the turn, while `_depth` is positive."""
        self._replicas: dict[str, Replica] = {}
        self._open: set[str] = set()
        self._owner = os.urandom(_TOKEN)
        self._changes = b""
        self._left: dict[str, object] | None = None
        """The `_stamps` at the end of this process's last turn."""
        self._ticked_at = 0.0
        self._last_change = 0
        self._closed = False
        self._checkpoint_due = math.inf
        self._find_store(create)
        for address in listed:
            self._add(address)
        _transports.add(self)

    def wall(self) -> float:
        """Return the Unix time by which the members expire rows."""
        return time.time()

    def to_leader(self, request: Request, deadline: float) -> Any:
        if isinstance(request, Changes) and request.wait:
            self._await_change(request.revision)
            request = replace(request, wait=False)
        with self.exclusive():
            address = self._leader() or self._elect()
            self.store = self._replicas[address].directory.identity.store
            try:
                return self.to_member(address, replace(request, store=self.store), self._timeout)
            except Busy as error:  # no thread removes the files that hold the space
                time.sleep(timeouts.TICK / 2)
                self._checkpoint()
                raise NotLeader(str(error)) from error

    def send_ahead(self, request: Request) -> None:
        """Send nothing, because there is no round trip to save."""

    def poll_leader(self, request: Request, done: Reply) -> None:
        """Send nothing, because the members run only during a call."""

    def to_member(self, address: str, request: Request, timeout: float) -> Any:
        answers: list[Any] = []
        with self.exclusive():
            if address not in self._replicas and self._depth == 1:
                self._add(address)
                self._begin_turn()
            self.deliver(address, validated(request), answers.append)
            for _ in range(2 * ELECTION_TICKS):
                self._pump()
                if answers:
                    break
                self._tick()
        if not answers:
            raise NotLeader("no majority of the directories can be written", executed="maybe")
        if isinstance(answers[0], Exception):
            raise answers[0]
        return answers[0]

    def listed_as(self, address: str) -> str:
        return address

    def prepare(self, addresses: Sequence[str]) -> None:
        with self.exclusive():
            members = {
                listed.address for _, member in self._members() for listed in member.raft.log.membership
            }
        for address in set(addresses) - members:
            with reported(f"use {address} as a replica"):
                self._require_own(directory := Directory(Path(address)))
                directory.create()

    def problems(self) -> dict[str, str]:
        replicas = dict(self._replicas)
        problems = {
            address: str(replica.error) for address, replica in replicas.items() if replica.member is None
        }
        blank = (
            address
            for address, replica in replicas.items()
            if replica.member and not replica.member.raft.log.last
        )
        return problems | dict.fromkeys(blank, "it has no data")

    @holding
    def exclusive(self) -> Iterator[None]:
        with self._mutex:
            if self._closed:
                raise Closed("this store was closed; open it again")
            depth = self._depth
            try:
                self._thread = threading.get_ident()
                self._depth = depth + 1
                if not depth:
                    self._begin_turn()
                yield
            except BaseException as error:
                self._close_if_interrupted(error)
                raise
            finally:
                try:
                    if not depth:
                        self._end_turn()
                except BaseException as error:
                    self._close_if_interrupted(error)
                    self._unlock()
                    raise
                finally:
                    self._depth = depth

    def _close_if_interrupted(self, error: BaseException) -> None:
        """Close the members after the exception of a signal handler, which may have lost messages and callbacks."""
        if is_interrupt(error):
            self._close_members(clean=False)

    def close(self) -> None:
        with self._mutex:
            if self._closed:
                return
            self._closed = True
            try:
                clean = bool(self._open) and self._try_lock() and self._is_last_owner()
                if clean and self._leader():
                    self._checkpoint()
                self._close_members(clean=clean)
            finally:
                self._unlock()

    def deliver(self, address: str, request: Request, reply: Reply) -> None:
        """Pass a request to a member. A directory that has moved gets the messages for its id."""
        replica = self._replicas.get(address)
        if isinstance(request, Deliver):
            moved = (
                candidate
                for candidate in self._replicas.values()
                if candidate.member and candidate.member.raft.id == request.to
            )
            replica = next(moved, replica)
        if replica is None:
            reply(StorageError(f"{address} is not open"))
        else:
            replica.handle(request, reply)

    # -- turns --

    def _begin_turn(self) -> None:
        deadline = time.monotonic() + self._timeout
        while not self._try_lock():
            self._unlock()
            if time.monotonic() > deadline:
                raise QuorumLost(
                    f"another process has been using the replicas for {self._timeout:g} s; is it paused?"
                )
            time.sleep(jitter.uniform(0, timeouts.TICK / 25))
        locked = self._locked()
        failed = any(replica.member is None and replica.may_retry() for replica in locked.values())
        if failed or not self._is_last_owner():
            self._reopen(locked)
            members = [member for _, member in self._members()]
            known = max(members, key=lambda member: member.raft.log.membership_index, default=None)
            ids = {member.raft.id for member in members}
            for id, address, _ in () if known is None else known.raft.log.membership:
                if id not in ids and address not in self._replicas:
                    self._add(address)
                    self._begin_turn()
            self._ticked_at = -math.inf  # the followers learn what is committed
        if time.monotonic() - self._ticked_at >= timeouts.TICK:
            self._tick()
            self._pump()

    def _end_turn(self) -> None:
        try:
            if self._locked().keys() != self._open:  # the turn has not begun, or was interrupted
                return
            for _ in range(2 * ELECTION_TICKS):
                if self._is_settled():
                    break
                self._tick()
                self._pump()
            if time.monotonic() > self._checkpoint_due:
                self._checkpoint()
            last_change = max((member.machine.last_change for _, member in self._members()), default=0)
            for replica in self._locked().values():
                replica.commit()
            if last_change > self._last_change:
                self._changes = os.urandom(_TOKEN)
                self._last_change = last_change
                for replica in self._locked().values():
                    with ignoring(OSError):
                        os.pwrite(replica.directory.lock_file, self._changes, _TOKEN)
            self._left = self._stamps()
        finally:
            self._unlock()

    def _try_lock(self) -> bool:
        """Lock every usable directory. Return False if another process has one."""
        for address, replica in sorted(self._replicas.items()):
            try:
                with reported(f"use {address} as a replica"):
                    if replica.directory.lock_file < 0 and not replica.directory.lock():
                        return False
            except LailaError as error:
                raise_if_interrupt(error)
                replica.error = error
        return True

    def _unlock(self) -> None:
        for replica in self._replicas.values():
            replica.directory.unlock()

    def _locked(self) -> dict[str, Replica]:
        return {
            address: replica
            for address, replica in self._replicas.items()
            if replica.directory.lock_file >= 0
        }

    def _is_last_owner(self) -> bool:
        return self._locked().keys() == self._open and self._stamps() == self._left

    def _stamps(self) -> dict[str, object]:
        """Return what changes when another process has a turn, or a copy takes the place of a directory."""
        stamps: dict[str, object] = {}
        for address, replica in self._locked().items():
            with ignoring(OSError):
                stamps[address] = os.pread(replica.directory.lock_file, 2 * _TOKEN, 0)
                stamps[address] = stamps[address], Path(address, ".laila", "table").stat().st_ino
        return stamps

    def _reopen(self, locked: dict[str, Replica]) -> None:
        self._close_members(clean=False)
        self._open = set(locked)
        # While processes take turns, no member stays open until its own checkpoint is due.
        self._checkpoint_due = min(self._checkpoint_due, time.monotonic() + timeouts.CHECKPOINT)
        for address, replica in locked.items():
            try:
                with reported(f"use {address} as a replica"):
                    self._require_own(replica.directory)
                    os.pwrite(replica.directory.lock_file, self._owner, 0)
                    self._changes = os.pread(replica.directory.lock_file, _TOKEN, _TOKEN)
                replica.open()
            except LailaError as error:
                raise_if_interrupt(error)
                replica.failed_at = time.monotonic()
                replica.error = error
        self._pump()
        self._last_change = max((member.machine.last_change for _, member in self._members()), default=0)
        logs = {member.raft.id: member.raft.log.last for _, member in self._members()}
        if self.store == store_id(logs) and not any(logs.values()):  # its creation was interrupted
            self.store = ""
        with contextlib.suppress(QuorumLost):
            self._elect()

    def _close_members(self, *, clean: bool) -> None:
        for replica in self._replicas.values():
            with contextlib.suppress(LailaError):  # the log has everything
                replica.close(clean=clean)
        self._open = set()
        self.queue.clear()

    # -- running the members --

    def _pump(self) -> None:
        while True:
            while self.queue:
                self.queue.popleft()()
            busy = [replica.flush() for replica in list(self._replicas.values())]
            if not self.queue and not any(busy):
                return

    def _tick(self) -> None:
        self._ticked_at = time.monotonic()
        for replica in self._replicas.values():
            replica.tick()

    def _checkpoint(self) -> None:
        """Empty the logs, and run the jobs that make the published files durable and remove unused values."""
        self._checkpoint_due = math.inf
        self._tick()  # the followers learn how far they can empty their logs
        self._pump()
        for replica in self._replicas.values():
            replica.checkpoint()
        self._pump()

    def _members(self) -> list[tuple[str, Member]]:
        return [(address, replica.member) for address, replica in self._replicas.items() if replica.member]

    def _leader(self) -> str:
        leaders = [(member.raft.term, address) for address, member in self._members() if member.raft.leader]
        return max(leaders)[1] if leaders else ""

    def _elect(self) -> str:
        members = [member for _, member in self._members()]
        for member in members:
            member.raft.leader_lost()
        for member in (
            sorted(
                members, key=lambda member: (member.raft.log.last_term, member.raft.log.last), reverse=True
            )
            * 2
        ):
            if not self._leader():
                member.raft.campaign()
                self._pump()
        if not (address := self._leader()):
            for replica in self._replicas.values():
                if isinstance(replica.error, UnsafeVolume):  # its data is intact, so it needs no recovery
                    raise replica.error
                if not members and replica.error is not None and _is_too_new(replica.error):
                    raise replica.error
            problems = self.problems()
            details = "; ".join(f"{where}: {problem}" for where, problem in problems.items())
            raise QuorumLost(
                f"no majority of the replicas is usable ({details}); put their disks back, or else run "
                f"{replicas_command(self.listed, 'recover')}",
                reasons=problems,
            )
        leader = self._replicas[address].member
        assert leader is not None
        self._record_moves(leader)
        return address

    def _record_moves(self, leader: Member) -> None:
        log = leader.raft.log
        places = {member.raft.id: address for address, member in self._members()}
        moved = [
            member._replace(address=places[member.id])
            if member.id in places and not Path(member.address).exists()
            else member
            for member in log.membership
        ]
        if tuple(moved) != log.membership and leader.leadership and leader.leadership.leader.may_reconfigure:
            leader.leadership.leader.reconfigure(tuple(moved))
            self._pump()

    def _is_settled(self) -> bool:
        """Whether every usable directory is a voter that has applied the whole log."""
        address = self._leader()
        leader = self._replicas[address].member if address else None
        if leader is None:
            return True
        log = leader.raft.log
        open_members = {member.raft.id: member for _, member in self._members()}
        return not leader.exchange.strangers and all(
            member.voter and open_members[member.id].machine.table.header.applied.position == log.last
            for member in log.membership
            if member.id in open_members
        )

    def _await_change(self, revision: int) -> None:
        """Wait a little for a change without taking a turn, which would make other processes open everything again."""
        known = self._changes
        deadline = time.monotonic() + timeouts.LONG_POLL
        while self._last_change <= revision and not self._closed and time.monotonic() < deadline:
            time.sleep(timeouts.TICK / 2)
            if self._has_news(known):
                break

    def _has_news(self, known: bytes) -> bool:
        """Whether a row is due, or the lock files have another token for the rows than `known`."""
        # A follower may not know yet that an anchor holds an expired row.
        if any(one.raft.leader and one.machine.next_due <= self.wall() for _, one in self._members()):
            return True
        with ignoring(OSError):
            paths = (Path(address, ".laila", "lock") for address in list(self._open or self.listed))
            return any(path.read_bytes()[_TOKEN:] not in (known, b"") for path in paths)
        return False

    # -- which directories --

    def _add(self, address: str) -> None:
        if is_node(address):
            raise BadConfig(f"the replicas belong to a store on nodes; list those instead, such as {address}")
        self._replicas[address] = Replica(Path(address), _Host(self, address))

    def _find_store(self, create: bool) -> None:
        """Check the listed directories before any of them is changed."""
        stores = {}
        unknown_format = None
        for address in self.listed:
            directory = Directory(Path(address))
            try:
                directory.format.check(now=True)
                identity = directory.stored_identity()
                if identity is not None and (identity.store or identity.orphaned):
                    self._require_own(directory)
                    stores[identity.store] = address
            except OSError as error:
                if getattr(error, "reason", "") == "EPROTO":
                    unknown_format = error
                stores[""] = address  # it may have a store
        # Beside intact directories, an unknown format is only one member that is down.
        if unknown_format is not None and not any(stores):
            raise unknown_format
        if len(stores.keys() - {""}) > 1:
            raise MixedReplicas(
                f"{' and '.join(stores.values())} belong to different stores; correct the list"
            )
        self.store = max(stores, default="")
        if len({os.path.realpath(address) for address in self.listed}) < len(self.listed):
            raise BadConfig("two of the listed replicas are the same directory; each needs its own")
        if not stores and not create:
            raise NotFound(f"there is no store in {', '.join(self.listed)}")
        for address in () if stores else self.listed:
            _require_no_former_store(address)
        for address in () if stores else self.listed:
            with reported(f"use {address} as a replica"):
                Directory(Path(address)).create()

    def _require_own(self, directory: Directory) -> None:
        identity = directory.stored_identity()
        if identity is None or not identity.store:
            return
        if self.store not in ("", identity.store):
            raise MixedReplicas(f"{directory.root} belongs to another store")
        if not Path(identity.place).is_absolute():
            raise BadConfig(
                f"{directory.root} is the replica of a node; list the nodes, as laila://HOST:PORT/STORE"
            )
        if identity.was_copied_to(directory.root) and identity.place != os.path.realpath(directory.root):
            try:
                original = Directory(Path(identity.place)).stored_identity()
                if original is None:
                    mounts.require_mounted(Path(identity.place))
            except OSError as error:
                if getattr(error, "reason", "") != "ENODEV":
                    return
                raise MixedReplicas(
                    f"{directory.root} is a copy of the replica {identity.place}, whose disk is not mounted: {error}"
                ) from error
            if original is not None and original.store == identity.store:
                raise MixedReplicas(
                    f"{directory.root} is a copy of the replica {identity.place}, and two members with one id "
                    "could lose writes; use the original, or move the copy into its place"
                )


def _is_too_new(error: Exception) -> bool:
    return isinstance(error, UpgradeRequired) or getattr(error, "reason", "") == "EPROTO"


def _require_no_former_store(address: str) -> None:
    """Raise MixedReplicas if a blank directory has lost the data of a store that others still have."""
    for other in former_members.read(Path(address), ""):
        with ignoring(OSError):
            identity = Directory(Path(other)).stored_identity()
            if identity and identity.store and address in former_members.read(Path(other), ""):
                raise MixedReplicas(
                    f"{address} is empty, but is a member of the store in {other}; list that directory too, and this "
                    "one is rebuilt"
                )


def _before_fork() -> None:
    """Close the members before a fork.

    A child must not inherit open SQLite databases, whose locks it would only believe to have.
    """
    _forking[:] = list(_transports)
    for transport in _forking:
        transport._mutex.acquire()
        if not transport._depth:
            transport._close_members(clean=False)


def _after_fork(*, child: bool) -> None:
    for transport in _forking:
        if child:
            transport._mutex = threading.RLock()
            transport._owner = os.urandom(_TOKEN)
        else:
            transport._mutex.release()
    _forking.clear()


os.register_at_fork(
    before=_before_fork,
    after_in_parent=partial(_after_fork, child=False),
    after_in_child=partial(_after_fork, child=True),
)
