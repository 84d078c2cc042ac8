"""The table of a pool that nodes serve, so that an application needs no credentials of the server behind them."""

from __future__ import annotations

import contextlib
import os
import threading
import zlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, NamedTuple

import msgspec

from laila.codec import Buffer
from laila.errors import (
    AccessDenied,
    BadConfig,
    Closed,
    DeadlineExceeded,
    LailaError,
    PeerLost,
    PoolClosed,
    ProtocolError,
    StorageError,
    UnknownPool,
    Unreachable,
)
from laila.peering.futures import Future
from laila.peering.peer import Peer
from laila.peering.policy import Policy, local
from laila.peering.verbs.call_future import LinkFuture
from laila.peering.verbs.lock_operations import lock_request
from laila.peering.verbs.long_poll import MAX_HOLD
from laila.peering.verbs.table_operations import MAX_KEYS, TABLE_SERVICE, TableRequest
from laila.pools.lock_queue import LockAnswers, LockCall, Reply, Submission
from laila.pools.table import StoredRow, Table, TableInfo, Waiters
from laila.replication import timeouts
from laila.replication.addresses import DEFAULT_POOL, NodesAddress, split_node
from laila.replication.links import Links, StillConnecting
from laila.replication.served_names import pools_of, refuse_replica
from laila.system.clock import SYSTEM
from laila.system.display.store_argument import StoreArgument
from laila.system.files.extents import THRESHOLD
from laila.system.files.reserve import is_full
from laila.system.forks import unlocked_in_child
from laila.system.jitter import jitter
from laila.system.keyring import Secret
from laila.tables.retrying_table import is_transient

_Rows = list[tuple[str, bytes, bool] | None]
_Node = tuple[int, Peer]
"""A connected node, with its index among the addresses."""
_Await = Callable[[Future], None]
"""Returns when a long poll has ended."""
_CONNECT_POLL = 0.002
_SAME_TIME = 15.0
"""Seconds within which the answers of two nodes must come from the same table."""


class _LockAnswer(NamedTuple):
    table: str
    node: str
    at: float


class _Failure(NamedTuple):
    at: float
    instance: str
    """Identifies the run of the node. After a restart it gets its clients back."""


class NodeTable(Table):
    """The whole table of a pool, whichever application the address names. Raises BadConfig.

    It sends each call once. After a failure, the next call goes to another node.

    Clients spread over the nodes: each picks one at random. Before that, all ask the first node for the table's id, so
    that nodes with different tables are noticed. The calls on a lock go to the node that its name selects. Its clients
    thus agree on one node, whose writes then never conflict.
    """

    def __init__(self, address: NodesAddress, secret: Secret | None, policy: Policy | None = None) -> None:
        address.require_ports()
        self.location = str(replace(address, application=""))
        self.argument = StoreArgument(self.location)
        self._address = address
        self._pool = address.name
        self._addresses = sorted(address.members())
        self._secret = secret
        self._mutex = unlocked_in_child(threading.Lock())
        self._links = Links(policy or local(), secret)
        self._pid = os.getpid()
        self._home: int | None = None
        """The index of the node that this process has picked."""
        self._avoided: dict[int, _Failure] = {}
        self._waiters = Waiters()
        self._id = ""
        self._last_lock_answer: _LockAnswer | None = None
        self._checked: set[str] = set()
        """The ids of the nodes that are known to serve this very table."""

    def info(self) -> TableInfo:
        info: TableInfo = self._call(TableRequest("info", self._pool), TableInfo)[0]
        return info

    def stored_info(self) -> TableInfo:
        info: TableInfo = self._call(TableRequest("stored_info", self._pool), TableInfo)[0]
        return info

    def time(self) -> float:
        return float(self._call(TableRequest("time", self._pool), float)[0])

    def get(self, keys: Sequence[str], *, values: bool = True) -> list[StoredRow | None]:
        rows = []
        for request in self._batches("get" if values else "summaries", keys):
            fields, buffers = self._call(request, _Rows)
            remaining = iter(buffers)
            rows += [
                row and StoredRow(row[0], row[1], next(remaining, b"") if row[2] else b"") for row in fields
            ]
        return rows

    def summary(self, key: str) -> bytes | None:
        summary: bytes | None = self._call(TableRequest("summary", self._pool, [key]), bytes | None)[0]
        return summary

    def status_bytes(self, keys: Sequence[str]) -> list[int | None]:
        return [
            status_byte
            for request in self._batches("status_bytes", keys)
            for status_byte in self._call(request, list[int | None])[0]
        ]

    def put(self, key: str, version: str | None, value: Buffer = b"", summary: bytes = b"") -> str | None:
        request = TableRequest("put", self._pool, [key], version, summary)
        buffers = [value] if len(value) else []
        index, peer = self._connected(self._home or 0)
        others = self._other_nodes(index)
        node: _Node | None = (index, peer)
        while True:
            try:
                written: str | None = self._call(request, str | None, buffers, node=node)[0]
            except StorageError as error:
                if len(value) <= THRESHOLD or not is_full(error) or error.executed != "no":
                    raise
                # A large value passes through the disk of its node, so another node may have room for it.
                node = next(others, None)
                if node is None:
                    raise
            else:
                return written

    def delete(self, key: str, version: str) -> bool:
        return bool(self._call(TableRequest("delete", self._pool, [key], version), bool)[0])

    def names(self, space: str, limit: int | None = None) -> list[str]:
        return list(self._call(TableRequest("names", self._pool, [space], limit=limit), list[str])[0])

    def wait(self, key: str, version: str | None, timeout: float, *, patient: bool = False) -> bool:
        seconds = float(min(max(timeout, 0.0), MAX_HOLD))

        def await_answer(poll: Future) -> None:
            with self._waiters.waiter() as wakeups:
                poll.add_done_callback(lambda _: wakeups.put(True))
                poll.detach()
                # A node that is cut off from its storage still answers pings.
                if not self._waiters.sleep(wakeups, seconds + timeouts.ANSWER):
                    raise PeerLost(f"a node of {self.location} has not answered a wait in time")

        request = TableRequest("wait", self._pool, [key], version, seconds=seconds, patient=patient)
        return bool(self._call(request, bool, await_answer=await_answer)[0])

    def require_common(self, timeout: float) -> bool:
        if len(self._addresses) == 1:
            return True
        deadline = SYSTEM.now() + timeout
        request = TableRequest("info", self._pool).to_wire()
        asked: dict[str, LinkFuture] = {}
        for index, peer in self._reachable(range(len(self._addresses)), timeout):
            address = self._addresses[index]
            with contextlib.suppress(
                LailaError
            ):  # the calls that follow report it, unless another node serves them
                asked[address] = peer.invoke(TABLE_SERVICE, request)
                asked[address].detach()
        tables_by_node = {}
        for address, future in asked.items():
            with contextlib.suppress(LailaError):
                future.finish(max(0.0, deadline - SYSTEM.now()))
                tables_by_node[split_node(address)[0]] = _result(future, TableInfo)[0].id
            future.abandon()
        if len(set(tables_by_node.values())) > 1:
            raise BadConfig(
                f"the pool {self._pool!r} is not the same at {', '.join(tables_by_node)}; use a pool that all nodes "
                "share, which is replicated or in one server"
            )
        return len(tables_by_node) > 1

    def submit_lock_calls(self, calls: Sequence[LockCall], reply: Reply) -> Submission:
        index, peer = self._connected(zlib.crc32(calls[0].key.encode(errors="replace")))
        request = lock_request(self._pool, calls, several_nodes=len(self._addresses) > 1)
        future = peer.invoke(TABLE_SERVICE, request.to_wire())
        future.long_poll = calls[0].wait > 0
        submission = _NodeSubmission(future, partial(self._avoid, index, peer))

        def ended(_: Future) -> None:
            try:
                answers = _result(future, LockAnswers)[0]
                self._require_same_locks(peer, answers.table)
            except LailaError as error:
                if is_transient(error) and not submission.is_cancelled:
                    self._avoid(index, peer)
                reply(error)
                return
            if submission.was_rerouted:  # it was only slow
                self._avoided.pop(index, None)
            reply(answers)

        future.add_done_callback(ended)
        future.detach()
        return submission

    def end_waits(self) -> None:
        self._waiters.end()

    def applications(self, space: str) -> list[str]:
        return list(self._call(TableRequest("applications", self._pool, [space]), list[str])[0])

    def close(self) -> None:
        self.end_waits()
        if self._pid == os.getpid():
            self._links.close()

    def _batches(self, do: str, keys: Sequence[str]) -> Iterator[TableRequest]:
        for start in range(0, len(keys), MAX_KEYS):
            yield TableRequest(do, self._pool, keys[start : start + MAX_KEYS])

    def _call(
        self,
        request: TableRequest,
        shape: Any,
        buffers: Sequence[Buffer] = (),
        await_answer: _Await | None = None,
        *,
        node: _Node | None = None,
    ) -> tuple[Any, Sequence[Buffer]]:
        index, peer = node or self._connected(self._home or 0)
        try:
            if peer.global_id not in self._checked:
                self._require_same_table(peer, create=request.do in ("info", "put"))
            if self._home is None and self._id and not any(map(self._may_yet_answer, range(index))):
                self._home = jitter.randrange(len(self._addresses))
            return _ask(peer, request, shape, buffers, await_answer)
        except LailaError as error:
            if is_transient(error):
                self._avoid(index, peer)
            raise

    def _avoid(self, index: int, peer: Peer) -> None:
        self._avoided[index] = _Failure(SYSTEM.now(), peer.instance)
        with contextlib.suppress(Closed):  # the program is exiting
            self._links.redial(self._addresses[index])  # a load balancer may choose another node

    def _own_links(self) -> Links:
        with self._mutex:
            if self._pid != os.getpid():
                self._links = Links(local(), self._secret)
                self._pid = os.getpid()
                self._home = None
            return self._links

    def _may_yet_answer(self, index: int) -> bool:
        """Whether a node was passed over only because its first handshake had not ended."""
        try:
            self._links.peer(self._addresses[index])
        except LailaError as error:
            return isinstance(error, StillConnecting)
        return index not in self._avoided

    def _other_nodes(self, index: int) -> Iterator[_Node]:
        """Yield the reachable nodes except this one. Those that have failed come last."""
        others = [other for other in range(len(self._addresses)) if other != index]
        others.sort(key=lambda other: other in self._avoided)
        yield from self._reachable(others, timeouts.ANSWER)

    def _reachable(self, indexes: Iterable[int], timeout: float) -> Iterator[_Node]:
        """Yield those of these nodes that are connected, or whose first handshake succeeds within `timeout` seconds."""
        deadline = SYSTEM.now() + timeout
        remaining = list(indexes)
        while remaining:
            index = remaining.pop(0)
            try:
                peer = self._own_links().peer(self._addresses[index])
            except StillConnecting:
                if SYSTEM.now() < deadline:
                    remaining.append(index)
                    SYSTEM.sleep(_CONNECT_POLL)
            except LailaError:
                continue
            else:
                yield index, peer

    def _connected(self, start: int) -> _Node:
        """Return the first connected node from `start` on that has not failed, or else the one that failed first."""
        links = self._own_links()
        errors = []
        failed = []
        for offset in range(len(self._addresses)):
            index = (start + offset) % len(self._addresses)
            try:
                peer = links.peer(self._addresses[index])
            except LailaError as error:
                errors.append(error)
                continue
            failure = self._avoided.get(index)
            if failure is None or failure.instance != peer.instance:
                return index, peer
            failed.append((failure.at, index, peer))
        if failed:
            return min(failed)[1:]
        refusals = [error for error in errors if not is_transient(error)]
        if 2 * len(refusals) > len(errors):  # the others are down, and would hardly answer differently
            raise refusals[0]
        raise Unreachable(f"no node of {self.location} answers: {'; '.join(map(str, errors))}")

    def _require_same_table(self, peer: Peer, *, create: bool) -> None:
        try:
            info = _ask(peer, TableRequest("info" if create else "stored_info", self._pool), TableInfo)[0]
        except (UnknownPool, AccessDenied):
            refuse_replica(self._address, pools_of(peer))
            raise
        if not self._id:
            self._id = info.id
        if info.id != self._id:
            raise BadConfig(
                f"the pool {self._pool!r} of {peer.name or peer.global_id} is not the one that this process has "
                f"used so far; use a pool that all nodes share, such as {DEFAULT_POOL!r}, and "
                "open it again after a restore"
            )
        if info.id or create:
            self._checked.add(peer.global_id)

    def _require_same_locks(self, peer: Peer, table_id: str) -> None:
        """Raise BadConfig if two nodes serve different tables at about the same time.

        Unlike a store, a lock remembers nothing that a new table could contradict. So a standby may outlast a restore.
        """
        if not table_id:  # nobody has written to it yet
            return
        last = self._last_lock_answer
        now = SYSTEM.now()
        if (
            last is not None
            and last.table != table_id
            and last.node != peer.global_id
            and now < last.at + _SAME_TIME
        ):
            raise BadConfig(
                f"the pool {self._pool!r} of {peer.name or peer.global_id} is not the one that another node has just "
                f"served; use a pool that all nodes share, such as {DEFAULT_POOL!r}"
            )
        self._last_lock_answer = _LockAnswer(table_id, peer.global_id, now)


@dataclass(slots=True)
class _NodeSubmission:
    future: LinkFuture
    avoid_node: Callable[[], None]
    is_cancelled: bool = False
    was_rerouted: bool = False

    def cancel(self) -> None:
        self.is_cancelled = True
        self.future.abandon()

    def reroute(self) -> bool:
        self.was_rerouted = True
        self.avoid_node()
        return True


def _ask(
    peer: Peer,
    request: TableRequest,
    shape: Any,
    buffers: Sequence[Buffer] = (),
    await_answer: _Await | None = None,
) -> tuple[Any, Sequence[Buffer]]:
    future = peer.invoke(TABLE_SERVICE, request.to_wire(), buffers)
    try:
        if await_answer is not None:
            future.long_poll = True
            await_answer(future)
        return _result(future, shape)
    finally:
        future.abandon()


def _result(future: Future, shape: Any) -> tuple[Any, Sequence[Buffer]]:
    try:
        fields, values = future.wait()
    except (Closed, PoolClosed, DeadlineExceeded) as error:  # the node is stopping, or is stuck
        raise PeerLost(str(error)) from error
    try:
        return msgspec.convert(fields.get("result"), shape), values
    except msgspec.ValidationError as error:
        raise ProtocolError(f"the answer of the service {TABLE_SERVICE} is invalid: {error}") from None
