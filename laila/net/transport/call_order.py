"""Keeps the order of the calls that a link sends on one key.

Small requests overtake bodies that wait for credit. So a call waits here until every earlier call on one of its keys
was sent, and until the answer of every earlier one with a large body has arrived.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass
from typing import Protocol

from laila.codec import Buffer
from laila.errors import LailaError
from laila.system.runtime.key_order import KeyOrder, Ordered


class PendingCall(Protocol):
    """The receiver of an answer: a future, or the relay of a peer's request."""

    @property
    def what(self) -> str:
        """The name of the call for messages, built on demand."""

    def answered(self, envelope: bytes, buffers: tuple[Buffer, ...]) -> None: ...
    def failed(self, error: LailaError) -> None: ...
    def progressed(self, now: float) -> None: ...


class CallOrder:
    """The last call of each key that later calls on it must wait for."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self.waiting = 0
        """Number of calls that are not sent yet."""
        self._order: KeyOrder[OrderedCall] = KeyOrder()
        self.last = self._order.last
        """The last call on each key that later ones must wait for. Empty when no call has to wait."""

    def submit(
        self,
        ids: Sequence[Hashable],
        answer: PendingCall,
        send: Callable[[PendingCall], None],
        *,
        large: bool,
    ) -> None:
        """Call `send` with the receiver of the answer, now or when the earlier calls on these keys allow it.

        If `large` is true, later calls on these keys wait for the answer. Errors from `send` are raised, or passed
        to `answer` if the call was deferred.
        """
        call = OrderedCall(ids, self, answer, send, large)
        with self._lock:
            waits = self._order.enter(call)
            self.waiting += waits
        if waits:
            return
        try:
            call.start()
        except BaseException:
            self.release(call)  # it was not sent, so the calls behind it must not wait for an answer
            raise
        if not large:
            self.release(call)

    def release(self, call: OrderedCall) -> None:
        """Send the calls that were waiting only for this one, and their successors up to the next large bodies."""
        self._send(deque(self._leave(call)))

    def _send(self, ready: deque[OrderedCall]) -> None:
        while ready:
            call = ready.popleft()
            try:
                call.start()
            except LailaError as error:
                call.answer.failed(error)
            except BaseException:
                ready.extend(self._leave(call))
                self._send(ready)  # a signal must not keep the other calls waiting forever
                raise
            else:
                if call.large:
                    continue
            ready.extend(self._leave(call))

    def _leave(self, call: OrderedCall) -> list[OrderedCall]:
        with self._lock:
            ready = self._order.leave(call)
            self.waiting -= len(ready)
            return ready

    def abandon(self) -> None:
        """Reset the lock in a forked child, since another thread of the parent may have held it."""
        self._lock = threading.Lock()


@dataclass(slots=True, eq=False)
class OrderedCall(Ordered):
    """A call in the ordering. It receives the answer to a call with a large body, and then releases its successors."""

    order: CallOrder
    answer: PendingCall
    send: Callable[[PendingCall], None]
    large: bool

    @property
    def what(self) -> str:
        return self.answer.what

    @property
    def done(self) -> bool:
        return getattr(self.answer, "done", False)

    def progressed(self, now: float) -> None:
        self.answer.progressed(now)

    def start(self) -> None:
        self.send(self if self.large else self.answer)
        self.send = lambda _: None  # so that the request is freed as soon as it has been sent

    def answered(self, envelope: bytes, buffers: tuple[Buffer, ...]) -> None:
        try:
            self.answer.answered(envelope, buffers)
        finally:  # a signal must not keep the other calls waiting forever
            self.order.release(self)

    def failed(self, error: LailaError) -> None:
        try:
            self.answer.failed(error)
        finally:  # as above
            self.order.release(self)
