"""Faults in plain English, for the titles of findings. Their syntax belongs in the line that repeats them."""

from __future__ import annotations

from collections.abc import Sequence

from laila.finder.campaign import points
from laila.lab.faults.schedule import FaultSpec, Schedule
from laila.lab.remote.calls import Call

_FAULTS = {
    "drop-request": "{call} was lost on its way from {client} to {server}",
    "drop-reply": "the reply to {call} was lost on its way from {server} to {client}",
    "fail-request": "{server} refused {call} from {client}",
    "fail-reply": "{server} carried out {call} from {client} but answered with an error",
    "delay-request": "{call} from {client} reached {server} late",
    "delay-reply": "{server} answered {call} from {client} late",
    "kill-on-request": "{victim} was {stopped} as {client} sent {call}",
    "kill-on-reply": "{victim} was {stopped} as {server} answered {call}",
    "duplicate": "{call} was sent twice",
    "kill": "{nodes} was killed",
    "restart": "{nodes} was restarted",
    "pause": "{nodes} was paused",
    "isolate": "{nodes} was cut off",
    "new-address": "{nodes} got a new address",
    "power-loss": "{nodes} lost power",
    "evict": "{nodes} was evicted",
}
_BRACES = str.maketrans("{}", "()")


def describe(schedule: Schedule, calls: Sequence[Call]) -> str:
    """Say in the past tense what a schedule has done. `calls` are those of its trial."""
    hits = [call for call in calls if call.hit]
    return ", and ".join(_describe(spec, hits) for turn in schedule for spec in turn)


def _describe(spec: FaultSpec, hits: Sequence[Call]) -> str:
    groups = [" and ".join(group) for group in spec.groups] or ["a node"]
    hit = next((call for call in hits if points.concerns(spec, call)), None)
    text = _FAULTS.get(spec.kind, "the fault {kind} hit {nodes}")
    if copy := next((call for call in hits if call.was_hit_by("copy") and "of" in spec.options), None):
        text = f"{{call}} was sent beside a copy of {copy.name.translate(_BRACES)}"
    if held := next((call for call in hits if call.was_hit_by("suspend")), None):
        place = str(held).translate(_BRACES)
        text += f", and the {'copy' if copy else 'first'} waited at {place}"
    return text.format(
        kind=spec.kind,
        nodes=" and ".join(groups),
        call=hit or "a request",
        client=groups[0] if len(groups) > 1 else "a client",
        server=groups[-1],
        victim=spec.options.get("node", groups[-1]),
        stopped="stopped" if "grace" in spec.options else "killed",
    )
