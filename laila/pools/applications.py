"""The records that belong to one application, as in `laila://node1:7400/cluster/shop`.

An application has a pool of its own inside the whole one. Its record under `KEY` is stored there like this:

    shop/KEY@application_entry

The beginning lets a backend list the application's records by a prefix. The end is a selector, so the listings, the
histories and the manifests of the whole pool pass over these records, as they do over the rows of its table. Nothing
else needs to know: expiry, histories and manifests work on an `ApplicationBackend` as on any other.

The application's artifacts, tasks and locks are in application_table.py. So the key of any record tells whose it is
(`RecordPlace`), and a survey of an application only has to add up sizes by their keys:

    shop/ID@application_entry          an entry of the application "shop"
    laila-tasks@shop/a@table_row       its task "a"
    laila-tasks/a@table_row            a task of no application
    ID@evolution=3                     an earlier version of an entry of no application
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass
from functools import partial
from itertools import batched
from typing import NamedTuple

from laila.codec import Encoded
from laila.coordination.application_table import split_application
from laila.coordination.survey import ENTRIES, StoredItem, Survey, SurveyBuilder
from laila.errors import Corrupt
from laila.pools.backend import (
    Backend,
    BatchRemoving,
    Peek,
    Searchable,
    Shared,
    Surveyed,
    Tagged,
    TagListing,
    Usage,
    check_key,
    keys_containing,
    remove_unchanged,
    require_open,
)
from laila.pools.entries import record_digest
from laila.pools.ids import INDEX, TABLE_ROW, application_entry, split_application_entry, split_reference
from laila.pools.listing import summary_of
from laila.system.runtime.activity import checkpoint
from laila.system.runtime.subscriptions import ANY_KEY, Feed, Notifications

ROW_PREFIX = "laila-"
"""Begins the key of each record that is a row of the table."""
_BATCH = 500


def backend_of(whole: Backend, application: str) -> Backend:
    """Return the part of a backend without transactions that belongs to an application."""
    kind = _ListingBackend if isinstance(whole, TagListing) else ApplicationBackend
    return kind(whole, application)


def feed_of(whole: Feed, application: str) -> Feed:
    """Return a feed that takes and yields the keys of an application."""
    return partial(_notifications, whole, application)


def _notifications(whole: Feed, application: str, keys: Collection[str]) -> Notifications:
    with closing(whole(_StoredKeys(application, keys))) as batches:
        for batch in batches:
            yield _own_keys(application, batch)


def _own_keys(application: str, stored_keys: Iterable[str]) -> Iterator[str]:
    for stored in stored_keys:
        owner, key = split_application_entry(stored)
        if owner == application or stored == ANY_KEY:
            yield key


@dataclass(frozen=True, slots=True)
class _StoredKeys(Collection[str]):
    """A live view of the subscribed keys of an application, as the whole backend knows them."""

    application: str
    keys: Collection[str]

    def __iter__(self) -> Iterator[str]:
        return (key if key == ANY_KEY else application_entry(self.application, key) for key in self.keys)

    def __len__(self) -> int:
        return len(self.keys)

    def __contains__(self, stored: object) -> bool:
        return any(key in self.keys for key in _own_keys(self.application, [str(stored)]))


class ApplicationBackend(Backend, BatchRemoving, Searchable, Shared):
    """The records of one application in another backend, which stays its pool's to close."""

    def __init__(self, whole: Backend, application: str) -> None:
        self._whole = whole
        self._application = application
        self.clock = whole.clock
        self.recheck_interval = whole.recheck_interval
        self.peeks_cheaply = whole.peeks_cheaply
        self.writes_in_order = whole.writes_in_order
        self.durability = whole.durability
        self.swap_refusal = whole.swap_refusal
        self.spool = whole.spool

    @property
    def whole(self) -> Backend:
        return self._whole

    def read(self, keys: Sequence[str]) -> list[Encoded | None]:
        return self._whole.read(self._stored(keys))

    def find(self, keys: Sequence[str]) -> list[bool]:
        return self._whole.find(self._stored(keys))

    def peek(self, keys: Sequence[str]) -> list[Peek | None]:
        return self._whole.peek(self._stored(keys))

    def write(self, records: Mapping[str, Encoded], *, replace: bool = True) -> None:
        self._whole.write(self._stored_records(records), replace=replace)

    def swap(self, key: str, before: Encoded | None, after: Encoded | None) -> bool:
        return self._whole.swap(self._stored([key])[0], before, after)

    def remove(self, keys: Sequence[str]) -> int:
        return self._whole.remove(self._stored(keys))

    def remove_unchanged(self, records: Mapping[str, Encoded]) -> int:
        return remove_unchanged(self._whole, self._stored_records(records))

    def keys(self) -> list[str]:
        return list(self.keys_named(""))

    def keys_with(self, text: str) -> Iterable[str]:
        require_open(self)
        return list(_own_keys(self._application, keys_containing(self._whole, text)))

    def keys_named(self, prefix: str) -> Iterable[str]:
        require_open(self)
        if isinstance(self._whole, Searchable):
            return _own_keys(self._application, self._whole.keys_named(f"{self._application}/{prefix}"))
        return _own_keys(self._application, self._whole.keys())

    def keys_in_order(self, prefix: str, start: str, count: int) -> list[tuple[bytes, str]] | None:
        require_open(self)
        if not isinstance(self._whole, Searchable):
            return None
        scope = f"{self._application}/"
        indexed = self._whole.keys_in_order(scope + prefix, scope + start, count)
        if indexed is None:
            return None
        # A record of the whole pool may have such a name too. It keeps its place, with a key that no entry has.
        return [(name, next(_own_keys(self._application, [stored]), INDEX)) for name, stored in indexed]

    def measure(self, *, sizes: bool) -> Usage:
        keys = self.keys()
        return Usage(len(keys), sum(peek[1] for peek in self.peek(keys) if peek) if sizes else 0)

    def clear(self) -> None:
        if keys := self.keys():
            self.remove(keys)

    def probe(self) -> None:
        if isinstance(self._whole, Shared):
            self._whole.probe()

    def fingerprint(self, key: str) -> object:
        (stored,) = self._stored([key])
        if isinstance(self._whole, Tagged):
            return self._whole.tags([stored])[0]
        if isinstance(self._whole, Shared):
            return self._whole.fingerprint(stored)
        (record,) = self._whole.read([stored])
        return record and record_digest(record)

    def feed(self) -> Feed | None:
        feed = self._whole.feed() if isinstance(self._whole, Shared) else None
        return None if feed is None else feed_of(feed, self._application)

    def require_exact_swap(self, after: Encoded) -> None:
        if isinstance(self._whole, Shared):
            self._whole.require_exact_swap(after)

    def close(self) -> None:
        """Do nothing, because the files and connections are those of the whole backend."""

    def _stored(self, keys: Iterable[str]) -> list[str]:
        require_open(self)
        return [application_entry(self._application, check_key(key).decode()) for key in keys]

    def _stored_records(self, records: Mapping[str, Encoded]) -> dict[str, Encoded]:
        return dict(zip(self._stored(records), records.values(), strict=True))


class _ListingBackend(ApplicationBackend, TagListing):
    """With the tags of listings, a watch of a prefix need not read each entry again and again."""

    def tags_named(self, prefix: str) -> Iterator[tuple[str, object]]:
        assert isinstance(self._whole, TagListing)
        for stored, tag in self._whole.tags_named(f"{self._application}/{prefix}"):
            owner, key = split_application_entry(stored)
            if owner == self._application:
                yield key, tag

    def read_tagged(self, keys: Sequence[str]) -> Sequence[tuple[Encoded, object] | None]:
        assert isinstance(self._whole, TagListing)
        return self._whole.read_tagged(self._stored(keys))


class RecordPlace(NamedTuple):
    """Where a record belongs.

    Attributes:
        application: "" for none.
        space: That of a row, or `ENTRIES`.
        name: The name of a row, or the key of an entry's record as its application knows it.
    """

    application: str
    space: str
    name: str

    @classmethod
    def of(cls, key: str) -> RecordPlace:
        if key.startswith(ROW_PREFIX) and key.endswith(TABLE_ROW):
            application, row = split_application(key.removeprefix(ROW_PREFIX).removesuffix(TABLE_ROW))
            space, _, name = row.partition("/")
            return cls(application, space, name)
        application, name = split_application_entry(key)
        return cls(application, ENTRIES, name)


def applications_in(backend: Backend) -> set[str]:
    """Return the owners of a backend's records, which may include "" for no application."""
    if isinstance(backend, Surveyed):
        return backend.applications()
    return {place.application for place in map(RecordPlace.of, backend.keys())}


def survey_backend(backend: Backend, application: str, largest: int) -> Survey:
    """Return what `Surveyed.survey` does, for any backend."""
    if isinstance(backend, Surveyed):
        return backend.survey(application, largest)
    keys = backend.keys()
    own_keys = (key for key in keys if RecordPlace.of(key).application == application)
    return survey_records(_sizes(backend, own_keys), application, largest)


def _sizes(backend: Backend, keys: Iterable[str]) -> Iterator[tuple[str, int]]:
    for batch in batched(keys, _BATCH, strict=False):
        for key, peek in zip(batch, backend.peek(batch), strict=True):
            if peek is not None:
                yield key, peek[1]
        checkpoint()


def survey_records(sizes: Iterable[tuple[str, int]], application: str, largest: int) -> Survey:
    """Add up those of these keys and sizes that belong to an application. The items are named by their keys."""
    builder = SurveyBuilder(largest)
    for key, size in sizes:
        place = RecordPlace.of(key)
        if place.application == application:
            is_counted = place.space != ENTRIES or not split_reference(place.name)[1]
            builder.add(place.space, int(is_counted), size)
            builder.consider(StoredItem(size, place.space, key))
    return builder.build()


def entry_name(key: str, beginning: bytes) -> str:
    """Return the nickname in the beginning of a record, with the version that its key selects; or else the key."""
    try:
        nickname = summary_of(beginning, 0).nickname
    except Corrupt:
        return key
    return nickname + split_reference(key)[1] if nickname else key
