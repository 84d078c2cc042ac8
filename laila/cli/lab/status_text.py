"""The text of `laila lab status`."""

from __future__ import annotations

from collections.abc import Iterator

from laila.lab.persistent.view import ActiveFault, LabView, NodeView
from laila.system.display import terminal
from laila.system.display.formatting import plain, span, table

WIDTH = 80


def status_text(view: LabView) -> str:
    """Return the status in `WIDTH` columns. Only an address that must be pasted whole may be wider."""
    head = f"{view.run_id}: {view.topology}, {view.driver} driver, up {span(view.seconds)}"
    sections = [
        "\n".join([head, *(verdict.text for verdict in view.verdicts)]),
        "\n".join(_nodes(view)),
    ]
    if view.services:
        sections.append("\n".join(_services(view)))
    if addresses := list(_addresses(view)):
        sections.append(table(["NAME", "PORT", "ADDRESS"], addresses))
    sections.append(
        "\n".join(f"active fault: {fault_line(fault)}" for fault in view.faults) or "no active faults"
    )
    return terminal.fit("\n\n".join(sections), WIDTH)


def fault_line(fault: ActiveFault) -> str:
    line = f"{fault.id} {fault.fault} on {', '.join(fault.nodes)}"
    if not fault.is_proven:
        line += ", still being injected"
    elif fault.seconds_left:
        line += f", {span(fault.seconds_left)} left"
    if fault.restarted:
        nodes = ", ".join(fault.restarted)
        line += f"; it may no longer apply, because {nodes} restarted since the last inject or heal"
    return line


def _nodes(view: LabView) -> Iterator[str]:
    rows = [
        [
            node.name,
            _state(node),
            ", ".join(node.roles) or "-",
            "-" if node.lag is None else f"{node.lag:,}",
            ", ".join(node.peers) or "-",
        ]
        for node in view.nodes
    ]
    yield table(["NODE", "STATE", "ROLE", "LAG", "SEES"], rows)
    yield from (f"{node.name}: {plain(node.problem)}" for node in view.nodes if node.problem)


def _services(view: LabView) -> Iterator[str]:
    yield table(["SERVICE", "STATE"], [[service.name, plain(service.state)] for service in view.services])
    yield from (f"{service.name}: {plain(service.problem)}" for service in view.services if service.problem)


def _state(node: NodeView) -> str:
    if node.state != "running" or node.ready is None:
        return node.state
    return "ready" if node.ready else "not ready"


def _addresses(view: LabView) -> Iterator[list[str]]:
    for node in view.nodes:
        if node.address:
            yield [node.name, "main", node.address]
        if node.page:
            yield [node.name, "page", node.page]
        yield from ([node.name, port, address] for port, address in node.ports.items())
    for service in view.services:
        yield from ([service.name, port, address] for port, address in service.ports.items())
