"""A connection to MySQL or MariaDB that sends several statements in one round trip."""

from __future__ import annotations

import contextlib
import socket
from collections.abc import Iterator
from typing import Any

import pymysql
from pymysql.constants import CLIENT

from laila.errors import LabError
from laila.finder.databases.endpoint import Endpoint, LoginRefused

DUPLICATE_KEY = 1062
NO_TABLE = 1146
_REFUSALS = {1044, 1045, 1130, 1142, 1227, 1698, 1820, 1862, 3118, 4151}
# Triggers keep the mode in which they were created. This one is not strict, so it also accepts zero dates.
_DEFAULT_DURABILITY = (1, 1)
_SETTINGS = (
    "SET sql_mode = 'NO_AUTO_VALUE_ON_ZERO,ALLOW_INVALID_DATES', time_zone = '+00:00', foreign_key_checks = 0, "
    "innodb_lock_wait_timeout = 2, lock_wait_timeout = 1, sql_safe_updates = 0",
    "SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED",
)


class StatementFailed(LabError):
    """MySQL has reported an error. Its message is left out, because it may quote a row."""

    def __init__(self, number: int) -> None:
        super().__init__(
            f"MySQL failed with error {number}"
            if number not in (2003, 2006, 2013)
            else "MySQL is unreachable"
        )
        self.number = number


class MySqlSession:
    """One connection, which is opened again when it was lost. `connections` counts how often it was opened."""

    def __init__(self, endpoint: Endpoint) -> None:
        self.endpoint = endpoint
        self.connections = 0
        self.is_mariadb = False
        self._connection: Any = None
        self._durability: tuple[int, int] | None = None

    def run(self, *statements: str, repeatable: bool = True) -> list[Any]:
        """Run statements, and return the rows of each query among them. An error rolls the transaction back."""
        was_open = self._connection is not None
        try:
            if not was_open:
                self._connect()
            return self._execute(*statements)
        except pymysql.Error as error:
            if not self._roll_back() and was_open and repeatable:
                return self.run(*statements)
            number = next(iter(error.args), 0)
            if number in _REFUSALS:
                raise LoginRefused(f"MySQL has refused the account with error {number}") from None
            raise StatementFailed(number) from None

    def rows(self, query: str) -> Any:
        """Return the rows of one query."""
        return self.run(query)[0]

    def commit(self) -> None:
        """Commit without an fsync. The commit still reaches the kernel, so it survives a kill of the server."""
        relax, restore = self._flush_settings()
        try:
            self.run(relax, "COMMIT", restore, repeatable=False)
        except LabError:
            self.run(restore)
            raise

    @contextlib.contextmanager
    def without_fsync(self) -> Iterator[None]:
        """Turn off the fsync of commits for a moment. The server has this setting only for all sessions."""
        relax, restore = self._flush_settings()
        self.run(relax)
        try:
            yield
        finally:
            self.run(restore)

    def close(self) -> None:
        """Close the connection."""
        connection, self._connection = self._connection, None
        if connection is not None:
            connection.close()

    def _flush_settings(self) -> tuple[str, str]:
        statement = "SET GLOBAL innodb_flush_log_at_trx_commit = {}, GLOBAL sync_binlog = {}"
        return statement.format(2, 0), statement.format(*(self._durability or _DEFAULT_DURABILITY))

    def _connect(self) -> None:
        endpoint = self.endpoint
        self._connection = pymysql.connect(
            host=endpoint.host,
            port=endpoint.port,
            unix_socket=endpoint.host if endpoint.is_unix else None,
            user=endpoint.login.user,
            password=endpoint.login.password.encode(),
            database="mysql",
            charset="utf8mb4",
            autocommit=True,
            client_flag=CLIENT.MULTI_STATEMENTS,
            ssl_disabled=True,
            read_timeout=60,
            write_timeout=60,
            defer_connect=True,
        )
        # Told of a Unix socket, PyMySQL would send the password in a form that the tunnel's TCP end does not accept.
        self._connection.connect(_dial_unix(endpoint.host) if endpoint.leads_to_tcp else None)
        self.connections += 1
        self.is_mariadb = "MariaDB" in self._connection.get_server_info()
        [[durability]] = self._execute(*_SETTINGS, "SELECT @@innodb_flush_log_at_trx_commit, @@sync_binlog")
        if self._durability is None:  # a later connection may find what a lost one has relaxed
            self._durability = durability

    def _execute(self, *statements: str) -> list[Any]:
        cursor = self._connection.cursor()
        results = []
        cursor.execute(";".join(statements))
        while True:
            if cursor.description:
                results.append(cursor.fetchall())
            if not cursor.nextset():
                return results

    def _roll_back(self) -> bool:
        """Roll back, and return whether the connection still works."""
        try:
            self._connection.rollback()
        except pymysql.Error:
            self.close()
        return self._connection is not None


def _dial_unix(path: str) -> socket.socket:
    with socket.socket(socket.AF_UNIX) as connection:
        if connection.connect_ex(path):
            raise pymysql.OperationalError(2003)
        return connection.dup()
