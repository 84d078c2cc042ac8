"""The container in which the lab itself runs, when it uses the engine through a mounted socket, as in a CI job.

The nodes are then sibling containers, and the engine cannot see the lab's files (see `compose.bind_mounts`).

A job's container joins the network of the nodes, instead of using published ports as testcontainers does. Then every
port is reachable, even on internal networks, and a test needs no change for CI.
"""

from __future__ import annotations

import functools
import ipaddress
import os
import re
import socket
import threading
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

from laila.errors import LabError
from laila.system.files import mounts

_ID = re.compile(r"(?<![0-9a-f])[0-9a-f]{64}(?![0-9a-f])")
_ENGINE_FILES = ("/etc/hostname", "/etc/hosts", "/etc/resolv.conf")


@functools.cache
def _candidates() -> tuple[str, ...]:
    """Return strings that may be the id of this process's container. There is no API for that.

    The id appears in the cgroup path, unless a namespace hides it (usual with cgroup v2). It also names the directory
    from which the engine mounts three files, and the default host name is a prefix of it.
    """
    ids = []
    with suppress(OSError):  # macOS has no /proc
        ids += _ID.findall(Path("/proc/self/cgroup").read_text(errors="replace"))[::-1]
        table = mounts.parse(mounts.MOUNTINFO.read_text(errors="replace")).values()
        ids += [
            container_id
            for mount in table
            if mount.point in _ENGINE_FILES
            for container_id in _ID.findall(mount.root)
        ]
    ids += re.findall(r"^[0-9a-f]{12}$", socket.gethostname())
    return tuple(dict.fromkeys(ids))


def in_container() -> bool:
    """Whether this process seems to run in a container of any engine, or in a pod."""
    return bool(_candidates()) or "KUBERNETES_SERVICE_HOST" in os.environ


def own_id(client: Any) -> str:
    """The id of the container of this engine in which this process runs; empty when there is none."""
    for candidate in _candidates():
        for container in client.api.containers(filters={"id": candidate}):
            return str(container["Id"])
    return ""


def has_ended(client: Any, container_id: str) -> bool:
    """Whether a container has stopped or been removed. A paused container has not ended."""
    listed = client.api.containers(all=True, filters={"id": container_id})
    return all(container["State"] in ("exited", "dead") for container in listed)


class JobContainer:
    """This process's own container. `on_join` is called with the id of a network before it is joined. Thread-safe."""

    def __init__(self, client: Any, container_id: str, on_join: Callable[[str], None]) -> None:
        self.id = container_id
        self._client = client
        self._on_join = on_join
        self._lock = threading.Lock()

    def mounts(self) -> dict[str, str]:
        """Map each mount point to its path on the engine's machine, which is empty if there is none, as for a tmpfs."""
        listed = self._client.api.inspect_container(self.id).get("Mounts") or ()
        return {
            mount["Destination"]: mount.get("Source", "")
            if mount.get("Driver") in (None, "", "local")
            else ""
            for mount in listed
        }

    def address_of(self, container: Any) -> str:
        """Return the IP address at which this process reaches a running container, joining its network if necessary.

        Raises LabError, or an error of the engine's SDK.
        """
        with self._lock:
            ours = self._network_owner(self._client.containers.get(self.id))
            theirs = self._network_owner(container)
            if ours.id == theirs.id or _mode(ours) == _mode(theirs) == "host":
                return "127.0.0.1"
            if _mode(theirs) == "host":  # the engine's machine is the gateway of each bridge
                return first_address(ours, "Gateway")
            shared = _networks(theirs).keys() & _networks(ours).keys()
            if shared or _mode(ours) == "host":
                return first_address(theirs, "IPAddress", "GlobalIPv6Address", among=shared)
            address = first_address(theirs, "IPAddress", "GlobalIPv6Address")
            self._join(
                ours,
                next(endpoint for endpoint in _networks(theirs).values() if address in endpoint.values()),
            )
            return address

    def _network_owner(self, container: Any) -> Any:
        kind, _, owner = _mode(container).partition(":")
        return self._client.containers.get(owner) if kind == "container" else container

    def _join(self, container: Any, endpoint: dict[str, Any]) -> None:
        api = self._client.api
        network = endpoint["NetworkID"]
        # From Docker 28 on, the low priority keeps the job's default route, and the names of its own services.
        settings: dict[str, Any] = {"GwPriority": -100}
        if (endpoint.get("IPAMConfig") or {}).get("IPv4Address"):
            # The engine would hand out the lowest free address, which may be the fixed one of a node that is down.
            settings["IPAMConfig"] = {"IPv4Address": _highest_free(api.inspect_network(network), endpoint)}
        self._on_join(network)
        request = {"Container": container.id, "EndpointConfig": settings}  # the SDK cannot set the priority
        api._raise_for_status(api._post_json(api._url("/networks/{0}/connect", network), data=request))


def disconnect(client: Any, container_id: str, network_id: str) -> None:
    """Disconnect a job's container from a network, if it is connected. Raises the SDK's errors.

    Otherwise a stopped container could not start again once the network is removed.
    """
    for container in client.api.containers(all=True, filters={"id": container_id}):
        kind, _, owner = container["HostConfig"]["NetworkMode"].partition(":")
        if kind == "container":
            disconnect(client, owner, network_id)
        for name, endpoint in (container["NetworkSettings"]["Networks"] or {}).items():
            if endpoint["NetworkID"] == network_id:
                client.api.disconnect_container_from_network(container_id, name, force=True)


def _mode(container: Any) -> str:
    return str(container.attrs["HostConfig"].get("NetworkMode"))


def _networks(container: Any) -> dict[str, Any]:
    return dict(sorted((container.attrs["NetworkSettings"]["Networks"] or {}).items()))


def first_address(container: Any, *keys: str, among: Any = ()) -> str:
    """Return the first address under these keys, by default on any network. Raises LabError if there is none."""
    endpoints = [endpoint for name, endpoint in _networks(container).items() if not among or name in among]
    for address in filter(None, (endpoint.get(key) for key in keys for endpoint in endpoints)):
        return str(address)
    raise LabError(f"the container {container.name} has no address: it is not running, or not on any network")


def _highest_free(network: dict[str, Any], endpoint: dict[str, Any]) -> str:
    subnet = ipaddress.ip_network(f"{endpoint['IPAddress']}/{endpoint['IPPrefixLen']}", strict=False)
    used = {endpoint["IPv4Address"].partition("/")[0] for endpoint in network["Containers"].values()}
    used |= {pool.get("Gateway") for pool in network["IPAM"]["Config"]}
    address = subnet.broadcast_address - 1
    while str(address) in used:
        address -= 1
    return str(address)
