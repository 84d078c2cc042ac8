"""A small HTTP server for status pages: one answer per connection, with limits for everything.

One thread with an event loop serves all connections, so a slow client occupies a connection and never a thread. There
are limits for connections (when all are in use, the oldest one without a complete request is closed), for the bytes of
a request, and for the seconds to send it and to take the answer. Answers that may wait for a disk are `slow`: a thread
computes them, one at a time per path, for all clients that ask in the meantime. So a hung disk turns `/readyz` into 503
while `/healthz` still answers.

On loopback, the server answers only to local names. Otherwise a web page could point its own name at 127.0.0.1, and
have an operator's browser read the status (DNS rebinding).
"""

from __future__ import annotations

import asyncio
import contextlib
import hmac
import logging
import re
import secrets
import socket
import threading
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import partial
from http import HTTPStatus

from laila.net.transport.tcp import bind
from laila.system.host_port import host_in, is_loopback
from laila.trust.keyring import Keyring

log = logging.getLogger("laila.node.http")

_REQUEST_LINE = re.compile(rb"([A-Z]{1,16}) ([!-~]{1,2048}) HTTP/1\.[01]")
_HOST = re.compile(rb"\r\nHost:([^\r]*)", re.IGNORECASE)
_AUTHORIZATION = re.compile(rb"\r\nAuthorization: *Laila ([0-9a-f.]+)\r\n", re.IGNORECASE)


@dataclass(frozen=True, slots=True)
class HttpLimits:
    """The limits of the server. Seconds are per connection."""

    connections: int = 64
    request_bytes: int = 8192
    request_seconds: float = 5.0
    answer_seconds: float = 10.0
    slow_seconds: float = 5.0


@dataclass(frozen=True, slots=True)
class Response:
    """The answer of a route."""

    body: bytes
    content_type: str = "text/plain; charset=utf-8"
    status: int = 200
    headers: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Route:
    """The handler for a path. `slow` means that `answer` may block on something outside this process."""

    answer: Callable[[], Response]
    slow: bool = False
    post: Callable[[], Response] | None = None
    """Answers a POST, whose client must be on the node's own host, because the port is not encrypted."""
    keyring: Keyring | None = None
    """The secrets of which the client of a POST must prove one."""


@dataclass(slots=True)
class _Client:
    """One connection. `state` is "reading" the request, "waiting" for a slow answer, or "writing"."""

    state: str = "reading"
    head_only: bool = False
    local: bool = False


class HttpServer:
    """Serves `routes` on `host:port` until `close`. `address` is the bound address.

    The constructor raises BadConfig or Unreachable when the address cannot be bound.
    """

    def __init__(
        self, host: str, port: int, routes: Mapping[str, Route], limits: HttpLimits | None = None
    ) -> None:
        self._routes = dict(routes)
        self._limits = limits or HttpLimits()
        self._listener = bind(host, port)
        self.address: tuple[str, int] = self._listener.getsockname()[:2]
        self._is_on_loopback = is_loopback(self.address[0])
        self._own_names = {host.lower(), socket.gethostname().lower()}
        self._clients: dict[asyncio.Task[None], _Client] = {}  # the oldest first
        self._running: dict[str, tuple[threading.Thread, asyncio.Future[Response]]] = {}  # slow answers
        self._refusing = False
        # New at each start, so a program that takes the port while the node is down collects no usable proof.
        self._challenge = secrets.token_hex(16)
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._run, name="laila-status", daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Stop serving and close every connection. Idempotent."""
        with contextlib.suppress(RuntimeError):  # it is closed already
            self._loop.call_soon_threadsafe(self._cancel)
        self._thread.join()
        for thread, _ in self._running.values():
            thread.join(self._limits.slow_seconds)

    def _run(self) -> None:
        stopped = contextlib.suppress(asyncio.CancelledError)
        with self._listener, stopped, asyncio.Runner(loop_factory=lambda: self._loop) as runner:
            runner.run(self._accept())

    def _cancel(self) -> None:
        for task in asyncio.all_tasks(self._loop):
            task.cancel()

    async def _accept(self) -> None:
        while True:
            try:
                sock, _ = await self._loop.sock_accept(self._listener)
            except ConnectionError:
                continue
            except OSError as error:  # no free descriptors: pause instead of spinning
                if not self._refusing:  # accept is tried five times a second, but logged once
                    log.warning("the status port cannot accept", extra={"reason": error.strerror})
                self._refusing = True
                await asyncio.sleep(0.2)
                continue
            self._refusing = False
            if len(self._clients) >= self._limits.connections:
                oldest = min(self._clients, key=lambda task: self._clients[task].state == "waiting")
                del self._clients[oldest]
                oldest.cancel()
            client = _Client()
            task = self._loop.create_task(self._connected(client, sock))
            task.add_done_callback(partial(self._ended, sock))
            self._clients[task] = client
            await asyncio.sleep(0)  # under load, a client whose request has arrived gets its answer first

    def _ended(self, sock: socket.socket, task: asyncio.Task[None]) -> None:
        self._clients.pop(task, None)
        sock.close()

    async def _connected(self, client: _Client, sock: socket.socket) -> None:
        reader, writer = await asyncio.open_connection(sock=sock, limit=self._limits.request_bytes)
        try:
            client.local = _is_local(sock)
            response = await self._response(client, reader)
            client.state = "writing"
            writer.transport.set_write_buffer_limits(0)  # `drain` waits until all is sent
            async with asyncio.timeout(self._limits.answer_seconds):
                writer.write(_encode(response, head_only=client.head_only))
                await writer.drain()
            writer.write_eof()
            # Closing with unread bytes would reset the connection and lose the answer.
            async with asyncio.timeout(1.0):
                while await reader.read(4096):
                    pass
        except OSError, EOFError:  # the client has disconnected, or is too slow
            pass
        finally:
            writer.transport.abort()

    async def _response(self, client: _Client, reader: asyncio.StreamReader) -> Response:
        try:
            async with asyncio.timeout(self._limits.request_seconds):
                head = await reader.readuntil(b"\r\n\r\n")
        except TimeoutError:
            return _text(408, "the request did not arrive in time")
        except asyncio.LimitOverrunError:
            return _text(431, f"a request may have at most {self._limits.request_bytes} bytes")
        match = _REQUEST_LINE.fullmatch(head.partition(b"\r\n")[0])
        if not match:
            return _text(400, "not a valid HTTP/1 request")
        if self._is_on_loopback and not self._names_this_machine(head):
            return _text(
                421, "this port listens on loopback, and answers only to local names such as localhost"
            )
        method = match[1].decode()
        path = match[2].decode().partition("?")[0]
        client.head_only = method == "HEAD"
        route = self._routes.get(path)
        if method == "POST" and route is not None and route.post is not None:
            if not client.local:
                return _text(403, f"POST {path} is allowed only on the node's own host, or in its container")
            if route.keyring is None or not self._is_authorized(head, route.keyring):
                return _text(401, self._challenge, {"WWW-Authenticate": f"Laila {self._challenge}"})
            path = f"{path} (POST)"
            route = Route(route.post, route.slow)
        elif method not in ("GET", "HEAD"):
            return _text(405, "only GET and HEAD are allowed", {"Allow": "GET, HEAD"})
        if route is None:
            return _text(404, f"available paths: {' '.join(sorted(self._routes))}")
        if not route.slow:
            return _safe_response(path, route)
        client.state = "waiting"
        return await self._computed(path, route)

    def _names_this_machine(self, head: bytes) -> bool:
        """A request without `Host` is no browser's."""
        hosts = (host_in(value.decode("latin-1").strip().lower()) for value in _HOST.findall(head))
        return all(host in self._own_names or is_loopback(host) for host in hosts)

    def _is_authorized(self, head: bytes, keyring: Keyring) -> bool:
        """Whether a request proves a secret. During a rotation, both sides have several."""
        header = _AUTHORIZATION.search(head)
        received = header[1].decode().split(".") if header else []
        expected = keyring.proofs(self._challenge)
        return any(hmac.compare_digest(theirs, ours) for theirs in received for ours in expected)

    async def _computed(self, path: str, route: Route) -> Response:
        """Return the response of a slow route, joining the computation in progress or starting a new one."""
        if path not in self._running:
            thread = threading.Thread(
                target=self._compute, args=(path, route), name=f"laila-status{path}", daemon=True
            )
            try:
                thread.start()
            except RuntimeError as error:  # the system cannot start a thread now, but may for a later request
                return _text(503, f"{path} cannot be computed now: {error}")
            self._running[path] = thread, self._loop.create_future()
        answer = self._running[path][1]
        await asyncio.wait([answer], timeout=self._limits.slow_seconds)
        if answer.done():
            return answer.result()
        return _text(503, f"{path} timed out after {self._limits.slow_seconds:g} s")

    def _compute(self, path: str, route: Route) -> None:
        response = _safe_response(path, route)
        with contextlib.suppress(RuntimeError):  # the server was closed in the meantime
            self._loop.call_soon_threadsafe(lambda: self._running.pop(path)[1].set_result(response))


def _is_local(sock: socket.socket) -> bool:
    """Return whether the client has the address that it connected to, which only this host's own programs do."""
    return bool(sock.getpeername()[0] == sock.getsockname()[0])


def _safe_response(path: str, route: Route) -> Response:
    try:
        return route.answer()
    except Exception:  # an error in one page must not stop the status port
        log.exception("a status page failed", extra={"path": path})
        return _text(500, "internal error; see the node's log")


def _text(status: int, sentence: str, headers: Mapping[str, str] | None = None) -> Response:
    return Response(f"{sentence}\n".encode(), status=status, headers=headers or {})


def _encode(response: Response, *, head_only: bool) -> bytes:
    lines = [
        f"HTTP/1.1 {response.status} {HTTPStatus(response.status).phrase}",
        f"Content-Type: {response.content_type}",
        f"Content-Length: {len(response.body)}",
        "Cache-Control: no-store",
        "X-Content-Type-Options: nosniff",
        "Connection: close",
        *(f"{name}: {value}" for name, value in response.headers.items()),
    ]
    head = ("\r\n".join(lines) + "\r\n\r\n").encode("latin-1")
    return head if head_only else head + response.body
