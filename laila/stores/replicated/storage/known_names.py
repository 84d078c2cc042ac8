"""A cache of the names in a storage, as they were last read."""

from __future__ import annotations

import threading
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass, field, replace
from typing import Generic, TypeVar

from laila.stores.replicated.model.merkle_tree import NameTree
from laila.stores.replicated.model.replica import MerkleNode
from laila.stores.replicated.model.versions import Found, Suspect, Tag, VersionInfo


@dataclass(frozen=True, slots=True)
class Slot:
    """The state of a name in a storage. An empty slot means that the name never existed."""

    info: VersionInfo | None = None
    """The newest version that can be read."""
    suspect: Suspect | None = None
    """The suspect mark."""
    problem: str = ""
    """Why something there cannot be read or is not trusted."""
    local_error: bool = False
    """Whether the problem exists only for this process: others may trust the file."""
    suspicion: str = field(default="", compare=False)
    """Why the name does not count even though it could not be marked, as on a read-only disk."""
    clash: bool = False
    """Whether its file belongs to a name that differs only in case. This name is then not stored, and cannot be."""

    @property
    def found(self) -> Found:
        if self.suspect is not None:
            return self.suspect
        reason = self.suspicion or self.problem
        return Suspect(reason) if reason else self.info


S = TypeVar("S", bound=Slot)


class KnownNames(Generic[S]):
    """The last known state of each name, the Merkle tree, and the newest version ever seen of each. Thread-safe.

    A storage that has an index of its own uses `only_doubts`. A name is then kept only if it was passed to `saw`, or
    could not be marked as suspect.
    """

    def __init__(self, where: str, tree: NameTree | None = None, *, only_doubts: bool = False) -> None:
        self._where = where
        self._only_doubts = only_doubts
        self._mutex = threading.Lock()
        self._slots: dict[str, S] = {}
        self._seen: dict[str, Tag] = {}
        self._tree = tree or NameTree()
        self._logged = set[str]()
        """The names whose state in the tree may differ from their slot."""
        self.changes = 0
        """How many times the state of a name that has a version has changed."""

    def get(self, name: str) -> S | None:
        return self._slots.get(name)

    def slots(self) -> dict[str, S]:
        with self._mutex:
            return dict(self._slots)

    def names(self) -> set[str]:
        """Return the names that have a state or were seen."""
        with self._mutex:
            return {*self._slots, *self._seen}

    def has_any(self, names: Iterable[str]) -> bool:
        """Return whether one of these names has a state or was seen."""
        return bool(self._slots or self._seen) and any(
            name in self._slots or name in self._seen for name in names
        )

    def branches(
        self,
        prefixes: Iterable[str],
        logged: Collection[str] = (),
        newer: Callable[[str, Found], Found] = lambda name, found: found,
    ) -> list[MerkleNode]:
        """Return parts of the Merkle tree, with `newer(name, state)` for the `logged` names. Raises BadValue."""
        with self._mutex:
            for name in self._logged.union(logged):
                slot = self._slots.get(name)
                self._tree.set(name, newer(name, None if slot is None else slot.found))
            self._logged = set(logged)
            return [self._tree.branch(prefix) for prefix in prefixes]

    def loss(self, name: str, slot: S) -> str:
        """Return why a name in this state must be marked as suspect, or "" if it need not be."""
        known = self._slots.get(name)
        if slot.local_error or _newly_marked(slot, known):
            return ""
        if slot.suspect is None and slot.problem:
            return slot.problem
        seen = self._seen.get(name)
        if seen is None or (slot.info is not None and (slot.info.tag is seen or slot.info.tag >= seen)):
            return known.suspicion if known is not None and known == slot else ""
        now = "nothing is" if slot.info is None else f"version {slot.info.tag} is"
        return (
            f"version {seen} of {name!r} was in {self._where}, and {now} there now: it was removed, or an older one "
            "was put back"
        )

    def keep(self, name: str, slot: S) -> None:
        """Set the state of a name."""
        if self._only_doubts and not slot.suspicion and not self.has_any([name]):
            return
        if slot.clash:
            slot = type(slot)()
        with self._mutex:
            known = self._slots.get(name)
            if known is slot and name in self._seen:
                return
            self.changes += slot != known and slot.info is not None
            if _newly_marked(slot, known):
                self._seen.pop(name, None)
            if slot.info is not None:
                self._seen[name] = max(slot.info.tag, self._seen.get(name, slot.info.tag))
            if slot.info is None and slot == type(slot)() and not slot.suspicion:
                self._slots.pop(name, None)
            else:
                self._slots[name] = slot
            self._tree.set(name, slot.found)

    def saw(self, name: str, tag: Tag) -> None:
        """Record that a version was in the storage, so that finding an older one later counts as a loss."""
        with self._mutex:
            self._seen[name] = max(tag, self._seen.get(name, tag))

    def forget_seen(self, *names: str) -> None:
        """Forget the versions seen of these names, or of all names, so that older ones are no longer losses."""
        with self._mutex:
            for name in names or {*self._seen, *self._slots}:
                self._seen.pop(name, None)
                slot = self._slots.get(name)
                if slot is not None and slot.suspicion:
                    self._slots[name] = replace(slot, suspicion="")


def _newly_marked(slot: Slot, known: Slot | None) -> bool:
    """Return whether the mark differs from the previous one. It covers all versions that were seen until then."""
    return slot.suspect is not None and (known is None or known.suspect != slot.suspect)
