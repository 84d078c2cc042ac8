"""Resetting the connections that are older than the relay."""

import socket

import pytest

from laila.lab.remote.interceptor import _destroy


@pytest.mark.linux
def test_only_the_named_connection_is_reset() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        address = listener.getsockname()
        with socket.create_connection(address, 30) as client, listener.accept()[0]:
            connection = (*address, *client.getsockname())
            if not _destroy(*connection):
                pytest.skip("needs root, and a kernel with CONFIG_INET_DIAG_DESTROY")
            with pytest.raises(ConnectionResetError):
                client.recv(1)
        assert _destroy(*connection), "a connection that has ended needs no firewall rule"
        socket.create_connection(address, 30).close()
