"""asyncpg, when the application uses it directly or through an ORM such as Tortoise.

Its connections and pools belong to the test's event loop. In a copy, each worker gets its own.
"""

from __future__ import annotations

import functools
import weakref
from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit

from .. import copies, tracing
from .drivers import is_called_by_orm

if TYPE_CHECKING:
    from collections.abc import Callable

_QUERIES = ("execute", "executemany", "fetch", "fetchrow", "fetchval")
_origins: weakref.WeakKeyDictionary[Any, _Origin] = weakref.WeakKeyDictionary()
_pools: dict[Any, tuple[Any, dict[str, Any]]] = {}
"""The arguments of each open pool. A pool does not support weak references."""


def hook(module: Any) -> None:
    tracing.wrap_async(module.connection, "connect", _connect)
    module.connect = module.connection.connect
    for name in _QUERIES:
        tracing.wrap_async(module.Connection, name, _execute)
    tracing.wrap(module.Pool, "__init__", _create_pool)
    for name in ("close", "terminate"):
        tracing.wrap(module.Pool, name, _close_pool)
    copies.ON_ENTRY.append(functools.partial(_enter, module))


class _Origin:
    def __init__(self, connect: Callable[..., Any], dsn: str | None, options: dict[str, Any]) -> None:
        self._connect = functools.partial(connect, dsn, **options)
        url = urlsplit(dsn or "")
        host, _, port = url.netloc.rpartition("@")[2].partition(":")
        server = f"{options.get('host') or host}:{options.get('port') or port}"
        name = options.get("database") or url.path[1:]
        self.database = tracing.Database(tracing.POSTGRES, server, name, "SQL", self._connect_keeper)

    async def open(self) -> Any:
        if copies.has_shadow():
            with copies.connecting(self.database) as shadow:
                connection = await self._connect(database=shadow, loop=None)
            await tracing.with_executor(connection.fetch, copies.require_shadow)
        else:
            connection = await self._connect()
        _origins[connection] = self
        return connection

    def _connect_keeper(self, name: str) -> tuple[tracing.Execute, Callable[[], None]]:
        run = copies.new_event_loop().run_until_complete
        connection = run(self._connect(database=name, loop=None))
        return lambda sql: run(connection.fetch(sql)), lambda: run(connection.close())


def _connect(original: Callable[..., Any], dsn: str | None = None, **options: Any) -> Any:
    return original(dsn, **options) if is_called_by_orm() else _Origin(original, dsn, options).open()


async def _execute(original: Callable[..., Any], connection: Any, /, *args: Any, **kwargs: Any) -> Any:
    connection = connection.is_closed.__self__  # in a copy, this leads from a shared one to the worker's own
    trace = tracing.current()
    origin = _origins.get(connection)
    if trace is None or origin is None:
        return await original(connection, *args, **kwargs)
    text = args[0] if args else kwargs.get("query") or kwargs.get("command")
    statement = tracing.Statement(str(text), tracing.POSTGRES, id(connection))
    if statement.writes and not copies.is_copy():
        await tracing.with_executor(connection.fetch, functools.partial(trace.before_write, origin.database))
    try:
        with trace.recording(statement, args[1:]):
            result = await original(connection, *args, **kwargs)
    finally:
        statement.uncommitted = not connection.is_closed() and connection.is_in_transaction()
    if original.__name__ == "execute":
        count = str(result).rpartition(" ")[2]  # of a command tag such as `UPDATE 3`
        statement.rows = int(count) if count.isdigit() else None
    elif not statement.writes:
        statement.rows = len(result) if original.__name__ == "fetch" else int(result is not None)
    return result


def _create_pool(original: Callable[..., None], pool: Any, /, *args: Any, **options: Any) -> None:
    original(pool, *args, **options)
    _pools[pool] = args, options


def _close_pool(original: Callable[[Any], Any], pool: Any) -> Any:
    _pools.pop(pool, None)
    return original(pool)


def _enter(module: Any) -> None:
    """Give each worker of a copy its own pools and connections.

    A proxy cannot await anything, so each worker opens its replacements before a request.
    """
    # A connection that a test shares is in the transaction that the test will roll back.
    shared_connections = [each for each in _origins if not each.is_closed() and each.is_in_transaction()]

    async def open_pool(args: Any, options: dict[str, Any]) -> Any:
        return await module.Pool(*args, **{**options, "loop": None, "min_size": 0})

    openers: dict[Any, Callable[[], Any]] = {each: _origins[each].open for each in shared_connections}
    openers.update({pool: functools.partial(open_pool, *arguments) for pool, arguments in _pools.items()})
    for shared, open_own in openers.items():
        copies.forward(shared, functools.partial(_run, open_own), is_persistent=True)


def _run(open_own: Callable[[], Any]) -> Any:
    return copies.worker().run(open_own())
