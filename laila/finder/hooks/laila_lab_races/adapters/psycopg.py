"""psycopg 3 without an ORM, synchronous or not, and its pools."""

from __future__ import annotations

import functools
import inspect
import weakref
from contextlib import nullcontext
from typing import TYPE_CHECKING, Any

from .. import copies, tracing
from . import drivers

if TYPE_CHECKING:
    from collections.abc import Callable

_pools: weakref.WeakSet[Any] = weakref.WeakSet()
_NOT_FOR_KEEPERS = ("cursor_factory", "context")


def hook(module: Any) -> None:
    connect = module.Connection.connect.__func__
    connect_async = module.AsyncConnection.connect.__func__

    def origin_of(kind: Any, conninfo: str, options: dict[str, Any]) -> drivers.Origin:
        merged = {**module.conninfo.conninfo_to_dict(conninfo), **options}
        return drivers.postgres_origin(
            merged, lambda name: connect(kind, conninfo, **{**options, "dbname": name})
        )

    def open_sync(kind: Any, /, conninfo: str = "", **options: Any) -> Any:
        return origin_of(kind, conninfo, options).open(lambda: connect(kind, conninfo, **options))

    async def open_async(kind: Any, /, conninfo: str = "", **options: Any) -> Any:
        if drivers.is_called_by_orm():
            return await connect_async(kind, conninfo, **options)
        plain = {name: value for name, value in options.items() if name not in _NOT_FOR_KEEPERS}
        origin = origin_of(module.Connection, conninfo, plain)
        if copies.has_shadow():
            with copies.connecting(origin.database) as shadow:
                connection = await connect_async(kind, conninfo, **{**options, "dbname": shadow})
            await tracing.with_executor(functools.partial(_fetch, connection), copies.require_shadow)
            await connection.rollback()
        else:
            connection = await connect_async(kind, conninfo, **options)
        connection.laila_lab_origin = origin
        return connection

    module.Connection.connect = classmethod(open_sync)
    module.AsyncConnection.connect = classmethod(open_async)
    module.connect = module.Connection.connect
    drivers.trace_cursors(module.Cursor)
    drivers.trace_transactions(module.Connection)
    tracing.wrap(module.Transaction, "__exit__", _leave)
    tracing.wrap_async(module.AsyncTransaction, "__aexit__", _leave_async)
    for name in ("execute", "executemany"):
        tracing.wrap_async(module.AsyncCursor, name, _execute_async)
    for name in ("commit", "rollback"):
        tracing.wrap_async(module.AsyncConnection, name, functools.partial(_end_async, name.upper()))


def _leaving(transaction: Any, error: Any) -> Any:
    if transaction.savepoint_name:
        return nullcontext()
    return tracing.ending("ROLLBACK" if error else "COMMIT", transaction.connection)


def _leave(original: Callable[..., Any], transaction: Any, error: Any, *details: Any) -> Any:
    with _leaving(transaction, error):
        return original(transaction, error, *details)


async def _leave_async(original: Callable[..., Any], transaction: Any, error: Any, *details: Any) -> Any:
    with _leaving(transaction, error):
        return await original(transaction, error, *details)


async def _end_async(verb: str, original: Callable[..., Any], connection: Any) -> None:
    with tracing.ending(verb, connection):
        await original(connection)


async def _fetch(connection: Any, sql: str) -> Any:
    async with tracing.tuple_cursor_of(connection) as cursor:
        await cursor.execute(sql)
        return await cursor.fetchall() if cursor.description else []


async def _execute_async(original: Callable[..., Any], cursor: Any, /, *args: Any, **kwargs: Any) -> Any:
    trace = tracing.current()
    connection = cursor.connection
    query = drivers.query_in(args, kwargs)
    if trace is None or query is None or not hasattr(connection, "laila_lab_origin"):
        return await original(cursor, *args, **kwargs)
    statement = tracing.Statement(drivers.text_of(query, cursor), tracing.POSTGRES, id(connection))
    if statement.writes and not copies.is_copy():
        before_write = functools.partial(trace.before_write, connection.laila_lab_origin.database)
        await tracing.with_executor(functools.partial(_fetch, connection), before_write)
    try:
        with trace.recording(statement, (args[1:], kwargs)):
            result = await original(cursor, *args, **kwargs)
    finally:
        statement.uncommitted = drivers.in_transaction(connection)
    trace.count(statement, cursor)
    return result


# -- pools, whose threads and tasks a fork does not have


def hook_pools(module: Any) -> None:
    for kind in (module.ConnectionPool, module.AsyncConnectionPool):
        tracing.wrap(kind, "__init__", _create_pool)
    copies.ON_ENTRY.append(_enter)


def _create_pool(original: Callable[..., None], pool: Any, /, *args: Any, **options: Any) -> None:
    original(pool, *args, **options)
    if not drivers.is_called_by_orm():
        own = {**options, "open": False, "min_size": 0, "max_size": pool.max_size}
        pool.laila_lab_create = functools.partial(pool.__class__, *args, **own)
        _pools.add(pool)


def _enter() -> None:
    for pool in [pool for pool in _pools if not pool.closed]:
        copies.forward(pool, functools.partial(_open_pool, pool.laila_lab_create), is_persistent=True)


def _open_pool(create: Callable[[], Any]) -> Any:
    pool = create()
    if inspect.isawaitable(opening := pool.open()):
        copies.worker().run(opening)
    return pool
