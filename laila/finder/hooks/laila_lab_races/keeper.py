"""The process that runs the lab's SQL on a shadow database, with the project's own driver and credentials.

It removes the database as soon as its link closes, so also when the lab is interrupted or killed.
"""

from __future__ import annotations

import shutil
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from . import link, tracing

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence


class _ShadowOwner:
    def __init__(self, database: tracing.Database) -> None:
        self._database = database
        self._connections: dict[str, tuple[tracing.Execute, Callable[[], object]]] = {}
        self._removal: tuple[str, Sequence[str]] | None = None

    def query(self, database: str, statements: Sequence[str]) -> Any:
        if database not in self._connections:
            self._connections[database] = self._database.connect(database)
        return tracing.query(self._connections[database][0], statements)

    def query_once(self, database: str, statements: Sequence[str]) -> Any:
        execute, close = self._database.connect(database)
        try:
            return tracing.query(execute, statements)
        finally:
            close()

    def at_exit(self, database: str, statements: Sequence[str]) -> None:
        self._removal = database, statements

    def remove(self) -> None:
        while self._connections:
            _, (_, close) = self._connections.popitem()
            with suppress(Exception):  # it may be broken
                close()
        removal, self._removal = self._removal, None
        if removal:
            self.query(*removal)


def serve(database: tracing.Database, shadow: str, directory: str) -> None:
    keeper = _ShadowOwner(database)
    try:
        lab = link.Link("keeper", shadow=shadow, directory=directory)
        lab.serve({name: getattr(keeper, name) for name in ("query", "query_once", "at_exit", "remove")})
    finally:
        shutil.rmtree(directory, ignore_errors=True)
        keeper.remove()
