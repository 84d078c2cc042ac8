"""`PrefixView`: the changes under a prefix, in a pool that keeps no history.

Three programs watch "workers/" through one node. The node has one view for them, which lists the matching entries once
and numbers them: a is 1, b is 2. A watcher's cursor is the view's id and the last number that it has got. When a is
written again, a notification names its key, the view finds that it has changed, and gives it the number 3. A watcher at
2 then gets the record that a has by now. Two quick writes thus appear as one, but the last one is never missed.

Notifications can get lost, and some backends have none. So the view also lists the entries again from time to time, and
compares their *stamps*: values that change with a record and are cheap to read.

A view is only a cache. If a cursor belongs to another one, as after a failover, the watcher gets all entries again. It
skips the versions that it has seen, and concludes that the entries which are missing were removed.
"""

from __future__ import annotations

import math
import os
import threading
from collections import OrderedDict
from collections.abc import Iterable, Iterator, Sequence
from itertools import takewhile
from typing import TYPE_CHECKING, NamedTuple

import msgspec

from laila.codec import Encoded
from laila.errors import Corrupt, HistoryCompacted
from laila.pools.backend import (
    MAX_WATCHED,
    ChangePage,
    EntrySummary,
    NamedChange,
    Shared,
    Tagged,
    TagListing,
    require_open,
    too_many_watched,
)
from laila.pools.entries import record_digest
from laila.pools.listing import candidates, entry_summaries, listed_name, summary_of
from laila.system.memory.buffers import uncounted
from laila.system.runtime.activity import checkpoint
from laila.system.runtime.clock import PAUSE_FACTOR, SYSTEM, Pace
from laila.system.runtime.forks import in_child, unlocked_in_child
from laila.system.runtime.subscriptions import ANY_KEY
from laila.system.runtime.timers import call_later

if TYPE_CHECKING:
    from laila.pools.base import Pool

MAX_VIEWS = 1024
"""The most views in a process. Beyond that, the least recently used one is dropped."""
MAX_BACKLOG = 10_000
"""The most notified keys, and the most removals, that a view keeps. A new listing makes up for the others."""
PAGE_ENTRIES = 100
PAGE_BYTES = 1 << 20
_LINGER = 30.0
"""Seconds for which a view is kept without a reader. That is longer than a long poll."""
_MAX_IDLE_FACTOR = 200
"""While listings find nothing new, the pauses between them grow to this many times their duration."""
_MAX_IDLE_PAUSE = 20.0
_FACTOR_WITH_FEED = 500
"""Beside a server's feed, listings only make up for a lost notification."""
_SCAN_WITHOUT_RECHECK = 1.0
"""Seconds between two listings of a pool that reports all its writes. Not all removals are reported."""

_views: OrderedDict[tuple[str, ...], PrefixView] = OrderedDict()
_views_lock = unlocked_in_child(threading.Lock())
in_child(_views.clear)


class _Cursor(NamedTuple):
    view: bytes
    number: int


class _Known(NamedTuple):
    stamp: object
    created: float | None
    expires: float


class _Found(NamedTuple):
    """An entry as it was read. `tag` is that of listings, if the backend has those."""

    record: Encoded
    version: str
    matches: bool
    created: float | None
    tag: object


def view_of(pools: Sequence[Pool], prefix: str) -> PrefixView:
    """Return the view that all watchers of a prefix share. `pools` are a pool and those that it reads through to."""
    key = (prefix, *(pool.global_id for pool in pools))
    with _views_lock:
        if key not in _views:
            call_later(_LINGER, lambda: _drop_when_unused(key))
            _views[key] = PrefixView(pools, prefix)
        _views.move_to_end(key)
        view = _views[key]
        view.used_at = SYSTEM.now()
        if len(_views) > MAX_VIEWS:
            _views.popitem(last=False)[1].close()
    return view


def _drop_when_unused(key: tuple[str, ...]) -> None:
    with _views_lock:
        if key not in _views:
            return
        left = _views[key].used_at + _LINGER - SYSTEM.now()
        if left > 0:
            call_later(left, lambda: _drop_when_unused(key))
        else:
            _views.pop(key).close()


class PrefixView:
    """The entries under a prefix, in the order of their last changes. Thread-safe."""

    def __init__(self, pools: Sequence[Pool], prefix: str) -> None:
        self.used_at = 0.0
        self._lock = threading.Lock()
        self._id = os.urandom(16)
        self._numbers: dict[str, int] = {}
        """The number of the last change of each entry, even of a removed one, in rising order."""
        self._last = 0
        self._scanners = [_Scanner(pool, prefix) for pool in pools]

    def read(self, cursor: bytes, *, scan: bool) -> ChangePage:
        """Return the entries that have changed after a cursor. With `scan`, no earlier write can be missing."""
        position = _parse(cursor)
        with self._lock:
            for scanner in self._scanners:
                for key in scanner.changed(scan=scan or position.view != self._id):
                    self._last += 1
                    self._numbers.pop(key, None)
                    self._numbers[key] = self._last
            self._forget_removals()
            view = self._id
            restarts = position.view != view
            number = 0 if restarts else position.number
            newer = list(takewhile(lambda item: item[1] > number, reversed(self._numbers.items())))
        changes = list[NamedChange]()
        size = 0
        while newer and len(changes) < PAGE_ENTRIES and size < PAGE_BYTES:
            key, number = newer.pop()
            changes.append(change := self._current(key))
            size += len(key) + (change.record.nbytes if change.record else 0)
            checkpoint()
        following = msgspec.msgpack.encode(_Cursor(view, number))
        return ChangePage(following, changes, more=bool(newer), exact=False, restarts=restarts)

    def pause(self) -> float:
        """Return the seconds after which a read may find a change that no notification tells of."""
        return min(scanner.pause() for scanner in self._scanners)

    def close(self) -> None:
        for scanner in self._scanners:
            scanner.close()

    def _forget_removals(self) -> None:
        """Drop the removed entries when they are many. All cursors then become unknown."""
        if len(self._numbers) > sum(len(scanner.known) for scanner in self._scanners) + MAX_BACKLOG:
            self._id = os.urandom(16)
            self._numbers = {
                key: number
                for key, number in self._numbers.items()
                if any(key in scanner.known for scanner in self._scanners)
            }

    def _current(self, key: str) -> NamedChange:
        """Return what `remember` would find, without filling a cache."""
        for scanner in self._scanners:
            found = scanner.read(key)
            with self._lock:
                scanner.confirm(key, found)
            if found is not None:
                return NamedChange(key, found.version, found.record) if found.matches else NamedChange(key)
        return NamedChange(key)


def _summary(record: Encoded) -> EntrySummary:
    try:
        return summary_of(record.head, record.nbytes)
    except Corrupt:  # the watcher gets the error
        return EntrySummary()


def _parse(cursor: bytes) -> _Cursor:
    if not cursor:
        return _Cursor(b"", 0)
    try:
        return msgspec.msgpack.decode(cursor, type=_Cursor)
    except msgspec.DecodeError, UnicodeError:
        raise HistoryCompacted("this watch began in another kind of pool; watch again") from None


class _Scanner:
    """Finds out which entries under a prefix have changed in one pool. Its view has the lock.

    Attributes:
        known: The entries that exist and match.
    """

    def __init__(self, pool: Pool, prefix: str) -> None:
        self.known: dict[str, _Known] = {}
        self._pool = pool
        self._backend = pool.backend
        self._prefix = prefix
        self._notified: set[str] = set()
        self._notified_lock = threading.Lock()
        self._others: set[int] = set()
        """The hashes of the keys and tags of listed entries that do not match, which need not be read again."""
        self._scanned_at = -math.inf
        self._pace = Pace()
        self._min_pause = 0.0
        self._scan_is_wanted = True
        self._idle_factor = PAUSE_FACTOR
        self._next_expiry = math.inf
        """The monotonic time at which a known entry may have expired."""
        pool.changes.add_listener(self._note, pool.changes.feed())

    def close(self) -> None:
        self._pool.changes.remove_listener(self._note)

    def changed(self, *, scan: bool) -> Iterator[str]:
        """Yield the keys that have changed since the last call."""
        require_open(self._backend)
        with self._notified_lock:
            keys, self._notified = self._notified, set()
        self._scan_is_wanted |= ANY_KEY in keys
        keys.discard(ANY_KEY)
        try:
            if scan or self._backend.clock.now() >= self._next_scan():
                yield from self._scan()
            else:
                yield from self._examine(keys | self._expiring())
        except BaseException:
            self._scanned_at = -math.inf  # the notifications are gone
            raise

    def read(self, key: str) -> _Found | None:
        """Return the entry that the pool has now. This needs no lock."""
        tag = None
        if isinstance(self._backend, TagListing):
            record, tag = self._backend.read_tagged([key])[0] or (None, None)
            (record,) = self._pool.expiry.hide([key], [record])
            current = record and (record, record_digest(record))
        else:
            current = self._pool.get_versioned(key)
        if current is None:
            return None
        summary = _summary(current[0])
        matches = listed_name(key, summary.nickname).startswith(self._prefix)
        return _Found(*current, matches, summary.created, tag)

    def confirm(self, key: str, found: _Found | None) -> None:
        """Note what a watcher was given for a key. If that is not what is known, the key counts as changed.

        The view knows A, a watcher reads B, and A is stored again. Its stamp is the same, and nobody would tell the
        watcher.
        """
        known = self.known.get(key)
        if found is None or not found.matches:
            agrees = known is None
        else:
            agrees = known is not None and known.created == found.created and found.tag in (None, known.stamp)
        if not agrees:
            self.known[key] = _Known(object(), None, math.inf)
            self._note([key])

    def pause(self) -> float:
        return max(0.0, min(self._next_scan(), self._next_expiry) - self._backend.clock.now())

    def _note(self, keys: Sequence[str]) -> None:
        with self._notified_lock:
            self._notified.update(keys)
            if len(self._notified) > MAX_BACKLOG:
                self._notified = {ANY_KEY}

    def _next_scan(self) -> float:
        """Return the monotonic time of the next listing. Listings take a small share of the time, however slow."""
        pause = self._min_pause
        if not self._scan_is_wanted:
            recheck = self._backend.recheck_interval
            if self._pool.changes.reports_all_writes:
                idle_pause = _FACTOR_WITH_FEED * self._pace.usual
            else:
                idle_pause = min(self._idle_factor * self._pace.usual, _MAX_IDLE_PAUSE)
            pause = max(pause, idle_pause, _SCAN_WITHOUT_RECHECK if math.isinf(recheck) else recheck)
        return self._scanned_at + pause

    def _scan(self) -> Iterator[str]:
        began = self._backend.clock.now()
        self._scan_is_wanted = False
        self._idle_factor = min(2 * self._idle_factor, _MAX_IDLE_FACTOR)
        if isinstance(self._backend, TagListing):
            changed = self._compare_tags(dict(self._backend.tags_named(self._prefix)))
        else:
            changed = self._examine(candidates(self._backend, self._prefix), is_listing=True)
        for key in changed:
            self._idle_factor = PAUSE_FACTOR
            yield key
        self._scanned_at = self._backend.clock.now()
        self._min_pause = self._pace.pause(self._scanned_at - began)

    def _compare_tags(self, tags: dict[str, object]) -> Iterator[str]:
        """Read only the entries whose tags are new."""
        self._others &= set(map(hash, tags.items()))
        doubtful = (self.known.keys() - tags.keys()) | self._expiring()
        for key, tag in tags.items():
            if key in self.known:
                if self.known[key].stamp != tag:
                    doubtful.add(key)
            elif hash((key, tag)) not in self._others:
                doubtful.add(key)
        return self._examine(doubtful, tags=tags)

    def _expiring(self) -> set[str]:
        """Return the known entries whose time to live has run out."""
        if self._backend.clock.now() < self._next_expiry:
            return set()
        now = self._pool.expiry.now()
        later = (known.expires for known in self.known.values() if known.expires > now)
        self._next_expiry = self._backend.clock.now() + min(later, default=math.inf) - now
        return {key for key, known in self.known.items() if known.expires <= now}

    def _examine(
        self, keys: Iterable[str], *, is_listing: bool = False, tags: dict[str, object] | None = None
    ) -> Iterator[str]:
        """Bring `known` up to date for these keys, and yield those that have changed."""
        asked = self.known.keys() if is_listing else self.known.keys() & keys
        summaries = {}
        for key, summary in entry_summaries(self._backend, keys):
            if listed_name(key, summary.nickname).startswith(self._prefix):
                summaries[key] = summary
            elif tags and key in tags and len(self._others) < MAX_WATCHED:
                self._others.add(hash((key, tags[key])))
            if len(summaries) > MAX_WATCHED:
                raise too_many_watched(self._prefix)
        for key in self._pool.expiry.expired((key, summary.expires) for key, summary in summaries.items()):
            del summaries[key]
        for key in asked - summaries.keys():
            del self.known[key]
            yield key
        found = sorted(summaries, key=lambda key: listed_name(key, summaries[key].nickname))
        for key, stamp in zip(found, self._stamps(found, tags or {}), strict=True):
            known = _Known(stamp, summaries[key].created, summaries[key].expires or math.inf)
            if known.expires < math.inf and (left := known.expires - self._pool.expiry.now()) > 0:
                self._next_expiry = min(self._next_expiry, self._backend.clock.now() + left)
            if self.known.get(key) != known:
                self.known[key] = known
                yield key
        if len(self.known) > MAX_WATCHED:
            raise too_many_watched(self._prefix)

    def _stamps(self, keys: Sequence[str], listed_tags: dict[str, object]) -> Sequence[object]:
        if all(key in listed_tags for key in keys):
            return [listed_tags[key] for key in keys]
        if isinstance(self._backend, Tagged):
            return self._backend.tags(keys)
        return list(map(self._stamp, keys))

    def _stamp(self, key: str) -> object:
        checkpoint()
        if isinstance(self._backend, Shared):
            return self._backend.fingerprint(key)
        with uncounted():  # the record is not part of an answer
            current = self._pool.get_versioned(key)
        return current and current[1]
