"""Results: written once per task and agent, signed, and returned only when the key may sign for the agent.

Each result is a file, which gets its name by a hard link: when two processes publish at once, one succeeds, and the
other gets the existing result. The first result of a task also gets the name that public MAIF programs read, by a
second link to the same file, so that it is written only once. A lock is taken only when the file system has no hard
links, and to move a damaged file to quarantine.
"""

from __future__ import annotations

import contextlib
import json
import os
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from laila.artifacts.stores.agents.records import RESULT, Result
from laila.artifacts.stores.agents.registry import AgentRegistry, status_of
from laila.artifacts.stores.agents.signed_files import AgentFiles, SignedFile
from laila.artifacts.stores.shared.store_directory import SUFFIX, names_in
from laila.errors import (
    AlreadyPublished,
    ArtifactCorrupt,
    ArtifactError,
    BadName,
    Denied,
    StorageError,
    UntrustedSigner,
)
from laila.system.files.durable_files import reported, reported_unless_missing, sync_directory
from laila.system.name_rules import refuse_case_clash

_BROKEN = ("damaged", "unsigned")


@dataclass(frozen=True, slots=True)
class ResultFile:
    """A result file. If it is invalid or untrusted, `error` says why, and `result` contains only the ids."""

    result: Result
    signed: SignedFile | None = None
    registered: bool = False
    """Whether the agent's registration names the key; if False, the agent has no trusted registration."""
    error: ArtifactError | None = None

    @property
    def status(self) -> str:
        return "ok" if self.error is None else status_of(self.error)

    def describe(self) -> dict[str, Any]:
        """Return a dict with a superset of the keys that public MAIF programs use."""
        result, signed, error = self.result, self.signed, self.error
        return {
            "task_id": result.task_id,
            "agent_id": result.agent_id,
            "result": result.result if error is None else None,
            "timestamp": result.timestamp if error is None else None,
            "status": self.status,
            "registered": self.registered,
            "signed_by": signed and signed.signed_by,
            "signer": signed.signer if signed else getattr(error, "signer", "") or None,
            "problem": error and str(error),
        }


@dataclass(eq=False)
class Results:
    """The results in one directory. Thread-safe."""

    _files: AgentFiles
    _registry: AgentRegistry

    def get(self, task_id: str) -> ResultFile | None:
        """The first trusted result of a task; None when there is no result at all.

        Raises UntrustedSigner, ArtifactCorrupt or Unsigned when there are results, but none is valid and trusted;
        StorageError.
        """
        path = self._files.first_result(task_id)
        first = self.read(path, task_id)
        if first is not None and first.error is None:
            return self._prefer_own_file(first, path)
        others = self.by_agent(task_id)
        trusted = [(file.signed.created, file.result.agent_id, file) for file in others if file.signed]
        if trusted:
            return min(trusted, key=lambda file: file[:2])[2]
        for bad in (first, *others):
            if bad is not None and bad.error is not None:
                raise bad.error
        return None

    def _prefer_own_file(self, first: ResultFile, path: Path) -> ResultFile:
        """The agent's own result file, if a public MAIF program has replaced the file `path`; else `first`."""
        try:
            own = self._files.result(first.result.task_id, first.result.agent_id)
        except BadName:  # a public MAIF program published it
            return first
        if _same_file(own, path):
            return first
        result = self.read(own, first.result.task_id, first.result.agent_id)
        return first if result is None or result.error else result

    def of_task(self, task_id: str) -> list[ResultFile]:
        """The results of all agents for a task, starting with the first one published. Raises StorageError."""
        files = self.by_agent(task_id)
        path = self._files.first_result(task_id)
        for file in files:
            if _same_file(path, self._files.result(task_id, file.result.agent_id)):
                return [file, *(other for other in files if other is not file)]
        first = self.read(path, task_id)
        if first is None:
            return files
        return [first, *(file for file in files if file.error or file.result != first.result)]

    def by_agent(self, task_id: str) -> list[ResultFile]:
        """The results in the task's own directory, by agent."""
        names = names_in(self._files.task(task_id), SUFFIX)
        results = [self.read(self._files.result(task_id, name), task_id, name) for name in names]
        return [file for file in results if file is not None]

    def tasks(self) -> list[str]:
        """Every task that has a result, sorted. Raises StorageError."""
        task_ids = set(names_in(self._files.results, SUFFIX))
        for shard in names_in(self._files.by_agent):
            task_ids.update(names_in(self._files.by_agent / shard))
        return sorted(task_ids)

    def read(self, path: Path, task_id: str, agent_id: str = "") -> ResultFile | None:
        """Read one result, or None if it is missing. An empty `agent_id` matches any agent. Raises StorageError."""
        try:
            signed = self._files.read(path)
            return None if signed is None else self.verified(signed, path, task_id, agent_id)
        except ArtifactError as error:
            return ResultFile(Result(task_id, agent_id, {}, ""), error=error)

    def verified(self, signed: SignedFile, path: Path, task_id: str, agent_id: str = "") -> ResultFile:
        """The result in a file, if it is this task's and its key may sign for the agent. Raises ArtifactError."""
        result = signed.record(Result.parse, path)
        if result.task_id != task_id or result.agent_id != (agent_id or result.agent_id):
            refuse_case_clash(path, task_id, result.task_id)
            refuse_case_clash(path, agent_id, result.agent_id)
            raise ArtifactCorrupt(
                f"{path} holds the result of agent {result.agent_id!r} for task {result.task_id!r}; it was copied or "
                "moved there",
                path=str(path),
            )
        keys = self._registry.keys(result.agent_id)
        if keys and signed.signer not in keys:
            raise UntrustedSigner(
                f"{path}: it names agent {result.agent_id!r} as its publisher, but was signed by node "
                f"{signed.node_id}, and that agent is registered under another key; check both",
                path=str(path),
                signer=signed.signer,
            )
        return ResultFile(result, signed, bool(keys))

    # -- publishing, by an agent -------------------------------------------------------------------------

    def require_own_key(self, agent_id: str) -> None:
        """Raise Denied if this program's key may not sign for the agent."""
        if (keys := self._registry.keys(agent_id)) and self._files.own_key not in keys:
            raise Denied(
                f"agent {agent_id!r} is registered under a different key, so no reader would trust "
                "its result; publish under another id, or with that key"
            )

    def publish(self, result: Result, *, committed: Path | None = None) -> ResultFile:
        """Publish durably, unless the same result was published before. Return the published result.

        `committed` is its file in the log of a claimed task, which any agent may publish.

        Raises AlreadyPublished, Denied when the agent is registered under another key, LockTimeout and
        LockUnavailable (only where a lock is needed), StorageError.
        """
        path = self._files.result(result.task_id, result.agent_id)
        if committed is None:
            self.require_own_key(result.agent_id)
        self._files.make_directory(path.parent)
        existing = self._existing(path, result)
        if existing is None:
            if committed is None:
                self._files.add(path, self._files.encode(RESULT, result.task_id, result.text()))
            else:
                self._files.add_name(committed, path)
            existing = self.read(path, result.task_id, result.agent_id)
        if existing is None or existing.error:
            raise StorageError(f"{path} was removed or changed as soon as it was published; find the cause")
        _require_same(existing, result)
        self._link_as_first(path, result.task_id)
        with reported(f"make {path} durable"):
            sync_directory(path.parent)
            sync_directory(self._files.results)
        return existing

    def _existing(self, path: Path, result: Result) -> ResultFile | None:
        """The result that this agent published before. A damaged or untrusted file is moved to quarantine.

        Also raises AlreadyPublished for a different result that a public MAIF program published for this agent.
        """
        first = self.read(self._files.first_result(result.task_id), result.task_id)
        if first is not None and not first.error and first.result.agent_id == result.agent_id:
            _require_same(first, result)
        own = self.read(path, result.task_id, result.agent_id)
        if own is not None and own.error:
            self._quarantine(path, result.task_id, result.agent_id)
            return None
        return own

    def _quarantine(self, path: Path, task_id: str, agent_id: str = "") -> None:
        with self._files.lock("a damaged result", path) as hold:
            result = self.read(path, task_id, agent_id)
            if result is not None and result.error:
                hold.quarantine(path, result.error)

    def _link_as_first(self, path: Path, task_id: str) -> None:
        """Link the result to `results/<task>.maif`, if that file is missing, damaged or unsigned."""
        first = self._files.first_result(task_id)
        for _ in range(2):
            if self._files.add_name(path, first):
                return
            result = self.read(first, task_id)
            if result is None or result.status not in _BROKEN:
                return
            self._quarantine(first, task_id)


def _same_file(path: Path, other: Path) -> bool:
    """Whether both are names of one file. Raises StorageError."""
    with contextlib.suppress(FileNotFoundError), reported_unless_missing(f"read {path}"):
        return os.path.samestat(os.lstat(path), os.lstat(other))
    return False


def _require_same(existing: ResultFile, result: Result) -> None:
    if json.dumps(existing.result.result, sort_keys=True) != json.dumps(result.result, sort_keys=True):
        raise AlreadyPublished(
            f"agent {result.agent_id!r} published a different result for task {result.task_id!r} at "
            f"{existing.result.timestamp}; results are written once: use another task id"
        )
