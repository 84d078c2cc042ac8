"""The status port's HTTP server: bounded in every direction, and never held up by one client or one disk."""

from __future__ import annotations

import os
import resource
import socket
import threading
import time
from collections.abc import Iterator
from dataclasses import replace

import pytest

from laila.cli.status import get
from laila.errors import BadConfig
from laila.node.http import HttpLimits, HttpServer, Response, Route
from laila.system.host_port import ListenAddress
from tests.support.waiting import wait_until

LIMITS = HttpLimits(
    connections=8, request_bytes=1024, request_seconds=60.0, answer_seconds=60.0, slow_seconds=60.0
)
"""No time runs out on a busy machine. A test that is about one of them shortens it, by `limited`."""
BIG = b"x" * (8 << 20)


def limited(**seconds: float) -> pytest.MarkDecorator:
    return pytest.mark.parametrize("server", [replace(LIMITS, **seconds)], indirect=True, ids=["limited"])


class Slow:
    """A route that waits until it is let go, and counts how often it was computed."""

    def __init__(self) -> None:
        self.gate = threading.Event()
        self.calls = 0

    def __call__(self) -> Response:
        self.calls += 1
        self.gate.wait(60)
        return Response(b"at last")


def broken() -> Response:
    raise RuntimeError("the page is broken")


@pytest.fixture
def slow() -> Iterator[Slow]:
    route = Slow()
    yield route
    route.gate.set()


@pytest.fixture
def server(slow: Slow, request: pytest.FixtureRequest) -> Iterator[HttpServer]:
    routes = {
        "/healthz": Route(lambda: Response(b"ok")),
        "/slow": Route(slow, slow=True),
        "/broken": Route(broken),
        "/big": Route(lambda: Response(BIG)),
    }
    server = HttpServer("127.0.0.1", 0, routes, getattr(request, "param", LIMITS))
    yield server
    slow.gate.set()
    server.close()


def connect(server: HttpServer) -> socket.socket:
    return socket.create_connection(server.address, 30)


def exchange(server: HttpServer, request: bytes) -> bytes:
    with connect(server) as sock:
        sock.sendall(request)
        received = b""
        while data := sock.recv(65536):
            received += data
        return received


def ask(server: HttpServer, path: str = "/healthz", timeout: float = 30.0) -> tuple[int, bytes]:
    answer = get(ListenAddress(*server.address), path, timeout=timeout)
    return answer.status, answer.body


def test_get_gives_body_and_head_does_not(server: HttpServer) -> None:
    """GET and HEAD answer with the same headers."""
    got = exchange(server, b"GET /healthz?x=1 HTTP/1.1\r\nHost: localhost\r\n\r\n")
    head = exchange(server, b"HEAD /healthz HTTP/1.0\r\n\r\n")
    assert got == head + b"ok"
    assert got.startswith(b"HTTP/1.1 200 OK\r\n")
    assert b"\r\nContent-Length: 2\r\n" in got


@pytest.mark.parametrize(
    ("request_bytes", "status"),
    [
        (b"GET /nothing HTTP/1.1\r\n\r\n", 404),
        (b"POST /healthz HTTP/1.1\r\nContent-Length: 3\r\n\r\nabc", 405),
        (b"GET /healthz HTTP/2\r\n\r\n", 400),
        (b"\x16\x03\x01\x02\x00\r\n\r\n", 400),
        (b"GET /healthz HTTP/1.1\r\nA: " + b"a" * 4000, 431),
        (b"GET /broken HTTP/1.1\r\n\r\n", 500),
    ],
)
def test_wrong_requests_get_their_status(server: HttpServer, request_bytes: bytes, status: int) -> None:
    """Each wrong request has its answer, and the server goes on."""
    assert exchange(server, request_bytes).split(b" ")[1] == str(status).encode()
    assert ask(server) == (200, b"ok")


def test_request_byte_by_byte_is_understood(server: HttpServer) -> None:
    """A request may come in any pieces."""
    with connect(server) as sock:
        for byte in b"GET /healthz HTTP/1.1\r\n\r\n":
            sock.sendall(bytes([byte]))
        assert sock.recv(100).startswith(b"HTTP/1.1 200")


@limited(request_seconds=0.6)
def test_dribbling_client_is_sent_away_in_time(server: HttpServer) -> None:
    """The seconds are for the whole request: sending a byte now and then does not prolong them."""
    started = time.monotonic()
    with connect(server) as sock:
        sock.settimeout(0.1)
        received = b""
        while not received and time.monotonic() - started < 60:
            try:
                sock.sendall(b"G")
                received = sock.recv(100)
            except TimeoutError:
                continue
    assert received.startswith(b"HTTP/1.1 408")
    assert time.monotonic() - started > 0.4


def test_silent_clients_beyond_the_bound_are_closed() -> None:
    """A hundred connections that never speak hold 8 slots at most, and /healthz does not wait until they time out."""
    patient = replace(LIMITS, request_seconds=3600.0)
    server = HttpServer("127.0.0.1", 0, {"/healthz": Route(lambda: Response(b"ok"))}, patient)
    silent = [connect(server) for _ in range(100)]
    try:
        assert ask(server, timeout=60) == (200, b"ok")
        assert len(server._clients) <= LIMITS.connections
    finally:
        for sock in silent:
            sock.close()
        server.close()


def test_many_connections_do_not_evict_a_request_that_has_arrived() -> None:
    """The server is busy while a client sends its request, and silent ones follow it."""
    busy, gate = threading.Event(), threading.Event()

    def held() -> Response:
        busy.set()
        gate.wait(30)
        return Response(b"ok")

    server = HttpServer("127.0.0.1", 0, {"/healthz": Route(held)})
    with connect(server) as first:
        first.sendall(b"GET /healthz HTTP/1.1\r\n\r\n")
        assert busy.wait(30)
        with connect(server) as second:
            second.sendall(b"GET /healthz HTTP/1.1\r\n\r\n")
            silent = [connect(server) for _ in range(200)]
            gate.set()
            assert second.recv(100).startswith(b"HTTP/1.1 200")
    for sock in silent:
        sock.close()
    server.close()


def test_slow_page_holds_up_nobody_and_is_computed_once(server: HttpServer, slow: Slow) -> None:
    """While a page waits for its disk, others answer; all who ask for it share one computation."""
    answers: list[tuple[int, bytes]] = []
    askers = [threading.Thread(target=lambda: answers.append(ask(server, "/slow"))) for _ in range(4)]
    for asker in askers:
        asker.start()
    wait_until(lambda: len([c for c in server._clients.values() if c.state == "waiting"]) == 4)
    assert ask(server) == (200, b"ok")
    slow.gate.set()
    for asker in askers:
        asker.join()
    assert answers == [(200, b"at last")] * 4
    assert slow.calls == 1


@limited(slow_seconds=0.5)
def test_page_whose_disk_hangs_answers_503(server: HttpServer, slow: Slow) -> None:
    """A computation that does not end is given up on, and not started twice."""
    for _ in range(3):
        status, body = ask(server, "/slow")
        assert status == 503
        assert b"/slow timed out after 0.5 s" in body
    assert slow.calls == 1


@limited(answer_seconds=3.0)
def test_client_that_does_not_read_is_dropped(server: HttpServer) -> None:
    """An answer that is not taken in time frees its slot and memory."""
    with connect(server) as sock:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        sock.sendall(b"GET /big HTTP/1.1\r\n\r\n")
        wait_until(lambda: any(c.state == "writing" for c in server._clients.values()))
        wait_until(lambda: not server._clients)
    assert ask(server, "/big") == (200, BIG)


def test_address_in_use_is_an_error(server: HttpServer) -> None:
    """A second server on the port says so at once."""
    with pytest.raises(BadConfig, match="another program has this port"):
        HttpServer(*server.address, {})


def test_close_frees_the_port_and_ends_the_threads(slow: Slow) -> None:
    """Nothing of a closed server is left."""
    server = HttpServer("127.0.0.1", 0, {"/healthz": Route(lambda: Response(b"ok"))})
    with connect(server):
        wait_until(lambda: bool(server._clients))
        server.close()
        server.close()
    assert not any(thread.name.startswith("laila-status") for thread in threading.enumerate())
    HttpServer(*server.address, {}).close()


def test_a_system_without_threads_costs_an_answer_and_not_the_port(
    server: HttpServer, slow: Slow, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As under a limit of processes: starting a thread raises RuntimeError."""

    def refuse(self: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    with monkeypatch.context() as patch:
        patch.setattr(threading.Thread, "start", refuse)
        status, body = ask(server, "/slow")
    assert status == 503
    assert b"can't start new thread" in body
    slow.gate.set()
    assert ask(server, "/slow")[0] == 200
    assert ask(server)[0] == 200


def test_a_port_that_cannot_accept_says_so_once(server: HttpServer, caplog: pytest.LogCaptureFixture) -> None:
    """No file descriptor is left: it tries again and again, and goes on when there is one."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    with socket.socket() as sock, caplog.at_level("WARNING", logger="laila.node.http"):
        free = os.dup(0)
        os.close(free)
        resource.setrlimit(resource.RLIMIT_NOFILE, (free, hard))
        try:
            sock.connect(server.address)
            wait_until(lambda: bool(caplog.records))
            time.sleep(0.7)  # three tries more
        finally:
            resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
        sock.sendall(b"GET /healthz HTTP/1.1\r\n\r\n")
        sock.settimeout(30)
        assert sock.recv(4096).startswith(b"HTTP/1.1 200")
    assert [record.message for record in caplog.records] == ["the status port cannot accept"]


@pytest.mark.parametrize(
    ("host", "status"),
    [
        *(
            (host, 200)
            for host in ("localhost", "LOCALHOST:7480", "127.0.0.1:1", "[::1]:7480", "n1.localhost")
        ),
        (socket.gethostname(), 200),
        *(
            (host, 421)
            for host in ("shop.example", "localhost.example:7480", "127.0.0.1.example", "10.0.0.7")
        ),
    ],
)
def test_on_loopback_only_local_names_are_answered(server, host, status):
    answer = exchange(server, f"GET /healthz HTTP/1.1\r\nhost: {host}\r\n\r\n".encode())
    assert int(answer.split()[1]) == status


def test_on_every_interface_any_name_is_answered():
    server = HttpServer("0.0.0.0", 0, {"/": Route(lambda: Response(b"ok"))})  # noqa: S104
    try:
        assert exchange(server, b"GET / HTTP/1.1\r\nHost: laila-0.laila\r\n\r\n").endswith(b"ok")
    finally:
        server.close()
