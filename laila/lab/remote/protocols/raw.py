"""Any other protocol: a request is what the client sends until the server answers, or until the client pauses."""

from __future__ import annotations

import time

from ..calls import Outcome, Protocol
from .base import (
    REPLY,
    REQUEST,
    Observer,
    OpenCall,
    Reader,
)

REQUEST_GAP = 0.2
"""Seconds of silence that end a request without a reply. Nagle's algorithm pauses for 0.04 s within one."""
HEAD = 160
"""How many bytes of a request describe it."""


class RawReader(Reader):
    """Reads an unknown protocol.

    A call's text is the beginning of its request, and its context that of the previous request.
    """

    protocol = Protocol.UNKNOWN

    def __init__(self, observer: Observer, *, encrypted: bool = False) -> None:
        super().__init__(observer)
        self.encrypted = encrypted
        self._call: OpenCall | None = None
        self._open_until = 0.0

    @property
    def between_requests(self) -> bool:
        return time.monotonic() > self._open_until

    def _read_request(self, unread: bytearray) -> bool:
        if self.between_requests:
            context = self._call.text.decode("latin-1") if self._call else ""
            self._end(self._call)
            self._call = OpenCall("", b"" if self.encrypted else bytes(unread[:HEAD]), context)
            self._announce(self._call)
        self._open_until = time.monotonic() + REQUEST_GAP
        self._pass(REQUEST, len(unread), self._call)
        return True

    def _read_reply(self, unread: bytearray) -> bool:
        if self._call is not None and self._open_until:
            self._call.outcome = Outcome.OK
            self._call.empty = unread.isspace()
        self._open_until = 0.0
        self._pass(REPLY, len(unread), self._call)
        return True
