"""Unix sockets on this machine that lead to a node's own sockets, through a fault agent in the node's network.

This needs no route to the node. The connections arrive on its loopback interface, where no relay or fault sees them.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import queue
import shutil
import socket
import tempfile
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

from laila.errors import LabError
from laila.lab.remote.fault_agent.streams import Streams
from laila.system.line_channel import LineChannel

_ANSWER_TIMEOUT = 30.0


class Listener(NamedTuple):
    """A listening socket of a node. A Unix socket has its path as `host`, and port 0."""

    host: str
    port: int


class _Agent:
    """A fault agent that carries streams, and answers one request at a time."""

    def __init__(self, channel: LineChannel) -> None:
        self._channel = channel
        self._streams = Streams(self._send)
        self._numbers = itertools.count()
        self._answers = queue.SimpleQueue[dict[str, Any]]()
        threading.Thread(target=self._read, name="tunnel agent", daemon=True).start()

    def ask(self, operation: str, **fields: Any) -> Any:
        self._channel.send(json.dumps({"op": operation, **fields}).encode())
        try:
            answer = self._answers.get(timeout=_ANSWER_TIMEOUT)
        except queue.Empty:
            self.close()
            raise LabError("the fault agent does not answer") from None
        if not answer["ok"]:
            raise LabError(answer["error"]["message"])
        return answer["result"]

    def is_current(self) -> bool:
        """Whether the agent runs in the node's present network. A restart gives the node a new one."""
        try:
            return bool(self.ask("hello")["alive"])
        except LabError:
            return False

    def carry(self, connection: socket.socket, target: Listener) -> None:
        stream = next(self._numbers)
        self._streams.add(stream, connection)  # the server's greeting may overtake the answer
        address = target._asdict() if target.port else {"host": target.host}
        try:
            self.ask("tunnel", connection=stream, **address)
        except LabError:
            self._streams.remove(stream)
            raise
        self._streams.start(stream)

    def close(self) -> None:
        self._streams.end()
        self._channel.close()

    def _send(self, line: bytes) -> None:
        with contextlib.suppress(LabError):  # the reader ends the streams of an agent that has exited
            self._channel.send(line)

    def _read(self) -> None:
        with contextlib.suppress(LabError, ValueError):
            for message in map(json.loads, self._channel.lines()):
                if "stream" in message:
                    self._streams.deliver(message)
                else:
                    self._answers.put(message)
        self._streams.end()
        self._answers.put({"ok": False, "error": {"message": "the fault agent has exited"}})


class Tunnel:
    """The way into one node. `open_agent` is called again after the node has restarted."""

    def __init__(self, open_agent: Callable[[], LineChannel]) -> None:
        self._open_agent = open_agent
        self._agent: _Agent | None = None
        self._lock = threading.Lock()
        self._directory = Path(tempfile.mkdtemp(prefix="laila-"))
        self._entrances: dict[Listener, str] = {}
        self._closed = False

    def listeners(self) -> list[Listener]:
        """Return the node's listening sockets. An agent in a side container reaches no Unix sockets."""
        with self._lock:
            return [Listener(*entry) for entry in self._current_agent().ask("listeners")["listeners"]]

    def entrance(self, target: Listener, name: str) -> str:
        """Return the path of a socket with this file name that leads to `target`."""
        if target not in self._entrances:
            path = self._directory / str(len(self._entrances)) / name
            path.parent.mkdir()
            try:
                server = socket.create_server(str(path), family=socket.AF_UNIX)
            except OSError as error:
                raise LabError(f"cannot listen in the temporary directory: {error}") from error
            threading.Thread(target=self._accept, args=(server, target), name="tunnel", daemon=True).start()
            self._entrances[target] = str(path)
        return self._entrances[target]

    def close(self) -> None:
        """End the agent and all connections, and remove the sockets."""
        with self._lock:
            self._closed = True
            self._end_agent()
        for path in self._entrances.values():
            with socket.socket(socket.AF_UNIX) as waker:  # closing a socket does not interrupt `accept`
                waker.connect_ex(path)
        shutil.rmtree(self._directory, ignore_errors=True)

    def _accept(self, server: socket.socket, target: Listener) -> None:
        with server:
            while not self._closed:
                connection, _ = server.accept()
                try:
                    with self._lock:
                        self._current_agent().carry(connection, target)
                except LabError:
                    connection.close()  # its client reports that the server is unreachable

    def _current_agent(self) -> _Agent:
        if self._closed:
            raise LabError("the tunnel is closed")
        if self._agent is None or not self._agent.is_current():
            self._end_agent()
            self._agent = _Agent(self._open_agent())
        return self._agent

    def _end_agent(self) -> None:
        if self._agent is not None:
            self._agent.close()
            self._agent = None
