"""Nodes that a supervisor (`laila.lab.remote.supervisor`) starts and ends. The drivers process, ssh and kubernetes
differ in how they reach it.
"""

from __future__ import annotations

import abc
import base64
import contextlib
import secrets
import threading
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from importlib.resources import files
from typing import Any

import laila.lab.drivers.linux.clock_shift as clock_shift
from laila.common.line_channel import LineChannel, Output, Program
from laila.errors import DeadlineExceeded, LabError
from laila.lab.client_connection import RemoteClient
from laila.lab.drivers.base import (
    ALIVE,
    DOWN,
    Driver,
    Ending,
    FaultCapability,
    Inside,
    NodeState,
    node_environment,
)
from laila.lab.polling import wait_until
from laila.lab.remote.supervisor import NODE, RUN, SIGNALLED, TOKEN, last_line, until

AGENT_LEASE = 10.0
"""Seconds after which a fault agent undoes its faults, unless its controller renews the lease."""
_BLOCK = 1 << 19
"""Bytes of a file in one answer: a line of a channel has at most 1 MiB."""
_READY = 30.0


class SupervisorGone(LabError):
    """The supervisor cannot be reached: its host or its pod is gone, or not there yet."""


class SupervisorClient:
    """Sends requests to one supervisor, one at a time. It connects when that is needed, also after a lost connection. A
    request that was under way then fails, because it is not known whether it was done.
    """

    def __init__(self, where: str, start: Callable[[], Program], python: str = "python3") -> None:
        self.where = where
        self._python = python
        self._start = start
        self._program: Program | None = None
        self._client: RemoteClient | None = None
        self._hello: dict[str, Any] = {}
        self._asking = threading.Lock()

    @property
    def connected(self) -> bool:
        return (client := self._client) is not None and not client.gone

    def ask(self, op: str, *, timeout: float = 30.0, **words: Any) -> dict[str, Any]:
        """Send a request and return its result. Raises SupervisorGone, or LabError with the supervisor's message."""
        with self._asking:
            outcome = self._connected().call(op, timeout=timeout, **words)
            if outcome.error in ("ClientGone", "NoAnswer"):
                self._drop()
                why = "was lost" if outcome.error == "ClientGone" else f"gave no answer within {timeout:g} s"
                raise SupervisorGone(f"the connection to {self.where} {why} ({op})")
        if not outcome.ok:
            raise LabError(f"{self.where}: {outcome.message}")
        return outcome.result

    def hello(self) -> dict[str, Any]:
        """The supervisor's description of its machine. Raises SupervisorGone."""
        with self._asking:
            self._connected()
            return self._hello

    def _connected(self) -> RemoteClient:
        if self._client is not None and not self._client.gone:
            return self._client
        self._drop()
        try:
            self._program = self._start()
        except LabError as error:
            raise SupervisorGone(str(error)) from error
        channel = LineChannel(self._program)
        client = RemoteClient(channel, self.where)
        hello = client.call("hello", timeout=_READY)
        if not hello.ok:
            said = last_line(channel.stderr(), hello.message)
            why = f"{self._python} on {self.where} cannot be used: {said}"
            try:
                if self._program.wait(1.0):
                    self._program.code()
            except LabError as error:  # there was no connection
                why = str(error)
            self._drop()
            raise SupervisorGone(why)
        self._client, self._hello = client, hello.result
        return client

    def _drop(self) -> None:
        """Close the connection. The supervisor ends with it."""
        program, self._program, self._client = self._program, None, None
        if program is not None:
            program.unblock()
            program.close()

    def close(self) -> None:
        with self._asking:
            self._drop()


def programs() -> dict[str, str]:
    """The lab's programs that are put beside nodes, by the names that they have there."""
    sent = {"supervisor.py": ("remote", "supervisor.py"), "agent.py": ("remote", "fault_agent.py")}
    return {name: files("laila.lab").joinpath(*path).read_text("utf-8") for name, path in sent.items()}


def with_marks(marks: Mapping[str, str], argv: Sequence[str]) -> list[str]:
    """The command that runs a program with these variables in its environment from the beginning."""
    return ["env", *(f"{name}={value}" for name, value in marks.items()), *argv]


class SupervisedDriver(Driver):
    """See the top of this file."""

    @abc.abstractmethod
    def _ask(self, name: str, op: str, **words: Any) -> dict[str, Any]:
        """Send a request to the supervisor of a node. Raises BadConfig for an unknown node, LabError with the
        supervisor's message, and before `prepare`.
        """

    @abc.abstractmethod
    def _beside(self, name: str, marks: Mapping[str, str], argv: Sequence[str], stdin: bool) -> Program:
        """Start a program beside a node, with these marks in its environment. It may have no input without `stdin`."""

    # -- one node

    def stop(self, name: str, grace: float = 10.0) -> int:
        if self.state(name) is NodeState.PAUSED:
            self.resume(name)
        self.need(name, NodeState.RUNNING, "stop")
        self._ask(name, "terminate")
        until(lambda: self.state(name) is NodeState.EXITED, grace, every=0.05)
        self._end(name)
        code = self.ending(name).code
        if code is None:
            raise LabError(f"the exit code of {name} is unknown: its keeper is gone")
        return code

    def kill(self, name: str) -> None:
        self.need(name, ALIVE, "kill")
        self._end(name)

    def _end(self, name: str) -> None:
        """Kill the node and every program beside it with SIGKILL."""
        if left := self._ask(name, "kill")["left"]:
            pids = ", ".join(map(str, left))
            raise DeadlineExceeded(
                f"waited {SIGNALLED:g} s for {name} to die of SIGKILL; still alive: {pids}"
            )
        self._address_cache.drop(name)
        wait_until(
            lambda: self.state(name) is NodeState.EXITED, SIGNALLED, f"{name} to die of SIGKILL", every=0.02
        )

    def pause(self, name: str) -> None:
        self.need(name, NodeState.RUNNING, "pause")
        if not self._ask(name, "pause")["still"]:
            self._ask(name, "resume")
            raise DeadlineExceeded(f"waited {SIGNALLED:g} s for {name} to pause")

    def resume(self, name: str) -> None:
        self.need(name, NodeState.PAUSED, "resume")
        self._ask(name, "resume")

    def main_pid(self, name: str) -> int:
        """See Driver.main_pid. Raises LabError when it does not run."""
        if (pid := self._ask(name, "state")["pid"]) is None:
            raise LabError(f"{name} does not run")
        return int(pid)

    def ending(self, name: str) -> Ending:
        self.need(name, NodeState.EXITED, "read the exit code of")
        with contextlib.suppress(SupervisorGone):
            return Ending(self._ask(name, "exit_code")["code"])
        return Ending()

    # -- beside a node

    def _started(self, name: str, argv: Sequence[str], *, stdin: bool) -> Program:
        self.need(name, NodeState.RUNNING, "run a program beside")
        marks = {RUN: self.run.run_id, NODE: name, TOKEN: secrets.token_hex(8)}
        try:
            return self._beside(name, marks, argv, stdin)
        except LabError as error:
            raise LabError(f"cannot run {argv[0]!r} beside {name}: {error}") from error

    def exec_at_state(self, name: str, argv: Sequence[str], *, timeout: float = 30.0) -> Output:
        told = self._ask(name, "run", argv=list(argv), seconds=timeout, timeout=timeout + _READY)
        return Output(told["code"], *(base64.b64decode(told[stream]) for stream in ("stdout", "stderr")))

    def write(self, name: str, path: str, data: bytes) -> None:
        for offset in range(0, len(data) or 1, _BLOCK):
            part = base64.b64encode(data[offset : offset + _BLOCK]).decode()
            self._ask(name, "write", path=path, data=part, first=offset == 0)

    def read(self, name: str, path: str) -> bytes:
        self.node(name)
        try:
            return self._whole(name, "read", path=path)
        except LabError as error:
            raise LabError(f"cannot read {path} of {name}: {error}") from error

    def _whole(self, name: str, op: str, **words: Any) -> bytes:
        """Read a whole file, part by part."""
        parts: list[bytes] = []
        while not parts or len(parts[-1]) == _BLOCK:
            told = self._ask(name, op, offset=len(parts) * _BLOCK, limit=_BLOCK, **words)
            parts.append(base64.b64decode(told["data"]))
        return b"".join(parts)


class HostedDriver(SupervisedDriver):
    """Nodes that are processes of whole machines. A run has one directory on each machine, and each node has its own
    ports.
    """

    @abc.abstractmethod
    def _root(self, name: str) -> str:
        """This run's directory on the node's machine. Raises BadConfig for an unknown node, LabError before
        `prepare`.
        """

    @abc.abstractmethod
    def _interface(self, name: str) -> str:
        """The address at which the node listens."""

    def start(self, name: str) -> None:
        self.need(name, DOWN, "start")
        with self._starting():
            self._ask(name, "start", environment=self._environment(name))

    def state(self, name: str) -> NodeState:
        self.node(name)
        if "ports" not in self.run.facts:
            return NodeState.ABSENT
        return NodeState(self._ask(name, "state")["state"])

    def logs(self, name: str) -> bytes:
        self.node(name)
        return self._whole(name, "log") if "ports" in self.run.facts else b""

    def inside(self, name: str) -> Inside:
        peer, status = self._ports(name)
        return Inside(f"127.0.0.1:{peer}", f"127.0.0.1:{status}", self._places(name)["secret"])

    def state_path(self, name: str) -> str:
        return self._places(name)["state"]

    def set_clock(self, name: str, shift: bytes) -> None:
        if why := self.lever(FaultCapability.CLOCK):
            raise LabError(f"{name}: {why}")
        self._ask(name, "put", path="clock", data=base64.b64encode(shift).decode())

    def _ports(self, name: str) -> tuple[int, int]:
        """The ports for peers and for the status page."""
        self._root(name)
        peer, status = self.run.facts["ports"][name]
        return peer, status

    def _places(self, name: str) -> dict[str, str]:
        root, node = self._root(name), self.node(name)
        volumes = {spec.name: self.volume_path(name, spec.name) for spec in self.topology.volumes_of(name)}
        return {**volumes, "state": f"{root}/nodes/{name}/state", "secret": f"{root}/secrets/{node.secret}"}

    def _environment(self, name: str) -> dict[str, str]:
        root, door = self._root(name), partial(self.door, seen_from=name)
        settings = node_environment(
            self.topology,
            name,
            door,
            self._places(name),
            advertise=self.door(name),
            interface=self._interface(name),
            ports=self._ports(name),
        )
        if clock_shift.made(self.run):
            settings |= clock_shift.environment(f"{root}/{clock_shift.LIBRARY}", f"{root}/nodes/{name}/clock")
        return settings
