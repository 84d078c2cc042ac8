"""Load a topology by name, from a TOML file or from a compose file, together with the system that runs on it.

This is the one place that chooses between systems.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from laila.errors import BadConfig
from laila.lab.run import topology_file
from laila.lab.run.system import System
from laila.lab.topology import Topology, node_name
from laila.lab.workloads import user_code
from laila.promises import builtin_topologies as own
from laila.promises.services import is_node
from laila.promises.system import LailaSystem
from laila.system.files.paths import local_path

SUFFIXES = (".toml", ".yaml", ".yml")
"""The suffixes of the files that are topologies."""


def load(name_or_file: str, nodes: int | None = None, *, context: str = "") -> Topology:
    """Return a built-in topology by its name, the topology in a `.toml` file, or the services of a compose file.

    Args:
        name_or_file: `promises`, `replicated`, `shared-volume`, `postgres`, `redis`, `s3`, or the path of a file.
            Several compose files are joined with colons, as in COMPOSE_FILE.
        nodes: The number of nodes of a built-in topology; 3 by default.
        context: The kubeconfig context in which to look for the pods of a file with `[kubernetes]`.

    Raises:
        BadConfig: There is no such topology, or its file is invalid.
    """
    if name_or_file in own.SHIPPED:
        return own.SHIPPED[name_or_file](3 if nodes is None else nodes)
    if setting := _kubernetes_setting(name_or_file):
        raise BadConfig(
            f"{name_or_file} is not a topology; give a .toml or a compose file. For Kubernetes, write a .toml file "
            f"with `{setting}` under [kubernetes], and test it with rules (docs/test/kubernetes.md); "
            "an existing test command needs a compose file"
        )
    paths = [Path(name_or_file)]
    if not paths[0].is_file():
        paths = [Path(file) for file in name_or_file.split(":")]
    path = paths[0]
    if missing := [one for one in paths if one.suffix in SUFFIXES and not one.exists()]:
        nearby = sorted(map(str, missing[0].parent.glob("*compose*.y*ml")))
        raise BadConfig(
            f"{missing[0]} does not exist"
            + (f"; did you mean {nearby[0]}?" if nearby else "; check the path")
        )
    if not all(one.suffix in SUFFIXES and one.is_file() for one in paths):
        raise BadConfig(
            f"unknown topology {name_or_file!r}; there are {', '.join(own.SHIPPED)}, or give a .toml or a compose file"
        )
    if nodes is not None:
        raise BadConfig(f"--nodes applies only to a built-in topology; {path} lists its own nodes")
    if path.suffix == ".toml" and len(paths) == 1:
        return from_toml(topology_file.read(path), source=str(path), context=context)
    name = node_name(path.resolve().parent.name)  # as compose names a project
    files = [str(one.absolute()) for one in paths] if len(paths) > 1 else path.name
    return _from_table(topology_file.resolve({"name": name, "compose": files}, str(path)), str(path))


def from_toml(text: str, *, source: str = "topology", context: str = "") -> Topology:
    """Parse a topology. Relative paths in it are relative to the file `source`.

    The key `system` is `generic`, `laila` or `FILE.py:CLASS`. Without it, the nodes are laila's unless the file has a
    `[client]`, a node with a `command`, or services or pods of which none runs laila. Raises BadConfig.
    """
    table = topology_file.parse(text, source)
    if context and "kubernetes" in table:
        table["kubernetes"]["context"] = context
    return _from_table(table, source)


def _from_table(table: dict[str, Any], source: str) -> Topology:
    name = table.pop("system", "")
    if not isinstance(name, str):
        raise BadConfig(f"{source}: `system` must be a string, not {name!r}")
    name = name or (System.name if _describes_own_nodes(table) else "")
    needs_services = name in ("", LailaSystem.name) or not table.get("nodes")
    services = topology_file.services_of(table) if needs_services else {}
    if name == LailaSystem.name or (not name and (not services or own.runs_laila(table, services))):
        return own.from_table(table, services, source)
    system = System() if name in ("", System.name) else _load_system(name, Path(source).parent)
    return replace(topology_file.from_services(table, services, source), system=system).completed()


def with_system(topology: Topology, services: Sequence[Mapping[str, Any]]) -> Topology:
    """Return a topology of adopted containers as a deployment of laila, if all these `services` are its nodes."""
    return own.deployment(topology) if len(services) > 1 and all(map(is_node, services)) else topology


def _kubernetes_setting(name: str) -> str:
    """Return the line of `[kubernetes]` for a directory, a chart or a kustomization; empty for anything else."""
    path = Path(name)
    if path.name in ("Chart.yaml", "kustomization.yaml"):
        path = path.parent
        name = str(path)
    if not name.startswith("oci://") or "@" in name.split("/")[2]:
        local_path(name, "the file of a topology")
    if name.startswith("oci://") or path.suffix == ".tgz" or (path / "Chart.yaml").is_file():
        return f'chart = "{name}"'
    if (path / "kustomization.yaml").is_file():
        return f'kustomize = "{name}"'
    return f'manifests = "{name}"' if name and path.is_dir() else ""


def _describes_own_nodes(table: Mapping[str, Any]) -> bool:
    nodes = table.get("nodes")
    commands = isinstance(nodes, list) and any(isinstance(node, dict) and "command" in node for node in nodes)
    return commands or "client" in table or ("kubernetes" in table and not own.has_laila_pods(table))


def _load_system(reference: str, directory: Path) -> System:
    """Import `FILE.py:CLASS`, and return an instance of that class."""
    if not user_code.is_reference(reference):
        raise BadConfig(
            f"`system` must be {System.name}, {LailaSystem.name} or FILE.py:CLASS, not {reference!r}"
        )
    system_class = user_code.load(reference, "system", directory)
    try:
        system = system_class()
    except (Exception, SystemExit) as error:  # whatever the user's class raises
        raise BadConfig(f"cannot load the system {reference}: {type(error).__name__}: {error}") from error
    if not isinstance(system, System):
        raise BadConfig(f"the system {reference} is not a subclass of laila.testing.System")
    return system
