"""What the relay does to selected requests, seen from the real sockets at both of its ends."""

from __future__ import annotations

import select
import socket
import ssl
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from laila.lab.faults.probes import connect_probe
from laila.lab.remote.exchanges import PORT_PROBE
from laila.system.runtime.concurrency import wait_until
from tests.lab.remote.proxy import Proxy


def carry(sender: socket.socket, receiver: socket.socket, data: bytes) -> None:
    sender.sendall(data)
    assert receiver.recv(100) == data


def exchange(client: socket.socket, server: socket.socket, request: bytes = b"ping") -> None:
    carry(client, server, request)
    carry(server, client, b"pong")


def assert_reset(*ends: socket.socket) -> None:
    for end in ends:
        with pytest.raises(ConnectionResetError):
            end.recv(100)


@pytest.mark.parametrize(
    "selector", [{"fragments": [b"CO".hex(), b"IT".hex()]}, {"position": 3}, {"nth": 3}, {"size": 6}]
)
def test_only_the_selected_request_is_dropped(proxy: Proxy, selector: dict[str, Any]) -> None:
    proxy.arm("drop", "request", sources=["api"], **selector)
    other = proxy.connect("worker")
    for _ in range(3):
        exchange(*other, b"commit")
    client, server = proxy.connect()
    exchange(client, server, b"begin")
    exchange(client, server, b"it costs")
    client.sendall(b"commit")
    assert_reset(client, server)
    again = proxy.connect()
    for _ in range(3):
        exchange(*again, b"commit")
    assert proxy.status()["hits"] == {"api": 1}
    assert proxy.status()["evidence"].startswith(
        "request 3 (6 bytes) of a connection from api to port 5432 of db"
    )


def test_a_pattern_may_span_segments(proxy: Proxy, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("laila.lab.remote.protocols.raw.REQUEST_GAP", 60)
    proxy.arm("drop", "request", fragments=[b"commit".hex()])
    client, server = proxy.connect()
    carry(client, server, b"com")
    client.sendall(b"mit")
    assert_reset(server)


def test_a_dropped_reply_counts_only_when_there_was_one(proxy: Proxy) -> None:
    proxy.arm("drop", "reply")
    carry(*proxy.connect(), b"never answered")
    client, server = proxy.connect()
    carry(client, server, b"charge")
    assert proxy.status()["hits"] == {}
    server.sendall(b"charged")
    assert_reset(client)
    assert "it was delivered, 7 bytes of the reply were dropped" in proxy.status()["evidence"]


def test_a_delayed_reply_arrives_when_the_fault_is_healed(proxy: Proxy) -> None:
    proxy.arm("delay", "reply", 600)
    client, server = proxy.connect()
    carry(client, server, b"ping")
    server.sendall(b"pong")
    assert wait_until(lambda: proxy.status()["busy"], 30)
    exchange(*proxy.connect())
    assert select.select([client], [], [], 0)[0] == []
    proxy.call("disarm", rule="r")
    assert client.recv(100) == b"pong"


def test_a_delayed_request_arrives_after_its_client_has_gone(
    proxy: Proxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("laila.lab.remote.interference.LONGEST_WAIT", 600)
    proxy.arm("delay", "request")
    client, server = proxy.connect()
    client.sendall(b"write")
    client.close()
    assert [server.recv(100), server.recv(100)] == [b"write", b""]
    assert "the client gave up" in proxy.status()["evidence"]


def test_a_slow_close_delays_only_the_close(proxy: Proxy) -> None:
    proxy.arm("slow-close", "reply", 600)
    client, server = proxy.connect()
    exchange(client, server)
    exchange(client, server)
    server.close()
    assert wait_until(lambda: proxy.status()["busy"], 30)
    assert select.select([client], [], [], 0)[0] == []
    proxy.call("disarm", rule="r")
    assert client.recv(100) == b""


def test_slices_arrive_one_by_one_and_healing_sends_the_rest(proxy: Proxy) -> None:
    proxy.arm("slice", "reply", 600, 2)
    client, server = proxy.connect()
    carry(client, server, b"ping")
    server.sendall(b"abcde")
    assert client.recv(100) == b"ab"
    proxy.call("disarm", rule="r")
    assert client.recv(100) == b"cde"


def test_a_limit_counts_across_replies(proxy: Proxy) -> None:
    proxy.arm("limit", "reply", bytes=6)
    client, server = proxy.connect()
    exchange(client, server)
    carry(client, server, b"ping")
    server.sendall(b"pong")
    assert [client.recv(100), client.recv(100), server.recv(100)] == [b"po", b"", b""]


def test_the_labs_own_probe_is_never_hit(proxy: Proxy) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor() as pool:
        pool.submit(connect_probe, *listener.getsockname(), 30)
        with listener.accept()[0] as probed:
            assert probed.recv(100) == PORT_PROBE
    proxy.arm("drop", "request")
    exchange(*proxy.connect(), PORT_PROBE)


@pytest.mark.real
@pytest.mark.parametrize("mutual", [False, True])
@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
def test_positions_under_tls_begin_after_the_handshake(
    proxy: Proxy, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, version: ssl.TLSVersion, mutual: bool
) -> None:
    monkeypatch.setattr("laila.lab.remote.exchanges.TICKET_WAIT", 60)
    command = "openssl req -x509 -newkey ed25519 -nodes -subj /CN=db -keyout key -out certificate"
    subprocess.run(command.split(), cwd=tmp_path, check=True, capture_output=True)
    dialing, serving = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    for context in (dialing, serving):
        context.maximum_version = version
        context.load_cert_chain(tmp_path / "certificate", tmp_path / "key")
        context.load_verify_locations(tmp_path / "certificate")
    serving.verify_mode, serving.num_tickets = ssl.CERT_REQUIRED if mutual else ssl.CERT_NONE, 1
    # The first request must cross the session ticket, as it does on a real network.
    plain = proxy.connect(latency=0.1)
    plain[0].setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    exchange(*plain, b"STARTTLS")
    proxy.arm("drop", "reply", position=1)
    with ThreadPoolExecutor() as pool:
        accepting = pool.submit(serving.wrap_socket, plain[1], server_side=True)
        with dialing.wrap_socket(plain[0], server_hostname="db") as client:
            client.sendall(b"charge")
            with accepting.result() as server:
                assert server.recv(100) == b"charge"
                assert proxy.status()["hits"] == {}
                server.sendall(b"charged")
                with suppress(OSError):
                    assert client.recv(100) == b""
    assert "of a TLS connection" in proxy.status()["evidence"]


def test_a_retry_does_not_overtake_a_held_request(proxy: Proxy) -> None:
    proxy.arm("hold", "request")
    attempts = [proxy.connect(), proxy.connect()]
    for client, _ in attempts:
        client.sendall(b"charge")
    assert wait_until(lambda: proxy.status()["matched"] == 2, 30)
    exchange(*proxy.connect("worker"))
    proxy.call("disarm", rule="r")
    assert_reset(*(server for _, server in attempts))


def test_the_client_of_a_held_reply_learns_at_once_that_its_server_has_died(proxy: Proxy) -> None:
    proxy.arm("hold", "reply")
    client, server = proxy.connect()
    carry(client, server, b"ping")
    server.sendall(b"pong")
    assert wait_until(lambda: proxy.status()["hits"], 30)
    server.close()
    assert_reset(client)


def test_a_delayed_reply_does_not_outlast_its_server(proxy: Proxy) -> None:
    proxy.rules.is_listening = lambda port: False
    proxy.arm("delay", "reply", 600)
    client, server = proxy.connect()
    carry(client, server, b"ping")
    server.sendall(b"pong")
    server.close()
    assert (client.recv(100), client.recv(100)) == (b"pong", b"")


@pytest.mark.parametrize("is_delayed", [False, True])
def test_a_reply_that_its_client_has_not_waited_for_is_recorded_as_abandoned(
    proxy: Proxy, is_delayed: bool
) -> None:
    exchange(*(answered := proxy.connect()))
    answered[0].close()
    assert answered[1].recv(100) == b""
    client, server = proxy.connect()
    if is_delayed:
        proxy.arm("delay", "reply")
    carry(client, server, b"ping")
    if is_delayed:
        server.sendall(b"pong")
        assert wait_until(lambda: proxy.status()["hits"], 30)
    client.close()
    assert server.recv(100) == b""
    assert proxy.recorded("abandoned", "size") == [(None, 4), (True, 4)]
