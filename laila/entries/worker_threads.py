"""A bounded pool of threads whose calls delay the exit of the program, unless Ctrl-C has ended it and they are stuck.

Python joins the threads of a `ThreadPoolExecutor` unconditionally, so a call to a silent server would hold the program
for all its timeouts. These workers are daemons. While they have calls, one ordinary thread keeps the program alive.
"""

from __future__ import annotations

import contextlib
import logging
import queue
import threading
import time
import weakref
from collections.abc import Callable
from functools import partial

from laila.system.runtime import interrupts
from laila.system.runtime.mutex import Flag

log = logging.getLogger("laila.peering")
_CHECK_INTERVAL = 0.05

_Calls = queue.SimpleQueue[Callable[[], object] | None]


class _Progress:
    """What the threads share. It does not refer to the pool, so that can be freed."""

    def __init__(self, must_finish: Flag) -> None:
        self.must_finish = must_finish
        self.lock = threading.Lock()
        self.closed = threading.Event()
        self.submitted = 0
        self.finished = 0
        self.late = 0
        """The number of unfinished calls that were submitted after the end of the main thread."""
        self.is_guarded = False


class WorkerThreads:
    """At most `count` threads, which start on demand with `initializer`. They end when the pool is closed or freed.

    Once `must_finish` is set, the program waits for their calls even after Ctrl-C.

    Once the main thread has ended, calls are refused, or peers could keep the program alive forever. With
    `outlasts_main_thread` they are run for the program's other threads, but do not delay its exit.
    """

    def __init__(
        self,
        count: int,
        name: str,
        initializer: Callable[[], object],
        must_finish: Flag,
        outlasts_main_thread: bool = False,
    ) -> None:
        self._outlasts_main_thread = outlasts_main_thread
        self._count = count
        self._name = name
        self._initializer = initializer
        self._calls: _Calls = queue.SimpleQueue()  # looked up now, since gevent replaces it
        self._progress = _Progress(must_finish)
        self._workers: list[threading.Thread] = []
        self._guard: threading.Thread | None = None
        weakref.finalize(self, self._calls.put, None).atexit = False

    def submit(self, call: Callable[[], object]) -> None:
        """Run a call. Raises RuntimeError when there is no thread and none can be started, or when the program ends."""
        progress = self._progress
        with progress.lock:
            is_late = not threading.main_thread().is_alive()
            if progress.closed.is_set() or (is_late and not self._outlasts_main_thread):
                raise RuntimeError("its worker threads were shut down")
            try:
                self._start_threads()
            except RuntimeError:
                if not self._workers:
                    raise
            if is_late:
                progress.late += 1
                call = partial(_run_late, call, progress)
            progress.submitted += 1  # first, because a signal can be handled right after `put`
            self._calls.put(call)

    def close(self, done: bool) -> None:
        """End the threads. If all calls are `done`, wait for that; otherwise drop those that have not begun."""
        progress = self._progress
        with progress.lock:
            progress.closed.set()
            with contextlib.suppress(queue.Empty):
                while not done:
                    if self._calls.get_nowait() is not None:
                        progress.finished += 1
        self._calls.put(None)
        if done:
            for thread in filter(None, [*self._workers, self._guard]):
                thread.join()

    def _start_threads(self) -> None:
        progress = self._progress
        unfinished = progress.submitted - progress.finished
        if len(self._workers) <= unfinished and len(self._workers) < self._count:
            name = f"{self._name}_{len(self._workers)}"
            arguments = self._calls, progress, self._initializer
            worker = threading.Thread(target=_work, args=arguments, name=name, daemon=True)
            worker.start()
            self._workers.append(worker)
        if not progress.is_guarded:
            guard = threading.Thread(target=_delay_exit, args=(progress,), name="laila-exit", daemon=False)
            guard.start()
            self._guard = guard
            progress.is_guarded = True


def _work(calls: _Calls, progress: _Progress, initializer: Callable[[], object]) -> None:
    initializer()
    while (call := calls.get()) is not None:
        try:
            call()
        except BaseException:
            log.exception("a call in a worker thread has failed")
        del call  # it may hold a large record
        with progress.lock:
            progress.finished += 1
    calls.put(None)  # for the next worker


def _run_late(call: Callable[[], object], progress: _Progress) -> None:
    try:
        call()
    finally:
        with progress.lock:
            progress.late -= 1


def _delay_exit(progress: _Progress) -> None:
    finished = progress.finished
    progressed_at = time.monotonic()
    while True:
        if progress.closed.is_set():
            time.sleep(_CHECK_INTERVAL / 10)
        else:
            progress.closed.wait(_CHECK_INTERVAL)
        with progress.lock:
            if progress.finished + progress.late >= progress.submitted:
                progress.is_guarded = False
                return
        if progress.finished != finished:
            finished = progress.finished
            progressed_at = time.monotonic()
        if progress.must_finish.is_set or threading.main_thread().is_alive():
            continue
        is_stuck = time.monotonic() > progressed_at + interrupts.patience()
        if is_stuck and interrupts.follows_ctrl_c():
            interrupts.note_silence()
            log.warning(
                "Ctrl-C has ended calls that a server has not answered; their writes may not have been made"
            )
            return
