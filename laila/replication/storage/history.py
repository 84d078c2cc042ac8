"""The versions that were replaced or removed recently, from which a watch gets every change of its key.

The history is not replicated state: each member trims its own. One that copies a snapshot copies its history too, if
it has the space.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, NamedTuple

import apsw

from laila.errors import HistoryCompacted
from laila.replication import timeouts
from laila.replication.commands import Change, Row

MAX_REVISIONS = 100_000
MAX_BYTES = 64 << 20
"""Beyond this size, the oldest versions lose their values."""
MAX_KEY_BYTES = 32 << 20
"""Beyond this size of their keys and labels, the oldest versions are dropped."""
_DISK_SHARE = 16
"""Neither the values nor the keys of the history take more than this fraction of the disk."""
_TRIM_ROWS = 20_000
"""The most rows that one call trims, so that it does not hold up heartbeats."""

# The id of a version is the total size of all versions before it, and `keys` that of their keys and labels and
# its own. `next_label` is that of the version that has replaced it, if that has another one.
SCHEMA = """
CREATE TABLE history (
    id INTEGER PRIMARY KEY, key BLOB, revision INTEGER, ended INTEGER, removed INTEGER, time REAL,
    keys INTEGER, size INTEGER, digest BLOB, label BLOB, next_label BLOB, value BLOB
);
CREATE INDEX history_by_key ON history (key, ended);
CREATE INDEX history_files ON history (digest) WHERE value IS NULL AND digest IS NOT NULL;
CREATE TABLE history_state (floor INTEGER, emptied INTEGER);
INSERT INTO history_state VALUES (0, 0);
"""
_TIME = 5
_SIZE = 7
_DIGEST = 8
_VALUE = 11
"""The positions of columns."""
_VERSION_OVERHEAD = 100
_INSERT = "INSERT INTO history VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)"
_NEXT = "SELECT revision, ended, removed, size, digest, value FROM history WHERE key = ? AND ended > ? ORDER BY ended"
_LABELLED = """
WITH versions AS MATERIALIZED (
    SELECT id, key, revision, ended, label, removed OR next_label < :start OR next_label >= :end AS left_range
    FROM history WHERE id > :older AND label >= :start AND label < :end
)
SELECT revision, key, label, FALSE, id FROM versions WHERE (revision, key) >= (:revision, :key)
UNION ALL SELECT ended, key, label, TRUE, id FROM versions WHERE left_range AND (ended, key) >= (:revision, :key)
ORDER BY 1, 2 LIMIT :limit
"""


class Position(NamedTuple):
    """A place in the order of all changes. Those of one transaction are ordered by their keys."""

    revision: int
    key: bytes


class Event(NamedTuple):
    """A write or a removal. `id` is that of the version in the history, or None for a current row."""

    revision: int
    key: bytes
    label: bytes
    removed: bool
    id: int | None


class HistoryPage(NamedTuple):
    """A part of a history that another member copies: its state, and its next versions with all their columns."""

    floor: int
    emptied: int
    versions: Sequence[Sequence[Any]]

    @property
    def size(self) -> int:
        return sum(map(_size_in_page, self.versions))

    @property
    def large_values(self) -> dict[bytes, int]:
        """The sizes of the values that are files, by their digests."""
        return {row[_DIGEST]: row[_SIZE] for row in self.versions if row[_DIGEST] and row[_VALUE] is None}


def _size_in_page(version: Sequence[Any]) -> int:
    return _VERSION_OVERHEAD + sum(len(field) for field in version if isinstance(field, bytes))


def read_page(database: apsw.Connection, after: int, max_bytes: int) -> HistoryPage:
    """Return the versions after the one with this id; none at the end."""
    floor, emptied = database.execute("SELECT floor, emptied FROM history_state").get
    versions = []
    size = 0
    for version in database.execute("SELECT * FROM history WHERE id > ? ORDER BY id", (after,)):
        versions.append(version)
        size += _size_in_page(version)
        if size >= max_bytes:
            break
    return HistoryPage(floor, emptied, versions)


def write_page(database: apsw.Connection, page: HistoryPage, now: float, lost: Collection[bytes]) -> None:
    """Add versions to a new table, without the `lost` values. They are dated `now`, since the clocks may differ."""
    database.executemany(_INSERT, ((*row[:_TIME], now, *row[_TIME + 1 :]) for row in page.versions))
    forget = "UPDATE history SET digest = NULL WHERE digest = ? AND value IS NULL AND digest IS NOT NULL"
    database.executemany(forget, ((digest,) for digest in lost))


def compacted(after: int) -> HistoryCompacted:
    return HistoryCompacted(
        f"the changes after version {after} are no longer kept, so the watch would miss some; watch again "
        "without after= to continue from the current version"
    )


def capacity(disk: int) -> int:
    """Return the bytes of values that are kept on a disk of this size."""
    return min(MAX_BYTES, disk // _DISK_SHARE)


class History:
    """The history in a table's database."""

    def __init__(self, database: apsw.Connection) -> None:
        self._execute: Callable[..., Any] = database.execute
        self._floor, self._emptied = self._execute("SELECT floor, emptied FROM history_state").get
        newest = self._execute("SELECT id + size, keys FROM history ORDER BY id DESC LIMIT 1").fetchone()
        self._end = max(newest[0] if newest else 0, self._emptied)
        self._keys: int = newest[1] if newest else 0
        self._max_bytes = MAX_BYTES
        self._max_key_bytes = MAX_KEY_BYTES
        self._copied = 0
        """The bytes of values that were copied here since the last `trim`."""
        self._has_excess = False
        """Whether the last `trim` has left work for the next one."""

    def resize(self, disk: int, *, keep_values: bool) -> bool:
        """Adapt the limits to a disk of this size. Return whether that lowers them."""
        before, self._max_bytes = self._max_bytes, capacity(disk) if keep_values else 0
        self._max_key_bytes = min(MAX_KEY_BYTES, disk // _DISK_SHARE)
        return self._max_bytes < before

    def add(self, row: Row, ended: int, time: float, *, removed: bool, label: bytes | None = None) -> None:
        """Keep a version that was removed, or replaced by one with this label."""
        next_label = None if removed or label == row.label else label or b""
        id = self._end + 1
        self._end += 1 + row.size
        self._keys += len(row.key) + len(row.label or b"") + len(next_label or b"")
        self._copied += len(row.value or b"")
        digest, value = (row.digest, row.value) if self._copied < self._max_bytes else (None, None)
        fields = id, row.key, row.revision, ended, removed, time, self._keys, row.size, digest
        self._execute(_INSERT, (*fields, row.label, next_label, value))

    def has_version(self, rows: Mapping[bytes, Row | None], revision: int) -> bool:
        """Return whether one of these keys is known to have been written at a revision. `rows` is as below."""
        for key, current in rows.items():
            oldest = self._execute(_NEXT + " LIMIT 1", (key, revision)).fetchone()
            if (oldest and oldest[0] == revision) or (current and current.revision == revision):
                return True
        return False

    def next_change(self, rows: Mapping[bytes, Row | None], after: int) -> Change | None:
        """Return the first change of any of these keys after a revision. Raises HistoryCompacted.

        `rows` has the current row of each key. They are the keys that one name may stand for, so at most one exists.
        """
        changes = []
        traced = after >= self._floor
        for key, current in rows.items():
            versions = self._execute(_NEXT + " LIMIT 2", (key, after)).fetchall()
            oldest = versions[0][0] if versions else current.revision if current else None
            if oldest is not None and oldest <= after:  # this is the version that the caller has seen
                traced = True
                if not versions:
                    continue
                _, ended, removed, *_ = versions.pop(0)
                if removed:
                    changes.append(Change(key, ended, None))
                    continue
            if versions:
                revision, _, _, size, digest, value = versions[0]
                current = Row(key, revision, size, digest, value=value)
            if current is not None:
                changes.append(Change(key, current.revision, current))
        first = min(changes, key=lambda change: change.revision, default=None)
        if not traced or (first and first.row and not first.row.digest):
            raise compacted(after)
        return first

    def labelled(self, start: bytes, end: bytes, since: int, first: Position, limit: int) -> list[Event]:
        """Return the writes and removals of the versions that have ended after `since`, from a position on.

        Only labels from `start` up to before `end` count, and a row that leaves them counts as removed. Raises
        HistoryCompacted.
        """
        if since < self._floor:
            raise compacted(since)
        older = self._execute(
            "SELECT id FROM history WHERE ended <= ? ORDER BY id DESC LIMIT 1", (since,)
        ).get
        values = {"older": older or 0, "start": start, "end": end, "limit": limit, **first._asdict()}
        return list(map(Event._make, self._execute(_LABELLED, values)))

    def row(self, event: Event) -> Row:
        """Return the version that an event has written. Raises HistoryCompacted if its value is gone."""
        size, digest, value = self._execute(
            "SELECT size, digest, value FROM history WHERE id = ?", (event.id,)
        ).get
        if digest is None:
            raise compacted(event.revision - 1)
        return Row(event.key, event.revision, size, digest, value=value)

    def value(self, key: bytes, digest: bytes) -> bytes | None:
        result = self._execute(
            "SELECT value FROM history WHERE key = ? AND digest = ?", (key, digest)
        ).fetchone()
        return None if result is None else bytes(result[0] or b"")

    def size_of(self, digest: bytes) -> int | None:
        """Return the size of a large value, or None if no version has it."""
        query = "SELECT size FROM history WHERE digest = ? AND value IS NULL AND digest IS NOT NULL LIMIT 1"
        size: int | None = self._execute(query, (digest,)).get
        return size

    def is_due(self, now: float) -> bool:
        """Whether the oldest version should be trimmed."""
        oldest = self._execute("SELECT time FROM history ORDER BY id LIMIT 1").fetchone()
        return self._has_excess or (oldest is not None and not _is_recent(oldest[0], now))

    def trim(self, revision: int, now: float, rows: int) -> list[bytes]:
        """Drop what is beyond the limits, in up to this many rows. Return the digests of the released large values."""
        self._copied = 0
        rows = min(rows, _TRIM_ROWS)
        last, floor, dropped = self._last_to_drop(revision, now, rows)
        emptied = max(self._emptied, last, self._end - self._max_bytes)
        query = "SELECT id FROM history WHERE id > ? AND id <= ? AND digest IS NOT NULL LIMIT 1 OFFSET ?"
        left_over = self._execute(query, (max(self._emptied, last), emptied, rows - dropped)).get
        if left_over is not None:
            emptied = left_over - 1
        self._has_excess = dropped == rows or left_over is not None
        if emptied == self._emptied and not dropped:
            return []
        span = (self._emptied, emptied)
        with_value = "id > ? AND id <= ? AND digest IS NOT NULL"
        query = f"SELECT digest FROM history WHERE {with_value} AND value IS NULL"  # noqa: S608
        released = [digest for (digest,) in self._execute(query, span)]
        self._execute("DELETE FROM history WHERE id <= ?", (last,))
        self._execute(f"UPDATE history SET digest = NULL, value = NULL WHERE {with_value}", span)  # noqa: S608
        self._floor = floor
        self._emptied = emptied
        self._execute("UPDATE history_state SET floor = ?, emptied = ?", (floor, emptied))
        return released

    def _last_to_drop(self, revision: int, now: float, rows: int) -> tuple[int, int, int]:
        """Return the id of the newest version to drop, the revision at which it ended, and the number to drop."""
        last = 0
        floor = self._floor
        count = 0
        oldest = self._execute("SELECT id, ended, time, keys FROM history ORDER BY id LIMIT ?", (rows,))
        for id, ended, time, keys in oldest:
            fits = ended > revision - MAX_REVISIONS and self._keys - keys < self._max_key_bytes
            if fits and _is_recent(time, now):
                break
            last = id
            floor = ended
            count += 1
        oldest.close()
        return last, floor, count


def _is_recent(time: float, now: float) -> bool:
    """Whether a version is recent enough to be kept.

    `time` and `now` are both this member's. One in the future shows that its clock was set back.
    """
    return abs(now - time) <= timeouts.HISTORY
