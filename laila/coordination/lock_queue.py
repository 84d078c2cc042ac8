"""The queue of one lock, as plain data: who holds it, who waits, and what each call does to that. There is no I/O here.

    acquire a (exclusive)    [a:7]              a is first, so it is granted the lock, with the token 7
    acquire b, c (shared)    [a:7, b, c]
    acquire d (exclusive)    [a:7, b, c, d]
    release a                [b:7, c:7, d]      readers go in together, with the token of the last writer
    b and c stop renewing    [d:8]              the next call removes them once their leases have expired

The whole queue is one row, which is replaced on the condition that it has not changed (lock_queues.py). So a grant is a
write like any other, and two of them cannot conflict unnoticed. Every call names its request by a random id, and may be
repeated.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Annotated, Literal, NamedTuple, Protocol

import msgspec
from msgspec import Meta

NAMED_LOCKS = "locks"
"""The space of the locks of `laila.locks`. A row has the last token; lock_rows.py removes idle ones."""
EDIT_LOCKS = "edits"
"""The space of the locks that the writers of an artifact hold."""
SAVE_LOCKS = "saves"
"""The space of the locks that a save takes after others have overtaken it."""
LOCK_SPACES = NAMED_LOCKS, EDIT_LOCKS, SAVE_LOCKS
MAX_REQUESTS = 2000
"""The most holders and waiters of one lock."""
MAX_CALLS = 256
"""The most calls that are submitted together."""
WANTED_EXCLUSIVELY = b"x"
"""The summary of a lock's row while an exclusive request is in its queue."""
REVOCATION_GRACE = 10.0
"""Seconds that the holder of a revoked credential gets to stop. No lease of the default length outlasts them."""
MARKED_ID = 16
"""The bytes of an id that a node has marked with a named credential. Clients choose shorter ones."""
_OWN_PART = 10
"""The last bytes of a client's id, which it keeps when it is marked."""
_MAX_TTL = 86400.0
_MAX_TOMBSTONES = 1000
TOKENS_PER_SECOND = 1_000_000

_Text = Annotated[str, Meta(max_length=256)]
_Seconds = Annotated[float, Meta(ge=0, le=_MAX_TTL)]
_UnixTime = Annotated[float, Meta(gt=-1e12, lt=1e12)]
_Token = Annotated[int, Meta(ge=0, le=1 << 62)]
_Id = Annotated[bytes, Meta(max_length=16)]


class Requester(NamedTuple):
    """The process that has made a request, as it describes itself."""

    node: _Text = ""
    host: _Text = ""
    pid: Annotated[int, Meta(ge=0, le=1 << 32)] = 0
    purpose: _Text = ""


class LockCall(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """One call on the lock whose row has this `key`.

    | action   | effect on the request with this `id`                                                       |
    |----------|--------------------------------------------------------------------------------------------|
    | acquire  | joins the queue, or is renewed; the answer waits up to `wait` seconds for the grant        |
    | try      | the same, but it does not stay in the queue unless it is granted the lock                  |
    | renew    | its lease begins anew, if it is still in the queue                                         |
    | release  | leaves the queue, after it has held the lock                                               |
    | withdraw | leaves the queue, without having learned of a grant                                        |
    | inspect  | none; without an id, the answer is the first request whose lease has not expired           |

    Attributes:
        in_doubt: An earlier call of this request got no answer. It may still arrive, and must then be ignored.
    """

    action: Literal["acquire", "try", "renew", "release", "withdraw", "inspect"]
    key: Annotated[str, Meta(pattern=f"^({'|'.join(LOCK_SPACES)})[/@]", max_length=1024)]
    id: _Id = b""
    ttl: _Seconds = 0.0
    shared: bool = False
    requester: Requester = Requester()
    wait: _Seconds = 0.0
    in_doubt: bool = False


class LockRequest(msgspec.Struct, array_like=True, frozen=True):
    """A holder or a waiter.

    Attributes:
        expires: The Unix time at which its lease ends, by the table's clock.
        token: Its fencing token, or None while it waits.
        since: The Unix time of the grant, or of its arrival while it waits.
        took_over: Whether the exclusive holder before it never released the lock, and so may still be running.
    """

    id: _Id
    shared: bool
    ttl: _Seconds
    expires: _UnixTime
    requester: Requester
    token: _Token | None = None
    since: _UnixTime = 0.0
    took_over: bool = False


class LockAnswers(NamedTuple):
    """The request that each call was about."""

    requests: list[LockRequest | None]


class HeldBackAnswers(LockAnswers):
    """Answers that were held back because another request had the lock, so that their delay is no latency."""

    __slots__ = ()


Reply = Callable[[LockAnswers | Exception], object]
"""Gets the outcome of some calls, at most once and in any thread. It must neither block nor raise."""


class Submission(Protocol):
    """Calls that are waiting for their answers."""

    def cancel(self) -> None:
        """Stop waiting. The calls may take effect anyway."""

    def reroute(self) -> bool:
        """Have later calls go to another server, because this one seems stuck. Return whether there may be another."""


HasExpired = Callable[[LockRequest], bool]


def marked(id: bytes, credential_id: str) -> bytes:
    """Return the id under which a request of a named credential is stored."""
    return bytes.fromhex(credential_id) + id[-_OWN_PART:].rjust(_OWN_PART, b"\0")


def _is_same_request(one: bytes, other: bytes) -> bool:
    """A program may move to another credential while it holds a lock, and its next renewal then has another mark."""
    return one[-_OWN_PART:] == other[-_OWN_PART:] and (one == other or MARKED_ID in (len(one), len(other)))


@dataclass(slots=True)
class LockQueue:
    """The requests for one lock in order of arrival. Those at its head hold the lock.

    Example:
        >>> queue = LockQueue()
        >>> for name in (b"a", b"b"):
        ...     queue.apply(LockCall("acquire", "locks/report", name, ttl=10), 1.0, lambda request: False)
        >>> [request.token for request in queue.requests]
        [1000000, None]

    Attributes:
        token: That of the last exclusive grant.
        abandoned: Whether the last exclusive holder was removed because its lease had expired.
        tombstones: The ids of ended requests whose calls may still arrive, each with the Unix time of its expiry.
    """

    requests: list[LockRequest] = field(default_factory=list)
    token: _Token = 0
    abandoned: bool = False
    tombstones: dict[_Id, _UnixTime] = field(default_factory=dict)

    @property
    def is_unused(self) -> bool:
        """Whether only its token sets it apart from a new queue."""
        return not (self.requests or self.abandoned or self.tombstones)

    def copy(self) -> LockQueue:
        return LockQueue(self.requests.copy(), self.token, self.abandoned, self.tombstones.copy())

    def find(self, id: bytes) -> LockRequest | None:
        return next((request for request in self.requests if _is_same_request(request.id, id)), None)

    def position_for(self, arrived: float | None) -> int:
        """Return the index at which a request joins that has waited since a Unix time, or that is new."""
        for position, request in enumerate(self.requests):
            if arrived is not None and request.token is None and request.since > arrived:
                return position
        return len(self.requests)

    def apply(
        self, call: LockCall, now: float, has_expired: HasExpired, arrived: float | None = None
    ) -> None:
        """Make a call at a Unix time, remove the requests that have expired, and grant the lock to those that follow.

        A request whose lease has expired can still be renewed until a call of another one has removed it. One that has
        waited outside the queue joins it ahead of those that came after the Unix time `arrived`.
        """
        if call.action == "inspect":
            return
        if call.action in ("release", "withdraw"):
            self._leave(call, now)
        elif (request := self.find(call.id)) is not None:
            self.requests[self.requests.index(request)] = msgspec.structs.replace(
                request, id=call.id, expires=now + call.ttl
            )
        elif call.action != "renew" and call.id not in self.tombstones and len(self.requests) < MAX_REQUESTS:
            request = LockRequest(
                call.id, call.shared, call.ttl, now + call.ttl, call.requester, since=arrived or now
            )
            self.requests.insert(self.position_for(arrived), request)
        self._remove_expired(now, has_expired)
        self._grant(now)
        if call.action == "try" and (request := self.find(call.id)) is not None and request.token is None:
            self.requests.remove(request)

    def answer(self, call: LockCall, has_expired: HasExpired) -> LockRequest | None:
        """Return the request that a call is about, or None if it is not in the queue."""
        if call.id:
            return self.find(call.id)
        return next((request for request in self.requests if not has_expired(request)), None)

    def _leave(self, call: LockCall, now: float) -> None:
        if (request := self.find(call.id)) is not None:
            self.requests.remove(request)
            if call.action == "release" and request.took_over:
                self.abandoned = False
        if call.in_doubt:
            self.tombstones.setdefault(call.id, now + call.ttl)

    def _remove_expired(self, now: float, has_expired: HasExpired) -> None:
        for request in list(filter(has_expired, self.requests)):
            self.requests.remove(request)
            if request.token is not None and not request.shared:
                self.abandoned = True
        if self.tombstones:
            kept = [(id, until) for id, until in self.tombstones.items() if until > now]
            self.tombstones = dict(kept[-_MAX_TOMBSTONES:])

    def _grant(self, now: float) -> None:
        for position, request in enumerate(self.requests):
            if position > 0 and not (request.shared and self.requests[0].shared):
                return
            if request.token is not None:
                continue
            if not request.shared:
                # The time is a floor, so that tokens go on rising in a table that was restored or created anew.
                self.token = max(self.token + 1, int(now * TOKENS_PER_SECOND))
            self.requests[position] = msgspec.structs.replace(
                request, token=self.token, since=now, took_over=self.abandoned and not request.shared
            )
