"""Agents that find each other, and each other's results, in a shared directory.

signed_files.py describes the files, and liveness.py the clock that determines which agents are alive.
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
from laila.artifacts.stores.agents.claims import Claims
from laila.artifacts.stores.agents.liveness import Heartbeat, HeartbeatThread, VolumeClock, write_in_place
from laila.artifacts.stores.agents.records import (
    ACTIVE,
    MAX_METADATA,
    MAX_RESULT,
    Claim,
    Registration,
    Result,
    as_json,
    check_capabilities,
    iso,
)
from laila.artifacts.stores.agents.registry import AgentRegistry
from laila.artifacts.stores.agents.results import Results
from laila.artifacts.stores.agents.signed_files import AgentFiles
from laila.artifacts.stores.agents.summary import AgentSummary
from laila.artifacts.stores.shared.store_locks import StoreLocks
from laila.errors import ArtifactNotFound, BadValue, Closed, DeadlineExceeded, Denied
from laila.peering.transport.identity import Identity
from laila.system.clock import SYSTEM, Clock
from laila.system.closable import Closable
from laila.system.files.durable_files import reported
from laila.system.files.volume_verdict import VolumeGuard
from laila.system.forks import unlocked_in_child
from laila.system.keyring import Secret, cluster_keyring
from laila.system.name_rules import check_name

if TYPE_CHECKING:
    from laila.locks import LockService

DEFAULT_EXPIRY = 30.0
_MIN_EXPIRY, _MAX_EXPIRY = 0.1, 30 * 86_400.0
HEARTBEATS_PER_EXPIRY = 3
"""Heartbeats per expiry: two may be late or lost."""
_FIRST_POLL, _POLL_FACTOR, _MAX_POLL = 0.002, 1.6, 0.25


class AgentDirectory:
    """A read-only view of a directory of agents. It needs no lock, key or write access, and is thread-safe.

    Example:
        >>> import tempfile
        >>> from laila.artifacts import TrustSet
        >>> AgentDirectory(tempfile.mkdtemp(), TrustSet()).agents()
        []

    Args:
        shared_path: The directory that the agents share.
        trust: The keys whose registrations and results are trusted.
        clock: This process's clock. Tests can replace it.
        create: Whether to create the directory if it is missing.

    Raises:
        ArtifactNotFound: The directory does not exist, and `create` is false.
        StorageError: The directory cannot be used.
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
        self._summary = AgentSummary(files, self._registry, self._clock)
        self._results = Results(files, self._registry)

    def _require_open(self) -> None:
        """Raise StorageError if the directory has become unreachable. Every operation calls this first."""
        self._files.require()

    def get_active_agents(self, capability: str | None = None) -> list[dict[str, Any]]:
        """Return the trusted agents whose last heartbeat is within their expiry.

        Args:
            capability: If given, return only the agents that have this capability.

        Returns:
            A dict for each agent, with the keys that public MAIF programs use (`agent_id`, `registered_at`, `status`)
            and with `capabilities`, `metadata`, `last_seen`, `age` (in seconds, by the volume's clock), `expiry`,
            `node`, `host`, `pid`, `signed_by` and `signer`. Agents registered by a public MAIF program send no
            heartbeats, so their `last_seen` is None.

        Raises:
            StorageError: The directory cannot be read.
        """
        active = [agent for agent in self.agents() if agent["status"] == ACTIVE]
        return [agent for agent in active if capability is None or capability in agent["capabilities"]]

    def agents(self) -> list[dict[str, Any]]:
        """Like `get_active_agents`, but return every agent, whatever its status.

        `status` is "active", "expired" or "gone". For a registration that cannot be used it is "untrusted", "unsigned",
        "damaged" or "rolled back", and `problem` explains why.
        """
        self._require_open()
        known = self._registry.all()
        known += self._summary.foreign_agents({agent["agent_id"] for agent in known})
        return sorted(known, key=itemgetter("agent_id"))

    def get_result(self, task_id: str) -> dict[str, Any] | None:
        """Return the first trusted result of a task, or None if there is no result yet.

        Returns:
            A dict with the keys that public MAIF programs use (`task_id`, `agent_id`, `result`, `timestamp`) and with
            `signed_by` (the node, and why it is trusted), `signer` (its key, in hex) and `registered` (whether the
            agent is registered with that key).

        Raises:
            UntrustedSigner: There are results, but none is signed by a trusted key that may sign for its agent.
            ArtifactCorrupt: There is no usable result, and the first one is damaged.
            Unsigned: There is no usable result, and the first one is not signed.
            StorageError: The directory cannot be read.
            BadName: `task_id` is not a valid name.
        """
        self._require_open()
        result = self._results.get(check_name("task", task_id))
        return None if result is None else result.describe()

    def get_results(self, task_id: str) -> list[dict[str, Any]]:
        """Return every agent's result for a task, starting with the first one published.

        Damaged and untrusted results are listed with `result` None, a `status` other than "ok", and a `problem`.
        """
        self._require_open()
        return [result.describe() for result in self._results.of_task(check_name("task", task_id))]

    def results(self) -> list[dict[str, Any]]:
        """Return every result of every task, as `get_results` does but without the `result` key."""
        self._require_open()
        tasks = self._results.tasks()
        described = [result.describe() for task_id in tasks for result in self._results.of_task(task_id)]
        return [{name: value for name, value in result.items() if name != "result"} for result in described]

    def wait_result(self, task_id: str, timeout: float | None = None) -> dict[str, Any]:
        """Wait until a task has a result, and return it as `get_result` does. Polls at least every 0.25 seconds.

        Args:
            task_id: The task to wait for.
            timeout: Seconds to wait. Defaults to `self.timeout`.

        Raises:
            DeadlineExceeded: No result appeared in time. The errors of `get_result` are raised too.
        """
        delays = self._poll_delays(task_id, timeout)
        while (result := self._poll_result(task_id)) is None:
            time.sleep(next(delays))
        return result

    async def wait_result_async(self, task_id: str, timeout: float | None = None) -> dict[str, Any]:
        """`wait_result` for coroutines. It reads in a thread, so a slow volume does not block the event loop."""
        import asyncio  # importing it costs more than this module, and only this method needs it

        delays = self._poll_delays(task_id, timeout)
        while (result := await asyncio.to_thread(self._poll_result, task_id)) is None:
            await asyncio.sleep(next(delays))
        return result

    def _poll_delays(self, task_id: str, timeout: float | None) -> Iterator[float]:
        """Yield the seconds to sleep between polls. Raises DeadlineExceeded at the end, BadValue for a bad timeout."""
        timeout = self.timeout if timeout is None else timeout
        if not isinstance(timeout, int | float) or not timeout >= 0:
            raise BadValue(f"a timeout must be a non-negative number of seconds, not {timeout!r}")
        end, pause = time.monotonic() + timeout, _FIRST_POLL
        while (remaining := end - time.monotonic()) > 0:
            yield min(pause, remaining)
            pause = min(pause * _POLL_FACTOR, _MAX_POLL)
        raise DeadlineExceeded(
            f"waited {timeout:g} s for a result of task {task_id!r}; wait longer, or check that an agent is working "
            "on it"
        )

    def _poll_result(self, task_id: str) -> dict[str, Any] | None:
        # Opening a directory makes a network file system revalidate it with the server. Looking up a name in it may be
        # answered from the client's cache.
        with contextlib.suppress(OSError):  # reading the directory next reports the error
            os.close(os.open(self._files.results, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC))
        return self.get_result(task_id)


class DistributedAgent(AgentDirectory, Closable):
    """An agent that registers itself, finds others, claims tasks and exchanges results through a shared directory.

    Call `register` once. Then call `heartbeat` more often than every `expiry` seconds, or let `start_heartbeat` do it.
    An agent that sends no heartbeats expires. Its next heartbeat makes it active again, unless another key has
    registered its id in the meantime. Thread-safe. An unchecked network volume causes an UnprobedVolume warning.

    Example:
        >>> import tempfile
        >>> from laila.artifacts.stores.agents import DistributedAgent
        >>> with DistributedAgent("worker-1", tempfile.mkdtemp(), capabilities=["resize"]) as agent:
        ...     registration = agent.register()
        ...     published = agent.publish_result("task-001", {"output": "done"})
        ...     [other["agent_id"] for other in agent.get_active_agents(capability="resize")]
        ['worker-1']

    Args:
        agent_id: This agent's name.
        shared_path: The directory that the agents share. It is created if it is missing.
        identity: The key that signs this agent's files. Defaults to the identity of this node or user.
        trust: The keys to trust besides this agent's own. Defaults to every node that has the cluster's secret.
        secret: The cluster's secret. Defaults to the content of the file named by LAILA_SECRET_FILE.
        locks: A lock service, or a URL for `laila.locks.connect`. Defaults to flock on the volume.
        capabilities: Names of things that this agent can do, at most 256. Other agents can search by them.
        expiry: Seconds without a heartbeat after which the agent counts as dead.
        timeout: Seconds to wait for a lock, and the default for `wait_result`.
        node: This node's name. Defaults to LAILA_NAME, or else the host name.
        clock: This process's clock. Tests can replace it.

    Raises:
        UnsafeVolume: Nodes are known to read stale files on the volume, or its locks are known not to work and `locks`
            was not given.
        StorageError: The directory cannot be used.
        BadName: `agent_id` or a capability is not a valid name.
        BadValue: Another argument is out of range.
    """

    def __init__(
        self,
        agent_id: str,
        shared_path: str | os.PathLike[str],
        *,
        identity: Identity | Ed25519PrivateKey | Signer | None = None,
        trust: TrustSet | None = None,
        secret: Secret | None = None,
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
        secret = cluster_keyring(secret)
        if not isinstance(identity, Signer):
            identity = Signer.of(identity or default_identity(), secret, agent_id=agent_id_of(agent_id))
        trust = (trust or TrustSet(secret=secret)).with_keys(identity)
        super().__init__(shared_path, trust, clock=clock, create=True)
        self.shared_path, self.node = str(self._files.root), node_name(node)
        example = 'DistributedAgent(id, path, locks="redis://HOST")'
        volume = VolumeGuard(self._files.root, file_locks=locks is None, example=example)
        volume.admit()
        locking = StoreLocks(self._files, volume, locks, timeout=self.timeout, node=node)
        self._files.enable_writing(identity, locking, self._clock.now)
        self._claims = Claims(self._files, self._registry, self._results)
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
        """Durably register this agent, or update its registration.

        Args:
            capabilities: Replaces the capabilities given to the constructor, for this registration.
            metadata: A JSON-serializable mapping of at most 64 KiB, which other agents can read.

        Returns:
            This agent, as `get_active_agents` lists it.

        Raises:
            Denied: Another key has registered this id, and that agent is alive.
            LockError: The lock timed out, was lost or is unavailable. The registration may have been written, and it is
                safe to register again.
            StorageError: The registration could not be written.
            BadValue: The arguments cannot be stored.
            LimitExceeded: There are too many capabilities, or the metadata is too large.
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

        Raises:
            ArtifactNotFound: The agent is not registered, or no longer.
            Denied: Another key has taken over the id.
            StorageError: The heartbeat could not be written.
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
        """Stop the background heartbeats, if they are running."""
        with self._mutex:
            thread, self._heartbeat_thread = self._heartbeat_thread, None
        if thread is not None:
            thread.stop(self.timeout)

    @property
    def heartbeat_error(self) -> Exception | None:
        """The error of the last background heartbeat, or None if it succeeded."""
        thread = self._heartbeat_thread
        return None if thread is None else thread.last_error

    def deregister(self) -> None:
        """Remove the registration, so that any key may register the id. Results are kept. Idempotent.

        Raises:
            ArtifactNotFound: The id has never been registered.
            Denied: Another key has registered it.
            LockError: The lock timed out, was lost or is unavailable.
            StorageError: The change could not be written.
        """
        self._require_open()
        self.stop_heartbeat()
        with self._registration_lock:
            marker = self._registry.deregister(self.agent_id, self._advance())
            with self._mutex:
                self._registered = False
                with reported("remove the heartbeat file"):
                    self._files.beat(self.agent_id).unlink(missing_ok=True)
        if marker is not None:
            self._summary.merge(marker)

    # -- tasks -------------------------------------------------------------------------------------------

    def claim_task(self, task_id: str) -> bool:
        """Try to become the one agent that runs a task. From then on, only its holder can publish its result.

        The claim lasts until the agent publishes the result, calls `release_task`, deregisters or is restarted. If it
        sends no heartbeat for `expiry` seconds, another agent's `claim_task` takes the task over.

        Example:
            >>> import tempfile
            >>> from laila.artifacts.stores.agents import DistributedAgent
            >>> with DistributedAgent("worker-1", tempfile.mkdtemp()).start_heartbeat() as agent:
            ...     agent.claim_task("task-001"), agent.claim_task("task-001")
            (True, False)

        Args:
            task_id: The task's name.

        Returns:
            Whether this call claimed the task. False if it has a result, or a live holder, which may be this agent.

        Raises:
            ArtifactNotFound: The agent is not registered.
            Denied: Another process or key has registered this id since.
            UntrustedSigner: The task's claim or result is signed by a key that this agent does not trust.
            BadName: `task_id` is not a valid name.
            StorageError: The directory cannot be used. The claim may have been written, so call `release_task`.
        """
        self._require_open()
        if (number := self._claims.next_free(task_id)) is None:
            return False
        self.heartbeat()  # after a pause, the new claim would otherwise look abandoned at once
        if self._require_ownership().instance != self._beat.instance:
            raise Denied(
                f"agent {self.agent_id!r} has been registered again elsewhere; give each worker its own id"
            )
        return self._claims.append(number, self._own_claim(task_id))

    def release_task(self, task_id: str) -> None:
        """Give up a task without a result, so that any agent can claim it. Does nothing unless this agent holds it.

        Raises UntrustedSigner, BadName and StorageError, like `claim_task`.
        """
        self._require_open()
        self._claims.release(self._own_claim(task_id))

    def _own_claim(self, task_id: str) -> Claim:
        return Claim(task_id, self.agent_id, self._beat.instance)

    def publish_result(self, task_id: str, result: Mapping[str, Any]) -> dict[str, Any]:
        """Durably publish this agent's result for a task. It cannot be changed, but may be published again.

        Args:
            task_id: The task's name.
            result: A JSON-serializable mapping of at most 16 MiB.

        Returns:
            The published result, as `get_result` returns it.

        Raises:
            AlreadyPublished: This agent has published a different result for the task.
            LockLost: The task has been claimed, and this agent does not hold it, or no longer. Nothing was published.
            Denied: Another key has registered this id.
            UnsupportedType: `result` is not a JSON-serializable mapping.
            BadValue: `result` contains a value that JSON cannot represent, such as NaN.
            LimitExceeded: `result` is too large.
            BadName: `task_id` is not a valid name.
            StorageError: The result could not be written.
        """
        self._require_open()
        check_name("task", task_id)
        value = as_json("a result", result, "max_result", MAX_RESULT)
        self._clock.refresh()
        record = Result(task_id, self.agent_id, value, iso(self._clock.wall()))
        return self._claims.publish(self._own_claim(task_id), record).describe()

    # -- closing -----------------------------------------------------------------------------------------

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
            raise Closed(f"agent {self.agent_id!r} was closed; create a new DistributedAgent")
        super()._require_open()

    def _require_ownership(self) -> Registration:
        stored = self._registry.find(self.agent_id, expected=True)
        if stored is None or stored.registration.status != ACTIVE:
            self._registered = False
            raise ArtifactNotFound(f"agent {self.agent_id!r} is no longer registered; call register() again")
        if stored.signed.signer != self._files.own_key:
            self._registered = False
            raise Denied(
                f"agent {self.agent_id!r} sent no heartbeat for {self.expiry:g} s, and node "
                f"{stored.signed.node_id} took over the id; register under another id"
            )
        return stored.registration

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
        raise BadValue(f"{name} must be a number of seconds from {minimum:g} to {maximum:g}, not {value!r}")
    return float(value)
