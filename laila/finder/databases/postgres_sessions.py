"""Short-lived connections to the databases of a PostgreSQL server.

DROP DATABASE and CREATE DATABASE … TEMPLATE wait five seconds for other sessions to leave, and then fail. The lab's
connections are therefore closed every second, even if they are used all the time.
"""

from __future__ import annotations

import re
import threading
from pathlib import Path
from typing import Any

import psycopg

from laila.errors import LabError
from laila.finder.databases.endpoint import Endpoint, LoginRefused, TooOld
from laila.finder.databases.postgres_sql import SESSION

_LIFETIME = 1.0
_MAX_CONNECTIONS = 8
_REFUSAL = re.compile("authentication|password|pg_hba|does not exist|not permitted|permission denied")
"""Matches the messages of a refused login. libpq gives no error code for a failed connection."""


class NotInstalled(LabError):
    """The database lacks the lab's log."""


class PostgresSessions:
    """Runs statements in any database of a server. The connections to the `pinned` databases stay open."""

    def __init__(self, endpoint: Endpoint) -> None:
        self.pinned: set[str] = set()
        self._endpoint = endpoint
        self._connections: dict[str, psycopg.Connection[Any]] = {}
        self._lock = threading.RLock()
        self._timer: threading.Timer | None = None

    def run(self, database: str, statements: str, *, repeatable: bool = True) -> list[Any]:
        """Run statements in one round trip and one transaction, and return the rows of the last."""
        with self._lock:
            was_open = database in self._connections
            connection = self._connections.get(database) or self._connect(database)
            try:
                cursor = connection.execute(statements.encode())
                while cursor.nextset():
                    pass
                return cursor.fetchall() if cursor.description else []
            except psycopg.Error as error:
                if connection.closed:
                    self.disconnect(database)
                    if was_open and repeatable:
                        return self.run(database, statements)
                # The server's message may quote a row.
                kind = NotInstalled if error.sqlstate in ("42883", "42P01") else LabError
                raise kind(f"PostgreSQL failed in the database {database}: {type(error).__name__}") from None

    def disconnect(self, database: str) -> None:
        """Close the connection to a database, if there is one."""
        with self._lock:
            if connection := self._connections.pop(database, None):
                connection.close()

    def close(self) -> None:
        """Close all connections."""
        self.pinned.clear()
        self._expire()

    def _connect(self, database: str) -> psycopg.Connection[Any]:
        unpinned = [name for name in self._connections if name not in self.pinned]
        if len(unpinned) >= _MAX_CONNECTIONS:
            self.disconnect(unpinned[-1])
        try:
            connection = self._dial(database)
            self._connections[database] = connection
            if connection.info.server_version < 12_00_00:
                raise TooOld("the lab reads rows from PostgreSQL 12 and later; use a newer `image:`")
            connection.execute(SESSION.encode())
        except psycopg.Error as error:
            self.disconnect(database)
            reason = str(error).partition("\n")[0].rpartition("failed: ")[2]
            kind = LoginRefused if _REFUSAL.search(reason) else LabError
            raise kind(f"cannot connect to PostgreSQL: {reason}") from None
        self._schedule()
        return connection

    def _dial(self, database: str) -> psycopg.Connection[Any]:
        endpoint = self._endpoint
        return psycopg.connect(
            host=str(Path(endpoint.host).parent) if endpoint.is_unix else endpoint.host,
            hostaddr="",  # PGHOSTADDR would lead to another server
            port=endpoint.port,
            user=endpoint.login.user,
            password=endpoint.login.password,
            dbname=database,
            application_name="laila_lab",
            client_encoding="UTF8",
            connect_timeout=10,
            autocommit=True,
            prepare_threshold=None,
        )

    def _schedule(self) -> None:
        if self._timer is None and self._connections:
            self._timer = threading.Timer(_LIFETIME, self._expire)
            self._timer.daemon = True
            self._timer.start()

    def _expire(self) -> None:
        with self._lock:
            if self._timer is not None:
                self._timer.cancel()
                self._timer = None
            for database in self._connections.keys() - self.pinned:
                self.disconnect(database)
            self._schedule()
