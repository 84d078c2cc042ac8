"""`laila.listen` and `laila.add_peer`, for the active policy and for others."""

from __future__ import annotations

import socket

import pytest

import laila
from laila.errors import AuthenticationFailed, BadConfig, Unreachable, WeakSecret
from laila.macros import defaults
from tests.peering.support import SECRET
from tests.support.ports import free_port
from tests.support.waiting import wait_until


def has_ipv6() -> bool:
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        return False
    return True


@pytest.mark.parametrize("address", ["127.0.0.1:0", "tcp://127.0.0.1:0", "[::1]:0"])
def test_a_peer_connects_to_the_address_of_a_listener(address: str) -> None:
    if "[" in address and not has_ipv6():
        pytest.skip("this machine has no IPv6")
    with laila.Policy() as server, laila.Policy() as client, laila.using(server):
        listener = laila.listen(address, SECRET)
        assert listener.address == f"{address.removeprefix('tcp://')[:-2]}:{listener.port}"
        assert client.add_peer(listener.address, SECRET) == server.global_id
        assert list(laila.peers) == [client.global_id]


def test_closing_a_listener_frees_its_port_and_ends_its_links() -> None:
    with laila.Policy() as server, laila.Policy() as client:
        with server.listen(f"127.0.0.1:{free_port()}") as listener:
            peer = client.peers[client.add_peer(listener.address, listener.secret)]
            assert listener.secret not in repr(listener)
        wait_until(lambda: not peer.connected)
        assert server.communication.connections == []
        listener.close()
        again = server.listen(listener.address)
        assert again.secret != listener.secret
    again.close()  # its policy has closed it already


def test_the_options_reach_the_listener() -> None:
    with laila.Policy() as server, laila.Policy() as friend, laila.Policy() as other:
        previous = laila.new_secret()
        listener = server.listen(
            "127.0.0.1:0", SECRET, also_accept=[previous], allow=[friend.global_id], advertise="n1:7400"
        )
        assert listener.advertise == "n1:7400"
        friend.communication.add_tcpip_peer(listener.host, listener.port, previous, also_accept=[SECRET])
        with pytest.raises(AuthenticationFailed):
            other.add_peer(listener.address, SECRET)


def test_the_advertised_address_needs_a_port() -> None:
    with laila.Policy() as policy, pytest.raises(BadConfig, match="'n1' has no port"):
        policy.listen("127.0.0.1:0", SECRET, advertise="n1")


@pytest.mark.parametrize("method", ["listen", "add_peer"])
def test_credentials_in_an_address_are_refused_and_not_shown(method: str) -> None:
    with laila.Policy() as policy, pytest.raises(BadConfig, match="cannot contain credentials") as raised:
        getattr(policy, method)(f"tcp://user:{SECRET}@127.0.0.1:7400", SECRET)
    assert SECRET not in str(raised.value)


@pytest.mark.parametrize("option", ["allow", "also_accept"])
@pytest.mark.parametrize("value", [SECRET, 5], ids=["string", "number"])
def test_an_option_that_is_not_a_list_is_refused(option: str, value: object) -> None:
    with laila.Policy() as policy, pytest.raises(BadConfig, match=f"{option} must be a list") as raised:
        policy.listen("127.0.0.1:0", SECRET, **{option: value})
    assert SECRET not in str(raised.value)


@pytest.mark.parametrize(
    ("address", "secret", "error", "message"),
    [
        (7400, SECRET, BadConfig, "listen takes an address like '0.0.0.0:7400'"),
        (SECRET, "127.0.0.1:0", BadConfig, "and then the secret"),
        (":7400", SECRET, BadConfig, "has no host"),
        ("127.0.0.1:http", SECRET, BadConfig, "port number"),
        ("udp://127.0.0.1:0", SECRET, BadConfig, "not udp://"),
        ("192.0.2.1:0", SECRET, BadConfig, "cannot listen on 192.0.2.1:0"),
        ("a..b:0", SECRET, Unreachable, "does not resolve"),
        ("127.0.0.1:0", "short", WeakSecret, "secret"),
    ],
)
def test_a_mistake_is_explained(address: str, secret: str, error: type[Exception], message: str) -> None:
    with laila.Policy() as policy, pytest.raises(error, match=message) as raised:
        policy.listen(address, secret)
    assert SECRET not in str(raised.value)


def test_the_public_librarys_names_are_the_same_classes() -> None:
    assert (defaults.DefaultPolicy, defaults.DefaultTCPIPProtocol) == (laila.Policy, laila.Listener)
