"""Two requests with their statements interleaved, as the data of a sequence diagram.

The traffic does not say which request a statement belongs to. A connection keeps its request while it has work, and a
new one goes to the request that has not yet sent a statement of this name.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from typing import Any

from laila.lab.campaign import diagram
from laila.lab.campaign.calls import ObservedCall
from laila.lab.campaign.command.races import Handling, table_of
from laila.lab.campaign.wording import without_fingerprints
from laila.lab.remote.protocols.base import TOUCH

_MAX_CALLS = 6
"""Of each request."""


def race_diagram(overlap: Handling, serial: Handling | None, subject: str) -> dict[str, Any]:
    """Return the data of `diagram.diagrams`. Tables that `subject` mentions are shown first."""
    broken = _by_request(overlap, subject)
    servers = list(dict.fromkeys(call.target for call in broken if call.source != overlap.request.source))
    statements = [call for call in broken if call.source != overlap.request.source]
    statements.sort(
        key=lambda call: call.end if call.effect else call.start
    )  # one that is held takes effect late
    first, second = (_lane(overlap.request, number) for number in (1, 2))
    return {
        "broken": diagram.rows(broken),
        "healthy": diagram.rows(_by_request(serial, subject)) if serial else [],
        "faults": [],
        "lanes": [overlap.request.source, first, *servers, second],
        "titles": ["At the same time" if serial else "Sent twice", "The same two in turn"],
        "text": "; ".join(f"{call.source} {call.label}: {call.status}" for call in statements),
    }


def _lane(request: ObservedCall, number: int) -> str:
    return f"{request.target} ({number})"


def _by_request(handling: Handling, subject: str) -> list[ObservedCall]:
    """Return the calls with a lane for each request."""
    requests, shown = handling.requests, []
    for number, (request, calls) in enumerate(zip(requests, _divided(handling), strict=True), 1):
        lane = _lane(request, number)
        shown.append(replace(request, target=lane, effect=""))
        shown += [
            replace(call, source=lane, name=without_fingerprints(call.name))
            for call in _essential(calls, handling, subject)
        ]
    return sorted(shown, key=lambda call: call.start)


def _divided(handling: Handling) -> list[list[ObservedCall]]:
    requests = handling.requests
    divided: list[list[ObservedCall]] = [[] for _ in requests]
    sent = [Counter[str]() for _ in requests]
    for call in (call for call in handling.calls if call.source == handling.request.target):
        ranks = []
        for number, (request, calls) in enumerate(zip(requests, divided, strict=True)):
            last = calls[-1] if calls else None
            is_impossible = not request.start <= call.start <= request.end or bool(
                last and last.end > call.start
            )
            is_continued = bool(last and last.connection == call.connection)
            is_bound = bool(last and last.uncommitted and last.link == call.link)
            is_elsewhere = is_bound and not is_continued
            ranks.append((is_impossible, is_elsewhere, not is_continued, sent[number][call.name], number))
        owner = min(ranks)[-1]
        divided[owner].append(call)
        sent[owner][call.name] += 1
    return divided


def _essential(calls: list[ObservedCall], handling: Handling, subject: str) -> list[ObservedCall]:
    written = {table_of(call) for call in handling.calls if call.write}
    last_reads, changed = {}, set()
    for call in calls:
        if call.write:
            changed.add(table_of(call))
        elif table_of(call) not in changed:
            last_reads[table_of(call)] = call

    def rank(call: ObservedCall) -> tuple[bool, ...]:
        is_named = (
            bool(table_of(call)) and table_of(call) in subject.replace(":", " ").replace(",", " ").split()
        )
        return (
            not (call.effect or call.refused),
            not is_named,
            call.status != "COMMIT",
            not call.write or call.empty,
        )

    touched = {table_of(call) for call in calls if call.write == TOUCH}

    def is_routine(call: ObservedCall) -> bool:
        """Whether it belongs to a login, which every request may have."""
        table = table_of(call)
        return table not in subject and (table in touched or "session" in table.lower())

    reads = [call for table, call in last_reads.items() if table in written]
    changes = [call for call in calls if (call.write and not call.empty) or call.effect or call.refused]
    relevant = sorted(
        (call for call in {*reads, *changes} if call.effect or call.refused or not is_routine(call)),
        key=lambda call: call.start,
    )
    commit = [call for call in calls if call.context and relevant and call.start > relevant[-1].start][:1]
    return sorted([*relevant, *commit], key=rank)[:_MAX_CALLS]
