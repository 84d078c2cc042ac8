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
import io
import json
import os
import re
import runpy
import select
import selectors
import signal
import socket
import subprocess
import sys
import threading
import time
import traceback
import warnings
import weakref
from collections.abc import Callable, Sequence
from pathlib import Path
from types import CodeType, ModuleType
from typing import IO, Any, NoReturn, Self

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
    "laila.agents",
    "laila.stores.replicated.store",
    "laila.stores.shared",
    "laila.system.files.volume_verdict",
)
HELPERS = {
    r"-m laila\.cli\.main lab client ": (
        "laila.cli.lab.client",
        "numpy",
        *(f"laila.promises.clients.{name}" for name in ("files", "node", "replicas", "volume")),
    ),
    r"-m laila\.cli\.main volume probe |\S+/broken_agent\.py ": (
        "laila.cli.volume",
        "laila.locks.volumecheck.service",
    ),
    r"-m laila\.lab\.drivers\.process\.proxy ": ("laila.lab.remote.exchanges", "laila.lab.drivers.registry"),
    r"-BIS \S+\.pyz supervisor keep ": ("laila.lab.remote.supervisor",),
    r"-Pm laila\.lab\.remote fault-agent ": (
        "laila.lab.remote.fault_agent.main",
        "laila.lab.remote.interceptor",
    ),
}
"""The arguments of the programs that a lab starts around its nodes, and the modules that they need."""
AUDIT_EVENT = "tests.forked"
_POPEN = subprocess.Popen
_ROOM = " " * 16384
"""Reserves space in the server's arguments and environment, which its children overwrite with their own."""
_starting = threading.Lock()
_inherited: list[socket.socket] = []


class ForkedProcess:
    """Runs `[sys.executable, "-m" | "-c" | SCRIPT, …]`, which may have `-W error` first, with the interface of `Popen`.

    `imports` are further modules that the server imports before it forks.
    """

    def __init__(
        self,
        args: Sequence[Any],
        *,
        imports: Sequence[str] = (),
        stdin: Any = None,
        stdout: Any = None,
        stderr: Any = None,
        cwd: Any = None,
        env: dict[str, str] | None = None,
        text: bool = False,
        start_new_session: bool = False,
    ) -> None:
        assert args[0] == sys.executable
        sys.audit(AUDIT_EVENT, sys.executable, args)
        self.args, self.returncode, self._text = args, None, text
        self._waiting = threading.Lock()
        self._output: dict[IO[Any], bytearray] = {}
        words, environment = [str(word) for word in args[1:]], dict(os.environ if env is None else env)
        request = [words, str(cwd or Path.cwd()), environment, start_new_session, imports]
        report, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with contextlib.ExitStack() as sent:
            sent.enter_context(theirs)
            self.stdin, source = self._stream(0, stdin, sent)
            self.stdout, output = self._stream(1, stdout, sent)
            self.stderr, errors = self._stream(2, output if stderr == subprocess.STDOUT else stderr, sent)
            with _starting:
                descriptors = [source, output, errors, theirs.fileno(), server().fileno()]
                socket.send_fds(server(), [json.dumps(request).encode()], descriptors)
        self._report = report
        weakref.finalize(self, report.close)
        self.pid = int(report.recv(32))

    def _stream(self, number: int, given: Any, sent: contextlib.ExitStack) -> tuple[IO[Any] | None, int]:
        """Return this end of a standard stream if it is a pipe, and the descriptor for the program."""
        if given == subprocess.DEVNULL:
            return None, sent.enter_context(Path(os.devnull).open("r+b")).fileno()
        if given != subprocess.PIPE:
            return None, number if given is None else given if isinstance(given, int) else given.fileno()
        reading, writing = os.pipe()
        ours, theirs, mode = (reading, writing, "r") if number else (writing, reading, "w")
        sent.callback(os.close, theirs)
        file = os.fdopen(ours, f"{mode}b")
        return io.TextIOWrapper(file, "utf-8", write_through=True) if self._text else file, theirs

    def poll(self) -> int | None:
        with self._waiting, contextlib.suppress(BlockingIOError):
            if self.returncode is None:
                # The status is left in the socket, so that it wakes every thread that waits.
                status = self._report.recv(32, socket.MSG_DONTWAIT | socket.MSG_PEEK)
                self.returncode = os.waitstatus_to_exitcode(int(status))
                self._report.close()
        return self.returncode

    def wait(self, timeout: float | None = None) -> int:
        with self._waiting:
            if self.returncode is not None:
                return self.returncode
            report = self._report.dup()  # another thread's `poll` may close the original
        with report, selectors.PollSelector() as selector:
            selector.register(report, selectors.EVENT_READ)
            selector.select(timeout)
        if (code := self.poll()) is None:
            raise subprocess.TimeoutExpired(self.args, timeout or 0.0)
        return code

    def communicate(self, input: Any = None, timeout: float | None = None) -> tuple[Any, Any]:
        deadline = None if timeout is None else time.monotonic() + timeout

        def left() -> float | None:
            return None if deadline is None else max(0.0, deadline - time.monotonic())

        unsent = memoryview(input.encode() if isinstance(input, str) else input or b"")
        with selectors.PollSelector() as selector:
            for file in (self.stdin, self.stdout, self.stderr):
                if file is not None and not file.closed:
                    selector.register(
                        file, selectors.EVENT_WRITE if file is self.stdin else selectors.EVENT_READ
                    )
            while selector.get_map():
                if not (ready := selector.select(left())):
                    raise subprocess.TimeoutExpired(self.args, timeout or 0.0)
                for (file, descriptor, *_), _ in ready:
                    if file is self.stdin:
                        unsent = more = _write_some(file, unsent)
                    else:
                        more = os.read(descriptor, 1 << 16)
                        self._output.setdefault(file, bytearray()).extend(more)
                    if not more:
                        selector.unregister(file)
                        with contextlib.suppress(BrokenPipeError):
                            file.close()
        self.wait(left())
        return self._collected(self.stdout), self._collected(self.stderr)

    def _collected(self, file: IO[Any] | None) -> str | bytes | None:
        if file is None:
            return None
        data = bytes(self._output.get(file, b""))
        return data.decode().replace("\r\n", "\n").replace("\r", "\n") if self._text else data

    def send_signal(self, number: int) -> None:
        if self.poll() is None:
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.pid, number)

    def terminate(self) -> None:
        self.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        for file in filter(None, (self.stdout, self.stderr, self.stdin)):
            with contextlib.suppress(BrokenPipeError):
                file.close()
        self.wait()


def _write_some(file: IO[Any], data: memoryview) -> memoryview:
    """Write as much as a writable pipe takes without blocking. Return the rest, which is empty if nobody reads."""
    try:
        file.flush()
        return data[os.write(file.fileno(), data[: select.PIPE_BUF]) :]
    except BrokenPipeError:
        return data[:0]


class _NewInterpreter(_POPEN):
    def __init__(self, args: Sequence[Any], *, imports: Sequence[str] = (), **options: Any) -> None:
        super().__init__(args, **options)


Forked = ForkedProcess if os.uname().sysname == "Linux" else _NewInterpreter
"""The server needs pidfd and SOCK_SEQPACKET."""


class _PopenOrFork(_POPEN):
    def __new__(cls, args: Any = (), *more: Any, **options: Any) -> Any:
        is_python = cls is _PopenOrFork and isinstance(args, list | tuple) and args[0] == sys.executable
        if is_python and "LD_PRELOAD" not in (options.get("env") or ()):
            for pattern, imports in HELPERS.items():
                if re.match(pattern, "".join(f"{word} " for word in args[1:])):
                    text = bool(options.pop("errors", None)) | options.pop("text", False)
                    return ForkedProcess(args, imports=imports, text=text, **options)
        return super().__new__(cls)


def fork_helpers() -> None:
    """From now on, fork the HELPERS that this process starts, and let the keepers fork their laila nodes.

    A lab of three nodes has up to twenty helpers, whose starts were half of the processor time of its test. They start
    as new interpreters in containers, over ssh, in the guest, and everywhere with `--thorough`.
    """
    if not THOROUGH and Forked is ForkedProcess:
        subprocess.Popen = _PopenOrFork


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
def server() -> socket.socket:
    if _inherited:
        return _inherited[0]
    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    environment = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"} | {
        "ROOM": _ROOM
    }
    with theirs:
        process = _POPEN(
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
            *streams, report, connection_to_server = descriptors
            if not (pid := os.fork()):
                for own, given in enumerate(streams):
                    os.dup2(given, own)
                _adopt(*request)
                os.write(report, b"%d" % os.getpid())
                requests.close()
                _share(connection_to_server)
                for other in (*descriptors, *children, *(one for _, one in children.values())):
                    os.close(other)
                return request[0]
            children[pidfd_of(pid)] = pid, report
            for given in (*streams, connection_to_server):
                os.close(given)


def _prepare_openssl() -> None:
    """OpenSSL builds its tables of algorithms on first use, which would take 8 ms in every child."""
    from laila.net.transport import tls
    from laila.trust import identity
    from laila.trust.secret import new_secret

    tls.make_context(identity.Identity.ephemeral(), new_secret(), server=True)


def _share(descriptor: int) -> None:
    """Let a forked controller fork its own helpers."""
    _inherited.append(socket.socket(fileno=os.dup(descriptor)))
    fork_helpers()


def pidfd_of(pid: int) -> int:
    if hasattr(os, "pidfd_open"):
        return os.pidfd_open(pid)
    # conda-forge's Python lacks the function. The system call has one number on all processors.
    return int(ctypes.CDLL(None).syscall(434, pid, 0))


_scripts: dict[bytes, CodeType] = {}


def _compiled(script: Path) -> CodeType:
    """Many tests write their own copy of the same script."""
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
        supervisor = importlib.import_module("laila.lab.remote.supervisor")
        supervisor.FILE = Path(
            words[1]
        )  # the server has imported it from the checkout, not from this zip file
        sys.exit(supervisor.main(words[3:]))
    if words[0] == "-I":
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
