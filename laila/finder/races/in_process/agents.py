"""The lab's end of the links to the agents in a test command."""

from __future__ import annotations

import fcntl
import json
import os
import shutil
import socket
import socketserver
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import msgspec

from laila.errors import LabError
from laila.finder.command.docker_shim import RACE_SOCKET
from laila.finder.races.in_process.messages import Exchange, Greeting, Progress
from laila.finder.races.shadows.base import QueryError, Row, Schema
from laila.finder.races.shadows.shadow import Shadow
from laila.lab.remote.calls import SourceLine

_TIMEOUT = 60.0
_MAX_ERROR = 200
_PREFIX = "laila-races-"
_MAX_PARENT = 60


class AgentGone(LabError):
    """A process has ended, or does not answer."""


class Link:
    """One conversation with an agent. Methods raise AgentGone, or QueryError with the agent's own error."""

    def __init__(self, connection: socket.socket) -> None:
        self._socket = connection
        self._lines = connection.makefile("rb")
        self._lock = threading.Lock()
        self.is_closed = threading.Event()

    def greeting(self) -> Greeting:
        greeting: Greeting = msgspec.convert(self._receive(_TIMEOUT), Greeting)
        return greeting

    def call[T](
        self, command: str, result: type[T], *, timeout: float | None = _TIMEOUT, **arguments: Any
    ) -> T:
        with self._lock:
            with suppress(OSError):  # there will be no answer either
                self._socket.sendall(json.dumps({"do": command, **arguments}).encode() + b"\n")
            answer = self._receive(timeout)
        if "error" in answer:  # its further lines may have the values of a row
            raise QueryError(answer["error"].strip().partition("\n")[0][:_MAX_ERROR], answer["sqlstate"])
        return msgspec.convert(answer.get("result"), result)

    def query(self, statements: Sequence[str], **arguments: Any) -> list[list[Row]]:
        return self.call("query", list[list[Row]], statements=statements, **arguments) if statements else []

    def finish_request(self) -> Exchange:
        """Let the test's request go on, and wait for its end."""
        return self.call("finish", Exchange, timeout=None)

    def close(self) -> None:
        """Close the link. Any thread may call this to end a wait."""
        with suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)
        self._lines.close()
        self.is_closed.set()

    def _receive(self, timeout: float | None) -> Any:
        try:
            self._socket.settimeout(timeout)
            return json.loads(self._lines.readline())
        except TimeoutError as error:
            raise AgentGone(f"a copy of the test's process did not answer for {timeout:.0f} s") from error
        except (OSError, ValueError) as error:
            raise AgentGone("a copy of the test's process ended unexpectedly") from error


class KeeperLink:
    """A `shadow.ShadowOwner` that passes each call on to the agent's keeper process."""

    def __init__(self, link: Link, directory: str) -> None:
        self.link = link
        self.directory = directory

    def query(self, database: str, statements: Sequence[str]) -> list[list[Row]]:
        return self.link.query(statements, database=database)

    def query_once(self, database: str, statements: Sequence[str]) -> list[list[Row]]:
        return self.link.call("query_once", list[list[Row]], database=database, statements=statements)

    def at_exit(self, database: str, statements: Sequence[str]) -> None:
        self.link.call("at_exit", object, database=database, statements=statements)

    def close(self) -> None:
        """Have the keeper remove its shadow, wait for that, and close the link."""
        try:
            self.link.call("remove", object)
        finally:
            self.link.close()


class ProcessCopy:
    """A copy of the test's process, in which the workers 0 and 1 send requests. Creating it lets the test go on.

    Attributes:
        epoch: When its clock was at 0, in seconds since the epoch.
    """

    def __init__(self, link: Link) -> None:
        self._link = link
        self.epoch = -link.call("fork", float) + time.time()

    def start_keeper(self, shadow: str) -> None:
        self._link.call("start_keeper", object, shadow=shadow)

    def enter(self, shadow: Shadow, schema: Schema) -> list[str]:
        """Cut the copy off from everything but a shadow. Return what the kernel cannot guard, such as `files`."""
        return self._link.call(
            "enter",
            list[str],
            shadow=shadow.name,
            directory=shadow.keeper.directory,
            name_query=shadow.dialect.name_query,
            forbidden=schema.forbidden,
        )

    def routes(self, exchange: Exchange) -> list[tuple[str, str]]:
        """Return the methods and the routes of a request's application. An empty method stands for any."""
        return self._link.call("routes", list[tuple[str, str]], request=exchange.number)

    def reset(self, exchange: Exchange) -> None:
        """Reset the copy's in-memory caches to their state before a request."""
        self._link.call("reset", object, request=exchange.number)

    def send(self, worker: int, exchange: Exchange, *, pauses: bool = False) -> None:
        """Begin a request. If it `pauses`, it does so before each write and each COMMIT."""
        self._link.call("send", object, worker=worker, request=exchange.number, pauses=pauses)

    def flush(self, worker: int, exchange: Exchange) -> None:
        """Begin to commit the changes that a request's test has left unflushed. That runs like a request."""
        self._link.call("flush", object, worker=worker, request=exchange.number)

    def pause(self, worker: int) -> None:
        """Make a running request pause before its next statement, even if that only reads."""
        self._link.call("pause", object, worker=worker)

    def resume(self, worker: int, *, pauses: bool = False) -> None:
        self._link.call("resume", object, worker=worker, pauses=pauses)

    def wait(self, worker: int, seconds: float) -> Progress:
        return self._link.call("wait", Progress, worker=worker, seconds=seconds)

    def stack(self, worker: int) -> list[SourceLine]:
        """Return the lines at which a worker is, as far as they are known."""
        return self._link.call("stack", list[SourceLine], worker=worker)

    def settle(self) -> bool:
        """Let the requests of a copy in Node end. Return whether its test goes on; otherwise its run is restarted."""
        return self._link.call("settle", bool)

    def close(self) -> None:
        self._link.close()


@contextmanager
def listening(path: Path, converse: Callable[[Link], None]) -> Iterator[None]:
    """Call a function in a thread of its own for each agent that connects to a Unix socket."""
    links: set[Link] = set()
    is_closing = threading.Event()

    class Server(socketserver.ThreadingUnixStreamServer):
        request_queue_size = 128

        def finish_request(self, request: Any, client_address: Any) -> None:
            links.add(link := Link(request))
            try:
                if not is_closing.is_set():
                    converse(link)
            finally:
                links.discard(link)
                link.close()

    with Server(str(path), socketserver.BaseRequestHandler) as server:
        path.chmod(0o666)  # a container may run as any user; the directory decides who gets here
        threading.Thread(target=server.serve_forever, args=(0.05,), name="laila-agents").start()
        try:
            yield
        finally:
            is_closing.set()
            server.shutdown()
            for link in links.copy():
                link.close()
            path.unlink(missing_ok=True)


@contextmanager
def private_directory() -> Iterator[Path]:
    """Yield a directory for the hooks, the socket and SQLite's shadows, and remove those of killed runs."""
    parent = Path(tempfile.gettempdir()).resolve()
    if len(bytes(parent)) > _MAX_PARENT:  # the address of a socket must be short
        parent = Path("/tmp").resolve()  # noqa: S108  the directory in it is private
    for other in parent.glob(f"{_PREFIX}*/{RACE_SOCKET}"):
        with suppress(OSError), _locked(other.parent):
            shutil.rmtree(other.parent)
    with (
        tempfile.TemporaryDirectory(prefix=_PREFIX, dir=parent, ignore_cleanup_errors=True) as name,
        _locked(Path(name)),
    ):
        yield Path(name)


@contextmanager
def _locked(directory: Path) -> Iterator[None]:
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        yield
    finally:
        os.close(descriptor)
