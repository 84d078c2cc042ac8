"""Code shared by the server-backed pools: their options, and the translation of the client library's errors.

Connections are opened on demand, so a node starts even while its server is down, and reports that on first use.
"""

from __future__ import annotations

import errno
from abc import abstractmethod
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from typing import Any

from laila.errors import BadConfig, StorageError
from laila.pools.backend import (
    MAYBE_CHANGED,
    Backend,
    Peek,
    Served,
    Shared,
    before_change,
    encode_keys,
    is_transient,
)
from laila.pools.changes import Changes
from laila.pools.pool_table import PoolTable
from laila.pools.record_format import peek_many
from laila.pools.store_binding import ID_KEY, StoreBinding
from laila.servers.server_address import LOGIN_ADVICE, ServerAddress, causes, split, with_options
from laila.servers.server_clock import ServerClock
from laila.system.name_rules import SHORT_NAME, SHORT_NAME_RULE

DEFAULT_POOL = "laila"
DEFAULT_TIMEOUT = 10.0


@dataclass(frozen=True, slots=True)
class ServerOptions:
    """The address of a pool in a server, split into the client library's part and the pool's own options."""

    url: str = field(repr=False)
    """The address for the client library. It may contain a password."""
    name: str
    timeout: float
    extra: dict[str, Any]
    """The options that only this kind of pool has."""

    @classmethod
    def parse(
        cls,
        url: str | None,
        login: tuple[str, str] | None,
        pool: str | None,
        timeout: float | None,
        extra: tuple[str, ...] = (),
    ) -> ServerOptions:
        """Combine the options in the address with the arguments, which take precedence. Raises BadConfig."""
        options, url = split(
            "a pool", url, ("pool", "timeout", *extra), {"pool": pool, "timeout": timeout}, login
        )
        name = options.pop("pool", DEFAULT_POOL)
        if not isinstance(name, str) or not SHORT_NAME.fullmatch(name):
            raise BadConfig(f"{name!r} is not a valid pool name; use {SHORT_NAME_RULE}")
        return cls(url, name, options.pop("timeout", DEFAULT_TIMEOUT), options)

    def pool_at(self, address: str) -> str:
        """Return the address of this pool, given that of its database or bucket."""
        return address if self.name == DEFAULT_POOL else with_options(address, {"pool": self.name})


class ServerBackend(Backend, Served, Shared):
    """One pool's part of a server. The server's clock tells the time to `resolution` seconds."""

    def __init__(self, options: ServerOptions, server: ServerAddress, resolution: float = 0.0) -> None:
        self.name = options.name
        self.timeout = options.timeout
        self.server = server
        self.clock = ServerClock.of(self._server_time, resolution)
        self.binding = StoreBinding(lambda: self.where)
        self.is_bound = True
        """Whether all requests are refused while the server has another store than this process has used."""
        self._has_id = False
        self._has_read_content = False

    def note_table(self, table_id: str) -> None:
        self.binding.note(table_id)

    def require_own_store(self) -> None:
        """Call this before each request. Raises StorageError."""
        if self.is_bound:
            self.binding.check_if_due(self.read)

    def _note_content(self) -> None:
        """Call this when a read has found a record. A pool of 0.1.0 may still lack its id, and gets one now."""
        if self._has_read_content or self.binding.id or self.binding.is_checking:
            return
        self._has_read_content = True
        try:
            self.give_id()
        except StorageError as error:
            if is_transient(error) and error.reason != "EROFS":  # whoever may not write can do no harm either
                self._has_read_content = False
                raise

    def give_id(self, keys: Collection[str] = ()) -> None:
        """Give a new pool the id by which it is told from a blank one later. Call this before storing these keys."""
        if self.binding.id or self._has_id or ID_KEY in keys or not self.is_bound:
            return
        self._has_read_content = True  # the reads that follow are for the id
        with before_change():
            PoolTable(self, Changes(self), self.where).create_id()
        self._has_id = True

    def peek(self, keys: Sequence[str]) -> list[Peek | None]:
        return peek_many(self._beginnings, encode_keys(self, keys))

    @abstractmethod
    def _beginnings(self, keys: list[bytes], size: int) -> list[bytes | None]: ...

    @abstractmethod
    def _server_time(self) -> float: ...

    def _describe_entry(self, key: bytes) -> str:
        return f"entry {key[:80].decode(errors='replace')!r} of pool {self.name!r} in {self.server}"

    def request_error(
        self,
        doing: str,
        error: BaseException | str,
        reason: str,
        advice: str = LOGIN_ADVICE,
        *,
        unknown: bool = False,
    ) -> StorageError:
        """Return the error to raise for a failed request. `unknown` means that the server may have executed it."""
        self.binding.doubt()
        if unknown:
            advice += f"; {MAYBE_CHANGED}"
        problem = self.server.describe_error(error)
        text = f"cannot {doing} pool {self.name!r} in {self.server}: {problem} ({reason}); {advice}"
        failure = StorageError(text, reason=reason, executed="maybe" if unknown else "no")
        return failure if isinstance(error, str) else self.server.caused(failure, error)


def system_reason(error: BaseException) -> str:
    """Return the errno name of a lost or refused connection, from the causes of the client's error."""
    for cause in causes(error):
        if isinstance(cause, TimeoutError):
            return "ETIMEDOUT"
        if isinstance(cause, OSError) and (name := errno.errorcode.get(cause.errno or 0)):
            return name
    return "ENOTCONN"
