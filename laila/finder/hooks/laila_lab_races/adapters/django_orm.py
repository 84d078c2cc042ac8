"""Django's database backends, with any driver."""

from __future__ import annotations

import functools
from importlib import import_module
from typing import TYPE_CHECKING, Any

from .. import copies, tracing

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

_LOADS = "the statement that has loaded each model instance"


def hook(module: Any) -> None:
    for name in ("execute", "executemany"):
        tracing.wrap(module.utils.CursorWrapper, name, _execute)
    for name in ("commit", "rollback"):
        tracing.wrap(module.BaseDatabaseWrapper, name, functools.partial(_end, name.upper()))
    copies.ON_ENTRY.append(lambda: tracing.wrap(module.BaseDatabaseWrapper, "connect", _connect_to_shadow))
    copies.ON_ENTRY.append(_follow_objects)


def _follow_objects() -> None:
    """Link each `save()` to the query that has loaded its object, which is the read of a lost update."""
    models = import_module("django.db.models")
    models.signals.post_init.connect(_note_load)
    tracing.wrap(models.Model, "save", _save)


def _note_load(instance: Any, **_: Any) -> None:
    if isinstance(worker := tracing.current(), copies.Worker) and worker.statements:
        worker.own(_LOADS, dict)[id(instance)] = worker.statements[-1]


def _save(original: Callable[..., Any], instance: Any, /, *args: Any, **kwargs: Any) -> Any:
    worker = tracing.current()
    if not isinstance(worker, copies.Worker) or instance._state.adding:
        return original(instance, *args, **kwargs)
    load = worker.own(_LOADS, dict).get(id(instance))
    first = len(worker.statements)
    try:
        return original(instance, *args, **kwargs)
    finally:
        for statement in worker.statements[first:] if load else ():
            # A receiver of a signal may have saved another object meanwhile.
            statement.load_stack = statement.load_stack or load.stack


def _execute(original: Callable[..., Any], cursor: Any, sql: Any, *args: Any, **kwargs: Any) -> Any:
    if (trace := tracing.current()) is None:
        return original(cursor, sql, *args, **kwargs)
    backend = cursor.db
    database = _database_of(backend)
    text = sql if isinstance(sql, str) else ""
    statement = tracing.Statement(text, database.protocol, id(backend), uncommitted=not backend.autocommit)
    execute = tracing.executor_of(backend.connection)
    with tracing.executing(trace, statement, args, cursor.cursor, database, execute):
        return original(cursor, sql, *args, **kwargs)


def _end(verb: str, original: Callable[[Any], None], backend: Any) -> None:
    with tracing.ending(verb, backend):
        original(backend)


def _database_of(backend: Any) -> tracing.Database:
    settings = getattr(backend, "laila_lab_settings", backend.settings_dict)

    def connect(name: str) -> tuple[tracing.Execute, Callable[[], None]]:
        """Connect without the signal `connection_created`, whose receivers would use the test's database."""
        own = type(backend)(_settings_for(settings, name), backend.alias)
        own.connection = own.get_new_connection(own.get_connection_params())
        own.set_autocommit(True)
        return tracing.executor_of(own.connection), own.connection.close

    protocol = tracing.PROTOCOLS.get(backend.vendor, backend.vendor)
    server = f"{settings['HOST']}:{settings['PORT']}"
    return tracing.Database(protocol, server, str(settings["NAME"]), "Django", connect)


def _settings_for(settings: Mapping[str, Any], name: str) -> dict[str, Any]:
    options = {key: value for key, value in settings["OPTIONS"].items() if key != "pool"}
    return {**settings, "NAME": name, "OPTIONS": options, "CONN_MAX_AGE": None}


def _connect_to_shadow(original: Callable[[Any], None], backend: Any) -> None:
    def open_checked(parameters: Any) -> Any:
        with copies.connecting(database):
            connection = type(backend).get_new_connection(backend, parameters)
        copies.require_shadow(tracing.executor_of(connection))
        connection.rollback()
        return connection

    database = _database_of(backend)
    vars(backend).setdefault("laila_lab_settings", backend.settings_dict)
    with copies.connecting(database) as shadow:
        backend.settings_dict = _settings_for(backend.settings_dict, shadow)
    backend.get_new_connection = open_checked
    with tracing.untraced():
        original(backend)
