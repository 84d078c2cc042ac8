"""Tells the write that a caller has asked for from those that a correct service may lose or repeat.

A service that goes on without its cache, its rate limiter or its log of attempts is doing the right thing, and its
traffic looks like that of one which swallows an order. What differs is the part that the write plays in its request.
The rules below err towards doubt, since a test that notices a missing write still proves it. They are tried in order.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass

from laila.lab.campaign.wording import without_fingerprints
from laila.lab.remote.protocols.base import EXPIRING, IDEMPOTENT, REMOVAL, SCRIPT, SUBMISSION, TOUCH

_LOGS = frozenset({
    "log", "logs", "logging", "attempt", "attempts", "audit", "audits", "history", "trace", "traces", "metric",
    "metrics", "stat", "stats", "statistics", "analytics", "telemetry", "track", "tracking", "activity", "activities",
    "visit", "visits", "views", "hits", "usage",
})  # fmt: skip
_JOINED_LOGS = ("logentry", "auditlog", "eventlog", "changelog", "history")
"""Django joins the words of a model's name. A bare "log" would also match a blog and a catalog."""
_TRANSIENT = frozenset(
    {"cache", "caches", "cached", "rate", "ratelimit", "throttle", "limiter", "lock", "locks"}
)
_MEANINGLESS = frozenset({
    "api", "app", "test", "tests", "public", "core", "with", "the", "and", "for", "new", "all", "not",
})  # fmt: skip
_BY_KIND = {
    EXPIRING: "its key expires, like that of a cache or a rate limiter",
    TOUCH: "it only notes when something was last used",
    SCRIPT: "it need not write",
}


@dataclass(frozen=True, slots=True)
class Role:
    """What the runs without faults show about one kind of write.

    Attributes:
        write: One of `remote.protocols.base.WRITES`.
        request: The name of the request or the test that causes it.
        has_rows: Whether it is a statement in a database.
        is_awaited: Whether the caller gets its reply only afterwards.
        is_side_effect: Whether its request only reads.
        fills_a_gap: Whether a read of the same key has just found nothing.
        is_linked: Whether it carries an id that the command has chosen or been told.
        transaction: The same for writes that are committed together.
    """

    name: str
    write: str
    request: str
    has_rows: bool = False
    is_awaited: bool = True
    is_side_effect: bool = False
    fills_a_gap: bool = False
    is_linked: bool = False
    transaction: int = 0

    @property
    def words(self) -> set[str]:
        """Those of its table, its key or its route."""
        return _words(without_fingerprints(self.name).partition(" ")[2])

    @property
    def is_named_by_request(self) -> bool:
        """Such as `payments` by POST /pay, or `categories` by POST /category."""
        wanted = _words(re.sub(r"^[A-Z]+ ", "", self.request))
        return any(_is_part(word, other) or _is_part(other, word) for word in self.words for other in wanted)


def _is_part(word: str, other: str) -> bool:
    """Django and others join words without a separator, as in `shop_orderline`."""
    stem = _stem(word)
    return other.startswith(stem) or (len(stem) > 3 and stem in other)


def _words(text: str) -> set[str]:
    return {word.lower() for word in re.findall(r"[A-Z]?[a-z]{3,}", text)} - _MEANINGLESS


def _stem(word: str) -> str:
    return re.sub(r"(?<=...)(ies|es|s|y|e|ing)$", "", word)


def bookkeeping(role: Role) -> str:
    """Say why a write is not what any caller asks for; empty if it may be."""
    if reason := _BY_KIND.get(role.write):
        return reason
    if role.is_side_effect:
        return f"{role.request} asks for no write"
    if role.fills_a_gap:
        return "it fills a cache"
    own_words = role.words - _words(role.request)
    is_of_requests = role.words == own_words == {"requests"}  # but not `friend_requests`
    if is_of_requests or own_words & _LOGS or any(word.endswith(_JOINED_LOGS) for word in own_words):
        return "it seems to be a log"
    if own_words & _TRANSIENT and role.write != REMOVAL:
        return "it seems to be a cache, a limit or a lock"
    return ""


def doubt(role: Role, others: Sequence[Role], *, is_repeated: bool) -> str:
    """Say why a correct service may lose or repeat a write; empty if it may not.

    `others` are all writes that the same request causes, in their order.
    """
    if reason := bookkeeping(role):
        return reason
    rivals = [other for other in others if other.is_awaited and not bookkeeping(other)]
    is_in_key_value_store = not role.has_rows and " /" not in role.name and role.write == IDEMPOTENT
    if is_in_key_value_store and any(other.has_rows for other in rivals):
        return "it may be a cache of the rows that are written with it"
    if role.is_named_by_request or not role.is_awaited or role.write in (SUBMISSION, REMOVAL):
        return ""
    main = [other for other in rivals if other.is_named_by_request]
    if not main:
        main = ([other for other in rivals if other.is_linked] or rivals)[:1]
        # A log of attempts comes first too, and is written again when a later statement fails.
        if is_repeated and rivals[-1].transaction != role.transaction:
            main = rivals[-1:]
    if any(other.transaction == role.transaction or other.words == role.words for other in main):
        return ""
    return f"{without_fingerprints(main[0].name)} is what {role.request} asks for, and this may be optional"
