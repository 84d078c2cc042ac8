"""Keeps a write over a link from erasing stored fields that this program does not know.

Only this program can tell which fields its classes lack, because a node decodes nothing. So it first reads the entries
that the write replaces. On a pool of this process, `Pool.require_known_fields` does that within the write's own turn.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from laila.entries.versioned_calls import VersionedFuture
from laila.entries.versioned_operations import READ, VersionedRequest
from laila.errors import AccessDenied, Corrupt, EntryNotFound, LailaError
from laila.pools.backend import may_have_run
from laila.pools.entries import Entry


class ReplacedEntries:
    """The reads of the entries that a write replaces. They start at once, each through `send`."""

    def __init__(self, entries: Sequence[Entry], send: Callable[[VersionedFuture], None]) -> None:
        self._reads = []
        for entry in entries:
            read = VersionedFuture(VersionedRequest(READ, entry.global_id))
            read._observed = True  # the write reports a failure
            send(read)
            self._reads.append((entry, read))

    def require_known_fields(self) -> None:
        """Raise UnsupportedType if the write would erase a field, or the error of a read. All reads have ended."""
        for entry, read in self._reads:
            try:
                stored = read.result
            except EntryNotFound, Corrupt:
                continue
            except AccessDenied as error:
                raise AccessDenied(
                    f"{error}; an object with a name replaces no entry that it cannot read, since that may have "
                    "further fields: allow reading too, or store a dict"
                ) from None
            except LailaError as error:
                if may_have_run(error):  # that was only the read
                    error.executed = "no"  # type: ignore[attr-defined]  # such an error has it
                raise
            entry._require_fields_of(stored.record)
