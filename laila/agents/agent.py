"""Agents that find each other, and each other's results, in a shared directory or a pool.

storage.py describes what they store, tasks.py the rules for tasks, and liveness.py the clock that determines which
agents are alive.
"""

from __future__ import annotations

import contextlib
import functools
import inspect
import math
import os
import socket
import threading
import uuid
import warnings
import weakref
from collections.abc import Callable, Collection, Iterable, Mapping
from contextvars import ContextVar
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Self, cast

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from laila.agents.directory import AgentDirectory
from laila.agents.leases import Holdings
from laila.agents.liveness import Heartbeat, HeartbeatThread
from laila.agents.notices import Notices
from laila.agents.on_volume import VolumeStorage
from laila.agents.prepared_release import PreparedRelease, storage_opener
from laila.agents.records import (
    ACTIVE,
    MAX_METADATA,
    MAX_RESULT,
    Claim,
    Failure,
    Registration,
    Result,
    as_json,
    check_capabilities,
    failure_text,
    iso,
)
from laila.agents.registry import EXPIRED
from laila.agents.tasks import MAX_RETRY_DELAY, Moment, Status, TaskState
from laila.agents.wakeups import Watch
from laila.agents.worker import AgentParts, RunSummary, Terminated, Work, Worker
from laila.artifacts import Signer, TrustSet, default_identity
from laila.artifacts.signing import agent_id_of, why_uncertified
from laila.connection.opening import Storage, directory_of, identity_for, secret_for
from laila.errors import (
    ArtifactError,
    ArtifactNotFound,
    BadValue,
    Busy,
    Closed,
    Denied,
    LailaError,
    LockError,
    UntrustedSigner,
)
from laila.stores.shared.store_locks import StoreLocks
from laila.system.call_log import logged
from laila.system.files.volume_verdict import VolumeGuard
from laila.system.name_rules import check_name, check_name_prefix
from laila.system.runtime.clock import SYSTEM, Clock
from laila.system.runtime.forks import unlocked_in_child
from laila.system.runtime.interrupts import clean_up
from laila.trust.identity import Identity
from laila.trust.keyring import Secret

if TYPE_CHECKING:
    from laila.locks import LockService

DEFAULT_EXPIRY = 30.0
_MIN_EXPIRY = 0.1
_MAX_EXPIRY = 30 * 86_400.0
HEARTBEATS_PER_EXPIRY = 3
"""Heartbeats per expiry: two may be late or lost."""
DEFAULT_RESULT_AGE = 86_400.0
"""Seconds for which clean-up spares a finished task by default."""
_MAX_AGE = 100 * 365 * 86_400.0
_CLAIM_HEARTBEATS_PER_EXPIRY = 100
"""The most heartbeats per expiry that `claim_task` sends."""
_MAX_WATCH = 300.0
"""The longest expiry, in seconds, for which a removal waits to see whether an agent is alive."""
_WATCH_MARGIN = 0.1
_INTERRUPTIONS = (KeyboardInterrupt, GeneratorExit, Terminated)
"""The exceptions that say nothing about a task."""


_running: ContextVar[DistributedAgent | None] = ContextVar("laila_agent", default=None)
"""The agent whose method this thread is running."""


def _interruptible[Method: Callable[..., Any]](method: Method) -> Method:
    """Give the requests of a method one deadline, and let `close` interrupt it.

    The `close` of a signal handler takes effect when the method ends, because that may hold mutexes. If the method
    loses its locks because another thread closes the agent, it raises Closed.
    """

    def run(self: DistributedAgent, arguments: tuple[Any, ...], options: dict[str, Any]) -> Any:
        _running.set(self)  # in the deadline's copy of the context
        return method(self, *arguments, **options)

    @functools.wraps(method)
    def call(self: DistributedAgent, *arguments: Any, **options: Any) -> Any:
        try:
            return self._storage.deadline().run(run, self, arguments, options)
        except LockError:
            if self._closed:
                self._require_open()
            raise
        finally:
            if self._closing_threads and threading.get_ident() in self._closing_threads:
                self._closing_threads.discard(threading.get_ident())
                self.close()

    return cast("Method", call)


class DistributedAgent(AgentDirectory):
    """An agent that registers itself, finds others, claims tasks and exchanges results through shared storage.

    A worker only calls `run`. Any other agent calls `register` once, and then `heartbeat` more often than every
    `expiry` seconds, or lets `start_heartbeat` do that. An agent that sends no heartbeats expires. Its next heartbeat
    makes it active again, unless another key has registered its id in the meantime. Thread-safe. An unchecked network
    volume is refused with UnsafeVolume.

    Example:
        >>> import tempfile
        >>> from laila.agents import DistributedAgent
        >>> with DistributedAgent("worker-1", tempfile.mkdtemp(), capabilities=["resize"]) as agent:
        ...     registration = agent.register()
        ...     published = agent.publish_result("task-001", {"output": "done"})
        ...     [other["agent_id"] for other in agent.get_active_agents(capability="resize")]
        ['worker-1']

    Args:
        agent_id: This agent's name.
        shared_path: The directory that the agents share, which is created if it is missing. Or a `Connection`, an
            address that `laila.connect` takes, or a pool. Those are contacted by the first call, which waits for them.
        identity: The key that signs this agent's files. Defaults to the identity of this node or user.
        trust: The keys to trust besides this agent's own. Defaults to every node that has the cluster's secret.
        secret: The cluster's secret. Defaults to the content of the file named by LAILA_SECRET_FILE.
        locks: A lock service, or a URL for `laila.locks.connect`. Defaults to flock on the volume. A pool takes none.
        capabilities: Names of things that this agent can do, at most 256. Other agents can search by them.
        expiry: Seconds without a heartbeat after which the agent counts as dead.
        max_attempts: How many attempts at a task may fail, by an error or a dead worker, before it is given up.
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
        shared_path: Storage,
        *,
        identity: Identity | Ed25519PrivateKey | Signer | None = None,
        trust: TrustSet | None = None,
        secret: Secret | None = None,
        locks: LockService | str | None = None,
        capabilities: Iterable[str] = (),
        expiry: float = DEFAULT_EXPIRY,
        max_attempts: int = 5,
        timeout: float = 30.0,
        node: str = "",
        clock: Clock = SYSTEM,
    ) -> None:
        from laila.locks.callers import node_name

        self.agent_id = check_name("agent", agent_id)
        self.expiry = _check_seconds("expiry", expiry, _MIN_EXPIRY, _MAX_EXPIRY)
        self.timeout = _check_seconds("timeout", timeout, 0.0, _MAX_EXPIRY)
        self.capabilities = check_capabilities(capabilities)
        if type(max_attempts) is not int or max_attempts < 1:
            raise BadValue(f"max_attempts must be a positive integer, not {max_attempts!r}")
        self.max_attempts = max_attempts
        self._closed = False
        self._closing_threads: set[int] = set()
        """Those in which `close` has interrupted a method."""
        secret = secret_for(shared_path, secret)
        self._secret = secret
        self._needs_certificate = secret is not None and trust is None and not isinstance(identity, Signer)
        if not isinstance(identity, Signer):
            identity = Signer.of(
                identity or identity_for(shared_path) or default_identity(),
                secret,
                agent_id=agent_id_of(agent_id),
            )
        trust = (trust or TrustSet(secret=secret)).with_keys(identity)
        directory_of(shared_path, locks)
        super().__init__(shared_path, trust, secret=secret, clock=clock, create=True)
        self.node = node_name(node)
        self._storage.signatures.signer = identity.for_application(self._storage.application)
        if isinstance(self._storage, VolumeStorage):
            files = self._storage.files
            example = 'DistributedAgent(id, path, locks="redis://HOST")'
            volume = VolumeGuard(files.root, file_locks=locks is None, example=example)
            volume.admit()
            self._storage.argument = files.argument.with_locks(locks)
            files.enable_writing(
                identity, StoreLocks(files, volume, locks, timeout=self.timeout, node=node), self._clock.now
            )
            self._storage.clock.own_heartbeat = weakref.WeakMethod(self._beat_if_registered)
        self._registration_lock = unlocked_in_child(threading.RLock())
        self._mutex = unlocked_in_child(threading.RLock())
        self._beat = Heartbeat(uuid.uuid4().hex, 0, 0, expiry=math.ceil(self.expiry * 1000))
        self._registration: Registration | None = None
        self._heartbeat_thread: HeartbeatThread | None = None
        self._heartbeats_since = -math.inf
        self._holdings = Holdings(self._storage, self.expiry)
        self._open_in_keeper = storage_opener(self._storage, shared_path, secret, locks)
        self._releases = Watch(self._leases.next_release, clock)
        self._notices = Notices(self._storage)
        self._workers: set[Worker] = set()

    # -- registration and heartbeats ---------------------------------------------------------------------

    @_interruptible
    @logged("register")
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
            Denied: Another key has registered this id, and that agent is alive. Or the credential is read-only.
            UntrustedSigner: An agent of a cluster has registered this id, and this agent lacks the secret.
            LockError: The lock timed out, was lost or is unavailable. The registration may have been written, and it is
                safe to register again.
            StorageError: The registration could not be written.
            BadValue: The arguments cannot be stored.
            LimitExceeded: There are too many capabilities, or the metadata is too large.
        """
        self._require_writer()
        registration = Registration(
            agent_id=self.agent_id,
            registered_at=iso(self._clock.wall()),
            capabilities=self.capabilities if capabilities is None else check_capabilities(capabilities),
            metadata=as_json("an agent's metadata", metadata or {}, "max_metadata", MAX_METADATA),
            expiry=self.expiry,
            at=self._storage.advance(),
            instance=self._beat.instance,
            node=self.node,
            host=socket.gethostname(),
            pid=os.getpid(),
        )
        marker = self._register(registration)
        if self._summary is not None:
            self._summary.merge(marker)
        stored = self._registry.find(self.agent_id, expected=True)
        if stored is None:
            raise ArtifactNotFound(
                f"the registration of {self.agent_id!r} was removed as soon as it was made"
            )
        return self._registry.describe([stored])[0]

    @_interruptible
    @logged("heartbeat")
    def heartbeat(self) -> None:
        """Keep this agent alive for another `expiry` seconds, and with it the claims of this process.

        If its registration was removed, damaged or replaced by an older one, the agent registers again.

        Raises:
            ArtifactNotFound: The agent is not registered, or no longer.
            Denied: Another key has taken over the id.
            StorageError: The heartbeat could not be written.
        """
        self._require_open()
        self._send_heartbeat()
        self._release_abandoned()
        if self._summary is not None:
            self._summary.merge_overdue()

    @_interruptible
    def start_heartbeat(self, interval: float | None = None) -> Self:
        """Send heartbeats from a background thread, registering the agent first if necessary.

        `stop_heartbeat` and `close` stop the thread. If a heartbeat fails, `heartbeat_error` holds the exception.
        From the first claim on, a small process keeps the claims alive while native code holds the GIL.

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
        if self._registration is None:
            self.register()
        with self._mutex:
            if self._heartbeat_thread is None or not self._heartbeat_thread.running:
                self._heartbeat_thread = HeartbeatThread(
                    self.heartbeat,
                    period,
                    self.expiry / HEARTBEATS_PER_EXPIRY,
                    self.agent_id,
                    self._clock.local,
                )
                self._leases.own_heartbeats = self._heartbeat_thread
                self._heartbeats_since = self._clock.local.now()
        self._start_keeper()
        if self._closed:  # by another thread or a signal handler, which has missed this thread
            self.close()
        return self

    def _start_keeper(self) -> None:
        if self._heartbeat_thread is not None:
            self._holdings.keeper.start()
        if self._heartbeat_thread is None:  # it may have been stopped meanwhile
            self._holdings.keeper.stop()

    @_interruptible
    def stop_heartbeat(self) -> None:
        """Stop the background heartbeats, if they are running."""
        with self._mutex:
            thread, self._heartbeat_thread = self._heartbeat_thread, None
            self._holdings.keeper.stop()
        if thread is not None:
            thread.stop(self.timeout)

    @property
    def heartbeat_error(self) -> Exception | None:
        """The error of the last background heartbeat, or None if it succeeded."""
        thread = self._heartbeat_thread
        return None if thread is None else thread.last_error

    @_interruptible
    @logged("deregister")
    def deregister(self) -> None:
        """Release all tasks and end the registration, so that any key may register the id. Results stay. Idempotent.

        Raises:
            ArtifactNotFound: The id has never been registered.
            Denied: Another key has registered it.
            LockError: The lock timed out, was lost or is unavailable.
            StorageError: The change could not be written.
        """
        self._require_open()
        self.stop_heartbeat()
        self._release_all()
        with self._registration_lock:
            if self._registration is not None:
                with contextlib.suppress(ArtifactNotFound, Denied):  # the next call handles both
                    self._require_ownership()  # the registration may have been removed after it expired
            marker = self._registry.deregister(self.agent_id, self._storage.advance())
            with self._mutex:
                self._registration = None
                self._leases.revoke(self.agent_id)
                self._storage.beats.remove(self.agent_id)
        if marker is not None and self._summary is not None:
            self._summary.merge(marker)

    # -- tasks -------------------------------------------------------------------------------------------

    def run(self, function: Work, tasks: Iterable[str], *, retry_delay: float = 2.0) -> RunSummary:
        """Work on tasks, beside any number of other workers that are given the same names, until all have ended.

        It registers the agent, and calls `function` for each task that it can claim. A task gets one result, but after
        an error or a worker's death its function is called again, so make its other effects safe to repeat.

        The worker outlasts an outage of the storage, however long, and keeps a result until it can publish it. While
        it has nothing to do, it waits for a change. If standard error is a terminal, it shows its progress there.

        `close` makes it return, also from another thread or a signal handler. In the main thread of a program without a
        handler of its own, SIGTERM interrupts the function, frees the task, and raises SystemExit with the status 143.
        The task is freed even while the function is in native code.

        Example:
            >>> import tempfile
            >>> from laila.agents import DistributedAgent
            >>> with DistributedAgent("worker-1", tempfile.mkdtemp()) as agent:
            ...     agent.run(lambda task: {"output": task.upper()}, ["first", "second"])
            ...     agent.get_result("second")["result"]
            RunSummary(finished=2, failed=0, pending=0, published=2)
            {'output': 'SECOND'}

        Args:
            function: Takes the name of a task, and returns its result: a JSON-serializable mapping, or None for an
                empty one. Whatever it raises is logged, and the attempt counts towards `max_attempts`. Only SystemExit
                and KeyboardInterrupt end the run.
            tasks: The names. An iterator may block, and need not end. It is read in another thread, at most 2,000
                unfinished names ahead. An invalid name from an iterator is logged, and counts as a failed task.
            retry_delay: Seconds before the first retry of a task whose function has raised an exception. The delay
                doubles with each failed attempt, up to an hour, and all workers keep to it.

        Returns:
            How many tasks have finished and failed.

        Raises:
            BadValue: An argument is invalid.
            Denied: Another process or key has this agent's id, or the credential may not write.
            UntrustedSigner: A cluster has finished a task, and this agent has no secret.
            StorageError: The storage refuses this agent, or cannot be used from the start.
            Exception: Whatever the iterator has raised, once the tasks that it yielded before have ended.
        """
        self._require_open_agent()
        if not callable(function) or inspect.iscoroutinefunction(function):
            raise BadValue(
                "run takes a function and then the tasks; call a coroutine with lambda task: asyncio.run(work(task))"
            )
        if isinstance(tasks, str | bytes) or not isinstance(tasks, Iterable):
            raise BadValue("tasks must be a list or an iterator of names; wrap a single name in a list")
        retry_delay = _check_seconds("retry_delay", retry_delay, 0.0, MAX_RETRY_DELAY)
        worker = Worker(self._parts(), function, tasks, retry_delay)
        try:
            self._workers.add(worker)
            return worker.run()
        except BaseException:
            self._release_claims_of(worker)
            raise
        finally:
            self._workers.discard(worker)

    def _parts(self) -> AgentParts:
        return AgentParts(
            agent_id=self.agent_id,
            expiry=self.expiry,
            storage=self._storage,
            tasks=self._tasks,
            holdings=self._holdings,
            releases=self._releases,
            is_closed=lambda: self._closed,
            require_open=self._require_open_agent,
            start_heartbeat=self.start_heartbeat,
            start_keeper=self._start_keeper,
            heartbeat=self.heartbeat,
            prepare_run=self._prepare_run,
            own_claim=self._own_claim,
            look=self._look,
            claim_task=self._claim_for,
            publish_result=self.publish_result,
            release=self._release_for_retry,
        )

    @_interruptible
    def _prepare_run(self) -> None:
        """Store the horizon of a new worker loop, and let it watch the other workers before it takes anything over."""
        if not self._storage.has_simulated_clock:
            self._leases.watching_since = self._heartbeats_since
        if self._holdings.leases:
            self._send_heartbeat()
        self._own_claim()

    @_interruptible
    @logged("pending_tasks")
    def _look(self, task_ids: Collection[str], holders: Mapping[str, Claim]) -> dict[str, TaskState]:
        self._require_open()
        return self._tasks.look(task_ids, self.agent_id, holders)

    @logged("pending_tasks")
    def pending_tasks(self, task_ids: Iterable[str]) -> list[str]:
        """Return the given tasks that have neither finished nor failed, in their order.

        This is much faster than `get_result` for each task. It checks each result's checksum and whether its key is
        trusted, but leaves the signature to the reader of the result.

        Example:
            >>> import tempfile
            >>> from laila.agents import DistributedAgent
            >>> with DistributedAgent("worker-1", tempfile.mkdtemp()) as agent:
            ...     published = agent.publish_result("first", {})
            ...     agent.pending_tasks(["first", "second"])
            ['second']

        Args:
            task_ids: The names of the tasks.

        Raises:
            BadValue: `task_ids` is not a list of valid names.
            UntrustedSigner: A cluster has finished a task, and this agent has no secret.
            StorageError: The directory cannot be read.
        """
        self._require_open()
        if isinstance(task_ids, str):
            raise BadValue("task_ids must be a list of names; wrap a single name in a list")
        names = [check_name("task", task_id) for task_id in task_ids]
        return self._tasks.pending(names, self.agent_id, self._holdings.leases)

    def claim_task(self, task_id: str) -> bool:
        """Try to become the one agent that runs a task. From then on, only its holder can publish its result.

        The claim belongs to the calling process. It lasts until that publishes the result or calls `release_task`, or
        until the agent is closed, deregistered or restarted. If the process sends no heartbeat for `expiry` seconds,
        another one's `claim_task` takes the task over. A forked child starts its own heartbeat thread here, if its
        parent had one.

        Example:
            >>> import tempfile
            >>> from laila.agents import DistributedAgent
            >>> with DistributedAgent("worker-1", tempfile.mkdtemp()).start_heartbeat() as agent:
            ...     agent.claim_task("task-001"), agent.claim_task("task-001")
            (True, False)

        Args:
            task_id: The task's name.

        Returns:
            Whether this call claimed the task. False if it has finished or failed, or has a live holder, which may be
            this agent. Also False while a retry of `run` is not due, while this agent leaves a task that it has failed
            to other workers, and possibly once for a task that another worker has released since `pending_tasks`.

        Raises:
            ArtifactNotFound: The agent is not registered.
            Denied: Another process or key has registered this id since.
            UntrustedSigner: A cluster has finished the task, and this agent has no secret.
            BadName: `task_id` is not a valid name.
            StorageError: The directory cannot be used. If the claim was written, the next heartbeat releases it.
        """
        claimant = object()
        try:
            return self._claim_for(claimant, task_id)
        except BaseException:  # such as Ctrl-C: the caller will never work on it
            self._release_claims_of(claimant)
            raise

    @_interruptible
    @logged("claim_task", "task_id")
    def _claim_for(self, claimant: object, task_id: str) -> bool:
        self._require_open()
        if self._tasks.was_taken(check_name("task", task_id)) or self._tasks.looks_finished(task_id):
            return False
        change = threading.Lock()
        with change:
            is_first = self._holdings.begin_change(task_id, change)  # from here on, heartbeats list the task
            claim = self._own_claim()
            self._start_keeper()
            if self._closed or not is_first or not self._claim(task_id, claim, claimant):
                return False
        if self._closed:  # by another thread or a signal handler, which has missed this task
            self._release_all()
            return False
        return True

    def _claim(self, task_id: str, claim: Claim, claimant: object) -> bool:
        self._release_if_abandoned(task_id)
        try:
            if claimed := self._tasks.claim(task_id, claim, is_working=task_id in self._holdings.tasks):
                self._holdings.tasks[task_id] = claimant
        except BaseException as error:
            if task_id not in self._holdings.tasks and not isinstance(error, UntrustedSigner):
                self._holdings.abandoned[task_id] = claim
            raise
        return claimed

    def _release_claims_of(self, claimant: object) -> None:
        """Release the tasks of a call that an exception has ended. If that fails, the next heartbeat does it."""

        def release(task_id: str) -> None:
            with contextlib.suppress(LailaError):
                self._release_for_retry(task_id, None, 0.0)

        for task_id, holder in self._holdings.tasks.copy().items():
            if holder is claimant:
                clean_up(functools.partial(release, task_id))

    @_interruptible
    def release_task(self, task_id: str, error: BaseException | str | None = None) -> None:
        """Give up a task without a result, so that any agent can claim it. Does nothing unless this process holds it.

        Args:
            task_id: The task's name.
            error: Why the work failed. If given, the attempt counts towards `max_attempts`, and `tasks` lists it.

        Raises:
            BadName: `task_id` is not a valid name.
            StorageError: The directory cannot be used. The next successful heartbeat releases the task.
        """
        self._release_for_retry(check_name("task", task_id), error, 0.0)

    @_interruptible
    @logged("release_task", "task_id")
    def _release_for_retry(self, task_id: str, error: BaseException | str | None, retry_delay: float) -> None:
        if not self._closed:  # closing has released all tasks
            self._release(task_id, error, retry_delay)

    def _release(self, task_id: str, error: BaseException | str | None, retry_delay: float = 0.0) -> None:
        change = threading.Lock()
        with change:
            self._holdings.begin_change(task_id, change)
            if task_id in self._holdings.tasks:
                failure = Failure() if error is None else Failure(failure_text(error), retry_delay)
                self._holdings.abandoned.setdefault(task_id, failure)
            try:
                self._storage.require()
                self._release_if_abandoned(task_id)
            finally:
                self._holdings.tasks.pop(task_id, None)

    def _release_if_abandoned(self, task_id: str) -> None:
        if (unwritten := self._holdings.abandoned.get(task_id)) is None:
            return
        if not self._tasks.looks_finished(task_id):
            if isinstance(unwritten, Claim):  # its request may yet arrive, and must find its place taken
                self._tasks.claim(task_id, unwritten)
                unwritten = Failure()
            if self._tasks.release(task_id, self._holdings.leases, unwritten):
                self._leases.announce_release()
        self._holdings.abandoned.pop(task_id, None)

    def _release_abandoned(self) -> None:
        for task_id in list(self._holdings.abandoned):
            # The caller has seen the error, and the next heartbeat tries again.
            change = threading.Lock()
            with change, contextlib.suppress(LailaError):
                if self._holdings.begin_change(task_id, change):
                    self._release_if_abandoned(task_id)

    @_interruptible
    def _release_all(self, error: BaseException | None = None) -> None:
        with contextlib.suppress(LailaError):  # the other claims end with the lease
            for task_id in [*self._holdings.tasks, *self._holdings.abandoned]:
                self._release(task_id, error)
        self._holdings.end_lease()

    @_interruptible
    def _own_claim(self) -> Claim:
        """Return the claim of this process, under a lease that was renewed recently."""
        thread = self._heartbeat_thread
        relies_on_thread = thread is not None and thread.running
        recently = self._clock.now() - self.expiry * 1000 / (
            2 if relies_on_thread else _CLAIM_HEARTBEATS_PER_EXPIRY
        )
        if (claim := self._holdings.claim_if_renewed_since(recently)) is not None:
            return claim
        began = self._clock.local.now()
        instance = self._beat.instance
        if self._send_heartbeat().instance != instance:
            raise Denied(
                f"agent {self.agent_id!r} has been registered again elsewhere; give each worker its own id"
            )
        if thread is not None:
            self.start_heartbeat(thread.interval)  # a forked child has no threads
        claim = Claim(self.agent_id, instance, uuid.uuid4().hex, os.getpid(), self.expiry, self.max_attempts)
        claim = self._holdings.take_lease(claim, self._beat.at)
        if self._open_in_keeper is not None:
            record = self._tasks.signed_release(claim)
            self._holdings.keeper.release = PreparedRelease(self._open_in_keeper, claim.lease, record)
        self._holdings.report_renewal(began)
        return claim

    @_interruptible
    @logged("publish_result", "task_id")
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
            Denied: A live agent with another key has registered this id, or the credential is read-only.
            UnsupportedType: `result` is not a JSON-serializable mapping.
            BadValue: `result` contains a value that JSON cannot represent, such as NaN.
            LimitExceeded: `result` is too large.
            BadName: `task_id` is not a valid name.
            StorageError: The result could not be written.
        """
        self._require_writer()
        check_name("task", task_id)
        value = as_json("a result", result, "max_result", MAX_RESULT)
        claimed = task_id in self._holdings.tasks
        if not claimed:
            self._clock.refresh()
            if (registered := self._registry.usable([self.agent_id]).get(self.agent_id)) is not None:
                self._registry.require_available(registered)
        # Without heartbeats, the clock of a volume may stand still.
        at = self._clock.now() if claimed else 0
        record = Result(task_id, self.agent_id, value, iso(self._clock.wall()), at=at)
        stored = self._tasks.publish(record, self._holdings.leases, claimed=claimed)
        self._holdings.tasks.pop(task_id, None)
        if claimed and self._storage.is_remote:  # the last heartbeat has checked the registration
            return stored.describe() | {"registered": self._registration is not None}
        return self._describe([stored])[0]

    # -- cleaning up -------------------------------------------------------------------------------------

    @_interruptible
    @logged("remove_task", "task_id")
    def remove_task(self, task_id: str) -> bool:
        """Durably remove one task with its result, whatever its age, unless a worker holds it.

        The workers that have come to it do not repeat it. One that is given its name later takes it for a new task.

        Example:
            >>> import tempfile
            >>> from laila.agents import DistributedAgent
            >>> with DistributedAgent("worker-1", tempfile.mkdtemp()) as agent:
            ...     published = agent.publish_result("task-001", {})
            ...     agent.remove_task("task-001"), agent.get_result("task-001")
            (True, None)

        Args:
            task_id: The task's name.

        Returns:
            Whether there was such a task.

        Raises:
            Busy: A worker holds the task. Nothing was changed.
            UntrustedSigner: Its result was signed under another secret, so others may need it. Nothing was changed.
            BadName: `task_id` is not a valid name.
            LockError: The lock timed out, was lost or is unavailable. It is safe to call this again.
            StorageError: The storage cannot be used.
        """
        self._require_open()
        return bool(self._remove_named([check_name("task", task_id)]))

    @_interruptible
    @logged("rerun_task", "task_id")
    def rerun_task(self, task_id: str) -> bool:
        """Discard a task's result or its failed attempts, so that it runs again, unless a worker holds it.

        A running worker that was given its name takes it up again; otherwise the next `run` with that name does. From
        now on, `wait_result` waits for the new result.

        Example:
            >>> import tempfile
            >>> from laila.agents import DistributedAgent
            >>> with DistributedAgent("worker-1", tempfile.mkdtemp()) as agent:
            ...     first = agent.run(lambda task: {"rate": 1}, ["rates"])
            ...     found = agent.rerun_task("rates")
            ...     second = agent.run(lambda task: {"rate": 2}, ["rates"])
            ...     agent.get_result("rates")["result"]
            {'rate': 2}

        Args:
            task_id: The task's name.

        Returns:
            Whether anything was stored for the task. The workers are told in any case, so the call can be repeated.

        Raises:
            Busy: A worker holds the task. Nothing was changed.
            UntrustedSigner: Its result was signed under another secret, so others may need it. Nothing was changed.
            BadName: `task_id` is not a valid name.
            LockError: The lock timed out, was lost or is unavailable. It is safe to call this again.
            StorageError: The storage cannot be used.
        """
        self._require_open()
        was_stored = self._tasks.remove_unless_held(check_name("task", task_id))
        self._notices.announce_rerun(task_id)
        self._leases.announce_release()
        self._remove_old_notices()
        return was_stored

    def _remove_named(self, task_ids: list[str]) -> list[str]:
        """Remove all of these tasks that can be removed, and return them. Then raise the error of any other."""
        self._notices.announce_removal(task_ids)
        self._notices.withdraw_reruns(set(task_ids))
        removed = []
        refusals: list[LailaError] = []
        for task_id in task_ids:
            try:
                if self._tasks.remove_unless_held(task_id):
                    removed.append(task_id)
            except (Busy, UntrustedSigner) as refusal:
                refusals.append(refusal)
        self._remove_old_notices()
        if refusals:
            if len(task_ids) > 1:
                refusals[0].message += f" (tasks removed: {len(removed)}; left: {len(refusals)})"
            raise refusals[0]
        return removed

    def _remove_old_notices(self) -> None:
        now = self._clock.refresh()  # first, so that a worker that starts meanwhile misses no notice
        horizon = self._leases.horizon(self._expiries_of)
        self._notices.remove_until(now if horizon is None else min(now, horizon))

    @_interruptible
    @logged("remove_tasks", "prefix")
    def remove_tasks(
        self, status: str | None = None, *, older_than: float | None = None, prefix: str | None = None
    ) -> list[str]:
        """Durably remove old finished tasks with their results, or failed ones. They can then be claimed again.

        Whatever their age, finished tasks stay while a live worker's `run` may still come to them.
        A task with an untrusted result stays, with a warning, unless this agent has a secret and its signer had none.

        With a `prefix` instead of a status, it does what `remove_task` does for each task whose name begins with that.

        Example:
            >>> import tempfile
            >>> from laila.agents import DistributedAgent
            >>> with DistributedAgent("worker-1", tempfile.mkdtemp()) as agent:
            ...     published = agent.publish_result("task-001", {})
            ...     agent.remove_tasks("finished"), agent.remove_tasks("finished", older_than=0)
            ([], ['task-001'])

        Args:
            status: "finished" or "failed".
            older_than: Spare the tasks that have ended within this many seconds. Defaults to a day for finished tasks,
                so that their results can be read, and to 0 for failed ones.
            prefix: The beginning of the names, such as that of one customer's tasks. It takes no other argument.

        Returns:
            The names of the removed tasks.

        Raises:
            BadValue: `status` is neither of the two, `older_than` is negative, or `prefix` is empty.
            Busy: A worker holds a task with the `prefix`. The others were removed.
            UntrustedSigner: A task with the `prefix` was finished under another secret. The others were removed.
            LockError: The lock timed out, was lost or is unavailable. It is safe to call this again.
            StorageError: The directory cannot be used.
        """
        self._require_open()
        if prefix is not None:
            if status is not None or older_than is not None:
                raise BadValue(
                    "prefix= removes tasks whatever their status and age; leave out the other arguments"
                )
            if not isinstance(prefix, str) or not prefix:  # as from a variable that is not set
                raise BadValue(
                    f"prefix= takes the beginning of the names of the tasks to remove, not {prefix!r}"
                )
            check_name_prefix(prefix)
            return self._remove_named(
                [name for name in self._storage.logs.task_ids() if name.startswith(prefix)]
            )
        if status is None or status not in (Status.FINISHED, Status.FAILED):
            raise BadValue(
                f"the status of the tasks to remove must be 'finished' or 'failed', not {status!r}"
            )
        if older_than is None:
            older_than = DEFAULT_RESULT_AGE if status == Status.FINISHED else 0.0
        min_age = _check_seconds("older_than", older_than, 0.0, _MAX_AGE)
        self._clock.refresh()
        if min_age:
            self._clock.settle(self.expiry)
        # Ages are measured from before the horizons are read, so a worker that starts later loses nothing.
        now = Moment(self._clock.now(), self._clock.wall())
        task_ids = self._storage.logs.task_ids()
        if status == Status.FINISHED and (horizon := self._leases.horizon(self._expiries_of)) is not None:
            min_age = max(min_age, (now.at - horizon) / 1000, _MIN_EXPIRY)
        return [task_id for task_id in task_ids if self._tasks.remove(task_id, Status(status), min_age, now)]

    def _expiries_of(self, agent_ids: list[str]) -> dict[str, float]:
        registered = self._registry.usable(agent_ids)
        expiries = {agent_id: stored.registration.expiry for agent_id, stored in registered.items()}
        return dict.fromkeys(agent_ids, self.expiry) | expiries

    @_interruptible
    def remove_expired_agents(self, *, older_than: float = 0.0) -> list[str]:
        """Durably remove the agents that have expired or deregistered, and hold no task.

        Their results stay readable. An agent that was only paused registers again with its next heartbeat.
        An untrusted agent is removed only if this agent has a secret, and that one had none.
        If the server's clock was set back since an agent's last heartbeat, the call first waits for that one's expiry.

        Args:
            older_than: Spare the agents that were alive within this many seconds.

        Returns:
            The ids of the removed agents.

        Raises:
            BadValue: `older_than` is negative.
            LockError: The lock timed out, was lost or is unavailable. It is safe to call this again.
            StorageError: The directory cannot be used.
        """
        min_age = _check_seconds("older_than", older_than, 0.0, _MAX_AGE)
        self._remove_old_notices()
        self._outwait_fast_clock(min_age)
        holders = {task["agent_id"] for task in self.tasks()}
        agents = self._registry.removable()
        self._leases.remove_expired({agent["agent_id"]: agent["expiry"] for agent in agents}, holders)
        inactive = {
            agent["agent_id"] for agent in agents if agent["status"] != ACTIVE and agent["age"] >= min_age
        }
        idle = sorted(inactive - holders)
        removed = [agent_id for agent_id in idle if self._registry.remove_unless_active(agent_id, min_age)]
        if removed and self._summary is not None:
            self._summary.merge_all()
        return removed

    def _outwait_fast_clock(self, min_age: float) -> None:
        """Give the agents whose last heartbeats are from before a correction of the clock the time to send another."""
        if not self._storage.is_remote:
            return
        expiries = [
            agent["expiry"]
            for agent in self._registry.all()
            if agent["status"] == EXPIRED
            and agent["age"] is None
            and min_age <= agent["expiry"] <= _MAX_WATCH
        ]
        if expiries:
            self._leases.begin_watching()
            self._clock.local.sleep(max(expiries) + _WATCH_MARGIN)

    # -- closing -----------------------------------------------------------------------------------------

    def close(self) -> None:
        """Release the tasks of this process, stop the heartbeats and close the locks. Idempotent.

        The registration stays until it expires, but another key may replace it at once. If `sys.exit` or an
        exception other than Ctrl-C ends a `with` block, the attempts count as failed.
        """
        self._closed = True
        for worker in self._workers.copy():
            worker.wake()
        if _running.get() is self:
            self._closing_threads.add(threading.get_ident())
        else:
            self._storage.close(self._leave)

    @_interruptible
    def _leave(self) -> None:
        self.stop_heartbeat()
        # Without the connection, another thread could not release what it is claiming.
        if self._storage.is_remote:
            self._holdings.await_changes(self.timeout)
        self._release_all()
        if (registration := self._registration) is not None and registration.pid == os.getpid():
            with self._mutex, contextlib.suppress(LailaError):  # then the id is free after the expiry
                self._registry.mark_closed(registration)

    def __exit__(self, *error: object) -> None:
        if error and isinstance(error[1], BaseException) and not isinstance(error[1], _INTERRUPTIONS):
            clean_up(functools.partial(self._release_all, error[1]))
        self.close()

    def __repr__(self) -> str:
        thread = self._heartbeat_thread
        state = "closed" if self._closed else "registered" if self._registration else "not registered"
        beating = ", beating" if thread is not None and thread.running else ""
        return f"<DistributedAgent {self.agent_id!r} in {self.shared_path}, {state}{beating}>"

    def __del__(self) -> None:
        thread = getattr(self, "_heartbeat_thread", None)
        if thread is not None and thread.running:
            warnings.warn(f"{self!r} was not closed", ResourceWarning, source=self, stacklevel=2)
            thread.stop(0)
        # Closing connections takes locks, which the garbage collector may have interrupted.
        if isinstance(getattr(self, "_storage", None), VolumeStorage):
            super().close()

    def _require_open_agent(self) -> None:
        if self._closed:
            raise Closed(f"agent {self.agent_id!r} was closed; create a new DistributedAgent")

    def _require_open(self) -> None:
        self._require_open_agent()
        super()._require_open()

    def _require_writer(self) -> None:
        self._require_open()
        if self._needs_certificate and self._storage.signatures.signer.certificate is None:
            raise Denied(
                f"the cluster could not read what agent {self.agent_id!r} writes: it "
                f"{why_uncertified(self._secret, self._storage.application)}"
            )

    def _register(self, registration: Registration, *, repair: bool = False) -> str:
        """Write a registration, end the claims of earlier instances, and return the marker for the summary."""
        with self._registration_lock:
            marker = self._registry.register(registration, repair=repair)
            self._registration = registration
            self._beat_if_registered()
            self._leases.revoke(self.agent_id, keep_instance=registration.instance)
        return marker

    def _send_heartbeat(self) -> Registration:
        """Send a heartbeat, and return the stored registration."""
        stored = self._require_ownership()
        self._beat_if_registered()
        return stored

    def _require_ownership(self) -> Registration:
        """Return the stored registration, after writing it again if it was lost."""
        if (own := self._registration) is None:
            raise ArtifactNotFound(f"agent {self.agent_id!r} has not registered here; call register() first")
        try:
            stored = self._registry.find(self.agent_id, expected=True)
        except UntrustedSigner:
            raise  # two agents with different secrets would keep replacing each other
        except ArtifactError:
            stored = None
        if stored is None or self._registry.is_superseded(stored):
            with self._registration_lock:
                # Another thread may have registered or deregistered meanwhile.
                if self._registration is own:
                    self._register(replace(own, at=self._storage.advance()), repair=True)
            return own
        if stored.registration.status != ACTIVE:
            self._registration = None
            raise ArtifactNotFound(f"agent {self.agent_id!r} is no longer registered; call register() again")
        if stored.signed.signer != self._storage.signatures.own_key:
            self._registration = None
            raise Denied(
                f"agent {self.agent_id!r} sent no heartbeat for {self.expiry:g} s, and node "
                f"{stored.signed.node_id} took over the id; register under another id"
            )
        return stored.registration

    def _beat_if_registered(self) -> None:
        with self._mutex:
            if self._registration is not None:
                began = self._clock.local.now()
                self._beat = replace(self._beat, count=self._beat.count + 1, at=self._storage.advance())
                self._holdings.renew(self._beat.at)
                self._holdings.report_renewal(began)
                self._storage.beats.write(self.agent_id, self._beat)


def _check_seconds(name: str, value: float, minimum: float, maximum: float) -> float:
    if isinstance(value, bool) or not isinstance(value, int | float) or not minimum <= value <= maximum:
        raise BadValue(f"{name} must be a number of seconds from {minimum:g} to {maximum:g}, not {value!r}")
    return float(value)
