"""The drivers by name, and the choice between them.

With `auto` the topology decides: compose when it names a compose file, ssh when it names machines. For other topologies
`auto` takes docker when a container engine answers and has the node image, else process, which macOS cannot have.
The choice includes its reason.
"""

from __future__ import annotations

import importlib
from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING

from laila.common.system.macos import IS_MACOS
from laila.errors import BadConfig, LabError

if TYPE_CHECKING:  # the proxy imports this package too, and must start soon
    from laila.lab.drivers.base import Driver, DriverCapabilities
    from laila.lab.run_registry import Run
    from laila.lab.topology import Topology

DRIVERS: Mapping[str, str] = {
    "docker": "containers, by a Docker engine",
    "process": "plain processes on this machine",
    "compose": "services of a compose project, ours or yours",
    "ssh": "machines that are reached by SSH",
    "kubernetes": "pods of a Kubernetes cluster",
}
_CLASSES = {
    "docker": "docker.driver.DockerDriver",
    "process": "process.driver.ProcessDriver",
    "compose": "compose.driver.ComposeDriver",
    "ssh": "ssh.driver.SshDriver",
    "kubernetes": "kubernetes.driver.KubernetesDriver",
    "adopted": "compose.attached.AttachedDriver",  # only Lab.adopt makes such runs; later commands load them here
}
_NO_NETWORK_VOLUMES = {
    "compose": "the compose file defines its nodes",
    "kubernetes": "its nodes have no right to mount",
    "process": "its nodes share this machine's files",
    "ssh": "its nodes run on machines as they are",
}


@dataclass(frozen=True, slots=True)
class Choice:
    """The chosen driver, and the reason as a sentence for people."""

    name: str
    reason: str


def choose(wanted: str, topology: Topology) -> Choice:
    """Choose the driver for a topology. Raises BadConfig for an unknown driver and for one that cannot have the
    topology's volumes, LabError when the driver that is needed cannot work here.
    """
    if wanted not in ("auto", *DRIVERS):
        raise BadConfig(f"unknown driver {wanted!r}; there are auto, {', '.join(DRIVERS)}")
    needed = _needed(topology)
    if needed and wanted not in ("auto", needed[0]):
        raise BadConfig(f"{needed[1]}: take --driver {needed[0]}, not {wanted}")
    if needed or wanted not in ("auto", "docker"):
        name, reason = needed or (wanted, "")
        _require_volumes(name, topology)
        _class(name).check(topology)
        return Choice(name, "asked for" if wanted == name else reason)
    from laila.lab.drivers.docker import engine

    hindrance = engine.hindrance(*topology.images)
    if hindrance is None:
        has = " and ".join(topology.images)
        return Choice("docker", "asked for" if wanted == "docker" else f"an engine answers and has {has}")
    if wanted == "docker" or IS_MACOS or _without_volumes("process", topology):
        raise LabError(f"the docker driver cannot work here: {hindrance}")
    return Choice("process", f"no containers: {hindrance}")


def _needed(topology: Topology) -> tuple[str, str] | None:
    """The only driver that can take this topology, and the reason; None when several can."""
    if topology.compose or topology.attach:
        return "compose", f"the topology {topology.name!r} is made of the services of a compose project"
    if topology.foreign:
        raise BadConfig(
            f"the nodes of the topology {topology.name!r} are not laila's: "
            'say where they come from with `compose = "FILE"`'
        )
    if any(node.host is not None for node in topology.nodes):
        return "ssh", f"the topology {topology.name!r} names the machines of its nodes"
    return None


def capabilities(name: str) -> DriverCapabilities:
    """The capabilities of a driver, known before it is made."""
    return _class(name).capabilities


def make(run: Run, topology: Topology) -> Driver:
    """Make the driver of a registered run, new or existing. Raises BadConfig as `choose` does."""
    _require_volumes(run.driver, topology)
    return _class(run.driver)(run, topology)


def _without_volumes(name: str, topology: Topology) -> list[str]:
    """The topology's kinds of volumes that this driver does not support."""
    can = capabilities(name).volume_kinds
    return sorted({volume.kind for volume in topology.volumes if volume.kind not in can})


def _require_volumes(name: str, topology: Topology) -> None:
    if missing := _without_volumes(name, topology):
        others = [other for other in DRIVERS if not _without_volumes(other, topology)]
        raise BadConfig(
            f"the {name} driver has no {' and no '.join(missing)} volume, because {_NO_NETWORK_VOLUMES[name]}; "
            f"use --driver {' or '.join(others)}"
        )


def _class(name: str) -> type[Driver]:
    """The class of a driver. Its module is imported only now, because each needs other packages."""
    if name not in _CLASSES:
        raise BadConfig(f"unknown driver {name!r}; there are {', '.join(DRIVERS)}")
    module, _, kind = _CLASSES[name].rpartition(".")
    found: type[Driver] = getattr(importlib.import_module(f"{__name__}.{module}"), kind)
    return found
