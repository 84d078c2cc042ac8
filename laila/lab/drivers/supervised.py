"""Nodes that are run by a supervisor (`laila.lab.remote.supervisor`).

The process and ssh drivers differ in how they reach the supervisor, and share everything in this module.
"""

from __future__ import annotations

import base64
import contextlib
import math
import secrets
import threading
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from laila.errors import DeadlineExceeded, LabError
from laila.lab.drivers.base import ALIVE, Driver, ExitStatus, Files, NodeState, require_state
from laila.lab.drivers.capabilities import Pausing
from laila.lab.drivers.client_connection import RemoteClient
from laila.lab.remote.supervisor import LEASE, NODE, RUN, SIGNAL_TIMEOUT, TOKEN, last_line
from laila.lab.topology import VolumeSpec
from laila.system.concurrency import wait_until
from laila.system.line_channel import LineChannel, Output, Program, run_to_end

_CHUNK = 1 << 19
"""Bytes of a file per message. A line of a channel holds at most 1 MiB."""
_HELLO_TIMEOUT = 30.0

Request = Callable[..., dict[str, Any]]
"""`request(node, op, **fields)` sends a request to a node's supervisor, and returns the result."""
Spawn = Callable[[str, Mapping[str, str], Sequence[str], bool], Program]
"""`spawn(node, marks, argv, stdin)` starts a program on a node, with the marks added to its environment."""


class SupervisorGone(LabError):
    """The supervisor cannot be reached: its host is gone."""


class SupervisorClient:
    """Sends requests to one supervisor, one at a time. It connects on demand, and reconnects after a lost connection.

    A request that was in flight when the connection was lost fails, because it is unknown whether it was executed.
    """

    def __init__(self, where: str, start: Callable[[], Program], python: str = "python3") -> None:
        self.where = where
        self._python = python
        self._start = start
        self._program: Program | None = None
        self._client: RemoteClient | None = None
        self._hello: dict[str, Any] = {}
        self._lock = threading.Lock()
        self._disconnected = threading.Event()

    def request(self, op: str, *, timeout: float = 30.0, **fields: Any) -> dict[str, Any]:
        """Send a request and return its result. Raises SupervisorGone, or LabError with the supervisor's message."""
        with self._lock:
            outcome = self._connect().call(op, timeout=timeout, **fields)
            if outcome.error in ("ClientGone", "NoAnswer"):
                self._disconnect()
                why = "was lost" if outcome.error == "ClientGone" else f"timed out after {timeout:g} s"
                raise SupervisorGone(f"the connection to {self.where} {why} ({op})")
        if not outcome.ok:
            raise LabError(f"{self.where}: {outcome.message}")
        return outcome.result

    def hello(self) -> dict[str, Any]:
        """Return the supervisor's description of its machine. Raises SupervisorGone."""
        with self._lock:
            self._connect()
            return self._hello

    def close(self) -> None:
        """Close the connection, which makes the supervisor exit. Unlike a lost connection, this ends no fault."""
        with self._lock:
            if self._client is not None:
                self._client.call("release")
            self._disconnect()

    def _connect(self) -> RemoteClient:
        if self._client is not None and not self._client.gone:
            return self._client
        self._disconnect()
        try:
            self._program = self._start()
        except LabError as error:
            raise SupervisorGone(str(error)) from error
        channel = LineChannel(self._program)
        client = RemoteClient(channel, self.where)
        hello = client.call("hello", timeout=_HELLO_TIMEOUT)
        if not hello.ok:
            why = (
                f"{self._python} on {self.where} cannot be used: {last_line(channel.stderr(), hello.message)}"
            )
            try:
                if self._program.wait(1.0):
                    self._program.code()
            except LabError as error:  # there was no connection
                why = str(error)
            self._disconnect()
            raise SupervisorGone(why)
        self._hello = hello.result
        self._client = client
        self._disconnected = threading.Event()
        threading.Thread(
            target=_renew, args=(client, self._disconnected), name=f"lease of {self.where}", daemon=True
        ).start()
        return client

    def _disconnect(self) -> None:
        self._disconnected.set()
        program, self._program = self._program, None
        self._client = None
        if program is not None:
            program.unblock()
            program.close()


def _renew(client: RemoteClient, disconnected: threading.Event) -> None:
    while not disconnected.wait(LEASE / 4) and not client.gone:
        client.call("renew", timeout=LEASE / 4)


def with_marks(marks: Mapping[str, str], argv: Sequence[str]) -> list[str]:
    """Return a command that runs a program with these variables in its initial environment."""
    return ["env", *(f"{name}={value}" for name, value in marks.items()), *argv]


class SupervisedNodes(Pausing):
    """Signals a driver's nodes and runs programs on them. Methods that `Driver` has too behave as documented there."""

    def __init__(self, driver: Driver, request: Request, spawn: Spawn) -> None:
        self._driver = driver
        self._request = request
        self._spawn = spawn

    def stop(self, name: str, grace: float) -> int:
        if self._driver.state(name) is NodeState.PAUSED:
            self.resume(name)
        require_state(self._driver, name, NodeState.RUNNING, "stop")
        self._request(name, "terminate")
        wait_until(lambda: self._driver.state(name) is NodeState.EXITED, grace)
        self._kill(name)
        if (code := self.exit_status(name).code) is None:
            raise LabError(f"the exit code of {name} is unknown: its keeper process is gone")
        return code

    def kill(self, name: str) -> None:
        require_state(self._driver, name, ALIVE, "kill")
        self._kill(name)

    def _kill(self, name: str) -> None:
        what = f"{name} to exit after SIGKILL"
        if survivors := self._request(name, "kill")["left"]:
            pids = ", ".join(map(str, survivors))
            raise DeadlineExceeded(f"waited {SIGNAL_TIMEOUT:g} s for {what}; still alive: {pids}")
        wait_until(
            lambda: self._driver.state(name) is NodeState.EXITED, SIGNAL_TIMEOUT, interval=0.02, what=what
        )

    def pause(self, name: str) -> None:
        require_state(self._driver, name, NodeState.RUNNING, "pause")
        if not self._request(name, "pause")["still"]:
            self._request(name, "resume")
            raise DeadlineExceeded(f"waited {SIGNAL_TIMEOUT:g} s for {name} to pause")

    def resume(self, name: str) -> None:
        require_state(self._driver, name, NodeState.PAUSED, "resume")
        self._request(name, "resume")

    def main_pid(self, name: str) -> int:
        if (pid := self._request(name, "state")["pid"]) is None:
            raise LabError(f"{name} is not running")
        return int(pid)

    def exit_status(self, name: str) -> ExitStatus:
        require_state(self._driver, name, NodeState.EXITED, "read the exit code of")
        with contextlib.suppress(SupervisorGone):
            return ExitStatus(self._request(name, "exit_code")["code"])
        return ExitStatus()

    def exec(self, name: str, argv: Sequence[str], timeout: float) -> Output:
        return run_to_end(
            self._start_program(name, argv, stdin=False), timeout, f"`{' '.join(argv)}` on {name}"
        )

    def open(self, name: str, argv: Sequence[str]) -> LineChannel:
        return LineChannel(self._start_program(name, argv, stdin=True))

    def _start_program(self, name: str, argv: Sequence[str], *, stdin: bool) -> Program:
        require_state(self._driver, name, NodeState.RUNNING, "run a program on")
        marks = {RUN: self._driver.run.run_id, NODE: name, TOKEN: secrets.token_hex(8)}
        try:
            return self._spawn(name, marks, argv, stdin)
        except LabError as error:
            raise LabError(f"cannot run {argv[0]!r} on {name}: {error}") from error


class SupervisedFiles(Files):
    """Files that the supervisor reads and writes.

    Args:
        driver: The driver that owns the nodes.
        request: Sends a request to the supervisor of a node.
        state_path: Returns the state directory of a node.
        volume_path: Returns the directory of a volume on a node.
    """

    def __init__(
        self,
        driver: Driver,
        request: Request,
        state_path: Callable[[str], str],
        volume_path: Callable[[str, VolumeSpec], str],
    ) -> None:
        super().__init__(driver)
        self._request = request
        self._state_path = state_path
        self._volume_path = volume_path

    def state_path(self, name: str) -> str:
        self._driver.topology.node(name)
        return self._state_path(name)

    def volume_path(self, name: str, volume: str) -> str:
        return self._volume_path(name, self.volume(name, volume))

    def read(self, name: str, path: str) -> bytes:
        self._driver.topology.node(name)
        try:
            return read_chunks(self._request, name, "read", path=path)
        except LabError as error:
            raise LabError(f"cannot read {path} of {name}: {error}") from error

    def write(self, name: str, path: str, data: bytes) -> None:
        for offset in range(0, len(data) or 1, _CHUNK):
            chunk = base64.b64encode(data[offset : offset + _CHUNK]).decode()
            self._request(name, "write", path=path, data=chunk, first=offset == 0)

    def exec_offline(self, name: str, argv: Sequence[str], *, timeout: float = 30.0) -> Output:
        result = self._request(
            name, "run", argv=list(argv), seconds=timeout, timeout=timeout + _HELLO_TIMEOUT
        )
        return Output(result["code"], *(base64.b64decode(result[stream]) for stream in ("stdout", "stderr")))


def read_chunks(
    request: Request, name: str, op: str, *, stop_after: float = math.inf, **fields: Any
) -> bytes:
    """Read a file or log from a node's supervisor in chunks, to its end or until it exceeds `stop_after` bytes."""
    chunks: list[bytes] = []
    while not chunks or (len(chunks[-1]) == _CHUNK and len(chunks) * _CHUNK <= stop_after):
        result = request(name, op, offset=len(chunks) * _CHUNK, limit=_CHUNK, **fields)
        chunks.append(base64.b64decode(result["data"]))
    return b"".join(chunks)
