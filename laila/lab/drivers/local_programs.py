"""Programs on this machine that work with nodes: programs beside a process, fault agents, and clients of systems that
are not laila.

A topology's `[client]` names such a client (docs/lab-clients.md describes its requests and answers); it runs in the
node's container or here. A client on this machine ends when its node is killed or stopped, like a client beside the
node, because a restarted node may have another address. It gets the node in its arguments and in LAB_NODE, LAB_NUMBER
and LAB_ADDRESS.
"""

from __future__ import annotations

import contextlib
import os
import select
import signal
import subprocess
import threading
import time
from collections.abc import Mapping, Sequence
from pathlib import Path

from laila.errors import BadConfig, LabError
from laila.lab import supervisor
from laila.lab.line_channel import STDERR, STDOUT, LineChannel, Program
from laila.lab.topology import ClientSpec

LOOK = 0.2
"""Seconds between two checks of a silent program."""
FILES_DIR = "/tmp/laila-lab"  # noqa: S108  inside a container
LOOPBACK = "127.0.0.1"


def read_files(spec: ClientSpec) -> dict[str, bytes]:
    """The contents of the client's files, by plain name. Raises BadConfig when a file cannot be read, and when two have
    the same name.
    """
    found: dict[str, bytes] = {}
    for file in spec.files:
        path = Path(spec.directory) / file
        if path.name in found:
            raise BadConfig(f"two of the client's files are named {path.name}")
        try:
            found[path.name] = path.read_bytes()
        except OSError as error:
            raise BadConfig(f"the client's file {path} cannot be read: {error.strerror}") from error
    return found


def client_call(
    spec: ClientSpec, node: str, number: int, address: str, files: str
) -> tuple[list[str], dict[str, str]]:
    """The client's arguments, with their placeholders replaced (other braces stay as they are), and its environment."""
    known = {"node": node, "number": str(number), "address": address, "files": files}
    words = list(spec.argv)
    for name, value in known.items():
        words = [word.replace(f"{{{name}}}", value) for word in words]
    return words, {f"LAB_{name.upper()}": known[name] for name in ("node", "number", "address")}


class LocalProgram(Program):
    """A program of this machine in its own session. Every wait has a limit, also for a program that reads nothing, and
    for one that ended and left its outputs to a child.
    """

    def __init__(
        self,
        argv: Sequence[str],
        environment: Mapping[str, str],
        directory: Path | str | None = None,
    ) -> None:
        """Raises LabError when it cannot be started."""
        super().__init__()
        pipe = subprocess.PIPE
        try:
            self.process = subprocess.Popen(
                list(argv),
                stdin=pipe,
                stdout=pipe,
                stderr=pipe,
                env=dict(environment),
                cwd=directory or None,
                start_new_session=True,
            )
        except OSError as error:
            raise LabError(f"cannot run {argv[0]!r} on this machine: {error.strerror}") from error
        if not (self.process.stdin and self.process.stdout and self.process.stderr):
            raise AssertionError("a program without pipes has no output")
        self._stdin = self.process.stdin
        outputs = ((STDOUT, self.process.stdout), (STDERR, self.process.stderr))
        self._outputs = {output.fileno(): (stream, output) for stream, output in outputs}
        self._open = set(self._outputs)
        self._ending, self._cut = threading.Event(), threading.Event()
        os.set_blocking(self._stdin.fileno(), False)

    def send(self, data: bytes) -> None:
        rest, deadline = memoryview(data), time.monotonic() + self.deaf_after
        while rest:
            if self._ending.is_set():
                raise BrokenPipeError
            if _ready({self._stdin.fileno()}, select.POLLOUT):
                rest = rest[os.write(self._stdin.fileno(), rest) :]
            elif time.monotonic() > deadline:
                raise TimeoutError

    def end_input(self) -> bool:
        self._ending.set()
        with self.sending, contextlib.suppress(OSError):  # it ended first
            self._stdin.close()
        return True

    def receive(self) -> tuple[int, bytes]:
        while self._open and not self._cut.is_set():
            ended = self.process.poll() is not None  # checked first, so that its last output is read too
            ready = _ready(self._open, select.POLLIN)
            for number in sorted(ready, key=lambda number: -self._outputs[number][0]):  # stderr first
                if data := os.read(number, 1 << 16):
                    return self._outputs[number][0], data
                self._open.discard(number)
                break
            else:
                if ended:
                    break  # a child process keeps the outputs open
        return STDOUT, b""

    def wait(self, timeout: float) -> bool:
        with contextlib.suppress(subprocess.TimeoutExpired):
            self.process.wait(timeout)
        return self.process.returncode is not None

    def code(self) -> int:
        return self.process.wait()

    def end(self) -> None:
        """SIGKILL it and its children in the same session."""
        if self.process.poll() is None:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(self.process.pid, signal.SIGKILL)
        self.process.wait()

    def cut(self) -> None:
        self._cut.set()

    def close(self) -> None:
        self._cut.set()
        for _, output in self._outputs.values():
            output.close()


def _ready(numbers: set[int], what: int) -> list[int]:
    """The files that can be read or written, or have ended. Waits up to LOOK seconds."""
    poll = select.poll()
    for number in numbers:
        poll.register(number, what)
    return [number for number, _ in poll.poll(LOOK * 1000)]


class LocalPrograms:
    """Clients on this machine that work with the nodes of a run. The run's id is in their environment, where `laila lab
    gc` finds it.
    """

    def __init__(self, run_id: str) -> None:
        self._run_id = run_id
        self._open: dict[str, list[LocalProgram]] = {}

    def open(
        self, node: str, argv: Sequence[str], environment: Mapping[str, str], directory: str = ""
    ) -> LineChannel:
        more = {supervisor.RUN: self._run_id, "PYTHONUNBUFFERED": "1"}
        program = LocalProgram(argv, {**os.environ, **environment, **more}, directory)
        alive = [one for one in self._open.get(node, []) if one.process.poll() is None]
        self._open[node] = [*alive, program]
        return LineChannel(program)

    def end(self, node: str) -> None:
        """SIGKILL all that work on this node."""
        for program in self._open.pop(node, []):
            program.end()

    def end_all(self) -> None:
        for node in list(self._open):
            self.end(node)
