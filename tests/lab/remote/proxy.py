"""A relay in a thread, between real sockets."""

from __future__ import annotations

import asyncio
import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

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
        return self.inside(lambda: self.rules.execute(command, target="db", **arguments))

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

    def recorded(self, *fields: str) -> list[Any]:
        """Return these fields of the calls since the last time."""
        samples = self.call("samples")["samples"]
        self.call("record")
        return [tuple(map(one.get, fields)) if len(fields) > 1 else one[fields[0]] for one in samples]


@contextmanager
def running_proxy() -> Iterator[Proxy]:
    with ExitStack() as stack:
        proxy = Proxy(stack)
        thread = threading.Thread(target=proxy.loop.run_forever)
        thread.start()
        proxy.call("record")
        yield proxy
    proxy.inside(lambda: [one.close(reset=True) for one in proxy.connections.copy()])
    proxy.inside(lambda: None)
    proxy.loop.call_soon_threadsafe(proxy.loop.stop)
    thread.join()
    proxy.loop.close()
