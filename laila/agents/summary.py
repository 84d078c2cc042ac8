"""`agent_states.maif`: the registrations in one file, as public MAIF programs read and write them.

laila itself does not need it. It updates the file for public MAIF programs, and reads the registrations that they
wrote. Only the items that laila wrote have a `sequence`.

The format cannot append: to add an item, the whole file is written, hashed and signed. So each registration creates a
marker, an empty file named after agent and sequence, and the next holder of the lock merges all marked registrations
into one new version (a group commit). An agent whose marker is gone is in the summary, and need not write.

While the summary is small, `merge` returns only when the summary has the registration. A larger one is rewritten
only when the pending registrations are at least a quarter of it, so that the bytes written grow with the number of
agents and not with its square. Heartbeats merge the rest (`merge_overdue`): each merges the registrations that were
pending at the previous heartbeat. So public MAIF programs see a new agent at once among a few hundred, and after about
two heartbeats among thousands.

Rules
- A marker is created before its registration and removed after the summary has it. After a crash at any point the
  registration is merged later.
- Only registrations with a trusted signature are merged. A damaged or untrusted summary is moved to quarantine and
  written again.
- When another program wrote the summary, all registrations that are missing from it are put back: public MAIF programs
  take no lock, so they may overwrite a version that was saved after they loaded theirs.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any

from laila.agents.liveness import VolumeClock, write_in_place
from laila.agents.records import ACTIVE, GONE, REGISTRATION, REMOVED, Registration
from laila.agents.registry import (
    AgentRegistry,
    SignedRegistration,
    describe_agent,
)
from laila.agents.signatures import SignedFile, Text, status_of
from laila.agents.signed_files import (
    ABANDONED_AFTER,
    MAX_SUMMARY,
    SUMMARY,
    AgentFiles,
    FencedHold,
)
from laila.artifacts import create_maif
from laila.artifacts.layout import unpack_file_header
from laila.errors import ArtifactError, BadName
from laila.stores.shared.store_directory import SUFFIX, names_in
from laila.stores.shared.version_reader import head_of
from laila.system.files.durable_files import reported, reported_unless_missing

AUTHOR = "agent-states"
"""The agent id with which public MAIF programs create the file."""
IMMEDIATE_LIMIT = 256
"""While the summary has at most this many blocks, it contains each registration when `register` returns."""
REWRITE_DIVISOR = 4
_DIGEST_FILE = ".summary"
_ATTEMPTS = 5  # a program that takes no lock may save between the last check and the rename


@dataclass(frozen=True, slots=True)
class Contents:
    """The contents of a summary: one text item per agent, and all others. `signed` is None if it is missing."""

    agents: Mapping[str, Text] = field(default_factory=dict)
    others: tuple[Text, ...] = ()
    signed: SignedFile | None = None
    foreign: tuple[Registration, ...] = ()
    """Registrations that public MAIF programs wrote."""

    @classmethod
    def of(cls, signed: SignedFile) -> Contents:
        agents: dict[str, tuple[Text, Registration]] = {}
        others: list[Text] = []
        for text in signed.texts:
            registration = _registration(text)
            if registration is None:
                others.append(text)
            else:  # the last item of an agent counts, and keeps its place
                agents.pop(registration.agent_id, None)
                agents[registration.agent_id] = text, registration
        foreign = tuple(record for _, record in agents.values() if not record.sequence)
        return cls({name: text for name, (text, _) in agents.items()}, tuple(others), signed, foreign)

    @property
    def digest(self) -> str:
        """The digest of the summary's file; empty when there is none."""
        return "" if self.signed is None else self.signed.digest


class AgentSummary:
    """The summary of one directory. Thread-safe."""

    def __init__(self, files: AgentFiles, registry: AgentRegistry, clock: VolumeClock) -> None:
        self._files = files
        self._registry = registry
        self._clock = clock
        self._last = Contents()
        self._pending_before: frozenset[str] = frozenset()

    def read(self, *, untrusted_ok: bool = False) -> Contents:
        """Return the current contents, which are empty if there is no summary. Listings pass `untrusted_ok`.

        Raises UntrustedSigner, Unsigned, ArtifactCorrupt, NotAnArtifact, StorageError.
        """
        path = str(self._files.summary)
        data = self._files.read_bytes(path, max_size=MAX_SUMMARY)
        if data is None:
            return Contents()
        signed = self._files.signatures.verify(data, path, untrusted_ok=untrusted_ok)
        if self._last.signed != signed:
            self._last = Contents.of(signed)
        return self._last

    def foreign_agents(self, known: set[str]) -> Iterator[dict[str, Any]]:
        """Return the agents registered by public MAIF programs, excluding `known`. Raises StorageError.

        They send no heartbeats, so their recorded status is used.
        """
        try:
            contents = self.read(untrusted_ok=True)
        except ArtifactError as error:
            yield describe_agent("", status_of(error), str(error))
            return
        for registration in contents.foreign:
            if registration.agent_id in known:
                continue
            assert contents.signed is not None  # content comes only from a signed file
            status = GONE if registration.status == GONE else ACTIVE
            problem = ""
            if not contents.signed.trust_reason:
                status = "untrusted"
                problem = f"{self._files.summary} was signed by {contents.signed.signed_by}"
            yield describe_agent(
                registration.agent_id, status, problem, SignedRegistration(registration, contents.signed)
            )

    # -- writing, by an agent ----------------------------------------------------------------------------

    def merge(self, marker: str) -> None:
        """Merge this registration and all others that are pending, unless a large summary is not due for a rewrite.

        Raises LockTimeout, LockLost, LockUnavailable, StorageError. The registration remains valid even then.
        """
        if not self._due():
            return
        with self._files.lock("agent_states.maif", self._files.summary) as hold:
            if self._files.exists(self._files.pending / marker) and self._due():
                self._rewrite(hold)

    def merge_overdue(self) -> None:
        """Merge the registrations that were pending at the last call, if the lock is free. Raises like `merge`."""
        pending = frozenset(self._markers())
        old = pending & self._pending_before
        self._pending_before = pending
        if old and (hold := self._files.try_lock("agent_states.maif", self._files.summary)):
            with hold:
                if any(self._files.exists(self._files.pending / name) for name in old):
                    self._rewrite(hold)

    def merge_all(self) -> None:
        """Merge all pending changes now, whatever the size of the summary. Raises like `merge`."""
        with self._files.lock("agent_states.maif", self._files.summary) as hold:
            self._rewrite(hold)

    def _due(self) -> bool:
        head = head_of(self._files, self._files.summary)
        count = 0 if head is None else unpack_file_header(head.header).blocks
        return count <= IMMEDIATE_LIMIT or len(self._markers()) * REWRITE_DIVISOR >= count

    def _rewrite(self, hold: FencedHold) -> None:
        for attempt in range(1, _ATTEMPTS + 1):
            with contextlib.suppress(_Replaced):
                self._attempt(hold, checked=attempt < _ATTEMPTS)
                return

    def _attempt(self, hold: FencedHold, *, checked: bool) -> None:
        if (before := self._read_current(hold)) is None:
            return
        complete = bool(before.digest) and before.digest == self._last_digest()  # whether laila wrote it
        agents = dict(before.agents)
        merged = self._add_pending(agents)
        if not complete:
            for agent_id in names_in(self._files.agents, SUFFIX):  # put back what another program left out
                self._add_registration(agents, agent_id, 1)
        if agents != before.agents:
            self._save(hold, agents, before, checked=checked)
        with reported(f"clean up in {self._files.pending}"):
            for marker in merged:
                (self._files.pending / marker).unlink(missing_ok=True)
        self._files.sweep()

    def _read_current(self, hold: FencedHold) -> Contents | None:
        """The current summary; None if it belongs to a cluster whose secret this agent lacks.

        Any other damaged or untrusted one is moved to quarantine.
        """
        try:
            return self.read()
        except ArtifactError as error:
            if self._files.lacks_secret_for(self._files.summary, error):
                return None
            hold.quarantine(self._files.summary, error)
            return Contents()

    def _add_pending(self, agents: dict[str, Text]) -> list[str]:
        """Add the pending registrations to `agents`. Return the markers that can be removed."""
        done = []
        oldest = self._clock.now() - ABANDONED_AFTER
        for marker in self._markers():
            agent_id, _, number = marker.rpartition(".")
            sequence = int(number) if number.isascii() and number.isdigit() else -1
            if sequence < 0 or self._add_registration(agents, agent_id, sequence) or sequence < oldest:
                done.append(marker)
        return done

    def _add_registration(self, agents: dict[str, Text], agent_id: str, min_sequence: int) -> bool:
        """Add the agent's registration. Return False when it is missing or older: its writer may publish it soon."""
        try:
            stored = self._registry.find(agent_id)
        except ArtifactError, BadName:
            return True  # nothing to merge; listings show the error
        if stored is None and min_sequence == REMOVED:
            agents.pop(agent_id, None)
            return True
        if stored is None or stored.registration.sequence < min_sequence:
            return False
        if stored.registration.status == GONE:
            agents.pop(agent_id, None)
        else:
            agents[agent_id] = Text(f"{REGISTRATION}: {agent_id}", stored.signed.texts[0].text)
        return True

    def _markers(self) -> list[str]:
        return names_in(self._files.pending, checked=False)

    def _save(self, hold: FencedHold, agents: dict[str, Text], before: Contents, *, checked: bool) -> None:
        artifact = create_maif(AUTHOR)
        for text in (*before.others, *agents.values()):
            artifact.add_text(text.text, title=text.title or None)
        # A summary that replaces a quarantined one must have a higher number.
        last = self._clock.now() if before.signed is None else before.signed.sequence
        parent = "" if before.signed is None else before.signed.root
        artifact.name_as(SUMMARY, sequence=last + 1, parent=parent, fence=hold.fence)

        def check() -> None:
            if checked:
                head = head_of(self._files, self._files.summary)
                if before.digest != ("" if head is None else head.digest):
                    raise _Replaced

        hold.replace(self._files.summary, artifact.to_bytes(key=self._files.signatures.signer), check)
        # If this note is lost, all registrations are read again.
        write_in_place(self._files.agents / _DIGEST_FILE, artifact.digest.encode("ascii"), os.O_TRUNC)

    def _last_digest(self) -> str:
        """The digest of the summary that laila wrote last."""
        path = self._files.agents / _DIGEST_FILE
        with contextlib.suppress(FileNotFoundError), reported_unless_missing(f"read {path}"):
            return self._files.read_current(path, path.read_bytes).decode("ascii", "replace")
        return ""


def _registration(text: Text) -> Registration | None:
    if REGISTRATION not in text.title:
        return None
    try:
        return Registration.parse(text.text)
    except ValueError:
        return None


class _Replaced(Exception):
    """The summary was replaced since it was read."""
