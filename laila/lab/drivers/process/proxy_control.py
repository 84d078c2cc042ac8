"""The client of the link proxy's control socket, which sets rules and measures links.

A rule that is set here ends when this object is closed or its process dies, unless it has an expiry time. Test
connections use the same ports and the same relay as the nodes. Both of their ends are in this process, so a measurement
does not rely on what the proxy reports.
"""

from __future__ import annotations

import contextlib
import json
import os
import secrets
import selectors
import socket
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, BinaryIO

from laila.errors import BadConfig, LabError
from laila.lab.drivers.capabilities import CONNECTED, REFUSED, RESET, TIMED_OUT, Dial, Links, Pair
from laila.lab.drivers.process.proxy import CONTROL, HOST
from laila.system.files.durable_files import closing
from laila.system.runtime.concurrency import wait_until

LOG = "log"
"""The log file in the proxy's directory."""
_RESPONSE_TIMEOUT = 10.0
_START_TIMEOUT = 60.0
"""Seconds that the proxy may take until it answers, on a busy machine."""
_CONNECT_TIMEOUT = 1.0
"""Seconds within which a connection is established when no rule delays it."""


@dataclass(slots=True)
class SocketPipe:
    """Both ends of a connection through the port on which `source` dials another node.

    `carry` looks for a random token, because bytes from an earlier attempt may arrive first.
    """

    source: str
    near: socket.socket
    far: socket.socket

    def carry(self, sender: str, deadline: float, nbytes: int = 0) -> None:
        near, far = (self.near, self.far) if sender == self.source else (self.far, self.near)
        token = secrets.token_bytes(16)
        seen = b""
        rest = memoryview(bytes(nbytes) + token)
        while token not in seen:
            ready = _wait([far], [near] if rest else [], deadline)
            if near in ready:
                rest = rest[near.send(rest) :]
            if far in ready:
                if not (data := far.recv(1 << 18)):
                    raise ConnectionResetError("the connection has ended")
                seen = seen[-len(token) :] + data

    def close(self) -> None:
        self.near.close()
        self.far.close()


class ProxyControlClient(Links):
    """The links of one run. `link_ports[target][source]` is the port on which `source` dials `target`. Thread-safe."""

    def __init__(self, path: Path, link_ports: Mapping[str, Mapping[str, int]]) -> None:
        self._path = path
        self._link_ports = link_ports
        self._lock = threading.Lock()
        self._dialing = threading.Lock()
        self._control: tuple[socket.socket, BinaryIO] | None = None
        self._pipes: dict[frozenset[str], SocketPipe] = {}
        self.test_ports: dict[str, int] = {}
        """The port on which the test dials a node, once `route_test` has been called for it."""

    def rule(self, id: str, pairs: Sequence[Pair], *, until: float = 0.0, **effect: Any) -> None:
        self._check(pairs)
        deadline = time.monotonic() + _CONNECT_TIMEOUT
        for source, target in {(min(pair), max(pair)) for pair in pairs} if effect.get("drop") else ():
            with contextlib.suppress(OSError):  # `flow` needs connections from before the rule
                self._open_pipe(source, target, deadline, fresh=True)
        seconds = max(0.001, until - time.time()) if until else 0.0
        self._request("rule", rule=id, pairs=list(pairs), seconds=seconds, **effect)

    def clear(self, id: str) -> None:
        self._request("clear", rule=id)

    def connections(self, id: str) -> int:
        return int(self._request_for_rule("connections", id))

    def traffic(self, id: str) -> Counter[Pair]:
        return Counter((source, target) for source, target in self._request_for_rule("traffic", id))

    def route_test(self, test_name: str, target: str) -> None:
        self.test_ports[target] = self._request("route_test", test_name=test_name, target=target)

    def requests(self, **arguments: Any) -> dict[str, Any]:
        return dict(self._request("requests", **arguments))

    def probe(self, src: str, dst: str, *, nbytes: int = 0, timeout: float = 2.0) -> Dial:
        deadline = time.monotonic() + timeout
        try:
            with contextlib.closing(self.pipe(src, dst, deadline)) as pipe:
                began = time.monotonic()
                pipe.carry(src, deadline, nbytes)
                pipe.carry(dst, deadline)
                return Dial(CONNECTED, time.monotonic() - began)
        except TimeoutError:
            return Dial(TIMED_OUT)
        except OSError as error:
            return Dial(REFUSED if isinstance(error, ConnectionRefusedError) else RESET)

    def flow(self, src: str, dst: str, *, timeout: float = 2.0) -> bool:
        deadline = time.monotonic() + timeout
        try:
            pipe = self._open_pipe(src, dst, deadline)
            try:
                pipe.carry(src, deadline)
            except ConnectionError:  # it may have been reset before
                self._open_pipe(src, dst, deadline, fresh=True).carry(src, deadline)
        except OSError:
            return False
        return True

    def hello(self) -> dict[str, Any]:
        """Return the proxy's `pid`, each node's own `ports`, and the `link_ports`."""
        return dict(self._request("hello"))

    def close(self) -> None:
        """Close the connections, which ends the rules that were set here, except those with an expiry time."""
        with self._dialing:
            for pipe in self._pipes.values():
                pipe.close()
            self._pipes.clear()
        with self._lock:
            self._disconnect()

    # -- pipes

    def _check(self, pairs: Sequence[Pair]) -> None:
        for pair in pairs:
            if unknown := [name for name in pair if name not in self._link_ports]:
                raise BadConfig(
                    f"there is no node {', '.join(unknown)}; there are {', '.join(self._link_ports)}"
                )
            if pair[0] == pair[1]:
                raise BadConfig(f"{pair[0]} has no link to itself")

    def pipe(self, source: str, target: str, deadline: float) -> SocketPipe:
        self._check([(source, target)])
        with socket.socket() as end, contextlib.ExitStack() as on_error:
            end.bind((HOST, 0))
            end.listen(1)
            near = on_error.enter_context(socket.socket())
            near.bind((HOST, 0))
            port = near.getsockname()[1]
            self._request("measure", port=port, to=end.getsockname()[1])
            try:
                near.settimeout(_time_left(deadline))
                near.connect((HOST, self._link_ports[target][source]))
                if end not in _wait([end, near], [], deadline):
                    raise ConnectionResetError("closed immediately after connecting")
                far, _ = end.accept()
            finally:
                self._request("measure", port=port, to=0)
            on_error.pop_all()
        for sock in (near, far):
            sock.setblocking(False)
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        return SocketPipe(source, near, far)

    def _open_pipe(self, source: str, target: str, deadline: float, *, fresh: bool = False) -> SocketPipe:
        """Return the connection between two nodes that `flow` uses, opening it if there is none or if `fresh`."""
        both = frozenset((source, target))
        with self._dialing:
            if fresh or both not in self._pipes:
                pipe = self.pipe(source, target, deadline)
                if (before := self._pipes.get(both)) is not None:
                    before.close()
                self._pipes[both] = pipe
            return self._pipes[both]

    # -- the control socket

    def _request(self, op: str, **fields: Any) -> Any:
        """Send a request to the proxy. If it does not respond, raises LabError with the last line of its log."""
        line = json.dumps({"op": op, **fields}, separators=(",", ":")).encode() + b"\n"
        with self._lock:
            try:
                if self._control is None:
                    control = _connected(self._path)
                    self._control = control, control.makefile("rb")
                self._control[0].sendall(line)
                if not (response := self._control[1].readline()):
                    raise ConnectionResetError("it has ended")
                answer = json.loads(response)
            except (OSError, ValueError) as error:
                self._disconnect()
                raise LabError(f"the link proxy does not respond: {error}{self.last_log_line()}") from error
        if not answer.get("ok"):
            raise LabError(f"the link proxy: {answer['error']['message']}")
        return answer["result"]

    def _request_for_rule(self, op: str, id: str) -> Any:
        if (answer := self._request(op, rule=id)) is None:
            raise LabError(f"there is no rule {id!r} for the links any more")
        return answer

    def _disconnect(self) -> None:
        for end in self._control or ():
            end.close()
        self._control = None

    def last_log_line(self) -> str:
        """The last line of the proxy's log, in parentheses."""
        try:
            log = self._path.with_name(LOG).read_text(encoding="utf-8", errors="replace").strip()
        except OSError:
            return ""
        return f" ({log.splitlines()[-1]})" if log else ""


def _connected(path: Path) -> socket.socket:
    """Connect to the control socket. Raises OSError.

    The path goes through a descriptor of the directory, because a Unix socket address is limited to about 100 bytes.
    """
    with closing(os.open(path.parent, os.O_RDONLY)) as directory, contextlib.ExitStack() as on_error:
        control = on_error.enter_context(socket.socket(socket.AF_UNIX))
        control.settimeout(_RESPONSE_TIMEOUT)
        control.connect(f"/proc/self/fd/{directory}/{path.name}")
        on_error.pop_all()
    return control


def _wait(
    readers: Sequence[socket.socket], writers: Sequence[socket.socket], deadline: float
) -> set[socket.socket]:
    """Wait for sockets, and return those that are ready. Raises TimeoutError."""
    with selectors.DefaultSelector() as selector:
        for socks, mask in ((readers, selectors.EVENT_READ), (writers, selectors.EVENT_WRITE)):
            for sock in socks:
                selector.register(sock, mask)
        ready = {key.fileobj for key, _ in selector.select(_time_left(deadline))}
    if not ready:
        raise TimeoutError("no socket became ready")
    return ready  # type: ignore[return-value]  # what was registered


def _time_left(deadline: float) -> float:
    return max(0.001, deadline - time.monotonic())


def start_proxy(
    path: Path, names: Sequence[str], environment: Mapping[str, str], ports: int = 1
) -> tuple[subprocess.Popen[bytes], dict[str, Any]]:
    """Start the proxy for these nodes in a new directory. Returns the process and its `ProxyControlClient.hello`.

    The proxy outlives this process. Raises LabError with the last line of its log, or DeadlineExceeded.
    """
    path.mkdir(mode=0o700)
    with (path / LOG).open("ab") as log:
        process = subprocess.Popen(
            [sys.executable, "-m", "laila.lab.drivers.process.proxy", str(ports), *names],
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            env=dict(environment),
            cwd=path,
            start_new_session=True,
        )
    control = ProxyControlClient(path / CONTROL, {})
    answer = dict[str, Any]()

    def answers() -> bool:
        try:
            answer.update(control.hello())
        except LabError:
            if process.poll() is None:
                return False
            raise
        return True

    try:
        wait_until(answers, _START_TIMEOUT, interval=0.02, what="the link proxy to respond")
    except BaseException:
        process.kill()
        process.wait()
        raise
    finally:
        control.close()
    return process, answer
