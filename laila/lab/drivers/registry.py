"""The drivers by name, and the choice between them.

With `auto`, the topology decides: compose if it names a compose file, kubernetes if it has that table, ssh if it
names hosts. Otherwise `auto` selects docker if a container engine responds and the nodes' images exist or have
a recipe. If not, it falls back to process, except on macOS.

A driver's module is imported on first use, because each needs different packages. Drivers other than docker also
have a function `check(topology)` there, which raises if the driver cannot run that topology on this machine.
"""

from __future__ import annotations

import importlib
from collections.abc import Mapping
from dataclasses import dataclass
from types import ModuleType
from typing import TYPE_CHECKING

from laila.errors import BadConfig, LabError
from laila.system.macos import IS_MACOS

if TYPE_CHECKING:  # the link proxy imports this package too, and must start quickly
    from laila.lab.drivers.base import Driver
    from laila.lab.drivers.run_registry import Run
    from laila.lab.topology import Topology

DRIVERS: Mapping[str, str] = {
    "docker": "containers on a Docker engine",
    "process": "plain processes on this machine",
    "compose": "services of a compose project",
    "ssh": "processes on remote machines, over SSH",
    "kubernetes": "pods in a Kubernetes cluster",
}
_CLASSES = {
    "docker": ("docker", "DockerDriver"),
    "process": ("process", "ProcessDriver"),
    "compose": ("compose", "ComposeDriver"),
    "ssh": ("ssh", "SshDriver"),
    "kubernetes": ("kubernetes", "KubernetesDriver"),
    "adopted": ("compose", "ComposeDriver"),  # only Lab.adopt creates such runs; later commands load them
}
"""The package and the class of each driver."""
_NO_NETWORK_VOLUMES = {
    "compose": "the compose file defines its nodes",
    "kubernetes": "the manifests define its nodes",
    "process": "its nodes share this machine's files",
    "ssh": "it does not reconfigure its hosts",
}


@dataclass(frozen=True, slots=True)
class Choice:
    """The driver that was selected for a topology.

    Attributes:
        name: The name of the driver.
        reason: A human-readable reason for selecting it.
    """

    name: str
    reason: str


def choose(wanted: str, topology: Topology) -> Choice:
    """Select the driver for a topology.

    Args:
        wanted: A key of `DRIVERS`, or `auto`.
        topology: The nodes and volumes to run.

    Raises:
        BadConfig: The driver is unknown, or does not support the topology.
        LabError: The required driver cannot work on this machine.
    """
    if wanted not in ("auto", *DRIVERS):
        raise BadConfig(f"unknown driver {wanted!r}; choose from auto, {', '.join(DRIVERS)}")
    required = _required_driver(topology)
    if required and wanted not in ("auto", required.name):
        raise BadConfig(f"{required.reason}: use --driver {required.name}, not {wanted}")
    if not required and not topology.image:
        if wanted == "docker":
            raise BadConfig(f"the {wanted} driver needs an `image` in the topology {topology.name!r}")
        if wanted == "auto":
            required = Choice("process", f"the topology {topology.name!r} names no image")
    if required or wanted not in ("auto", "docker"):
        choice = required if required and wanted == "auto" else Choice(wanted, "asked for")
        _require_volumes(choice.name, topology)
        _module(choice.name).check(topology)
        return choice
    from laila.lab.drivers.docker import engine

    reason = engine.unavailable_reason(*topology.images, buildable=topology.image_recipes)
    if not reason:
        return Choice("docker", "asked for" if wanted == "docker" else "an engine answers")
    if wanted == "docker" or IS_MACOS or _unsupported_volumes("process", topology):
        raise LabError(f"the docker driver cannot work here: {reason}")
    return Choice("process", f"no containers: {reason}")


def make(run: Run, topology: Topology) -> Driver:
    """Create the driver of a registered run, new or existing. Raises BadConfig like `choose`."""
    _require_volumes(run.driver, topology)
    return _class(run.driver)(run, topology)


def limitations(name: str) -> tuple[str, ...]:
    """Return `Driver.limitations` without creating the driver."""
    return _class(name).limitations


def _required_driver(topology: Topology) -> Choice | None:
    """The only driver that can run this topology, or None if several can."""
    if topology.source.driver:
        return Choice(
            topology.source.driver, f"the topology {topology.name!r} is made of {topology.source.made_of}"
        )
    if idle := [node.name for node in topology.all_nodes if not node.command]:
        raise BadConfig(
            f"the topology {topology.name!r} does not say how to run {', '.join(idle)}: give each node a `command`, "
            'or say where they come from with `compose = "FILE"`'
        )
    if any(node.host is not None for node in topology.nodes):
        return Choice("ssh", f"the topology {topology.name!r} names the machines of its nodes")
    return None


def _unsupported_volumes(name: str, topology: Topology) -> list[str]:
    """The kinds of volumes in the topology that this driver does not support."""
    supported = _class(name).volume_kinds
    return sorted({volume.kind for volume in topology.volumes if volume.kind not in supported})


def _require_volumes(name: str, topology: Topology) -> None:
    if missing := _unsupported_volumes(name, topology):
        others = [other for other in DRIVERS if not _unsupported_volumes(other, topology)]
        raise BadConfig(
            f"the {name} driver does not support {' or '.join(missing)} volumes, because "
            f"{_NO_NETWORK_VOLUMES[name]}; use --driver {' or '.join(others)}"
        )


def _module(name: str) -> ModuleType:
    if name not in _CLASSES:
        raise BadConfig(f"unknown driver {name!r}; choose from {', '.join(DRIVERS)}")
    return importlib.import_module(f"laila.lab.drivers.{_CLASSES[name][0]}.driver")


def _class(name: str) -> type[Driver]:
    driver_class: type[Driver] = getattr(_module(name), _CLASSES[name][1])
    return driver_class
