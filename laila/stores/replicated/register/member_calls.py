"""The register's calls to one member: its identity is verified before each call, and its answer afterwards.

- A replica that acknowledged a version to this process and now has an older one has lost it. It gets a suspect mark,
  and answers Suspect from then on.
- A replica that missed a version gets a hint.
- The mark of a clone probe (clones.py) is not a loss: the replica never had anything under that name.
- `begin_stat` and `begin_put` are the fast path of quorum_call.py. Neither they nor their results ever block. They
  leave every case that needs a further call to `stat` and `put`.
"""

from __future__ import annotations

import threading
from collections import OrderedDict
from collections.abc import Callable, Collection, Sequence
from functools import partial
from typing import Generic, TypeVar

from laila.common.activity import Abandoned
from laila.errors import ArtifactError, MembershipStale, ReplicaError
from laila.stores.replicated.members.member_connections import MemberConnections
from laila.stores.replicated.model.configuration import Configuration
from laila.stores.replicated.model.replica import PendingRequest, Replica
from laila.stores.replicated.model.version_file import VersionFile
from laila.stores.replicated.model.versions import Found, Suspect, Tag, VersionInfo
from laila.stores.replicated.storage.clones import is_probe

K = TypeVar("K")
_MAX_TAGS = 100_000


class NewestTags(Generic[K]):
    """The greatest tag for each key. Beyond `_MAX_TAGS` keys, the oldest is dropped. Thread-safe."""

    def __init__(self) -> None:
        self._mutex = threading.Lock()
        self._tags: OrderedDict[K, Tag] = OrderedDict()
        self.get = self._tags.get

    def remember(self, key: K, tag: Tag) -> None:
        with self._mutex:
            known = self._tags.get(key)
            if known is None or known < tag:
                self._tags[key] = tag
            self._tags.move_to_end(key)
            if len(self._tags) > _MAX_TAGS:
                self._tags.popitem(last=False)

    def forget(self, key: K, tag: Tag | None = None) -> None:
        """Forget a key. With `tag`, only if that is still its tag."""
        with self._mutex:
            if tag is None or self._tags.get(key) == tag:
                self._tags.pop(key, None)

    def clear(self) -> None:
        with self._mutex:
            self._tags.clear()


class MemberCalls:
    """Calls to the members of one store. `record_hint(id, name)` is called when a replica missed a version."""

    def __init__(self, members: MemberConnections, record_hint: Callable[[str, str], None]) -> None:
        self._members = members
        self._record_hint = record_hint
        self.acknowledged = NewestTags[tuple[str, str]]()
        """By member id and name."""

    def stat(
        self,
        view: Configuration,
        names: Sequence[str],
        id: str,
        replica: Replica,
        ask: Callable[[], list[Found]] | None = None,
    ) -> list[Found]:
        """Return a replica's answer for each name. `ask` replaces the call to `replica.stat`."""
        self._members.verify_identity(view, id, replica)
        tags = [self.acknowledged.get((id, name)) for name in names]
        answers = _without_probes(names, replica.stat(names, view.number) if ask is None else ask())
        return [
            found if tag is None or _has(found, tag) else self._lost(id, replica, name, tag, found)
            for name, tag, found in zip(names, tags, answers, strict=True)
        ]

    def begin_stat(
        self, view: Configuration, names: Sequence[str], id: str, replica: Replica
    ) -> PendingRequest[list[Found]] | None:
        if not self._members.verified(id):
            return None
        tags = [self.acknowledged.get((id, name)) for name in names]

        def checked(answers: list[Found]) -> list[Found]:
            if not all(tag is None or _has(found, tag) for tag, found in zip(tags, answers, strict=True)):
                raise ReplicaError("it has lost a version that it acknowledged")
            return _without_probes(names, answers)

        pending = replica.begin_stat(names, view.number)
        return pending and pending.then(checked)

    def put(self, view: Configuration, copies: Sequence[VersionFile], id: str, replica: Replica) -> list[Tag]:
        """Put the copies, and return the tags that the replica has afterwards."""
        try:
            self._members.verify_identity(view, id, replica)
            return self._stored(id, copies, replica.put_many(copies, view.number))
        except MembershipStale:
            raise
        except (Exception, Abandoned):
            self.missed(id, copies)
            raise

    def begin_put(
        self, view: Configuration, copies: Sequence[VersionFile], id: str, replica: Replica
    ) -> PendingRequest[list[Tag]] | None:
        pending = replica.begin_put(copies, view.number) if self._members.verified(id) else None
        return None if pending is None else pending.then(partial(self._stored, id, copies))

    def missed(self, id: str, copies: Collection[VersionFile]) -> None:
        """Record a hint for each copy."""
        for copy in copies:
            self._record_hint(id, copy.name)

    def _stored(self, id: str, copies: Sequence[VersionFile], infos: list[VersionInfo]) -> list[Tag]:
        tags = [info.tag for info in infos]
        for copy, there in zip(copies, tags, strict=True):
            name, tag = copy.name, copy.info.tag
            if there < tag:
                raise ArtifactError(f"it acknowledged version {tag} of {name!r} but says that it has {there}")
            self.acknowledged.remember((id, name), there)
        return tags

    def _lost(self, id: str, replica: Replica, name: str, tag: Tag, found: Found) -> Suspect:
        """Return the answer of a replica that lacks a version which it acknowledged before the call."""
        if isinstance(found, Suspect):
            self.acknowledged.forget((id, name), tag)  # the mark replaces this record
            return found
        now = "nothing" if found is None else f"version {found.tag}"
        reason = f"it acknowledged version {tag} of {name!r} but now has {now}: an older state was put back"
        replica.mark_suspect(name, reason)
        return Suspect(reason)


def _without_probes(names: Sequence[str], answers: list[Found]) -> list[Found]:
    return [None if is_probe(name, found) else found for name, found in zip(names, answers, strict=True)]


def _has(found: Found, tag: Tag) -> bool:
    return isinstance(found, VersionInfo) and found.tag >= tag
