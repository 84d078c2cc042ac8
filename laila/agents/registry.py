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

import contextlib
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any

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
from laila.system.name_rules import refuse_case_clash

_ATTEMPTS = 5  # another process may register after an invalid file was moved to quarantine
EXPIRED = "expired"
_CLOSED = 0
"""The count in the last heartbeat of an agent that was closed."""


@dataclass(frozen=True, slots=True)
class SignedRegistration:
    """A registration and its signed file."""

    registration: Registration
    signed: SignedFile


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

    def find(
        self, agent_id: str, *, expected: bool = False, untrusted_ok: bool = False
    ) -> SignedRegistration | None:
        """The registration of an agent; None when there is none.

        Raises UntrustedSigner, Unsigned, ArtifactCorrupt, RolledBack (a newer one was seen before),
        StorageError.
        """
        seen = self._seen.get(agent_id)  # first, because another thread may see a newer one meanwhile
        record = self._storage.registration(agent_id, expected=expected)
        if record is None:
            return None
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
        if signed.trust_reason:
            self._seen[agent_id] = stored
        return stored

    def usable(self, agent_id: str) -> SignedRegistration | None:
        """The registration of an agent; None unless it is valid and trusted. Raises StorageError."""
        try:
            return self.find(agent_id)
        except (ArtifactError, BadName):  # public MAIF programs do not check names
            return None

    def all(self) -> list[dict[str, Any]]:
        """Every agent that has a registration of its own. Raises StorageError."""
        descriptions: list[dict[str, Any]] = []
        stored: list[SignedRegistration] = []
        agent_ids = self._storage.agent_ids()
        for removed in set(self._seen).difference(agent_ids):
            self._seen.pop(removed, None)
        for agent_id in agent_ids:
            try:
                agent = self.find(agent_id, expected=True)
            except ArtifactError as error:
                descriptions.append(describe_agent(agent_id, status_of(error), str(error)))
            else:
                stored += [agent] if agent is not None else []
        return descriptions + self.describe(stored)

    def describe(self, agents: list[SignedRegistration]) -> list[dict[str, Any]]:
        """The agents with their status and the age of their last heartbeats. Raises StorageError."""
        ages = self._ages(agents)
        not_gone = [agent.registration for agent in agents if agent.registration.status != GONE]
        expiries = [agent.expiry for agent in not_gone if ages[agent.agent_id] < agent.expiry]
        if expiries and self._clock.settle(max(expiries)):
            ages = self._ages(agents)
        descriptions = []
        wall = self._clock.wall()
        for agent in agents:
            registration = agent.registration
            age = ages[agent.registration.agent_id]
            status = ACTIVE if age < registration.expiry else EXPIRED
            status = GONE if registration.status == GONE else status
            times = {"age": round(age, 3), "last_seen": iso(wall - age)}
            descriptions.append(describe_agent(registration.agent_id, status, stored=agent) | times)
        return descriptions

    def _ages(self, agents: list[SignedRegistration]) -> dict[str, float]:
        """Seconds since each agent's last heartbeat."""
        # The clock is read before the heartbeats, in case this process is paused in between.
        now = self._clock.refresh()
        last = {agent.registration.agent_id: self._last_alive(agent.registration) for agent in agents}
        now = max([now, *last.values()])
        self._clock.advance_to(now)
        return {agent_id: max(0, now - at) / 1000 for agent_id, at in last.items()}

    def _last_alive(self, registration: Registration) -> int:
        """The last time, by the volume's clock, at which the agent was certainly alive."""
        if registration.status == GONE:
            return registration.at
        beat = self._storage.beats.read(registration.agent_id)
        return registration.at if beat is None else max(beat.at, registration.at)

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
            if (stored := self._removable(agent_id)) is None:
                return False
            (agent,) = self.describe([stored])
            return agent["status"] != ACTIVE and agent["age"] >= min_age and change.remove()

    def removable_expiries(self) -> dict[str, float]:
        """Return the expiry of each agent that this one may remove once it has expired."""
        agents = {agent_id: self._removable(agent_id) for agent_id in self._storage.agent_ids()}
        return {agent_id: stored.registration.expiry for agent_id, stored in agents.items() if stored}

    def _removable(self, agent_id: str) -> SignedRegistration | None:
        """Return a registration if it is trusted, or if this agent belongs to a cluster and its signer to none."""
        if (stored := self.usable(agent_id)) or self._signatures.signer.certificate is None:
            return stored
        with contextlib.suppress(ArtifactError, BadName):
            stored = self.find(agent_id, untrusted_ok=True)
        return stored if stored and stored.signed.certificate is None else None

    def _current(self, change: RegistrationChange, agent_id: str) -> SignedRegistration | None:
        """The current registration. A damaged or untrusted one is moved to quarantine."""
        try:
            return self.find(agent_id, expected=True)
        except ArtifactError as error:
            if isinstance(error, UntrustedSigner) and self._signatures.signer.certificate is None:
                record = self._storage.registration(agent_id, expected=True)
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
