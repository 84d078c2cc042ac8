"""Load topologies by name or from TOML files. Nodes can also come from a compose file or a running project."""

from __future__ import annotations

import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from laila.common.secret import read_text
from laila.common.tables import build
from laila.errors import BadConfig, BadValue
from laila.lab.drivers import compose_file
from laila.lab.drivers.compose_project import services_running
from laila.lab.topology import SHIPPED, Topology
from laila.node.config import MAX_FILE_BYTES, parse_toml


def load(name_or_file: str, nodes: int | None = None) -> Topology:
    """A shipped topology by name, or one from a `.toml` file. Raises BadConfig, which lists what exists."""
    if name_or_file in SHIPPED:
        return SHIPPED[name_or_file](3 if nodes is None else nodes)
    path = Path(name_or_file)
    if path.suffix == ".toml" and path.is_file():
        if nodes is not None:
            raise BadConfig(f"--nodes goes with a shipped topology; {path} lists its own nodes")
        return from_toml(read_text(path, "give a topology in TOML", MAX_FILE_BYTES), source=str(path))
    raise BadConfig(
        f"unknown topology {name_or_file!r}; there are {', '.join(SHIPPED)}, or give a .toml file"
    )


def from_toml(text: str, *, source: str = "topology") -> Topology:
    """Parse a topology. Its keys: `name`, `[[nodes]]`, `[stranger]`, `[[volumes]]`, `[resources]`, `image`,
    `volumes_image`, `dead_after`.

    A node without `peers` dials all others. Without `pools` (a list of `{name, kind, path}`) it has the default ones.
    `replicas` (`{name, path}`) are the replicas that it serves. `[stranger]` is optional. With `compose` or `attach`,
    `[[nodes]]` is optional too: the nodes are the services that run laila, or all services if none does. Raises
    BadConfig that names the table and key.
    """
    return from_dict(parse_toml(text, source), source=source)


def from_dict(table: Mapping[str, Any], *, source: str = "topology") -> Topology:
    """Make a topology from parsed tables. `from_dict(t.to_dict()) == t`, also after a conversion to JSON and back."""
    if any(table.get(key) for key in ("compose", "attach", "client")):
        table = _completed(table, Path(source).parent)
    nodes, stranger = table.get("nodes"), table.get("stranger", {})
    if not isinstance(nodes, list | tuple):
        raise BadConfig(f"{source}: it needs [[nodes]] tables, each with a name")
    if not isinstance(stranger, dict):
        raise BadConfig(f"{source}: [stranger] is a table, not {stranger!r}")
    names = [node["name"] for node in nodes if isinstance(node, dict) and "name" in node]

    def dialing(node: Any) -> Any:
        """The table of a node, which dials all others unless it says otherwise."""
        others = {"peers": [name for name in names if name != node.get("name")]}
        return {**others, **node}

    fields = {"name": Path(source).stem, **table}
    fields["nodes"] = [dialing(node) if isinstance(node, dict) else node for node in nodes]
    fields["stranger"] = dialing({"name": "stranger", "secret": "stranger", **stranger})
    try:
        return build(Topology, fields, source)
    except BadValue as error:
        raise BadConfig(str(error)) from error


def _completed(table: Mapping[str, Any], folder: Path) -> dict[str, Any]:
    """Complete a topology's table: make paths absolute (relative to `folder`), add missing nodes and `theirs`."""
    fields = dict(table)
    for key in ("compose", "attach"):
        if not isinstance(fields.get(key, ""), str):
            raise BadConfig(f"{key} is a text, not {fields[key]!r}")
    if fields.get("compose"):
        fields["compose"] = str((folder / fields["compose"]).resolve())
    if isinstance(client := fields.get("client"), dict):
        fields["client"] = {**client, "directory": str((folder / client.get("directory", "")).resolve())}
    known = fields.get("nodes") and (client or "theirs" in fields)
    if (fields.get("compose") or fields.get("attach")) and not known:
        fields |= _asked(fields)
    return fields


def _asked(fields: Mapping[str, Any]) -> dict[str, Any]:
    """Find out from the services whether they are laila's nodes, and add the nodes if the table lists none."""
    services, given = _services_of(fields), fields.get("nodes") or ()
    named = [str(node.get("service") or node.get("name")) for node in given if isinstance(node, dict)]
    laila = not fields.get("client") and any(services.get(name, False) for name in named or services)
    theirs = fields.get("theirs", not laila)
    if not given:
        chosen = [name for name, is_laila in services.items() if theirs or is_laila]
        given = [{"name": node_name(name), "service": name} for name in chosen]
    return {"theirs": theirs, "nodes": given}


def _services_of(fields: Mapping[str, Any]) -> dict[str, bool]:
    """Services in the order in which they can be started, and whether each is a laila node."""
    if fields.get("attach"):
        return services_running(fields["attach"])
    services = compose_file.read(fields["compose"])["services"]
    ordered = compose_file.in_order(services)
    return {name: compose_file.MARK in (services[name].get("environment") or {}) for name in ordered}


def node_name(service: str) -> str:
    """The name of a service's node. Characters that compose allows and a node name does not become `-`."""
    return re.sub(r"[^a-z0-9-]", "-", service.lower())
