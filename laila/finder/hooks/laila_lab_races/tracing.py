"""The types that adapters fill in, and the recording of one request's statements."""

from __future__ import annotations

import functools
import json
import re
import sys
import threading
import zlib
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass, field
from pathlib import Path
from time import CLOCK_MONOTONIC, clock_gettime
from typing import TYPE_CHECKING, Any

from .errors import sqlstate_of

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
    from weakref import WeakSet

    Execute = Callable[[str], Sequence[Sequence[Any]]]
    CacheEntries = dict[tuple[str, str], bytes | None]
    """Pickled values by the location of their cache and their key. None stands for a miss."""

POSTGRES = "PostgreSQL"
MYSQL = "MySQL"
SQLITE = "SQLite"
SMTP = "SMTP"
PROTOCOLS = {"postgresql": POSTGRES, "mysql": MYSQL, "mariadb": MYSQL, "sqlite": SQLITE}
"""The protocol for each name that Django or SQLAlchemy gives a kind of database."""
MAX_BODY = 1 << 16
_MAX_STATEMENT = 20_000
_WRITES = json.loads(Path(__file__).parent.with_name("writes.json").read_bytes())
"""The patterns that tell writes from reads. The lab generates them from `laila.lab.remote.protocols.writes`."""
_INERT = {protocol: re.compile(f"(?is){pattern}") for protocol, pattern in _WRITES["inert"].items()}
_WRITE = re.compile(f"(?is){_WRITES['write']}")


def now() -> float:
    """Read the one clock that neither freezegun nor time-machine replaces."""
    return clock_gettime(CLOCK_MONOTONIC)


def wrap(owner: Any, name: str, wrapper: Callable[..., Any]) -> None:
    """Replace a function with a wrapper, whose first argument is the original."""
    original = getattr(owner, name)
    setattr(
        owner, name, functools.wraps(original)(lambda *args, **kwargs: wrapper(original, *args, **kwargs))
    )


def wrap_async(owner: Any, name: str, wrapper: Callable[..., Any]) -> None:
    """Replace a coroutine function with a wrapper that is one too. The wrapper's first argument is the original."""
    original = getattr(owner, name)

    @functools.wraps(original)
    async def call(*args: Any, **kwargs: Any) -> Any:
        return await wrapper(original, *args, **kwargs)

    setattr(owner, name, call)


def collect_instances(kind: Any, instances: WeakSet[Any]) -> None:
    def create(original: Callable[..., None], instance: Any, /, *args: Any, **kwargs: Any) -> None:
        original(instance, *args, **kwargs)
        instances.add(instance)

    wrap(kind, "__init__", create)


@dataclass(frozen=True)
class Database:
    """A database of the application.

    Attributes:
        library: The ORM or the driver through which the application uses it.
        connect: Opens another database of its server in autocommit mode. Returns functions to execute and to close.
    """

    protocol: str
    server: str
    name: str
    library: str = field(compare=False)
    connect: Callable[[str], tuple[Execute, Callable[[], object]]] = field(compare=False)


@dataclass
class Request:
    """A request, as it enters the application.

    Attributes:
        send: Sends a copy, and returns the status and the body of its response.
        route: Returns its path with `*` for each parameter. It is called after the request.
        routes: Lists the method and the route of everything that the application serves; "" stands for any method.
        restore: Resets the in-memory caches to their state before the request.
        cached: The entries of shared caches that it has used, as they were before.
        unflushed: For each session in which it has flushed changes of its test, a function that commits only those.
    """

    method: str
    headers: Mapping[str, str]
    body: bytes
    send: Callable[[], tuple[int, bytes]]
    route: Callable[[], str]
    routes: Callable[[], Iterable[tuple[str, str]]]
    restore: Callable[[], None] = lambda: None
    cached: CacheEntries = field(default_factory=dict)
    unflushed: list[Callable[[], None]] = field(default_factory=list)


@dataclass
class Statement:
    """A recorded statement. `races.in_process.messages.Statement` describes the fields."""

    text: str
    protocol: str
    connection: int = 0
    uncommitted: bool = False
    locks_rows: bool = False
    start: float = 0.0
    end: float = 0.0
    rows: int | None = None
    sqlstate: str = ""
    digest: int = 0
    stack: Sequence[tuple[str, int, str]] = ()
    load_stack: Sequence[tuple[str, int, str]] = ()
    callers: Sequence[object] = ()
    writes: bool = field(init=False)

    def __post_init__(self) -> None:
        inert = _INERT.get(self.protocol, _INERT[POSTGRES])
        self.writes = bool(_WRITE.search(inert.sub(" ", self.text)))


class Trace:
    """The statements of a request in progress, either the test's own or a copy."""

    def __init__(self) -> None:
        self.statements: list[Statement] = []
        self.cached: CacheEntries = {}

    def before_write(self, database: Database, execute: Execute) -> None:
        """Called with the connection that is about to write."""

    def check(self, sql: str) -> None:
        """Called with the full text of each statement. It may raise to stop it."""

    def before(self, statement: Statement) -> None:
        """Called before each statement. It may block."""

    def count(self, statement: Statement, cursor: Any) -> None:
        """Note the rows that a statement has written or returned. SQLite knows them only after they are fetched."""
        if cursor.rowcount >= 0 and not (statement.protocol == SQLITE and cursor.description):
            statement.rows = cursor.rowcount

    @contextmanager
    def recording(self, statement: Statement, parameters: Any = None) -> Iterator[None]:
        self.check(statement.text)
        statement.text = statement.text[:_MAX_STATEMENT]
        self.statements.append(statement)
        with untraced(), suppress(Exception):  # the `repr` of a parameter must not fail the test
            statement.digest = zlib.crc32(ascii((statement.text, parameters)).encode())
        self.before(statement)
        statement.start = now()
        try:
            yield
        except Exception as error:
            statement.sqlstate = sqlstate_of(error)
            raise
        finally:
            statement.end = now()


CURRENT: ContextVar[Trace | None] = ContextVar("laila_lab_trace", default=None)
IN_PROGRESS: list[Trace] = []
"""The test's own requests. An executor does not pass on the context, so a single one gets all statements."""
_SNAPSHOT = threading.RLock()
"""Held during a snapshot, whose rollback must not undo another thread's write on a shared connection."""
_IS_LABS_OWN = ContextVar("laila_lab_query", default=False)


def forget_the_tests_requests() -> None:
    """Forget the requests in progress and their lock, because their threads do not exist in a fork."""
    global _SNAPSHOT
    _SNAPSHOT = threading.RLock()
    IN_PROGRESS.clear()


def current() -> Trace | None:
    if _IS_LABS_OWN.get():
        return None
    trace = CURRENT.get() or getattr(threading.current_thread(), "laila_lab_trace", None)
    in_progress = IN_PROGRESS.copy()
    return trace or (in_progress[0] if len(in_progress) == 1 else None)


@contextmanager
def untraced() -> Iterator[None]:
    token = _IS_LABS_OWN.set(True)
    try:
        yield
    finally:
        _IS_LABS_OWN.reset(token)


@contextmanager
def executing(
    trace: Trace, statement: Statement, parameters: Any, cursor: Any, database: Database, execute: Execute
) -> Iterator[None]:
    """Record the statement that a DB-API cursor executes in this block."""
    with _SNAPSHOT:
        if statement.writes:
            trace.before_write(database, execute)
    with trace.recording(statement, parameters), untraced():  # an inner layer must not record it again
        yield
    trace.count(statement, cursor)


@contextmanager
def ending(verb: str, connection: object) -> Iterator[None]:
    """Record a COMMIT or a ROLLBACK, if the current request has a transaction on this connection."""
    trace = current()
    earlier = reversed(trace.statements) if trace else iter(())
    last = next((statement for statement in earlier if statement.connection == id(connection)), None)
    if trace and last and last.uncommitted:
        with trace.recording(Statement(verb, last.protocol, last.connection)):
            yield
    else:
        yield


def executor_of(connection: Any) -> Execute:
    """Return a function that runs SQL on a driver's connection, where `assertNumQueries` does not count it."""

    def execute(sql: str) -> Any:
        with untraced(), closing(tuple_cursor_of(connection)) as cursor:
            cursor.execute(sql)
            return cursor.fetchall() if cursor.description else []

    return execute


def tuple_cursor_of(connection: Any) -> Any:
    """Return a cursor that ignores the application's own type of row."""
    drivers = {kind.__module__.partition(".")[0] for kind in type(connection).__mro__}
    if "psycopg" in drivers:
        if getattr(connection.pgconn, "pipeline_status", 0):
            raise RuntimeError("its connection is in pipeline mode")
        return connection.cursor(row_factory=sys.modules["psycopg.rows"].tuple_row)
    if "psycopg2" in drivers:
        return connection.cursor(cursor_factory=sys.modules["psycopg2.extensions"].cursor)
    if "pymysql" in drivers:
        return connection.cursor(sys.modules["pymysql.cursors"].Cursor)
    cursor = connection.cursor()
    if "sqlite3" in drivers:
        cursor.row_factory = None
    return cursor


async def with_executor(fetch: Callable[[str], Any], function: Callable[[Execute], None]) -> None:
    """Call a blocking function in a thread, while this loop runs its queries with an asynchronous `fetch`."""
    asyncio = sys.modules["asyncio"]
    loop = asyncio.get_running_loop()

    async def fetch_untraced(sql: str) -> Any:
        with untraced():
            return await fetch(sql)

    pool = ThreadPoolExecutor(1)
    work = pool.submit(
        function, lambda sql: asyncio.run_coroutine_threadsafe(fetch_untraced(sql), loop).result()
    )
    pool.shutdown(wait=False)
    await asyncio.wrap_future(work)


def query(execute: Execute, statements: Sequence[str]) -> list[list[list[str | None]]]:
    """Return the rows of each statement, as strings."""
    return [[list(map(_as_text, row)) for row in execute(statement)] for statement in statements]


def _as_text(value: Any) -> str | None:
    if isinstance(value, (bytes, bytearray)):
        return value.decode()
    return None if value is None else str(value)
