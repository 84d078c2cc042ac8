"""The proxy's actions on one selected request, or on its reply.

Data is bytes, empty for the end of the stream, or None for a reset, as in `relay`.
"""

from __future__ import annotations

import abc
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING

from .calls import Outcome
from .protocols.base import REPLY, REQUEST, OpenCall

if TYPE_CHECKING:  # faults import this module, and short commands must not load asyncio
    from .relay import RelayedConnection

OVERLAP = "overlap"
BEFORE = "before"
AFTER = "after"
ORDERS = (OVERLAP, BEFORE, AFTER)
"""When the copy of a request is sent."""

# The stages of a duplicate that the lab waits for, if it holds one of the server's own calls in between.
READY = "ready"
COPY_ANSWERED = "the copy is answered"
ORIGINAL_ANSWERED = "the original is answered"

LONGEST_WAIT = 5.0
"""Seconds after which a delay that waits for the client to give up ends anyway."""
_RETRY_HEAD_START = 0.3
"""Seconds by which a delayed request outlasts its client, so that a retry can overtake it."""
_REST_OF_REPLY = 0.02
"""Seconds for which the server may keep sending a dropped reply, so that it considers the reply delivered."""


@dataclass(frozen=True)
class Action:
    """A key of INTERFERENCES or `duplicate`, the side that it acts on, and its parameters."""

    name: str
    side: str
    seconds: float = 0.0
    bytes: int = 0
    deliver: bool = False
    """Whether a held message is delivered in the end."""
    status: int = 503
    empty: bool = True
    """Whether a reply without data is hit too."""
    order: str = OVERLAP
    copy_of: str = ""
    """The name of an earlier request that is copied instead of the selected one."""
    copy_to: str = ""
    """Another node that gets the copy."""
    in_steps: bool = False
    """Whether a copy and then its original each wait for the command `proceed`."""


class Interference(abc.ABC):
    """Sees all data of a connection from the selected request on, until it ends.

    `send` passes data on. `claim` counts a hit, and returns False if the rule needs no more. `ended` is called once.
    """

    stage = ""
    """How far an interference with several steps has got."""
    client_timeout = 0.0
    """The milliseconds after the hit at which the client gave up; 0 if it has not."""

    def __init__(
        self,
        action: Action,
        connection: RelayedConnection,
        call: OpenCall,
        subject: str,
        send: Callable[[str, bytes | None], None],
        claim: Callable[[], bool],
        ended: Callable[[], None],
    ) -> None:
        self.action = action
        self.connection = connection
        self.call = call
        self.subject = subject
        self.sender = connection.ends[action.side == REPLY]
        self.hit_at = 0.0
        self.ended_at = 0.0
        self.affected = 0
        """The number of bytes that the sender has sent since the hit."""
        self._send = send
        self._claim = claim
        self._ended = ended

    @classmethod
    def is_possible(cls, action: Action, call: OpenCall, *, has_begun: bool) -> bool:
        """Whether the interference can act on a call, of whose request some bytes may have been forwarded."""
        return action.side == REPLY or not call.pushed

    def selected(self) -> None:  # noqa: B027  most wait for data
        """Called once, when a rule has selected the request."""

    def receive(self, side: str, data: bytes | None, call: OpenCall | None) -> None:
        if side == self.action.side and not self.hit_at and self._applies(data, call):
            self._hit()
        if side == self.action.side and self.hit_at:
            self.affected += len(data or b"")
            self._forward(data)
        else:
            self._send(side, data)

    def call_ended(self) -> None:
        self.next_request()

    def next_request(self) -> None:
        """End, unless it is in the middle of its work: the next reply belongs to another request."""
        if not self.busy:
            self.end()

    def end(self) -> None:
        if not self.ended_at:
            self.ended_at = time.monotonic()
            self._ended()
            if self.hit_at:
                self._release()

    @property
    def busy(self) -> bool:
        """Whether ending the interference now would cut its effect short."""
        return bool(self.hit_at)

    @property
    def has_sent_copy(self) -> bool:
        return False

    @property
    def milliseconds(self) -> str:
        return f"{((self.ended_at or time.monotonic()) - self.hit_at) * 1000:.0f} ms"

    @abc.abstractmethod
    def evidence(self) -> str:
        """Describe what the interference has done to the user's bytes."""

    def _applies(self, data: bytes | None, call: OpenCall | None) -> bool:
        """Whether this data of the sender is what the interference has been waiting for."""
        return bool(data) and call is self.call and (self.action.empty or not call.empty)

    def _hit(self) -> None:
        if self._claim():
            self.hit_at = time.monotonic()
            self._begin()
        else:
            self.end()

    def _begin(self) -> None:
        self.sender.on_hold = True

    def _forward(self, data: bytes | None) -> None:
        self._send(self.action.side, data)

    def _release(self) -> None:
        self.sender.on_hold = False
        self.sender.pump()

    def _end_after(self, seconds: float) -> None:
        self.connection.loop.call_later(seconds, self.end)


class _Drop(Interference):
    def _begin(self) -> None:
        super()._begin()
        self._end_after(_REST_OF_REPLY if self.action.side == REPLY else 0.0)

    def _release(self) -> None:
        self.connection.close(reset=True)

    def evidence(self) -> str:
        delivered = "it was delivered, " if self.action.side == REPLY else ""
        return f"{delivered}{self.affected} bytes of the {self.action.side} were dropped, and the connection was reset"


class _Hold(Interference):
    """Holds the message until its rule is removed."""

    def _forward(self, data: bytes | None) -> None:
        if data or self.action.deliver:
            super()._forward(data)
        else:
            # The sender has died. Its container's network is about to go, and a later reset would never arrive.
            self.end()

    def _release(self) -> None:
        if self.action.deliver:
            super()._release()
        else:
            self.connection.close(reset=True)

    def evidence(self) -> str:
        return f"{self.affected} bytes of the {self.action.side} were held back"


class _Delay(Interference):
    def _begin(self) -> None:
        super()._begin()
        self._end_after(self.action.seconds or LONGEST_WAIT)

    def receive(self, side: str, data: bytes | None, call: OpenCall | None) -> None:
        if side == REQUEST and not data:
            self._give_up()
        super().receive(side, data, call)

    def call_ended(self) -> None:
        if self.call.outcome is Outcome.CANCELLED:
            self._give_up()
        super().call_ended()

    def _give_up(self) -> None:
        if self.hit_at and not self.client_timeout:
            self.client_timeout = ((self.ended_at or time.monotonic()) - self.hit_at) * 1000
            if not self.action.seconds:
                self._end_after(_RETRY_HEAD_START if self.action.side == REQUEST else 0.0)

    def evidence(self) -> str:
        gave_up = f"; the client gave up after {self.client_timeout:.0f} ms" if self.client_timeout else ""
        return f"{self.affected} bytes of the {self.action.side} were delayed by {self.milliseconds}{gave_up}"


class _SlowClose(Interference):
    def _applies(self, data: bytes | None, call: OpenCall | None) -> bool:
        return not data

    def next_request(self) -> None:
        """Keep waiting for the end of the connection."""

    def _begin(self) -> None:
        self._end_after(self.action.seconds)

    def _forward(self, data: bytes | None) -> None:
        self._closing = data

    def _release(self) -> None:
        self._send(self.action.side, self._closing)

    def evidence(self) -> str:
        return f"the {'server' if self.action.side == REPLY else 'client'}'s close was delayed by {self.milliseconds}"


class _Slice(Interference):
    def _applies(self, data: bytes | None, call: OpenCall | None) -> bool:
        return len(data or b"") > self.action.bytes and call is self.call

    def _begin(self) -> None:
        self.sender.slicing = self.action.bytes, self.action.seconds

    def _release(self) -> None:
        self.sender.stop_slicing()

    @property
    def busy(self) -> bool:
        return bool(self.hit_at and self.sender.queued)

    def evidence(self) -> str:
        return f"{self.affected} bytes of the {self.action.side} were sent in slices of {self.action.bytes}"


class _Limit(Interference):
    _passed = 0

    def _applies(self, data: bytes | None, call: OpenCall | None) -> bool:
        exceeds = self._passed + len(data or b"") > self.action.bytes
        if not exceeds:
            self._passed += len(data or b"")
        return exceeds

    def next_request(self) -> None:
        """Keep counting: the limit applies to the rest of the connection."""

    def _begin(self) -> None:
        self._end_after(0.0)

    def _forward(self, data: bytes | None) -> None:
        if part := (data or b"")[: self.action.bytes - self._passed]:
            self._passed += len(part)
            self.affected -= len(part)
            self._send(self.action.side, part)

    def _release(self) -> None:
        self.connection.receive = lambda end, data: None if data else end.enqueue(data)
        for side in (REQUEST, REPLY):
            self._send(side, b"")

    def evidence(self) -> str:
        return (
            f"the connection was closed after {self._passed} bytes of the {self.action.side}, "
            f"and {self.affected} more were dropped"
        )


class _Fail(Interference):
    """Has the reader answer with its protocol's error."""

    @classmethod
    def is_possible(cls, action: Action, call: OpenCall, *, has_begun: bool) -> bool:
        return action.side in call.failable and not has_begun

    def selected(self) -> None:
        self._hit()

    @property
    def busy(self) -> bool:
        return not self.call.done

    def _begin(self) -> None:
        self.call.fails_at = self.action.side
        self.call.error_status = self.action.status

    def _release(self) -> None:
        """Do nothing, because the reader finishes the call."""

    def evidence(self) -> str:
        delivered = "delivered" if self.action.side == REPLY else "kept from taking effect"
        return f"it was {delivered}, and " + (
            f"answered with {self.call.status}" if self.call.done else "never answered"
        )


INTERFERENCES: dict[str, type[Interference]] = {
    "drop": _Drop,
    "hold": _Hold,
    "suspend": _Hold,  # only one message, whereas a rule to hold takes the retries too
    "delay": _Delay,
    "slow-close": _SlowClose,
    "slice": _Slice,
    "limit": _Limit,
    "fail": _Fail,
}
