"""What a member needs from the process that runs it."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Protocol

from laila.replication.protocol import Request
from laila.system.runtime.interrupts import raise_if_interrupt

Reply = Callable[[Any], object]
"""Takes an answer, or an exception. It may be called in any thread."""


def outcome_of(job: Callable[[], Any]) -> Any:
    """Run a job, and return its result or its exception. The member decides what that means."""
    try:
        return job()
    except Exception as error:
        raise_if_interrupt(error)
        return error


class Host(Protocol):
    """A member's network, background threads, clocks and chance. Callbacks run in the member's thread.

    Attributes:
        node: The id of the node, through which clients can relay requests; or "".
        advertised: The address at which others reach this member, or "" if that is unknown.
        place: Tells the original of a directory from a copy.
    """

    node: str
    advertised: str
    place: str

    def send(self, address: str, request: Request, done: Reply) -> None:
        """Send a request to another member. `done` gets its answer or a LailaError, exactly once."""

    def spawn(self, job: Callable[[], Any], done: Reply) -> None:
        """Run a job in the background. `done` gets its result or its exception."""

    def problem(self, address: str) -> str:
        """Return why this address cannot be reached, or ""."""

    def redial(self, address: str) -> None:
        """Resolve an address again, because another node than expected has answered there."""

    def survey(self) -> tuple[str, Sequence[str]]:
        """For a blank member: return why no store may be created here or "", and the members of one that exists."""

    def now(self) -> float:
        """Return a monotonic time in seconds."""

    def wall(self) -> float:
        """Return the Unix time."""

    def randint(self, low: int, high: int) -> int: ...
