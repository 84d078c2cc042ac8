"""The connection to the supervisor (`laila.lab.remote.supervisor`) of another machine."""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Any

from laila.errors import LabError
from laila.lab.drivers.client_connection import RemoteClient
from laila.lab.remote.supervisor import LEASE, last_line
from laila.system.line_channel import LineChannel, Program

HELLO_TIMEOUT = 30.0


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
        hello = client.call("hello", timeout=HELLO_TIMEOUT)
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
