"""The wrapper: waits for a lock, starts the guard, and tells it of each signal and of each renewal.

It takes over its process: signals stay blocked in all threads, and one thread collects them. Unlike a handler, that
shows who sent a signal, and it also works for PID 1, which the kernel spares from signals without a handler.
"""

from __future__ import annotations

import contextlib
import json
import math
import os
import queue
import resource
import signal
import socket
import sys
import threading
from collections.abc import Callable, Sequence
from typing import NamedTuple

from laila.errors import LailaError, LockLost, LockTimeout, LockUnavailable
from laila.locks.base import Deadline, Hold, Lock
from laila.locks.exclusive_run import guard
from laila.locks.exclusive_run.guard import KEYBOARD_SIGNALS, POLL_INTERVAL, Job, Outcome, send_message
from laila.system.runtime import interrupts
from laila.system.runtime.clock import SYSTEM

TOKEN_VARIABLE = "LAILA_LOCK_TOKEN"  # noqa: S105  # the name of a variable
GRACE_WITHOUT_LEASE = 2.0
"""The default grace in seconds for a lock that has no `ttl` to derive it from."""
RETRY_DELAY = 1.0
"""Seconds between a standby's attempts while the lock service is unavailable."""
_FAULTS = {signal.SIGBUS, signal.SIGFPE, signal.SIGILL, signal.SIGSEGV, signal.SIGSYS, signal.SIGTRAP}
FORWARDED_SIGNALS = signal.valid_signals() - _FAULTS - {signal.SIGKILL, signal.SIGSTOP, signal.SIGCHLD}
_JOB_CONTROL = {signal.SIGTSTP, signal.SIGTTIN, signal.SIGTTOU}
_FATAL_SIGNALS = FORWARDED_SIGNALS - _JOB_CONTROL - {signal.SIGCONT, signal.SIGURG, signal.SIGWINCH}
"""Those that end a process by default, and so end the wait for the lock."""
_TERMINAL_SIGNALS = (*KEYBOARD_SIGNALS, *_JOB_CONTROL, signal.SIGWINCH)
"""The signals that a terminal sends to its whole foreground group."""
_SI_KERNEL = 0x80


class ReceivedSignal(NamedTuple):
    number: int
    from_terminal: bool


class Wrapper:
    """Runs one command under a lock. Create it in the main thread, before any other thread has started."""

    def __init__(self, notify: Callable[[str], None]) -> None:
        self._notify = notify
        self._was_told_to_stop = False
        self._is_supervising = False
        self._events: queue.SimpleQueue[ReceivedSignal | Hold | BaseException] = queue.SimpleQueue()
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # if it were ignored, no child could be waited for
        collected: set[int] = {*FORWARDED_SIGNALS, signal.SIGCHLD}
        signal.pthread_sigmask(signal.SIG_BLOCK, collected)
        threading.Thread(target=self._collect, args=(collected,), name="laila-signals", daemon=True).start()

    def _collect(self, numbers: set[int]) -> None:
        while True:
            if hasattr(signal, "sigwaitinfo"):
                details = signal.sigwaitinfo(numbers)
                number = details.si_signo
                from_terminal = details.si_code == _SI_KERNEL
                if number in _JOB_CONTROL and details.si_pid in guard.descendants():
                    from_terminal = True  # an editor reads Ctrl-Z itself, and then stops its whole group
            else:  # macOS does not name the sender
                number = signal.sigwait(numbers)
                from_terminal = _is_in_foreground()
            if _is_fatal(number):
                self._was_told_to_stop = True
            if number in _JOB_CONTROL and (from_terminal or not self._is_supervising):
                _take_default_action(number)  # the shell waits until this process has stopped too
            self._events.put(ReceivedSignal(number, from_terminal and number in _TERMINAL_SIGNALS))

    def run(self, lock: Lock, command: Sequence[str], timeout: float | None, grace: float | None) -> int:
        """Run `command` while holding `lock`, and return its exit code. The caller then closes the lock's service.

        If a signal has ended the command or the wait for the lock, the result is its negated number; see `end_like`.

        Args:
            lock: The lock.
            command: The program and its arguments.
            timeout: Seconds to wait for the lock, or None for no limit.
            grace: Seconds between SIGTERM and SIGKILL, or None for the default of `Hold.wait_lost`.

        Raises:
            LockTimeout: Another copy held the lock for the whole `timeout`.
            LockLost: The command was stopped, because the lock was lost or could not be renewed.
            LockUnavailable: The service was still unavailable at the timeout.
            LailaError: The service refused the first request, as with LockRefused or AccessDenied.
            BadValue: `timeout` or `grace` is out of range.
        """
        if grace is None and lock.service.ttl == math.inf:
            grace = GRACE_WITHOUT_LEASE
        grace = lock.service.check_grace(grace)
        # Others see the purpose, so it leaves out the arguments, which may have secrets.
        standby = Standby(lock, Deadline(timeout), grace, command[0].rpartition("/")[2], self._notify)
        threading.Thread(target=self._acquire, args=(standby,), name="laila-standby", daemon=True).start()
        try:
            return self._run_once_acquired(lock, command, grace)
        finally:
            if self._was_told_to_stop:
                interrupts.note_interrupt()

    def _run_once_acquired(self, lock: Lock, command: Sequence[str], grace: float) -> int:
        while True:
            event = self._events.get()
            if isinstance(event, Hold):
                return self._supervise(lock, event, command, grace)
            if isinstance(event, BaseException):
                raise event
            if _is_fatal(event.number):
                return -event.number
            with contextlib.suppress(ChildProcessError):  # the first process of a container adopts orphans
                while os.waitpid(-1, os.WNOHANG)[0]:
                    pass

    def _acquire(self, standby: Standby) -> None:
        try:
            self._events.put(standby.acquire())
        except BaseException as error:
            self._events.put(error)

    def _supervise(self, lock: Lock, hold: Hold, command: Sequence[str], grace: float) -> int:
        self._is_supervising = True
        guard.adopt_orphans()
        unrelated = set(guard.descendants())  # such as those of a shell that has exec'd this program
        descriptor = hold._descriptor()
        lock_outlives_wrapper = descriptor is not None or lock.service.capabilities.leased
        job = Job(list(command), grace, _lease_end(hold), descriptor, lock_outlives_wrapper)
        channel, guard_end = socket.socketpair()
        with channel:
            with guard_end:
                pid = _start_guard(guard_end, descriptor, hold.token)
            try:
                send_message(channel, job._asdict())
                self._inform_guard(pid, channel, hold)
                outcome = _read_outcome(channel)
            except BaseException:
                _kill_descendants(unrelated)
                raise
        if outcome is None:
            _kill_descendants(unrelated)
            self._notify("the guard process has died, so the command was killed")
            return 128 + signal.SIGKILL
        if outcome.lock_lost and (revocation := lock.service._revocation()):
            raise LockLost(f"lock {lock.name!r} was lost, so {command[0]} was stopped: {revocation}")
        if outcome.lock_lost:
            raise LockLost(
                f"lock {lock.name!r} was lost or could not be renewed in time, so {command[0]} was stopped; start it "
                "again to wait for the lock"
            )
        if outcome.left_processes:
            self._notify(
                f"{command[0]} has exited, so the processes that it left running were stopped; run a daemon in the "
                "foreground"
            )
        return outcome.exit_code

    def _inform_guard(self, pid: int, channel: socket.socket, hold: Hold) -> None:
        """Send each signal and each renewal to the guard, until it has exited."""
        told = 0.0
        while _is_running(pid):
            lease_end = _lease_end(hold)
            if not math.isclose(lease_end, told, rel_tol=0, abs_tol=0.01):
                send_message(channel, {"lease_end": lease_end})
                told = lease_end
            with contextlib.suppress(queue.Empty):
                event = self._events.get(timeout=POLL_INTERVAL)
                if isinstance(event, ReceivedSignal) and event.number in FORWARDED_SIGNALS:
                    send_message(channel, {"signal": event.number, "from_terminal": event.from_terminal})


class Standby:
    """Waits for a lock, also through outages of its service, and says what it waits for."""

    def __init__(
        self, lock: Lock, deadline: Deadline, grace: float, purpose: str, notify: Callable[[str], None]
    ) -> None:
        self._lock = lock
        self._deadline = deadline
        self._grace = grace
        self._purpose = purpose
        self._notify = notify
        self._service_has_answered = False
        self._has_waited = False

    def acquire(self) -> Hold:
        """Return the hold. Raises as `Wrapper.run` does."""
        is_outage_reported = False
        while True:
            try:
                hold = self._try()
                if hold is None:
                    is_outage_reported = False
                    hold = self._wait()
                self._require_time_to_run(hold)
            except LailaError as error:
                if not self._is_outage(error) or self._deadline.expired or self._lock.service.closed:
                    raise
                if not is_outage_reported:
                    self._notify(f"waiting for the lock service: {error}")
                    is_outage_reported = True
                self._has_waited = True
                self._deadline.sleep(RETRY_DELAY)
            else:
                if self._has_waited:
                    self._notify(f"acquired lock {self._lock.name!r} with token {hold.token}")
                return hold

    def _is_outage(self, error: LailaError) -> bool:
        # Once the settings have worked, even a refusal is more likely to come from a server that is recovering.
        return error.retryable or self._service_has_answered

    def _try(self) -> Hold | None:
        try:
            return self._lock.acquire(0, purpose=self._purpose)
        except LockTimeout as error:
            if self._deadline.expired:
                raise
            self._service_has_answered = True
            self._has_waited = True
            holder = error.holder or "an unknown holder"
            self._notify(f"waiting for lock {self._lock.name!r}, which is held by {holder}")
            return None

    def _wait(self) -> Hold:
        seconds = self._deadline.remaining(math.inf)
        if seconds != math.inf:
            seconds = math.ceil(seconds * 10) / 10  # the message of a timeout shows it
        return self._lock.acquire(seconds, purpose=self._purpose)

    def _require_time_to_run(self, hold: Hold) -> None:
        if hold.wait_lost(0, grace=self._grace):
            hold.release()
            raise LockUnavailable(
                f"lock {self._lock.name!r} was granted so slowly that its lease had almost ended; try again, or use a "
                "larger ttl"
            )


def end_like(exit_code: int) -> int:
    """End this process by the signal that has ended its command, if one has. Otherwise return the exit code to use.

    A shell goes on with its script after Ctrl-C, unless its child has died of that signal.
    """
    if exit_code >= 0:
        return exit_code
    if sys.stdout is not None:
        sys.stdout.flush()
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))  # it could replace the command's core file
    if -exit_code != signal.SIGKILL:
        signal.signal(-exit_code, signal.SIG_DFL)
    _take_default_action(-exit_code)
    return 128 - exit_code  # no signal of its own ends the first process of a container


def _is_fatal(number: int) -> bool:
    return number in _FATAL_SIGNALS and signal.getsignal(number) != signal.SIG_IGN


def _take_default_action(number: int) -> None:
    mask = signal.pthread_sigmask(signal.SIG_UNBLOCK, [number])
    signal.raise_signal(number)
    signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def _lease_end(hold: Hold) -> float:
    """Return the time until which the lock is known to be held, by the guard's clock; 0 if it is lost."""
    asked = guard.now()  # first, so that a pause of this process cannot make the lease longer
    remaining = hold.remaining
    return asked + remaining if remaining else 0.0


def _start_guard(channel: socket.socket, descriptor: int | None, token: int) -> int:
    """Start the guard with the socket, the lock's descriptor and all that this process has inherited. Return its id."""
    channel.set_inheritable(True)
    if descriptor is not None:
        os.set_inheritable(descriptor, True)
    try:
        # The command is not in these arguments, so that `pkill -f` for the wrapper or the command spares the guard.
        arguments = [sys.executable, "-IS", guard.__file__, str(channel.fileno())]
        return os.posix_spawn(sys.executable, arguments, {**os.environ, TOKEN_VARIABLE: str(token)})
    finally:
        if descriptor is not None:
            os.set_inheritable(descriptor, False)


def _is_running(guard_pid: int) -> bool:
    """Whether the guard still runs. Continues it if it was paused, and collects other children, as PID 1 must."""
    while True:
        pid, status = os.waitpid(-1, os.WNOHANG | os.WUNTRACED)
        if not pid:
            return True
        if pid == guard_pid:
            if not os.WIFSTOPPED(status):
                return False
            os.kill(pid, signal.SIGCONT)


def _read_outcome(channel: socket.socket) -> Outcome | None:
    """Return the report of a guard that has exited, or None if it died without one."""
    try:
        line = channel.recv(4096, socket.MSG_DONTWAIT)
    except BlockingIOError, ConnectionError:
        return None
    return Outcome(**json.loads(line)) if line else None


def _kill_descendants(unrelated: set[int]) -> None:
    """Kill all descendants except the `unrelated` ones, and wait until they have ended."""
    while pids := guard.descendants(excluding=unrelated):
        for pid in pids:
            guard.send_signal(pid, signal.SIGKILL)
        SYSTEM.sleep(0.01)
        for pid in pids:
            with contextlib.suppress(ChildProcessError):  # its parent has not ended yet
                os.waitpid(pid, os.WNOHANG)


def _is_in_foreground() -> bool:
    try:
        with open("/dev/tty", "rb", buffering=0) as terminal:  # noqa: PTH123  # a device
            return os.tcgetpgrp(terminal.fileno()) == os.getpgrp()
    except OSError:
        return False
