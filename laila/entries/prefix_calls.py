"""The caller's side of `remember` and `forget` with a prefix, and of `keys` in pages.

A removal is one request, which the pool's side works off in pages. A read is a series of requests, so that no node
holds more than a page: each asks for the next names, and others then fetch the values that did not come with those.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any, NamedTuple

from laila.codec import Buffer, Encoded
from laila.entries.call_future import CallFuture, ListingFuture
from laila.entries.versioned_calls import Steps, VersionedFuture
from laila.entries.versioned_operations import LIST, VersionedRequest
from laila.errors import BadValue, EntryNotFound, ProtocolError
from laila.net.wire.messages import KEYS, REMEMBER, unpack
from laila.pools.backend import START, EntrySummary, Page, Position, check_key
from laila.pools.entries import Entry
from laila.pools.ids import is_uuid
from laila.pools.listing import EntryKey, check_prefix, listed_name, rows_from_wire
from laila.system.memory.buffers import writable

VALUES_AT_ONCE = 1000
_BATCH_BYTES = 8 << 20
_BEYOND_EVERY_KEY = "\U0010ffff"

Deliver = Callable[[dict[str, Encoded]], object]


class Source(NamedTuple):
    """A `MemoryApi`, a pool there, and the call whose steps read from it, if there is one."""

    node: Any
    pool: Any
    series: CallFuture | None = None


class PageFuture(VersionedFuture):
    """The future of one page. Its `data` is a `Page`."""

    __slots__ = ("series",)

    def __init__(self, series: CallFuture | None, request: VersionedRequest, nickname: str | None) -> None:
        super().__init__(request, nickname)
        self.series = series

    @property
    def what(self) -> str:
        return f"list the prefix {self.request.key!r}"

    def read(self, envelope: bytes, buffers: tuple[Buffer, ...]) -> Any:
        match unpack(envelope):
            case {"items": items, "following": None}:
                return Page(rows_from_wire(items), None)
            case {"items": items, "following": [str(name), str(key)]} if (name, key) > self.request.after:
                return Page(rows_from_wire(items), Position(name, key))
        raise ProtocolError("the other side's answer to a listing is invalid")

    def accept(self, answer: Any) -> Any:
        return answer.page

    def _to_data(self, value: Any) -> Any:
        return value


class _ValuesFuture(CallFuture):
    """The future of those values of a page that did not come with it."""

    __slots__ = ("series",)

    def __init__(self, series: CallFuture | None, keys: Sequence[str]) -> None:
        super().__init__(REMEMBER, keys, True)
        self.series = series


class RemovalFuture(VersionedFuture):
    """The future of `forget` with a prefix."""

    __slots__ = ()

    @property
    def what(self) -> str:
        return f"forget the prefix {self.request.key!r}"

    def reject(self, error: BaseException, callbacks: bool = True) -> None:
        CallFuture.reject(self, error, callbacks)  # it has no condition, and may be repeated


def first_request(prefix: object, after: object, limit: object, *, values: bool) -> VersionedRequest:
    """Return the request for the first page. Raises BadValue."""
    check_prefix(prefix)
    if limit is not None and (type(limit) is not int or limit < 1):
        raise BadValue(f"limit= takes a number of entries above 0, or None, not {limit!r}")
    position = START
    if isinstance(after, EntryKey):
        position = Position(listed_name(after, after.nickname), str(after))
    elif isinstance(after, Entry):
        position = Position(listed_name(after.global_id, after.nickname), after.global_id)
    elif isinstance(after, str):
        if is_uuid(after):
            raise BadValue(
                f"after= takes a nickname, such as that of a page's last key, but {after} is an id"
            )
        position = Position(after, _BEYOND_EVERY_KEY)
    elif after is not None:
        raise BadValue(f"after= takes the last key or entry of a page, or a nickname, not {after!r:.80}")
    for text in (str(prefix), *position):
        check_key(text)
    if limit is not None and limit > sys.maxsize:  # no pool has that many, and no message has such a number
        limit = None
    return VersionedRequest(LIST, str(prefix), after=position, limit=limit, values=values)


def _send_page(source: Source, request: VersionedRequest) -> VersionedFuture:
    future: VersionedFuture = source.node._send(
        source.pool, None, request, partial(PageFuture, source.series)
    )
    return future


def list_pages(node: Any, pool: Any, request: VersionedRequest) -> CallFuture:
    """Start `keys` with a limit or a position."""
    future = ListingFuture(KEYS, (), True)
    future.subject = request.key

    def steps() -> Steps[list[Any]]:
        rows: list[Any] = []
        following: VersionedRequest | None = request
        while following is not None:
            yield (page := _send_page(Source(node, pool, future), following))
            rows += page.data.items
            following = _next_request(request, page.data, len(rows))
        return rows

    node._call_series(future, pool, steps())
    return future


def read_pages(node: Any, pool: Any, request: VersionedRequest) -> CallFuture:
    """Start `remember` with a prefix."""
    future = CallFuture(REMEMBER, [], True)
    future.subject = request.key

    def steps() -> Steps[list[Encoded]]:
        records: dict[str, Encoded] = {}
        yield from reading(Source(node, pool, future), request, records.update)
        future.ids = list(records)
        future.named = future.ids
        future.count = len(records)
        return writable(records.values(), shared=False)

    node._call_series(future, pool, steps())
    return future


def reading(source: Source, request: VersionedRequest, deliver: Deliver) -> Steps[None]:
    """The steps that pass the records under a prefix to a function, in order, and a few megabytes at a time."""
    count = 0
    following: VersionedRequest | None = request
    while following is not None:
        yield (page := _send_page(source, following))
        for batch, unread in _batches(page.data):
            yield from _completing(source, batch, unread)
            count += len(batch)
            deliver(batch)
        following = _next_request(request, page.data, count)


def _next_request(first: VersionedRequest, page: Page, count: int) -> VersionedRequest | None:
    left = None if first.limit is None else first.limit - count
    if page.following is None or (left is not None and left <= 0):
        return None
    return first._replace(after=page.following, limit=left)


def _batches(page: Page) -> Iterator[tuple[dict[str, Any], list[str]]]:
    """Yield the items of a page in parts, each with those of its keys whose records are still to be read."""
    start = 0
    unread: list[str] = []
    size = 0
    for end, (key, summary) in enumerate(page.items, 1):
        if type(summary) is EntrySummary:
            unread.append(key)
            size += summary.size or 0
            if len(unread) == VALUES_AT_ONCE or size >= _BATCH_BYTES:
                yield dict(page.items[start:end]), unread
                start = end
                unread = []
                size = 0
    yield dict(page.items[start:]), unread


def _completing(source: Source, batch: dict[str, Any], unread: Sequence[str]) -> Steps[None]:
    """Put the records of listed keys into a batch, and drop the keys that have been removed since."""
    while unread:
        future = _ValuesFuture(source.series, unread)
        source.node._call(future, source.pool, unread)
        yield future
        error = future.exception
        if error is None:
            batch.update(zip(unread, future._value, strict=True))
            return
        if not isinstance(error, EntryNotFound) or not (removed := set(error.missing).intersection(unread)):
            raise error
        unread = [key for key in unread if key not in removed]
        for key in removed:
            del batch[key]
