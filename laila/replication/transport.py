"""How a client reaches the members of a store: over links (`remote`), or by running them itself (`local`)."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from typing import Any, NamedTuple, Protocol

from laila.replication.member.host import Reply
from laila.replication.protocol import Request


class Attempt(NamedTuple):
    """A request that is on its way. `answer` waits and raises like `to_leader`, and `abandon` cancels it."""

    answer: Callable[[float], Any]
    abandon: Callable[[], None]


class Transport(Protocol):
    """The way to one store. Thread-safe.

    Attributes:
        listed: The addresses that it was opened with.
        store: The id of the store, or "" until one has been found.
    """

    listed: list[str]
    store: str

    def to_leader(self, request: Request, deadline: float) -> Any:
        """Make one attempt at a request. Raises NotLeader if another is worthwhile, before the monotonic deadline."""

    def send_ahead(self, request: Request) -> Attempt | None:
        """Begin an attempt at a request without blocking. Return None if none can be begun now."""

    def poll_leader(self, request: Request, done: Reply) -> Callable[[], None] | None:
        """Send a long poll without blocking. Return the function that cancels it, or None if none can be sent now.

        `done` gets the answer or an error, at the latest when the leader changes.
        """

    def to_member(self, address: str, request: Request, timeout: float) -> Any:
        """Return the answer of the member at an address. Raises a LailaError."""

    def listed_as(self, address: str) -> str:
        """Return the listed address that leads to the member with this address, such as a forwarded port."""

    def prepare(self, addresses: Sequence[str]) -> None:
        """Make these replicas usable as new members."""

    def problems(self) -> dict[str, str]:
        """Return what is known to be wrong with each address."""

    def exclusive(self) -> AbstractContextManager[None]:
        """Keep what one request leaves behind, such as an upload, for the next requests in the block."""

    def close(self) -> None: ...
