"""Control of the links between nodes that are processes, and measurements of these links.

This is the client of the control socket of the proxy (`laila.lab.drivers.process.proxy`), which carries the links.
Rules that are made here end when this object is closed or its process dies, unless they have an end time. Measured
connections use the same ports and the same relay as the nodes. Both of their ends are here, so a result does not depend
on reports of the proxy.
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

from laila.common.system.durable_files import closing
from laila.errors import BadConfig, LabError
from laila.lab.polling import wait_until

CONTROL, LOG = "control", "log"
"""Files in the proxy's directory."""
HOST = "127.0.0.1"
_ANSWER = 10.0
_STARTS = 60.0
"""Seconds that the proxy may take until it answers, on a busy machine."""
_SOON = 1.0
"""Seconds within which a connection is made when no rule delays it."""
Pair = tuple[str, str]
CONNECTED, REFUSED, RESET, TIMED_OUT = "connected", "refused", "reset", "timed out"
"""Outcomes of a connection, in the words of the fault agent."""


@dataclass(frozen=True, slots=True)
class Dial:
    """The result of a new connection: `connected` after every byte came back, with the seconds of a round trip."""

    outcome: str
    seconds: float = 0.0

    @property
    def ok(self) -> bool:
        return self.outcome == CONNECTED

    def __str__(self) -> str:
        return self.outcome


@dataclass(slots=True)
class Pipe:
    """Both ends of one connection through the port at which `source` dials another node."""

    source: str
    near: socket.socket
    far: socket.socket

    def carry(self, sender: str, deadline: float, nbytes: int = 0) -> None:
        """Send `nbytes` bytes and a random token at the end of the node `sender`, and wait for the token at the other,
        where bytes of an earlier try may arrive first. Raises OSError; TimeoutError at the deadline.
        """
        near, far = (self.near, self.far) if sender == self.source else (self.far, self.near)
        token, seen = secrets.token_bytes(16), b""
        rest = memoryview(bytes(nbytes) + token)
        while token not in seen:
            ready = _wait([far], [near] if rest else [], deadline)
            if near in ready:
                rest = rest[near.send(rest) :]
            if far in ready:
                if not (came := far.recv(1 << 18)):
                    raise ConnectionResetError("the connection has ended")
                seen = seen[-len(token) :] + came

    def close(self) -> None:
        self.near.close()
        self.far.close()


class ProxyControlClient:
    """The links of one run. `doors` are port numbers, by the dialed node and the node that dials. Thread-safe."""

    def __init__(self, place: Path, doors: Mapping[str, Mapping[str, int]]) -> None:
        self._place = place
        self._doors = doors
        self._lock = threading.Lock()
        self._dialing = threading.Lock()
        self._control: tuple[socket.socket, BinaryIO] | None = None
        self._pipes: dict[frozenset[str], Pipe] = {}

    def rule(self, id: str, pairs: Sequence[Pair], *, until: float = 0.0, **effect: Any) -> None:
        """Set a rule for the bytes that travel from the first to the second node of each pair, whichever node has
        dialed. The effects are:

        `drop=True`: the bytes are held back, and arrive when the rule ends. `delay_ms`, `jitter_ms`: the bytes arrive
        later by the delay, plus or minus the jitter, in order. `kbit`: thousand bits a second, for all connections
        together. `reset=True`: connections between the two are reset, also new ones. `refuse=True`: connections that
        the first node dials are refused. Several rules add up; of bandwidths the smallest counts. A rule replaces the
        one with the same id. `until`: the end time in seconds since the epoch; with 0 the rule ends with this object.
        Raises BadConfig for unknown nodes, LabError.
        """
        self._check(pairs)
        deadline = time.monotonic() + _SOON
        for source, target in {(min(one), max(one)) for one in pairs} if effect.get("drop") else ():
            with contextlib.suppress(OSError):  # `flow` needs connections from before the rule
                self._standing(source, target, deadline, fresh=True)
        seconds = max(0.001, until - time.time()) if until else 0.0
        self._ask("rule", rule=id, pairs=list(pairs), seconds=seconds, **effect)

    def clear(self, id: str) -> None:
        """End a rule, also one that another client made. A rule that has already ended is no error."""
        self._ask("clear", rule=id)

    def connections(self, id: str) -> int:
        """The number of connections that a rule has affected. Raises LabError when the rule has ended."""
        return int(self._ask_of_rule("connections", id))

    def traffic(self, id: str) -> Counter[Pair]:
        """For each pair of a rule, the number of the nodes' own connections that it has reset, or on which the first
        node has sent since it began. Attempts to connect that fail are not counted: the kernel answers them, and the
        proxy never sees them. Raises LabError when the rule has ended.
        """
        return Counter((source, target) for source, target in self._ask_of_rule("traffic", id))

    def probe(self, src: str, dst: str, *, nbytes: int = 0, timeout: float = 2.0) -> Dial:
        """Dial from `src` to `dst`, send `nbytes` and a few more, and get a few bytes back within the timeout.

        The seconds are from the first byte sent to the answer, without the dialing. While one direction is dropped, no
        new connection is made, because it needs both.
        """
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
        """Whether bytes from `src` arrive at `dst`, regardless of the other direction.

        If this object has made the rule, the bytes use a connection from before the rule, else a new one.
        """
        deadline = time.monotonic() + timeout
        try:
            pipe = self._standing(src, dst, deadline)
            try:
                pipe.carry(src, deadline)
            except ConnectionError:  # it may have been reset before
                self._standing(src, dst, deadline, fresh=True).carry(src, deadline)
        except OSError:
            return False
        return True

    def hello(self) -> dict[str, Any]:
        """The proxy's `pid`, each node's own `ports` (for peers, and for its status page), and the `doors`."""
        return dict(self._ask("hello"))

    def close(self) -> None:
        """End the rules that were made here, except those with an end time."""
        with self._dialing:
            for pipe in self._pipes.values():
                pipe.close()
            self._pipes.clear()
        with self._lock:
            self._hang_up()

    # -- pipes

    def _check(self, pairs: Sequence[Pair]) -> None:
        for one in pairs:
            if unknown := [name for name in one if name not in self._doors]:
                raise BadConfig(f"there is no node {', '.join(unknown)}; there are {', '.join(self._doors)}")
            if one[0] == one[1]:
                raise BadConfig(f"{one[0]} has no link to itself")

    def pipe(self, source: str, target: str, deadline: float) -> Pipe:
        """Make a new connection, and return both of its ends. Raises OSError as dialing a node would."""
        self._check([(source, target)])
        with socket.socket() as end, contextlib.ExitStack() as on_error:
            end.bind((HOST, 0))
            end.listen(1)
            near = on_error.enter_context(socket.socket())
            near.bind((HOST, 0))
            port = near.getsockname()[1]
            self._ask("measure", port=port, to=end.getsockname()[1])
            try:
                near.settimeout(_left(deadline))
                near.connect((HOST, self._doors[target][source]))
                if end not in _wait([end, near], [], deadline):
                    raise ConnectionResetError("ended as soon as it was there")
                far, _ = end.accept()
            finally:
                self._ask("measure", port=port, to=0)
            on_error.pop_all()
        for sock in (near, far):
            sock.setblocking(False)
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        return Pipe(source, near, far)

    def _standing(self, source: str, target: str, deadline: float, *, fresh: bool = False) -> Pipe:
        """The connection between two nodes on which `flow` measures, made when there is none; `fresh` replaces it."""
        both = frozenset((source, target))
        with self._dialing:
            if fresh or both not in self._pipes:
                pipe = self.pipe(source, target, deadline)
                if (before := self._pipes.get(both)) is not None:
                    before.close()
                self._pipes[both] = pipe
            return self._pipes[both]

    # -- the control socket

    def _ask(self, op: str, **words: Any) -> Any:
        """Send a request to the proxy, and return the result. Raises LabError with the last line of the proxy's log
        when it does not answer.
        """
        line = json.dumps({"op": op, **words}, separators=(",", ":")).encode() + b"\n"
        with self._lock:
            try:
                if self._control is None:
                    control = _connected(self._place)
                    self._control = control, control.makefile("rb")
                self._control[0].sendall(line)
                if not (told := self._control[1].readline()):
                    raise ConnectionResetError("it has ended")
                answer = json.loads(told)
            except (OSError, ValueError) as error:
                self._hang_up()
                raise LabError(
                    f"the program that carries the links does not answer: {error}{self.last_words()}"
                ) from error
        if not answer.get("ok"):
            raise LabError(f"the program that carries the links: {answer['error']['message']}")
        return answer["result"]

    def _ask_of_rule(self, op: str, id: str) -> Any:
        if (found := self._ask(op, rule=id)) is None:
            raise LabError(f"there is no rule {id!r} for the links any more")
        return found

    def _hang_up(self) -> None:
        for end in self._control or ():
            end.close()
        self._control = None

    def last_words(self) -> str:
        """The last line of the proxy's log, in parentheses."""
        try:
            said = self._place.with_name(LOG).read_text(encoding="utf-8", errors="replace").strip()
        except OSError:
            return ""
        return f" ({said.splitlines()[-1]})" if said else ""


def _connected(place: Path) -> socket.socket:
    """Connect to the control socket by a descriptor of its directory, because the address of a unix socket has room
    for about a hundred bytes. Raises OSError.
    """
    with closing(os.open(place.parent, os.O_RDONLY)) as directory, contextlib.ExitStack() as on_error:
        control = on_error.enter_context(socket.socket(socket.AF_UNIX))
        control.settimeout(_ANSWER)
        control.connect(f"/proc/self/fd/{directory}/{place.name}")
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
        ready = {key.fileobj for key, _ in selector.select(_left(deadline))}
    if not ready:
        raise TimeoutError("nothing came")
    return ready  # type: ignore[return-value]  # what was registered


def _left(deadline: float) -> float:
    return max(0.001, deadline - time.monotonic())


def start_proxy(
    place: Path, names: Sequence[str], environment: Mapping[str, str]
) -> tuple[subprocess.Popen[bytes], dict[str, Any]]:
    """Start the proxy for these nodes in a new directory. Returns the process and its `ProxyControlClient.hello`.

    The proxy goes on when this process ends. Raises LabError with the last line of its log, DeadlineExceeded.
    """
    place.mkdir(mode=0o700)
    with (place / LOG).open("ab") as log:
        process = subprocess.Popen(
            [sys.executable, "-m", "laila.lab.drivers.process.proxy", *names],
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            env=dict(environment),
            cwd=place,
            start_new_session=True,
        )
    control, found = ProxyControlClient(place / CONTROL, {}), dict[str, Any]()

    def answers() -> bool:
        try:
            found.update(control.hello())
        except LabError:
            if process.poll() is None:
                return False
            raise
        return True

    try:
        wait_until(answers, _STARTS, "the program that carries the links to answer", every=0.02)
    except BaseException:
        process.kill()
        process.wait()
        raise
    finally:
        control.close()
    return process, found
