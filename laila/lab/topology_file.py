"""Load topologies by name or from TOML files. Nodes can also come from a compose file or a running project."""

from __future__ import annotations

import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from laila.common.tables import build
from laila.errors import BadConfig, BadValue
from laila.lab.drivers.compose import file as compose_file
from laila.lab.topology import MAX_NODES, Topology


def from_dict(table: Mapping[str, Any], *, source: str = "topology") -> Topology:
    """Make a topology from parsed tables. `from_dict(t.to_dict()) == t`, also after a conversion to JSON and back."""
    if table.keys() & {"compose", "attach", "client"}:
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
    fields.pop("system", None)
    fields["nodes"] = [dialing(node) if isinstance(node, dict) else node for node in nodes]
    fields["stranger"] = dialing({"name": "stranger", "secret": "stranger", **stranger})
    try:
        return build(Topology, fields, source)
    except BadValue as error:
        raise BadConfig(str(error)) from error


def _completed(table: Mapping[str, Any], folder: Path) -> dict[str, Any]:
    """Complete a topology's table: make paths absolute (relative to `folder`), add missing nodes and `theirs`."""
    fields = dict(table)
    if not isinstance(fields.get("attach", ""), str):
        raise BadConfig(f"attach is a text, not {fields['attach']!r}")
    files = fields.get("compose", "")
    if isinstance(files, str):
        files = [str(one) for one in compose_file.with_override(folder.absolute() / files)] if files else []
    fields["compose"] = [str((folder / one).resolve()) for one in _texts(files, "compose is a text or")]
    fields["profiles"] = _texts(fields.get("profiles", ()), "profiles is")
    if isinstance(client := fields.get("client"), dict):
        fields["client"] = {**client, "directory": str((folder / client.get("directory", "")).resolve())}
    known = fields.get("nodes") and (client or "theirs" in fields)
    if (fields.get("compose") or fields.get("attach")) and not known:
        fields |= _asked(fields)
    return fields


def _texts(value: object, what: str) -> list[str]:
    if not isinstance(value, list | tuple) or not all(isinstance(one, str) for one in value):
        raise BadConfig(f"{what} a list of texts, not {value!r}")
    return list(value)


def _asked(fields: Mapping[str, Any]) -> dict[str, Any]:
    """Find out from the services whether they are laila's nodes, and add the nodes if the table lists none."""
    if fields.get("attach"):
        from laila.lab.drivers.compose.services import running_services  # it loads the docker driver

        services = running_services(fields["attach"])
    else:
        services = compose_file.read(fields["compose"], fields["profiles"])["services"]
    ours = {name: one for name, one in services.items() if compose_file.MARK in one["environment"]}
    given = fields.get("nodes") or ()
    named = [str(node.get("service") or node.get("name")) for node in given if isinstance(node, dict)]
    laila = not fields.get("client") and any(name in ours for name in named or services)
    theirs = fields.get("theirs", not laila)
    if not given:
        chosen = compose_file.default_nodes(services if theirs else ours)
        if len(chosen) > MAX_NODES:
            raise BadConfig(
                f"{len(chosen)} services are too many nodes: name at most {MAX_NODES} in [[nodes]]"
            )
        given = [{"name": node_name(name), "service": name} for name in chosen]
    return {"theirs": theirs, "nodes": given}


def node_name(service: str) -> str:
    """The name of a service's node. Characters that compose allows and a node name does not become `-`. A name that
    begins with no letter gets an `n` before it. Of a name with over 31 characters the middle is left out.
    """
    name = re.sub(r"^(?![a-z])", "n", re.sub(r"[^a-z0-9-]", "-", service.lower()))
    return name if len(name) <= 31 else f"{name[:15]}-{name[-15:]}"
