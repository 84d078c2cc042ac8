"""Find the links on which network faults hit none of the system's own traffic.

A proof shows that a fault works on the lab's probes. A link that the system did not use during the fault, or
reached by a path that the lab does not know, has not been tested.

One packet of the system is enough for a verdict; other idle links are listed. Many correct systems leave links idle,
such as those between the followers of a leader.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from laila.system.display.formatting import first_few
from laila.system.grouping import grouped

_LISTED = 6
"""Maximum number of links of one fault in a sentence."""


def find(faults: Iterable[Mapping[str, Any]]) -> dict[str, list[list[str]]]:
    """For each kind of fault, the links that were idle every time. `faults` come from `FaultRecord.to_dict`."""
    counts = Counter[tuple[str, tuple[str, ...]]]()
    for fault in faults:
        for counted in fault["traffic"]:
            counts[fault["what"], tuple(counted["link"])] += counted["count"]
    return grouped((kind, list(link)) for (kind, link), count in sorted(counts.items()) if not count)


def describe(kind: str, links: Sequence[Sequence[str]]) -> str:
    """Name a fault and its idle links: `partition on east-west, east-north`."""
    return f"{kind} on {first_few(['-'.join(link) for link in links], _LISTED)}"


def listed(idle: Mapping[str, Sequence[Sequence[str]]]) -> str:
    """Describe a result of `find`."""
    return "; ".join(describe(kind, links) for kind, links in idle.items())


def caveat(idle: Mapping[str, Sequence[Sequence[str]]]) -> str:
    """Describe the idle links for a verdict, without a full stop; empty if there are none."""
    return f"Not covered, because the links were idle: {listed(idle)}" if idle else ""
