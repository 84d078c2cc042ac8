"""A recorded call. The relay, the lab and a saved recording share this one definition.

Only a protocol's reader knows that protocol's codes, so it states each fact in a field of its own. `name` and `status`
are for people and for the patterns of faults. They may be compared, but are never taken apart.
"""

from __future__ import annotations

import enum
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

_WORD = re.compile(r"(?<![\w-])[A-Za-z][A-Za-z_-]{2,23}(?![\w-])", re.ASCII)
_IGNORED = re.compile(
    r"""(?isx) (?:
        \ HTTP/1\.[01]\r\n | \?\w+=                        # headers and query strings say little about a request
        | (?<=\bauth) | (?<=pass) | (?<=token) | (?<=secret)  # a credential may follow
        | (?<=plain) | (?<=login) | (?<=mqtt)
        | \A(?-i:p)\x00                                     # PostgreSQL's password message
    ) .*"""
)


def without_credentials(head: str) -> str:
    """Return the part of a request in an unknown protocol that may be shown."""
    return _IGNORED.sub("", head)


def words_of(head: str) -> list[str]:
    return _WORD.findall(without_credentials(head))


class Protocol(enum.StrEnum):
    """The protocol of a connection. It is known even for unread TLS, if the two ends agreed on that within it."""

    UNKNOWN = ""
    HTTP = "HTTP"
    GRPC = "gRPC"
    POSTGRES = "PostgreSQL"
    MYSQL = "MySQL"
    MARIADB = "MariaDB"
    MONGODB = "MongoDB"
    SQLITE = "SQLite"
    REDIS = "Redis"
    AMQP = "AMQP"
    SMTP = "SMTP"

    @property
    def has_rows(self) -> bool:
        """Whether the protocol's server is a database whose effects are read as rows."""
        return self in (
            Protocol.POSTGRES,
            Protocol.MYSQL,
            Protocol.MARIADB,
            Protocol.MONGODB,
            Protocol.SQLITE,
        )

    @property
    def is_web(self) -> bool:
        return self in (Protocol.HTTP, Protocol.GRPC)


class Outcome(enum.StrEnum):
    """How a call has ended, as its client sees it."""

    OK = "ok"
    REJECTED = "rejected"
    """The server refuses this particular request: 400, 404, a syntax error."""
    CONFLICT = "conflict"
    """The request collides with another one or with stored data: 409, a violated constraint, an aborted EXEC."""
    PRECONDITION_FAILED = "precondition failed"
    THROTTLED = "throttled"
    UNAVAILABLE = "unavailable"
    """The server asks for a retry: 503, a deadlock, a serialization failure, a pooler without its server."""
    SERVER_ERROR = "server error"
    CANCELLED = "cancelled"
    NO_REPLY = "no reply"

    @property
    def is_refusal(self) -> bool:
        """Whether the server has said that it did not carry out the call."""
        return self in (Outcome.REJECTED, Outcome.CONFLICT, Outcome.PRECONDITION_FAILED, Outcome.THROTTLED)


class Write(enum.StrEnum):
    """The kind of write that a call is by its protocol, which says what a second one would do."""

    NONE = ""
    ADDITIVE = "additive"
    """A write that certainly adds something each time, like INCR or a mail."""
    SUBMISSION = "submission"
    """A write whose receiver may recognize a copy, like a POST or a message in a queue."""
    KEYED = "keyed"
    """A request with an idempotency key."""
    IDEMPOTENT = "idempotent"
    REMOVAL = "removal"
    SCRIPT = "script"
    """A script, which may not write at all."""
    EXPIRING = "expiring"
    """A write that sets a key that expires, or the time to live of a key."""
    STATEMENT = "statement"
    """A statement that appears to write rows. That only places faults: the database says what has changed."""


class Control(enum.StrEnum):
    """The role of a statement that neither reads nor writes rows."""

    NONE = ""
    BEGIN = "begin"
    COMMIT = "commit"
    ROLLBACK = "rollback"
    """A ROLLBACK, or a COMMIT that the server has turned into one."""
    SAVEPOINT = "savepoint"
    """A statement that sets or releases a savepoint, or rolls back to one."""
    SCHEMA = "schema"
    """CREATE, ALTER, DROP, RENAME, TRUNCATE, and their like in MongoDB."""


@dataclass(frozen=True, slots=True)
class Hit:
    """The effect of a fault on a call: the name of an interference, such as `drop`, and its side."""

    action: str
    side: str


class Pin(NamedTuple):
    """Makes one `node` get all of a client's calls to a port, including those that it sends to the `others`."""

    client: str
    port: int
    node: str
    others: Sequence[str]


class SourceLine(NamedTuple):
    """A line of the application. Its file is relative to the project, and an anonymous function has no name."""

    file: str
    line: int
    function: str

    def __str__(self) -> str:
        return f"{self.file}:{self.line}"


class Layer(enum.Enum):
    """The part of an application in which code runs."""

    VIEW = "view"
    WRAPPER = "wrapper"
    """Before or after particular views: in a decorator, or in a dependency that yields."""
    MIDDLEWARE = "middleware"


class Caller(NamedTuple):
    """A line that leads to a write.

    Attributes:
        is_generic: Whether its function leaves the choice of the data to its callers, as `update(id, values)` does.
        calls_super: Whether its function overrides a method, and calls that.
    """

    line: SourceLine
    is_generic: bool = False
    calls_super: bool = False
    layer: Layer = Layer.VIEW


@dataclass(frozen=True, slots=True, eq=False)
class Call:
    """A request that carries work, and its reply. Times are in seconds since the epoch.

    Attributes:
        source: A node, the test, or empty for a client that has no name in a schedule.
        target: The node that gets it.
        number: Identifies it among the calls that one relay has recorded.
        connection: Identifies its connection at that relay, and `position` is its number on that connection.
        name: The route, statement or script without its arguments, as faults select it. Empty in an unread protocol.
        verb: Its method or command in upper case, such as POST, INSERT or INCRBY. Empty in gRPC.
        subject: Its route with the operation, its main table or collection without a schema, its key or its queue.
        tables: All tables that a statement names, without their schemas.
        has_subquery: Whether a statement that writes also selects.
        head: The beginning of its request, if its protocol is unread.
        context: What came before it on its connection, if that decides what it does, as for a COMMIT.
        end: When the last bytes of its reply came; 0 without a reply.
        status: Its reply's code, as the protocol writes it.
        error_in_body: Whether its outcome is a guess from the content of a reply whose code means success.
        failable: The sides at which its protocol can answer with an error.
        pushed: Whether the server has sent it without a request.
        empty: Whether its reply has no data, as when a queue is polled in vain.
        uncommitted: Whether a transaction is still open after its reply.
        rows: The written rows that its reply has counted, if it has counted any.
        operation: A checksum that the calls of one transaction share, if they may use any connection.
        copyable: Whether it can be sent again on a new connection.
        abandoned: Whether its client did not get the server's reply, because of a fault or because it gave up.
        digest: A checksum of its request.
        ids: Checksums of the ids in its request, and `reply_ids` of those in its reply.
        fields: Checksums of the values in its reply, by their paths; see `recording.fields_of`.
        lengths: The number of items of each list in its reply, by its path.
        exception: The class of the exception with which a request has ended, if the lab was in its process.
        stack: The application's lines that have raised that, or have sent a statement; the innermost first.
        load_stack: If it saves an object of an ORM, the `stack` of the query that has loaded that object.
        callers: The stack of a write in Python; with SQLAlchemy, that of the change which the write flushes.
    """

    source: str
    target: str
    port: int = 0
    number: int = 0
    connection: int = 0
    position: int = 0
    size: int = 0
    protocol: Protocol = Protocol.UNKNOWN
    encrypted: bool = False
    name: str = ""
    verb: str = ""
    subject: str = ""
    tables: tuple[str, ...] = ()
    has_subquery: bool = False
    head: str = ""
    context: str = ""
    write: Write = Write.NONE
    control: Control = Control.NONE
    start: float = 0.0
    end: float = 0.0
    outcome: Outcome = Outcome.NO_REPLY
    status: str = ""
    error_in_body: bool = False
    failable: tuple[str, ...] = ()
    pushed: bool = False
    empty: bool = False
    uncommitted: bool = False
    rows: int | None = None
    operation: int = 0
    copyable: bool = False
    abandoned: bool = False
    digest: int = 0
    ids: tuple[int, ...] = ()
    reply_ids: tuple[int, ...] = ()
    fields: Mapping[str, int] = field(default_factory=dict)
    lengths: Mapping[str, int] = field(default_factory=dict)
    hit: Hit | None = None
    exception: str = ""
    stack: tuple[SourceLine, ...] = ()
    load_stack: tuple[SourceLine, ...] = ()
    callers: tuple[Caller, ...] = ()

    @property
    def link(self) -> str:
        return f"{self.source or 'others'}→{self.target}"

    @property
    def succeeded(self) -> bool:
        return self.outcome is Outcome.OK

    @property
    def has_error(self) -> bool:
        """Whether the call's reply is an error."""
        return self.outcome not in (Outcome.OK, Outcome.CANCELLED, Outcome.NO_REPLY)

    @property
    def is_from_middleware(self) -> bool:
        """Whether it is a write whose data a middleware has chosen, unlike a commit of the view's changes."""
        return any(caller.layer is Layer.MIDDLEWARE and not caller.is_generic for caller in self.callers)

    def was_hit_by(self, *actions: str) -> bool:
        return self.hit is not None and self.hit.action in actions

    def __str__(self) -> str:
        """A description without arguments and without a fingerprint."""
        if self.protocol.has_rows and self.verb:
            return f"{self.verb} {self.subject}".rstrip()
        return self.name or next(iter(words_of(self.head)), f"{self.size} bytes")


@dataclass(frozen=True, slots=True)
class Termination:
    """A SIGTERM that a fault has sent to a node.

    Attributes:
        program: The name of the node's main process, which is PID 1 in a container, without its arguments.
        was_ignored: Whether the node had to be killed after its grace period.
    """

    node: str
    program: str
    was_ignored: bool
