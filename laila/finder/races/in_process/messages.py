"""The messages of the agents in Python and in Node. Times are in seconds on the agent's monotonic clock."""

from __future__ import annotations

from typing import Literal

from msgspec import Struct

from laila.lab.remote.calls import Caller, SourceLine


class Database(Struct, frozen=True):
    """A database of the application.

    `protocol` is a value of `calls.Protocol` if the lab supports it, and `library` selects the remedies.
    """

    protocol: str
    server: str
    name: str
    library: str


class Statement(Struct, frozen=True):
    """A statement, a command of MongoDB, or a mail.

    Attributes:
        text: Its SQL; for MongoDB a verb, with `collection` and `shape`, which has the fields of its filter.
        writes: Whether it is a write by `protocols.writes`. Only the agent has the whole of a long text.
        uncommitted: Whether its connection is in a transaction afterwards.
        locks_rows: Whether the application has asked for FOR UPDATE, whatever the text says.
        rows: The number that it has written or returned, if that is known.
        sqlstate: The code of its error.
        digest: A checksum of its text and its parameters.
    """

    text: str
    protocol: str
    writes: bool = False
    collection: str = ""
    shape: str = ""
    connection: int = 0
    uncommitted: bool = False
    locks_rows: bool = False
    start: float = 0.0
    end: float = 0.0
    rows: int | None = None
    sqlstate: str = ""
    digest: int = 0
    stack: tuple[SourceLine, ...] = ()
    load_stack: tuple[SourceLine, ...] = ()
    callers: tuple[Caller, ...] = ()


class Response(Struct, frozen=True):
    """How a request was handled. `exception` is the class of an uncaught one, and `stack` where it was raised."""

    status: int
    statements: list[Statement]
    start: float = 0.0
    end: float = 0.0
    body: str = ""
    exception: str = ""
    stack: tuple[SourceLine, ...] = ()


class Exchange(Struct, frozen=True):
    """A request of a test. Bodies are in Latin-1.

    Attributes:
        number: Identifies it in a copy of its process.
        source_checksum: A checksum of the source files that have sent its statements.
        obstacle: Why it cannot be copied, if the agent knows that already.
        has_unflushed_changes: Whether it has flushed changes that its test had left in a shared session.
        is_repeated: Whether Node's isolated run has already reported it, before a restart.
    """

    method: str
    route: str
    headers: dict[str, str]
    body: str
    response: Response
    number: int = 0
    source_checksum: int = 0
    obstacle: str = ""
    has_unflushed_changes: bool = False
    is_repeated: bool = False


class Progress(Struct, frozen=True):
    """The state of a worker in a copy.

    Attributes:
        statements: How many it has begun, and `waited` for how many seconds the last one has been unanswered.
        processor_time: The seconds for which the copy has computed.
        obstacles: What the guard has stopped so far, in clauses such as `it connects to localhost:6379`.
        response: Its request so far, unless it is running. If it is paused, its last statement has not been sent.
        has_met_cache_lock: Whether its request has had to wait for a lock in the cache.
    """

    state: Literal["running", "paused", "done"]
    statements: int
    waited: float
    processor_time: float
    obstacles: list[str]
    response: Response = Response(0, [])
    has_met_cache_lock: bool = False


class _Greeting(Struct, frozen=True, tag_field="kind"):
    process: int


class FirstWrite(_Greeting, frozen=True, tag="write"):
    """A request is about to write. `shadow` is set in Node, where the whole suite runs again on that database."""

    test: str
    database: Database
    shadow: str = ""


class Read(_Greeting, frozen=True, tag="read"):
    """A request has ended without a write."""

    exchange: Exchange


class Expected(_Greeting, frozen=True, tag="expected"):
    """A request has succeeded in the tests' own run, so the isolated run should have sent it too."""

    exchange: Exchange


class Pause(_Greeting, frozen=True, tag="pause"):
    """A runner is between two tests, and waits until the lab hangs up."""

    is_last: bool


class KeeperStarted(_Greeting, frozen=True, tag="keeper"):
    """A keeper has started. In Node it names a `source`, the database from which its shadow is to be copied."""

    shadow: str
    directory: str
    source: Database | None = None


class Dropped(_Greeting, frozen=True, tag="dropped"):
    """A copy of the tests has dropped the database that a shadow stands for."""

    shadow: str


class Problem(_Greeting, frozen=True, tag="problem"):
    """The agent has failed at something. `text` is a clause."""

    text: str


Greeting = FirstWrite | Read | Expected | Pause | KeeperStarted | Dropped | Problem
