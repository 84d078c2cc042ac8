"""Decides which volumes of a compose project get a disk, and which of those a power loss affects.

Every volume that a node may write to gets a disk, unless the file says where its data is (`external`, `driver`,
`driver_opts`). The disk with a node's state is named after the node; disk-full and slow-fsync act on it.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import PurePosixPath
from typing import Any

from laila.errors import BadConfig
from laila.lab.drivers.base import shared_with
from laila.lab.drivers.capabilities import DataDirectory
from laila.lab.drivers.compose.file import Table
from laila.lab.drivers.docker.run_engine import LAB_MOUNTS

_BIND = "is a path on this machine; mount a named volume instead"
_UNMANAGED = (
    "is a volume that is external, has a driver or driver options, or comes from a new image's VOLUME"
)
_NONE = "is the container's own file system, and the node has no writable volume"


@dataclass(slots=True)
class DiskPlan:
    """The disks of a project."""

    disks: dict[str, str] = field(default_factory=dict)
    """The name of the disk of each volume."""
    states: dict[str, str] = field(default_factory=dict)
    """For each node that has a disk of its own, where it mounts it."""
    why: str = ""
    """Why some node has no disk of its own, and what to do; empty when all have one."""
    diskless: list[str] = field(default_factory=list)
    """The nodes that can write only to memory."""


def name_volumes(table: Table, service: str, of_image: Iterable[str], labels: Mapping[str, str]) -> None:
    """Name the anonymous volumes of a service, and the paths that its image declares with VOLUME, in place."""
    settings = table["services"][service]
    mounts = settings["volumes"]
    taken = {mount["target"].rstrip("/") for mount in mounts} | _in_memory(settings)
    # With `volumes_from`, another service may bring the path.
    for path in () if settings.get("volumes_from") else of_image:
        if path.rstrip("/") not in taken:
            mounts.append({"type": "volume", "target": path})
    for number, declared in enumerate(mounts):
        if declared["type"] == "volume" and not declared.get("source"):
            declared["source"] = f"laila-lab-{service}-{number}"
            table["volumes"][declared["source"]] = {"labels": dict(labels)}


def _in_memory(settings: Table) -> set[str]:
    """Return the paths at which a service mounts a tmpfs."""
    entries = settings.get("tmpfs") or ()
    paths = [entry.partition(":")[0] for entry in ([entries] if isinstance(entries, str) else entries)]
    paths += [mount["target"] for mount in settings["volumes"] if mount["type"] == "tmpfs"]
    return {path.rstrip("/") for path in paths}


def _is_diskless(settings: Table) -> bool:
    """Whether a service can write only to a tmpfs."""
    if not settings.get("read_only") or settings.get("volumes_from"):
        return False
    return all(
        mount["type"] == "tmpfs" or mount.get("read_only") or mount["target"] in LAB_MOUNTS
        for mount in settings["volumes"]
    )


def plan(table: Table, nodes: Mapping[str, tuple[str, str]]) -> DiskPlan:
    """Plan the disks. `nodes` maps each service to its node and to its state directory, if the topology gives one.

    Raises BadConfig if a node mounts nothing at that directory.
    """
    written = {service: _written(table, service) for service in table["services"]}
    disk_plan = DiskPlan()
    for service, (node, state) in nodes.items():
        settings = table["services"][service]
        is_mounted = any(volume["target"] == state for volume in settings["volumes"])
        is_in_memory = any(PurePosixPath(state).is_relative_to(path) for path in _in_memory(settings))
        if state and not (is_mounted or is_in_memory):
            raise BadConfig(
                f"{service} mounts no volume at {state}; mount a named one there, or change `state`"
            )
        if _is_diskless(settings):
            disk_plan.diskless.append(node)
        others = {
            volume for other, volumes in written.items() if other != service for volume in volumes.values()
        }
        disk_plan.disks |= {volume: f"volume.{volume}" for volume in written[service].values()}
        own = [
            path for path, volume in written[service].items() if volume not in others and state in ("", path)
        ]
        if len(own) == 1:
            disk_plan.disks[written[service][own[0]]] = node
            disk_plan.states[node] = own[0]
        elif own:
            disk_plan.why = (
                f"{node} has volumes at {', '.join(own)}: set `state` in its [[nodes]] to one of them"
            )
        else:
            disk_plan.why = (
                f"{node} has no disk of its own: it must mount a plain volume that no other service writes"
            )
    return disk_plan


def _written(table: Table, service: str) -> dict[str, str]:
    """The volumes that a service may write and that can get a disk, by their path in it."""

    def plain(volume: Mapping[str, Any]) -> bool:
        return (
            volume.get("driver", "local") == "local"
            and not volume.get("external")
            and not volume.get("driver_opts")
        )

    mounts = (
        mount
        for mount in table["services"][service]["volumes"]
        if mount["type"] == "volume" and mount.get("source")
    )
    return {
        mount["target"]: mount["source"]
        for mount in mounts
        if not mount.get("read_only") and plain(table["volumes"].get(mount["source"]) or {})
    }


def storage(
    mounts: Mapping[str, Sequence[Mapping[str, Any]]], nodes: Mapping[str, str], disks: Mapping[str, str]
) -> list[DataDirectory]:
    """Implement `Disks.storage`.

    Args:
        mounts: The mounts of each running service, as the engine lists them.
        nodes: The services that lose power, each with its node.
        disks: The disk of each volume, by the engine's name for the volume.
    """
    directories = []
    for service, node in nodes.items():
        written = [
            mount
            for mount in mounts.get(service, ())
            if mount.get("RW") and mount["Destination"] not in LAB_MOUNTS
        ]
        if not written:
            directories.append(DataDirectory(node, "/", why=_NONE))
        for volume_mount in sorted(written, key=lambda mount: str(mount["Destination"])):
            name = volume_mount.get("Name", "")
            if name in disks:
                users = {
                    other
                    for other, volumes in mounts.items()
                    if any(mount.get("Name") == name for mount in volumes)
                }
                why = shared_with(users - set(nodes))
                directories.append(
                    DataDirectory(node, volume_mount["Destination"], "" if why else disks[name], why)
                )
            elif volume_mount["Type"] != "tmpfs":  # a tmpfs is erased with its container
                directories.append(
                    DataDirectory(
                        node,
                        volume_mount["Destination"],
                        why=_BIND if volume_mount["Type"] == "bind" else _UNMANAGED,
                    )
                )
    return directories
