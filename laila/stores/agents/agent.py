"""Agents that find each other and their results in a shared directory.

    >>> import tempfile
    >>> from laila.stores.agents import DistributedAgent
    >>> shared = tempfile.mkdtemp()
    >>> with DistributedAgent("worker-1", shared, capabilities=["resize"]) as agent:
    ...     known = agent.register()
    ...     published = agent.publish_result("task-001", {"output": "done"})
    ...     [one["agent_id"] for one in agent.get_active_agents(capability="resize")]
    ['worker-1']

The files are described in signed_files.py, and the clock that tells which agents are alive in liveness.py.
"""

from __future__ import annotations

import contextlib
import os
import socket
import threading
import time
import uuid
import warnings
import weakref
from collections.abc import Iterable, Iterator, Mapping
from operator import itemgetter
from typing import TYPE_CHECKING, Any, Self

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from laila.artifacts import Signer, TrustSet, default_identity
from laila.artifacts.signing import agent_id_of
from laila.artifacts.trust import additional_secrets, known_secret
from laila.common.clock import SYSTEM, Clock
from laila.common.closable import Closable
from laila.common.name_rules import check_name
from laila.common.system.durable_files import reported
from laila.common.system.forks import unlocked_in_child
from laila.errors import ArtifactNotFound, BadValue, Closed, DeadlineExceeded, Denied
from laila.peering.transport.identity import Identity
from laila.stores.agents.liveness import Heartbeat, HeartbeatThread, VolumeClock, write_in_place
from laila.stores.agents.records import (
    ACTIVE,
    MAX_METADATA,
    MAX_RESULT,
    Registration,
    Result,
    as_json,
    check_capabilities,
    iso,
)
from laila.stores.agents.registry import AgentRegistry
from laila.stores.agents.results import Results
from laila.stores.agents.signed_files import AgentFiles
from laila.stores.agents.summary import Summary
from laila.stores.shared.store_directory import check_volume
from laila.stores.shared.store_locks import StoreLocks

if TYPE_CHECKING:
    from laila.locks import LockService

DEFAULT_EXPIRY = 30.0
_MIN_EXPIRY, _MAX_EXPIRY = 0.1, 30 * 86_400.0
HEARTBEATS_PER_EXPIRY = 3
"""Heartbeats per expiry: two may be late or lost."""
_FIRST_POLL, _POLL_FACTOR, _MAX_POLL = 0.002, 1.6, 0.25


class AgentDirectory:
    """Reads a shared directory of agents, without a lock, a key or write access. Safe under threads.

    Files that a key in `trust` signed are trusted.

        >>> import tempfile
        >>> from laila.artifacts import TrustSet
        >>> AgentDirectory(tempfile.mkdtemp(), TrustSet()).agents()
        []

    Raises: ArtifactNotFound when there is no such directory (with `create` it is made), StorageError.
    """

    timeout = 30.0
    """Seconds to wait for a result by default."""

    def __init__(
        self,
        shared_path: str | os.PathLike[str],
        trust: TrustSet,
        *,
        clock: Clock = SYSTEM,
        create: bool = False,
    ) -> None:
        self.trust = trust
        self._files = files = AgentFiles(shared_path, trust, create=create)
        self._clock = VolumeClock(files.clock, clock, one_clock=files.mount.one_kernel, root=files.root)
        self._registry = AgentRegistry(files, self._clock)
        self._summary = Summary(files, self._registry, self._clock)
        self._results = Results(files, self._registry)

    def _require_open(self) -> None:
        """Raise StorageError when the directory that was opened is out of reach. Each operation begins with this."""
        self._files.require()

    def get_active_agents(self, capability: str | None = None) -> list[dict[str, Any]]:
        """Trusted agents with a heartbeat within their expiry; only those with `capability`, if it is given.

        Maps with the keys of public MAIF programs (`agent_id`, `registered_at`, `status`) and `capabilities`,
        `metadata`, `last_seen`, `age` (seconds, by the volume's clock), `expiry`, `node`, `host`, `pid`, `signed_by`,
        `signer`. Agents that a public MAIF program registered send no heartbeats; their `last_seen` is None.
        Raises StorageError.
        """
        found = [agent for agent in self.agents() if agent["status"] == ACTIVE]
        return [agent for agent in found if capability is None or capability in agent["capabilities"]]

    def agents(self) -> list[dict[str, Any]]:
        """Every agent: `status` is active, expired, gone, or untrusted, unsigned, damaged, rolled back with a
        `problem`.
        """
        self._require_open()
        known = self._registry.all()
        known += self._summary.foreign_agents({agent["agent_id"] for agent in known})
        return sorted(known, key=itemgetter("agent_id"))

    def get_result(self, task_id: str) -> dict[str, Any] | None:
        """The first trusted result of a task; None when there is no result.

        A map with the keys of public MAIF programs (`task_id`, `agent_id`, `result`, `timestamp`) and `signed_by` (the
        node, and why it is trusted), `signer` (its key, hex), `registered` (whether the agent is, with this key).
        Raises: UntrustedSigner when there are results, but none is signed by a trusted key that may sign for its agent;
        ArtifactCorrupt, Unsigned; StorageError; BadName.
        """
        self._require_open()
        found = self._results.get(check_name("task", task_id))
        return None if found is None else found.describe()

    def get_results(self, task_id: str) -> list[dict[str, Any]]:
        """The results of all agents for a task, the first one first.

        Damaged and untrusted results are listed with `result` None, a `status` other than "ok", and a `problem`.
        """
        self._require_open()
        return [result.describe() for result in self._results.of_task(check_name("task", task_id))]

    def results(self) -> list[dict[str, Any]]:
        """Every result of every agent, without its content: `task_id`, `agent_id`, `timestamp`, `status`,
        `signed_by`, …
        """
        self._require_open()
        tasks = self._results.tasks()
        described = [result.describe() for task_id in tasks for result in self._results.of_task(task_id)]
        return [{name: value for name, value in result.items() if name != "result"} for result in described]

    def wait_result(self, task_id: str, timeout: float | None = None) -> dict[str, Any]:
        """Wait for a result and return it as `get_result` does. The pauses between reads are at most 0.25 s.

        Raises: DeadlineExceeded after `timeout` seconds (the agent's by default), and what `get_result` raises.
        """
        delays = self._poll_delays(task_id, timeout)
        while (found := self._poll_result(task_id)) is None:
            time.sleep(next(delays))
        return found

    async def wait_result_async(self, task_id: str, timeout: float | None = None) -> dict[str, Any]:
        """`wait_result` for coroutines. It reads in a thread, so a slow volume does not block the event loop."""
        import asyncio  # importing it costs more than this module, and only this method needs it

        delays = self._poll_delays(task_id, timeout)
        while (found := await asyncio.to_thread(self._poll_result, task_id)) is None:
            await asyncio.sleep(next(delays))
        return found

    def _poll_delays(self, task_id: str, timeout: float | None) -> Iterator[float]:
        """Seconds to sleep before each further look. Raises DeadlineExceeded at the end, BadValue for a wrong one."""
        timeout = self.timeout if timeout is None else timeout
        if not isinstance(timeout, int | float) or not timeout >= 0:
            raise BadValue(f"a timeout is a number of seconds from 0, not {timeout!r}")
        end, pause = time.monotonic() + timeout, _FIRST_POLL
        while (remaining := end - time.monotonic()) > 0:
            yield min(pause, remaining)
            pause = min(pause * _POLL_FACTOR, _MAX_POLL)
        raise DeadlineExceeded(
            f"waited {timeout:g} s for a result of task {task_id!r}; wait longer, or check that an agent works on it"
        )

    def _poll_result(self, task_id: str) -> dict[str, Any] | None:
        # Opening a directory makes a network file system ask its server about it again. Looking up a name in it may be
        # answered from the client's cache.
        with contextlib.suppress(OSError):  # reading the directory next reports the error
            os.close(os.open(self._files.results, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC))
        return self.get_result(task_id)


class DistributedAgent(AgentDirectory, Closable):
    """One agent in the shared directory `shared_path`. Safe under threads.

    `identity` signs this agent's files (default: this node's or user's). `secret` is the cluster's: agents with the
    same secret trust each other's signatures. `trust` replaces that with other trusted keys. `locks`: a lock service or
    the address of one (`laila.locks.connect`); None is flock on the volume. `expiry`: seconds without a heartbeat after
    which the agent counts as dead. `timeout`: seconds to wait for a lock, and for results by default. `node`: this
    node's name.

    Call `register` once, then `heartbeat` more often than `expiry`, or `start_heartbeat`. An agent without heartbeats
    expires. Its next heartbeat makes it active again, unless another key has registered its id meanwhile.

    Raises: BadName, BadValue, UnsafeVolume when locks on the volume are known not to exclude and no service is given,
    StorageError. Warns (UnprobedVolume) when the volume was not checked.
    """

    def __init__(
        self,
        agent_id: str,
        shared_path: str | os.PathLike[str],
        *,
        identity: Identity | Ed25519PrivateKey | Signer | None = None,
        trust: TrustSet | None = None,
        secret: str | None = None,
        locks: LockService | str | None = None,
        capabilities: Iterable[str] = (),
        expiry: float = DEFAULT_EXPIRY,
        timeout: float = 30.0,
        node: str = "",
        clock: Clock = SYSTEM,
    ) -> None:
        from laila.locks.callers import node_name

        self.agent_id = check_name("agent", agent_id)
        self.expiry = _check_seconds("expiry", expiry, _MIN_EXPIRY, _MAX_EXPIRY)
        self.timeout = _check_seconds("timeout", timeout, 0.0, _MAX_EXPIRY)
        self.capabilities = check_capabilities(capabilities)
        self._closed = False
        secret = secret or known_secret()
        if not isinstance(identity, Signer):
            identity = Signer.of(identity or default_identity(), secret, agent_id=agent_id_of(agent_id))
        trust = (trust or TrustSet(secret=secret, also_accept=additional_secrets())).with_keys(identity)
        super().__init__(shared_path, trust, clock=clock, create=True)
        self.shared_path, self.node = str(self._files.root), node_name(node)
        example = 'DistributedAgent(id, path, locks="redis://HOST")'
        check_volume(self._files.root, has_lock_service=locks is not None, example=example)
        locking = StoreLocks(self._files, locks, timeout=self.timeout, node=node)
        self._files.enable_writing(identity, locking, self._clock.now)
        self._registry.own_heartbeat = weakref.WeakMethod(self._beat_if_registered)
        self._registration_lock, self._mutex = (
            unlocked_in_child(threading.Lock()),
            unlocked_in_child(threading.RLock()),
        )
        self._beat = Heartbeat(uuid.uuid4().hex, 0, 0)
        self._registered = False
        self._heartbeat_thread: HeartbeatThread | None = None

    # -- registration and heartbeats ---------------------------------------------------------------------

    def register(
        self, capabilities: Iterable[str] | None = None, metadata: Mapping[str, Any] | None = None
    ) -> dict[str, Any]:
        """Register, or register again, durably. Return this agent as `get_active_agents` lists it.

        `capabilities` None are those of the constructor; `metadata` must be JSON values, at most 64 KiB.
        Raises: Denied when another key has registered this id and that agent is alive; LockTimeout, LockLost or
        LockUnavailable (the registration may be written; registering again is safe), StorageError, BadValue,
        LimitExceeded.
        """
        self._require_open()
        registration = Registration(
            agent_id=self.agent_id,
            registered_at=iso(self._clock.wall()),
            capabilities=self.capabilities if capabilities is None else check_capabilities(capabilities),
            metadata=as_json("an agent's metadata", metadata or {}, "max_metadata", MAX_METADATA),
            expiry=self.expiry,
            at=self._advance(),
            instance=self._beat.instance,
            node=self.node,
            host=socket.gethostname(),
            pid=os.getpid(),
        )
        with self._registration_lock:
            marker = self._registry.register(registration)
            with self._mutex:
                self._registered = True
                self._write_beat(self._advance())
        self._summary.merge(marker)
        stored = self._registry.find(self.agent_id, expected=True)
        if stored is None:
            raise ArtifactNotFound(
                f"the registration of {self.agent_id!r} was removed as soon as it was made"
            )
        return self._registry.describe([stored])[0]

    def heartbeat(self) -> None:
        """Keep this agent alive for another `expiry` seconds.

        Raises: ArtifactNotFound when it is not registered (any more), Denied when another key has taken the id
        over, StorageError.
        """
        self._require_open()
        with self._mutex:
            if not self._registered:
                raise ArtifactNotFound(
                    f"agent {self.agent_id!r} has not registered here; call register() first"
                )
            self._require_ownership()
            self._write_beat(self._advance())
        self._summary.merge_overdue()

    def start_heartbeat(self, interval: float | None = None) -> Self:
        """Send heartbeats from a background thread, registering the agent first if necessary.

        `stop_heartbeat` and `close` stop the thread. If a heartbeat fails, `heartbeat_error` holds the exception.

        Args:
            interval: Seconds between heartbeats. Defaults to a third of `expiry`.

        Returns:
            The agent itself.
        """
        period = (
            self.expiry / HEARTBEATS_PER_EXPIRY
            if interval is None
            else _check_seconds("interval", interval, 0.01, self.expiry)
        )
        self._require_open()
        if not self._registered:
            self.register()
        with self._mutex:
            if self._heartbeat_thread is None or not self._heartbeat_thread.running:
                self._heartbeat_thread = HeartbeatThread(self.heartbeat, period, self.agent_id)
        return self

    def stop_heartbeat(self) -> None:
        """Stop the heartbeats in the background. Idempotent."""
        with self._mutex:
            thread, self._heartbeat_thread = self._heartbeat_thread, None
        if thread is not None:
            thread.stop(self.timeout)

    @property
    def heartbeat_error(self) -> Exception | None:
        """The error of the last heartbeat in the background; None when it succeeded."""
        thread = self._heartbeat_thread
        return None if thread is None else thread.last_error

    def deregister(self) -> None:
        """Remove the registration: any key may then register the id. Results stay. Idempotent.

        Raises: ArtifactNotFound when this id is not registered, Denied when another key has registered it,
        StorageError, and the errors of locks.
        """
        self._require_open()
        self.stop_heartbeat()
        with self._registration_lock:
            marker = self._registry.deregister(self.agent_id, self._advance())
            with self._mutex:
                self._registered = False
                with reported("remove the beat"):
                    self._files.beat(self.agent_id).unlink(missing_ok=True)
        if marker is not None:
            self._summary.merge(marker)

    def publish_result(self, task_id: str, result: Mapping[str, Any]) -> dict[str, Any]:
        """Publish this agent's only result for a task, durably. Return it as `get_result` does.

        `result` must be JSON values, at most 16 MiB. Publishing the same result again is no error.
        Raises: AlreadyPublished when it published another one, Denied when another key has registered this id,
        BadName, UnsupportedType, BadValue, LimitExceeded, StorageError.
        """
        self._require_open()
        check_name("task", task_id)
        value = as_json("a result", result, "max_result", MAX_RESULT)
        self._clock.refresh()
        found = self._results.publish(Result(task_id, self.agent_id, value, iso(self._clock.wall())))
        return found.describe()

    # -- the rest ----------------------------------------------------------------------------------------

    def close(self) -> None:
        """Stop the heartbeats and close the locks. The registration stays until it expires. Idempotent."""
        self.stop_heartbeat()
        self._closed = True
        self._files.locking.close()

    def __repr__(self) -> str:
        thread = self._heartbeat_thread
        state = "closed" if self._closed else "registered" if self._registered else "not registered"
        beating = ", beating" if thread is not None and thread.running else ""
        return f"<DistributedAgent {self.agent_id!r} in {self.shared_path}, {state}{beating}>"

    def __del__(self) -> None:
        thread = getattr(self, "_heartbeat_thread", None)
        if thread is not None and thread.running:
            warnings.warn(f"{self!r} was not closed", ResourceWarning, source=self, stacklevel=2)
            thread.stop(0)
        files = getattr(self, "_files", None)
        if (locking := getattr(files, "locking", None)) is not None:
            locking.close()

    def _require_open(self) -> None:
        if self._closed:
            raise Closed(f"agent {self.agent_id!r} was closed; make another DistributedAgent")
        super()._require_open()

    def _require_ownership(self) -> None:
        found = self._registry.find(self.agent_id, expected=True)
        if found is None or found.registration.status != ACTIVE:
            self._registered = False
            raise ArtifactNotFound(
                f"agent {self.agent_id!r} is not registered any more; call register() again"
            )
        if found.signed.signer != self._files.own_key:
            self._registered = False
            raise Denied(
                f"agent {self.agent_id!r} did not beat for {self.expiry:g} s, and node {found.signed.node_id} took "
                "the id over; register under another id"
            )

    def _advance(self) -> int:
        self._files.make_directory(self._files.agents)
        self._clock.refresh()
        if self._clock.missing:
            self._registry.catch_up()
        return self._clock.advance()

    def _write_beat(self, at: int) -> None:
        self._beat = Heartbeat(self._beat.instance, self._beat.count + 1, at)
        write_in_place(self._files.beat(self.agent_id), self._beat.encode())

    def _beat_if_registered(self) -> None:
        with self._mutex:
            if self._registered:
                self._write_beat(self._advance())


def _check_seconds(name: str, value: float, minimum: float, maximum: float) -> float:
    if isinstance(value, bool) or not isinstance(value, int | float) or not minimum <= value <= maximum:
        raise BadValue(f"{name} is a number of seconds from {minimum:g} to {maximum:g}, not {value!r}")
    return float(value)
