"""SQLAlchemy from version 1.4 on, with any driver, and so also Flask-SQLAlchemy and SQLModel.

A test often shares its session or its connection with the application, in order to roll everything back. In a copy,
each request gets its own instead, which really commits.
"""

from __future__ import annotations

import contextvars
import functools
import weakref
from collections import UserDict
from contextlib import suppress
from importlib import import_module
from typing import TYPE_CHECKING, Any, NamedTuple

from .. import copies, link, observation, origins, tracing
from . import unflushed

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

_CHANGES = "the origin of each change that has not been flushed"
_LOADS = "the query that has loaded each object"
_CANNOT_COPY = (
    "its test leaves an object unflushed that cannot be copied (call session.flush() before the request)"
)
_is_flushing = contextvars.ContextVar("laila_lab_is_flushing", default=False)
_dialects: weakref.WeakSet[Any] = weakref.WeakSet()
_connections: weakref.WeakSet[Any] = weakref.WeakSet()
_sessions: weakref.WeakSet[Any] = weakref.WeakSet()
_scoped_sessions: weakref.WeakSet[Any] = weakref.WeakSet()
_unflushed: weakref.WeakKeyDictionary[Any, unflushed.Changes | None] = weakref.WeakKeyDictionary()
"""The changes that each session had before the current request; None if they cannot be copied."""


def hook_engines(module: Any) -> None:
    tracing.wrap(module.Connection, "__init__", _create_connection)
    copies.ON_ENTRY.append(_enter)


def hook_sessions(module: Any) -> None:
    tracing.wrap(module.Session, "__init__", _create_session)
    tracing.wrap(module.Session, "flush", _flush)
    observation.ON_REQUEST.append(_save_unflushed)
    copies.ON_ENTRY.append(_follow_objects)


def hook_scopes(module: Any) -> None:
    tracing.collect_instances(module.scoped_session, _scoped_sessions)


def _adopt(engine: Any) -> None:
    """Trace an engine, and in a copy lead it to the shadow.

    This waits for its first connection, because `create_engine` inspects the code of `Engine.__init__`.
    """
    if engine.dialect not in _dialects:
        _dialects.add(engine.dialect)
        tracing.wrap(engine.dialect, "connect", functools.partial(_remember_arguments, engine.dialect))
        for name in ("do_execute", "do_executemany", "do_execute_no_params"):
            tracing.wrap(engine.dialect, name, _execute)
        for verb in ("COMMIT", "ROLLBACK"):
            tracing.wrap(engine.dialect, f"do_{verb.lower()}", functools.partial(_end, verb))
    if copies.has_shadow() and not isinstance(engine.pool, _WorkerPools):
        _lead_to_shadow(engine)
        engine.pool = _WorkerPools(engine.pool)


def _remember_arguments(dialect: Any, connect: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    dialect.laila_lab_arguments = args, kwargs
    return connect(*args, **kwargs)


def _create_connection(original: Callable[..., None], connection: Any, /, *args: Any, **kwargs: Any) -> None:
    with link.reporting_errors("hook into an engine of SQLAlchemy"):
        _adopt(args[0] if args else kwargs["engine"])
    original(connection, *args, **kwargs)
    _connections.add(connection)
    # With further arguments, it only borrows a connection.
    if copies.has_shadow() and len(args) == 1 and not kwargs.get("connection"):
        _after_request(connection.close)


def _create_session(original: Callable[..., None], session: Any, /, *args: Any, **kwargs: Any) -> None:
    original(session, *args, **kwargs)
    session.laila_lab_arguments = args, kwargs
    _sessions.add(session)
    if copies.has_shadow():
        _after_request(session.close)


# -- the test's own changes


def _save_unflushed() -> None:
    _unflushed.clear()
    for session in list(_sessions):
        try:
            if session.new or session.dirty or session.deleted:
                _unflushed[session] = unflushed.Changes(session)
        except Exception:  # this matters only if the request flushes that session
            _unflushed[session] = None


def _flush(original: Callable[..., None], session: Any, /, *args: Any, **kwargs: Any) -> None:
    """Note if a request flushes changes of its test. Those in a session that it does not share never reach it."""
    trace = tracing.current()
    if isinstance(trace, observation.Observation) and session in _unflushed:
        if changes := _unflushed.pop(session):
            context = contextvars.copy_context()
            trace.unflushed.append(functools.partial(_commit_unflushed, session, changes, context))
        else:
            trace.obstacle = _CANNOT_COPY
    token = _is_flushing.set(True)
    try:
        original(session, *args, **kwargs)
    finally:
        _is_flushing.reset(token)


def _commit_unflushed(session: Any, changes: unflushed.Changes, context: contextvars.Context) -> None:
    """Commit the test's changes in the context of their flush, in which Flask-SQLAlchemy finds its engines."""

    def commit() -> None:
        changes.repeat_in(session)
        session.commit()

    context.run(tracing.CURRENT.set, copies.worker())
    context.run(_run, commit)


# -- objects


class _Change(NamedTuple):
    session: int
    verb: str
    table: str
    attribute: str


class _Source(NamedTuple):
    """The code that has changed an object, and the stack of the query that had loaded it."""

    origin: origins.Origin
    load_stack: Sequence[tuple[str, int, str]]


def _follow_objects() -> None:
    """Link each write to the code that has changed its object, because any later code may flush the session."""
    orm = import_module("sqlalchemy.orm")
    listen = import_module("sqlalchemy.event").listen
    listen(orm.Session, "transient_to_pending", lambda _, instance: _note_change("INSERT", instance))
    listen(orm.Mapper, "load", _note_load)
    listen(orm.Mapper, "refresh", _note_load)
    listen(orm.Session, "after_flush", _forget_changes)
    tracing.wrap(orm.Session, "delete", _delete)
    tracing.wrap(orm.attributes.InstrumentedAttribute, "__set__", _assign)


def _note_load(instance: Any, *_: Any) -> None:
    if isinstance(worker := tracing.current(), copies.Worker) and worker.statements:
        worker.own(_LOADS, dict)[id(instance)] = worker.statements[-1].stack


def _forget_changes(session: Any, _: Any) -> None:
    changes = _changes()
    for change in [change for change in changes if change.session == session.hash_key]:
        del changes[change]


def _delete(original: Callable[..., None], session: Any, instance: Any) -> None:
    original(session, instance)
    _note_change("DELETE", instance)


def _assign(original: Callable[..., None], attribute: Any, instance: Any, value: Any) -> None:
    original(attribute, instance, value)
    if import_module("sqlalchemy").inspect(instance).attrs[attribute.key].history.has_changes():
        _note_change("UPDATE", instance, origins.snake_case(attribute.key))


def _changes() -> dict[_Change, _Source]:
    worker = tracing.current()
    return worker.own(_CHANGES, dict) if isinstance(worker, copies.Worker) else {}


def _note_change(verb: str, instance: Any, attribute: str = "") -> None:
    state = import_module("sqlalchemy").inspect(instance)
    changes = _changes()
    for table in state.mapper.tables if state.has_identity or verb == "INSERT" else ():
        change = _Change(state.session_id, verb, origins.snake_case(table.name), attribute)
        if change not in changes:
            changes[change] = _Source(origins.Origin(), _load_stack(instance) if verb == "UPDATE" else ())


def _load_stack(instance: Any) -> Any:
    worker = tracing.current()
    return worker.own(_LOADS, dict).get(id(instance), ()) if isinstance(worker, copies.Worker) else ()


def _link_to_change(statement: tracing.Statement) -> None:
    """Give a statement the source of the change that it flushes. A timestamp counts only if nothing else does."""
    if not (changes := _changes()) or not (target := origins.target_of(statement.text)):
        return
    flushed = [change for change in changes if (change.verb, change.table) == (target.verb, target.table)]
    if first := max(flushed, key=lambda change: change.attribute in target.own_columns, default=None):
        statement.callers = changes[first].origin.callers(target)
        statement.load_stack = changes[first].load_stack


# -- statements


def _execute(original: Callable[..., Any], cursor: Any, statement: str, *args: Any, **kwargs: Any) -> Any:
    context: Any = kwargs.get("context", args[-1] if args else None)
    if (trace := tracing.current()) is None or not hasattr(context, "root_connection"):
        return original(cursor, statement, *args, **kwargs)
    database = _database_of(context.root_connection.engine)
    connection = _unpooled(context.root_connection.connection)
    is_autocommit = any(getattr(connection, name, None) is True for name in ("autocommit", "autocommit_mode"))
    recorded = tracing.Statement(statement, database.protocol, id(connection), uncommitted=not is_autocommit)
    # SQLite's compiler leaves FOR UPDATE out of the text.
    recorded.locks_rows = (
        getattr(getattr(context.compiled, "statement", None), "_for_update_arg", None) is not None
    )
    if recorded.writes and _is_flushing.get():
        _link_to_change(recorded)
    with tracing.executing(trace, recorded, args[:1], cursor, database, tracing.executor_of(connection)):
        return original(cursor, statement, *args, **kwargs)


def _end(verb: str, original: Callable[[Any], None], connection: Any) -> None:
    with tracing.ending(verb, _unpooled(connection)):
        original(connection)


def _unpooled(connection: Any) -> Any:
    return getattr(connection, "dbapi_connection", connection)


def _database_of(engine: Any) -> tracing.Database:
    url = engine.url
    protocol = tracing.PROTOCOLS.get(engine.name, engine.name)
    connect = functools.partial(_connect_keeper, engine)
    return tracing.Database(protocol, f"{url.host}:{url.port}", url.database or "", "SQLAlchemy", connect)


# -- other databases


def _connect_to(dialect: Any, database: str, /, *args: Any, **kwargs: Any) -> Any:
    if dialect.name == "sqlite":
        args = (database, *args[1:])
        kwargs["check_same_thread"] = False
    else:
        default = "dbname" if dialect.driver.startswith("psycopg") else "database"
        kwargs[next((key for key in ("dbname", "database", "db") if key in kwargs), default)] = database
    return type(dialect).connect(dialect, *args, **kwargs)


def _in_greenlet(function: Callable[..., Any], *args: Any) -> Any:
    """Return an awaitable in which SQLAlchemy's synchronous API works with an asynchronous driver."""
    return import_module("sqlalchemy.util").greenlet_spawn(function, *args)


def _connect_keeper(engine: Any, name: str) -> tuple[tracing.Execute, Callable[[], None]]:
    loop = copies.new_event_loop() if engine.dialect.is_async else None

    def run(function: Callable[..., Any], *args: Any) -> Any:
        return loop.run_until_complete(_in_greenlet(function, *args)) if loop else function(*args)

    connect = functools.partial(_connect_to, engine.dialect, name)
    if engine.name != "sqlite" and hasattr(engine.dialect, "laila_lab_arguments"):
        # The application's listeners expect its schema, as with pgvector, and must not change the maintenance database.
        args, kwargs = engine.dialect.laila_lab_arguments
        connection = run(functools.partial(connect, *args, **kwargs))
    else:  # in SQLite, they define the functions that the schema uses
        engine.dialect.connect = connect
        connection = run(engine.pool.recreate().connect)
        run(connection.rollback)
    run(engine.dialect.set_isolation_level, _unpooled(connection), "AUTOCOMMIT")
    return functools.partial(run, tracing.executor_of(connection)), functools.partial(
        run, _unpooled(connection).close
    )


def _enter() -> None:
    for session in list(_sessions):
        copies.forward(session, functools.partial(_new_session, type(session), vars(session)))
    for registry in {scoped.registry for scoped in _scoped_sessions}:
        if isinstance(registry.registry, dict):  # otherwise its scope is the thread
            registry.registry = _WorkerScopes(registry.registry)
    for connection in list(_connections):
        options = connection.get_execution_options()
        copies.forward(connection, functools.partial(_new_connection, connection.engine, options))


def _lead_to_shadow(engine: Any) -> None:
    def connect(*args: Any, **kwargs: Any) -> Any:
        with copies.connecting(_database_of(engine)) as shadow:
            connection = _connect_to(engine.dialect, shadow, *args, **kwargs)
        copies.require_shadow(tracing.executor_of(connection))
        connection.rollback()
        return connection

    engine.dialect.connect = connect


class _WorkerPools:
    """A pool for each worker, because a pool may have a single connection, or belong to one event loop."""

    def __init__(self, pool: Any) -> None:
        self._original = pool

    def __getattr__(self, name: str) -> Any:
        return getattr(copies.worker().own(self, self._original.recreate, is_persistent=True), name)


class _WorkerScopes(UserDict):  # type: ignore[type-arg]  # Python 3.8 cannot subscript it
    """The sessions of a `scoped_session` for each worker, because a test may widen its scope to the application."""

    def __init__(self, sessions: dict[object, Any]) -> None:
        self._original = sessions

    @property
    def data(self) -> Any:  # type: ignore[override]  # nothing assigns to it
        return copies.worker().own(id(self), self._original.copy)


def _new_session(kind: Any, attributes: dict[str, Any]) -> Any:
    """Return a session like the test's, but without its listeners and its replaced methods."""
    session = object.__new__(kind)
    args, kwargs = attributes["laila_lab_arguments"]
    import_module("sqlalchemy.orm").Session.__init__(session, *args, **kwargs)
    for name, value in attributes.items():
        if name in ("bind", "autoflush", "expire_on_commit") or not hasattr(session, name):
            setattr(session, name, value)
    session.info.update(attributes.get("info", {}))
    _commit_after_request(session)
    return session


async def reloaded(value: Any) -> Any:
    """If a value is an object of the test's session, return the same row in the worker's own."""
    state = import_module("sqlalchemy").inspect(value, raiseerr=False) if _sessions else None
    if not getattr(state, "is_instance", False) or state is None or not state.persistent:
        return value
    load = functools.partial(state.session.get, type(value), state.identity)
    return await _in_greenlet(load) if any(dialect.is_async for dialect in _dialects) else load()


def _new_connection(engine: Any, options: Any) -> Any:
    connection = engine.connect().execution_options(**options)
    _commit_after_request(connection)
    return connection


def _commit_after_request(owner: Any) -> None:
    """Commit a session or a connection after the request, as the dependency that the test overrides may do."""
    worker = copies.worker()

    def commit() -> None:
        transaction = owner.get_transaction()
        if transaction is not None and transaction.is_active:
            transaction.commit()

    worker.on_success.append(functools.partial(_run, commit))


def _after_request(function: Callable[[], None]) -> None:
    def run() -> None:
        with suppress(Exception):  # the application or another cleanup may have closed it in its own way
            _run(function)

    copies.worker().cleanup.callback(run)


def _run(function: Callable[[], None]) -> None:
    if any(dialect.is_async for dialect in _dialects):
        copies.worker().run(_in_greenlet(function))
    else:
        function()
