"""Decides what becomes of a large body that the other side of a link offers: memory, a file, or a refusal."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

from laila.errors import (
    Busy,
    DeadlineExceeded,
    InvalidRequest,
    LailaError,
    LimitExceeded,
    ProtocolError,
    StorageError,
)
from laila.net.limits import Limits
from laila.net.transport.memory_budget import MemoryClaim
from laila.net.transport.multiplexer import LinkState, Multiplexer, give_back, track_progress, unwrapped
from laila.net.transport.spooling import WINDOW, BodyWriter
from laila.net.wire import frames as wire
from laila.net.wire.frames import FrameKind
from laila.net.wire.messages import (
    INVOKE,
    Call,
    pack_error,
    unpack_preview,
)
from laila.system.files.extents import THRESHOLD
from laila.trust.keyring import Role

if TYPE_CHECKING:
    from laila.system.memory.spool import Spool

MAX_INTERNAL_BODY = 9 << 20
"""The largest body of an inline service that counts as traffic between nodes."""


class BodyOffer:
    """One offer, from its arrival until its body has credit or is declined."""

    __slots__ = ("_event", "_key", "_link")

    def __init__(self, link: Multiplexer, event: wire.BodyOffered) -> None:
        self._link = link
        self._event = event
        self._key = event.kind, event.request_id

    def consider(self) -> None:
        """Decline a body, or ask a budget for its memory. The budget calls back once that is free, maybe much later."""
        link = self._link
        event = self._event
        body = link.session.receiving.get(self._key)
        request = _offered_call(body) if body and event.kind is FrameKind.REQUEST_BODY else None
        # Nothing checks a preview against its body, so it earns no exemption from `max_body`.
        internal = self._is_internal(None if body and body.tabled else request)
        needs_file = body is not None and not internal and _belongs_in_file(body, link.limits.max_body)
        try:
            spool = self._spool_for(request) if needs_file else None
        except LailaError as error:
            self._decline(error)
            return
        if event.size > link.limits.max_body and not internal and spool is None:
            self._decline(_too_large(event.size, link.limits))
        elif event.kind is FrameKind.REQUEST_BODY and (refusal := link.server.body_refusal(link)):
            self._decline(refusal)
        elif event.kind is FrameKind.REPLY_BODY and event.request_id not in link.pending:
            self._decline(DeadlineExceeded("its caller no longer waits"))
        else:
            if event.kind is FrameKind.REPLY_BODY and (entry := link.pending.get(event.request_id)):
                track_progress(entry[0], link.session.receiving.get(self._key))
                if delivered := getattr(unwrapped(entry[0]), "delivered", None):
                    delivered()
            budget = link.budgets.internal if internal else link.budgets.calls
            pool = None if request is None else link.server.destination(request)
            in_memory = partial(budget.ask, event.size, link, pool, self._accept, self._is_offered)
            if body is not None and request is not None and not internal:
                body.review = partial(self._review, request, spool, in_memory)
                if body.review():
                    return
            if body is None or spool is None:
                in_memory()
            else:
                begin = partial(self._begin_spooling, body, spool, in_memory)
                budget.ask(body.table_size + WINDOW, link, pool, begin, self._is_offered, is_file=True)
            if body is not None and not body.accepted:
                with contextlib.suppress(LailaError):  # the call is refused once it has arrived
                    if spool := spool or self._spool_for(request):
                        body.waits_for = spool.transfers

    def _review(self, request: Call, spool: Spool | None, in_memory: Callable[[], None]) -> bool:
        """Give up a request's body if the node stops or its disk hangs, or take it into memory. Return whether so."""
        link = self._link
        event = self._event
        error = link.server.stop_refusal(request)
        if error is None:
            if spool is None or not spool.hangs():
                return False
            error = spool.no_response()
        with link.lock:
            body = link.session.receiving.get(self._key)
            if body is None or body.discard:
                return True
            if body.accepted:
                link.session.abort_request(event.request_id, pack_error(error))
            elif not isinstance(error, StorageError) or event.size > link.limits.max_body:
                link.session.refuse_body(event.kind, event.request_id, pack_error(error))
            else:
                body.review = partial(self._review, request, None, in_memory)
                link.call_soon(in_memory)
            link.flush_locked()
        return True

    def _is_offered(self) -> bool:
        return not self._link.closed and self._key in self._link.session.receiving

    def _is_internal(self, request: Call | None) -> bool:
        link = self._link
        event = self._event
        if link.role is not Role.NODE or event.size > MAX_INTERNAL_BODY:
            return False
        if event.kind is FrameKind.REPLY_BODY:
            call = link.pending_call(event.request_id)
            return link.server.is_inline(getattr(unwrapped(call), "service", None))
        if request is None:
            return False
        op, name, route, _ = request
        return op is INVOKE and route is None and link.server.is_inline(name)

    def _accept(self, claim: MemoryClaim) -> bool:
        """Grant credit for a body, and return whether the link has taken its memory."""
        link = self._link
        with link.lock:
            body = link.session.receiving.get(self._key)
            if (
                link.state is LinkState.CLOSED
                or body is None
                or body.size != self._event.size
                or self._key in link.reserved
            ):
                return False
            link.reserved[self._key] = claim
        try:
            with link.lock:
                events = link.session.accept_body(*self._key)
                link.flush_locked()
        except BaseException as error:
            memory = link.reserved.pop(self._key, None)
            if isinstance(error, MemoryError | OSError):
                self._decline(Busy(f"this node has no memory for {self._event.size} bytes now ({error})"))
            elif isinstance(error, LailaError):
                link.refuse(error)
            else:
                give_back(memory)
                raise
            return memory is None
        if events is None:  # it was cancelled just now
            return link.reserved.pop(self._key, None) is None
        try:
            for received in events:
                link.handle(received)
        except LailaError as error:  # an error of this link; the calling thread may be reading another one
            link.refuse(error)
        return True

    def _decline(self, error: LailaError) -> None:
        link = self._link
        event = self._event
        with link.lock:
            link.session.refuse_body(event.kind, event.request_id, pack_error(error))
            link.flush_locked()
        if event.kind is FrameKind.REPLY_BODY:
            entry = link.pending.pop(event.request_id, None)
            if entry is not None:
                entry[0].failed(error)

    def _spool_for(self, request: Call | None) -> Spool | None:
        """Return the spool of a body's destination, if that has one. Raises if the call is refused."""
        link = self._link
        if self._event.kind is FrameKind.REQUEST_BODY:
            return None if request is None else link.server.spool_for(link, request)
        call = link.pending_call(self._event.request_id)
        return getattr(unwrapped(call), "spool", None)

    def _begin_spooling(
        self,
        body: wire.IncomingBody,
        spool: Spool,
        in_memory: Callable[[], None],
        claim: MemoryClaim,
    ) -> bool:
        """Have a file created for a body, and grant its first credit. Without one, it may still fit `in_memory`."""
        link = self._link
        event = self._event

        def begin() -> None:
            fits_memory = event.size <= link.limits.max_body
            try:
                file = spool.create(body.size - body.table_size, fits_memory=fits_memory)
            except StorageError as error:
                claim.release()
                if fits_memory:
                    in_memory()
                else:
                    self._decline(_unreceived(event, error))
                return
            writer = BodyWriter(link, event.kind, body, file, self._write_failed)
            with link.lock:
                if (
                    not link.closed
                    and link.session.receiving.get(self._key) is body
                    and self._key not in link.reserved
                ):
                    link.reserved[self._key] = claim
                    link.session.accept_body(*self._key, writer)
                    link.flush_locked()
                    return
            file.close()
            claim.release()

        spool.submit(begin)
        return True

    def _write_failed(self, error: StorageError) -> None:
        link = self._link
        event = self._event
        error = _unreceived(event, error)
        if event.kind is FrameKind.REQUEST_BODY:
            with link.lock:
                link.session.abort_request(event.request_id, pack_error(error))
                link.flush_locked()
        elif call := link.withdraw(event.request_id):
            call.failed(error)


def _offered_call(body: wire.IncomingBody) -> Call | None:
    """Return the call that a request's body belongs to, as far as its offer tells."""
    try:
        return unpack_preview(body.envelope)
    except ProtocolError, InvalidRequest:  # that is raised again when the whole request is handled
        return None


def _belongs_in_file(body: wire.IncomingBody, max_body: int) -> bool:
    has_buffers = body.size > body.table_size
    return body.size > min(THRESHOLD, max_body) and has_buffers and body.table_size <= max_body


def _too_large(size: int, limits: Limits) -> LimitExceeded:
    return LimitExceeded(
        f"a body of {size} bytes is larger than max_body={limits.max_body} allows: send the data as several entries "
        "in several calls, keep large values in a node's replicated or filesystem pool, or give the receiver a larger "
        "Limits(max_body=…)",
        limit="max_body",
        allowed=limits.max_body,
        got=size,
    )


def _unreceived(event: wire.BodyOffered, error: StorageError) -> StorageError:
    """Return the error for a body that the disk has not taken. Only if it is an answer has the call run."""
    error.executed = "no" if event.kind is FrameKind.REQUEST_BODY else "maybe"
    return error
