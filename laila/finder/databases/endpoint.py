"""Where a database server listens, how to log in, and why that can fail."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field

from laila.errors import LabError


@dataclass(frozen=True, slots=True)
class Login:
    """An account of a server. `database` is where MongoDB keeps it, or where PostgreSQL is entered."""

    user: str = ""
    password: str = field(default="", repr=False)
    database: str = ""


@dataclass(frozen=True, slots=True)
class Endpoint:
    """The way to a server.

    Attributes:
        host: An IP address, or the path of a Unix socket. For PostgreSQL, the socket's name is `.s.PGSQL.<port>`.
        release: Called when the `Database` is closed.
        leads_to_tcp: Whether `host` is a Unix socket whose connections reach the server over TCP.
    """

    host: str
    port: int
    login: Login
    release: Callable[[], None] = lambda: None
    leads_to_tcp: bool = False

    @property
    def is_unix(self) -> bool:
        return self.host.startswith("/")


class LoginRefused(LabError):
    """The server has rejected the account, or the account lacks privileges."""


class Standby(LabError):
    """The server only copies the rows of another server."""


class TooOld(LabError):
    """The server's version lacks something that the lab needs."""
