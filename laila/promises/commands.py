"""The command lines of laila's client programs."""

from __future__ import annotations

from collections.abc import Mapping

from laila.errors import BadConfig
from laila.lab.drivers.base import Driver
from laila.lab.topology import Topology
from laila.promises.nodes import (
    NODE_LOCKS,
    cluster_pool,
    common_stores,
    durable_pool,
    inventories,
    laila_system,
    peer_names,
    replicas_of,
)

TRIAL_DIRECTORY = "lab-trial"
"""The directory of a trial on a shared volume."""


def client_argv(driver: Driver, node: str, kind: str, variant: str = "", timeout: float = 5.0) -> list[str]:
    """Return the command line of a client program on a node.

    Args:
        driver: The driver that runs the node.
        node: The name of the node.
        kind: A key of `laila.promises.clients.KINDS`.
        variant: For `files`, the volume (empty: the node's state directory).
        timeout: The timeout in seconds of one operation on replicas.
    """
    return command(kind, **common_options(driver.topology), **_options(driver, node, kind, variant, timeout))


def common_options(topology: Topology) -> dict[str, str]:
    """Return the options that every client program needs on nodes that the lab has not configured."""
    options = {"inherit": "yes"} if laila_system(topology).is_deployment else {}
    if names := peer_names(topology):
        options["peer_names"] = ",".join(f"{node}={name}" for node, name in names.items())
    return options


def run_directory(driver: Driver, volume_path: str) -> str:
    """Return the only directory in which a run works on the volume of a deployment, which may hold real data."""
    return f"{volume_path}/laila-lab-{driver.run.run_id}"


def volume_directory(driver: Driver, node: str, volume: str) -> str:
    """Return the directory in which a node's clients work on a volume."""
    topology = driver.topology
    path = driver.files.volume_path(node, volume)
    if not laila_system(topology).is_deployment:
        return path
    return run_directory(driver, next(iter(inventories(topology)[node].volumes), path))


def command(kind: str, /, **options: str) -> list[str]:
    """Return the command line of a client program with exactly these options."""
    argv = ["laila", "lab", "client", kind]
    for name, value in options.items():
        argv += ["--set", f"{name}={value}"]
    return argv


def _options(driver: Driver, node: str, kind: str, variant: str, timeout: float) -> Mapping[str, str]:
    topology = driver.topology
    if kind == "memory":
        return {"nodes": ",".join(topology.system_names), "own": node, "pool": durable_pool(topology)}
    if kind == "cluster":
        return {"pool": cluster_pool(topology)}
    if kind == NODE_LOCKS:
        if not (pool := cluster_pool(topology)):
            raise BadConfig(f"the nodes of {topology.name!r} share no pool in which the lab may take locks")
        return {"pool": pool}
    if kind == "files":
        return {
            "directory": volume_directory(driver, node, variant) if variant else driver.files.state_path(node)
        }
    if kind in ("replicas", "entries", "members"):
        return _replica_options(driver, node, timeout)
    shared = topology.common_volume
    if shared is None:
        raise BadConfig(
            f"a {kind!r} client needs a shared volume, and the nodes of {topology.name!r} have none"
        )
    directory = f"{volume_directory(driver, node, shared.name)}/{TRIAL_DIRECTORY}"
    if kind == "locks":
        # Only on a disk that can lose power. Elsewhere, fsync could hide what a volume's caches do to plain files.
        fsync = "yes" if topology.state_mib and not shared.networked else "no"
        return {"service": f"{directory}/locks", "values": f"{directory}/values", "fsync": fsync}
    return {"directory": f"{directory}/{kind}"}


def _replica_options(driver: Driver, node: str, timeout: float) -> Mapping[str, str]:
    topology = driver.topology
    addresses = {
        name: "" if name == node else driver.peer_address(name, seen_from=node)
        for name in topology.system_names
    }
    store = next(iter(common_stores(topology)), "")
    if not store:
        raise BadConfig(f"the nodes of {topology.name!r} do not all serve a replica of one store")
    return {
        "nodes": ",".join(f"{name}={address}" for name, address in addresses.items()),
        "timeout": f"{timeout:g}",
        "directory": replicas_of(topology, node)[store].replace("{state}", driver.files.state_path(node)),
        "store": store,
    }
