"""Registrations: the registered agents, their keys, and which agents are alive.

There is one signed file per agent, so reading needs neither a lock nor write access, and the thousandth agent costs as
much as the first. An agent is alive by the volume's clock, its heartbeats, and the expiry in its signed registration.
Damaged and untrusted registrations are listed with that status, and not used.

The first key that registers an agent owns the id while the agent is alive. A new agent needs no lock: its file gets its
name by a hard link, which succeeds for exactly one of any number of writers. Replacing a registration needs the lock,
because it depends on the current one: the same key may always replace it, another key only when the agent has
deregistered, was closed, or has sent no heartbeat within its expiry.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any

from laila.agents.liveness import Heartbeat
from laila.agents.records import (
    ACTIVE,
    GONE,
    REGISTRATION,
    Registration,
    iso,
    marker_of,
)
from laila.agents.signatures import SignedFile, status_of
from laila.agents.storage import AgentStorage, RegistrationChange
from laila.agents.task_logs import Record
from laila.artifacts import create_maif
from laila.artifacts.signing import agent_id_of
from laila.errors import (
    ArtifactCorrupt,
    ArtifactError,
    ArtifactNotFound,
    BadName,
    Denied,
    RolledBack,
    StorageError,
    UntrustedSigner,
)
from laila.system.display.formatting import span
from laila.system.name_rules import is_name, refuse_case_clash

_ATTEMPTS = 5  # another process may register after an invalid file was moved to quarantine
_MAX_SEEN = 10_000
EXPIRED = "expired"
_CLOSED = 0
"""The count in the last heartbeat of an agent that was closed."""


@dataclass(frozen=True, slots=True)
class SignedRegistration:
    """A registration and its signed file."""

    registration: Registration
    signed: SignedFile


@dataclass(frozen=True, slots=True)
class _LastHeartbeats:
    """The heartbeats of some agents, and the time just before they were read."""

    now: int
    by_agent: Mapping[str, Heartbeat | None]


def describe_agent(
    agent_id: str, status: str, problem: str = "", stored: SignedRegistration | None = None
) -> dict[str, Any]:
    """Return an agent's entry in a listing: a dict with a superset of the keys that public MAIF programs use."""
    description: dict[str, Any] = {"agent_id": agent_id, "status": status, "capabilities": [], "metadata": {}}
    unknown = ("registered_at", "last_seen", "age", "expiry", "node", "host", "pid", "signed_by", "signer")
    description |= dict.fromkeys(unknown)
    if stored is not None:
        registration = asdict(stored.registration)
        signed = stored.signed
        description |= {name: registration[name] or None for name in ("expiry", "node", "host", "pid")}
        description |= {name: registration[name] for name in ("registered_at", "metadata")}
        description |= {"capabilities": list(registration["capabilities"])}
        description |= {"signed_by": signed.signed_by, "signer": signed.signer}
    return description | {"problem": problem or None}


class AgentRegistry:
    """The registrations in one storage. Thread-safe."""

    def __init__(self, storage: AgentStorage) -> None:
        self._storage = storage
        self._signatures = storage.signatures
        self._clock = storage.clock
        self._seen: dict[str, SignedRegistration] = {}
        self._written = 0
        """The sequence number of the last registration that this agent wrote."""

    def find(self, agent_id: str, *, expected: bool = False) -> SignedRegistration | None:
        """The registration of an agent; None when there is none.

        Raises UntrustedSigner, Unsigned, ArtifactCorrupt, RolledBack (a newer one was seen before),
        StorageError.
        """
        ((_, found),) = self._find_many([agent_id], expected=expected)
        if isinstance(found, ArtifactError | BadName):
            raise found
        return found

    def _find_many(
        self, agent_ids: Sequence[str], *, expected: bool = False, untrusted_ok: bool = False
    ) -> Iterator[tuple[str, SignedRegistration | ArtifactError | BadName | None]]:
        """Yield each id with what `find` would return or raise for it. Raises StorageError."""
        earlier = list(
            map(self._seen.get, agent_ids)
        )  # first, because another thread may see newer ones meanwhile
        records = self._storage.registrations(agent_ids, expected=expected)
        for agent_id, seen, record in zip(agent_ids, earlier, records, strict=True):
            if record is None:
                yield agent_id, None
                continue
            try:
                yield agent_id, self._verified(agent_id, record, seen, untrusted_ok=untrusted_ok)
            except (ArtifactError, BadName) as error:
                yield agent_id, error

    def _verified(
        self, agent_id: str, record: Record, seen: SignedRegistration | None, *, untrusted_ok: bool
    ) -> SignedRegistration:
        if record.error is not None:
            raise record.error
        path = record.location
        signed = self._signatures.verify(record.data, path, untrusted_ok=untrusted_ok)
        if seen is not None and seen.signed == signed:
            return seen
        registration = signed.record(Registration.parse, path)
        version = signed.version
        refuse_case_clash(Path(path), agent_id, registration.agent_id)
        if version is None or (version.name, version.sequence) != (agent_id, registration.sequence):
            raise ArtifactCorrupt(f"{path} does not hold the registration of {agent_id!r}", path=path)
        if registration.agent_id != agent_id:
            raise ArtifactCorrupt(f"{path} is the registration of {registration.agent_id!r}", path=path)
        # A new instance cannot know the sequence numbers of a directory that was deleted or restored.
        last = registration if seen is None else seen.registration
        if registration.instance == last.instance and registration.sequence < last.sequence:
            raise RolledBack(
                f"{path} is an older registration of {agent_id!r} than one seen before; have the agent register again",
                path=path,
            )
        stored = SignedRegistration(registration, signed)
        if len(self._seen) >= _MAX_SEEN:
            self._seen.clear()
        if signed.trust_reason:
            self._seen[agent_id] = stored
        return stored

    def usable(self, agent_ids: Sequence[str], *, expected: bool = False) -> dict[str, SignedRegistration]:
        """The registrations of these agents that are valid and trusted, by id. Raises StorageError."""
        valid_ids = list(filter(is_name, agent_ids))  # public MAIF programs do not check names
        return {
            agent_id: found
            for agent_id, found in self._find_many(valid_ids, expected=expected)
            if isinstance(found, SignedRegistration)
        }

    def was_registered(self, agent_id: str, signer: str | None) -> bool:
        """Whether the last registration that was read for an agent has this key. It makes no request."""
        seen = self._seen.get(agent_id)
        return seen is not None and seen.signed.signer == signer

    def all(self) -> list[dict[str, Any]]:
        """Every agent that has a registration of its own. Raises StorageError."""
        descriptions: list[dict[str, Any]] = []
        stored: list[SignedRegistration] = []
        agent_ids = self._storage.agent_ids()
        for removed in set(self._seen).difference(agent_ids):
            self._seen.pop(removed, None)
        for agent_id, found in self._find_many(agent_ids, expected=True):
            if isinstance(found, SignedRegistration):
                stored.append(found)
            elif isinstance(found, ArtifactError):
                descriptions.append(describe_agent(agent_id, status_of(found), str(found)))
            elif found is not None:
                raise found
        return descriptions + self.describe(stored, is_listing=True)

    def active(self) -> list[dict[str, Any]]:
        """The active agents. Only those with a recent heartbeat have their registration read. Raises StorageError."""
        last = self._last_heartbeats(self._storage.beats.recent_names())
        recent = [
            agent_id
            for agent_id, beat in last.by_agent.items()
            if beat is None or last.now - beat.at < beat.expiry
        ]
        agents = self.describe(list(self.usable(recent, expected=True).values()), last)
        return [agent for agent in agents if agent["status"] == ACTIVE]

    def describe(
        self,
        agents: list[SignedRegistration],
        last: _LastHeartbeats | None = None,
        *,
        is_listing: bool = False,
    ) -> list[dict[str, Any]]:
        """The agents with their status and the age of their `last` heartbeats. Raises StorageError.

        An agent whose last heartbeat is from before the server's clock was set back is active until this process has
        seen no other for its expiry. A listing cannot watch that long, and calls it expired, without an age.
        """
        not_gone = [agent.registration for agent in agents if agent.registration.status != GONE]
        agent_ids = [agent.agent_id for agent in not_gone]
        last = last or self._last_heartbeats(agent_ids)
        ages = self._ages(agents, last)
        expiries = [agent.expiry for agent in not_gone if ages[agent.agent_id] < agent.expiry]
        if expiries and self._clock.settle(max(expiries)):
            ages = self._ages(agents, self._last_heartbeats(agent_ids))
        descriptions = []
        wall = self._clock.wall()
        for agent in agents:
            registration = agent.registration
            age = ages[agent.registration.agent_id]
            status = ACTIVE if age < registration.expiry else EXPIRED
            status = GONE if registration.status == GONE else status
            beat = last.by_agent.get(registration.agent_id)
            if is_listing and status == ACTIVE and beat and beat.is_from_fast_clock(registration.expiry):
                problem = (
                    f"its last heartbeat is {span(beat.lead / 1000)} ahead of the store's corrected clock"
                )
                descriptions.append(describe_agent(registration.agent_id, EXPIRED, problem, agent))
                continue
            times = {"age": round(age, 3), "last_seen": iso(wall - age)}
            descriptions.append(describe_agent(registration.agent_id, status, stored=agent) | times)
        return descriptions

    def _last_heartbeats(self, agent_ids: Sequence[str]) -> _LastHeartbeats:
        now = self._clock.refresh()  # first, in case this process is paused in between
        beats = self._storage.beats.read_many(agent_ids)
        return _LastHeartbeats(now, dict(zip(agent_ids, beats, strict=True)))

    def _ages(self, agents: list[SignedRegistration], last: _LastHeartbeats) -> dict[str, float]:
        """Seconds since each agent was last certainly alive."""
        alive_at = {}
        for registration in (agent.registration for agent in agents):
            beat = None if registration.status == GONE else last.by_agent[registration.agent_id]
            registered_at = self._registered_at(registration, last.now)
            alive_at[registration.agent_id] = max(registered_at, 0 if beat is None else beat.at)
        now = last.now
        if (
            not self._storage.is_remote
        ):  # a volume's clock never runs fast, so it has reached every stored time
            now = max([now, *alive_at.values()])
            self._clock.advance_to(now)
        return {agent_id: max(0, now - at) / 1000 for agent_id, at in alive_at.items()}

    def _registered_at(self, registration: Registration, now: int) -> int:
        """The time of a registration. If the server's clock was far ahead then, it is too long ago to count."""
        expiry = math.ceil(registration.expiry * 1000)
        if self._storage.is_remote and registration.at > now + expiry:
            return now - expiry
        return registration.at

    # -- writing, by an agent ----------------------------------------------------------------------------

    def register(self, registration: Registration, *, repair: bool = False) -> str:
        """Register. Return the marker of the registration. `registration.at` is the current time.

        With `repair`, a registration that this agent had superseded is replaced whatever its key.
        Raises Denied when another key owns the id, LockTimeout, LockLost, LockUnavailable, StorageError.
        """
        agent_id = registration.agent_id
        if (first := self._storage.adding(agent_id)) and (marker := self._write(first, registration, None)):
            return marker
        for _ in range(_ATTEMPTS):
            with self._storage.changing(agent_id) as change:
                before = self._current(change, agent_id)
                if before is not None and not (repair and self.is_superseded(before)):
                    self.require_available(before)
                if marker := self._write(change, registration, before):
                    return marker
        raise self._contended(agent_id)

    def deregister(self, agent_id: str, at: int) -> str | None:
        """Deregister. Return the marker, or None when the agent had deregistered before.

        Raises ArtifactNotFound, Denied, and the errors of `register`.
        """
        for _ in range(_ATTEMPTS):
            with self._storage.changing(agent_id) as change:
                before = self._current(change, agent_id)
                if before is None:
                    raise ArtifactNotFound(
                        f"agent {agent_id!r} is not registered in {self._storage.location}"
                    )
                if before.signed.signer != self._signatures.own_key:
                    owner = before.signed.signed_by
                    raise Denied(
                        f"agent {agent_id!r} is registered by {owner}; only that key can deregister it"
                    )
                if before.registration.status == GONE:
                    return None
                if marker := self._write(change, replace(before.registration, status=GONE, at=at), before):
                    return marker
        raise self._contended(agent_id)

    def _contended(self, agent_id: str) -> StorageError:
        return StorageError(
            f"another process keeps replacing the registration of {agent_id!r} in {self._storage.location}; give each "
            "worker its own id, and check the permissions there"
        )

    def mark_closed(self, registration: Registration) -> None:
        """Let another key register this id at once. It takes no lock, so a signal handler may call it."""
        beat = self._storage.beats.read(registration.agent_id)
        if beat is not None and beat.instance == registration.instance:
            self._storage.beats.write(registration.agent_id, replace(beat, count=_CLOSED))

    def is_superseded(self, stored: SignedRegistration) -> bool:
        """Whether this agent has written a later registration, so that this one must have been restored."""
        return stored.registration.sequence < self._written

    def remove_unless_active(self, agent_id: str, min_age: float) -> bool:
        """Remove an agent that has expired or deregistered, unless it was alive within `min_age` seconds."""
        with self._storage.changing(agent_id) as change:
            if not (agents := self._removable([agent_id])):
                return False
            return agents[0]["status"] != ACTIVE and agents[0]["age"] >= min_age and change.remove()

    def removable(self) -> list[dict[str, Any]]:
        """Describe the agents that this one may remove once they have expired."""
        return self._removable(self._storage.agent_ids())

    def _removable(self, agent_ids: Sequence[str]) -> list[dict[str, Any]]:
        """Describe the trusted agents, and if this one belongs to a cluster, also those that belong to none."""
        has_cluster = self._signatures.signer.certificate is not None
        return self.describe(
            [
                found
                for _, found in self._find_many(list(filter(is_name, agent_ids)), untrusted_ok=has_cluster)
                if isinstance(found, SignedRegistration)
                and (found.signed.trust_reason or found.signed.certificate is None)
            ]
        )

    def _current(self, change: RegistrationChange, agent_id: str) -> SignedRegistration | None:
        """The current registration. A damaged or untrusted one is moved to quarantine."""
        try:
            return self.find(agent_id, expected=True)
        except ArtifactError as error:
            if isinstance(error, UntrustedSigner) and self._signatures.signer.certificate is None:
                (record,) = self._storage.registrations([agent_id], expected=True)
                if (
                    record
                    and self._signatures.verify(record.data, record.location, untrusted_ok=True).certificate
                ):
                    raise  # its signer belongs to a cluster, and this agent to none
            change.quarantine(error)
            return None

    def require_available(self, before: SignedRegistration) -> None:
        """Raise Denied if this is the registration of a live agent with another key."""
        registration = before.registration
        signed = before.signed
        if signed.signer == self._signatures.own_key or registration.status != ACTIVE:
            return
        beat = self._storage.beats.read(registration.agent_id)
        if beat is not None and (beat.instance, beat.count) == (registration.instance, _CLOSED):
            return
        if self.describe([before])[0]["status"] == ACTIVE:
            raise Denied(
                f"agent {registration.agent_id!r} is registered by another key, of node {signed.node_id}, and alive; "
                "choose another id, or wait until it deregisters or has sent no heartbeat for "
                f"{registration.expiry:g} s"
            )

    def _write(
        self, change: RegistrationChange, registration: Registration, before: SignedRegistration | None
    ) -> str | None:
        """Write the version that follows `before`, or the first one, and return its marker.

        Returns None if another process wrote one in the meantime.
        """
        last = max(registration.at, self._written, 0 if before is None else before.registration.sequence)
        registration = replace(registration, sequence=last + 1)
        agent_id = registration.agent_id
        artifact = create_maif(agent_id_of(agent_id))
        artifact.add_text(registration.text(), title=f"{REGISTRATION}: {agent_id}")
        parent = "" if before is None else before.signed.root
        artifact.name_as(agent_id, sequence=registration.sequence, parent=parent, fence=change.fence)
        if not change.write(
            artifact.to_bytes(key=self._signatures.signer), registration.sequence, is_first=before is None
        ):
            return None
        self._written = registration.sequence
        return marker_of(agent_id, registration.sequence)
