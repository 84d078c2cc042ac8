"""Claims: which agent runs a task, and whose result counts.

A claimed task has a log of signed files numbered from 1, each of which is a claim, a release or the result. Of all
writers that append the same number, exactly one succeeds (`AgentFiles.add`). The holder's result and another agent's
takeover compete for the number after the claim. A holder can therefore be paused at any instruction: it either
committed its result before the takeover, or cannot commit it at all. Heartbeats only decide when a takeover is tried.

A committed result is then linked to the names that readers use. If its agent dies first, the next one that tries to
claim the task does that.

A claim of a task is not a lock. A paused holder would keep a flock, and could publish after losing a lease. Instead,
its result and a takeover compete for one file name, so exactly one of them happens.
"""

from __future__ import annotations

import contextlib
from dataclasses import dataclass, replace
from pathlib import Path

from laila.artifacts.stores.agents.records import ACTIVE, CLAIM, RESULT, Claim, Result
from laila.artifacts.stores.agents.registry import AgentRegistry
from laila.artifacts.stores.agents.results import ResultFile, Results
from laila.artifacts.stores.agents.signed_files import AgentFiles
from laila.artifacts.stores.shared.store_directory import SUFFIX, names_in
from laila.errors import ArtifactCorrupt, ArtifactError, LockLost, NotAnArtifact, Unsigned
from laila.system.files.durable_files import reported, sync_directory

_DAMAGE = (ArtifactCorrupt, NotAnArtifact, Unsigned)
"""A damaged record counts as a release. An untrusted one is an error: two such agents would keep ousting each other."""


@dataclass(eq=False)
class Claims:
    """The claims in one directory. `own` is always the caller's claim of a task. Thread-safe."""

    _files: AgentFiles
    _registry: AgentRegistry
    _results: Results

    def next_free(self, task_id: str) -> int | None:
        """Return the number under which a task can be claimed, or None if it has a result or a live holder."""
        with contextlib.suppress(*_DAMAGE):
            if self._results.get(task_id) is not None:
                return None
        number, last = self._last(task_id)
        if isinstance(last, Result):
            self._results.publish(last, committed=self._path(task_id, number))
            return None
        return None if last is not None and self._is_alive(last) else number + 1

    def append(self, number: int, record: Claim | Result) -> bool:
        """Durably write a record of a task's log. Return False if another one has this number."""
        path, title = self._path(record.task_id, number), CLAIM if isinstance(record, Claim) else RESULT
        self._files.make_directory(path.parent)
        if not self._files.add(path, self._files.encode(title, record.task_id, record.text())):
            return False
        with reported(f"make {path} durable"):
            sync_directory(path.parent)
        return True

    def release(self, own: Claim) -> None:
        number, last = self._last(own.task_id)
        if last == own:
            self.append(number + 1, replace(own, released=True))

    def publish(self, own: Claim, result: Result) -> ResultFile:
        """Publish a result. Raises LockLost if the task has been claimed, and the caller is not its holder."""
        number, last = self._last(own.task_id)
        if number == 0:
            return self._results.publish(result)
        if last == own:
            self._results.require_own_key(own.agent_id)
            self.append(number + 1, result)
            number, last = self._last(own.task_id)
        if isinstance(last, Result) and last.agent_id == own.agent_id:
            return self._results.publish(result, committed=self._path(own.task_id, number))
        if last is None:
            state = "its claim was released or is damaged"
        else:
            state = f"agent {last.agent_id!r} has {'finished' if isinstance(last, Result) else 'claimed'} it"
        raise LockLost(
            f"agent {own.agent_id!r} does not hold task {own.task_id!r}: {state}. Discard this result; call "
            "claim_task() before working on a task, and keep sending heartbeats"
        )

    def _path(self, task_id: str, number: int) -> Path:
        return self._files.claims(task_id) / f"{number}{SUFFIX}"

    def _last(self, task_id: str) -> tuple[int, Claim | Result | None]:
        """The highest number in a task's log or 0, and its record unless the task is free."""
        names = names_in(self._files.claims(task_id), SUFFIX)
        number = max((int(name) for name in names if name.isdecimal()), default=0)
        try:
            return number, self._read(self._path(task_id, number), task_id) if number else None
        except _DAMAGE:
            return number, None

    def _read(self, path: Path, task_id: str) -> Claim | Result | None:
        signed = self._files.read(path, expected=True)
        if signed is None:
            return None
        if signed.texts and signed.texts[0].title.startswith(RESULT):
            return self._results.verified(signed, path, task_id).result
        claim = signed.record(Claim.parse, path)
        return None if claim.released or claim.task_id != task_id else claim

    def _is_alive(self, claim: Claim) -> bool:
        """Whether the process that made a claim is still the active one under its agent id."""
        try:
            stored = self._registry.find(claim.agent_id, expected=True)
        except ArtifactError:
            return False
        if stored is None or stored.registration.instance != claim.instance:
            return False
        return bool(self._registry.describe([stored])[0]["status"] == ACTIVE)
