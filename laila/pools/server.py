"""The base of pools in a server: the address, the settings, and the errors of the client library.

Connections are opened when they are needed. So a node also starts while its server is down, and reports that on use.
"""

from __future__ import annotations

import errno
import os
from abc import abstractmethod
from typing import Any, ClassVar

from laila.common.display.prompt import Facts
from laila.common.servers.server_address import SEE_LOGIN, ServerAddress, client_library, split
from laila.errors import BadConfig, StorageError
from laila.pools.base import NAME, StoredPool

DEFAULT_POOL = "laila"
DEFAULT_TIMEOUT = 10.0


class ServerPool(StoredPool):
    """A pool in a server.

    `url` is the address; `login`: user and password for an address without them. `pool` is the name of the pool; pools
    with different names in one server do not see each other's entries. `timeout`: seconds that a request may take
    without an answer, or a large one without progress. Both may also be in the address (`...?pool=kept&timeout=5`), but
    arguments take precedence. With only a `nickname` the pool is in the kind's usual server, and has that name
    there. Raises BadConfig.
    """

    client: ClassVar[str]
    """The module of the client library. The extra that installs it is called like the kind of the pool."""
    usual: ClassVar[tuple[str, str]]
    """The environment variable with the address of a pool that is given none, and the address without that."""
    options: ClassVar[tuple[str, ...]] = ("pool", "timeout")
    """The options in the address that belong to the pool; all others are for the client library."""

    def __init__(
        self,
        url: str | None = None,
        *,
        nickname: str | None = None,
        login: tuple[str, str] | None = None,
        pool: str | None = None,
        timeout: float | None = None,
    ) -> None:
        super().__init__(nickname)
        if url is None and nickname is not None:
            url, pool = os.environ.get(self.usual[0]) or self.usual[1], pool or nickname
        client_library(f"a {self.kind} pool", self.client, self.kind)
        said, url = split("a pool", url, self.options, {"pool": pool, "timeout": timeout}, login)
        self.timeout: float = said.get("timeout", DEFAULT_TIMEOUT)
        self.name: str = said.get("pool", DEFAULT_POOL)
        if not isinstance(self.name, str) or not NAME.fullmatch(self.name):
            raise BadConfig(
                f"{self.name!r} is no name of a pool in a server; use up to 63 letters, digits, '.', '_' and '-'"
            )
        self.server = self._connect(url, said)
        self._where = f"{self.server.where} {self.name}"

    @abstractmethod
    def _connect(self, url: str, said: dict[str, Any]) -> ServerAddress:
        """Prepare the client, which connects when first used, and return the server. `said`: the pool's options."""

    def _failed(
        self,
        doing: str,
        error: BaseException | str,
        reason: str,
        advice: str = SEE_LOGIN,
        *,
        unknown: bool = False,
    ) -> StorageError:
        """Return the error to raise for a failed request. `unknown`: the server may have carried it out."""
        if unknown:
            advice += "; the change may have been made: check before trying again"
        text = f"cannot {doing} pool {self.name!r} in {self.server}: {self.server.said(error)} ({reason}); {advice}"
        failure = StorageError(text, reason=reason)
        return failure if isinstance(error, str) else self.server.caused(failure, error)

    def _facts(self) -> Facts:
        facts = super()._facts()
        return facts if self.capabilities.durable else {**facts, "durable": "depends on the server"}

    def _place(self, key: bytes) -> str:
        return f"entry {key[:80].decode(errors='replace')!r} of pool {self.name!r} in {self.server}"


def system_reason(error: BaseException | None) -> str:
    """Return the errno name of a lost or refused connection, from the causes of the client's error."""
    while error is not None:
        if isinstance(error, TimeoutError):
            return "ETIMEDOUT"
        if isinstance(error, OSError) and (name := errno.errorcode.get(error.errno or 0)):
            return name
        error = error.__cause__ or error.__context__
    return "ENOTCONN"
