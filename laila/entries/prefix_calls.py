"""The caller's side of `remember` and `forget` with a prefix, and of `keys` in pages.

A removal is one request, which the pool's side works off in pages. A read is a series of requests, so that no node
holds more than a page: each asks for the next names, and others then fetch the values that did not come with those.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from laila.codec import Buffer, Encoded
from laila.entries.call_future import CallFuture, ListingFuture
from laila.entries.versioned_calls import Steps, VersionedFuture
from laila.entries.versioned_operations import LIST, VersionedRequest
from laila.errors import BadValue, EntryNotFound, LailaError, ProtocolError
from laila.net.futures import Future
from laila.net.wire.messages import KEYS, REMEMBER, unpack
from laila.pools.backend import START, EntrySummary, Page, Position, check_key
from laila.pools.entries import Entry
from laila.pools.listing import EntryKey, check_prefix, listed_name, rows_from_wire
from laila.system.memory.buffers import writable

_BATCH = 1000
_BATCH_BYTES = 8 << 20
_TURN = 1.0
"""Seconds for which a waiting thread follows one request before it looks at the series again."""
_BEYOND_EVERY_KEY = "\U0010ffff"

Location = tuple[Any, Any]
"""A `MemoryApi`, and a pool there."""
Deliver = Callable[[dict[str, Encoded]], object]


class PageFuture(VersionedFuture):
    """The future of one page. Its `data` is a `Page`."""

    __slots__ = ()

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


class RemovalFuture(VersionedFuture):
    """The future of `forget` with a prefix."""

    __slots__ = ()

    @property
    def what(self) -> str:
        return f"forget the prefix {self.request.key!r}"

    def reject(self, error: BaseException, callbacks: bool = True) -> None:
        CallFuture.reject(self, error, callbacks)  # it has no condition, and may be repeated


class _Series:
    """Drives a future whose steps are several calls. Each begins in the thread that has completed the one before."""

    def __init__(self, future: CallFuture, steps: Steps[Any]) -> None:
        self._future = future
        self._steps = steps
        self._current: Future = future

    def start(self) -> CallFuture:
        self._future.driver = self
        self._advance()
        return self._future

    def _advance(self, _: object = None) -> None:
        try:
            while (step := next(self._steps)).done:
                pass
        except StopIteration as end:
            self._future.resolve(end.value)
        except LailaError as error:
            self._future.reject(error)
        except BaseException as error:  # no later step will end the future
            self._future.reject(error)
            self._future._observed = True
            raise
        else:
            self._current = step
            self._future.progressed(time.monotonic())
            step.add_done_callback(self._advance)
            step.detach()

    def drive(self, future: Future, deadline: float | None) -> None:
        while not future.done and (deadline is None or time.monotonic() < deadline):
            until = time.monotonic() + _TURN
            if self._current.done:  # another thread is about to take the next step
                future.block(time.monotonic() + _TURN / 1000)
            else:  # it refuses to wait where that would never end
                self._current._wait_until(until if deadline is None else min(until, deadline))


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
        position = Position(after, _BEYOND_EVERY_KEY)
    elif after is not None:
        raise BadValue(f"after= takes the last key or entry of a page, or a nickname, not {after!r:.80}")
    for text in (str(prefix), *position):
        check_key(text)
    return VersionedRequest(LIST, str(prefix), after=position, limit=limit, values=values)


def _send_page(place: Location, request: VersionedRequest) -> VersionedFuture:
    node, pool = place
    future: VersionedFuture = node._send(pool, None, request, PageFuture)
    return future


def list_pages(place: Location, request: VersionedRequest) -> CallFuture:
    """Start `keys` with a limit or a position."""

    def steps() -> Steps[list[Any]]:
        rows: list[Any] = []
        following: VersionedRequest | None = request
        while following is not None:
            yield (page := _send_page(place, following))
            rows += page.data.items
            following = _next_request(request, page.data, len(rows))
        return rows

    return _Series(ListingFuture(KEYS, (), True), steps()).start()


def read_pages(place: Location, request: VersionedRequest) -> CallFuture:
    """Start `remember` with a prefix."""
    future = CallFuture(REMEMBER, [], True)

    def steps() -> Steps[list[Encoded]]:
        records: dict[str, Encoded] = {}
        yield from reading(place, request, records.update)
        future.ids = list(records)
        future.named = future.ids
        future.count = len(records)
        return writable(records.values(), shared=False)

    return _Series(future, steps()).start()


def reading(place: Location, request: VersionedRequest, deliver: Deliver) -> Steps[None]:
    """The steps that pass the records under a prefix to a function, in order, and a few megabytes at a time."""
    count = 0
    following: VersionedRequest | None = request
    while following is not None:
        yield (page := _send_page(place, following))
        for batch, unread in _batches(page.data):
            yield from _completing(place, batch, unread)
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
            if len(unread) == _BATCH or size >= _BATCH_BYTES:
                yield dict(page.items[start:end]), unread
                start = end
                unread = []
                size = 0
    yield dict(page.items[start:]), unread


def _completing(place: Location, batch: dict[str, Any], unread: Sequence[str]) -> Steps[None]:
    """Put the records of listed keys into a batch, and drop the keys that have been removed since."""
    node, pool = place
    while unread:
        future = CallFuture(REMEMBER, unread, True)
        node._call(future, pool, unread)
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
