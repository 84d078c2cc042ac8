"""Registrations: the registered agents, their keys, and which agents are alive.

There is one signed file per agent, so reading needs neither a lock nor write access, and the thousandth agent costs as
much as the first. An agent is alive by the volume's clock, its heartbeats, and the expiry in its signed registration.
Damaged and untrusted registrations are listed with that status, and not used.

The first key that registers an agent owns the id while the agent is alive. A new agent needs no lock: its file gets its
name by a hard link, which succeeds for exactly one of any number of writers. Replacing a registration needs the lock,
because it depends on the current one: the same key may always replace it, another key only when the agent has
deregistered or sent no heartbeat within its expiry. Earlier keys stay in the registration, so that results that they
signed are still trusted.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import asdict, dataclass, replace
from typing import Any

from laila.artifacts import create_maif
from laila.artifacts.signing import agent_id_of
from laila.artifacts.stores.agents.liveness import Heartbeat, VolumeClock, write_in_place
from laila.artifacts.stores.agents.records import (
    ACTIVE,
    GONE,
    MAX_FORMER_KEYS,
    REGISTRATION,
    Registration,
    iso,
)
from laila.artifacts.stores.agents.signed_files import BEAT_SUFFIX, AgentFiles, FencedHold, SignedFile
from laila.artifacts.stores.shared.store_directory import SUFFIX, names_in
from laila.errors import (
    ArtifactCorrupt,
    ArtifactError,
    ArtifactNotFound,
    BadName,
    Denied,
    RolledBack,
    StorageError,
    Unsigned,
    UntrustedSigner,
)
from laila.system.files.durable_files import reported, sync_directory
from laila.system.files.revalidation import SMB
from laila.system.name_rules import refuse_case_clash

_ATTEMPTS = 5  # another process may register after an invalid file was moved to quarantine
EXPIRED = "expired"


def status_of(error: ArtifactError) -> str:
    """The status in a listing for a file that raised this error."""
    kinds = {UntrustedSigner: "untrusted", Unsigned: "unsigned", RolledBack: "rolled back"}
    return next((status for kind, status in kinds.items() if isinstance(error, kind)), "damaged")


@dataclass(frozen=True, slots=True)
class SignedRegistration:
    """A trusted registration and its signed file."""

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
        registration, signed = asdict(stored.registration), stored.signed
        description |= {name: registration[name] or None for name in ("expiry", "node", "host", "pid")}
        description |= {name: registration[name] for name in ("registered_at", "metadata")}
        description |= {"capabilities": list(registration["capabilities"])}
        description |= {"signed_by": signed.signed_by, "signer": signed.signer}
    return description | {"problem": problem or None}


class AgentRegistry:
    """The registrations in one directory. Thread-safe."""

    def __init__(self, files: AgentFiles, clock: VolumeClock) -> None:
        self._files = files
        self._clock = clock
        self._seen: dict[str, int] = {}
        self.own_heartbeat: Callable[[], Callable[[], None] | None] = lambda: None
        """Returns the heartbeat of the agent in this process, which it must send when the clock had stood still."""

    def find(self, agent_id: str, *, expected: bool = False) -> SignedRegistration | None:
        """The registration of an agent; None when there is none.

        Raises UntrustedSigner, Unsigned, ArtifactCorrupt, RolledBack (a newer one was seen before),
        StorageError.
        """
        path = self._files.registration(agent_id)
        signed = self._files.read(path, expected=expected)
        if signed is None:
            return None
        registration, version = signed.record(Registration.parse, path), signed.version
        refuse_case_clash(path, agent_id, registration.agent_id)
        if version is None or (version.name, version.sequence) != (agent_id, registration.sequence):
            raise ArtifactCorrupt(f"{path} does not hold the registration of {agent_id!r}", path=str(path))
        if registration.agent_id != agent_id:
            raise ArtifactCorrupt(f"{path} is the registration of {registration.agent_id!r}", path=str(path))
        if registration.sequence < self._seen.get(agent_id, 0):
            raise RolledBack(
                f"{path} is an older registration of {agent_id!r} than one seen before; have the agent register again",
                path=str(path),
            )
        self._seen[agent_id] = registration.sequence
        return SignedRegistration(registration, signed)

    def keys(self, agent_id: str) -> frozenset[str]:
        """The keys (hex) that may sign for an agent; none when it has no trusted registration."""
        try:
            stored = self.find(agent_id)
        except (ArtifactError, BadName):  # public MAIF programs do not check names
            return frozenset()
        if stored is None:
            return frozenset()
        return frozenset((stored.signed.signer, *stored.registration.former_keys))

    def all(self) -> list[dict[str, Any]]:
        """Every agent that has a registration of its own. Raises StorageError."""
        descriptions: list[dict[str, Any]] = []
        stored: list[SignedRegistration] = []
        for agent_id in names_in(self._files.agents, SUFFIX):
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
            if self._clock.was_stopped and (beat := self.own_heartbeat()) is not None:
                beat()
            ages = self._ages(agents)
        descriptions, wall = [], self._clock.wall()
        for agent in agents:
            registration, age = agent.registration, ages[agent.registration.agent_id]
            status = ACTIVE if age < registration.expiry else EXPIRED
            status = GONE if registration.status == GONE else status
            times = {"age": round(age, 3), "last_seen": iso(wall - age)}
            descriptions.append(describe_agent(registration.agent_id, status, stored=agent) | times)
        return descriptions

    def _ages(self, agents: list[SignedRegistration]) -> dict[str, float]:
        """Seconds since each agent's last heartbeat."""
        last = {agent.registration.agent_id: self._last_alive(agent.registration) for agent in agents}
        self._clock.refresh()
        self._clock.advance_to(max(last.values(), default=0))
        now = self._clock.now()
        return {agent_id: max(0, now - at) / 1000 for agent_id, at in last.items()}

    def catch_up(self) -> None:
        """Set the clock to the newest heartbeat, for when the clock's files are missing. Raises StorageError."""
        for agent_id in names_in(self._files.agents, BEAT_SUFFIX):
            beat = self._heartbeat(agent_id)
            self._clock.advance_to(0 if beat is None else beat.at)

    def _heartbeat(self, agent_id: str) -> Heartbeat | None:
        path = self._files.beat(agent_id)
        return self._files.read_current(path, lambda: Heartbeat.read(path))

    def _last_alive(self, registration: Registration) -> int:
        """The last time, by the volume's clock, at which the agent was certainly alive."""
        if registration.status == GONE:
            return registration.at
        beat = self._heartbeat(registration.agent_id)
        return registration.at if beat is None else max(beat.at, registration.at)

    # -- writing, by an agent ----------------------------------------------------------------------------

    def register(self, registration: Registration) -> str:
        """Register. Return the marker of the registration. `registration.at` is the current time.

        Raises Denied when another key owns the id, LockTimeout, LockLost, LockUnavailable, StorageError.
        """
        path = self._files.registration(registration.agent_id)
        # On SMB a missing file may be one that is being replaced.
        is_new = self._files.mount.fstype not in SMB and not self._files.exists(path)
        if is_new and (marker := self._write(None, registration, None)) is not None:
            return marker
        with self._files.lock(f"the registration of {registration.agent_id}", path) as hold:
            for _ in range(_ATTEMPTS):
                before = self._current(hold, registration.agent_id)
                if before is not None:
                    self._require_available(before)
                if (marker := self._write(hold, registration, before)) is not None:
                    return marker
        raise StorageError(
            f"another process keeps putting untrusted files at {path}; check the permissions there"
        )

    def deregister(self, agent_id: str, at: int) -> str | None:
        """Deregister. Return the marker, or None when the agent had deregistered before.

        Raises ArtifactNotFound, Denied, and the errors of `register`.
        """
        path = self._files.registration(agent_id)
        with self._files.lock(f"the registration of {agent_id}", path) as hold:
            before = self._current(hold, agent_id)
            if before is None:
                raise ArtifactNotFound(f"agent {agent_id!r} is not registered in {self._files.root}")
            if before.signed.signer != self._files.own_key:
                raise Denied(
                    f"agent {agent_id!r} is registered by {before.signed.signed_by}; only that key can deregister it"
                )
            if before.registration.status == GONE:
                return None
            return self._write(hold, replace(before.registration, status=GONE, at=at), before)

    def _current(self, hold: FencedHold, agent_id: str) -> SignedRegistration | None:
        """The current registration. A damaged or untrusted one is moved to quarantine."""
        try:
            return self.find(agent_id, expected=True)
        except ArtifactError as error:
            hold.quarantine(self._files.registration(agent_id), error)
            return None

    def _require_available(self, before: SignedRegistration) -> None:
        registration, signed = before.registration, before.signed
        if signed.signer == self._files.own_key or registration.status != ACTIVE:
            return
        if self.describe([before])[0]["status"] == ACTIVE:
            raise Denied(
                f"agent {registration.agent_id!r} is registered by another key, of node {signed.node_id}, and alive; "
                "choose another id, or wait until it deregisters or has sent no heartbeat for "
                f"{registration.expiry:g} s"
            )

    def _write(
        self, hold: FencedHold | None, registration: Registration, before: SignedRegistration | None
    ) -> str | None:
        """Write the version that follows `before`, or the first one, and return its marker.

        Returns None if another process wrote the first one in the meantime.
        """
        former = () if before is None else (*before.registration.former_keys, before.signed.signer)
        others = tuple(dict.fromkeys(key for key in former if key != self._files.own_key))
        last = max(registration.at, 0 if before is None else before.registration.sequence)
        registration = replace(registration, sequence=last + 1, former_keys=others[-MAX_FORMER_KEYS:])
        agent_id, files = registration.agent_id, self._files
        artifact = create_maif(agent_id_of(agent_id))
        artifact.add_text(registration.text(), title=f"{REGISTRATION}: {agent_id}")
        parent, fence = "" if before is None else before.signed.root, 0 if hold is None else hold.fence
        artifact.name_as(agent_id, sequence=registration.sequence, parent=parent, fence=fence)
        path, data = files.registration(agent_id), artifact.to_bytes(key=files.signer)
        # The summary reads this marker. The id was validated above.
        marker = files.pending / f"{agent_id}.{registration.sequence}"
        files.make_directory(files.pending)
        write_in_place(marker)
        if before is not None:
            assert hold is not None  # existing files are replaced under the lock
            hold.replace(path, data)
            return marker.name
        if not files.add(path, data, hold):
            return None
        with reported(f"make {path} durable"):
            sync_directory(path.parent)
        return marker.name
