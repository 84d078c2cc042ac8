"""Says in a few words how well a store and a node are. The pages and the commands all show these verdicts.

Readiness is slow to change on purpose, so that an election takes no pod out of its Service. A verdict is not: it is
never better than what the node knows now, and what it does not know is not good.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, TypedDict

from laila.replication.states import BEHIND, BLANK, OK, UNKNOWN
from laila.system.display.formatting import quantity

GOOD = "good"
WARN = "warn"
BAD = "bad"
IDLE = "idle"


class Health(TypedDict):
    """`level` is GOOD, WARN, BAD or IDLE."""

    level: str
    text: str


def of_store(replica: Mapping[str, Any]) -> Health:
    """Judge a store by one replica's view of it, as in `ServedReplica.view`."""
    if replica["state"] == BLANK:
        return Health(level=IDLE, text="belongs to no store yet")
    if not replica["id"]:
        return Health(level=BAD, text="this replica is unusable")
    members = replica["members"]
    states = [member["state"] for member in members if member["voter"]]
    majority = len(states) // 2 + 1
    if not replica["quorum"] or sum(state in (OK, BEHIND, UNKNOWN) for state in states) < majority:
        return Health(level=BAD, text="no quorum: reads and writes fail")
    if UNKNOWN in states:
        return Health(level=WARN, text="the leader has not said how the other members are")
    spare = states.count(OK) - majority
    margin = f"it survives {quantity(spare, 'failure')}" if spare > 0 else "one more failure stops it"
    if any(member["state"] != OK for member in members):
        return Health(level=WARN, text=f"still working; {margin}")
    return Health(level=GOOD, text=f"working; {margin if spare else 'it needs every member'}")


def of_node(
    phase: str,
    reasons: Sequence[str],
    stores: Sequence[Mapping[str, Any]],
    dialers: Sequence[Mapping[str, Any]],
) -> Health:
    """Judge a node by why it is not ready, by its replicas' views, and by the peers that it dials."""
    if phase != "ready":
        return Health(level=WARN, text=phase)
    levels = {store["health"]["level"] for store in stores if store["id"]}
    if BAD in levels:
        return Health(level=BAD, text="no quorum")
    if reasons:
        return Health(level=BAD, text="not ready")
    if WARN in levels or any(dialer["state"] != "up" for dialer in dialers):
        return Health(level=WARN, text="degraded")
    return Health(level=GOOD, text="ready")
