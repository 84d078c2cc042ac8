"""The rules of a replica with a storage of its own. DirectoryReplica and PoolReplica are the storages.

Rules
- Without a stamp, or during a rebuild, the versions here do not count: `stat` returns Suspect, `fetch` raises.
  `branches` and `check`, which serve repairs, report them as they are.
- A name is changed only if its state is still the one that was looked at. Otherwise it is looked at again.
- A sign of a loss (something that cannot be read, or a version that this process has seen and that is missing or older
  now) is marked in the storage. From then on the name is suspect for every program, until `clear_suspect`.
- Damaged versions are moved to quarantine when they are read in full or replaced. They are never deleted.
"""

from __future__ import annotations

import contextlib
import threading
import time
from abc import abstractmethod
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from typing import Any, Generic

from laila.common.name_rules import check_name
from laila.errors import ArtifactCorrupt, ArtifactError, StorageError, UntrustedSigner
from laila.stores.replicated.model.replica import Health, Listing, MerkleNode
from laila.stores.replicated.model.version_file import VersionFile
from laila.stores.replicated.model.versions import Found, Suspect, Tag, VersionInfo
from laila.stores.replicated.storage.known_names import KnownNames, S
from laila.stores.replicated.storage.stored_records import StoredRecords

FRESH = 2.0
"""Seconds for which the steps of a comparison reuse one scan of all names."""


class StoredReplica(StoredRecords, Generic[S]):
    """A replica over the storage calls at the end of this class. `S`: how the storage describes the state of a name."""

    _names: KnownNames[S]

    def _reset(self) -> None:
        super()._reset()
        self._scanning = threading.Lock()
        self._scanned = -FRESH

    # -- versions --

    def stat(self, names: Sequence[str], number: int) -> list[Found]:
        for name in names:
            check_name("artifact", name)
        self._require()
        found = {name: slot.found for name, slot in self._stat_slots(dict.fromkeys(names))}
        suspect = self._why_not_counted()
        self._require_member(number)
        return [found[name] if suspect is None else suspect for name in names]

    def fetch(self, name: str, number: int) -> VersionFile | None:
        check_name("artifact", name)
        with self._member(number):
            copy = self._fetch(name)
            if (suspect := self._why_not_counted()) is not None:
                raise self._no_answer(name, suspect)
        return copy

    def put(self, copy: VersionFile, number: int) -> VersionInfo:
        self._admit(copy)
        with self._member(number):
            return self._put(copy)

    # -- repair and verification --

    def branches(self, prefixes: Sequence[str]) -> list[MerkleNode]:
        self._scan_for(prefixes)
        return self._names.branches(prefixes)

    def names(self, number: int) -> Listing:
        return Listing.of(self._everything(number))

    def check(self, name: str, number: int) -> Health:
        check_name("artifact", name)
        with self._member(number):
            return self._verify(name)[0]

    def scrub(self) -> Iterator[tuple[str, Health]]:
        self._require()
        self._refresh()
        with contextlib.suppress(OSError):  # a read-only replica can still be read
            self._sweep()
        for name in sorted(self._names.slots()):
            health, damaged = self._verify(name)
            if damaged is not None:
                self._set_aside(name, health.error, damaged)
            yield name, health

    def mark_suspect(self, name: str, reason: str) -> None:
        check_name("artifact", name)
        self._require()
        self._set_aside(name, reason)

    def clear_suspect(self, name: str, tag: Tag | None, mark: str) -> None:
        check_name("artifact", name)
        self._require()
        for _ in self._tries(f"clear the mark of {name!r}"):
            slot = self._slot(name, writing=True)
            if slot.suspect is None or slot.suspect.mark != mark:
                return  # a later loss has its own mark
            if tag is not None and (slot.info is None or slot.info.tag < tag):
                return
            after = self._clear(name, slot)
            if after is not None:
                self._names.forget_seen(name)
                self._names.keep(name, after)
                return

    # -- parts --

    def _admit(self, copy: VersionFile) -> None:
        """Raise BadName or ArtifactError for a copy that must not be stored."""
        check_name("artifact", copy.name)
        if copy.intact_for is not self._trust:
            copy.require(self._trust)

    def _why_not_counted(self) -> Suspect | None:
        """Why the versions here do not count; None when they count."""
        identity = self._identity()
        if identity.rebuilding:
            return Suspect("it is being rebuilt, and its answers do not count yet")
        if not identity.replica:
            return Suspect("it has no stamp: it is new, or lost everything")
        return None

    def _no_answer(self, name: str, suspect: Suspect) -> ArtifactError:
        return ArtifactError(f"{self.where} cannot confirm {name!r}: {suspect.reason}", path=name)

    def _scan_for(self, prefixes: Sequence[str]) -> None:
        """Bring the digest tree up to date for a step of a comparison."""
        self._require()
        if "" in prefixes or time.monotonic() - self._scanned > FRESH:  # a comparison begins with the root
            self._refresh()
        self._require()

    def _everything(self, number: int) -> dict[str, Found]:
        """Return the state of each name."""
        with self._member(number):
            self._refresh()
            return {name: slot.found for name, slot in self._names.slots().items()}

    def _refresh(self) -> None:
        with self._scanning:
            for _ in self._stat_slots(self._changed()):
                pass
            self._scanned = time.monotonic()

    # -- names --

    def _stat_slots(self, names: Iterable[str]) -> Iterator[tuple[str, S]]:
        """Yield each name with its state. A loss that it shows is marked before."""
        for name, slot in self._slots(names):
            yield name, self._marked(name, slot) or self._slot(name)

    def _slot(self, name: str, *, writing: bool = False) -> S:
        """Return the state of a name, after a loss that it shows was marked. `writing`: it must be possible to mark it,
        because a change follows.
        """
        for _ in self._tries(f"look at {name!r}"):
            ((_, slot),) = self._slots([name])
            marked = self._marked(name, slot, writing)
            if marked is not None:
                return marked
        raise AssertionError

    def _marked(self, name: str, slot: S, writing: bool = False) -> S | None:
        """Mark a loss that the state shows. Return the state then; None when it has changed meanwhile."""
        loss = self._names.loss(name, slot)
        if loss:
            self._identity()  # after a restoration, an older version is no loss
            loss = self._names.loss(name, slot)
        if loss:
            try:
                marked = self._mark(name, slot, loss, writing)
            except StorageError:  # it is read-only or locked: only this process knows of the loss
                if writing:
                    raise
                ((_, now),) = self._slots([name])
                marked = replace(slot, suspicion=loss) if now == slot else None
            if marked is None:
                return None
            slot = marked
        self._names.keep(name, slot)
        return slot

    def _set_aside(self, name: str, reason: str, expected: S | None = None) -> bool:
        """Mark a name as suspect and move its version to quarantine; with `expected`, only if that is still its state.
        Return whether it was.
        """
        for _ in self._tries(f"set {name!r} aside"):
            try:
                slot = self._slot(name, writing=True)
                if expected is not None and slot != expected:
                    return False
                after = self._set_aside_in(name, slot, reason)
            except StorageError:
                if expected is None:
                    raise
                after = replace(expected, suspicion=reason)  # as above
            if after is not None:
                self._names.keep(name, after)
                return True
        raise AssertionError

    def _read_verified(self, name: str, slot: S, *, again: bool = False) -> VersionFile | ArtifactError:
        """Return the newest version, verified, or the error that was found in it."""
        assert slot.info is not None
        try:
            copy = self._open(name, slot, again)
        except ArtifactError as error:
            return error
        missing = f"the bytes of version {slot.info.tag} of {name!r} are not there any more"
        return copy or ArtifactCorrupt(missing, path=name)

    def _fetch(self, name: str) -> VersionFile | None:
        for _ in self._tries(f"read {name!r}"):
            slot = self._slot(name)
            found = slot.found
            if found is None:
                return None
            if isinstance(found, Suspect):
                # A damaged version may look like an older one. Over a network, only a scrub reads its bytes.
                if slot.suspect is not None and not slot.local_error and (slot.problem or not self.remote):
                    health, damaged = self._verify(name)
                    if damaged is not None:
                        self._set_aside(name, health.error, damaged)
                raise self._no_answer(name, found)
            copy = self._read_verified(name, slot)
            if isinstance(copy, VersionFile):
                return copy
            if isinstance(copy, UntrustedSigner):
                raise copy
            if self._set_aside(name, str(copy), slot):
                raise ArtifactCorrupt(f"{self.where}: {copy}", path=name) from copy
        raise AssertionError

    def _put(self, copy: VersionFile) -> VersionInfo:
        """Store a verified version if it is newer than the present one. Return the version that is there then."""
        name = copy.name
        body: Any = None
        with contextlib.ExitStack() as written:
            for _ in self._tries(f"keep {name!r}"):
                slot = self._slot(name, writing=True)
                there = slot.info
                if there is not None and there.tag >= copy.info.tag:
                    if there.tag > copy.info.tag or self._complete(slot):
                        return there
                    self._set_aside(name, "its bytes are not there any more", slot)
                    continue
                body = body or written.enter_context(self._written(copy))
                after = self._place(name, slot, copy.info, body)
                if after is not None:
                    self._names.keep(name, after)
                    return copy.info
        raise AssertionError

    def _verify(self, name: str) -> tuple[Health, S | None]:
        """Verify every byte of a name. Return the result, and the state in which it must be set aside, if so."""
        for _ in self._tries(f"read {name!r}"):
            slot = self._slot(name)
            found = slot.found
            reason = found.reason if isinstance(found, Suspect) else ""
            damaged = slot if slot.problem and not slot.local_error else None
            if slot.info is None:
                return Health(found, False, reason), damaged
            copy = self._read_verified(name, slot, again=True)
            if isinstance(copy, VersionFile):
                return Health(found, not isinstance(found, Suspect), reason), damaged
            if self._slot(name) == slot:  # else another one took its place just now
                untrusted = isinstance(copy, UntrustedSigner)
                return Health(Suspect(str(copy)), False, str(copy)), None if untrusted else slot
        raise AssertionError

    # -- storage --

    @abstractmethod
    def _changed(self) -> Iterable[str]:
        """Return all names whose state may have changed since it was kept in `_names`."""

    @abstractmethod
    def _slots(self, names: Iterable[str]) -> Iterator[tuple[str, S]]:
        """Yield each name with its state now."""

    @abstractmethod
    def _open(self, name: str, slot: S, again: bool) -> VersionFile | None:
        """Return the newest version, verified; None when it is not there any more. Raises ArtifactError.

        `again`: read it from the disk, not from a cache.
        """

    def _complete(self, slot: S) -> bool:
        """Return whether all bytes of the newest version exist, without reading them."""
        return True

    @abstractmethod
    def _written(self, copy: VersionFile) -> contextlib.AbstractContextManager[Any]:
        """Write the bytes of a version, durably, for `_place`. On leaving they are removed, unless they were placed."""

    # The following change a name, durably, if it is still in this state. They return the state then, else None.

    @abstractmethod
    def _place(self, name: str, slot: S, info: VersionInfo, body: Any) -> S | None:
        """Replace the newest version by the one in `body`. The mark stays."""

    @abstractmethod
    def _mark(self, name: str, slot: S, reason: str, writing: bool) -> S | None:
        """Set a new suspect mark. Without `writing`, change nothing else."""

    @abstractmethod
    def _set_aside_in(self, name: str, slot: S, reason: str) -> S | None:
        """Set a new suspect mark, and move what is damaged, else the newest version, to quarantine."""

    @abstractmethod
    def _clear(self, name: str, slot: S) -> S | None:
        """Remove the suspect mark."""

    @abstractmethod
    def _sweep(self) -> None:
        """Remove what killed writers left."""
