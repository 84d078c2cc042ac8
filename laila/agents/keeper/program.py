"""The keeper process. It runs as a script, and imports almost nothing until its worker falls silent.

Its standard input is a socket. The worker sends a line for each of its own renewals: the monotonic time, and two
pickled functions in hex, which renew the lease and free a task. The keeper sends its pid when it is ready, and then a
line for each error.

A second socket has datagrams: a null byte and the task's name when a function begins, and a null byte when it ends. Any
other one between them says that the worker has got SIGTERM.
"""

import _thread
import os
import sys
import time

_MIN_LAZY_EXPIRY = 20.0
"""The shortest expiry for which the keeper defers its imports.

A shorter expiry may leave no time for imports, so the keeper renews once before it reports that it is ready.
"""
_SOCKET = 0
_TASK = b"\0"
_GRACE = 0.2
"""Seconds in which a function that SIGTERM has reached usually ends. Its worker then frees the task itself."""


def _ends_within(events: int, seconds: float) -> bool:
    """Return whether the worker reports the end of its function."""
    import select

    waiting = select.poll()
    waiting.register(events, select.POLLIN)
    while waiting.poll(seconds * 1000):
        if os.read(events, 4096).startswith(_TASK):
            return True
    return False


class Worker:
    """The process that has started the keeper. `stat_path` is its file in /proc, if there is one."""

    def __init__(self, pid: str, stat_path: str) -> None:
        self._pid = pid
        self._stat = os.open(stat_path, os.O_RDONLY) if stat_path else None  # immune to a reuse of the pid
        self._loaded = b""
        self.releasing = _thread.allocate_lock()
        """Held while a task is being freed. That goes on if the worker is killed meanwhile."""
        self._receive()

    def listen(self) -> None:
        """Receive reports, and end the keeper with the last one, even if it is waiting for a server."""
        try:
            while True:
                self._receive()
        finally:
            self.releasing.acquire()
            os._exit(0)

    def follow_tasks(self, events: int) -> None:
        """Free the task whose function goes on after SIGTERM."""
        task = b""
        while True:
            datagram = os.read(events, 4096)
            if datagram.startswith(_TASK):
                task = datagram.removeprefix(_TASK)
            elif task:
                with self.releasing:
                    if not _ends_within(events, _GRACE / 2):
                        self._wake()
                        if not _ends_within(events, _GRACE):
                            self._release(task.decode())
                task = b""

    def _wake(self) -> None:
        """End the worker's system call. One that began just after SIGTERM arrived keeps Python from handling that."""
        import contextlib
        import signal

        with contextlib.suppress(ProcessLookupError):
            os.kill(int(self._pid), signal.SIGURG)

    def _release(self, task: str) -> None:
        import pickle

        try:
            if release := pickle.loads(self._pickled_release):  # noqa: S301  # only the worker can send it
                release(task)
        except Exception as error:  # then the claim ends with its lease
            os.write(_SOCKET, f"{error!r}\n".encode(errors="replace"))

    def state(self) -> bytes:
        """Return the letter that `ps` shows. Once the process is gone, return nothing or raise OSError."""
        if self._stat is not None:
            return os.pread(self._stat, 4096, 0).rpartition(b")")[2].split()[0]
        import subprocess

        command = ["/bin/ps", "-o", "state=", "-p", self._pid]
        return subprocess.run(command, capture_output=True, check=False).stdout.strip()[:1]

    def renew_lease(self) -> bytes:
        """Return a line that describes the error, if there is one."""
        import pickle

        try:
            if (renewal := self._renewal) != self._loaded:  # the function may keep a connection
                self._renew = pickle.loads(renewal)  # noqa: S301  # only the worker can send it
                self._loaded = renewal
            self._renew()
        except Exception as error:  # the next attempt may succeed
            return f"{error!r}\n".encode(errors="replace")
        return b""

    def _receive(self) -> None:
        renewed_at, renewal, release = sys.stdin.readline().split()
        self._pickled_release = bytes.fromhex(release)
        self._renewal = bytes.fromhex(renewal)
        self.renewed_at = float(renewed_at)


def keep(worker: Worker, expiry: float, max_silence: float, events: int) -> None:
    _thread.start_new_thread(worker.listen, ())
    _thread.start_new_thread(worker.follow_tasks, (events,))
    error = worker.renew_lease() if expiry < _MIN_LAZY_EXPIRY else b""
    os.write(_SOCKET, b"%d\n%s" % (os.getpid(), error))
    # A child that native code has forked may keep the socket open after the worker's death.
    while (state := worker.state()) not in (b"", b"Z", b"X"):
        silence = time.monotonic() - worker.renewed_at
        if silence < expiry / 2:
            time.sleep(expiry / 2 - silence)
            continue
        if silence < max_silence and state not in (b"T", b"t") and (error := worker.renew_lease()):
            os.write(_SOCKET, error)
        time.sleep(expiry / 4)
    worker.releasing.acquire()


if __name__ == "__main__":
    try:
        if os.fork() == 0:  # so that `os.wait` in the worker does not wait for the keeper
            keep(Worker(sys.argv[1], sys.argv[2]), float(sys.argv[3]), float(sys.argv[4]), int(sys.argv[5]))
    finally:
        os._exit(0)
