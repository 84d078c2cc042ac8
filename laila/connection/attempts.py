"""One attempt at a call: on a pool, or over a link. Nothing here repeats, orders or times anything."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from typing import Any

from laila.connection.calls import Call
from laila.entries.keyed_executor import MAX_GROUPED_BYTES, KeyedExecutor
from laila.entries.pool_operations import perform
from laila.entries.requests import request_of, versioned_request_of
from laila.entries.versioned_calls import VersionedFuture
from laila.entries.versioned_operations import PREFIX, VersionedOperation, perform_versioned
from laila.errors import BadValue, Corrupt
from laila.net.transport.link import Link
from laila.net.wire.messages import MEMORIZE, REMEMBER, Opcode, pack_call
from laila.pools.base import Pool
from laila.pools.operations import fetch_small
from laila.system.memory.buffers import writable

_LINK_MARGIN = 1.0
"""Seconds by which the link's own timeout follows the call's, so that the dispatcher decides."""


def run_on(pool: Pool, name: str, call: Call) -> Any:
    """Return the value for the future of a call that is not a wait. Raises the errors of the pool."""
    future = call.future
    if future.at_risk:
        pool.require_known_fields(future.at_risk)
    if isinstance(future, VersionedFuture):
        return future.accept(perform_versioned(future.request, pool, name))
    value = perform(future.op, pool, name, call.arguments)
    return writable(value, shared=False) if future.op is REMEMBER else value


def group_of(pool: Pool, call: Call) -> Opcode | None:
    """Return the operation of a call on one entry that can share a commit or a read with others, and else None."""
    future = call.future
    if call.arguments is None or len(future.ids) != 1 or future.at_risk or call.must_run_alone:
        return None
    if future.op is MEMORIZE and pool.commits_groups and call.arguments[1][0].nbytes <= MAX_GROUPED_BYTES:
        return MEMORIZE
    return REMEMBER if future.op is REMEMBER and pool.transactional else None


def run_together(pool: Pool, calls: list[Call]) -> dict[Call, Any]:
    """Return the values for the calls of a group that one request has answered. The others must be run alone."""
    if calls[0].writes:
        stored = pool._put_group([(call.future.ids[0], call.arguments[1][0]) for call in calls])
        return {call: 1 for call in calls if call.future.ids[0] in stored}
    try:
        found = fetch_small(pool, [call.future.ids[0] for call in calls])
    except BadValue, Corrupt:  # each call gets its own error
        return {}
    return {
        call: writable([found[call.future.ids[0]]], shared=True)
        for call in calls
        if call.future.ids[0] in found
    }


def start_waiting(
    pool: Pool, name: str, call: Call, executor: KeyedExecutor, watched: Callable[..., Any]
) -> None:
    """Start a long poll on a pool. It completes the future, and runs each of its reads through `watched`."""
    future = call.future
    assert isinstance(future, VersionedFuture)

    def reading(read: Callable[[], Any]) -> tuple[Any, None]:
        return watched(call, read), None

    if future.request.do == PREFIX:
        from laila.entries.prefix_watch import prefix_operation  # most programs do not need it

        watch = prefix_operation(future.request, pool, executor, reading)
        future.answer_from(watch)
        watch.start()
    else:
        wait = VersionedOperation(future.request, pool, name, lambda: executor, reading)
        future.answer_from(wait)
        wait.start("")


def send_over(link: Link, name: str, call: Call, *, is_awaited: bool = False) -> None:
    """Pass a call to a link, which completes its future. With `is_awaited`, the caller must drive the link next."""
    future = call.future
    if call.replaced is not None:
        call.replaced.require_known_fields()
    if isinstance(future, VersionedFuture):
        op, pool, arguments, buffers, _ = versioned_request_of(future, name)
    else:
        op, pool, arguments, buffers, _ = request_of(future, name, call.arguments)
    if call.writes and call.thread != threading.main_thread().ident:
        link.has_bystanders = True
    timeout = call.deadline.ends - time.monotonic() + _LINK_MARGIN
    call.trace.begin_request()
    link.submit(pack_call(op, pool, arguments), buffers, future, timeout, send=not is_awaited)
