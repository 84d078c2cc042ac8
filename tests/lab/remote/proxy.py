"""A relay in a thread, between real sockets, and the ends of HTTP/2 for it."""

from __future__ import annotations

import asyncio
import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import h2.config
import h2.connection
import h2.events
import msgspec

from laila.lab.remote.calls import Call
from laila.lab.remote.exchanges import Exchanges, RequestRules
from laila.lab.remote.relay import Direction, RelayedConnection


class Proxy:
    def __init__(self, stack: ExitStack) -> None:
        self.stack, self.rules, self.loop = stack, RequestRules(), asyncio.new_event_loop()
        self.connections: set[RelayedConnection] = set()

    def inside(self, function: Callable[[], Any]) -> Any:
        async def call() -> Any:
            return function()

        return asyncio.run_coroutine_threadsafe(call(), self.loop).result(30)

    def call(self, command: str, **arguments: Any) -> dict[str, Any]:
        answer = self.rules.serve(command, target="db", **arguments)
        return asyncio.run_coroutine_threadsafe(answer, self.loop).result(60)

    def arm(self, name: str, side: str, seconds: float = 0, bytes: int = 0, **selector: Any) -> None:
        action = {"name": name, "side": side, "seconds": seconds, "bytes": bytes}
        action |= {key: selector.pop(key) for key in ("status", "empty") if key in selector}
        self.call("arm", rule="r", action=action, **selector)

    def status(self) -> dict[str, Any]:
        return self.call("status", rule="r")

    def connect(self, source: str = "api", latency: float = 0) -> tuple[socket.socket, socket.socket]:
        """Return the client's and the server's end of a relayed connection."""
        with socket.create_server(("127.0.0.1", 0)) as listener:
            client = socket.create_connection(listener.getsockname(), 30)
            near, _ = listener.accept()
            self.inside(lambda: self._relay(near, listener.getsockname()[1], source, latency))
            server, _ = listener.accept()
        server.settimeout(30)
        return self.stack.enter_context(client), self.stack.enter_context(server)

    def before(self, port: int) -> int:
        """Return a port whose connections are relayed to this one."""
        listener = self.stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        self.inside(lambda: self.loop.add_reader(listener, lambda: self._relay(listener.accept()[0], port)))
        self.stack.callback(self.inside, lambda: self.loop.remove_reader(listener))
        return listener.getsockname()[1]

    def _relay(self, near: socket.socket, port: int, source: str = "api", latency: float = 0) -> None:
        directions = Direction(delay=latency), Direction()
        connection = RelayedConnection(near, ("127.0.0.1", port), directions, self.connections.discard)
        self.connections.add(connection)
        Exchanges(self.rules, connection, lambda: source, "db", 5432)
        connection.pump()

    def calls(self) -> list[Call]:
        """Return the calls that have changed since the last time, as the lab gets them."""
        return [
            msgspec.convert(sample | {"target": "db"}, Call) for sample in self.call("samples")["samples"]
        ]

    def recorded(self, *fields: str) -> list[Any]:
        """Return these fields of the calls since the last time."""
        samples = self.call("samples")["samples"]
        self.call("record")
        return [tuple(map(call.get, fields)) if len(fields) > 1 else call[fields[0]] for call in samples]


class Peer:
    """One end of HTTP/2. h2 raises an error for any frame that breaks the protocol or the header compression."""

    def __init__(self, link: socket.socket, *, is_client: bool) -> None:
        self.link = link
        self.h2 = h2.connection.H2Connection(h2.config.H2Configuration(is_client, header_encoding="ascii"))
        self.h2.initiate_connection()
        self.flush()

    def flush(self) -> None:
        self.link.sendall(self.h2.data_to_send())

    def until(self, kind: type) -> list[Any]:
        events: list[Any] = []
        while not any(isinstance(event, kind) for event in events):
            data = self.link.recv(1 << 16)
            assert data
            events += self.h2.receive_data(data)
            self.flush()
        return events

    def call(self, method: str) -> int:
        stream = self.h2.get_next_available_stream_id()
        headers = {":method": "POST", ":scheme": "http", ":authority": "db", ":path": f"/pay.Ledger/{method}"}
        self.h2.send_headers(
            stream, (headers | {"content-type": "application/grpc", "x-call": method}).items()
        )
        self.h2.send_data(stream, bytes(1000), end_stream=True)
        self.flush()
        return stream

    def answer(self) -> str:
        """Answer the next call, and return its method."""
        (request,) = (
            event
            for event in self.until(h2.events.StreamEnded)
            if isinstance(event, h2.events.RequestReceived)
        )
        method = dict(request.headers)["x-call"]
        self.h2.send_headers(request.stream_id, [(":status", "200"), ("x-answer", method)])
        self.h2.send_data(request.stream_id, b"done")
        self.h2.send_headers(request.stream_id, [("grpc-status", "0"), ("x-answer", method)], end_stream=True)
        self.flush()
        return method

    def outcome(self) -> tuple[str, str | None]:
        headers = dict(
            [event for event in self.until(h2.events.StreamEnded) if hasattr(event, "headers")][-1].headers
        )
        return headers["grpc-status"], headers.get("x-answer")


@contextmanager
def running_proxy() -> Iterator[Proxy]:
    with ExitStack() as stack:
        proxy = Proxy(stack)
        thread = threading.Thread(target=proxy.loop.run_forever)
        thread.start()
        proxy.call("record")
        yield proxy
    proxy.inside(lambda: [link.close(reset=True) for link in proxy.connections.copy()])
    proxy.inside(lambda: None)
    proxy.loop.call_soon_threadsafe(proxy.loop.stop)
    thread.join()
    proxy.loop.close()
