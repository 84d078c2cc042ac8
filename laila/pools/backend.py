"""What a pool needs of the place where its records are: `Backend`, and the optional interfaces beside it.

A backend maps keys to encoded records, and knows nothing of expiry, histories, manifests or read-through. `Pool` adds
those once, so all pools behave alike, and one conformance suite (tests/pools/pool_conformance.py) tests them all.

Records are immutable: a backend may keep and return their buffers without copying them.

A change takes effect at most once. A backend never sends it again unless the first attempt is known to have failed,
because even a plain write would then erase what others have written in between.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, NamedTuple

from laila.codec import Encoded
from laila.errors import (
    BadValue,
    Corrupt,
    LailaError,
    LimitExceeded,
    OutcomeUnknown,
    PoolClosed,
    StorageError,
)
from laila.system.runtime.clock import SYSTEM
from laila.system.runtime.subscriptions import Feed, Subscription, Wake

if TYPE_CHECKING:
    from laila.coordination.survey import Survey
    from laila.servers.store_argument import StoreArgument
    from laila.system.memory.spool import Spool


MAX_KEY_BYTES = 65_536
"""Longest key, in bytes of UTF-8."""
_LASTING = ("EACCES", "EDQUOT", "EFBIG", "EINVAL", "ENOENT", "ENOSPC", "ENOTSUP")
MAYBE_CHANGED = "the change may have been made: check before trying again"
"""Ends the message of a StorageError if the outcome of the write is unknown."""
REFUSALS = ("EACCES", "EBUSY", "EDQUOT", "ENOSPC", "EROFS")
"""The reasons with which a disk refuses one change as a whole. After others, such as EIO, it may have been made."""
PEEK = 1024
"""How many bytes of a record a backend reads for a listing. If the header is longer, the whole record is read."""

MAX_WATCHED = 100_000
"""The most entries under a prefix that is watched."""

Peek = tuple[bytes, int]
"""The beginning of a record's head, which may be empty, and the size of the record."""


class Usage(NamedTuple):
    """The number of records, and their size in bytes with the backend's overhead for them."""

    records: int
    nbytes: int = 0


class EntrySummary(NamedTuple):
    """What a listing shows of a record. Times are Unix times."""

    nickname: str | None = None
    size: int | None = None
    created: float | None = None
    expires: float | None = None


class KeyChange(NamedTuple):
    """A write or a removal of a key. With neither, `version` is the point up to which there has been no change."""

    key: str
    version: str
    record: Encoded | None = None
    removed: bool = False


class NamedChange(NamedTuple):
    """A write of an entry under a watched prefix, or without a record its removal."""

    key: str
    version: str = ""
    record: Encoded | None = None
    nickname: str | None = None
    """That of a removed entry, if the pool knows it."""


class Position(NamedTuple):
    """A place in the order of a listing: the name under which an entry is listed, and its key."""

    name: str
    key: str


START = Position("", "")


class Page(NamedTuple):
    """The next entries under a prefix, and the position after which further ones may follow.

    Each key has its record if that was asked for and has come along, and otherwise its summary.
    """

    items: Sequence[tuple[str, EntrySummary | Encoded]]
    following: Position | None


class ChangePage(NamedTuple):
    """The next changes under a watched prefix.

    Attributes:
        cursor: The point from which to continue. It is opaque, and any node that serves the pool accepts it.
        more: Whether further changes are ready.
        exact: Whether each of them is a change that follows the cursor. Otherwise they are the current state of entries
            that may have changed, and the watcher compares that with what it has seen.
        restarts: Whether the cursor was unknown, so that this page and the following ones have all entries.
    """

    cursor: bytes
    changes: Sequence[NamedChange]
    more: bool
    exact: bool
    restarts: bool = False


def too_many_watched(prefix: str) -> LimitExceeded:
    return LimitExceeded(
        f"more than {MAX_WATCHED:,} entries begin with {prefix!r:.80}; watch a longer prefix",
        limit="max_watched", allowed=MAX_WATCHED, got=MAX_WATCHED + 1,
    )  # fmt: skip


def check_key(key: str) -> bytes:
    """Return the key as UTF-8. Raises BadValue if it is not a string, and LimitExceeded if it is too long."""
    if not isinstance(key, str):
        raise BadValue(f"a key must be a str, not {type(key).__name__}")
    try:
        encoded = key.encode()
    except UnicodeEncodeError as error:
        raise BadValue(f"the key {key[:80]!a} is not valid Unicode: {error.reason}") from None
    if len(encoded) > MAX_KEY_BYTES:
        raise LimitExceeded(
            f"a key of {len(encoded)} bytes is longer than max_key_bytes={MAX_KEY_BYTES}",
            limit="max_key_bytes", allowed=MAX_KEY_BYTES, got=len(encoded),
        )  # fmt: skip
    return encoded


class Backend(ABC):
    """Records by key. Thread-safe.

    Every method but `close` may raise PoolClosed, StorageError, Corrupt, and the errors of `check_key`.
    """

    where = ""
    """The place of the records: a path, or an address without its login. It is empty when they are in memory."""
    argument: StoreArgument | None = None
    """How a command reaches the records, if one can."""
    owner = "a pool"
    """How messages refer to the backend's pool, which sets this."""
    closed = False
    """Whether the backend is closed. Its pool sets this before it calls `close`."""
    clock = SYSTEM
    """The time by which records expire: that of the server, if there is one."""
    recheck_interval = 1.0
    """Seconds after which a caller that waits for a key reads it again, for writes that were not reported."""
    peeks_cheaply = False
    """Whether `peek` costs no more than `find`."""
    writes_in_order = True
    """Whether a `write` that fails has stored no record without all that come before it."""
    durability = "no"
    """What a notebook shows as "durable" if the pool does not promise that."""
    swap_refusal = ""
    """Why `swap` is not atomic for other processes, if it is not."""
    spool: Spool | None = None
    """If a node has set this, the buffers of large records are extents of files, both when read and when written."""

    @property
    def whole(self) -> Backend:
        """The backend of which this one is an application's part; otherwise this one."""
        return self

    @abstractmethod
    def read(self, keys: Sequence[str]) -> list[Encoded | None]:
        """Return the records in the order of the keys.

        A writable buffer belongs to the caller. One that the backend keeps, or returns again, must be read-only.
        """

    @abstractmethod
    def find(self, keys: Sequence[str]) -> list[bool]:
        """Return for each key whether it has a record."""

    def peek(self, keys: Sequence[str]) -> list[Peek | None]:
        """Return the beginning and the size of each record, unverified. By default each is read whole."""
        peeks: list[Peek | None] = []
        for key in keys:
            try:
                record = self.read([key])[0]
                peeks.append(None if record is None else (record.head[:PEEK], record.nbytes))
            except Corrupt:
                peeks.append((b"", 0))
        return peeks

    @abstractmethod
    def write(self, records: Mapping[str, Encoded], *, replace: bool = True) -> None:
        """Store one or more records; without `replace` only those whose key has none yet."""

    @abstractmethod
    def swap(self, key: str, before: Encoded | None, after: Encoded | None) -> bool:
        """Atomically replace `before` with `after`, and return whether it did. One may be None, for no record."""

    @abstractmethod
    def remove(self, keys: Sequence[str]) -> int:
        """Remove the records of one or more distinct keys, and return how many there were."""

    @abstractmethod
    def keys(self) -> list[str]:
        """Return all keys."""

    @abstractmethod
    def measure(self, *, sizes: bool) -> Usage:
        """Count the records. Their size is needed only with `sizes`, since it may take much longer to find."""

    @abstractmethod
    def clear(self) -> None:
        """Remove all records."""

    @abstractmethod
    def close(self) -> None:
        """Release files and connections."""


class Shared(ABC):
    """A backend that other processes may write to."""

    @abstractmethod
    def probe(self) -> None:
        """Raise an error unless the records can be read, and in a server also written."""

    @abstractmethod
    def fingerprint(self, key: str) -> object:
        """Return a value that changes with the key's record and is cheaper to read, or None if there is none."""

    def feed(self) -> Feed | None:
        """Return the notifications about the writes of other processes, if there are any."""
        return None

    def require_exact_swap(self, after: Encoded) -> None:  # noqa: B027  # most backends have nothing to check
        """Raise StorageError if a `swap` to this record could succeed although the old one has just been removed."""


class PoolIdentity(NamedTuple):
    """Which pool of which server a backend works on, whatever address led there."""

    place: str
    """The pool within its server, such as a database and a name."""
    server: str = ""
    """An id of the running server; empty if it does not tell."""
    server_ip: str = ""
    """The server's own IP address, even behind a proxy; empty if it does not tell."""


class Served(ABC):
    """A backend whose records are in a server."""

    @abstractmethod
    def identity(self) -> PoolIdentity:
        """Ask the server who it is. This changes nothing there."""

    @abstractmethod
    def note_table(self, table_id: str) -> None:
        """Learn the id of the pool's table, by which its store is recognized."""


class Searchable(ABC):
    """A backend that finds entries by name with less work or memory than a list of all its keys takes."""

    @abstractmethod
    def keys_named(self, prefix: str) -> Iterable[str]:
        """Return at least the keys of the entries whose names begin with `prefix`, which is not empty.

        Without an index of names that is every key, piece by piece if possible. A key may be repeated.
        """

    def keys_in_order(self, prefix: str, start: str, count: int) -> list[tuple[bytes, str]] | None:
        """Return the first `count` indexed names from `start` on that may begin with `prefix`, each with its key.

        None means that this backend has no index in the order of the names.
        """
        return None

    def keys_with(self, text: str) -> Iterable[str] | None:
        """Return the keys that contain a text, or None if this backend would have to fetch all keys for that."""
        return None

    def keys_without_application(self) -> list[str] | None:
        """Return the keys that belong to no application, or None if this backend would have to fetch all for that."""
        return None


def keys_containing(backend: Backend, text: str) -> Iterable[str]:
    """Return at least the keys that contain a text."""
    found = backend.keys_with(text) if isinstance(backend, Searchable) else None
    return backend.keys() if found is None else found


def own_keys(backend: Backend) -> list[str]:
    """Return at least the keys that belong to no application in a backend. Those of one may be millions."""
    found = backend.keys_without_application() if isinstance(backend, Searchable) else None
    return backend.keys() if found is None else found


class Surveyed(ABC):
    """A backend that tells what its applications have stored without holding all keys (applications.py)."""

    @abstractmethod
    def applications(self) -> set[str]:
        """Return the applications that have records. "" may be among them."""

    @abstractmethod
    def survey(self, application: str, largest: int) -> Survey:
        """Return what `Table.survey` does, but name each item by the key of its record."""


class GroupCommitting(ABC):
    """A backend that can store the records of independent calls together."""

    commits_groups = True
    """Whether `write_group` is much faster here than the same number of writes in several threads."""

    @abstractmethod
    def write_group(self, items: Sequence[tuple[str, Encoded]]) -> set[str]:
        """Store records, and return the keys of those that were stored; see `Pool._put_group`."""


class BatchRemoving(ABC):
    """A backend that removes many unchanged records faster than with one `swap` after the other."""

    @abstractmethod
    def remove_unchanged(self, records: Mapping[str, Encoded]) -> int:
        """Remove one or more records, except those replaced since they were read. Return how many were removed."""


class Versioned(ABC):
    """A backend that gives each write a version. For the others, the version is a digest of the record."""

    @abstractmethod
    def read_versioned(self, key: str) -> tuple[Encoded, str] | None:
        """Return a record and its version."""

    @abstractmethod
    def write_if(self, key: str, record: Encoded, version: str | None) -> str | None:
        """Store a record if its key has this version, or with None no record. Return the new version, or else None."""

    @abstractmethod
    def remove_if(self, key: str, version: str) -> bool:
        """Remove a record if it has this version, and return whether it did."""


class Tagged(ABC):
    """A backend whose server has a digest of each record, so that a conditional change needs no read before it."""

    @abstractmethod
    def read_tagged(self, keys: Sequence[str]) -> list[tuple[Encoded, str] | None]:
        """Return each record and its tag."""

    @abstractmethod
    def tags(self, keys: Sequence[str]) -> list[str | None]:
        """Return the tag of each record, even of a damaged one."""

    @abstractmethod
    def sizes(self, keys: Sequence[str]) -> list[int | None]:
        """Return the `packed_size` of each record, in few requests."""

    @abstractmethod
    def write_tagged(self, key: str, tag: str | None, record: Encoded) -> str | None:
        """Store a record if its key has this tag, or with None no record. Return the new tag, or else None."""

    @abstractmethod
    def remove_tagged(self, key: str, tag: str) -> bool:
        """Remove a record if it has this tag, and return whether it did."""

    @abstractmethod
    def keys_from(self, prefix: str) -> Iterable[str]:
        """Return at least the keys of a table's rows that begin with `prefix`."""


class TagListing(ABC):
    """A backend whose listings show a tag that changes with each record, so that a watch need not read them."""

    @abstractmethod
    def tags_named(self, prefix: str) -> Iterable[tuple[str, object]]:
        """Return at least the keys of the entries whose names begin with `prefix`, in few requests.

        Each comes with its tag if the backend is `Tagged`, and otherwise with its `fingerprint`.
        """

    @abstractmethod
    def read_tagged(self, keys: Sequence[str]) -> Sequence[tuple[Encoded, object] | None]:
        """Return each record together with the tag that a listing shows for it."""


class DatedListing(ABC):
    """A backend whose listings show when each record was written, and whose reads take a request each."""

    @abstractmethod
    def dates_from(self, prefix: str) -> Iterable[tuple[str, int, float]]:
        """Return the keys of `keys_from`, each with its `packed_size` and the latest time of its last write."""


class Transaction(Backend):
    """One attempt at a transaction: it notes what was read, and collects the writes."""

    @abstractmethod
    def holds(self, versions: Mapping[str, str | None]) -> bool:
        """Return whether the keys have these versions. None stands for no record."""


class Transactional(Versioned):
    """A backend whose writes all have one order. It expires records itself, and has an index of their names."""

    @abstractmethod
    def of_application(self, application: str) -> Backend:
        """Return the part that belongs to an application, with the keys of applications.py."""

    @abstractmethod
    def transact[T](self, work: Callable[[Transaction], T], *, frees_space: bool = False) -> tuple[T, str]:
        """Run `work` until its reads hold when its writes are committed. Return its result, and their version."""

    @abstractmethod
    def read_for_update(self, keys: Sequence[str], seconds: float) -> tuple[str, Encoded, str] | None:
        """Return the first of up to two keys that exists, with its record and its version.

        It waits up to `seconds` for others who are updating that.
        """

    @abstractmethod
    def next_change(self, keys: Sequence[str], after: str | None) -> KeyChange:
        """Return the first change of any of these keys after a version, or with None their current record."""

    @abstractmethod
    def changes_named(self, prefix: str, cursor: bytes, after: str | None, *, values: bool) -> ChangePage:
        """Return the next changes of the entries whose names begin with `prefix`. Raises HistoryCompacted.

        Without a cursor, they begin at the version `after`, or with None at the entries that exist. Without `values`,
        each record is a `name_record`.
        """

    @abstractmethod
    def subscribe_named(self, prefix: str, cursor: bytes, seconds: float, wake: Wake) -> Subscription:
        """For the next `seconds`, call `wake` if `changes_named` may have news. If that is certain, the calls end."""

    @abstractmethod
    def matching(self, prefix: str) -> list[tuple[str, EntrySummary]]:
        """Return the entries whose names begin with `prefix`, sorted by name."""

    @abstractmethod
    def page_named(self, prefix: str, after: Position, limit: int, *, values: bool) -> Page:
        """Return up to `limit` of those entries, in one state of the store. With `values`, small records come along."""

    @abstractmethod
    def read_small(self, keys: Sequence[str]) -> dict[str, Encoded | None]:
        """Return what one request finds out: a key's record, or None if it has none. Large ones are left out."""


def require_open(backend: Backend) -> None:
    if backend.closed:
        raise PoolClosed(f"{backend.owner} was closed", reason="closed", executed="no")


def is_transient(error: LailaError) -> bool:
    """Whether a call that has failed with this error may succeed a moment later, or on another node."""
    if isinstance(error, StorageError) and error.reason in _LASTING:
        return False
    return error.retryable or isinstance(error, OutcomeUnknown)


def may_have_run(error: LailaError) -> bool:
    return getattr(error, "executed", "no") != "no"


@contextmanager
def after_change(backend: Backend, changed: object = True) -> Iterator[None]:
    """If a call has already `changed` something, make the errors of this later step say that it may have run.

    `changed` may be a collection that the block fills.
    """
    try:
        yield
    except LailaError as error:
        if not changed or isinstance(backend, Transaction):
            raise
        if isinstance(error, StorageError):
            error.executed = "maybe"
            error.message = f"{error.message.removesuffix(f'; {MAYBE_CHANGED}')}; {MAYBE_CHANGED}"
        if may_have_run(error):
            raise
        raise OutcomeUnknown(f"a step after the first change has failed: {error}; {MAYBE_CHANGED}") from error


@contextmanager
def before_change() -> Iterator[None]:
    """Make the errors of a step that changes no entry say that the call has not run."""
    try:
        yield
    except StorageError as error:
        error.executed = "no"
        error.message = error.message.removesuffix(f"; {MAYBE_CHANGED}")
        raise


def remove_if(backend: Backend, key: str, record: Encoded) -> bool:
    """Remove a record that was just read, unless it was replaced since. Not every backend can make sure of that."""
    try:
        return backend.swap(key, record, None)
    except (BadValue, StorageError) as error:
        if isinstance(error, StorageError) and error.reason != "ENOTSUP":
            raise
    return bool(backend.remove([key]))


def remove_unchanged(backend: Backend, records: Mapping[str, Encoded], *, in_batch: bool = True) -> int:
    """Remove one or more records, except those replaced since they were read. Return how many were removed."""
    if in_batch and isinstance(backend, BatchRemoving):
        return backend.remove_unchanged(records)
    removed = 0
    for key, record in records.items():
        with after_change(backend, removed):
            removed += remove_if(backend, key, record)
    return removed


def encode_keys(backend: Backend, keys: Iterable[str]) -> list[bytes]:
    """Return the keys as UTF-8. Raises PoolClosed, and the errors of `check_key`."""
    if backend.closed:
        require_open(backend)
    return list(map(check_key, keys))


def encode_records(backend: Backend, records: Mapping[str, Encoded]) -> dict[bytes, Encoded]:
    """Return the records by their keys in UTF-8. Raises like `encode_keys`."""
    return dict(zip(encode_keys(backend, records), records.values(), strict=True))


def decode_keys(backend: Backend, keys: Iterable[bytes]) -> list[str]:
    """Return stored keys as strings. Raises Corrupt."""
    try:
        return [bytes(key).decode() for key in keys]
    except (TypeError, UnicodeDecodeError) as error:
        raise Corrupt(
            f"{backend.owner} is damaged: a key is not text; did another program write it?"
        ) from error
