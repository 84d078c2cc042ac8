"""Start Python programs by forking a process that has imported laila already.

A new interpreter needs 0.4 s of processor time for its imports, which a fork saves. The program is a real process
with its own arguments, environment, directory and streams. Use `subprocess` where the start itself matters: imports,
resident memory, variables that Python or the loader read. The same goes for the end: a forked program joins its threads
and runs its exit handlers, but does not finalize the objects that are left.
"""

from __future__ import annotations

import atexit
import contextlib
import ctypes
import functools
import gc
import importlib
import json
import os
import re
import runpy
import select
import signal
import socket
import subprocess
import sys
import threading
import traceback
import warnings
from collections.abc import Callable, Sequence
from pathlib import Path
from types import CodeType, ModuleType
from typing import Any, NoReturn

from tests.support.effort import THOROUGH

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
    "laila.pools.backends.filesystem",
    "laila.replication.pool",
    "laila.pools.backends.sqlite",
    "laila.replication.service",
    "laila.artifacts.stores.agents",
    "laila.artifacts.stores.replicated.store",
    "laila.artifacts.stores.shared",
    "laila.system.files.volume_verdict",
)
HELPERS = {
    r"-m laila\.cli\.main lab client ": (
        "laila.cli.lab.client",
        "numpy",
        *(f"laila.selfcheck.clients.{name}" for name in ("files", "node", "replicas", "volume")),
    ),
    r"-m laila\.cli\.main volume probe |\S+/broken_agent\.py ": (
        "laila.cli.volume",
        "laila.locks.volumecheck.service",
    ),
    r"-m laila\.lab\.drivers\.process\.proxy ": ("laila.lab.remote.exchanges", "laila.lab.drivers.registry"),
    r"-BIS \S+/supervisor\.py keep ": (),
    r"-Pm laila\.lab\.remote\.fault_agent ": ("laila.lab.remote.fault_agent", "laila.lab.remote.interceptor"),
}
"""The arguments of the programs that a lab starts around its nodes, and the modules that they need."""
_ROOM = " " * 16384
"""Reserves space in the server's arguments and environment, which its children overwrite with their own."""
_starting = threading.Lock()
_inherited: list[socket.socket] = []


class Forked(subprocess.Popen):
    """A `Popen` for `[sys.executable, "-m" | "-c" | SCRIPT, …]`, which may have `-W error` first.

    `imports` are further modules that the server imports before it forks.
    """

    _report: socket.socket | None = None

    def __init__(self, args: Sequence[Any], *, imports: Sequence[str] = (), **options: Any) -> None:
        assert options.keys() <= {"stdin", "stdout", "stderr", "cwd", "env", "text"}
        assert args[0] == sys.executable
        self._imports = imports
        super().__init__(args, **options)

    def __del__(self) -> None:
        super().__del__()
        if self._report is not None:
            self._report.close()

    def _execute_child(self, args: Sequence[Any], *more: Any) -> None:
        cwd, env, pipes, new_session = more[4], more[5], more[9:15], more[20]
        streams = [own if given == -1 else given for own, given in enumerate((pipes[0], pipes[3], pipes[5]))]
        words, environment = [str(word) for word in args[1:]], dict(os.environ if env is None else env)
        request = [words, str(cwd or Path.cwd()), environment, new_session, self._imports]
        self._report, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with theirs, _starting:
            descriptors = [*streams, theirs.fileno(), _server().fileno()]
            socket.send_fds(_server(), [json.dumps(request).encode()], descriptors)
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


class _Helper(Forked):
    __init__ = subprocess.Popen.__init__


def fork_helpers() -> None:
    """From now on, fork the HELPERS that this process starts, and let the keepers fork their laila nodes.

    A lab of three nodes has up to twenty helpers, whose starts were half of the processor time of its test. They start
    as new interpreters in containers, over ssh, in the guest, and everywhere with `--thorough`.
    """
    if THOROUGH or os.uname().sysname != "Linux":
        return

    def new(cls: type[subprocess.Popen], args: Any = (), *more: Any, **options: Any) -> subprocess.Popen:
        is_python = cls is subprocess.Popen and isinstance(args, list | tuple) and args[0] == sys.executable
        if is_python and "LD_PRELOAD" not in (options.get("env") or ()):
            for pattern, imports in HELPERS.items():
                if re.match(pattern, "".join(f"{word} " for word in args[1:])):
                    helper = object.__new__(_Helper)
                    helper._imports = imports
                    return helper
        return object.__new__(cls)

    subprocess.Popen.__new__ = new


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
    if _inherited:
        return _inherited[0]
    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    environment = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"} | {
        "ROOM": _ROOM
    }
    with theirs:
        process = subprocess.Popen(
            [sys.executable, "-m", __name__, _ROOM],
            stdin=theirs,
            cwd=Path(__file__).parents[2],
            env=environment,
        )

    def end() -> None:
        ours.close()
        process.kill()
        process.wait()

    atexit.register(end)
    return ours


def _serve() -> list[str]:
    """Fork for each request, and report pid and exit status. Returns in the children, with their arguments."""
    requests = socket.socket(fileno=os.dup(0))
    children: dict[int, tuple[int, int]] = {}
    _prepare_openssl()
    while True:
        for ready in select.select([requests, *children], [], [])[0]:
            if ready is not requests:
                pid, report = children.pop(ready)
                status = os.waitpid(pid, 0)[1]
                with socket.socket(fileno=report) as connection, contextlib.suppress(ConnectionError):
                    connection.sendmsg([b"%d" % status], [], socket.MSG_NOSIGNAL)
                os.close(ready)
                continue
            data, descriptors, _, _ = socket.recv_fds(requests, 1 << 18, 5)
            if not data:
                sys.exit()
            *request, imports = json.loads(data)
            for name in (*MODULES, *imports):
                importlib.import_module(name)
            for script in (word for word in request[0][:2] if word.endswith(".py")):
                _compiled(Path(request[1], script))
            gc.freeze()
            *streams, report, server = descriptors
            if not (pid := os.fork()):
                for own, given in enumerate(streams):
                    os.dup2(given, own)
                _adopt(*request)
                os.write(report, b"%d" % os.getpid())
                requests.close()
                _share(server)
                for other in (*descriptors, *children, *(one for _, one in children.values())):
                    os.close(other)
                return request[0]
            children[_pidfd(pid)] = pid, report
            for given in (*streams, server):
                os.close(given)


def _prepare_openssl() -> None:
    """OpenSSL builds its tables of algorithms on first use, which would take 8 ms in every child."""
    from laila.peering.transport import identity, tls
    from laila.system.secret import new_secret

    tls.make_context(identity.Identity.ephemeral(), new_secret(), server=True)


def _share(server: int) -> None:
    """Let a forked controller fork its own helpers."""
    _inherited.append(socket.socket(fileno=os.dup(server)))
    fork_helpers()


def _pidfd(pid: int) -> int:
    if hasattr(os, "pidfd_open"):
        return os.pidfd_open(pid)
    # conda-forge's Python lacks the function. The system call has one number on all processors.
    return int(ctypes.CDLL(None).syscall(434, pid, 0))


_scripts: dict[bytes, CodeType] = {}


def _compiled(script: Path) -> CodeType:
    """Each lab has its own copy of the same script."""
    if (source := script.read_bytes()) not in _scripts:
        _scripts[source] = compile(source, script, "exec", dont_inherit=True)
    return _scripts[source]


def _adopt(words: list[str], cwd: str, env: dict[str, str], new_session: bool) -> None:
    """Take the program's place, also in /proc, where a lab finds its processes by their environment."""
    if new_session:
        os.setsid()
    os.chdir(cwd)
    os.environ.clear()
    os.environ.update(env)
    sys.orig_argv = [sys.executable, *words]
    bounds = map(int, Path("/proc/self/stat").read_text().rpartition(")")[2].split()[45:49])
    for items in (sys.orig_argv, map("=".join, env.items())):
        start, length = (first := next(bounds)), next(bounds) - first
        ctypes.memmove(start, os.fsencode("\0".join(items))[: length - 1].ljust(length, b"\0"), length)


def _spawn_node(
    spawn: Callable[..., int], program: str, argv: list[str], env: dict[str, str], **options: Any
) -> int:
    """Take the place of `os.posix_spawn` in a keeper, which has imported all that a node needs."""
    if argv[:4] != [sys.executable, "-m", "laila.cli.main", "node"] or "LD_PRELOAD" in env:
        return spawn(program, argv, env, **options)
    if pid := os.fork():
        return pid
    (_, _, log, flags, mode), _ = options["file_actions"]
    with os.fdopen(os.open(log, flags, mode), "wb") as file:
        for stream in (1, 2):
            os.dup2(file.fileno(), stream)
    _adopt(argv[1:], ".", env, new_session=True)
    signal.pthread_sigmask(signal.SIG_SETMASK, ())
    try:
        _run(argv[1:])
    except BaseException:  # it must not return into the keeper's code
        traceback.print_exc()
        _exit(1)


def _run(words: list[str]) -> NoReturn:
    try:
        _become(words)
    except SystemExit as end:
        if not isinstance(end.code, int):
            raise
        _exit(end.code)
    _exit(0)


def _become(words: list[str]) -> None:
    for number, name in enumerate(("stdin", "stdout", "stderr")):  # the old ones know the server's files
        mode, errors = "w" if number else "r", "backslashreplace" if number == 2 else None
        setattr(sys, name, open(number, mode, 1 if number == 2 else -1, "utf-8", errors, closefd=False))  # noqa: SIM115
    if words[0] == "-Pm":
        words[0] = "-m"
    if words[0] == "-BIS":
        os.posix_spawn = functools.partial(_spawn_node, os.posix_spawn)
    if words[0] in ("-I", "-BIS"):
        del words[0]
    elif paths := os.environ.get("PYTHONPATH"):  # it may have the mutants of a node
        sys.path[1:1] = paths.split(os.pathsep)
        sys.modules.pop("sitecustomize", None)
        with contextlib.suppress(ModuleNotFoundError):
            importlib.import_module("sitecustomize")
    if os.environ.get("PYTHONUNBUFFERED"):
        sys.stdout.reconfigure(line_buffering=True)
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
        main = sys.modules["__main__"] = ModuleType("__main__")
        main.__file__ = words[0]
        exec(_compiled(Path(words[0])), vars(main))  # noqa: S102


def _exit(code: int) -> NoReturn:
    """Exit without freeing the modules, which would copy every page that is shared with the server."""
    threading._shutdown()
    atexit._run_exitfuncs()
    for stream in sys.stdout, sys.stderr:
        with contextlib.suppress(OSError, ValueError):
            stream.flush()
    os._exit(code)


if __name__ == "__main__":
    _run(_serve())
