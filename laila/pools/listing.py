"""Listings with nicknames, sizes and times, which are read from the beginning of each record.

`keys()` without a prefix returns bare ids, because details cost a read of each entry. A backend has an index of names
if it can keep that in the same write: in memory, SQLite, PostgreSQL and on replicas. The others look at every entry.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Iterator, Sequence
from datetime import UTC, datetime
from itertools import chain, islice

from laila.codec import Encoded
from laila.errors import BadValue, Corrupt, ProtocolError
from laila.pools.backend import Backend, EntrySummary, Peek, Position, Searchable, own_keys
from laila.pools.entries import EXPIRING, MAX_TIME, Origin, origin_of, record_header
from laila.pools.ids import is_random_id, split_reference
from laila.system.display import formatting
from laila.system.display.prompt import Facts, HtmlRepr
from laila.system.memory.buffers import foreseen, uncounted
from laila.system.runtime.activity import checkpoint, stop_if_abandoned

_BATCH = 200
_BATCH_BYTES = 4 << 20
_SUMMARY_BYTES = 100


class EntryKey(str):
    """The id of an entry in a listing. It is a string, with details about the entry as attributes.

    Example:
        >>> import laila
        >>> _ = laila.memorize(laila.constant(0.5, nickname="run-1/loss")).wait()
        >>> [key] = laila.keys(prefix="run-1/").data
        >>> key.nickname, laila.remember(key).data
        ('run-1/loss', 0.5)

    Attributes:
        nickname: The entry's nickname, or None.
        size: The size of the encoded entry in bytes, without its history. It is None if the entry is damaged.
        created: When this version was created, by its writer's clock. It is None if the record has no time.
        expires: When the entry expires, or None.
    """

    __slots__ = ("_summary", "nickname")

    nickname: str | None
    _summary: EntrySummary

    @property
    def size(self) -> int | None:
        return self._summary.size

    @property
    def created(self) -> datetime | None:
        return _datetime(self._summary.created)

    @property
    def expires(self) -> datetime | None:
        return _datetime(self._summary.expires)

    def _facts(self) -> Facts:
        return {
            "nickname": self.nickname,
            "size": formatting.size(self.size),
            "created": _local_time(self.created),
            "expires": _local_time(self.expires),
            "id": str(self),
        }


class EntryListing(list[EntryKey], HtmlRepr):
    """A list of `EntryKey` that is shown as a table."""

    def _tables(self) -> dict[str, list[Facts]]:
        return {"entries": [key._facts() for key in self]}

    __repr__ = HtmlRepr._as_table


def listing(rows: Sequence[tuple[str, EntrySummary]]) -> EntryListing:
    """Turn the result of `matching` into what users get."""
    keys = EntryListing()
    for global_id, summary in rows:
        key = EntryKey(global_id)
        key.nickname = summary.nickname
        key._summary = summary
        keys.append(key)
    return keys


def rows_from_wire(rows: object) -> list[tuple[str, EntrySummary]]:
    """Return the result of `matching` that a peer has sent. Raises ProtocolError."""
    if type(rows) is not list or not all(map(_is_row, rows)):
        raise ProtocolError("the other side's answer to keys has no valid details")
    return [(key, EntrySummary(*fields)) for key, fields in rows]


def _is_row(row: object) -> bool:
    match row:
        case [str(), [None | str(), None | int(), None | float() as created, None | float() as expires]]:
            return 0 <= (created or 0) <= MAX_TIME and 0 <= (expires or 0) <= MAX_TIME
    return False


def check_prefix(prefix: object) -> None:
    if not isinstance(prefix, str):
        raise BadValue(f'prefix= takes the beginning of a nickname, or "" for all entries, not {prefix!r}')


def matching(backend: Backend, prefix: str) -> list[tuple[str, EntrySummary]]:
    """Return the entries whose names begin with `prefix`, sorted by name, even expired ones."""
    return first_matches(backend, candidates(backend, prefix), prefix, None, None)


def first_matches(
    backend: Backend, keys: Iterable[str], prefix: str, after: Position | None, limit: int | None
) -> list[tuple[str, EntrySummary]]:
    """Return the first `limit` rows of `matching` among these keys that come after a position."""
    placed = (
        (listed_name(key, summary.nickname), key, summary) for key, summary in entry_summaries(backend, keys)
    )
    matches = (row for row in placed if row[0].startswith(prefix) and (after is None or row[:2] > after))
    first: list[tuple[str, str, EntrySummary]] = []
    for row in matches:  # each round takes in `limit` further ones, so the memory is that of two pages
        taken = chain(first, [row], islice(matches, limit))
        counted = foreseen(taken, lambda one: len(one[0]) + len(one[1]) + _SUMMARY_BYTES)
        first = sorted({one[1]: one for one in counted}.values())[:limit]  # a key may be repeated
    return [(key, summary) for _, key, summary in first]


def candidates(backend: Backend, prefix: str) -> Iterable[str]:
    """Return at least the keys of the entries whose names begin with `prefix`."""
    return backend.keys_named(prefix) if prefix and isinstance(backend, Searchable) else own_keys(backend)


def entry_summaries(backend: Backend, keys: Iterable[str]) -> Iterator[tuple[str, EntrySummary]]:
    """Yield each key that is the id of an entry, even of an expired one, with its summary."""
    for key, peek in _peeks(backend, (key for key in keys if not split_reference(key)[1])):
        if summary := _summary(backend, key, peek):
            yield key, summary


def deadlines(backend: Backend, keys: Sequence[str]) -> Iterator[tuple[str, float | None]]:
    """Yield each key that has a record, and the time at which that expires, if it does."""
    for key, peek in _peeks(backend, keys):
        if peek[0][:1] not in (EXPIRING, b""):
            yield key, None
        elif summary := _summary(backend, key, peek):
            yield key, summary.expires


def creation_times(backend: Backend, keys: Sequence[str]) -> dict[str, float]:
    """Return when the entries under these keys were created, as far as their records say so."""
    summaries = ((key, _summary(backend, key, peek)) for key, peek in _peeks(backend, keys))
    return {key: summary.created for key, summary in summaries if summary and summary.created}


def origins(backend: Backend, keys: Iterable[str]) -> dict[str, Origin]:
    """Return the origins of the records under these keys, except for damaged ones."""
    found = {key: origin_of(head) for key, (head, _) in _peeks(backend, keys)}
    unknown = [key for key, origin in found.items() if origin is None]
    found.update((key, origin_of(record.head)) for key, record in each_record(backend, unknown))
    return {key: origin for key, origin in found.items() if origin is not None}


def headers(backend: Backend, keys: Iterable[str]) -> Iterator[tuple[str, Encoded]]:
    """Yield each key with the beginning of its record, if that contains a whole header."""
    for key, (head, _) in _peeks(backend, keys):
        try:
            record_header(beginning := Encoded(head))
        except Corrupt:
            continue
        yield key, beginning


def each_record(backend: Backend, keys: Sequence[str]) -> Iterator[tuple[str, Encoded]]:
    """Yield each key that has an undamaged record, with that record. Only a few megabytes are read at a time."""
    for records in record_batches(backend, keys):
        yield from records.items()


def record_batches(backend: Backend, keys: Sequence[str]) -> Iterator[dict[str, Encoded]]:
    """Yield the undamaged records under these keys, in batches of a few megabytes."""
    batch = []
    size = 0
    for key, peek in _peeks(backend, keys):
        batch.append(key)
        size += peek[1]
        if size >= _BATCH_BYTES or len(batch) == _BATCH:
            yield dict(_undamaged(backend, batch))
            batch = []
            size = 0
    if batch:
        yield dict(_undamaged(backend, batch))


def _undamaged(backend: Backend, keys: Sequence[str]) -> list[tuple[str, Encoded]]:
    try:
        with uncounted():
            records = backend.read(keys)
    except Corrupt:
        return [item for key in keys for item in _undamaged(backend, [key])] if len(keys) > 1 else []
    return [(key, record) for key, record in zip(keys, records, strict=True) if record is not None]


def _peeks(backend: Backend, keys: Iterable[str]) -> Iterator[tuple[str, Peek]]:
    remaining = iter(keys)
    while batch := list(islice(remaining, _BATCH)):
        stop_if_abandoned()
        with uncounted():
            peeks = backend.peek(batch)
        checkpoint()
        yield from ((key, peek) for key, peek in zip(batch, peeks, strict=True) if peek is not None)


def _summary(backend: Backend, key: str, peek: Peek) -> EntrySummary | None:
    """Describe a record, even a damaged one or one that is not an entry. Return None if it was just removed."""
    with contextlib.suppress(Corrupt):
        return summary_of(*peek)
    size = None
    try:
        with uncounted():
            record = backend.read([key])[0]
        if record is None:
            return None
        size = record.nbytes
        return summary_of(record.head, size)
    except Corrupt:
        return EntrySummary(size=size)


def summary_of(head: bytes, size: int) -> EntrySummary:
    """Describe a record by the beginning of its head. Raises Corrupt."""
    _, nickname, _, created, retention = record_header(tuple.__new__(Encoded, (head, ())))
    if nickname is not None and not nickname.isascii():
        nickname = nickname.encode(errors="replace").decode()
    if type(created) is str:
        created = _seconds(created)
    return tuple.__new__(EntrySummary, (nickname, size, created, retention.expires))


def _seconds(timestamp: str) -> float | None:
    try:
        seconds = datetime.fromisoformat(timestamp).timestamp()
    except ValueError, OverflowError:
        return None
    return seconds if 0 <= seconds <= MAX_TIME else None


def listed_name(key: str, nickname: str | None) -> str:
    """The nickname, or else a key that the user chose. A random id would match a short prefix by chance."""
    return nickname or ("" if is_random_id(key) else key)


def _datetime(seconds: float | None) -> datetime | None:
    return None if seconds is None else datetime.fromtimestamp(seconds, UTC)


def _local_time(moment: datetime | None) -> str | None:
    return None if moment is None else f"{moment.astimezone():%Y-%m-%d %H:%M:%S}"
