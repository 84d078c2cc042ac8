"""Keeps the nodes of a checked deployment away from its real data, and records what that hides from them.

A volume that exists outside the project becomes an empty directory. Like every other directory of the host, that then
gets an overlay (`bind_mounts`), so a node cannot see which file system is beneath its mounts.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from pathlib import Path

from laila.lab.drivers.compose.file import Table, is_bind
from laila.system.files.mounts import mount_of

REPLACED = "replaced_volumes"
"""The fact of a run that has the result of `replace_volumes`."""
STORAGE = "ephemeral_storage"
"""The fact of a run that has the result of `ephemeral_storage`."""


def replace_volumes(table: Table, services: Collection[str], directory: Path) -> list[str]:
    """Replace the external and remote volumes of these services with directories in `directory`. Returns their names.

    A new volume would not do: it belongs to root, and lacks the subpaths.
    """
    mounted = {mount.get("source") for name in services for mount in table["services"][name]["volumes"]}
    replaced = sorted(
        name for name, volume in table["volumes"].items() if name in mounted and _is_outside(volume or {})
    )
    for service in table["services"].values():
        for mount in service["volumes"]:
            if mount["type"] == "volume" and mount.get("source") in replaced:
                volume = table["volumes"][mount["source"]]
                source = (
                    directory
                    / volume.get("name", mount["source"])
                    / mount.pop("volume", {}).get("subpath", "")
                )
                source.mkdir(parents=True, exist_ok=True)
                source.chmod(0o777)  # the run's directory above it is private
                mount |= {"type": "bind", "source": str(source)}
    return replaced


def _is_outside(volume: Table) -> bool:
    options = volume.get("driver_opts") or {}
    if is_bind(options) or options.get("type") == "tmpfs":
        return False
    return bool(options or volume.get("external") or volume.get("driver", "local") != "local")


def ephemeral_storage(table: Table, nodes: Mapping[str, str], *, is_local: bool) -> dict[str, dict[str, str]]:
    """For each node and mount point, name the storage if it is not persistent, and give '' otherwise.

    `nodes` maps services to their nodes. The host's directories are known only if the engine `is_local`.
    """

    def describe(mount: Table) -> str:
        if mount["type"] == "volume" and not mount.get("source"):
            return "an anonymous volume"  # after `docker compose down`, the next container gets a new one
        options = (table["volumes"].get(mount.get("source")) or {}).get("driver_opts") or {}
        if not is_local or not (mount["type"] == "bind" or is_bind(options)):
            return ""
        fstype = mount_of(options.get("device") or mount["source"]).fstype
        return f"a {fstype} of the host" if fstype in ("tmpfs", "ramfs") else ""

    return {
        node: {mount["target"]: describe(mount) for mount in table["services"][service]["volumes"]}
        for service, node in nodes.items()
    }
