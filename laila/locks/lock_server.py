"""What the services that keep locks in a server have in common: their settings, and an orderly shutdown."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from laila.errors import BadConfig
from laila.locks.addresses import require_intact
from laila.servers.server_address import causes, one_line, split
from laila.system.runtime.clock import SYSTEM, Clock

MAX_PREFIX = 200


@dataclass(frozen=True, slots=True)
class ServerSettings:
    """The options of every lock server. Each can also be given in the URL (`...?ttl=5&prefix=a`)."""

    ttl: float = 10.0
    """Seconds after which a dead or disconnected holder no longer blocks others."""
    timeout: float = 5.0
    """Seconds that one request to the server may take."""
    prefix: str = "laila/locks/"
    """Prepended to every lock name. Services with different prefixes do not see each other's locks."""

    def __post_init__(self) -> None:
        if not isinstance(self.prefix, str) or not self.prefix.isprintable() or len(self.prefix) > MAX_PREFIX:
            raise BadConfig(
                f"the prefix of a lock service must be a printable string of at most {MAX_PREFIX} characters"
            )

    @classmethod
    def parse(cls, url: str, options: Mapping[str, float | str | None]) -> tuple[ServerSettings, str]:
        """Return the settings given in `url` and `options`, and the URL without them. Raises BadConfig."""
        values, address = split("a lock service", url, ("ttl", "timeout", "prefix"), options)
        require_intact(url)
        if values.get("prefix") == "" and options.get("prefix") is None:
            raise BadConfig(
                "the option prefix is empty, as if a variable were not set; give it a value, or remove it"
            )
        return cls(**values), address


class ActiveRequests[Request]:
    """The requests that still need a service's connections, so that closing it can wait for them. Thread-safe."""

    def __init__(self, clock: Clock = SYSTEM) -> None:
        self._changed = clock.condition()
        self._requests: set[Request] = set()

    def add(self, request: Request) -> None:
        with self._changed:
            self._requests.add(request)

    def discard(self, request: Request) -> None:
        with self._changed:
            self._requests.discard(request)
            self._changed.notify_all()

    def snapshot(self) -> list[Request]:
        with self._changed:
            return list(self._requests)

    def drain(self, timeout: float) -> bool:
        """Wait up to `timeout` seconds for all requests to finish, and return whether they did."""
        with self._changed:
            return self._changed.wait_for(lambda: not self._requests, timeout)


def first_cause(error: BaseException) -> str:
    """Return the message of the root cause of `error`, on one line."""
    *_, first = causes(error)
    return one_line(first)
