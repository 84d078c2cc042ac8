"""The store's time: an interval that contains the true time, even if the clocks of a minority are wrong.

A time to live begins at the interval's end, and a row expires when the interval's beginning has reached its deadline.
So a wrong clock can delay expiry, and never hastens it. With all of three members up, both ends are the middle clock.

With only the leader's clock, a member whose clock is fast would delete live entries as soon as it was elected.
"""

from __future__ import annotations

import math

from laila.replication.member.exchange import Exchange
from laila.replication.member.host import Host
from laila.replication.storage.table import Header

_MAX_SECONDS = 1e11


def bounded(seconds: float) -> float:
    """Return a time or a difference that a command can hold, however wrong a clock is."""
    return max(-_MAX_SECONDS, min(seconds, _MAX_SECONDS))


def time_bounds(exchange: Exchange, host: Host, header: Header) -> tuple[float, float]:
    """Return the earliest and the latest Unix time that it can be."""
    own = host.wall()
    now = host.now()
    answers, needed = exchange.answers()
    if not needed:  # the only voter compares its clock with what the others said last
        earliest, latest = sorted((own, own - header.clock_error))
        return earliest, latest
    # Another member has read its clock after it was asked, and before its answer arrived.
    lower = [own]
    upper = [own]
    for answer in answers:
        lower.append(answer.sender.time + now - answer.answered_at)
        upper.append(answer.sender.time + now - answer.asked_at)
    if len(answers) < needed:
        return -math.inf, max(upper)
    # At least one clock of a quorum is right.
    return sorted(lower)[-needed - 1], sorted(upper)[needed]
