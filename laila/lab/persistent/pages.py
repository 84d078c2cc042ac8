"""The pages of a persistent lab, which are made of the parts of a run's report and of a node's status page."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from laila.lab.persistent.event_log import FAULT, HEAL, EventLog
from laila.lab.report.render import PARTS
from laila.lab.report.timeline_data import timeline_data
from laila.lab.topology import Topology
from laila.system.display.pages import assemble_page


def page(template: str, data: Mapping[str, Any]) -> str:
    return assemble_page(Path(__file__).with_name("page") / template, data, parts=PARTS)


def timeline(topology: Topology, log: EventLog) -> dict[str, Any]:
    """Return the timeline until now, with a lane for each node, and for each service that has ever run."""
    events = [event for event in log.events() if event["what"] not in (FAULT, HEAL)]
    names = list(dict.fromkeys([*topology.names, *(event["node"] for event in events if "node" in event)]))
    nodes = [{"name": name, "application": name not in topology.system_names} for name in names]
    return timeline_data(events, log.faults(), nodes=names, end=log.now(), topology={"nodes": nodes})
