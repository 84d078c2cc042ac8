"""The table of a pool that nodes serve, so that an application needs no credentials of the server behind them."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from laila.codec import Buffer
from laila.connection.pool_nodes import Node, PoolNodes, result_of
from laila.coordination.lock_queue import (
    NAMED_LOCKS,
    HeldBackAnswers,
    LockAnswers,
    LockCall,
    Reply,
    Submission,
)
from laila.coordination.survey import Survey
from laila.coordination.table import RowWrite, SizedRow, StoredRow, Table, TableInfo, Waiters
from laila.entries.lock_operations import HELD_BACK, lock_request
from laila.entries.table_operations import MAX_KEYS, TABLE_SERVICE, TableRequest
from laila.errors import (
    BadConfig,
    Closed,
    DeadlineExceeded,
    LailaError,
    PeerLost,
    StorageError,
    UpgradeRequired,
)
from laila.net.futures import Future
from laila.net.link_future import LinkFuture
from laila.net.long_poll import MAX_HOLD
from laila.net.owners import NetworkOwner, network_of
from laila.pools.backend import is_transient
from laila.replication import timeouts
from laila.replication.addresses import NodesAddress
from laila.replication.replica_table import ReplicaTable
from laila.servers.store_argument import StoreArgument
from laila.system.files.extents import THRESHOLD
from laila.system.files.reserve import is_full
from laila.system.runtime import deadlines
from laila.system.runtime.activity import stop_if_abandoned
from laila.system.runtime.forks import PerProcess
from laila.trust.keyring import Secret

_CANCEL_POLL = 1.0
"""Seconds after which a request sees that its coroutine was cancelled."""
_Rows = list[tuple[str, bytes, bool] | None]
_Await = Callable[[Future], None]
"""Returns when a long poll has ended."""


class NodeTable(Table):
    """The whole table of a pool, whichever application the address names. `nodes` returns those of this process.

    It sends each call once. After a failure, the next call goes to another node.

    The rows of a replicated pool are read and written at its leader, if the access rules allow that. The calls on a
    lock always go to a node, which keeps its waiters in order.
    """

    def __init__(self, address: NodesAddress, nodes: Callable[[], PoolNodes]) -> None:
        address.require_ports()
        self.location = str(replace(address, application=""))
        self.argument = StoreArgument(self.location)
        self._pool = address.name
        self._has_several_nodes = len(address.nodes) > 1
        self._nodes = nodes
        self._waiters = Waiters()
        self._replicas = ReplicaTable(lambda: nodes().client())
        self._on_close: Callable[[], None] = lambda: None

    @classmethod
    def open(
        cls, address: NodesAddress, secret: Secret | None, policy: NetworkOwner | None = None
    ) -> NodeTable:
        """Return a table that keeps its own links, from its first call on. A forked child uses its own policy."""

        last: PoolNodes | None = None

        def connect(*, is_forked: bool) -> PoolNodes:
            nonlocal last
            known = None if last is None else last.view
            last = PoolNodes(address, secret, network_of(None) if is_forked else network, nodes, known=known)
            return last

        network = network_of(policy)
        nodes: PerProcess[PoolNodes] = PerProcess(connect)
        table = cls(address, nodes)
        table._on_close = nodes.close
        return table

    def info(self) -> TableInfo:
        return self._nodes().require(create=True).info

    def stored_info(self) -> TableInfo:
        info: TableInfo = self._call(TableRequest("stored_info", self._pool), TableInfo)[0]
        return info

    def time(self) -> float:
        if self._is_direct():
            return self._replicas.time()
        return float(self._call(TableRequest("time", self._pool), float)[0])

    def get(self, keys: Sequence[str], *, values: bool = True) -> list[StoredRow | None]:
        if self._is_direct():
            return self._replicas.get(keys, values=values)
        rows = []
        for request in self._batches("get" if values else "summaries", keys):
            fields, buffers = self._call(request, _Rows)
            remaining = iter(buffers)
            rows += [
                row and StoredRow(row[0], row[1], next(remaining, b"") if row[2] else b"") for row in fields
            ]
        return rows

    def summary(self, key: str) -> bytes | None:
        if self._is_direct():
            return self._replicas.summary(key)
        summary: bytes | None = self._call(TableRequest("summary", self._pool, [key]), bytes | None)[0]
        return summary

    def status_bytes(self, keys: Sequence[str]) -> list[int | None]:
        if self._is_direct():
            return self._replicas.status_bytes(keys)
        return [
            status_byte
            for request in self._batches("status_bytes", keys)
            for status_byte in self._call(request, list[int | None])[0]
        ]

    def put(self, key: str, version: str | None, value: Buffer = b"", summary: bytes = b"") -> str | None:
        view = self._nodes().require(create=True)
        if view.replicas is not None:
            return self._replicas.put(key, version, value, summary)
        request = TableRequest("put", self._pool, [key], version, summary)
        buffers = [value] if len(value) else []
        node = view.pick()
        tried = set()
        while True:
            try:
                written: str | None = self._call(request, str | None, buffers, node=node)[0]
            except StorageError as error:
                if len(value) <= THRESHOLD or not is_full(error) or error.executed != "no":
                    raise
                # A large value passes through the disk of its node, so another node may have space for it.
                tried.add(node)
                view = self._nodes().require(compared=True)
                others = tuple(other for other in view.nodes if other not in tried and other.link is not None)
                if not others:
                    raise
                node = view._replace(nodes=others).pick()
            else:
                return written

    def is_revocable(self) -> bool:
        try:
            return self._nodes().is_revocable
        except Closed:
            return False

    def revocation(self) -> str:
        try:
            return self._nodes().revocation
        except Closed:
            return ""

    def has_transactions(self) -> bool:
        return self._is_direct()

    def write_all(self, writes: Sequence[RowWrite]) -> bool:
        if self._nodes().require(create=True).replicas is not None:
            return self._replicas.write_all(writes)
        return super().write_all(writes)

    def delete(self, key: str, version: str) -> bool:
        if self._is_direct():
            return self._replicas.delete(key, version)
        return bool(self._call(TableRequest("delete", self._pool, [key], version), bool)[0])

    def names(self, space: str, limit: int | None = None) -> list[str]:
        if self._is_direct():
            return self._replicas.names(space, limit)
        return list(self._call(TableRequest("names", self._pool, [space], limit=limit), list[str])[0])

    def names_from(self, space: str, prefix: str, after: str = "") -> tuple[list[str], bool]:
        if self._is_direct():
            return self._replicas.names_from(space, prefix, after)
        request = TableRequest("names_from", self._pool, [f"{space}/{prefix}"], after or None)
        try:
            page: tuple[list[str], bool] = self._call(request, tuple[list[str], bool])[0]
        except UpgradeRequired:
            return [name for name in self.names(space) if name.startswith(prefix) and name > after], False
        return page

    def sized(self, keys: Sequence[str]) -> list[SizedRow | None]:
        if self._is_direct():
            return self._replicas.sized(keys)
        return [
            row
            for request in self._batches("sized", keys)
            for row in self._call(request, list[SizedRow | None])[0]
        ]

    def wait(self, key: str, version: str | None, timeout: float, *, patient: bool = False) -> bool:
        seconds = float(min(max(timeout, 0.0), MAX_HOLD))
        if self._is_direct():
            return self._replicas.wait(key, version, seconds)

        def await_answer(poll: Future) -> None:
            with self._waiters.waiter() as wakeups:
                poll.add_done_callback(lambda _: wakeups.put(True))
                poll.detach()
                # A node that is cut off from its storage still answers pings.
                if not self._waiters.sleep(wakeups, seconds + timeouts.ANSWER):
                    raise PeerLost(f"a node of {self.location} has not answered a wait in time")

        request = TableRequest("wait", self._pool, [key], version, seconds=seconds, patient=patient)
        return bool(self._call(request, bool, await_answer=await_answer)[0])

    def submit_lock_calls(self, calls: Sequence[LockCall], reply: Reply) -> Submission:
        nodes = self._nodes()
        is_named = calls[0].key.startswith(NAMED_LOCKS)
        # Nodes are compared by the id of their table, which a caller that only inspects must not create.
        view = nodes.require(create=calls[0].action != "inspect", compared=is_named)
        if is_named and view.lock_refusal:
            raise BadConfig(view.lock_refusal)
        node = view.pick(calls[0].key)
        request = lock_request(self._pool, calls, several_nodes=self._has_several_nodes)
        future = node.peer.invoke(TABLE_SERVICE, request.to_wire())
        future.long_poll = calls[0].wait > 0
        submission = _NodeSubmission(future, partial(nodes.avoid, node))
        failed_at = node.failed_at

        def ended(_: Future) -> None:
            try:
                answers = result_of(future, LockAnswers)[0]
            except LailaError as error:
                if is_transient(error) and not submission.is_cancelled:
                    nodes.avoid(node)
                reply(error)
                return
            if submission.was_rerouted:  # it was only slow
                node.failed_at = failed_at
            if future.data.fields.get(HELD_BACK):
                answers = HeldBackAnswers(answers.requests)
            reply(answers)

        future.add_done_callback(ended)
        future.detach()
        return submission

    def end_waits(self) -> None:
        self._waiters.end()
        self._replicas.end_waits()

    def applications(self, space: str) -> list[str]:
        if self._is_direct():
            return self._replicas.applications(space)
        return list(self._call(TableRequest("applications", self._pool, [space]), list[str])[0])

    def application_names(self) -> list[str]:
        # Also on replicas a node answers, because it knows which applications this client may see.
        return list(self._call(TableRequest("application_names", self._pool), list[str])[0])

    def survey(self, application: str, largest: int = 0) -> Survey:
        request = TableRequest("survey", self._pool, [application], limit=largest)
        survey: Survey = self._call(request, Survey)[0]
        return survey

    def entry_owners(self) -> list[str]:
        """Return the applications that have entries in the pool. "" stands for the entries of none."""
        return list(self._call(TableRequest("entry_owners", self._pool), list[str])[0])

    def close(self) -> None:
        self.end_waits()
        self._on_close()

    def _is_direct(self) -> bool:
        return self._nodes().require().replicas is not None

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
        node: Node | None = None,
    ) -> tuple[Any, Sequence[Buffer]]:
        nodes = self._nodes()
        node = node or nodes.require().pick()
        future = node.peer.invoke(TABLE_SERVICE, request.to_wire(), buffers)
        future._observed = True  # noqa: SLF001  # its error is raised, even if the program ends first
        try:
            if await_answer is not None:
                future.long_poll = True
                await_answer(future)
            self._finish(future)
            return result_of(future, shape)
        except LailaError as error:
            if is_transient(error):
                nodes.avoid(node)
            raise
        finally:
            future.abandon()

    def _finish(self, future: LinkFuture) -> None:
        """Return when a request has ended. Raises PeerLost if it makes no progress until the call's deadline."""
        deadline = deadlines.current()
        while deadline is not None and not future.done:
            with suppress(DeadlineExceeded):
                future.finish(min(deadline.allowance, _CANCEL_POLL))
            if not future.done:
                stop_if_abandoned()
                deadline.advance(future.progressed_at)
                if deadline.has_passed:
                    raise PeerLost(f"no node of {self.location} has answered within {deadline.seconds:g} s")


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
