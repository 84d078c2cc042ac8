"""The entries under a prefix, page by page: to list them, to read them, and to remove them.

A page ends at a `Position`, and the next one begins after it. So a pool keeps nothing between two pages, and any node
can answer the next. A listing of "a/1", "a/2" and "a/3" with a limit of two goes like this:

    after (nothing)         "a/1", "a/2", and the position of "a/2"
    "a/0" is stored         it is before that position, so this listing misses it
    after "a/2"             "a/3", and no position
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from laila.errors import BadValue
from laila.pools import operations
from laila.pools.backend import (
    START,
    EntrySummary,
    Page,
    Position,
    Searchable,
    Transactional,
    after_change,
    before_change,
)
from laila.pools.listing import candidates, first_matches, listed_name
from laila.system.runtime.activity import checkpoint

if TYPE_CHECKING:
    from laila.pools.base import Pool

INDEXED_PAGE = 10_000
SCANNED_PAGE = 50_000
"""The most entries in a page of a pool that has no sorted index of names, and so looks at all entries for each."""
_REMOVED_AT_ONCE = 1000

Row = tuple[str, EntrySummary]


def read_page(pool: Pool, prefix: str, after: Position, limit: int | None, *, values: bool) -> Page:
    """Return the next entries of this pool itself. With `values`, records come along where that costs no request."""
    backend = pool.backend
    if isinstance(backend, Transactional):
        return backend.page_named(prefix, after, min(limit or INDEXED_PAGE, INDEXED_PAGE), values=values)
    rows, more = _from_index(pool, prefix, after, min(limit or INDEXED_PAGE, INDEXED_PAGE)) or _from_scan(
        pool, prefix, after, min(limit or SCANNED_PAGE, SCANNED_PAGE)
    )
    expired = pool.expiry.expired((key, summary.expires) for key, summary in rows)
    following = Position(listed_name(rows[-1][0], rows[-1][1].nickname), rows[-1][0]) if more else None
    return Page([row for row in rows if row[0] not in expired], following)


def _from_scan(pool: Pool, prefix: str, after: Position, limit: int) -> tuple[list[Row], bool]:
    rows = first_matches(pool.backend, candidates(pool.backend, prefix), prefix, after, limit + 1)
    return rows[:limit], len(rows) > limit


def _from_index(pool: Pool, prefix: str, after: Position, limit: int) -> tuple[list[Row], bool] | None:
    """Return the next rows, and whether there may be more. None if the pool has no index for them."""
    backend = pool.backend
    if not (isinstance(backend, Searchable) and (prefix or after.name)):  # it lacks entries without a name
        return None
    count = limit + 2  # the entry at `after` comes again, and the last one is left out
    while (indexed := backend.keys_in_order(prefix, max(prefix, after.name), count)) is not None:
        more = len(indexed) == count
        # An index has only the beginnings of long names, so the last name may have further entries.
        keys = [key for name, key in indexed if not more or name != indexed[-1][0]]
        rows = first_matches(backend, keys, prefix, after, limit + 1)
        if rows or not more:
            return rows[:limit], more or len(rows) > limit
        count *= 2
    return None


def check_removable(prefix: str) -> None:
    if not prefix:
        raise BadValue(
            "an empty prefix would remove every entry; give a longer one, or call empty() on the pool itself"
        )


def forget_prefix(pool: Pool, nickname: str, prefix: str) -> int:
    """Remove the entries whose names begin with `prefix`, as `forget` does, and return how many there were."""
    check_removable(prefix)
    removed = 0
    after: Position | None = START
    while after is not None:
        with after_change(pool.backend, removed), before_change():
            items, after = read_page(pool, prefix, after, None, values=False)
        for start in range(0, len(items), _REMOVED_AT_ONCE):
            keys = [key for key, _ in items[start : start + _REMOVED_AT_ONCE]]
            with after_change(pool.backend, removed):
                removed += operations.forget(pool, nickname, keys, missing_ok=True, unnamed=True)
            checkpoint()
    return removed
