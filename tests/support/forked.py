"""Start Python programs by forking a process that has imported laila already.

A new interpreter needs 0.4 s of processor time for its imports, which a fork saves. The program is a real process
with its own arguments, environment, directory and streams. Use `subprocess` where the start itself matters: imports,
resident memory, the command line in /proc, variables that Python or the loader read. The same goes for the end: a
forked program joins its threads and runs its exit handlers, but does not finalize the objects that are left.
"""

from __future__ import annotations

import atexit
import contextlib
import functools
import gc
import importlib
import json
import os
import runpy
import select
import socket
import subprocess
import sys
import threading
import warnings
from collections.abc import Sequence
from typing import Any

MODULES = (
    "encodings.idna",
    "pkgutil",
    "prometheus_client",
    "laila.cli.entries",
    "laila.cli.main",
    "laila.cli.node",
    "laila.cli.replicas",
    "laila.locks.flock",
    "laila.macros.defaults",
    "laila.node.daemon",
    "laila.peering.communication",
    "laila.pools.filesystem",
    "laila.pools.replicated",
    "laila.pools.sqlite",
    "laila.replication.service",
    "laila.stores.agents",
    "laila.stores.replicated.store",
    "laila.stores.shared",
    "laila.common.system.volume_verdict",
)
_starting = threading.Lock()


class Forked(subprocess.Popen):
    """A `Popen` for `[sys.executable, "-m" | "-c" | SCRIPT, …]`, which may have `-W error` first.

    `imports` are further modules that the server imports before it forks.
    """

    def __init__(self, args: Sequence[Any], *, imports: Sequence[str] = (), **options: Any) -> None:
        assert options.keys() <= {"stdin", "stdout", "stderr", "cwd", "env", "text"}
        assert args[0] == sys.executable
        self._imports = imports
        super().__init__(args, **options)

    def _execute_child(self, args: Sequence[Any], *more: Any) -> None:
        cwd, env, pipes = more[4], more[5], more[9:15]
        streams = [own if given == -1 else given for own, given in enumerate((pipes[0], pipes[3], pipes[5]))]
        words = [str(word) for word in args[1:]]
        request = [words, str(cwd or os.getcwd()), dict(os.environ if env is None else env), self._imports]  # noqa: PTH109
        self._report, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with theirs, _starting:
            socket.send_fds(_server(), [json.dumps(request).encode()], [*streams, theirs.fileno()])
        self.pid = int(self._report.recv(32))
        self._child_created = True
        self._close_pipe_fds(*pipes)

    def _try_wait(self, flags: int) -> tuple[int, int]:
        try:
            status = int(self._report.recv(32, socket.MSG_DONTWAIT if flags & os.WNOHANG else 0))
        except BlockingIOError:
            return 0, 0
        self._report.close()
        return self.pid, status

    def _internal_poll(self, _deadstate: int | None = None) -> int | None:
        try:
            return self.wait(0)
        except subprocess.TimeoutExpired:
            return None


if os.uname().sysname != "Linux":  # the server needs pidfd and SOCK_SEQPACKET: start a new interpreter
    del Forked._execute_child, Forked._try_wait, Forked._internal_poll


def run(
    args: Sequence[Any], *, stdin: bytes | None = None, timeout: float, **options: Any
) -> subprocess.CompletedProcess[Any]:
    """Run a program to its end, and capture both outputs."""
    pipe = subprocess.PIPE
    with Forked(args, stdin=pipe, stdout=pipe, stderr=pipe, **options) as process:
        try:
            out, err = process.communicate(stdin, timeout)
        finally:
            process.kill()
    return subprocess.CompletedProcess(args, process.returncode, out, err)


@functools.cache
def _server() -> socket.socket:
    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    root = os.path.dirname(os.path.dirname(os.path.dirname(__file__)))  # noqa: PTH120
    with theirs:
        process = subprocess.Popen([sys.executable, "-m", __name__], stdin=theirs, cwd=root)

    def end() -> None:
        ours.close()
        process.kill()
        process.wait()

    atexit.register(end)
    return ours


def _serve() -> list[Any]:
    """Fork for each request, and report pid and exit status. Returns in the children, with their request."""
    requests = socket.socket(fileno=os.dup(0))
    children: dict[int, tuple[int, int]] = {}
    while True:
        for ready in select.select([requests, *children], [], [])[0]:
            if ready is not requests:
                pid, report = children.pop(ready)
                status = os.waitpid(pid, 0)[1]
                with socket.socket(fileno=report) as connection:
                    connection.sendmsg([b"%d" % status], [], socket.MSG_NOSIGNAL)
                os.close(ready)
                continue
            data, descriptors, _, _ = socket.recv_fds(requests, 1 << 18, 4)
            if not data:
                sys.exit()
            *request, imports = json.loads(data)
            for name in (*MODULES, *imports):
                importlib.import_module(name)
            gc.freeze()
            *streams, report = descriptors
            if not (pid := os.fork()):
                for own, given in enumerate(streams):
                    os.dup2(given, own)
                requests.close()
                for other in (*descriptors, *children, *(one for _, one in children.values())):
                    os.close(other)
                return request
            os.write(report, b"%d" % pid)
            children[_pidfd(pid)] = pid, report
            for given in streams:
                os.close(given)


def _pidfd(pid: int) -> int:
    if hasattr(os, "pidfd_open"):
        return os.pidfd_open(pid)
    import ctypes  # conda-forge's Python lacks the function; the system call has one number on all processors

    return int(ctypes.CDLL(None).syscall(434, pid, 0))


def _become(words: list[str], cwd: str, env: dict[str, str]) -> None:
    os.chdir(cwd)
    os.environ.clear()
    os.environ.update(env)
    for number, name in enumerate(("stdin", "stdout", "stderr")):  # the old ones know the server's files
        mode, errors = "w" if number else "r", "backslashreplace" if number == 2 else None
        setattr(sys, name, open(number, mode, 1 if number == 2 else -1, "utf-8", errors, closefd=False))  # noqa: SIM115
    if words[0] == "-W":
        warnings.simplefilter(words[1])
        del words[:2]
    if words[0] == "-c":
        sys.argv = ["-c", *words[2:]]
        exec(compile(words[1], "<string>", "exec"), {"__name__": "__main__"})  # noqa: S102
    elif words[0] == "-m":
        sys.argv = words[1:]
        sys.modules.pop(words[1], None)  # else runpy warns
        runpy.run_module(words[1], run_name="__main__", alter_sys=True)
    else:
        sys.argv = words
        sys.path.insert(0, os.path.dirname(words[0]))  # noqa: PTH120
        runpy.run_path(words[0], run_name="__main__")


def _exit(code: int) -> None:
    """Exit without freeing the modules, which would copy every page that is shared with the server."""
    threading._shutdown()
    atexit._run_exitfuncs()
    for stream in sys.stdout, sys.stderr:
        with contextlib.suppress(OSError, ValueError):
            stream.flush()
    os._exit(code)


if __name__ == "__main__":
    try:
        _become(*_serve())
    except SystemExit as end:
        if not isinstance(end.code, int):
            raise
        _exit(end.code)
    _exit(0)
