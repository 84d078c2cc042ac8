"""Load a topology by name or from a TOML file, together with the system that runs on it."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from laila.common.secret import read_text
from laila.errors import BadConfig
from laila.lab import topology_file
from laila.lab.run.system import System
from laila.lab.topology import Topology
from laila.node.config import MAX_FILE_BYTES, parse_toml
from laila.selfcheck.system import LailaSystem
from laila.selfcheck.topologies import SHIPPED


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
    found = topology_file.from_dict(parse_toml(text, source), source=source)
    return found if found.foreign else replace(found, system=LailaSystem())


def recorded_system(name: str) -> System:
    """The system of a recorded run."""
    return LailaSystem() if name == LailaSystem.name else System()
