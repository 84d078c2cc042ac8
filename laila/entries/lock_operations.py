"""The calls on a table's locks, as a request to `TABLE_SERVICE`. Only a process that locks imports this."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Annotated, Any, cast

import msgspec

from laila.coordination.lock_queue import MAX_CALLS, NAMED_LOCKS, HeldBackAnswers, LockAnswers, LockCall
from laila.entries.table_operations import TableRequest
from laila.errors import BadConfig, InvalidRequest, LailaError
from laila.net.long_poll import MAX_HOLD, LongPoll
from laila.system.records import without_defaults

if TYPE_CHECKING:
    from laila.coordination.table import DirectTable, Table
    from laila.pools.base import Pool

HELD_BACK = "held_back"
"""The field that an answer has if its request has waited for another holder."""
_Calls = Annotated[list[LockCall], msgspec.Meta(min_length=1, max_length=MAX_CALLS)]


def lock_request(pool: str, calls: Sequence[LockCall], *, several_nodes: bool) -> TableRequest:
    return TableRequest(
        "locks", pool, calls=_plain(list(map(without_defaults, calls))), several_nodes=several_nodes
    )


class LockPoll(LongPoll):
    """A client's calls on locks, which a node holds without a thread until the table has answered. Raises BadValue."""

    def __init__(self, request: TableRequest) -> None:
        try:
            self._calls: list[LockCall] = msgspec.convert(request.calls, _Calls, builtin_types=[bytes])
        except msgspec.ValidationError as error:
            raise InvalidRequest.to("the locks of a table", f"{error!s:.200}") from None
        super().__init__(min(max(call.wait for call in self._calls), MAX_HOLD))
        self._request = request

    @property
    def writes(self) -> bool:
        return any(call.action != "inspect" for call in self._calls)

    @property
    def may_have_waited(self) -> bool:
        """Whether this poll, which has ended, may have waited for another holder."""
        if self.exception is not None:
            return self.seconds > 0
        return HELD_BACK in self.data

    def require_lasting(self, pool: Pool) -> None:
        """Raise BadConfig for a lock that a restart of the node would grant a second time."""
        if pool.is_lost_at_restart and self._is_named():
            raise BadConfig(
                f"the pool {self._request.pool!r} is in memory, so its node would forget the locks when it restarts, "
                "and grant them again; use a pool on a disk or in a server"
            )

    def _is_named(self) -> bool:
        return any(call.key.startswith(NAMED_LOCKS) for call in self._calls)

    def refuse_named_locks(self, pool: Pool, shared_pools: Sequence[str]) -> None:
        """Raise BadConfig for a lock that each node would grant. A store's locks only avoid conflicts."""
        if not self._is_named():
            return
        advice = "give the nodes a pool that they share, which is replicated or in one server"
        if shared_pools:
            advice = f"use a pool that all nodes share: write {shared_pools[0]!r} in its place in the address"
        if pool.kind == "filesystem":
            advice += ". If its directory is on a shared volume, list that in the nodes' `volumes`"
        raise BadConfig(
            f"every node has its own {pool.kind} pool {self._request.pool!r}, so its locks would not exclude the "
            f"clients of another; {advice}"
        )

    def start(self, table: Table) -> None:
        if self.done:
            return
        try:
            submission = cast("DirectTable", table).serve_lock_calls(self._calls, self._answered)
        except LailaError as error:
            self.end(error)
        else:
            self.add_done_callback(lambda _: submission.cancel())

    def _answered(self, outcome: LockAnswers | Exception) -> None:
        if isinstance(outcome, Exception):
            self.end(outcome)
        elif isinstance(outcome, HeldBackAnswers):
            self.end({"result": _plain(outcome), HELD_BACK: True})
        else:
            self.end({"result": _plain(outcome)})


def _plain(value: object) -> Any:
    return msgspec.to_builtins(value, builtin_types=[bytes])
