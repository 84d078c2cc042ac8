"""The command lines of laila's client programs."""

from __future__ import annotations

from collections.abc import Mapping

from laila.errors import BadConfig
from laila.lab.drivers.base import Driver
from laila.selfcheck.nodes import STORE, laila_node

TRIAL_DIRECTORY = "lab-trial"
"""The directory of a trial on a shared volume."""


def client_argv(driver: Driver, node: str, kind: str, variant: str = "", timeout: float = 5.0) -> list[str]:
    """Return the command line of a client program on a node.

    Args:
        driver: The driver that runs the node.
        node: The name of the node.
        kind: A key of `laila.selfcheck.clients.KINDS`.
        variant: For `files`, the volume (empty: the node's state directory).
        timeout: The timeout in seconds of one operation on replicas.
    """
    return command(kind, **_options(driver, node, kind, variant, timeout))


def command(kind: str, /, **options: str) -> list[str]:
    """Return the command line of a client program with exactly these options."""
    argv = ["laila", "lab", "client", kind]
    for name, value in options.items():
        argv += ["--set", f"{name}={value}"]
    return argv


def _options(driver: Driver, node: str, kind: str, variant: str, timeout: float) -> Mapping[str, str]:
    topology = driver.topology
    if kind == "memory":
        return {"nodes": ",".join(topology.names), "own": node}
    if kind == "files":
        return {
            "directory": driver.files.volume_path(node, variant) if variant else driver.files.state_path(node)
        }
    if kind in ("replicas", "entries"):
        return _replica_options(driver, node, timeout)
    shared = topology.common_volume
    if shared is None:
        raise BadConfig(
            f"a {kind!r} client needs a shared volume, and the nodes of {topology.name!r} have none"
        )
    directory = f"{driver.files.volume_path(node, shared.name)}/{TRIAL_DIRECTORY}"
    if kind == "locks":
        # Only on a disk that can lose power. Elsewhere, fsync could hide what a volume's caches do to plain files.
        fsync = "yes" if topology.state_mib and not shared.networked else "no"
        return {"service": f"{directory}/locks", "values": f"{directory}/values", "fsync": fsync}
    return {"directory": f"{directory}/{kind}"}


def _replica_options(driver: Driver, node: str, timeout: float) -> Mapping[str, str]:
    topology = driver.topology
    addresses = {
        name: "" if name == node else driver.peer_address(name, seen_from=node) for name in topology.names
    }
    spec = laila_node(topology, node).replica(STORE)
    if spec is None:
        raise BadConfig(f"{node} serves no replica named {STORE!r}")
    return {
        "nodes": ",".join(f"{name}={address}" for name, address in addresses.items()),
        "timeout": f"{timeout:g}",
        "directory": spec.path.format(state=driver.files.state_path(node)),
    }
