"""A fork of the test's process, in which two worker threads send copies of its requests.

They are threads, and not two processes, because a lock in a local cache or in a fake Redis must work between them, as
the real one does in production. They keep their connections from one trial to the next.
"""

from __future__ import annotations

import contextvars
import dataclasses
import functools
import inspect
import itertools
import re
import signal
import sys
import tempfile
import threading
import traceback
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from queue import SimpleQueue
from threading import Event, Lock, Thread, Timer
from time import process_time, sleep, thread_time
from typing import TYPE_CHECKING, Any, NoReturn

from . import guard, keeper, link, origins, processes, sources, tracing

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Mapping

ON_ENTRY: list[Callable[[], None]] = []
"""The adapters' functions that lead their libraries to the shadow."""
CACHED: tracing.CacheEntries = {}
"""The cache that the two workers share; see `adapters.shared_caches`."""
_MAX_QUOTE = 60
_MYSQL_DRIVERS = {"pymysql.connections", "MySQLdb.connections", "aiomysql.connection"}
_JOIN_TIMEOUT = 5.0
_JOIN_INTERVAL = 0.005
_STUCK = 120
"""Seconds without a command after which the kernel ends a fork, even one whose interpreter is blocked."""
_copy: _Copy | None = None
_persistent_proxies: list[Callable[[], object]] = []


class Worker(tracing.Trace):
    """A thread that handles one request at a time.

    Attributes:
        cleanup: Runs at the end of the current request.
        on_success: The functions to call before `cleanup`, unless the response is an error.
        status: The status of its response; 0 until it has one.
        has_met_cache_lock: Whether the current request has had to wait for a lock in the cache.
        jobs: For each thread of the application and each job in a pool, a function that tells whether it still runs.
            They count as part of the request.
        coroutines: Those of the request's tasks.
    """

    def __init__(self) -> None:
        super().__init__()
        self.cleanup = ExitStack()
        self.status = 0
        self.on_success: list[Callable[[], object]] = []
        self.jobs: list[Callable[[], bool]] = []
        self.coroutines: list[object] = []
        self.has_met_cache_lock = False
        self._requests: SimpleQueue[tracing.Request] = SimpleQueue()
        self._has_stopped = Event()
        self._may_go_on = Event()
        self._state = "done"
        self._pauses = False
        self._pauses_at_reads = False
        self._join_timeout = _JOIN_TIMEOUT
        self._holding = Lock()  # a thread of the request may be held while the request itself goes on
        self._response: dict[str, Any] = {}
        self._own: dict[object, Any] = {}
        self._loop: Any = None
        self._thread = Thread(target=self._work, daemon=True)
        self._thread.start()

    def own(self, key: object, create: Callable[[], Any], *, is_persistent: bool = False) -> Any:
        """Return this worker's replacement for a shared object. By default it lasts for one request."""
        if key not in self._own:
            if not is_persistent:
                self.cleanup.callback(self._own.pop, key, None)
            self._own[key] = create()
        return self._own[key]

    def run(self, awaitable: Awaitable[Any]) -> Any:
        self._loop = self._loop or new_event_loop()
        return self._loop.run_until_complete(awaitable)

    def note_exception(self, error: BaseException) -> None:
        frames = list(traceback.walk_tb(error.__traceback__))[::-1]
        if isinstance(error, RuntimeError) and frames and "/asyncio/" in frames[0][0].f_code.co_filename:
            guard.note(f"asyncio raises a RuntimeError{sources.place_of(frames)}")
        if error.__cause__ and frames and sources.is_own(frames[0][0].f_code.co_filename):
            self.note_exception(error.__cause__)  # the project's error handler has only translated it
        if "exception" not in self._response:  # a later one comes from the handler of errors
            self._response.update(exception=type(error).__name__, stack=sources.lines_in(frames))

    def before_write(self, database: tracing.Database, execute: tracing.Execute) -> None:
        if database.protocol == tracing.MYSQL:  # its connections can change their database at any time
            require_shadow(execute)

    def check(self, sql: str) -> None:
        _require_allowed(sql)

    def before(self, statement: tracing.Statement) -> None:
        if self._state == "done":
            guard.refuse(f"a thread uses the database{_here()} after the response")
        statement.stack = sources.lines_in(sources.current_frames())
        if statement.writes and not statement.callers:
            statement.callers = origins.Origin().callers(origins.target_of(statement.text))
        is_effect = statement.writes or statement.protocol == tracing.SMTP
        is_commit = statement.text.upper().startswith("COMMIT")
        if self._pauses and (is_effect or is_commit or self._pauses_at_reads):
            with self._holding:
                if self._pauses:
                    self._may_go_on.clear()
                    self._stop("paused")
                    self._may_go_on.wait()

    def count(self, statement: tracing.Statement, cursor: Any) -> None:
        super().count(statement, cursor)
        if statement.protocol == tracing.SQLITE and hasattr(cursor, "row_factory"):
            cursor.row_factory = _RowCounter(statement, cursor)

    def send(self, request: tracing.Request, pauses: bool) -> None:
        self.statements = []
        self.status = 0
        self._response = {"start": tracing.now()}
        self.on_success = []
        self.jobs = []
        self.coroutines = []
        self.has_met_cache_lock = False
        self.resume(pauses)
        self._requests.put(request)

    def pause(self) -> None:
        self._pauses_at_reads = True
        self._pauses = True

    def resume(self, pauses: bool) -> None:
        self._pauses_at_reads = False
        self._state = "running"
        self._pauses = pauses
        self._has_stopped.clear()
        self._may_go_on.set()

    def wait(self, seconds: float) -> dict[str, Any]:
        if self._loop:  # the other worker may have released a lock of asyncio, which does not wake this loop
            self._loop.call_soon_threadsafe(lambda: None)
        state = self._state if self._has_stopped.wait(seconds) else "running"
        waited = sum(
            tracing.now() - last.start for last in self.statements[-1:] if last.start and not last.end
        )
        progress = {
            "state": state,
            "statements": len(self.statements),
            "waited": waited,
            "has_met_cache_lock": self.has_met_cache_lock,
            "processor_time": process_time() - thread_time(),
            "obstacles": guard.obstacles(),
        }
        if state != "running":
            statements = list(map(vars, self.statements))
            progress["response"] = {**self._response, "status": self.status, "statements": statements}
        return progress

    def stack(self) -> list[tuple[str, int, str]]:
        """Return the project's lines at which the request waits: in this thread, in another one, or in a task."""
        frames = sys._current_frames()
        helpers = [each for each in threading.enumerate() if getattr(each, "laila_lab_trace", None) is self]
        stacks = itertools.chain(
            (
                traceback.walk_stack(frames[each.ident])
                for each in (self._thread, *helpers)
                if each.ident in frames
            ),
            map(sources.frames_of_coroutine, reversed(self.coroutines)),
        )
        return next(filter(None, map(sources.own_lines, stacks)), [])

    def _stop(self, state: str) -> None:
        self._state = state
        self._has_stopped.set()

    def _work(self) -> None:
        context = contextvars.Context()
        context.run(tracing.CURRENT.set, self)
        while True:
            context.run(self._handle, self._requests.get())

    def _handle(self, request: tracing.Request) -> None:
        try:
            with self.cleanup:
                for prepare in _persistent_proxies:
                    prepare()
                try:
                    self.status, body = request.send()
                finally:
                    self._join_jobs()
                for finish in self.on_success if self.status < 400 else ():
                    finish()
            self._response["body"] = body[: tracing.MAX_BODY].decode("latin-1")
        except BaseException as error:  # a test client passes on what a server would answer with 500
            self.status = 500
            self.note_exception(error)
        with self._holding:
            self._response["end"] = tracing.now()
            self._pauses = False
            self._stop("done")

    def _join_jobs(self) -> None:
        """Wait for the jobs that the request has started.

        The time of a hold does not count. Once a job has outlasted the wait, later requests do not wait.
        """
        waited = 0.0
        while any(is_running() for is_running in self.jobs):
            if waited >= self._join_timeout:
                self._join_timeout = 0.0
                return
            self._may_go_on.wait()
            sleep(_JOIN_INTERVAL)
            waited += _JOIN_INTERVAL


class _RowCounter:
    """A row factory for sqlite3, whose cursors do not say whether a query has found anything."""

    def __init__(self, statement: tracing.Statement, cursor: Any) -> None:
        factory = cursor.row_factory
        self.inner: Any = factory.inner if isinstance(factory, _RowCounter) else factory
        self._statement = statement
        if cursor.description and not statement.writes:
            statement.rows = 0

    def __call__(self, cursor: Any, row: Any) -> Any:
        self._statement.rows = (self._statement.rows or 0) + 1
        return self.inner(cursor, row) if self.inner else row


class _Copy:
    """The commands of the lab; see `races.in_process.agents.ProcessCopy`."""

    def __init__(self, database: tracing.Database, requests: Mapping[int, tracing.Request]) -> None:
        self.database = database
        self.shadow = ""
        self.name_query = ""
        self.forbidden = ""
        self._requests = requests
        self._workers: list[Worker] = []

    def start_keeper(self, shadow: str) -> None:
        directory = tempfile.mkdtemp(prefix=shadow, dir=Path(link.ADDRESS).parent.resolve())
        processes.spawn(functools.partial(keeper.serve, self.database, shadow, directory))

    def enter(self, shadow: str, directory: str, name_query: str, forbidden: str) -> list[str]:
        self.shadow = shadow
        self.name_query = name_query
        self.forbidden = forbidden
        signal.alarm(_STUCK)
        gaps = guard.install(directory, self.database.server)
        self._workers = [Worker(), Worker()]
        tracing.wrap(Thread, "start", _start_with_trace)
        tracing.wrap(ThreadPoolExecutor, "submit", _submit)
        if "asyncio" in sys.modules:
            tracing.wrap(sys.modules["asyncio"].BaseEventLoop, "create_task", _create_task)
        if "anyio.to_thread" in sys.modules:
            tracing.wrap(sys.modules["anyio.to_thread"], "run_sync", _run_in_thread)
        for name in sys.modules.keys() & {"unittest.mock", "mock.mock"}:
            tracing.wrap(sys.modules[name].CallableMixin, "__call__", _call_mock)
        for name in sys.modules.keys() & _MYSQL_DRIVERS:
            tracing.wrap(sys.modules[name].Connection, "query", _query_mysql)
            tracing.wrap(sys.modules[name].Connection, "select_db", lambda *_, **__: _refuse_statement("USE"))
        for enter in ON_ENTRY:
            enter()
        return gaps

    def routes(self, request: int) -> list[tuple[str, str]]:
        return list(self._requests[request].routes())

    def reset(self, request: int) -> None:
        self._requests[request].restore()
        CACHED.clear()
        # The later request of a pair may use further keys, such as another user's session.
        for number in sorted(self._requests, reverse=True):
            if number >= request:
                CACHED.update(self._requests[number].cached)

    def send(self, worker: int, request: int, pauses: bool) -> None:
        self._workers[worker].send(self._requests[request], pauses)

    def flush(self, worker: int, request: int) -> None:
        original = self._requests[request]

        def send() -> tuple[int, bytes]:
            for commit in original.unflushed:
                commit()
            return 200, b""

        self._workers[worker].send(dataclasses.replace(original, send=send), pauses=False)

    def pause(self, worker: int) -> None:
        self._workers[worker].pause()

    def resume(self, worker: int, pauses: bool) -> None:
        self._workers[worker].resume(pauses)

    def stack(self, worker: int) -> list[tuple[str, int, str]]:
        return self._workers[worker].stack()

    def wait(self, worker: int, seconds: float) -> dict[str, Any]:
        signal.alarm(_STUCK)
        return self._workers[worker].wait(seconds)


def serve(lab: link.Link, database: tracing.Database, requests: Mapping[int, tracing.Request]) -> None:
    global _copy
    _copy = _Copy(database, requests)
    tracing.forget_the_tests_requests()
    lab.answer(tracing.now())
    commands = "start_keeper", "enter", "routes", "reset", "send", "flush", "pause", "resume", "wait", "stack"
    lab.serve({name: getattr(_copy, name) for name in commands})


def is_copy() -> bool:
    return _copy is not None


def has_shadow() -> bool:
    """Whether this process sends copies. A keeper is a fork too, but has none."""
    return _copy is not None and bool(_copy.shadow)


def worker() -> Worker:
    trace = tracing.CURRENT.get() or getattr(threading.current_thread(), "laila_lab_trace", None)
    if not isinstance(trace, Worker):
        guard.refuse(f"a thread uses the database{_here()} outside of any request")
    return trace


def new_event_loop() -> Any:
    """Return a loop of the standard library, because the audit hook does not see the sockets of uvloop."""
    import asyncio

    asyncio.set_event_loop(loop := asyncio.SelectorEventLoop())
    return loop


@contextmanager
def connecting(database: tracing.Database) -> Iterator[str]:
    """Yield the name of a database's shadow. Only in this block may a copy open a connection."""
    assert _copy is not None
    if database != _copy.database:
        guard.refuse(f"it also uses a second database ({Path(database.name).name or database.protocol})")
    with guard.permitting(), tracing.untraced():
        yield _copy.shadow


def require_shadow(execute: tracing.Execute) -> None:
    """Ask a new connection where it has arrived, because an option or a pooler may override the name."""
    assert _copy is not None
    if tracing.query(execute, [_copy.name_query]) != [[[_copy.shadow]]]:
        guard.refuse("its connection settings do not let the lab choose the database")


def forward(shared: Any, create: Callable[[], Any], *, is_persistent: bool = False) -> None:
    """Turn an object that the test shares with the application into a proxy for each worker's own.

    That is created on first use in each request; or if it is persistent, before the worker's first request.
    """

    def own() -> Any:
        return worker().own(id(shared), create, is_persistent=is_persistent)

    if is_persistent:
        _persistent_proxies.append(own)
    members = {
        "__slots__": (),
        "__getattribute__": lambda _, name: getattr(own(), name),
        "__setattr__": lambda _, name, value: setattr(own(), name, value),
    }
    shared.__class__ = type(type(shared).__name__, (type(shared),), members)


def _require_allowed(sql: str) -> None:
    assert _copy is not None
    for match in re.finditer(_copy.forbidden, sql):
        if match.lastgroup != "inert":
            # The rest of a statement may have a password.
            _refuse_statement(" ".join(match[0].lstrip("; \n").split())[:_MAX_QUOTE])


def _refuse_statement(words: str) -> NoReturn:
    guard.refuse(f"`{words}` in its statement{_here()} would reach beyond the temporary database")


def _here() -> str:
    return sources.place_of(sources.current_frames())


def _query_mysql(query: Callable[..., Any], connection: Any, sql: Any, *args: Any, **kwargs: Any) -> Any:
    """Check a statement in MySQL's driver, which also sees those that bypass an ORM, such as a listener's USE."""
    _require_allowed(sql if isinstance(sql, str) else bytes(sql).decode(errors="replace"))
    return query(connection, sql, *args, **kwargs)


def _start_with_trace(start: Callable[[Thread], None], thread: Any) -> None:
    trace = tracing.current()
    thread.laila_lab_trace = trace
    if isinstance(trace, Worker) and not isinstance(thread, Timer) and sources.is_called_by_project():
        trace.jobs.append(thread.is_alive)
    start(thread)


def _submit(submit: Callable[..., Any], pool: Any, function: Any, /, *args: Any, **kwargs: Any) -> Any:
    """Submit a function with the current trace, to a new pool if the given one is inherited.

    An inherited pool would wait for its threads, which a fork does not have.
    """
    trace = tracing.current()
    callers = tuple(sources.current_frames())

    def run() -> Any:
        vars(threading.current_thread())["laila_lab_trace"] = trace
        return sources.call_for(callers, function, *args, **kwargs)

    if not all(thread.is_alive() for thread in list(pool._threads)):
        pool = vars(pool).setdefault("laila_lab_pool", ThreadPoolExecutor(pool._max_workers))
    future = submit(pool, run)
    if isinstance(trace, Worker):
        trace.jobs.append(lambda: not future.done())
    return future


def _run_in_thread(run_sync: Callable[..., Any], func: Any, *args: Any, **options: Any) -> Any:
    """Pass the stack on to a thread of anyio, which is behind Starlette's `run_in_threadpool`."""
    return run_sync(sources.call_for, tuple(sources.current_frames()), func, *args, **options)


def _create_task(create: Callable[..., Any], loop: Any, coro: Any, **options: Any) -> Any:
    """Pass the stack on to a task. Its own has no view, so its statements would pass for those of middleware."""
    trace = tracing.current()
    if not isinstance(trace, Worker) or not inspect.iscoroutine(coro):
        return create(loop, coro, **options)
    trace.coroutines.append(coro)
    return create(loop, sources.await_for(tuple(sources.current_frames()), coro), **options)


def _call_mock(call: Callable[..., Any], mock: Any, /, *args: Any, **kwargs: Any) -> Any:
    """Call a mock, and note if it has run out of answers: it then fails in every order, which would hide a race."""
    answers = mock.side_effect
    if hasattr(type(answers), "__next__") and not callable(answers):
        try:
            mock.side_effect = itertools.chain([next(answers)], iter(answers.__next__, object()))
        except StopIteration:
            guard.note(
                f"a mock has no answer left{_here()} (use return_value instead of a list in side_effect)"
            )
    return call(mock, *args, **kwargs)
