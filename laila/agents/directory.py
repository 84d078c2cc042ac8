"""Reading a directory of agents: who is alive, who holds which task, and the results."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from operator import itemgetter
from typing import Any

from laila.agents.leases import Leases
from laila.agents.on_volume import VolumeStorage
from laila.agents.records import (
    ACTIVE,
)
from laila.agents.registry import AgentRegistry
from laila.agents.signed_files import AgentFiles
from laila.agents.storage import AgentStorage
from laila.agents.summary import AgentSummary
from laila.agents.task_logs import Wait, poll_pauses
from laila.agents.tasks import Status, StoredResult, Tasks
from laila.artifacts import TrustSet
from laila.connection.opening import Storage, directory_of, open_table, secret_for, table_opener
from laila.errors import (
    ArtifactError,
    BadValue,
    DeadlineExceeded,
    TaskFailed,
)
from laila.locks.callers import in_thread
from laila.system.call_log import logged
from laila.system.closable import Closable
from laila.system.name_rules import check_name
from laila.system.runtime import deadlines
from laila.system.runtime.activity import Activity
from laila.system.runtime.clock import SYSTEM, Clock
from laila.trust.keyring import Secret

MAX_WAIT = 60.0
_MAX_WAITING_THREADS = 64
"""A coroutine needs a thread to wait for a change. When this many do, the others poll."""
_MAX_THREAD_WAIT = 5.0
"""Seconds for which the thread of a cancelled coroutine may go on waiting."""

_waiting_coroutines: set[_Pauses] = set()


class _Pauses:
    """The pauses of one `wait_result` between its looks at the task. Raises BadValue for a bad timeout."""

    def __init__(self, timeout: float, clock: Clock) -> None:
        if not isinstance(timeout, int | float) or not timeout >= 0:
            raise BadValue(f"a timeout must be a non-negative number of seconds, not {timeout!r}")
        self._clock = clock
        self._end = clock.now() + timeout
        self._polls = poll_pauses()
        self.deadline = deadlines.of_wait(timeout)

    def are_over(self) -> bool:
        return self._clock.now() >= self._end

    def next_poll(self) -> float:
        return self._within_timeout(next(self._polls))

    def wait(self, wait: Wait, seconds: float) -> None:
        """Return after a change, after these seconds, or at the timeout."""
        end = self._clock.now() + self._within_timeout(seconds)
        while (left := end - self._clock.now()) > 0 and not wait(left):
            pass

    def _within_timeout(self, seconds: float) -> float:
        return max(0.0, min(seconds, self._end - self._clock.now()))


class AgentDirectory(Closable):
    """A read-only view of a directory of agents. It needs no lock, key or write access, and is thread-safe.

    Example:
        >>> import tempfile
        >>> from laila.artifacts import TrustSet
        >>> AgentDirectory(tempfile.mkdtemp(), TrustSet()).agents()
        []

    Args:
        shared_path: The directory or the pool that the agents share, or the pool's address.
        trust: The keys whose registrations and results are trusted.
        secret: Authenticates connections to nodes. Defaults to the content of the file named by LAILA_SECRET_FILE.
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
        shared_path: Storage,
        trust: TrustSet,
        *,
        secret: Secret | None = None,
        clock: Clock = SYSTEM,
        create: bool = False,
    ) -> None:
        self.trust = trust
        storage = _open_storage(shared_path, trust, secret, clock, create=create)
        self._storage = storage
        self._call_log = storage.call_log
        self.shared_path = storage.location
        self._clock = storage.clock
        self._registry = AgentRegistry(storage)
        self._summary = (
            AgentSummary(storage.files, self._registry, storage.clock)
            if isinstance(storage, VolumeStorage)
            else None
        )
        self._leases = Leases(storage)
        self._tasks = Tasks(storage.logs, storage.signatures, self._leases.alive, self._clock)

    def close(self) -> None:
        """Close the connections to a pool. Idempotent."""
        self._storage.close(lambda: None)

    def _require_open(self) -> None:
        """Raise StorageError if the directory has become unreachable. Every operation calls this first."""
        self._storage.require()

    @logged("get_active_agents")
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
        self._require_open()
        active = self._registry.active()
        if self._summary is not None:
            foreign = self._summary.foreign_agents(set(self._storage.agent_ids()))
            active += [agent for agent in foreign if agent["status"] == ACTIVE]
        active.sort(key=itemgetter("agent_id"))
        return [agent for agent in active if capability is None or capability in agent["capabilities"]]

    @logged("agents")
    def agents(self) -> list[dict[str, Any]]:
        """Return every agent, whatever its status, in the form of `get_active_agents`.

        `status` is "active", "expired" or "gone". For a registration that cannot be used it is "untrusted", "unsigned",
        "damaged" or "rolled back", and `problem` explains why.
        """
        self._require_open()
        known = self._registry.all()
        if self._summary is not None:
            known += self._summary.foreign_agents({agent["agent_id"] for agent in known})
        return sorted(known, key=itemgetter("agent_id"))

    @logged("get_result", "task_id")
    def get_result(self, task_id: str) -> dict[str, Any] | None:
        """Return the first trusted result of a task, or None if there is no result yet.

        Returns:
            A dict with the keys that public MAIF programs use (`task_id`, `agent_id`, `result`, `timestamp`) and with
            `signed_by` (the node, and why it is trusted), `signer` (its key, in hex) and `registered` (whether the
            agent is now registered with that key).

        Raises:
            UntrustedSigner: There are results, but none is signed by a trusted key.
            ArtifactCorrupt: There is no usable result, and the first one is damaged.
            Unsigned: There is no usable result, and the first one is not signed.
            StorageError: The directory cannot be read.
            BadName: `task_id` is not a valid name.
        """
        self._require_open()
        result = self._tasks.result(check_name("task", task_id))
        return None if result is None else self._describe([result])[0]

    @logged("get_results", "task_id")
    def get_results(self, task_id: str) -> list[dict[str, Any]]:
        """Return every agent's result for a task, starting with the first one published.

        Damaged and untrusted results are listed with `result` None, a `status` other than "ok", and a `problem`.
        """
        self._require_open()
        return self._describe(self._tasks.results(check_name("task", task_id)))

    @logged("results")
    def results(self) -> list[dict[str, Any]]:
        """Return every result of every task, as `get_results` does but without the `result` key."""
        self._require_open()
        tasks = self._storage.logs.task_ids()
        described = self._describe(result for task_id in tasks for result in self._tasks.results(task_id))
        return [{name: value for name, value in result.items() if name != "result"} for result in described]

    @logged("tasks")
    def tasks(self) -> list[dict[str, Any]]:
        """Return every task that has been claimed or has a result.

        Returns:
            A dict for each task. `task_id` is its name, and `status` is "open", "running", "finished", "failed" or
            "untrusted" (finished under another secret). `agent_id` and `pid` name the holder of a running task, and
            `age` is the seconds since its last heartbeat before the claim. `failures` says why each failed attempt at
            an unfinished task ended.

        Raises:
            StorageError: The directory cannot be read.
        """
        self._require_open()
        storage = self._storage
        return Tasks(
            storage.logs, storage.signatures, self._leases.probably_alive, self._clock
        ).describe_all()

    def _describe(self, results: Iterable[StoredResult]) -> list[dict[str, Any]]:
        described: list[dict[str, Any]] = [stored.describe() | {"registered": False} for stored in results]
        trusted = [result for result in described if result["status"] == "ok"]
        agents = self._registry.usable(list({result["agent_id"] for result in trusted}))
        for result in trusted:
            agent = agents.get(result["agent_id"])
            result["registered"] = agent is not None and agent.signed.signer == result["signer"]
        return described

    def wait_result(self, task_id: str, timeout: float | None = None) -> dict[str, Any]:
        """Wait until a task has a result, and return it as `get_result` does.

        In a pool, the write of the result wakes the caller. A volume is polled at least every 0.25 seconds.

        Args:
            task_id: The task to wait for.
            timeout: Seconds to wait. Defaults to `self.timeout`.

        Raises:
            TaskFailed: The task has been given up.
            DeadlineExceeded: No result appeared in time. The errors of `get_result` are raised too; if the task can
                run again, only when the time is up.
        """
        pauses = self._pauses(timeout)
        return pauses.deadline.run(self._wait_result, task_id, timeout, pauses)

    def _wait_result(self, task_id: str, timeout: float | None, pauses: _Pauses) -> dict[str, Any]:
        result = self._poll_result(task_id)
        while result is None:
            wait, seconds = self._next_change(task_id)
            if pauses.are_over():
                raise self._no_result(task_id, timeout)
            pauses.wait(wait, seconds)
            result = self._poll_result(task_id, is_new=True)
        return result

    async def wait_result_async(self, task_id: str, timeout: float | None = None) -> dict[str, Any]:
        """`wait_result` for coroutines. It reads in a thread, so a slow volume does not block the event loop."""
        import asyncio  # importing it costs more than this module, and only this method needs it

        pauses = self._pauses(timeout)
        activity = Activity()  # so that a cancelled task leaves no thread that waits for the end of an outage

        async def step[T](work: Callable[..., T], *arguments: object) -> T:
            run: Callable[[], T] = partial(pauses.deadline.run, activity.run, work, *arguments)
            return await in_thread(run, cancel=activity.abandon)

        while (result := await step(self._poll_result, task_id)) is None:
            wait, seconds = await step(self._next_change, task_id)
            if pauses.are_over():
                raise await step(self._no_result, task_id, timeout)
            if not self._storage.is_remote or len(_waiting_coroutines) >= _MAX_WAITING_THREADS:
                await asyncio.sleep(pauses.next_poll())
                continue
            _waiting_coroutines.add(pauses)
            try:
                await step(pauses.wait, wait, min(seconds, _MAX_THREAD_WAIT))
            finally:
                _waiting_coroutines.discard(pauses)
        return result

    def _pauses(self, timeout: float | None) -> _Pauses:
        return _Pauses(self.timeout if timeout is None else timeout, self._clock.local)

    def _next_change(self, task_id: str) -> tuple[Wait, float]:
        """Return the function that waits for a change of a task without a usable result, and for how many seconds.

        Raises TaskFailed if the task has been given up, or the error of its result if that is final.
        """
        wait = self._storage.logs.next_change(task_id)
        state = self._tasks.state(task_id)
        if state.is_pending:
            # A task can be given up without a write to it, when the worker of its last attempt dies.
            seconds = MAX_WAIT if state.until is None else (state.until - self._clock.now()) / 1000
            return wait, min(seconds, MAX_WAIT)
        if (
            self.get_result(task_id) is None
            and (task := self._tasks.describe(task_id))["status"] == Status.FAILED
        ):
            raise TaskFailed(
                f"task {task_id!r} was given up after {task['failures'][-1]}. Fix the cause, "
                f"and {self._how_to_rerun(task_id)}"
            )
        return wait, 0.0

    def _no_result(self, task_id: str, timeout: float | None) -> ArtifactError | DeadlineExceeded:
        try:
            self.get_result(task_id)
        except ArtifactError as error:
            return error
        waited = self.timeout if timeout is None else timeout
        return DeadlineExceeded(
            f"waited {waited:g} s for a result of task {task_id!r}; wait longer, or check that an agent works on it"
        )

    def _poll_result(self, task_id: str, *, is_new: bool = False) -> dict[str, Any] | None:
        self._require_open()
        try:
            stored = self._tasks.result(check_name("task", task_id))
        except ArtifactError:  # workers run a task with an unusable result again
            return None
        if stored is None:
            return None
        if is_new and self._registry.was_registered(stored.result.agent_id, stored.signer):
            return stored.describe() | {"registered": True}  # the agent has just used that key
        return self._describe([stored])[0]

    def _how_to_rerun(self, task_id: str) -> str:
        if self._storage.argument is None:
            return f"call an agent's rerun_task({task_id!r})"
        return f"run {self._storage.argument.command('task rerun', task_id)}"


def _open_storage(
    shared_path: Storage, trust: TrustSet, secret: Secret | None, clock: Clock, *, create: bool
) -> AgentStorage:
    if (path := directory_of(shared_path)) is not None:
        return VolumeStorage(AgentFiles(path, trust, create=create), clock)
    from laila.agents.on_pool import PoolStorage  # agents on a directory need no pools

    secret = secret_for(shared_path, secret)
    # An agent may start before its storage.
    table = open_table(shared_path, secret, lazily=create, create=create)
    return PoolStorage(table, trust, clock, table_opener(shared_path, secret))
