"""The guard: a program that runs a command, and ends only when the command and all of its descendants have ended.

It imports only the standard library, so that it starts quickly and has no threads. It never prints, because a full pipe
could keep it from stopping the command. Its one argument is the descriptor of a socket to the wrapper, on which each
message is a line of JSON:

    wrapper: {"command": ["./report.sh"], "grace": 2.0, ...}      a Job
    wrapper: {"lease_end": 5012.3}                                after each renewal; 0 when the lock is lost
    wrapper: {"signal": 15, "from_terminal": false}
    guard:   {"exit_code": -15, "lock_lost": false, ...}          an Outcome

With that lease and no further renewal, the descendants get SIGTERM at 5010.3 and SIGKILL at 5012.3, by `now`. They get
the same two signals shortly after the command has exited, and when the wrapper has died.

On Linux the guard is a subreaper: an orphan becomes its child, even after `setsid` or a double fork. So it has no
descendants exactly when it has no children. Elsewhere it can only reach the command's process group.
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import fcntl
import json
import math
import os
import select
import signal
import socket
import stat
import sys
import time
from collections.abc import Collection
from typing import Any, NamedTuple, NoReturn

POLL_INTERVAL = 0.1
"""The longest sleep in seconds. A timeout does not count the time for which the machine is suspended."""
NOT_EXECUTABLE = 126
NOT_FOUND = 127
"""The exit codes of a shell for a command that it cannot run."""
KEYBOARD_SIGNALS = (signal.SIGINT, signal.SIGQUIT)
_LINGER = 0.2
"""Seconds for which a descendant may outlive the command, as a `tee` on its output does."""
_PR_SET_PDEATHSIG = 1
_PR_SET_CHILD_SUBREAPER = 36
_CLOCK = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)


class Job(NamedTuple):
    """What the wrapper asks for."""

    command: list[str]
    grace: float
    """Seconds between SIGTERM and SIGKILL."""
    lease_end: float
    """The time, by `now`, until which the lock is known to be held."""
    descriptor: int | None
    """An inherited file or socket that keeps the lock held while it is open."""
    lock_outlives_wrapper: bool


class Outcome(NamedTuple):
    """The guard's report, once the command and its descendants have ended."""

    exit_code: int
    """The command's, or the negated number of the signal that ended it."""
    lock_lost: bool
    """Whether the command was stopped because the lock was lost, or about to be."""
    left_processes: bool = False
    """Whether the command exited by itself, and descendants had to be stopped."""


def now() -> float:
    """Return the time in seconds by a clock that all processes share, and that runs while the machine is suspended."""
    return time.clock_gettime(_CLOCK)


def adopt_orphans() -> None:
    """Make this process the parent of each descendant that loses its own. Only Linux can."""
    _prctl(_PR_SET_CHILD_SUBREAPER, 1)


def _prctl(option: int, value: int) -> None:
    prctl = getattr(ctypes.CDLL(None, use_errno=True), "prctl", None)
    if prctl is not None and prctl(option, *map(ctypes.c_ulong, (value, 0, 0, 0))):
        raise OSError(ctypes.get_errno(), f"prctl: {os.strerror(ctypes.get_errno())}")


def descendants(excluding: Collection[int] = ()) -> list[int]:
    """Return the running descendants of this process, parents first, without those in `excluding` and theirs.

    The list is empty if there is no /proc, or if it shows another PID namespace.
    """
    try:
        if os.readlink("/proc/self") != str(os.getpid()):  # noqa: PTH115  # pathlib is slow to import
            return []
    except OSError:
        return []
    children: dict[int, list[int]] = {}
    for name in filter(str.isdecimal, os.listdir("/proc")):  # noqa: PTH208  # as above
        # The process may have ended since the listing.
        with contextlib.suppress(OSError, IndexError), open(f"/proc/{name}/stat", "rb") as file:  # noqa: PTH123  # too
            parent = int(file.read().rpartition(b")")[2].split()[1])
            if int(name) not in excluding:
                children.setdefault(parent, []).append(int(name))
    found = children.pop(os.getpid(), [])
    for pid in found:  # the list grows meanwhile
        found.extend(children.pop(pid, ()))
    return found


def send_signal(pid: int, number: int) -> bool:
    """Signal a process, or a group if `pid` is negative. Return False if it has ended, or is another user's."""
    try:
        os.kill(pid, number)
    except ProcessLookupError, PermissionError:
        return False
    return True


class Guard:
    """Runs one job. `channel` is the socket to the wrapper."""

    def __init__(self, channel: socket.socket) -> None:
        self._channel = channel
        self._unread = b""
        while b"\n" not in self._unread:
            if not self._receive():
                sys.exit(1)  # the wrapper has died, and nothing runs yet
        line, _, self._unread = self._unread.partition(b"\n")
        self._job = Job(**json.loads(line))
        self._lease_end = self._job.lease_end
        self._kill_at = math.inf
        """When the grace ends; infinite until the descendants have got SIGTERM."""
        self._exit_code: int | None = None
        self._exited_at = math.inf
        self._left_processes = False
        self._lock_lost = False
        self._wrapper_died = False
        self._wrapper_group = os.getpgrp()
        # On a terminal the command stays in the wrapper's group, so that it can read, and gets Ctrl-C and Ctrl-Z.
        # Elsewhere it gets its own; otherwise a signal to the wrapper's group would reach it twice.
        self._has_own_group = not _has_terminal()
        self._connection = self._inherit_lock()
        self._poller = select.poll()
        self._poller.register(channel, select.POLLIN)
        if self._connection is not None:
            self._poller.register(self._connection, getattr(select, "POLLRDHUP", select.POLLHUP))
        self._pid = 0

    def _inherit_lock(self) -> int | None:
        """Return the lock's descriptor if it is a connection. The command inherits only a lock file."""
        descriptor = self._job.descriptor
        if descriptor is None or not stat.S_ISSOCK(os.fstat(descriptor).st_mode):
            return None
        os.set_inheritable(descriptor, False)  # it is logged in to a database
        return descriptor

    def run(self) -> Outcome:
        """Run the command, and return once it and all of its descendants have ended."""
        child_signals = _pipe_for_child_signals()
        self._poller.register(child_signals, select.POLLIN)
        adopt_orphans()
        if now() >= self._lease_end - self._job.grace:
            return Outcome(0, lock_lost=True)
        self._start()
        while self._reap():
            self._obey_messages()
            self._stop_if_due()
            self._sleep(child_signals)
        if self._lock_lost and self._connection is not None:
            # The server would keep the lock for a wrapper that is paused, although nothing runs under it any more.
            with contextlib.suppress(OSError), socket.socket(fileno=self._connection) as connection:
                connection.shutdown(socket.SHUT_RDWR)
        return Outcome(self._exit_code or 0, self._lock_lost, self._left_processes)

    # --- starting

    def _start(self) -> None:
        """Start the command, but let it run only after this process has left the wrapper's group and session."""
        lifeline, lifeline_end = os.pipe()  # the writing end stays open until this process dies
        gate, gate_end = os.pipe()
        self._pid = os.fork()
        if not self._pid:
            os.close(gate_end)
            os.close(lifeline_end)
            os.set_inheritable(lifeline, self._has_own_group)
            _execute(self._job.command, gate)
        if self._has_own_group:
            os.setpgid(self._pid, self._pid)
            _kill_group_at_close(lifeline, self._pid)
        os.setsid()
        os.write(gate_end, b"\n")
        for descriptor in (lifeline, gate, gate_end):
            os.close(descriptor)

    # --- watching

    def _reap(self) -> bool:
        """Collect the children that have ended, and return whether any descendant is left."""
        while True:
            try:
                pid, status = os.waitpid(-1, os.WNOHANG)
            except ChildProcessError:
                # Without a subreaper, only the group shows that there are orphans.
                return self._has_own_group and send_signal(-self._pid, 0)
            if not pid:
                return True
            if pid == self._pid and self._exit_code is None:
                self._exit_code = os.waitstatus_to_exitcode(status)
                self._exited_at = now()

    def _sleep(self, child_signals: int) -> None:
        """Sleep until a message comes, a child ends, the lock's connection closes, or the next signal is due."""
        due = min(self._kill_at, self._lease_end)
        if self._kill_at == math.inf:
            due -= self._job.grace
        seconds = min(max(due - now(), 0.01), POLL_INTERVAL)
        for descriptor, _ in self._poller.poll(seconds * 1000):
            if descriptor == child_signals:
                os.read(descriptor, 4096)
            elif descriptor == self._connection:  # the server has closed it, so the lock is free already
                self._poller.unregister(descriptor)
                self._lease_end = 0.0
            elif not self._receive():
                self._poller.unregister(descriptor)
                self._wrapper_died = True
                if not self._job.lock_outlives_wrapper:
                    self._lease_end = 0.0

    def _receive(self) -> bool:
        """Read from the wrapper, and return False if it has died."""
        data = self._channel.recv(1 << 16)
        self._unread += data
        return bool(data)

    def _obey_messages(self) -> None:
        *lines, self._unread = self._unread.split(b"\n")
        for message in map(json.loads, lines):
            if "signal" in message:
                self._forward(message["signal"], message["from_terminal"])
            elif self._lease_end > 0:  # a loss is final
                self._lease_end = message["lease_end"]

    def _forward(self, number: int, from_terminal: bool) -> None:
        if self._exit_code is not None:
            return
        with contextlib.suppress(ProcessLookupError):
            if from_terminal and os.getpgid(self._pid) == self._wrapper_group:
                return  # the terminal has sent it to the whole group
        # A shell that gets Ctrl-C waits for its child, which it expects to have got it too.
        to_group = self._has_own_group and number in KEYBOARD_SIGNALS
        send_signal(-self._pid if to_group else self._pid, number)

    # --- stopping

    def _stop_if_due(self) -> None:
        if self._kill_at == math.inf:
            is_lease_ending = now() >= self._lease_end - self._job.grace
            has_lingered = now() >= self._exited_at + _LINGER
            self._lock_lost = self._exit_code is None and is_lease_ending
            if has_lingered or is_lease_ending or self._wrapper_died:
                self._left_processes = has_lingered and (self._exit_code or 0) >= 0
                self._kill_at = now() + self._job.grace
                if now() < self._lease_end:
                    self._signal_descendants(signal.SIGTERM, signal.SIGCONT)
        if now() >= min(self._kill_at, self._lease_end):
            if self._has_own_group:  # at once, and no member can escape by forking
                send_signal(-self._pid, signal.SIGKILL)
            self._signal_descendants(signal.SIGKILL)

    def _signal_descendants(self, *numbers: int) -> None:
        targets = descendants()
        if not targets and self._has_own_group:
            targets = [-self._pid]
        elif not targets and self._exit_code is None:
            targets = [self._pid]
        for target in targets:
            for number in numbers:
                send_signal(target, number)


def _has_terminal() -> bool:
    try:
        os.close(os.open("/dev/tty", os.O_RDONLY | os.O_NONBLOCK))
    except OSError:
        return False
    return True


def _pipe_for_child_signals() -> int:
    """Return a descriptor that becomes readable when a child ends. Other signals stay blocked, and have no effect."""
    reading, writing = os.pipe()
    os.set_blocking(writing, False)
    signal.set_wakeup_fd(writing, warn_on_full_buffer=False)
    signal.signal(signal.SIGCHLD, lambda *_: None)
    signal.pthread_sigmask(signal.SIG_SETMASK, signal.valid_signals() - {signal.SIGCHLD})
    return reading


def _kill_group_at_close(reading: int, group: int) -> None:
    """Have Linux kill a process group when the other end of this pipe closes, provided that this end is still open."""
    if hasattr(fcntl, "F_SETSIG"):
        fcntl.fcntl(reading, fcntl.F_SETOWN, -group)
        fcntl.fcntl(reading, fcntl.F_SETSIG, signal.SIGKILL)
        fcntl.fcntl(reading, fcntl.F_SETFL, os.O_ASYNC)


def _execute(command: list[str], gate: int) -> NoReturn:
    """In the guard's forked child: become the command, once the guard has written to the pipe `gate`."""
    code = NOT_EXECUTABLE
    try:
        _prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
        if os.read(gate, 1):
            # Undo what Python has set up. A signal that the wrapper's caller ignores stays ignored, as under nohup.
            signal.signal(signal.SIGPIPE, signal.SIG_DFL)
            signal.signal(signal.SIGXFSZ, signal.SIG_DFL)
            if signal.getsignal(signal.SIGINT) != signal.SIG_IGN:
                signal.signal(signal.SIGINT, signal.SIG_DFL)
            signal.pthread_sigmask(signal.SIG_SETMASK, ())
            _replace_process(command)
    except OSError as error:
        if isinstance(error, FileNotFoundError):
            code = NOT_FOUND
        print(f"laila: cannot run {command[0]}: {error.strerror}", file=sys.stderr, flush=True)
    finally:
        os._exit(code)


def _replace_process(command: list[str]) -> None:
    """Like execvp(3), which unlike Python's function passes a script without `#!` to the shell."""
    try:
        os.execvp(command[0], command)  # noqa: S606  # the user's own command
    except OSError as error:
        if error.errno != errno.ENOEXEC:
            raise
        os.execv("/bin/sh", ["sh", "-c", 'exec "$@"', "sh", *command])  # noqa: S606  # as above


def send_message(channel: socket.socket, message: dict[str, Any]) -> None:
    """Send a message, unless the other process has died."""
    with contextlib.suppress(ConnectionError):
        channel.sendall(json.dumps(message).encode() + b"\n")


def main() -> None:
    with socket.socket(fileno=int(sys.argv[1])) as channel:
        channel.set_inheritable(False)
        send_message(channel, Guard(channel).run()._asdict())


if __name__ == "__main__":
    main()
