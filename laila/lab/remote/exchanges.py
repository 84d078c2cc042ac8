"""Follows the calls on relayed connections, and applies the rules that are aimed at them.

`protocols` finds the calls. Like `relay`, this module is sent to fault agents, so it uses only relative imports.
"""

from __future__ import annotations

import asyncio
import itertools
import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass, field
from functools import partial
from typing import Any

from . import protocols
from .calls import Outcome, Protocol
from .duplicates import Duplicate, RequestCopy
from .gate import Gate
from .interference import INTERFERENCES, Action, Interference
from .kept_requests import KeptRequest, KeptRequests
from .protocols.base import REPLY, REQUEST, OpenCall, Reader, UnreadableError, is_named
from .protocols.raw import RawReader
from .recording import CallLog
from .relay import End, Onward, RelayedConnection
from .timed_gate import Lane, TimedGate
from .tls import TlsBridge, TlsHandshake

_EXIT_DURATION = 0.005
"""Seconds in which a process that exits closes all of its sockets."""
_KUBELET_PROBE = b"\r\nUser-Agent: kube-probe/"
PORT_PROBE = b"GET / HTTP/1.0\r\nUser-Agent: laila-lab\r\n\r\n"
"""What `faults.probes.connect_probe` sends. It is not the user's traffic."""
_MAX_NAMES = 300
"""How many different calls a rule remembers, to explain why it has hit none."""
_MATCH_WINDOW = 4096
"""How many earlier bytes of a request a pattern can span."""
TICKET_WAIT = 0.1
"""Seconds to wait for the first session ticket of a TLS 1.3 server."""
_TICKET_GAP = 0.02
"""Seconds to wait for further session tickets after the first."""


@dataclass
class _Request:
    """The state of a call's request while it arrives."""

    position: int
    window: bytes
    """The request's latest bytes, in lower case."""
    size: int = 0
    matched: set[RequestRule] = field(default_factory=set)


@dataclass(eq=False)
class RequestRule:
    """Selects requests, and says what happens to them. The fields are the options of `faults.requests`."""

    action: Action
    target: str
    sources: Sequence[str] = ()
    port: int = 0
    call: str = ""
    after: str = ""
    fragments: Sequence[bytes] = ()
    """Lower-case strings that a request must contain in this order."""
    position: int = 0
    size: int = 0
    nth: int = 1
    count: int = 1
    seen: int = 0
    """The number of requests on the rule's links."""
    names: set[tuple[str, str]] = field(default_factory=set)
    """The name and the context of the requests on the rule's links."""
    encrypted: int = 0
    matched: int = 0
    hits: dict[str, int] = field(default_factory=dict)
    """By source, the number of requests that the rule has affected."""
    first: Interference | None = None
    active: set[Interference] = field(default_factory=set)
    earlier: OpenCall | None = None
    """The latest request of those that the rule's action copies."""

    def covers(self, exchanges: Exchanges) -> bool:
        on_link = exchanges.target == self.target and (not self.sources or exchanges.source() in self.sources)
        return on_link and self.port in (0, exchanges.port)

    def matches(self, call: OpenCall, request: _Request) -> bool:
        if self.position not in (0, request.position) or self.size not in (0, request.size):
            return False
        if not (is_named(call.name, self.call or "*") and is_named(call.context, self.after or "*")):
            return False
        at = 0
        for fragment in self.fragments:
            if (at := request.window.find(fragment, at)) < 0:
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
            "names": [] if self.hits else list(self.names),
            "encrypted": self.encrypted,
            "matched": self.matched,
            "hits": self.hits.copy(),
            "busy": any(interference.busy for interference in self.active),
            "stage": "" if self.first is None else self.first.stage,
            "client_timeout": 0 if self.first is None else round(self.first.client_timeout),
            "has_sent_copy": self.first is not None and self.first.has_sent_copy,
            "evidence": "" if self.first is None else f"{self.first.subject}: {self.first.evidence()}",
        }


class RequestRules:
    """The rules of one proxy, and the requests that it has recorded. The `op_…` methods are its commands.

    Args:
        is_listening: Tells whether the server of a port is alive, for a proxy that loses its network with it.
        detour: Returns the way to the same port of another node; without a node, the way that it is given.
    """

    def __init__(
        self,
        is_listening: Callable[[int], bool] = lambda port: True,
        detour: Callable[[Onward, str], Onward] = lambda onward, node: onward,
    ) -> None:
        self.detour = detour
        self.is_listening = is_listening
        self.rules: dict[str, RequestRule] = {}
        self.recordings: dict[str, CallLog] = {}
        self.identities: dict[str, str] = {}
        """For each target whose TLS is read, its certificate and key."""
        self.gates: dict[str, TimedGate] = defaultdict(TimedGate)
        self.kept = KeptRequests()
        self.call_numbers = itertools.count(1)
        self.connection_numbers = itertools.count(1)

    def execute(self, command: str, **arguments: Any) -> dict[str, Any]:
        return getattr(self, f"op_{command}")(**arguments) or {}

    async def serve(self, command: str, **arguments: Any) -> dict[str, Any]:
        """Run a command like `execute`. It may also be one that waits."""
        answer: Any = self.execute(command, **arguments)
        return dict(await answer if asyncio.iscoroutine(answer) else answer)

    def op_arm(
        self, rule: str, action: dict[str, Any], fragments: Sequence[str] = (), **selector: Any
    ) -> None:
        """Add a rule. `fragments` are in hexadecimal."""
        lowered = [bytes.fromhex(fragment).lower() for fragment in fragments]
        self.rules[rule] = RequestRule(Action(**action), fragments=lowered, **selector)

    def op_status(self, target: str, rule: str) -> dict[str, Any]:
        """Return what a rule has done; nothing if there is no such rule."""
        return self.rules[rule].status() if rule in self.rules else {}

    def op_disarm(self, target: str, rule: str) -> None:
        if rule in self.rules:
            for interference in self.rules.pop(rule).active.copy():
                interference.end()

    def op_proceed(self, target: str, rule: str) -> None:
        if rule in self.rules and isinstance(duplicate := self.rules[rule].first, Duplicate):
            duplicate.proceed()

    def op_identity(self, target: str, pem: str) -> None:
        self.identities[target] = pem

    def op_record(self, target: str, everything: bool = False) -> None:
        self.recordings[target] = CallLog(everything)

    def op_samples(self, target: str) -> dict[str, Any]:
        """Return the next page of calls, and whether none has been left out."""
        if (recording := self.recordings.get(target)) is None:
            return {"samples": [], "complete": False}
        return {"samples": recording.fetch(), "more": recording.has_more, "complete": recording.is_complete}

    def op_stop_recording(self, target: str) -> None:
        self.recordings.pop(target, None)

    def op_number_from(self, target: str, first: int) -> None:
        self.call_numbers = itertools.count(first)
        self.connection_numbers = itertools.count(first)

    def op_keep_requests(self, target: str, sources: Sequence[str]) -> None:
        self.kept.sources = sources

    def op_resend(self, target: str, number: int, to: str = "") -> dict[str, Any]:
        return {"number": self.kept.resend(number, to, self.detour)}

    async def op_wait_for_reply(self, target: str, number: int, seconds: float) -> dict[str, Any]:
        return {"ended": await self.kept.has_ended(number, seconds)}

    def op_set_gate(self, target: str, mode: str) -> None:
        self.gates[target].keeper.set_mode(Gate(mode))

    async def op_wait_at_gate(self, target: str, seconds: float) -> dict[str, Any]:
        stop = await self.gates[target].wait(seconds)
        return {} if stop is None else asdict(stop)

    def op_admit(self, target: str) -> None:
        self.gates[target].keeper.admit()

    def record_copy(self, source: str, target: str, port: int, to: str, call: OpenCall) -> CallLog | None:
        """Note a call that the relay sends itself, perhaps `to` another node, and return the recording that has it."""
        call.number = next(self.call_numbers)
        connection = next(self.connection_numbers)
        if recording := self.recordings.get(target):
            recording.began(
                call, source, port, is_selected=True, position=1, connection=connection, target=to or target
            )
            recording.hit(call, "copy", REQUEST)
        return recording


class Exchanges:
    """The calls of one connection, from `source()` to a port of `target`. It installs itself.

    Bytes pass through TLS, a reader, an interference and a gate, each if there is one.
    """

    def __init__(
        self,
        rules: RequestRules,
        connection: RelayedConnection,
        source: Callable[[], str],
        target: str,
        port: int,
    ) -> None:
        self.source = source
        self.target = target
        self.port = port
        self._rules = rules
        self._connection = connection
        self._ends = dict(zip((REQUEST, REPLY), connection.ends, strict=True))
        self._finished: set[str] = set()
        self._bridge: TlsBridge | None = None
        self._opaque: _OpaqueTls | None = None
        self._reader: Reader | None = None
        self._requests: dict[OpenCall, _Request] = {}
        self._position = 0
        self._protocol = Protocol.UNKNOWN
        """The protocol in which the two ends agreed on a TLS session that the relay does not read."""
        self._interference: Interference | None = None
        self._number = next(rules.connection_numbers)
        self._lane = Lane(rules.gates[target].keeper, self._ends[REQUEST], self._number, self._record_release)
        self._to_keep: set[OpenCall] = set()
        self._sent_ahead = b""
        """The first bytes of a client, which were too few to choose a reader. Holding them could stall it."""
        connection.receive = self._receive
        connection.on_close = self._closed

    # -- bytes that arrive

    def _receive(self, end: End, data: bytes | None) -> None:
        side = REQUEST if end is self._ends[REQUEST] else REPLY
        if side == REQUEST and data and self._reader and (plain := self._reader.plain_part(data)) < len(data):
            self._receive(end, data[:plain])
            data = data[plain:]
        if side == REQUEST and data and self._may_begin_tls() and TlsHandshake.begins(data):
            self._begin_tls()
        if side == REQUEST and not data and (recording := self._rules.recordings.get(self.target)):
            for call in self._requests:
                recording.abandoned(call)
            if self._interference is not None and self._interference.hit_at:
                recording.abandoned(self._interference.call, is_held=True)
        if tls := self._bridge or self._opaque:
            tls.receive(side, data)
        else:
            self._read(side, data)
        if side == REPLY and not data and self._interference is not None:
            self._connection.loop.call_later(_EXIT_DURATION, self._release_if_dead, self._interference)

    def _release_if_dead(self, interference: Interference) -> None:
        """End an interference if its server has died: the client must see the close before that network is gone."""
        if interference.hit_at and not self._rules.is_listening(self.port):
            interference.end()

    def _may_begin_tls(self) -> bool:
        reader = self._reader
        is_between = (
            reader is None
            or reader.expects_tls
            or (isinstance(reader, RawReader) and reader.between_requests)
        )
        return is_between and not (self._bridge or self._opaque)

    def _begin_tls(self) -> None:
        self._position = 0
        if self._reader is not None and self._reader.expects_tls:
            self._protocol = self._reader.protocol
        else:
            self._reader = None
        if identity := self._rules.identities.get(self.target):
            self._bridge = TlsBridge(identity, self._read, self._transmit)
        else:
            self._reader = RawReader(self, encrypted=True)
            self._opaque = _OpaqueTls(self._read, self._transmit, self._is_watched)

    def _is_watched(self) -> bool:
        return bool(self._covering_rules())

    def _read(self, side: str, data: bytes | None) -> None:
        if data and side == REQUEST and self._reader is None:
            self._reader = self._choose_reader(self._sent_ahead + data)
            if self._reader is not None:
                data = self._sent_ahead + data
        elif data and self._reader is None:
            self._reader = protocols.reader_for_greeting(data, self)
            self._sent_ahead = b""
        if (reader := self._reader) is None:
            self.forward(side, data, None)
        elif not data:
            self._flush(reader, side)
            if side == REPLY:
                reader.server_closed()
            self.forward(side, data, None)
        else:
            try:
                reader.feed(side, data)
            except UnreadableError:
                self._stop_reading(reader, side)

    def _choose_reader(self, opening: bytes) -> Reader | None:
        if protocols.is_undecided(opening):
            self._sent_ahead = opening
        elif protocols.is_preamble(opening):
            self._sent_ahead = b""
            self._protocol = Protocol.POSTGRES
        elif opening != PORT_PROBE and _KUBELET_PROBE not in opening[:512]:
            return protocols.reader_for(opening, self)
        return None

    def _stop_reading(self, reader: Reader, side: str) -> None:
        self._reader = RawReader(self)
        for direction in (REPLY, REQUEST):
            self._flush(reader, direction)
        for call in self._requests.copy():
            if side == REPLY and call.outcome is Outcome.NO_REPLY:
                call.outcome = Outcome.OK
            call.done = True
            self.ended(call)

    def _flush(self, reader: Reader, side: str) -> None:
        if data := bytes(reader.unread[side]):
            reader.unread[side].clear()
            self.forward(side, data, None)

    # -- the reader's observer

    def began(self, call: OpenCall) -> None:
        self._position += 1
        call.number = next(self._rules.call_numbers)
        self._lane.began(call)
        self._requests[call] = _Request(self._position, call.text.lower() if call.name else b"")
        if self._interference is not None and self._interference.call.done:
            self._interference.next_request()
        rules = self._covering_rules()
        for rule in rules:
            rule.seen += 1
            if call.name and len(rule.names) < _MAX_NAMES:
                rule.names.add((call.name, call.context))
            rule.encrypted += self._opaque is not None
        if recording := self._rules.recordings.get(self.target):
            recording.began(
                call,
                self.source(),
                self.port,
                is_selected=any(
                    is_named(call.name, rule.call or "*") and rule.wants_more("") for rule in rules
                ),
                position=self._position,
                connection=self._number,
                encrypted=self._opaque is not None,
                protocol=self._protocol if self._opaque else call.protocol,
            )
            if call.copyable and call in recording and self.source() in self._rules.kept.sources:
                call.copy = bytearray()
                self._to_keep.add(call)
        if call.name:
            self._match(call)
        for rule in rules:
            if call.copyable and rule.action.copy_of and is_named(call.name, rule.action.copy_of):
                rule.earlier = call
                call.copy = bytearray()

    def forward(self, side: str, data: bytes | None, call: OpenCall | None) -> None:
        if data and call is not None:
            self._keep_if_sent(call)
            if recording := self._rules.recordings.get(self.target):
                recording.forwarded(call, side, data)
            if side == REQUEST and (request := self._requests.get(call)):
                request.size += len(data)
                if self._opaque is None and self._rules.rules:
                    request.window = request.window[-_MATCH_WINDOW:] + data.lower()
                self._match(call)
        if data and side == REQUEST and self._sent_ahead and self._reader is not None:
            repeated = min(len(data), len(self._sent_ahead))
            data = data[repeated:]
            self._sent_ahead = self._sent_ahead[repeated:]
            if not data:
                return
        if self._interference is not None:
            self._interference.receive(side, data, call)
        else:
            self._send(side, data)

    def ended(self, call: OpenCall) -> None:
        self._requests.pop(call, None)
        self._keep_if_sent(call)
        self._lane.ended(call)
        if self._interference is not None and self._interference.call is call:
            self._interference.call_ended()
        if recording := self._rules.recordings.get(self.target):
            recording.ended(call)

    def _keep_if_sent(self, call: OpenCall) -> None:
        if call.is_sent and call in self._to_keep:
            self._to_keep.remove(call)
            if call.copy:
                request = KeptRequest(
                    bytes(call.copy), self._connection.onward, bool(self._bridge), self._copy_recorder()
                )
                self._rules.kept.add(call, request)

    # -- bytes that leave

    def _send(self, side: str, data: bytes | None) -> None:
        (self._bridge.send if self._bridge else self._transmit)(side, data)

    def _transmit(self, side: str, data: bytes | None) -> None:
        """Send data on, unless a reader or TLS has already ended that direction."""
        if data is None or side not in self._finished:
            self._ends[side].enqueue(data)
        if not data:
            self._finished.add(side)

    def _closed(self) -> None:
        self._lane.close()
        if self._interference is not None:
            self._interference.end()

    # -- rules

    def _covering_rules(self) -> list[RequestRule]:
        return [rule for rule in self._rules.rules.values() if rule.covers(self)]

    def _match(self, call: OpenCall) -> None:
        request = self._requests[call]
        for rule in () if self._connection.closed else self._covering_rules():
            if rule not in request.matched and rule.matches(call, request):
                request.matched.add(rule)
                rule.matched += 1
                self._select(rule, call, request)

    def _select(self, rule: RequestRule, call: OpenCall, request: _Request) -> None:
        """Interfere with a call. It may never get a reply, so others remain eligible."""
        source = self.source()
        kind = Duplicate if rule.action.name == "duplicate" else INTERFERENCES[rule.action.name]
        if rule.matched < rule.nth or not rule.wants_more(source) or self._interference is not None:
            return
        if not kind.is_possible(rule.action, call, has_begun=request.size > 0):
            return
        if rule.action.copy_of and not (rule.earlier and rule.earlier.is_sent):
            return

        def claim() -> bool:
            if not rule.wants_more(source):
                return False
            rule.hits[source] = rule.hits.get(source, 0) + 1
            rule.first = rule.first or interference
            if recording := self._rules.recordings.get(self.target):
                recording.hit(call, rule.action.name, rule.action.side)
                if rule.action.name in ("drop", "fail", "limit", "hold") and not rule.action.deliver:
                    recording.abandoned(call, is_held=True)
            return True

        def ended() -> None:
            rule.active.discard(interference)
            self._interference = None

        if call.name:
            subject = f"{call.name} from {source} to {self.target}"
        else:
            link = f"{'TLS ' if self._opaque else ''}connection from {source} to port {self.port} of {self.target}"
            subject = f"request {request.position} ({request.size} bytes) of a {link}"
        interference = kind(rule.action, self._connection, call, subject, self._send, claim, ended)
        self._interference = interference
        if isinstance(interference, Duplicate):
            interference.copy = RequestCopy(
                rule.earlier or call,
                partial(self._copy_recorder(), rule.action.copy_to),
                is_encrypted=bool(self._bridge),
            )
            interference.onward = self._rules.detour(self._connection.onward, rule.action.copy_to)
            interference.released = partial(self._record_release, call)
        rule.active.add(interference)
        interference.selected()

    def _copy_recorder(self) -> Callable[[str, OpenCall], CallLog | None]:
        return partial(self._rules.record_copy, self.source(), self.target, self.port)

    def _record_release(self, call: OpenCall) -> None:
        if recording := self._rules.recordings.get(self.target):
            recording.released(call)


class _OpaqueTls:
    """Keeps the handshake of a connection that is not decrypted from counting as a request."""

    def __init__(
        self,
        read: Callable[[str, bytes | None], None],
        transmit: Callable[[str, bytes | None], None],
        is_watched: Callable[[], bool],
    ) -> None:
        self._read = read
        self._transmit = transmit
        self._is_watched = is_watched
        self._handshake = TlsHandshake()
        self._ticket_timer: asyncio.TimerHandle | None = None
        self._postponed: list[bytes | None] = []

    def receive(self, side: str, data: bytes | None) -> None:
        timer = self._ticket_timer
        handshake = self._handshake
        if side == REPLY:
            if data and timer is not None and timer.when() > time.monotonic() + _TICKET_GAP:
                self._wait_for_tickets(_TICKET_GAP)
            self._read(side, data)
        elif timer is not None:
            self._postponed.append(data)
        elif data and not handshake.done:
            length = handshake.consume(data)
            self._transmit(side, data[:length])
            if handshake.done and handshake.expects_tickets and self._is_watched():
                self._wait_for_tickets(TICKET_WAIT)
            if data[length:]:
                self.receive(side, data[length:])
        else:
            self._read(side, data)

    def _wait_for_tickets(self, seconds: float) -> None:
        """Postpone the first request, because the session tickets that cross it would look like its reply."""
        if self._ticket_timer is not None:
            self._ticket_timer.cancel()
        self._ticket_timer = asyncio.get_running_loop().call_later(seconds, self._resume)

    def _resume(self) -> None:
        postponed, self._postponed = self._postponed, []
        self._ticket_timer = None
        for data in postponed:
            self._read(REQUEST, data)
