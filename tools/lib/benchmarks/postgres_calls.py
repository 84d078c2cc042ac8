"""The calls with plain psycopg, on a table of names and values. A lock is an advisory one, and a watch uses NOTIFY."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import psycopg

from .call_contender import Calls
from .works import check

_UPSERT = "ON CONFLICT (name) DO UPDATE SET value = excluded.value"
_PUT = f"INSERT INTO plain VALUES (%s, %b) {_UPSERT}"  # noqa: S608
_GET = "SELECT value FROM plain WHERE name = %s"
_PREFIX = "FROM plain WHERE name >= %s AND name < %s"


def _bounds(prefix: str) -> tuple[str, str]:
    return prefix, f"{prefix}\U0010ffff"


class PostgresCalls(Calls):
    def __init__(self, address: str) -> None:
        self._address = address
        self._cursor: Any = psycopg.connect(address, autocommit=True).cursor(binary=True)
        self._cursor.execute('CREATE TABLE plain (name text COLLATE "C" PRIMARY KEY, value bytea)')
        self._watched: set[str] = set()
        self._async: Any = None

    def _column(self, query: str, *arguments: object) -> list[Any]:
        return [row[0] for row in self._cursor.execute(query, arguments).fetchall()]

    async def _execute_async(self, query: str, *arguments: object) -> Any:
        self._async = self._async or await psycopg.AsyncConnection.connect(self._address, autocommit=True)
        return await self._async.execute(query, arguments, binary=True)

    def put(self, name: str, value: bytes) -> None:
        notify = " RETURNING pg_notify('plain', name)" if name in self._watched else ""
        self._cursor.execute(_PUT + notify, (name, value))

    def get(self, name: str) -> Any:
        return self._column(_GET, name)[0]

    def reverse(self, name: str) -> None:
        value, version = self._cursor.execute(
            "SELECT value, xmin::text FROM plain WHERE name = %s", [name]
        ).fetchone()
        self._cursor.execute(
            "UPDATE plain SET value = %b WHERE name = %s AND xmin::text = %s", (value[::-1], name, version)
        )
        check(self._cursor.rowcount == 1, "an update without competitors has failed")

    def put_many(self, values: Mapping[str, bytes]) -> None:
        query = f"INSERT INTO plain SELECT * FROM unnest(%b::text[], %b::bytea[]) {_UPSERT}"  # noqa: S608
        self._cursor.execute(query, (list(values), list(values.values())))

    def get_many(self, names: Sequence[str]) -> list[bytes]:
        query = "SELECT name, value FROM plain WHERE name = ANY(%b::text[])"
        found = dict(self._cursor.execute(query, [list(names)]).fetchall())
        return [found[name] for name in names]

    def names(self, prefix: str) -> list[str]:
        return self._column(f"SELECT name {_PREFIX} ORDER BY name", *_bounds(prefix))

    def read_prefix(self, prefix: str) -> list[bytes]:
        return self._column(f"SELECT value {_PREFIX} ORDER BY name", *_bounds(prefix))

    def remove_prefix(self, prefix: str) -> int:
        return int(self._cursor.execute(f"DELETE {_PREFIX}", _bounds(prefix)).rowcount)

    @contextlib.contextmanager
    def lock(self, name: str) -> Iterator[None]:
        self._cursor.execute("SELECT pg_advisory_lock(hashtext(%s))", [name])
        yield
        self._cursor.execute("SELECT pg_advisory_unlock(hashtext(%s))", [name])

    def watch(self, name: str) -> Iterator[bytes]:
        def values() -> Iterator[bytes]:
            while True:
                if any(notice.payload == name for notice in list(listener.notifies(stop_after=1))):
                    yield listener.execute(_GET, [name], binary=True).fetchone()[0]

        listener: Any = psycopg.connect(self._address, autocommit=True)
        listener.execute("LISTEN plain")
        self._watched.add(name)
        return values()

    async def put_async(self, name: str, value: bytes) -> None:
        await self._execute_async(_PUT, name, value)

    async def get_async(self, name: str) -> Any:
        return (await (await self._execute_async(_GET, name)).fetchone())[0]

    async def read_prefix_async(self, prefix: str) -> list[bytes]:
        rows = await self._execute_async(f"SELECT value {_PREFIX} ORDER BY name", *_bounds(prefix))
        return [row[0] for row in await rows.fetchall()]

    def reader(self, name: str) -> str:
        return f"""
import psycopg, sys
sys.stdout.buffer.write(psycopg.connect({self._address!r}).execute({_GET!r}, [{name!r}]).fetchone()[0])
"""
