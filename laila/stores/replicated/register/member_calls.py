"""The register's calls to one member: its identity is verified before each call, and its answer afterwards.

- A replica that acknowledged a version to this process and now has an older one has lost it. It gets a suspect mark,
  and answers Suspect from then on.
- A replica that missed a version gets a hint.
- The mark of a clone probe (clones.py) is not a loss: the replica never had anything under that name.
- The `begin_` methods are the fast path of quorum_call.py. Neither they nor their results ever block. They
  leave every case that needs a further call to the other methods.
"""

from __future__ import annotations

import threading
from collections import OrderedDict
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Generic, TypeVar

from laila.common.activity import Abandoned
from laila.errors import ArtifactError, MembershipStale, ReplicaError
from laila.stores.replicated.members.member_connections import MemberConnections
from laila.stores.replicated.model.ballots import Grant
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


@dataclass(slots=True)
class Lookup:
    """The read of a name in a shared round, and the unverified copy that one replica has sent."""

    name: str
    copy: VersionFile | None = None


class _Prepare:
    """One prepare request to one replica. A name occurs twice if its writer has given up on the first request."""

    __slots__ = ("_grants", "_names", "ballots")

    def __init__(self, names: Sequence[str], ballot: int) -> None:
        self._names = names
        self.ballots = dict.fromkeys(names, ballot)

    def states(self, grants: list[Grant]) -> list[Found]:
        by_name = dict(zip(self.ballots, grants, strict=True))
        self._grants = [by_name[name] for name in self._names]
        return [grant.found for grant in self._grants]

    def grants(self, checked: list[Found]) -> list[Grant]:
        return [
            grant if found is grant.found else grant._replace(found=found)
            for grant, found in zip(self._grants, checked, strict=True)
        ]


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
        self,
        view: Configuration,
        names: Sequence[str],
        id: str,
        replica: Replica,
        begin: Callable[[], PendingRequest[list[Found]] | None] | None = None,
    ) -> PendingRequest[list[Found]] | None:
        if not self._members.verified(id):
            return None
        tags = [self.acknowledged.get((id, name)) for name in names]

        def checked(answers: list[Found]) -> list[Found]:
            if not all(tag is None or _has(found, tag) for tag, found in zip(tags, answers, strict=True)):
                raise ReplicaError("it has lost a version that it acknowledged")
            return _without_probes(names, answers)

        pending = replica.begin_stat(names, view.number) if begin is None else begin()
        return pending and pending.then(checked)

    def look_up(
        self, view: Configuration, lookups: Sequence[Lookup], id: str, replica: Replica
    ) -> list[Found]:
        """Like `stat`, and store the copies of small versions in the lookups."""
        names = [lookup.name for lookup in lookups]
        return self.stat(
            view, names, id, replica, lambda: _deliver(lookups, replica.look_up(names, view.number))
        )

    def begin_look_up(
        self, view: Configuration, lookups: Sequence[Lookup], id: str, replica: Replica
    ) -> PendingRequest[list[Found]] | None:
        names = [lookup.name for lookup in lookups]

        def begin() -> PendingRequest[list[Found]] | None:
            pending = replica.begin_look_up(names, view.number)
            return None if pending is None else pending.then(partial(_deliver, lookups))

        return self.begin_stat(view, names, id, replica, begin)

    def promise(
        self, view: Configuration, names: Sequence[str], ballot: int, id: str, replica: Replica
    ) -> list[Grant]:
        """Request a ballot for each name. The states in the answers are checked like those of `stat`."""
        request = _Prepare(names, ballot)
        found = self.stat(
            view, names, id, replica, lambda: request.states(replica.promise(request.ballots, view.number))
        )
        return request.grants(found)

    def begin_promise(
        self, view: Configuration, names: Sequence[str], ballot: int, id: str, replica: Replica
    ) -> PendingRequest[list[Grant]] | None:
        request = _Prepare(names, ballot)

        def begin() -> PendingRequest[list[Found]] | None:
            pending = replica.begin_promise(request.ballots, view.number)
            return None if pending is None else pending.then(request.states)

        pending = self.begin_stat(view, names, id, replica, begin)
        return None if pending is None else pending.then(request.grants)

    def put(
        self, view: Configuration, copies: Sequence[VersionFile], id: str, replica: Replica
    ) -> list[VersionInfo]:
        """Put the copies, and return the versions that the replica has afterwards."""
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
    ) -> PendingRequest[list[VersionInfo]] | None:
        pending = replica.begin_put(copies, view.number) if self._members.verified(id) else None
        return None if pending is None else pending.then(partial(self._stored, id, copies))

    def missed(self, id: str, copies: Collection[VersionFile]) -> None:
        """Record a hint for each copy."""
        for copy in copies:
            self._record_hint(id, copy.name)

    def _stored(self, id: str, copies: Sequence[VersionFile], infos: list[VersionInfo]) -> list[VersionInfo]:
        for copy, info in zip(copies, infos, strict=True):
            name, tag, there = copy.name, copy.info.tag, info.tag
            if there < tag:
                raise ArtifactError(f"it acknowledged version {tag} of {name!r} but says that it has {there}")
            self.acknowledged.remember((id, name), there)
        return infos

    def _lost(self, id: str, replica: Replica, name: str, tag: Tag, found: Found) -> Suspect:
        """Return the answer of a replica that lacks a version which it acknowledged before the call."""
        if isinstance(found, Suspect):
            self.acknowledged.forget((id, name), tag)  # the mark replaces this record
            return found
        now = "nothing" if found is None else f"version {found.tag}"
        reason = f"it acknowledged version {tag} of {name!r} but now has {now}: an older state was put back"
        replica.mark_suspect(name, reason)
        return Suspect(reason)


def _deliver(lookups: Sequence[Lookup], answers: list[VersionFile | Found]) -> list[Found]:
    for lookup, answer in zip(lookups, answers, strict=True):
        if isinstance(answer, VersionFile):
            lookup.copy = answer
    return [answer.info if isinstance(answer, VersionFile) else answer for answer in answers]


def _without_probes(names: Sequence[str], answers: list[Found]) -> list[Found]:
    return [None if is_probe(name, found) else found for name, found in zip(names, answers, strict=True)]


def _has(found: Found, tag: Tag) -> bool:
    return isinstance(found, VersionInfo) and found.tag >= tag
