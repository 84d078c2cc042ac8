"""Two requests with their statements interleaved, as the data of a sequence diagram.

The traffic does not say which request a statement belongs to. A connection keeps its request while it has work, and a
new one goes to the request that has not yet sent a statement of this name.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from typing import Any

from laila.finder.campaign import diagram
from laila.finder.effects.case import Case
from laila.finder.effects.findings import Finding
from laila.finder.effects.handling import Handling
from laila.lab.remote.calls import Call, Control

_MAX_CALLS = 6
"""The maximum number of calls that are shown for each request."""


def race_diagram(case: Case, finding: Finding) -> dict[str, Any]:
    """Return the data of `diagram.diagrams`. The calls on the finding's table are shown first."""
    trial = Handling(case.trial, case.setting)
    subject = finding.key.subject
    references = (Handling(recording, case.setting) for recording in case.references)
    overlaps = case.trial.sending is not None and case.trial.sending.overlaps
    sequential = next((run for run in references if overlaps and run.order == trial.order), None)
    broken = _by_request(trial, subject)
    request = trial.requests[0]
    statements = [call for call in broken if call.source != request.source]
    statements.sort(key=lambda call: call.end or call.start)  # a call that waits takes effect late
    servers = list(dict.fromkeys(call.target for call in statements))
    return {
        "broken": diagram.rows(broken),
        "healthy": diagram.rows(_by_request(sequential, subject)) if sequential else [],
        "faults": [],
        "lanes": [request.source, _lane(request, 1), *servers, _lane(trial.requests[1], 2)],
        "titles": ["At the same time" if overlaps else "Sent twice", "The same two sequentially"],
        "text": "; ".join(f"{call.source} {call}: {call.status}" for call in statements if call.name),
    }


def _lane(request: Call, number: int) -> str:
    return f"{request.target} ({number})"


def _by_request(handling: Handling, subject: str) -> list[Call]:
    """Return the calls with a lane for each request."""
    requests = handling.requests
    shown = []
    for number, (request, calls) in enumerate(zip(requests, _divided(handling), strict=True), 1):
        lane = _lane(request, number)
        shown.append(replace(request, target=lane, hit=None))
        shown += [replace(call, source=lane) for call in _essential(calls, handling, subject)]
    return sorted(shown, key=lambda call: call.start)


def _divided(handling: Handling) -> list[list[Call]]:
    requests = handling.requests
    if any(call.stack for call in handling.calls):  # an agent in the application's process knows the request
        return [handling.calls_of(request) for request in requests]
    divided: list[list[Call]] = [[] for _ in requests]
    sent = [Counter[str]() for _ in requests]
    # Behind a gateway, the node that gets the request is not the one that handles it.
    forwarded = [call for call in handling.calls if any(call.name == request.name for request in requests)]
    handlers = {call.target for call in forwarded or requests}
    for call in (call for call in handling.calls if call.source in handlers and call not in forwarded):
        ranks = []
        for number, (request, calls) in enumerate(zip(requests, divided, strict=True)):
            last = calls[-1] if calls else None
            is_impossible = not request.start <= call.start <= request.end or bool(
                last and last.end > call.start
            )
            is_impossible |= not forwarded and call.source != request.target
            is_continued = bool(last and last.connection == call.connection)
            is_bound = bool(last and last.uncommitted and last.link == call.link)
            is_elsewhere = is_bound and not is_continued
            ranks.append((is_impossible, is_elsewhere, not is_continued, sent[number][call.name], number))
        owner = min(ranks)[-1]
        divided[owner].append(call)
        sent[owner][call.name] += 1
    return divided


def _essential(calls: list[Call], handling: Handling, subject: str) -> list[Call]:
    """Return a request's writes and failures, its last read before each, and its COMMIT."""
    writes = {effect.call for effect in handling.effects if not effect.change or effect.change.is_substantial}
    written = {call.subject for call in writes if call} | {subject}
    last_reads = {}
    changed = set()
    for call in calls:
        if call.write:
            changed.add(call.subject)
        elif call.subject and call.subject in written - changed:
            last_reads[call.subject] = call
    relevant = [
        call
        for call in calls
        if call in writes
        or call in last_reads.values()
        or call.hit
        or call.has_error
        or (call.write and call.subject == subject)
    ]
    commits = [
        call
        for call in calls
        if call.control is Control.COMMIT and relevant and call.start > relevant[-1].start
    ]

    def rank(call: Call) -> tuple[bool, ...]:
        return (
            bool(call.hit or call.has_error),
            call.subject == subject,
            call.control is Control.COMMIT,
            call in writes,
        )

    return sorted([*relevant, *commits[:1]], key=rank, reverse=True)[:_MAX_CALLS]
