"""The interface of a replica's storage: a directory (directory_storage.py) or a pool (pool_storage.py).

A storage reads and writes atomically and durably, and makes no decisions. The rules of a replica are in records.py and
stored_versions.py, and are the same for both kinds. A directory has a second storage for its entries
(entry_storage.py).
"""

from __future__ import annotations

import contextlib
import os
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from typing import Any, Generic

from laila.artifacts import TrustSet
from laila.errors import ArtifactCorrupt, ArtifactError, Corrupt, StorageError
from laila.stores.replicated.model.timeouts import Timeouts
from laila.stores.replicated.model.version_file import VersionFile
from laila.stores.replicated.model.versions import Suspect, VersionInfo
from laila.stores.replicated.storage.known_names import KnownNames, S

IDENTITY, MEMBERSHIP, BALLOT, CERTIFICATES = "stamp", "membership", "ballot", "vouchers"
"""The names of the records, as they are spelled in the keys of a pool and in lock files."""
DAMAGED = "EBADMSG"
"""The `reason` of the StorageError for a damaged record."""
MAX_ATTEMPTS = 1000
"""The maximum number of attempts at a change that keeps conflicting with other processes."""
_LABELS = {IDENTITY: "identity", CERTIFICATES: "list of certificates"}

ReadRecord = Callable[[], bytes | None]
"""Returns the current content of a record, or None if it does not exist. Raises Corrupt."""


class VersionStorage(ABC, Generic[S]):
    """The versions of one replica, or those of one kind. `S` describes the state of a name in this storage.

    `require` comes from the replica. It raises StorageError unless the replica is open and its storage is still the one
    that was opened.
    """

    remote = False
    """Whether reads go over a network."""
    cheap_records = False
    """Whether an unchanged record is cheap enough to read on every call."""

    def __init__(self, where: str, trust: TrustSet, timeouts: Timeouts, require: Callable[[], None]) -> None:
        self.where = where
        self.trust = trust
        self.timeouts = timeouts
        self.require = require
        self.known = KnownNames[S](where)

    def attempts(self, action: str) -> Iterator[int]:
        """Drive a compare-and-swap loop. Raises StorageError after `MAX_ATTEMPTS` iterations."""
        yield from range(MAX_ATTEMPTS)
        raise StorageError(
            f"cannot {action} in {self.where}: other processes keep changing it; try again", reason="EAGAIN"
        )

    # -- reading names --

    @abstractmethod
    def changed_names(self) -> Iterable[str]:
        """Return all names whose state may differ from the one in `known`."""

    def all_names(self) -> Iterable[str]:
        """Return all names, as of the last scan."""
        return sorted(self.known.slots())

    @abstractmethod
    def slots(self, names: Iterable[str]) -> Iterator[tuple[str, S]]:
        """Yield each name with its current state."""

    @abstractmethod
    def open(self, name: str, slot: S, uncached: bool) -> VersionFile | None:
        """Return the newest version, verified, or None if it has disappeared. Raises ArtifactError.

        With `uncached`, the bytes are read from the disk rather than from a cache.
        """

    def read_verified(self, name: str, slot: S, *, uncached: bool = False) -> VersionFile | ArtifactError:
        """Return the newest version, verified, or the error that was found in it."""
        assert slot.info is not None
        try:
            copy = self.open(name, slot, uncached)
        except ArtifactError as error:
            return error
        return copy or ArtifactCorrupt(
            f"the bytes of version {slot.info.tag} of {name!r} are missing", path=name
        )

    def is_complete(self, slot: S) -> bool:
        """Return whether all bytes of the newest version exist, without reading them."""
        return True

    def unknown_loss(self) -> Suspect | None:
        """Return the reason if the storage may have lost versions without knowing which names are affected."""
        return None

    # -- writing names --

    @abstractmethod
    def stage(self, copy: VersionFile) -> contextlib.AbstractContextManager[Any]:
        """Write the bytes of a version durably, for `place`. They are removed on exit unless they were placed."""

    def place_together(
        self, copies: Sequence[VersionFile], stat: Callable[[Iterable[str]], Iterator[tuple[str, S]]]
    ) -> Collection[VersionFile]:
        """Store the copies that can share a group commit, and return them. `stat` yields the state of names."""
        return ()

    # The next four methods change a name durably, provided that it is still in the state `slot`. They return the new
    # state, or None after a conflict.

    @abstractmethod
    def place(self, name: str, slot: S, info: VersionInfo, body: Any) -> S | None:
        """Replace the newest version with the staged one in `body`. A suspect mark is kept."""

    @abstractmethod
    def mark(self, name: str, slot: S, reason: str, writing: bool) -> S | None:
        """Set a new suspect mark. Without `writing`, nothing else may change."""

    @abstractmethod
    def set_aside(self, name: str, slot: S, reason: str) -> S | None:
        """Set a new suspect mark, and quarantine whatever is damaged, or else the newest version."""

    @abstractmethod
    def clear_mark(self, name: str, slot: S) -> S | None:
        """Remove the suspect mark."""

    # -- maintenance --

    def after_scan(self) -> None:
        """Called when `known` has been brought up to date for all names."""

    @abstractmethod
    def sweep(self) -> None:
        """Remove the leftovers of killed writers."""


class Storage(VersionStorage[S]):
    """The records and versions of one replica."""

    @abstractmethod
    def home(self) -> str | os.PathLike[str]:
        """Return the file or directory of the storage, which the identity records; "" if it has none."""

    def original(self, identity: bytes) -> str:
        """Return the path that this storage was copied from, given its identity record; "" if it is unknown."""
        return ""

    @abstractmethod
    def location(self, record: str) -> str:
        """Return the file or key of a record, for error messages."""

    @abstractmethod
    def read_record(self, record: str) -> bytes | None:
        """Return the content of a record, or None if it does not exist. Raises Corrupt."""

    @abstractmethod
    def update_record(self, record: str, action: str, update: Callable[[ReadRecord], bytes | None]) -> None:
        """Replace a record, atomically and durably, with the result of `update`; None leaves it unchanged.

        `update` may be called several times. `action` describes the change in error messages.
        """

    def membership_number(self) -> int | None:
        """Return the number of the stored membership, or None if only the document has it. Raises StorageError."""
        return None

    @contextlib.contextmanager
    def reading(self, record: str) -> Iterator[None]:
        """Convert Corrupt to the StorageError for a damaged record."""
        try:
            yield
        except Corrupt as error:
            raise self.damaged(record, error) from error

    def damaged(self, record: str, error: Corrupt) -> StorageError:
        """Return the error for a damaged record."""
        advice = (
            f"remove {self.location(record)}: the artifacts are kept, and the other replicas restore the rest"
        )
        if record == MEMBERSHIP:
            advice = "let the replica learn it again"
        label = _LABELS.get(record, record)
        return StorageError(f"the {label} of {self.where} is damaged ({error}); {advice}", reason=DAMAGED)

    def forget_seen(self) -> None:
        """Forget the versions that were seen, because older ones were restored on purpose."""
        self.known.forget_seen()
