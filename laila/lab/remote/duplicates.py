"""Sends a copy of a request on a connection of its own: before the original, after it, or at the same time.

The copy has the same bytes, so it has the same cookies and tokens. The client gets its reply only when both have
one. If only the copy has succeeded, it gets that reply, so that its test goes on to read the result.
"""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Callable
from contextlib import suppress

from . import protocols
from .calls import Outcome
from .interference import AFTER, BEFORE, COPY_ANSWERED, ORIGINAL_ANSWERED, READY, Interference
from .protocols.base import REPLY, REQUEST, OpenCall, UnreadableError
from .recording import CallLog
from .relay import Onward

_REQUEST_TIMEOUT = 2.0
"""Seconds in which a request must be complete. A stream may wait for a reply first."""
_REPLY_TIMEOUT = 2.0
"""Seconds after which a reply that has begun counts as complete. A stream of events may never end."""
_TIMEOUT = 30.0
_BLOCK = 64 << 10


class RequestCopy:
    """A request that the relay sends itself. It is the observer of its own reader.

    Args:
        original: A call whose reader has filled in its `copy`.
        is_encrypted: Whether the server expects TLS.
        record: Returns the recording that has noted the beginning of a call, if there is one.
    """

    def __init__(
        self, original: OpenCall, record: Callable[[OpenCall], CallLog | None], *, is_encrypted: bool
    ) -> None:
        self.original = original
        self._record = record
        self._is_encrypted = is_encrypted
        self.call: OpenCall | None = None
        self.reply: list[bytes] = []
        """The parts of the reply. An empty one ends the connection."""
        self._recording: CallLog | None = None
        self._writer: asyncio.StreamWriter | None = None
        self._unsent = bytearray()

    @property
    def is_http1(self) -> bool:
        return not (self.original.copy or b"").startswith(b"PRI ")

    @property
    def is_stateless(self) -> bool:
        """Whether the original can move to another connection."""
        return self.is_http1 and not self._is_encrypted

    async def connect(self, onward: Onward) -> None:
        context = None
        if self._is_encrypted:  # the relay has this server's own key
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            context.check_hostname = False
            context.verify_mode = ssl.CERT_NONE
            context.set_alpn_protocols(["http/1.1" if self.is_http1 else "h2"])
        self._stream, self._writer = await asyncio.open_connection(
            sock=await onward.open(), ssl=context, server_hostname="" if context else None
        )
        self._writer.write(bytes(self._unsent))

    def send(self) -> None:
        """Begin the call. Its bytes leave as soon as there is a connection."""
        data = bytes(self.original.copy or b"")
        self._reader = protocols.reader_for(data, self)
        self._reader.feed(REQUEST, data)

    async def answered(self) -> None:
        if (call := self.call) is None:
            return
        await self._read_until(call, lambda: bool(call.status))
        try:
            await asyncio.wait_for(self._read_until(call, lambda: False), _REPLY_TIMEOUT)
        except TimeoutError:
            self.cut_off()

    async def _read_until(self, call: OpenCall, condition: Callable[[], bool]) -> None:
        while not (call.done or condition()):
            if data := await self._stream.read(_BLOCK):
                self._reader.feed(REPLY, data)
            else:
                self.cut_off()

    def cut_off(self) -> None:
        """End the call with as much of its reply as has come."""
        if (call := self.call) is not None and not call.done:
            self.reply.append(b"")
            self._reader.server_closed()
            call.done = True
            self.ended(call)

    def close(self) -> None:
        if self._writer is not None:
            self._writer.close()

    def began(self, call: OpenCall) -> None:
        self.call = call
        self._recording = self._record(call)
        call.body = bytearray()

    def forward(self, side: str, data: bytes, call: OpenCall | None) -> None:
        if self._recording is not None and call is not None:
            self._recording.forwarded(call, side, data)
        if side == REPLY:
            self.reply.append(data)
        elif self._writer is not None:
            self._writer.write(data)
        else:
            self._unsent += data

    def ended(self, call: OpenCall) -> None:
        if self._recording is not None:
            self._recording.ended(call)


class Duplicate(Interference):
    """Sends a request twice.

    Its creator sets `copy`, its `onward`, and `released`, which is called when the original goes on to the server.
    """

    copy: RequestCopy
    onward: Onward
    released: Callable[[], None]
    _has_hung_up = False
    _reply_timer: asyncio.TimerHandle | None = None

    @classmethod
    def is_possible(cls, action: object, call: OpenCall, *, has_begun: bool) -> bool:
        return call.copyable and not has_begun

    def selected(self) -> None:
        self._replies: list[bytes | None] = []
        self._is_sent = asyncio.Event()
        self._is_answered = asyncio.Event()
        self._may_go_on = asyncio.Semaphore(0)
        self.call.body = bytearray()  # an error in it decides which reply the client gets
        if self.call.copy is None:
            self.call.copy = bytearray()

    def proceed(self) -> None:
        self._may_go_on.release()

    def receive(self, side: str, data: bytes | None, call: OpenCall | None) -> None:
        if side == REPLY and self.hit_at and self._is_sent.is_set():
            self._replies.append(data)
            if not data:
                self.call_ended()
            elif self.call.status and self._reply_timer is None:
                self._reply_timer = self.connection.loop.call_later(_REPLY_TIMEOUT, self.call_ended)
        else:
            super().receive(side, data, call)
        if self.call.is_sent:
            self._is_sent.set()

    def call_ended(self) -> None:
        self.stage = ORIGINAL_ANSWERED
        self._is_answered.set()
        if self.hit_at and self.call.done and self.call.leaves_it_idle:
            self._hang_up()  # while its reply is kept, the server might close the connection as idle
        self.next_request()

    def _begin(self) -> None:
        super()._begin()
        self._task = self.connection.loop.create_task(self._run())

    async def _run(self) -> None:
        with suppress(OSError, asyncio.TimeoutError, UnreadableError):  # the evidence shows what is missing
            await asyncio.wait_for(self._is_sent.wait(), _REQUEST_TIMEOUT)
            if self.copy.original.copy:
                await asyncio.wait_for(self._send_both(), _TIMEOUT)
        self.end()

    async def _send_both(self) -> None:
        copy = self.copy
        order = self.action.order
        if order == BEFORE or self.action.in_steps:
            # A server with one worker, as gunicorn has by default, would wait for the original and not see the copy.
            self._hang_up()
        await copy.connect(self.onward)
        if order == AFTER:
            self._let_go()
            await self._is_answered.wait()
        if self.action.in_steps:
            self.stage = READY
            await self._may_go_on.acquire()
        copy.send()
        answer = asyncio.ensure_future(self._copy_answered())
        try:
            if order == BEFORE:
                await answer
            elif self.action.in_steps:
                await self._may_go_on.acquire()
            self._let_go()
            await answer
        finally:
            answer.cancel()
        await self._is_answered.wait()

    async def _copy_answered(self) -> None:
        await self.copy.answered()
        self.copy.close()
        self.stage = COPY_ANSWERED

    def _hang_up(self) -> None:
        if self.copy.is_stateless and not self.ended_at:
            self._has_hung_up |= self.connection.hang_up()

    def _let_go(self) -> None:
        if self._has_hung_up:
            self._has_hung_up = False
            self.connection.redial()
        if self.sender.on_hold:
            self.released()
            super()._release()

    def _release(self) -> None:
        self._task.cancel()
        if self._reply_timer is not None:
            self._reply_timer.cancel()
        self.copy.close()
        self._let_go()
        replies = self._replies
        copy = self.copy
        if copy.original is self.call and copy.is_http1 and copy.call and _rank(copy.call) < _rank(self.call):
            replies = [*filter(None, copy.reply), *(end for end in (*copy.reply, *replies) if not end)]
        for data in replies:
            self._send(REPLY, data)

    @property
    def has_sent_copy(self) -> bool:
        return self.copy.call is not None

    def evidence(self) -> str:
        if (copy := self.copy.call) is None:
            return "it could not be copied"
        which = "its copy" if self.copy.original is self.call else f"a copy of {copy.name}"
        return f"it was answered with {_answer(self.call)}, and {which} with {_answer(copy)}"


def _answer(call: OpenCall) -> str:
    return f"{call.status} with an error" if call.error_in_body else call.status or "nothing"


def _rank(call: OpenCall) -> tuple[bool, ...]:
    """Rank a reply, the most successful lowest. A refused form comes back with 200, and an accepted one redirects."""
    has_error_status = call.outcome is not Outcome.OK and not call.error_in_body
    return not call.status, has_error_status, call.error_in_body, call.status == "200"
