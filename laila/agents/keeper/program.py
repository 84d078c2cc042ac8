"""The keeper process. It runs as a script, and imports almost nothing until its worker falls silent.

Its standard input is a socket. The worker sends a line for each of its own renewals: the monotonic time, and a pickled
function that renews the lease, in hex. The keeper sends its pid when it is ready, and then a line for each error.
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


class Worker:
    """The process that has started the keeper. `stat_path` is its file in /proc, if there is one."""

    def __init__(self, pid: str, stat_path: str) -> None:
        self._pid = pid
        self._stat = os.open(stat_path, os.O_RDONLY) if stat_path else None  # immune to a reuse of the pid
        self._loaded = b""
        self._receive()

    def listen(self) -> None:
        """Receive reports, and end the keeper with the last one, even if it is waiting for a server."""
        try:
            while True:
                self._receive()
        finally:
            os._exit(0)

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
        renewed_at, renewal = sys.stdin.readline().split()
        self._renewal = bytes.fromhex(renewal)
        self.renewed_at = float(renewed_at)


def keep(worker: Worker, expiry: float, max_silence: float) -> None:
    _thread.start_new_thread(worker.listen, ())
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


if __name__ == "__main__":
    try:
        if os.fork() == 0:  # so that `os.wait` in the worker does not wait for the keeper
            keep(Worker(sys.argv[1], sys.argv[2]), float(sys.argv[3]), float(sys.argv[4]))
    finally:
        os._exit(0)
