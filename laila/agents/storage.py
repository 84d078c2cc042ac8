"""What the rules for registrations, leases and tasks need of their storage: on_volume.py, or on_pool.py.

The caller has checked all names. All methods raise the errors of the storage.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager
from typing import Protocol

from laila.agents.liveness import AgentClock, Heartbeat
from laila.agents.signatures import Signatures
from laila.agents.task_logs import Record, TaskLogs, Wait
from laila.errors import ArtifactError
from laila.servers.store_argument import StoreArgument
from laila.system.call_log import CallLog
from laila.system.runtime.deadlines import Deadline


class Heartbeats(Protocol):
    """The last heartbeat under each name."""

    def names(self) -> list[str]: ...
    def read(self, name: str) -> Heartbeat | None: ...
    def read_many(self, names: Sequence[str]) -> list[Heartbeat | None]: ...
    def write(self, name: str, beat: Heartbeat) -> None: ...
    def remove(self, name: str) -> None: ...
    def recent_names(self) -> list[str]:
        """Return the names, perhaps without some whose heartbeats are older than their `expiry`."""

    def written_within(self, name: str, seconds: float) -> bool:
        """Whether a heartbeat is known to be younger than this, whatever time it contains."""

    def next_change(self, name: str) -> Wait:
        """Return a function that waits patiently until another heartbeat is written under a name."""

    def renewal(self, name: str) -> Callable[[], object] | None:
        """Return a picklable function with which another process makes `written_within` true, if one can."""


class RegistrationChange(Protocol):
    """One durable change of an agent's registration. It returns False if another process has come first."""

    @property
    def fence(self) -> int: ...
    def write(self, data: bytes, sequence: int, *, is_first: bool) -> bool: ...
    def remove(self) -> bool: ...
    def quarantine(self, why: ArtifactError) -> None: ...


class AgentStorage(Protocol):
    argument: StoreArgument | None
    location: str
    application: str = ""
    """The application whose part of a pool this is."""
    signatures: Signatures
    clock: AgentClock
    beats: Heartbeats
    leases: Heartbeats
    logs: TaskLogs
    has_simulated_clock: bool = False
    """Whether a test advances the storage's time, which is then no sign of an outage."""
    call_log: CallLog | None = None
    is_remote: bool
    """Whether each access is a request, so that a lease is checked only with each heartbeat."""

    def deadline(self) -> Deadline:
        """Return the deadline of a call that begins now, which all of its requests share."""

    def require(self) -> None:
        """Raise StorageError if the storage has become unreachable in a way that reads would not show."""

    def advance(self) -> int:
        """Return the time for a heartbeat, in milliseconds."""

    def agent_ids(self) -> list[str]: ...
    def registrations(self, agent_ids: Sequence[str], *, expected: bool) -> Iterator[Record | None]:
        """Yield the registration of each agent, in few requests. `expected` ones are missing only after a retry."""

    def changing(self, agent_id: str) -> AbstractContextManager[RegistrationChange]:
        """Begin a change of the registration that is read after this call."""

    def adding(self, agent_id: str) -> RegistrationChange | None:
        """Return a cheaper way to write a first registration, if there is one."""

    def close(self, last_writes: Callable[[], None]) -> None:
        """Call `last_writes`, and release all resources. A signal handler may call this."""
