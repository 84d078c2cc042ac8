"""Splits the bytes of relayed connections into requests and replies, and applies the rules that are aimed at them.

No protocol is parsed. A request is what the side that dialed sends until the other side answers, or until it pauses.
The answer is the reply. Only a TLS handshake is recognized, so that it does not count as the user's traffic.

Like `relay`, this module is sent to fault agents, so it uses only the standard library and relative imports.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

from .interference import INTERFERENCES, REPLY, REQUEST, Action, Interference
from .relay import Connection, End

_KUBELET_PROBE = b"\r\nUser-Agent: kube-probe/"
PORT_PROBE = b"GET / HTTP/1.0\r\nUser-Agent: laila-lab\r\n\r\n"
"""What `faults.probes.connect_probe` sends. It is not the user's traffic."""
REQUEST_GAP = 0.2
"""Seconds of silence that end a request without a reply. Nagle's algorithm pauses for 0.04 s within one."""
_MATCH_WINDOW = 4096
"""How many earlier bytes of a request a pattern can span."""
_SAMPLE_BYTES, _MAX_SAMPLES = 160, 400
"""How much of each request is recorded, and how many requests of each link."""
_TICKET_WAIT, _TICKET_GAP = 0.1, 0.02
"""Seconds to wait for the first session ticket of a TLS 1.3 server, and then for the others."""


class TlsHandshake:
    """Finds the end of the client's side of a TLS handshake from the record headers (RFC 5246, 6.2; RFC 8446, 5)."""

    CHANGE_CIPHER_SPEC, HANDSHAKE, ENCRYPTED = 20, 22, 23
    FINISHED_SIZES = (53, 69)
    """The sizes of a TLS 1.3 record that holds only a Finished message, with SHA-256 and with SHA-384."""

    def __init__(self) -> None:
        self.done = self.expects_tickets = False
        self._previous = self._left = 0
        self._header = b""
        self._in_last_record = False

    @classmethod
    def begins(cls, data: bytes) -> bool:
        """Whether the data starts with a ClientHello."""
        return data[:2] == b"\x16\x03" and data[5:7] == b"\x01\x00"

    def consume(self, data: bytes) -> int:
        """Return how many of these bytes belong to the handshake."""
        at = 0
        while at < len(data) and not self.done:
            if self._left:
                taken = min(self._left, len(data) - at)
                self._left, at = self._left - taken, at + taken
                # A client with a certificate sends several encrypted records, all at once.
                ends_flight = self.expects_tickets and at == len(data)
                self.done = not self._left and (self._in_last_record or ends_flight)
            else:
                self._header, at = self._header + data[at : at + 1], at + 1
                if len(self._header) == 5:
                    self._begin_record()
        return at

    def _begin_record(self) -> None:
        kind, self._left, self._header = self._header[0], int.from_bytes(self._header[3:], "big"), b""
        if kind == self.ENCRYPTED:
            self.expects_tickets, self._in_last_record = True, self._left in self.FINISHED_SIZES
        elif (self._previous, kind) == (self.CHANGE_CIPHER_SPEC, self.HANDSHAKE):
            self._in_last_record = self._left <= 96  # TLS 1.2's Finished, not a second ClientHello
        self._previous = kind


@dataclass(eq=False)
class RequestRule:
    """Selects requests, and says what happens to them. The fields are the options of `faults.requests`."""

    action: Action
    target: str
    sources: Sequence[str] = ()
    port: int = 0
    fragments: Sequence[bytes] = ()
    """Lower-case strings that a request must contain in this order."""
    position: int = 0
    size: int = 0
    nth: int = 1
    count: int = 1
    seen: int = 0
    """The number of requests on its links."""
    encrypted: int = 0
    matched: int = 0
    hits: dict[str, int] = field(default_factory=dict)
    """By source, the number of requests that it has affected."""
    first: Interference | None = None
    active: set[Interference] = field(default_factory=set)

    def covers(self, exchanges: Exchanges) -> bool:
        on_link = exchanges.target == self.target and (not self.sources or exchanges.source() in self.sources)
        return on_link and self.port in (0, exchanges.port)

    def matches(self, exchanges: Exchanges, text: bytes) -> bool:
        if self.position not in (0, exchanges.position) or self.size not in (0, exchanges.size):
            return False
        at = 0
        for fragment in self.fragments:
            if (at := text.find(fragment, at)) < 0:
                return False
            at += len(fragment)
        return True

    def wants_more(self, source: str) -> bool:
        """Whether another request from this source should be affected."""
        if self.action.name == "hold" and source in self.hits:
            # A kill can take longer than the client's timeout, and its retry must not get through.
            return True
        return not self.count or sum(self.hits.values()) < self.count

    def status(self) -> dict[str, Any]:
        return {
            "seen": self.seen,
            "encrypted": self.encrypted,
            "matched": self.matched,
            "hits": self.hits.copy(),
            "busy": any(one.busy for one in self.active),
            "evidence": "" if self.first is None else f"{self.first.subject}: {self.first.evidence()}",
        }


class RequestRules:
    """The rules of one proxy, and the requests that it has recorded. The `op_…` methods are its commands."""

    def __init__(self) -> None:
        self.rules: dict[str, RequestRule] = {}
        self.samples: dict[str, dict[tuple[str, int], list[dict[str, Any]]]] = {}
        """For each target whose requests are being recorded, those requests by source and port."""

    def execute(self, command: str, **arguments: Any) -> dict[str, Any]:
        return getattr(self, f"op_{command}")(**arguments) or {}

    def op_arm(
        self, rule: str, action: dict[str, Any], fragments: Sequence[str] = (), **selector: Any
    ) -> None:
        """Add a rule. `fragments` are in hexadecimal."""
        lowered = [bytes.fromhex(one).lower() for one in fragments]
        self.rules[rule] = RequestRule(Action(**action), fragments=lowered, **selector)

    def op_status(self, target: str, rule: str) -> dict[str, Any]:
        """Return what a rule has done; nothing if there is no such rule."""
        return self.rules[rule].status() if rule in self.rules else {}

    def op_disarm(self, target: str, rule: str) -> None:
        if rule in self.rules:
            for interference in self.rules.pop(rule).active.copy():
                interference.end()

    def op_record(self, target: str) -> None:
        self.samples[target] = {}

    def op_samples(self, target: str) -> dict[str, Any]:
        """Stop recording, and return the requests."""
        return {"samples": [one for link in self.samples.pop(target, {}).values() for one in link]}


class Exchanges:
    """The requests and replies of one connection, from `source()` to a port of `target`. It installs itself."""

    def __init__(
        self, rules: RequestRules, connection: Connection, source: Callable[[], str], target: str, port: int
    ) -> None:
        self.source, self.target, self.port = source, target, port
        self.position = self.size = 0
        """The number of the current request in the connection, and its bytes so far."""
        self._rules, self._connection = rules, connection
        self._client, self._server = connection.ends
        self._request_open_until = 0.0
        self._window = b""
        self._matched: set[RequestRule] = set()
        self._sample: dict[str, Any] = {}
        self._interference: Interference | None = None
        self._tls: TlsHandshake | None = None
        self._ticket_timer: asyncio.TimerHandle | None = None
        self._postponed: list[bytes | None] = []
        connection.receive, connection.on_close = self._receive, self._closed

    def _receive(self, end: End, data: bytes | None) -> None:
        if end is self._server:
            self._from_server(data)
        elif self._ticket_timer is not None:
            self._postponed.append(data)
        else:
            self._from_client(data)

    def _from_server(self, data: bytes | None) -> None:
        if data:
            self._request_open_until, self._sample["answered"] = 0.0, True
            if self._ticket_timer is not None and self._ticket_timer.when() > time.monotonic() + _TICKET_GAP:
                self._wait_for_tickets(_TICKET_GAP)
        self._forward(REPLY, data)

    def _from_client(self, data: bytes | None) -> None:
        if (
            data
            and self._tls is None
            and time.monotonic() > self._request_open_until
            and TlsHandshake.begins(data)
        ):
            self._tls, self.position = TlsHandshake(), 0
        if data and self._tls is not None and not self._tls.done:
            self._handshake(self._tls, data)
            return
        if data and data != PORT_PROBE and _KUBELET_PROBE not in data[:512]:
            self._request(data)
        self._forward(REQUEST, data)

    def _forward(self, side: str, data: bytes | None) -> None:
        if self._interference is not None:
            self._interference.receive(side, data)
        else:
            (self._client if side == REQUEST else self._server).enqueue(data)

    def _closed(self) -> None:
        if self._interference is not None:
            self._interference.end()

    # -- TLS

    def _handshake(self, tls: TlsHandshake, data: bytes) -> None:
        length = tls.consume(data)
        self._client.enqueue(data[:length])
        watched = self.target in self._rules.samples or any(
            one.covers(self) for one in self._rules.rules.values()
        )
        if tls.done and tls.expects_tickets and watched:
            self._wait_for_tickets(_TICKET_WAIT)
        if data[length:]:
            self._receive(self._client, data[length:])

    def _wait_for_tickets(self, seconds: float) -> None:
        """Postpone the first request, because the session tickets that cross it would look like its reply."""
        if self._ticket_timer is not None:
            self._ticket_timer.cancel()
        self._ticket_timer = self._connection.loop.call_later(seconds, self._resume)

    def _resume(self) -> None:
        postponed, self._postponed, self._ticket_timer = self._postponed, [], None
        for data in postponed:
            self._from_client(data)

    # -- requests

    def _request(self, data: bytes) -> None:
        now = time.monotonic()
        rules = [rule for rule in self._rules.rules.values() if rule.covers(self)]
        if now > self._request_open_until:
            self._begin_request(rules, data)
        self._request_open_until = now + REQUEST_GAP
        self._sample["size"] = self.size = self.size + len(data)
        if rules and not self._connection.closed:
            text = b"" if self._tls else self._window + data.lower()
            self._window = text[-_MATCH_WINDOW:]
            for rule in rules:
                if rule not in self._matched and rule.matches(self, text):
                    self._select(rule)

    def _begin_request(self, rules: Sequence[RequestRule], data: bytes) -> None:
        self.position += 1
        self.size, self._window, self._sample = 0, b"", {}
        self._matched.clear()
        if self._interference is not None:
            self._interference.next_request()
        for rule in rules:
            rule.seen += 1
            rule.encrypted += self._tls is not None
        if (links := self._rules.samples.get(self.target)) is not None:
            samples = links.setdefault((self.source(), self.port), [])
            if len(samples) < _MAX_SAMPLES:
                head = "" if self._tls else data[:_SAMPLE_BYTES].decode("latin-1")
                self._sample = {
                    "source": self.source(),
                    "port": self.port,
                    "position": self.position,
                    "head": head,
                }
                samples.append(self._sample)

    def _select(self, rule: RequestRule) -> None:
        """Interfere with the current request. It may never get a reply, so others remain eligible."""
        self._matched.add(rule)
        rule.matched += 1
        source = self.source()
        if rule.matched < rule.nth or not rule.wants_more(source) or self._interference is not None:
            return

        def claim() -> bool:
            if not rule.wants_more(source):
                return False
            rule.hits[source] = rule.hits.get(source, 0) + 1
            rule.first = rule.first or interference
            return True

        def ended() -> None:
            rule.active.discard(interference)
            self._interference = None

        link = f"{'TLS ' if self._tls else ''}connection from {source} to port {self.port} of {self.target}"
        subject = f"request {self.position} ({self.size} bytes) of a {link}"
        interference = INTERFERENCES[rule.action.name](rule.action, self._connection, subject, claim, ended)
        self._interference = interference
        rule.active.add(interference)
