"""The `AgentStorage` in a directory. signed_files.py describes its files."""

from __future__ import annotations

import math
import os
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from laila.agents.liveness import Heartbeat, VolumeClock, write_in_place
from laila.agents.records import REMOVED, marker_of
from laila.agents.signed_files import BEAT_SUFFIX, AgentFiles, FencedHold
from laila.agents.storage import AgentStorage, RegistrationChange
from laila.agents.task_logs import Record, VolumeTaskLogs, Wait, polling
from laila.errors import ArtifactError
from laila.stores.shared.store_directory import SUFFIX, names_in
from laila.system.files.durable_files import reported, sync_directory
from laila.system.files.revalidation import SMB
from laila.system.runtime.blocks import holding
from laila.system.runtime.clock import Clock
from laila.system.runtime.deadlines import Deadline


class VolumeStorage(AgentStorage):
    is_remote = False
    clock: VolumeClock

    def __init__(self, files: AgentFiles, clock: Clock) -> None:
        self.files = files
        self.location = str(files.root)
        self.argument = files.argument
        self.signatures = files.signatures
        self.clock = VolumeClock(files.clock, clock, one_clock=files.mount.one_kernel, root=files.root)
        self.beats = _HeartbeatFiles(files, self.clock, files.agents, BEAT_SUFFIX)
        self.leases = _HeartbeatFiles(files, self.clock, files.leases, "")
        self.logs = VolumeTaskLogs(files, clock)

    def deadline(self) -> Deadline:
        return Deadline(math.inf, math.inf)  # a system call takes no timeout

    def require(self) -> None:
        self.files.require()

    def advance(self) -> int:
        self.files.make_directory(self.files.agents)
        self.clock.refresh()
        for beat in map(self.beats.read, self.beats.names()) if self.clock.missing else ():
            self.clock.advance_to(0 if beat is None else beat.at)
        return self.clock.advance()

    def agent_ids(self) -> list[str]:
        return names_in(self.files.agents, SUFFIX)

    def registrations(self, agent_ids: Sequence[str], *, expected: bool) -> Iterator[Record | None]:
        for agent_id in agent_ids:
            path = str(self.files.registration(agent_id))
            try:
                data = self.files.read_bytes(path, expected=expected)
            except ArtifactError as error:
                yield Record(b"", path, error)
            else:
                yield None if data is None else Record(data, path)

    @holding
    def changing(self, agent_id: str) -> Iterator[RegistrationChange]:
        with self.files.lock(f"the registration of {agent_id}", self.files.registration(agent_id)) as hold:
            yield _FileChange(self.files, agent_id, hold)

    def adding(self, agent_id: str) -> RegistrationChange | None:
        # On SMB a missing file may be one that is being replaced.
        is_new = self.files.mount.fstype not in SMB and not self.files.exists(
            self.files.registration(agent_id)
        )
        return _FileChange(self.files, agent_id, None) if is_new else None

    def close(self, last_writes: Callable[[], None]) -> None:
        last_writes()
        if hasattr(self.files, "locking"):
            self.files.locking.close()


@dataclass(frozen=True, slots=True)
class _HeartbeatFiles:
    files: AgentFiles
    clock: VolumeClock
    directory: Path
    suffix: str

    def names(self) -> list[str]:
        return names_in(self.directory, self.suffix, checked=False)

    def recent_names(self) -> list[str]:
        return self.names()  # file times may come from any machine's clock

    def read(self, name: str) -> Heartbeat | None:
        path = self._path(name)
        return self.files.read_current(path, partial(Heartbeat.read, path))

    def read_many(self, names: Sequence[str]) -> list[Heartbeat | None]:
        return list(map(self.read, names))

    def next_change(self, name: str) -> Wait:
        return polling(partial(self.read, name), self.clock.local, patient=True)

    def write(self, name: str, beat: Heartbeat) -> None:
        if not self.directory.is_dir():
            self.files.make_directory(self.directory)
        write_in_place(self._path(name), beat.encode())

    def remove(self, name: str) -> None:
        with reported(f"remove {self._path(name)}"):
            self._path(name).unlink(missing_ok=True)

    def written_within(self, name: str, seconds: float) -> bool:
        return self.clock.written_within(self._path(name), seconds)

    def renewal(self, name: str) -> Callable[[], object]:
        return partial(os.utime, str(self._path(name)), follow_symlinks=False)

    def _path(self, name: str) -> Path:
        return self.directory / (name + self.suffix)


class _FileChange:
    """A change of a registration's file. Without the lock, it can only write a first registration."""

    def __init__(self, files: AgentFiles, agent_id: str, hold: FencedHold | None) -> None:
        self.fence = 0 if hold is None else hold.fence
        self._files = files
        self._agent_id = agent_id
        self._hold = hold
        self._path = files.registration(agent_id)

    def write(self, data: bytes, sequence: int, *, is_first: bool) -> bool:
        self._mark(sequence)
        if is_first:
            if added := self._files.add(self._path, data, self._hold):
                self._sync()
            return added
        assert self._hold is not None
        self._hold.replace(self._path, data)
        return True

    def remove(self) -> bool:
        assert self._hold is not None
        self._mark(REMOVED)
        self._hold.remove(self._files.beat(self._agent_id))
        self._hold.remove(self._path)
        self._sync()
        return True

    def quarantine(self, why: ArtifactError) -> None:
        assert self._hold is not None
        self._hold.quarantine(self._path, why)

    def _mark(self, sequence: int) -> None:
        self._files.make_directory(self._files.pending)
        write_in_place(self._files.pending / marker_of(self._agent_id, sequence))

    def _sync(self) -> None:
        with reported(f"make the change of {self._path} durable"):
            sync_directory(self._path.parent)
