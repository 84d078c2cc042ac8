"""The servers of the group `servers`, and the counting of the requests that they get."""

from __future__ import annotations

import contextlib
import importlib
import re
import socket
import socketserver
import sys
import tempfile
import threading
import time
import urllib.request
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, BinaryIO

from . import environments
from .processes import Child
from .replica_cluster import Cluster
from .replica_contender import SERVERS, Place, Sizes
from .replica_group import free_ports
from .works import check

_KINDS = {
    "postgres": ("tests.locks.servers", "DurablePostgresServer"),
    "s3": ("tests.pools.seaweedfs", "SeaweedServer"),
}
_START_TIMEOUT = 120.0


@dataclass(frozen=True, slots=True)
class Counted:
    """One storage under two addresses. `requests` returns how many were sent to `address` so far."""

    address: str
    uncounted: str
    requests: Callable[[], int]


@contextlib.contextmanager
def server(kind: str) -> Iterator[Any]:
    """Start one of the test suite's servers, with its data on a disk."""
    sys.path.append(str(environments.CHECKOUT))
    tempfile.tempdir = "/var/tmp"  # noqa: S108  # PostgreSQL has a user of its own, who cannot enter the run's folder
    module, name = _KINDS[kind]
    with contextlib.closing(getattr(importlib.import_module(module), name)()) as running:
        tempfile.tempdir = None
        running.start()
        yield running


@contextlib.contextmanager
def replicas(secret: str) -> Iterator[list[str]]:
    """Yield the `HOST:PORT` of three nodes whose pool `cluster` is on their replicas."""
    place = Place(Path(tempfile.mkdtemp()), free_ports(2 * SERVERS), secret)
    with contextlib.closing(Cluster("laila", place, 0.0, 0, Sizes())) as cluster:
        cluster.start()
        cluster.client.put("ready", b"")
        yield [f"127.0.0.1:{place.port(number)}" for number in range(SERVERS)]


@contextlib.contextmanager
def counted_storages(secret: str) -> Iterator[Callable[[str], dict[str, Counted]]]:
    """Yield a function that returns the storages with a name: in PostgreSQL, behind nodes, and in S3.

    The links of nodes are encrypted, so a node counts for itself. These two are in front of PostgreSQL, because the
    counters of replicas include the requests that they send each other.
    """
    with contextlib.ExitStack() as stack:
        postgres, s3 = (stack.enter_context(server(kind)) for kind in _KINDS)
        to_postgres = stack.enter_context(CountingProxy(postgres, statements))
        to_s3 = stack.enter_context(CountingProxy(s3, http_requests))
        pools = ",".join(
            f"{name}=postgres:{_private_file(postgres.at(pool=f'{name}-nodes'))}"
            for name in ("idle", "look", "restarts")
        )
        (counting, requests), (other, _) = (stack.enter_context(_node(pools, secret)) for _ in range(2))
        yield lambda name: {
            "postgres": to_postgres.counted(pool=name, sslmode="disable"),
            "nodes": Counted(f"laila://{counting}/{name}", f"laila://{other}/{name}", requests),
            "s3": to_s3.counted(pool=name),
        }


def _private_file(content: str) -> str:
    with tempfile.NamedTemporaryFile("w", delete=False) as file:
        file.write(content)
    return file.name


@contextlib.contextmanager
def _node(pools: str, secret: str) -> Iterator[tuple[str, Callable[[], int]]]:
    """Yield the address of a node with these pools, and the function that reads its counter of requests."""
    address, status = (f"127.0.0.1:{port}" for port in free_ports(2))
    settings = {
        "LAILA_LISTEN": address,
        "LAILA_STATUS": status,
        "LAILA_POOLS": pools,
        "LAILA_SECRET_FILE": _private_file(secret),
    }

    def get(path: str) -> str:
        with urllib.request.urlopen(f"http://{status}{path}", timeout=_START_TIMEOUT) as answer:
            return str(answer.read().decode())

    def requests() -> int:
        return int(
            sum(map(float, re.findall(r"^laila_requests_total\S* (\S+)", get("/metrics"), re.MULTILINE)))
        )

    command = ["setpriv", "--pdeathsig", "KILL", sys.executable, "-m", "laila.cli.main", "node"]
    with Child(command, settings, tempfile.mkdtemp()):
        deadline = time.monotonic() + _START_TIMEOUT
        while True:
            with contextlib.suppress(OSError):
                get("/readyz")
                break
            check(time.monotonic() < deadline, "a node did not become ready")
            time.sleep(0.05)
        yield address, requests


Reader = Callable[[BinaryIO], Iterator[tuple[bytes, bool]]]
"""Yields the pieces of what a client sends, each with whether it is a request."""


def statements(client: BinaryIO) -> Iterator[tuple[bytes, bool]]:
    """Split PostgreSQL's protocol without TLS. A Query or an Execute is one line in the log of `log_statement`."""
    length = client.read(4)
    yield length + client.read(max(0, int.from_bytes(length) - 4)), False  # the first message has no type
    while header := client.read(5):
        yield header + client.read(int.from_bytes(header[1:]) - 4), header[:1] in (b"Q", b"E")


def http_requests(client: BinaryIO) -> Iterator[tuple[bytes, bool]]:
    """Split HTTP/1.1 into heads and bodies."""
    head = b""
    for line in client:
        head += line
        if line == b"\r\n":
            yield head, True
            if length := re.search(rb"^content-length: *(\d+)", head, re.IGNORECASE | re.MULTILINE):
                yield client.read(int(length[1])), False
            head = b""


class CountingProxy(socketserver.ThreadingTCPServer):
    """Forwards connections to one of the test suite's servers, and counts the requests on all of them."""

    daemon_threads = True

    def __init__(self, target: Any, reader: Reader) -> None:
        super().__init__(("127.0.0.1", 0), socketserver.BaseRequestHandler)
        self._target = target
        self._reader = reader
        self._count = 0
        self._mutex = threading.Lock()
        threading.Thread(target=self.serve_forever, args=(0.05,), daemon=True).start()

    def counted(self, **options: str) -> Counted:
        """Return the storage whose address has these options."""
        direct = self._target.at(**options)
        through_proxy = re.sub(rf"(?<=127\.0\.0\.1:){self._target.port}", str(self.server_address[1]), direct)
        return Counted(through_proxy, direct, lambda: self._count)

    def finish_request(self, client: Any, client_address: object) -> None:
        with (
            contextlib.suppress(OSError),
            socket.create_connection(("127.0.0.1", self._target.port)) as target,
            client.makefile("rb") as received,
        ):
            for end in (client, target):
                end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            threading.Thread(target=_copy, args=(target, client), daemon=True).start()
            for piece, is_request in self._reader(received):
                if is_request:
                    with self._mutex:
                        self._count += 1
                target.sendall(piece)
            target.shutdown(socket.SHUT_RDWR)

    def server_close(self) -> None:
        self.shutdown()
        super().server_close()


def _copy(source: socket.socket, destination: socket.socket) -> None:
    with contextlib.suppress(OSError):
        while data := source.recv(1 << 16):
            destination.sendall(data)
        destination.shutdown(socket.SHUT_RDWR)
