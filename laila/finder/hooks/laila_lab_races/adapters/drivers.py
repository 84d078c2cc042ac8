"""DB-API drivers that the application uses directly, or through a small ORM such as peewee.

The connections of Django and SQLAlchemy are left alone, because their own adapters record them.
"""

from __future__ import annotations

import functools
import inspect
import itertools
import os
import re
import weakref
from contextlib import closing, nullcontext, suppress
from importlib import import_module
from typing import TYPE_CHECKING, Any

from .. import copies, sources, tracing

if TYPE_CHECKING:
    from collections.abc import Callable

_SETTINGS = ("row_factory", "text_factory", "cursor_factory", "isolation_level", "autocommit")
_SESSION_SETTING = re.compile(
    r"(?i)\s*(?:(?:re)?set\s+(?!\s|local|statement\s|transaction|constraints|global|persist|password|default|@)"
    r"|pragma\s+foreign_keys\s*=)[^;]*[\s;]*"
)
_CALLERS = 12
_connections: weakref.WeakSet[Any] = weakref.WeakSet()


def is_called_by_orm() -> bool:
    """Whether a library that has its own adapter, or whose statements are not the application's, is connecting."""
    callers = itertools.islice(sources.current_frames(), _CALLERS)
    libraries = "django.db.", "sqlalchemy.", "aiosqlite.", "coverage."
    return any(str(frame.f_globals.get("__name__")).startswith(libraries) for frame, _ in callers)


class Origin:
    """The way in which a connection was opened. `connect` opens another database in the same way."""

    def __init__(self, protocol: str, server: str, name: str, connect: Callable[[str], Any]) -> None:
        self.database = tracing.Database(protocol, server, name, "SQL", self._connect_keeper)
        self._connect = connect
        self._settings: dict[str, tuple[Any, Any]] = {}

    def note_setting(self, query: str, args: Any, kwargs: Any) -> None:
        self._settings.pop(query, None)
        self._settings[query] = args, kwargs

    def repeat_settings(self, connection: Any) -> None:
        """Give a new connection the isolation level, the search path and so on that SQL has given the original."""
        with tracing.untraced(), closing(connection.cursor()) as cursor:
            for args, kwargs in self._settings.values():
                cursor.execute(*args, **kwargs)
            connection.commit()

    def open(self, as_usual: Callable[[], Any], in_place: Callable[[str], Any] | None = None) -> Any:
        """Open a traced connection; in a copy, to the shadow.

        `in_place` replaces `connect` if the connection object exists already.
        """
        if is_called_by_orm():
            return as_usual()
        return self.open_shadow(in_place) if copies.has_shadow() else self._adopt(as_usual())

    def open_shadow(self, in_place: Callable[[str], Any] | None = None) -> Any:
        with copies.connecting(self.database) as shadow:
            connection = (in_place or self._connect)(shadow)
        copies.require_shadow(tracing.executor_of(connection))
        connection.rollback()
        copies.worker().cleanup.callback(_roll_back, connection)
        return self._adopt(connection)

    def _adopt(self, connection: Any) -> Any:
        connection.laila_lab_origin = self
        _connections.add(connection)
        return connection

    def _connect_keeper(self, name: str) -> tuple[tracing.Execute, Callable[[], None]]:
        connection = self._connect(name)
        if self.database.protocol == tracing.MYSQL:
            connection.autocommit(True)
        elif hasattr(connection, "autocommit"):
            connection.autocommit = True
        else:
            connection.isolation_level = None
        return tracing.executor_of(connection), connection.close


def _roll_back(connection: Any) -> None:
    with suppress(Exception):  # usually it is closed
        connection.rollback()


def _enter() -> None:
    """Replace the connections in pools and global variables."""
    for connection in list(_connections):
        settings = {}
        for name in _SETTINGS:
            with suppress(Exception):  # it is closed, or its driver has no such setting
                if not inspect.ismethod(value := getattr(connection, name)):
                    settings[name] = value
        copies.forward(connection, functools.partial(_reopen, connection.laila_lab_origin, settings))


def _reopen(origin: Origin, settings: dict[str, Any]) -> Any:
    connection = origin.open_shadow()
    origin.repeat_settings(connection)
    for name, value in settings.items():
        setattr(connection, name, value)
    copies.worker().on_success.append(lambda: in_transaction(connection) and connection.commit())
    return connection


copies.ON_ENTRY.append(_enter)


# -- statements


def trace_cursors(owner: Any) -> None:
    for name in ("execute", "executemany"):
        tracing.wrap(owner, name, _execute)


def trace_transactions(owner: Any) -> None:
    for name in ("commit", "rollback"):
        tracing.wrap(owner, name, functools.partial(_end, name.upper()))


def _execute(original: Callable[..., Any], cursor: Any, /, *args: Any, **kwargs: Any) -> Any:
    trace = tracing.current()
    connection = cursor.connection
    query = query_in(args, kwargs)
    if query is None or not hasattr(connection, "laila_lab_origin"):
        return original(cursor, *args, **kwargs)
    if trace is None:
        result = original(cursor, *args, **kwargs)
        if isinstance(query, str) and _SESSION_SETTING.fullmatch(query) and not copies.is_copy():
            connection.laila_lab_origin.note_setting(query, args, kwargs)
        return result
    database = connection.laila_lab_origin.database
    statement = tracing.Statement(text_of(query, cursor), database.protocol, id(connection))
    try:
        with tracing.executing(
            trace, statement, (args[1:], kwargs), cursor, database, tracing.executor_of(connection)
        ):
            return original(cursor, *args, **kwargs)
    finally:
        statement.uncommitted = in_transaction(connection)


def query_in(args: Any, kwargs: Any) -> Any:
    return args[0] if args else kwargs.get("query")


def text_of(query: Any, cursor: Any) -> str:
    if isinstance(query, (bytes, bytearray)):
        return query.decode(errors="replace")
    return str(query.as_string(cursor) if hasattr(query, "as_string") else query)


def in_transaction(connection: Any) -> bool:
    protocol = connection.laila_lab_origin.database.protocol
    with suppress(Exception):  # it is closed
        if protocol == tracing.POSTGRES:
            return not connection.closed and bool(connection.info.transaction_status)
        if protocol == tracing.MYSQL:
            return connection.open and bool(connection.server_status & 1)
        return bool(connection.in_transaction)
    return False


def _end(verb: str, original: Callable[[Any], None], connection: Any) -> None:
    with tracing.ending(verb, connection) if hasattr(connection, "laila_lab_origin") else nullcontext():
        original(connection)


@functools.lru_cache(None)
def _traced_cursor(kind: Any) -> Any:
    """Return a traced subclass of a cursor class, because the classes of a C extension cannot be changed."""
    trace_cursors(traced := type(kind.__name__, (kind,), {}))
    return traced


def _subclass_of(kind: Any, **members: Any) -> Any:
    def enter(connection: Any) -> Any:
        return kind.__enter__(connection.laila_lab_self)

    def leave(connection: Any, error: Any, *details: Any) -> Any:
        with tracing.ending("ROLLBACK" if error else "COMMIT", connection.laila_lab_self), tracing.untraced():
            return kind.__exit__(connection.laila_lab_self, error, *details)

    # In a copy, this property leads from a shared connection to the worker's own.
    members.update(__enter__=enter, __exit__=leave, laila_lab_self=property(lambda connection: connection))
    trace_transactions(traced := type(kind.__name__, (kind,), members))
    return traced


# -- the drivers


def hook_sqlite(module: Any) -> None:
    @functools.lru_cache(None)
    def traced(kind: Any) -> Any:
        def cursor(connection: Any, factory: Any = module.Cursor) -> Any:
            return kind.cursor(connection, _traced_cursor(factory) if isinstance(factory, type) else factory)

        return _subclass_of(
            kind,
            cursor=cursor,
            execute=lambda connection, *args: connection.cursor().execute(*args),
            executemany=lambda connection, *args: connection.cursor().executemany(*args),
        )

    def connect(original: Callable[..., Any], database: Any, *args: Any, **kwargs: Any) -> Any:
        if is_called_by_orm() or "factory" in kwargs or len(args) > 3:
            return original(database, *args, **kwargs)
        kwargs["factory"] = traced(module.Connection)
        in_copy = {**kwargs, "check_same_thread": False}
        origin = Origin(
            tracing.SQLITE, "", os.fsdecode(database), lambda name: original(name, *args, **in_copy)
        )
        return origin.open(lambda: original(database, *args, **kwargs))

    tracing.wrap(module, "connect", connect)


def postgres_origin(options: dict[str, Any], connect: Callable[[str], Any]) -> Origin:
    name = options.get("dbname") or options.get("database") or ""
    return Origin(tracing.POSTGRES, f"{options.get('host')}:{options.get('port')}", name, connect)


def hook_psycopg2(module: Any) -> None:
    @functools.lru_cache(None)
    def traced(kind: Any) -> Any:
        def cursor(
            connection: Any, name: Any = None, cursor_factory: Any = None, *args: Any, **kwargs: Any
        ) -> Any:
            factory = cursor_factory or connection.cursor_factory or module.extensions.cursor
            factory = _traced_cursor(factory) if isinstance(factory, type) else factory
            return kind.cursor(connection, name, factory, *args, **kwargs)

        return _subclass_of(kind, cursor=cursor)

    def connect(original: Callable[..., Any], dsn: Any = None, *args: Any, **kwargs: Any) -> Any:
        if is_called_by_orm() or args or kwargs.keys() & {"connection_factory", "async", "async_"}:
            return original(dsn, *args, **kwargs)
        kwargs["connection_factory"] = traced(module.extensions.connection)
        key = "database" if "database" in kwargs else "dbname"
        options = {**module.extensions.parse_dsn(dsn or ""), **kwargs}
        origin = postgres_origin(options, lambda name: original(dsn, **{**kwargs, key: name}))
        return origin.open(lambda: original(dsn, **kwargs))

    tracing.wrap(module, "connect", connect)


def hook_pymysql(module: Any) -> None:
    def create(original: Callable[..., None], connection: Any, /, *args: Any, **kwargs: Any) -> None:
        def initialize(target: Any, database: Any) -> Any:
            original(target, *args, **{**kwargs, key: database})
            return target

        kind = type(connection)
        key = "db" if "db" in kwargs else "database"
        server = f"{kwargs.get('host')}:{kwargs.get('port')}"
        origin = Origin(
            tracing.MYSQL, server, kwargs.get(key) or "", lambda name: initialize(object.__new__(kind), name)
        )
        origin.open(
            lambda: initialize(connection, kwargs.get(key)), functools.partial(initialize, connection)
        )

    tracing.wrap(module.Connection, "__init__", create)
    trace_cursors(import_module("pymysql.cursors").Cursor)
    trace_transactions(module.Connection)
