"""Reaches an engine at `ssh://…` the way the `docker` command does: with `ssh HOST docker system dial-stdio`.

The SDK's own transport (7.2) uses one connection, on which sshd allows ten sessions. It keeps up to nine of them in its
pools, and each program on a node needs another. It also reads only part of ~/.ssh/config, so it could fail where
`docker compose` succeeds. Here each connection is an `ssh` process that holds one end of a socket pair. The SDK uses
the other end like the socket of a local engine, with timeouts and half-close.
"""

from __future__ import annotations

import shlex
import socket
import subprocess
import tempfile
import threading
from contextlib import suppress
from http.client import HTTPException, parse_headers
from typing import Any
from urllib.parse import unquote, urlsplit

from docker.transport import UnixHTTPAdapter
from urllib3.connection import HTTPConnection
from urllib3.connectionpool import HTTPConnectionPool

from laila.lab.remote.supervisor import last_line
from laila.system.ssh import LOGIN_TIMEOUT, ssh_argv

MAX_LOGINS = 4
"""The maximum number of concurrent logins. By default sshd begins to drop connections at ten (`MaxStartups`)."""
MAX_IDLE = 16
"""Connections that are kept for later requests."""
_PING = b"HEAD /_ping HTTP/1.1\r\nHost: docker\r\n\r\n"


def ssh_command(url: str) -> list[str]:
    """The command that connects to the engine at `ssh://[USER@]HOST[:PORT][/SOCKET]`. Raises ValueError."""
    parts = urlsplit(url)
    # `parts.hostname` would convert it to lower case.
    host = parts.netloc.rpartition("@")[2].removesuffix(f":{parts.port}").strip("[]")
    if not host:
        raise ValueError("the address has no host")
    user = ["-l", unquote(parts.username)] if parts.username else []
    port = ["-p", str(parts.port)] if parts.port else []
    engine = ["--host", f"unix://{parts.path}"] if parts.path.strip("/") else []
    return ssh_argv(host, shlex.join(["docker", *engine, "system", "dial-stdio"]), *user, *port)


class SshDialer:
    """Starts and stops the `ssh` processes of one client. Thread-safe."""

    def __init__(self, url: str) -> None:
        self._argv = ssh_command(url)
        self._logins = threading.Semaphore(MAX_LOGINS)
        self._lock = threading.Lock()
        self._processes: list[subprocess.Popen[bytes]] = []

    def dial(self) -> socket.socket:
        """Open a connection and ping the engine over it. Raises OSError with the message from `ssh`."""
        ours, theirs = socket.socketpair()
        try:
            with self._logins, tempfile.TemporaryFile("w+", errors="replace") as errors:
                with theirs:
                    process = self._spawn(theirs, errors)
                try:
                    _ping(ours)
                except (OSError, HTTPException) as error:
                    process.kill()
                    process.wait()
                    errors.seek(0)
                    reason = last_line(errors.read(), f"the response is not from a container engine: {error}")
                    raise ConnectionError(f"ssh: {reason.removeprefix('ssh: ')}") from error
        except BaseException:
            ours.close()
            theirs.close()
            raise
        return ours

    def close(self) -> None:
        with self._lock:
            processes, self._processes = self._processes, []
        for process in processes:
            process.kill()
            process.wait()

    def _spawn(self, connection: socket.socket, errors: Any) -> subprocess.Popen[bytes]:
        descriptor = connection.fileno()
        try:
            # In a session of its own, so that Ctrl-C does not cut the connection before the run is removed.
            process = subprocess.Popen(
                self._argv, stdin=descriptor, stdout=descriptor, stderr=errors, start_new_session=True
            )
        except FileNotFoundError:
            raise ConnectionError("`ssh` was not found; install OpenSSH's client") from None
        with self._lock:
            self._processes = [*(earlier for earlier in self._processes if earlier.poll() is None), process]
        return process


def _ping(connection: socket.socket) -> None:
    """Wait for the engine's first response, and discard what the login prints before it.

    The command prints no marker for that, because a key may be restricted to exactly the command that `docker` sends.
    """
    connection.settimeout(LOGIN_TIMEOUT)
    with suppress(ConnectionError):  # ssh has ended, and reading shows that too
        connection.sendall(_PING)
    with connection.makefile("rb") as output:
        if not any(b"HTTP/1." in line for line in output):
            raise ConnectionError("it has no HTTP status line")
        parse_headers(output)


class _HttpOverSsh(HTTPConnection):
    def __init__(self, dialer: SshDialer) -> None:
        super().__init__("localhost")
        self._dialer = dialer

    def connect(self) -> None:
        self.sock = self._dialer.dial()


class _Pool(HTTPConnectionPool):
    def __init__(self, dialer: SshDialer) -> None:
        super().__init__("localhost", maxsize=MAX_IDLE)
        self._dialer = dialer

    def _new_conn(self) -> Any:
        return _HttpOverSsh(self._dialer)


class SshAdapter(UnixHTTPAdapter):  # type: ignore[misc]  # the SDK publishes no types
    """The SDK's transport for one engine. All URLs share one pool, because a new connection costs a login."""

    def __init__(self, url: str) -> None:
        super().__init__("")
        self._dialer = SshDialer(url)
        self._pool = _Pool(self._dialer)

    def get_connection(self, url: str, proxies: object = None) -> HTTPConnectionPool:
        return self._pool

    def close(self) -> None:
        self._pool.close()
        self._dialer.close()
        super().close()
