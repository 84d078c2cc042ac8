"""The entries of a store: unsigned payloads under names that begin with `entry:`."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from copy import copy as shallow_copy

from laila.codec import Buffer
from laila.stores.replicated.model import entry_format
from laila.stores.replicated.model.time_limit import TimeLimit
from laila.stores.replicated.model.version_file import VersionFile
from laila.stores.replicated.model.versions import ENTRY, VersionInfo
from laila.stores.replicated.register.entry_writes import Condition, EntryWrite, WriterId
from laila.stores.replicated.register.proposer import VersionProposer

RESERVED = f"{ENTRY}#"
"""The prefix of the names that do not spell a pool's key."""


class Entries:
    """Linearizable reads and writes of entries. Thread-safe. `call()` yields the time limit of one operation."""

    def __init__(
        self, proposer: VersionProposer, call: Callable[[], AbstractContextManager[TimeLimit]]
    ) -> None:
        self._proposer, self._register = proposer, proposer.register
        self._call = call
        self._writer = WriterId()

    def with_timeout(self, seconds: float) -> Entries:
        """Return the same entries, with operations that fail after `seconds` without progress."""

        @contextmanager
        def call() -> Iterator[TimeLimit]:
            with self._call():
                yield TimeLimit(seconds, self._register.timeouts)

        entries = shallow_copy(self)
        entries._call = call
        return entries

    def stat(self, name: str) -> VersionInfo | None:
        """Describe the current version, or return None if the entry is absent."""
        with self._call() as limit:
            info = self._register.agreed(name, limit)
        return None if info is None or info.gone else info

    def read(self, name: str) -> VersionFile | None:
        """Return the current version, verified, or None if the entry is absent."""
        with self._call() as limit:
            copy = self._register.read(name, limit)
        return None if copy is None or copy.info.gone else copy

    def beginning(self, name: str, size: int) -> bytes | None:
        """Return the first bytes of the current payload, or None if the entry is absent."""
        copy = self.read(name)
        return None if copy is None else bytes(copy.read(len(entry_format.header_of(name, copy.info)), size))

    def write(
        self, name: str, payload: Sequence[Buffer] | None, condition: Condition | None = None
    ) -> VersionInfo | None:
        """Write the pieces of a payload, or delete the entry. Returns and raises like `VersionProposer.write`."""
        with self._call() as limit:
            return self._proposer.write(name, EntryWrite(name, payload, condition, self._writer), limit)

    def names(self, *, settled: bool = True) -> list[str]:
        """Return the names of all entries, sorted. For `settled`, see `QuorumRegister.names`."""
        with self._call() as limit:
            return self._register.names(limit, settled=settled, entries=True)
