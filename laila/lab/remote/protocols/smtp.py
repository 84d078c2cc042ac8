"""SMTP (RFC 5321). A call is one mail, from its DATA command to the reply that accepts it.

For a temporary failure, the server gets RSET in place of DATA, so that it forgets the mail's sender and recipients.
"""

from __future__ import annotations

import re
from collections import deque

from ..calls import Outcome, Protocol, Write
from .base import (
    REPLY,
    REQUEST,
    Observer,
    OpenCall,
    Reader,
    UnreadableError,
)

_REPLY = re.compile(rb"(?:\d{3}-[^\n]*\n)*(\d{3})(?: [^\n]*)?\r?\n")
_END_OF_MAIL = b"\r\n.\r\n"
_OUTCOMES = {"2": Outcome.OK, "4": Outcome.UNAVAILABLE}
_TRY_LATER = b"451 4.3.0 Local error in processing\r\n"


class SmtpReader(Reader):
    protocol = Protocol.SMTP

    def __init__(self, observer: Observer) -> None:
        super().__init__(observer)
        self._awaited: deque[tuple[bytes, OpenCall | None]] = deque()
        """The commands that have no reply yet. A client may send several at once (RFC 2920)."""
        self._mail: OpenCall | None = None
        self._latest = b""
        """The last bytes of the mail that is being sent, since its end may be split."""

    def _read_request(self, unread: bytearray) -> bool:
        if self._mail is not None:
            return self._read_mail(unread, self._mail)
        if not (length := unread.find(b"\n") + 1):
            return False
        command = bytes(unread[:length]).strip().upper()
        call = None
        self.expects_tls = False
        if command.startswith(b"BDAT "):
            raise UnreadableError("a mail in chunks")
        if command == b"DATA":
            self._announce(
                call := OpenCall("MAIL", verb="MAIL", failable=(REQUEST, REPLY), write=Write.ADDITIVE)
            )
        self._awaited.append((command, call))
        if call is not None and call.fails_at == REQUEST:
            self._replace(REQUEST, length, b"RSET\r\n")
        else:
            self._pass(REQUEST, length, call)
        return True

    def _read_mail(self, unread: bytearray, call: OpenCall) -> bool:
        text = self._latest + unread
        length = len(unread)
        if (end := text.find(_END_OF_MAIL)) >= 0:
            length = end + len(_END_OF_MAIL) - len(self._latest)
            self._mail = None
            self._awaited.append((b".", call))
        self._latest = text[1 - len(_END_OF_MAIL) :]
        self._pass(REQUEST, length, call)
        return True

    def _read_reply(self, unread: bytearray) -> bool:
        if (reply := _REPLY.match(bytes(unread))) is None:
            if not re.fullmatch(rb"(?:\d{3}-[^\n]*\n)*[^\n]*", unread):
                raise UnreadableError("not a reply")
            return False
        command, call = self._awaited.popleft() if self._awaited else (b"", None)
        code = reply[1].decode()
        if call is not None and command == b"DATA" and code == "354":
            self._mail, call = call, None
            self._latest = b"\r\n"
        self.expects_tls = command == b"STARTTLS" and code == "220"
        if call is not None and call.fails_at:
            call.status = "ERROR 451"
            call.outcome = Outcome.UNAVAILABLE
            self._replace(REPLY, reply.end(), _TRY_LATER, call)
        else:
            if call is not None:
                call.outcome = _OUTCOMES.get(code[0], Outcome.REJECTED)
                call.status = code if call.outcome is Outcome.OK else f"ERROR {code}"
            self._pass(REPLY, reply.end(), call)
        self._end(call)
        return True
