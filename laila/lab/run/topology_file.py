"""Builds topologies from the tables in a TOML file or a run's record. Nodes can come from services or pods."""

from __future__ import annotations

import dataclasses
import os
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from laila.errors import BadConfig, BadValue
from laila.lab.drivers.compose import discovery
from laila.lab.drivers.compose import file as compose_file
from laila.lab.topology import (
    MAX_NODES,
    Commands,
    ComposeSpec,
    KubernetesSpec,
    Preparation,
    Source,
    Topology,
    node_name,
)
from laila.system.files.text_files import read_text
from laila.system.tables import build, parse_toml

if TYPE_CHECKING:
    from laila.lab.drivers.kubernetes.manifests import Narrowing

Table = Mapping[str, Any]
MAX_FILE_BYTES = 1 << 20


@dataclass(frozen=True, slots=True)
class SourceKeys:
    """The keys of a topology file that say where its nodes come from."""

    compose: tuple[str, ...] = ()
    profiles: tuple[str, ...] = ()
    attach: str = ""
    compose_template: str = ""
    kubernetes: KubernetesSpec = dataclasses.field(default_factory=KubernetesSpec)

    def source(self) -> Source:
        """Return the source of the nodes. Raises BadConfig if the keys contradict each other."""
        if self.profiles and not self.compose:
            raise BadConfig('`profiles` belongs to a compose file: write `compose = "FILE"` too')
        if not (self.compose or self.attach):
            return self.kubernetes if self.kubernetes.names_pods else Commands(self.compose_template)
        if self.kubernetes.names_pods:
            raise BadConfig("the nodes come either from compose or from [kubernetes]: remove one of the two")
        return ComposeSpec(self.compose, self.profiles, self.attach)


def _keys_of(kind: type[Any]) -> set[str]:
    return {field.name for field in dataclasses.fields(kind)}


_KEYS = (_keys_of(Topology) - {"source", "preparation"}) | _keys_of(SourceKeys)


def read(path: Path) -> str:
    """Return the text of a topology file. Raises BadConfig."""
    return read_text(path, "give a topology in TOML", MAX_FILE_BYTES)


def parse(text: str, source: str) -> dict[str, Any]:
    """Parse TOML to a resolved table: relative paths are relative to the file `source`. Raises BadConfig."""
    return resolve(parse_toml(text, source), source)


def resolve(table: Table, source: str) -> dict[str, Any]:
    """Return a table in which the paths that were relative to the file `source` are absolute. Raises BadConfig."""
    table = _resolve_paths(table, Path(source).parent)
    if "uses_real_storage" in table:
        raise BadConfig(f"{source}: a file cannot allow writes to real storage; use --use-real-storage")
    if "kubernetes" in table:
        table["kubernetes"] = asdict(_resolve_kubernetes(table, source))
    return table


def from_services(table: Table, services: Table, source: str, narrow: Narrowing | None = None) -> Topology:
    """Build a topology whose nodes are these services or the selected pods, unless the table lists its nodes.

    `narrow` tells the workloads of a system from those of its applications.
    """
    if services and not table.get("nodes"):
        table = {**table, "nodes": nodes_of(services)}
    if (spec := build_part(KubernetesSpec, table.get("kubernetes", {}), source)).names_pods and not table.get(
        "nodes"
    ):
        from laila.lab.drivers.kubernetes import manifests  # only these topologies need it

        table = {**table, "nodes": [asdict(node) for node in manifests.nodes_of(spec, narrow)]}
    return from_dict(table, source=source)


def from_dict(table: Table, *, source: str = "topology", others: bool = False) -> Topology:
    """Build a topology without a system. `from_dict(t.to_dict()) == t`, even after a round trip through JSON.

    With `others`, unknown keys are ignored. Raises BadConfig, which names the table and the key.
    """
    fields = {"name": Path(source).stem, **table, "system": None}
    if not isinstance(fields.get("nodes"), list | tuple):
        raise BadConfig(f"{source}: it needs [[nodes]] tables, each with a name")
    preparation = {key: fields.pop(key) for key in _keys_of(Preparation) & fields.keys()}
    if not others and (unknown := sorted(map(str, fields.keys() - _KEYS))):
        raise BadConfig(
            f"{source}: unknown key {', '.join(unknown)}; Topology has {', '.join(sorted(_KEYS))}"
        )
    source_keys = {key: fields.pop(key) for key in _keys_of(SourceKeys) & fields.keys()}
    fields |= {
        "source": build_part(SourceKeys, source_keys, source, others=others).source(),
        "preparation": preparation,
    }
    return build_part(Topology, fields, source, others=others)


def build_part[T](kind: type[T], table: object, source: str, *, others: bool = False) -> T:
    """Build a dataclass from a table of a topology file. Raises BadConfig."""
    try:
        return build(kind, table, source, others=others)
    except BadValue as error:
        raise BadConfig(str(error)) from error


def _resolve_paths(table: Table, directory: Path) -> dict[str, Any]:
    """Return the table with absolute paths. Relative ones are relative to `directory`."""
    fields = dict(table)
    if not isinstance(fields.get("attach", ""), str):
        raise BadConfig(f"`attach` must be a string, not {fields['attach']!r}")
    files = fields.get("compose", "")
    if isinstance(files, str):
        files = [str(path) for path in discovery.with_override(directory.absolute() / files)] if files else []
    paths = [directory / file for file in _strings(files, "`compose` must be a string or a list of strings")]
    fields["compose"] = list(dict.fromkeys(str(file.resolve()) for file in _compose_files(paths)))
    fields["profiles"] = _strings(fields.get("profiles", ()), "`profiles` must be a list of strings")
    if "workloads" in fields:
        from laila.lab.workloads import user_code  # it loads the checkers

        workloads = _strings(fields["workloads"], "`workloads` must be a list of strings")
        if wrong := [workload for workload in workloads if not user_code.is_reference(workload)]:
            raise BadConfig(f"write each of `workloads` as FILE.py:CLASS, not {wrong[0]!r}")
        fields["workloads"] = [str(directory.absolute() / workload) for workload in workloads]
    if isinstance(client := fields.get("client"), dict):
        fields["client"] = {**client, "directory": str((directory / client.get("directory", "")).resolve())}
    if isinstance(tls := fields.get("tls"), dict) and all(isinstance(table, dict) for table in tls.values()):
        fields["tls"] = {
            node: {
                key: str((directory / os.path.expandvars(str(file))).resolve()) for key, file in files.items()
            }
            for node, files in tls.items()
        }
    for key in ("nodes", "extra_nodes"):
        if isinstance(fields.get(key), list):
            fields[key] = [_resolve_node(node, directory) for node in fields[key]]
    return fields


def _compose_files(paths: Sequence[Path]) -> list[Path]:
    """Replace each directory by the files that compose reads in it."""
    files = []
    for path in paths:
        found = discovery.default_files(path) if path.is_dir() else []
        files += found or [path]
    if len(paths) == 1 and paths[0].is_dir() and files[0].parent != paths[0]:
        return list(
            paths
        )  # given only the files, compose would miss the variables in this directory's `.env`
    return files


def _resolve_kubernetes(table: Table, source: str) -> KubernetesSpec:
    """Return the table `[kubernetes]` with absolute paths, and with the name of its release."""

    def absolute(path: str) -> str:
        return path if not path or "://" in path else str((Path(source).parent / path).resolve())

    fields = table["kubernetes"]
    if isinstance(fields, dict):
        single = [key for key in ("manifests", "values") if isinstance(fields.get(key), str)]
        fields = fields | {key: [fields[key]] for key in single}
    spec = build_part(KubernetesSpec, fields, source)
    if spec.confirmed:
        raise BadConfig(f"{source}: a file cannot confirm its own namespace; use --confirm-namespace")
    return replace(
        spec,
        manifests=tuple(map(absolute, spec.manifests)),
        kustomize=absolute(spec.kustomize),
        chart=absolute(spec.chart),
        release=spec.release or (table.get("name", Path(source).stem) if spec.chart else ""),
        values=tuple(map(absolute, spec.values)),
        secrets={
            name: tuple(replace(file, source=absolute(file.source)) for file in files)
            for name, files in spec.secrets.items()
        },
        kubeconfig=spec.kubeconfig if spec.kubeconfig.startswith("~") else absolute(spec.kubeconfig),
    )


def _strings(value: object, requirement: str) -> list[str]:
    if not isinstance(value, list | tuple) or not all(isinstance(element, str) for element in value):
        raise BadConfig(f"{requirement}, not {value!r}")
    return list(value)


def _resolve_node(node: Any, directory: Path) -> Any:
    """Resolve the sources of a node's files, where a plain path means a copy. `from_dict` reports wrong types."""
    if not isinstance(node, dict) or not isinstance(node.get("files"), list):
        return node
    files = [
        {"name": Path(file).name, "source": file} if isinstance(file, str) else file for file in node["files"]
    ]
    for index, file in enumerate(files):
        if isinstance(file, dict) and isinstance(file.get("source"), str) and file["source"]:
            files[index] = {**file, "source": str((directory / file["source"]).resolve())}
    return {**node, "files": files}


def services_of(table: Table) -> dict[str, Any]:
    """Return the services of the compose files or the running project that a resolved table names, if any."""
    if table.get("attach"):
        from laila.lab.drivers.compose.services import running_services  # it loads the docker driver

        return running_services(table["attach"])
    if table["compose"]:
        return dict(compose_file.read(table["compose"], table["profiles"])["services"])
    return {}


def nodes_of(services: Table) -> list[dict[str, Any]]:
    """Return the table of a node for each service that can be one."""
    selected = compose_file.default_nodes(services)
    if len(selected) > MAX_NODES:
        raise BadConfig(
            f"{len(selected)} services are too many to use as nodes: name at most {MAX_NODES} in [[nodes]]"
        )
    return [{"name": node_name(name), "service": name} for name in selected]
