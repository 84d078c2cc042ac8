"""The relay sends a request twice, to a real server."""

from __future__ import annotations

import http.client
import http.server
import socket
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from typing import Any

import h2.events
import pytest

from laila.lab.remote.calls import Hit, Outcome
from laila.lab.remote.interference import AFTER, BEFORE, COPY_ANSWERED, OVERLAP, READY
from laila.lab.remote.protocols.base import REQUEST
from laila.system.runtime.concurrency import wait_until
from tests.lab.remote.proxy import Peer, Proxy


class Handler(http.server.BaseHTTPRequestHandler):
    """Answers with the next of the server's `statuses`, once as many requests have come as its barrier wants."""

    protocol_version = "HTTP/1.1"

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["Content-Length"]))
        self.server.handled.append((self.path, self.headers["Cookie"], body))
        self.server.barrier.wait(30)
        status = self.server.statuses.pop(0)
        self.wfile.write(b'HTTP/1.1 %d X\r\nContent-Length: 10\r\n\r\n{"s": %d}' % (status, status))

    def log_message(self, *arguments: object) -> None: ...


@pytest.fixture
def web() -> Iterator[Any]:
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        server.handled, server.barrier, server.statuses = [], threading.Barrier(1), [200] * 9
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        yield server
        server.shutdown()
        thread.join()


def arm(proxy: Proxy, call: str = "", **action: Any) -> None:
    proxy.call("arm", rule="r", call=call, action={"name": "duplicate", "side": REQUEST, **action})


def post(port: int, *paths: str, body: bytes = b"x") -> list[int]:
    with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=30)) as client:
        statuses = []
        for path in paths:
            client.request("POST", path, body, {"Cookie": "mine"})
            with client.getresponse() as response:
                assert response.read() == b'{"s": %d}' % response.status
                statuses.append(response.status)
        return statuses


def test_a_server_with_one_worker_gets_the_copy_first(proxy: Proxy) -> None:
    with http.server.HTTPServer(("127.0.0.1", 0), Handler) as server, ThreadPoolExecutor() as pool:
        server.handled, server.barrier, server.statuses = [], threading.Barrier(1), [201, 200, 202]
        arm(proxy, order=BEFORE)
        statuses = pool.submit(post, proxy.before(server.server_port), "/loans", "/next")
        for _ in ("the connection that is given up", "the copy", "the original", "the next request"):
            server.handle_request()
        assert statuses.result() == [201, 202]


def test_a_stream_of_events_does_not_keep_the_copy_back(proxy: Proxy) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener, ExitStack() as stack:
        arm(proxy, order=AFTER)
        port = proxy.before(listener.getsockname()[1])
        client = stack.enter_context(socket.create_connection(("127.0.0.1", port), 20))
        client.sendall(b"POST /chat HTTP/1.1\r\nHost: a\r\n\r\n")
        for _ in ("the original", "the copy"):
            server = stack.enter_context(listener.accept()[0])
            server.settimeout(20)
            assert server.recv(1000).startswith(b"POST /chat")
            server.sendall(b"HTTP/1.1 200 OK\r\n\r\ndata: 1\n\n")
        assert client.recv(1000).startswith(b"HTTP/1.1 200")


def test_a_connection_that_the_server_would_close_as_idle_goes_on(proxy: Proxy) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor() as pool:
        listener.settimeout(20)
        arm(proxy, order=AFTER)
        statuses = pool.submit(post, proxy.before(listener.getsockname()[1]), "/loans", "/next")
        for turn in ("the original", "the copy", "the next request"):
            with listener.accept()[0] as server:
                server.settimeout(20)
                while not server.recv(1000).endswith(b"x"):
                    pass
                server.sendall(b'HTTP/1.1 200 OK\r\nContent-Length: 10\r\n\r\n{"s": 200}')
                if turn == "the original":
                    assert not server.recv(1)
        assert statuses.result() == [200, 200]


def test_both_reach_the_server_at_once_with_the_same_bytes(proxy: Proxy, web: Any) -> None:
    web.barrier = threading.Barrier(2)
    arm(proxy, order=OVERLAP)
    assert post(proxy.before(web.server_port), "/loans", body=bytes(300_000)) == [200]
    assert web.handled == [("/loans", "mine", bytes(300_000))] * 2
    assert sorted((call.hit.action, call.status) for call in proxy.calls()) == [
        ("copy", "200"),
        ("duplicate", "200"),
    ]


@pytest.mark.parametrize("order", [AFTER, BEFORE])
@pytest.mark.parametrize(("statuses", "seen"), [([201, 409], 201), ([500, 200], 200), ([302, 200], 302)])
def test_the_client_gets_the_success_and_goes_on(
    proxy: Proxy, web: Any, order: str, statuses: list[int], seen: int
) -> None:
    web.statuses = [*statuses, 202]
    arm(proxy, order=order)
    assert post(proxy.before(web.server_port), "/loans", "/next") == [seen, 202]


@pytest.mark.parametrize(("order", "paths"), [(BEFORE, "a1 a2 a2 b"), (AFTER, "a1 a2 b a2")])
def test_an_earlier_request_is_copied(proxy: Proxy, web: Any, order: str, paths: str) -> None:
    arm(proxy, "POST_/b", order=order, copy_of="POST_/*")
    post(proxy.before(web.server_port), "/a1", "/a2", "/b")
    assert [path[1:] for path, *_ in web.handled] == paths.split()


def test_each_step_waits_for_the_lab(proxy: Proxy, web: Any) -> None:
    arm(proxy, in_steps=True)
    with ThreadPoolExecutor(1) as thread:
        statuses = thread.submit(post, proxy.before(web.server_port), "/loans")
        for handled, stage in enumerate((READY, COPY_ANSWERED)):
            assert wait_until(lambda stage=stage: proxy.status()["stage"] == stage, 30)
            assert len(web.handled) == handled
            proxy.call("proceed", rule="r")
        assert (statuses.result(), len(web.handled)) == ([200], 2)


def test_a_request_goes_on_when_its_rule_is_removed(proxy: Proxy, web: Any) -> None:
    arm(proxy, in_steps=True)
    with ThreadPoolExecutor(1) as thread:
        statuses = thread.submit(post, proxy.before(web.server_port), "/loans")
        assert wait_until(lambda: proxy.status()["stage"], 30)
        proxy.call("disarm", rule="r")
        assert (statuses.result(), len(web.handled)) == ([200], 1)


def test_a_grpc_call_is_copied_to_a_channel_of_its_own(proxy: Proxy) -> None:
    arm(proxy, "*/Charge", order=AFTER)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(30)
        near = socket.create_connection(("127.0.0.1", proxy.before(listener.getsockname()[1])), 30)
        with near, listener.accept()[0] as far:
            client, server = Peer(near, is_client=True), Peer(far, is_client=False)
            client.call("Quote")  # the next headers refer to these
            server.answer()
            client.until(h2.events.StreamEnded)
            client.call("Charge")
            with listener.accept()[0] as second:
                assert server.answer() == Peer(second, is_client=False).answer() == "Charge"
                assert client.outcome() == ("0", "Charge")
    assert proxy.recorded("status") == ["OK"] * 3


# -- kept requests


def resend(proxy: Proxy, number: int) -> int | None:
    return proxy.call("resend", number=number)["number"]


def has_ended(proxy: Proxy, number: int | None, seconds: float = 30) -> bool:
    return proxy.call("wait_for_reply", number=number, seconds=seconds)["ended"]


def test_a_kept_request_is_sent_again_in_a_later_recording(proxy: Proxy, web: Any) -> None:
    port, web.statuses = proxy.before(web.server_port), [201, 200, 409]
    for sources in (["api"], []):
        proxy.call("keep_requests", sources=sources)
        post(port, "/loans", body=bytes(300_000))
    kept, other = proxy.calls()
    proxy.call("record")
    assert resend(proxy, other.number) is None
    web.barrier = threading.Barrier(2)
    number = resend(proxy, kept.number)
    assert not has_ended(proxy, number, 0)
    web.barrier.wait(30)
    assert has_ended(proxy, number)
    (copy,) = proxy.calls()
    assert (copy.number, copy.source, copy.digest) == (number, "api", kept.digest)
    assert (copy.hit, copy.outcome) == (Hit("copy", REQUEST), Outcome.CONFLICT)
    assert copy.number > other.number
    assert copy.connection > other.connection
    assert web.handled[2] == web.handled[0]


def test_a_chunked_upload_that_expects_100_is_sent_again(proxy: Proxy) -> None:
    head = b"PUT / HTTP/1.1\r\nHost: a\r\nExpect: 100-continue\r\nTransfer-Encoding: chunked\r\n\r\n"
    turns = {head: b"HTTP/1.1 100 Continue\r\n\r\n", b"1\r\nx\r\n0\r\n\r\n": b"HTTP/1.1 204 OK\r\n\r\n"}
    proxy.call("keep_requests", sources=["api"])
    with socket.create_server(("127.0.0.1", 0)) as listener:
        client = socket.create_connection(("127.0.0.1", proxy.before(listener.getsockname()[1])), 30)
        with client, listener.accept()[0] as server:
            for request, reply in turns.items():
                client.sendall(request)
                server.recv(1000)
                server.sendall(reply)
                client.recv(1000)
        (original,) = proxy.calls()
        number = resend(proxy, original.number)
        with listener.accept()[0] as server:
            assert server.recv(1000) == b"".join(turns)
            server.sendall(b"".join(turns.values()))
            assert has_ended(proxy, number)
    assert has_ended(proxy, resend(proxy, original.number))  # the port is closed by now
    assert [call.outcome for call in proxy.calls()] == [Outcome.OK, Outcome.NO_REPLY]


def test_a_kept_grpc_call_is_sent_again(proxy: Proxy) -> None:
    proxy.call("keep_requests", sources=["api"])
    with socket.create_server(("127.0.0.1", 0)) as listener:
        near = socket.create_connection(("127.0.0.1", proxy.before(listener.getsockname()[1])), 30)
        with near, listener.accept()[0] as far:
            client = Peer(near, is_client=True)
            client.call("Charge")
            Peer(far, is_client=False).answer()
            client.outcome()
        number = resend(proxy, proxy.calls()[0].number)
        with listener.accept()[0] as far:
            assert Peer(far, is_client=False).answer() == "Charge"
            assert has_ended(proxy, number)
    assert proxy.recorded("protocol", "subject", "outcome") == [("gRPC", "pay.Ledger/Charge", Outcome.OK)]


def test_reads_and_oversized_requests_are_not_kept_in_place_of_writes(
    proxy: Proxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("laila.lab.remote.kept_requests.MAX_KEPT", 2500)
    monkeypatch.setattr("laila.lab.remote.protocols.base.MAX_COPY", 100)
    proxy.call("keep_requests", sources=["api"])
    for line in (b"PUT /a", b"GET /a", b"PUT /b", b"PUT /" + b"c" * 100):
        client, server = proxy.connect()
        client.sendall(line + b" HTTP/1.0\r\n\r\n")
        server.recv(1000)
    numbers = [resend(proxy, call.number) for call in proxy.calls()]
    assert [number is not None and has_ended(proxy, number) for number in numbers] == [
        True,
        False,
        True,
        False,
    ]
