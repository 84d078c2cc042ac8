"""The rules by which a replica reads and writes the versions in its storage.

- Without an identity, or during a rebuild, the stored versions do not count: `stat` returns Suspect and `fetch` raises.
  `branches` and `check` serve repairs, and report them as they are.
- A name is changed only if it is still in the state that was read. Otherwise it is read again.
- Any sign of a loss is marked in the storage: unreadable data, or a version that this process has seen and that is now
  missing or older. From then on the name is suspect for every process, until `clear_suspect`.
- Damaged versions are quarantined when they are read in full or replaced. They are never deleted.
"""

from __future__ import annotations

import contextlib
import math
import threading
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from typing import Any, Generic

from laila.errors import ArtifactCorrupt, ArtifactError, StorageError, UntrustedSigner
from laila.stores.replicated.model.replica import Health
from laila.stores.replicated.model.version_file import VersionFile
from laila.stores.replicated.model.versions import Found, Suspect, Tag, VersionInfo, check_version_name
from laila.stores.replicated.storage.base import VersionStorage
from laila.stores.replicated.storage.known_names import S
from laila.stores.replicated.storage.records import Records


class StoredVersions(Generic[S]):
    """The versions in one storage. Methods that `Replica` also has are documented there."""

    def __init__(self, storage: VersionStorage[S], records: Records) -> None:
        self._storage = storage
        self._records = records
        self._clock = storage.timeouts.clock
        self._scanning = threading.Lock()
        self._scanned_at = -math.inf

    # -- reading and writing --

    def stat(self, names: Sequence[str], number: int) -> list[Found]:
        for name in names:
            check_version_name(name)
        self._storage.require()
        found = {name: slot.found for name, slot in self.slots(dict.fromkeys(names))}
        suspect = self._why_not_counted()
        self._records.require_membership(number)
        return [found[name] if suspect is None else suspect for name in names]

    def fetch(self, name: str, number: int) -> VersionFile | None:
        check_version_name(name)
        with self._under_membership(number):
            copy = self._fetch(name)
            if (suspect := self._why_not_counted()) is not None:
                raise self.suspect_error(name, suspect)
        return copy

    def put_many(self, copies: Sequence[VersionFile], number: int) -> list[VersionInfo]:
        for copy in copies:
            check_version_name(copy.name)
            if copy.intact_for is not self._storage.trust:
                copy.require(self._storage.trust)
        with self._under_membership(number):
            placed = self._storage.place_together(copies, self.slots)
            return [copy.info if copy in placed else self._put(copy) for copy in copies]

    def suspect_error(self, name: str, suspect: Suspect) -> ArtifactError:
        """Return the error with which `fetch` refuses a suspect name."""
        return ArtifactError(f"{self._storage.where} cannot confirm {name!r}: {suspect.reason}", path=name)

    # -- repair and verification --

    def scan_for(self, prefixes: Sequence[str]) -> None:
        """Bring the Merkle tree up to date for one step of a comparison. A comparison begins with the root, ""."""
        self._storage.require()
        if "" in prefixes or self._clock.now() - self._scanned_at > self._storage.timeouts.scan_cache:
            self._scan()
        self._storage.require()

    def stat_all(self, number: int) -> dict[str, Found]:
        """Return the state of every name."""
        with self._under_membership(number):
            self._scan()
            return {name: slot.found for name, slot in self._storage.known.slots().items()}

    def check(self, name: str, number: int) -> Health:
        check_version_name(name)
        with self._under_membership(number):
            return self._verify(name)[0]

    def scrub(self) -> Iterator[tuple[str, Health]]:
        self._storage.require()
        self._scan()
        with contextlib.suppress(OSError):  # a read-only replica can still be read
            self._storage.sweep()
        for name in self._storage.all_names():
            health, damaged = self._verify(name)
            if damaged is not None:
                self._set_aside(name, health.error, damaged)
            yield name, health

    def mark_suspect(self, name: str, reason: str) -> None:
        check_version_name(name)
        self._storage.require()
        self._set_aside(name, reason)

    def mark_lost(self, name: str, reason: str) -> None:
        """Mark a name as suspect but keep its version, which is older but intact: `accept` may need it."""
        for _ in self._storage.attempts(f"mark {name!r}"):
            after = self._storage.mark(name, self.slot(name, writing=True), reason, writing=True)
            if after is not None:
                self._storage.known.keep(name, after)
                return

    def clear_suspect(self, name: str, tag: Tag | None, mark: str) -> None:
        check_version_name(name)
        self._storage.require()
        for _ in self._storage.attempts(f"clear the mark of {name!r}"):
            slot = self.slot(name, writing=True)
            if slot.suspect is None or slot.suspect.mark != mark:
                return  # a later loss has its own mark
            if tag is not None and (slot.info is None or slot.info.tag < tag):
                return
            after = self._storage.clear_mark(name, slot)
            if after is not None:
                self._storage.known.forget_seen(name)
                self._storage.known.keep(name, after)
                return

    # -- the state of names --

    def slots(self, names: Iterable[str]) -> Iterator[tuple[str, S]]:
        """Yield each name with its state, after marking any loss that the state reveals."""
        for name, slot in self._storage.slots(names):
            yield name, self._mark_loss(name, slot) or self.slot(name)

    def slot(self, name: str, *, writing: bool = False) -> S:
        """Return the state of a name, after marking any loss that it reveals.

        With `writing`, a change follows, so a mark that cannot be written is an error.
        """
        for _ in self._storage.attempts(f"stat {name!r}"):
            ((_, slot),) = self._storage.slots([name])
            marked = self._mark_loss(name, slot, writing)
            if marked is not None:
                return marked
        raise AssertionError

    def _mark_loss(self, name: str, slot: S, writing: bool = False) -> S | None:
        """Mark the loss that this state reveals, if any. Return the resulting state, or None after a conflict."""
        loss = self._storage.known.loss(name, slot)
        if loss:
            self._records.identity()  # after a restore, an older version is not a loss
            loss = self._storage.known.loss(name, slot)
        if loss:
            try:
                marked = self._storage.mark(name, slot, loss, writing)
            except StorageError:  # it is read-only or locked: only this process knows of the loss
                if writing:
                    raise
                ((_, now),) = self._storage.slots([name])
                marked = replace(slot, suspicion=loss) if now == slot else None
            if marked is None:
                return None
            slot = marked
        self._storage.known.keep(name, slot)
        return slot

    def _set_aside(self, name: str, reason: str, expected: S | None = None) -> bool:
        """Mark a name as suspect and quarantine its version. Return False if its state is no longer `expected`."""
        for _ in self._storage.attempts(f"quarantine {name!r}"):
            try:
                slot = self.slot(name, writing=True)
                if expected is not None and slot != expected:
                    return False
                after = self._storage.set_aside(name, slot, reason)
            except StorageError:
                if expected is None:
                    raise
                after = replace(expected, suspicion=reason)  # only this process knows of the loss
            if after is not None:
                self._storage.known.keep(name, after)
                return True
        raise AssertionError

    def _scan(self) -> None:
        with self._scanning:
            for _ in self.slots(self._storage.changed_names()):
                pass
            self._scanned_at = self._clock.now()
        self._storage.after_scan()

    # -- the steps of a call --

    @contextlib.contextmanager
    def _under_membership(self, number: int) -> Iterator[None]:
        """Run a call. Raises MembershipStale, before or after it, if the replica knows a newer membership."""
        self._records.require_membership(number)
        if self._storage.cheap_records:
            self._records.identity()  # after a restore, an older version is not a loss
        yield
        self._records.require_membership(number)

    def _why_not_counted(self) -> Suspect | None:
        """Return the reason why none of the stored versions count, or None if they do."""
        if (loss := self._storage.unknown_loss()) is not None:
            return loss
        identity = self._records.identity()
        if identity.rebuilding:
            return Suspect("it is being rebuilt, and its answers do not count yet")
        if not identity.replica:
            return Suspect("it has no identity: it is new, or has lost all its data")
        return None

    def _fetch(self, name: str) -> VersionFile | None:
        for _ in self._storage.attempts(f"read {name!r}"):
            slot = self.slot(name)
            found = slot.found
            if found is None:
                return None
            if isinstance(found, Suspect):
                # A damaged version may look like an older one. Over a network, only a scrub reads its bytes.
                if (
                    slot.suspect is not None
                    and not slot.local_error
                    and (slot.problem or not self._storage.remote)
                ):
                    health, damaged = self._verify(name)
                    if damaged is not None:
                        self._set_aside(name, health.error, damaged)
                raise self.suspect_error(name, found)
            copy = self._storage.read_verified(name, slot)
            if isinstance(copy, VersionFile):
                return copy
            if isinstance(copy, UntrustedSigner):
                raise copy
            if self._set_aside(name, str(copy), slot):
                raise ArtifactCorrupt(f"{self._storage.where}: {copy}", path=name) from copy
        raise AssertionError

    def _put(self, copy: VersionFile) -> VersionInfo:
        """Store a verified version if it is newer than the current one. Return the version stored afterwards."""
        name = copy.name
        body: Any = None
        with contextlib.ExitStack() as staged:
            for _ in self._storage.attempts(f"store {name!r}"):
                slot = self.slot(name, writing=True)
                there = slot.info
                if there is not None and there.tag >= copy.info.tag:
                    if there.tag > copy.info.tag or self._storage.is_complete(slot):
                        return there
                    self._set_aside(name, "its bytes are missing", slot)
                    continue
                body = body or staged.enter_context(self._storage.stage(copy))
                after = self._storage.place(name, slot, copy.info, body)
                if after is not None:
                    self._storage.known.keep(name, after)
                    return copy.info
        raise AssertionError

    def _verify(self, name: str) -> tuple[Health, S | None]:
        """Verify every byte of a name. Return the result, and its state if it must be quarantined."""
        for _ in self._storage.attempts(f"read {name!r}"):
            slot = self.slot(name)
            found = slot.found
            reason = found.reason if isinstance(found, Suspect) else ""
            damaged = slot if slot.problem and not slot.local_error else None
            if slot.info is None:
                return Health(found, False, reason), damaged
            copy = self._storage.read_verified(name, slot, uncached=True)
            if isinstance(copy, VersionFile):
                return Health(found, not isinstance(found, Suspect), reason), damaged
            if self.slot(name) == slot:  # otherwise it has just been replaced
                untrusted = isinstance(copy, UntrustedSigner)
                return Health(Suspect(str(copy)), False, str(copy)), None if untrusted else slot
        raise AssertionError
