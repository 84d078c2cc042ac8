"""The part of the log that a member keeps in memory: all entries since its last compaction."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from laila.replication.raft.messages import MAX_APPEND_ENTRIES, LogEntry, Membership


class Applied(NamedTuple):
    """The last entry that a table contains, and the membership at that entry with the index that set it."""

    position: int = 0
    term: int = 0
    membership_index: int = 0
    membership: Membership = ()


class RaftLog:
    """The entries after `base`. All entries up to `base` are committed.

    Attributes:
        commit: The highest index that is known to be committed.
        stable: The highest index that is on this member's disk.
        membership: The latest membership in the log. It takes effect when it is appended (4.1).
    """

    def __init__(self, applied: Applied, base: int | None = None, entries: Sequence[LogEntry] = ()) -> None:
        """`entries` follow the index `base`, and reach at least up to the applied one."""
        if base is None or base == applied.position:
            self.base = applied.position
            self._base_term = applied.term
            self._entries = list(entries)
        else:  # the term of `base` is unknown
            self.base = base + 1
            self._base_term = entries[0].term
            self._entries = list(entries[1:])
        self.last = self.base + len(self._entries)
        self.stable = self.last
        self.commit = applied.position
        self._memberships = [(applied.membership_index, applied.membership)]
        self._note_memberships(applied.position + 1, self.slice(applied.position + 1))

    def term(self, index: int) -> int | None:
        """Return the term of an entry, or None if it was compacted or does not exist."""
        if self.base < index <= self.last:
            return self._entries[index - self.base - 1].term
        return self._base_term if index == self.base else None

    @property
    def last_term(self) -> int:
        return self._entries[-1].term if self._entries else self._base_term

    def entry(self, index: int) -> LogEntry:
        return self._entries[index - self.base - 1]

    def slice(self, first: int, max_bytes: int | None = None) -> list[LogEntry]:
        """Return the entries from `first` on, until they have `max_bytes`."""
        start = first - self.base - 1
        if max_bytes is None:
            return self._entries[start:]
        end = start
        limit = min(len(self._entries), start + MAX_APPEND_ENTRIES)
        while end < limit and max_bytes > 0:
            max_bytes -= self._entries[end].size
            end += 1
        return self._entries[start:end]

    def append(self, first: int, entries: Sequence[LogEntry]) -> None:
        """Replace everything from the index `first` on with these entries."""
        if first <= self.last:
            assert first > self.commit, "a committed entry is never replaced"
            del self._entries[first - self.base - 1 :]
            self._memberships = [pair for pair in self._memberships if pair[0] < first]
            self.stable = min(self.stable, first - 1)
        self._entries += entries
        self.last = first + len(entries) - 1
        self._note_memberships(first, entries)

    def compact(self, index: int) -> None:
        """Drop the entries up to this index, which the table contains."""
        if index > self.base:
            self._base_term = self.entry(index).term
            del self._entries[: index - self.base]
            self.base = index
            while len(self._memberships) > 1 and self._memberships[1][0] <= index:
                del self._memberships[0]

    def _note_memberships(self, first: int, entries: Sequence[LogEntry]) -> None:
        for index, entry in enumerate(entries, first):
            if entry.membership is not None:
                self._memberships.append((index, entry.membership))
        self.membership_index, self.membership = self._memberships[-1]
