"""Starts a keeper process, and tells it about the renewals that this process makes itself."""

from __future__ import annotations

import contextlib
import io
import logging
import math
import os
import pickle
import signal
import socket
import subprocess
import sys
import sysconfig
import threading
import weakref
from collections.abc import Callable
from pathlib import Path
from typing import Any

from laila.agents.sigterm import forward_sigterm, stop_forwarding
from laila.system.runtime.clock import SYSTEM
from laila.system.runtime.forks import connected, unlocked_in_child
from laila.trust.keyring import ReloadingKeyring

log = logging.getLogger("laila.keeper")
_PROGRAM = Path(__file__).with_name("program.py")
_START_TIMEOUT = 60.0
_TASK = b"\0"
_NO_SIGPIPE = getattr(socket, "MSG_NOSIGNAL", 0)


class Keeper:
    """Renews a lease from another process while this one is silent, but neither dead nor stopped. Thread-safe.

    It steps in after half of `expiry` seconds without a `report`, and gives up after `max_silence` seconds. Its
    failures are only logged, because most work needs no keeper.

    Attributes:
        release: A picklable function that frees a task. The keeper calls it if SIGTERM does not end `call_guarded`.
    """

    def __init__(self, expiry: float, max_silence: float) -> None:
        self._expiry = expiry
        self._max_silence = max_silence
        self._starting = unlocked_in_child(threading.RLock())
        self._socket: socket.socket | None = None
        self._is_ready = False
        self._failed_at = -math.inf
        self._report = b""
        self.release: Callable[[str], object] | None = None
        self._events: tuple[socket.socket, socket.socket] | None = None
        """Datagrams for the keeper, and their receiving end. With that open here too, a write never fails."""
        connected.add(self)

    def report(self, renewed_at: float, renewal: Callable[[], object]) -> None:
        """Note a renewal that began at this monotonic time. `renewal` makes another one, and must be picklable."""
        self._report = f"{renewed_at} {_pickled(renewal).hex()} {_pickled(self.release).hex()}\n".encode()
        if (channel := self._socket) is None or not self._is_ready:
            return
        try:
            with contextlib.suppress(BlockingIOError):
                channel.sendall(self._report, _NO_SIGPIPE)
                if errors := channel.recv(1 << 16).decode(errors="replace").splitlines():
                    log.warning("the keeper has failed while this process was busy: %s", errors[0])
        except OSError:  # it was killed, and the next `start` replaces it
            self.stop()

    def call_guarded[T](self, task_id: str, function: Callable[[], T]) -> T:
        """Call a task's function. If SIGTERM arrives and it does not end, the keeper frees the task."""
        events = self._events
        if events is None or not forward_sigterm(events[0].fileno()):
            return function()
        pid = os.getpid()
        try:
            _send(events[0], _TASK + task_id.encode())
            return function()
        finally:
            if os.getpid() == pid:
                stop_forwarding()
                _send(events[0], _TASK)

    def start(self) -> None:
        """Start the process and wait until it is ready, unless it is running or there has been no report."""
        with self._starting:
            if self._socket or not self._report or SYSTEM.now() - self._failed_at < self._expiry:
                return
            try:
                self._start()
            except (OSError, ValueError, subprocess.SubprocessError) as error:
                self._failed_at = SYSTEM.now()
                log.warning(
                    "no keeper process was started (%s); choose an expiry above the longest call that holds the GIL",
                    error,
                )
            finally:
                if not self._is_ready:
                    self.stop()

    def stop(self) -> None:
        """End the process. A signal handler may call this."""
        if (channel := self._socket) is not None:
            self._socket = None
            with channel, contextlib.suppress(OSError):
                channel.shutdown(socket.SHUT_RDWR)

    def leave_to_parent(self) -> None:
        self._report = b""
        self.release = None
        self._events = None
        if self._socket is not None:
            self._socket.close()
            self._socket = None

    def _start(self) -> None:
        self._is_ready = False
        if getattr(sys, "frozen", False) or not sys.executable:
            raise FileNotFoundError("this program has no Python executable")
        if self._events is None:
            self._events = socket.socketpair(type=socket.SOCK_DGRAM)
            self._events[0].setblocking(False)
            self._events[1].setblocking(True)
            for end in self._events:
                weakref.finalize(self, end.close)
        channel, other_end = socket.socketpair()
        self._socket = channel
        weakref.finalize(self, channel.close)
        with other_end:
            other_end.setblocking(True)  # whatever the default timeout is
            channel.settimeout(_START_TIMEOUT)
            channel.sendall(self._report)
            self._spawn(other_end, self._events[1])
        with channel.makefile("rb", buffering=0) as answers:
            pid = int(answers.readline())
        with contextlib.suppress(ChildProcessError):
            os.waitpid(pid, os.WNOHANG)  # succeeds in the first process of a container, which adopts orphans
            threading.Thread(target=_reap, args=(pid,), name="laila-keeper", daemon=True).start()
        channel.setblocking(False)
        channel.sendall(self._report, _NO_SIGPIPE)
        self._is_ready = True

    def _spawn(self, channel: socket.socket, events: socket.socket) -> None:
        stat = Path("/proc/self/stat")
        arguments = (os.getpid(), stat.resolve() if stat.exists() else "", self._expiry, self._max_silence)
        import_path = os.pathsep.join(map(str, [*filter(None, sys.path), _PROGRAM.parents[3]]))
        # The keeper inherits the mask. systemd signals all processes of a service, whose worker may finish its task.
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
        try:
            subprocess.run(
                [_python(), "-S", "-P", _PROGRAM, *map(str, arguments), str(events.fileno())],
                pass_fds=[events.fileno()],
                stdin=channel.fileno(),
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                env=os.environ | {"PYTHONPATH": import_path},
                start_new_session=True,
                timeout=_START_TIMEOUT,
                check=True,
            )
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)


class _Pickler(pickle.Pickler):
    """Lets the keeper follow a rotation of the secret by itself: a worker that holds the GIL could not pass it on."""

    def reducer_override(self, value: object) -> Any:
        return value.reduce_for_child() if isinstance(value, ReloadingKeyring) else NotImplemented


def _python() -> str:
    """Return the interpreter. uWSGI embeds one, and names itself as the executable."""
    if "uwsgi" not in sys.modules:
        return sys.executable
    return f"{sysconfig.get_config_var('BINDIR')}/python{sysconfig.get_python_version()}"


def _send(events: socket.socket, datagram: bytes) -> None:
    with contextlib.suppress(OSError):  # the keeper is gone, and its queue is full
        events.send(datagram)


def _pickled(function: object) -> bytes:
    data = io.BytesIO()
    _Pickler(data).dump(function)
    return data.getvalue()


def _reap(pid: int) -> None:
    with contextlib.suppress(ChildProcessError):
        os.waitpid(pid, 0)
