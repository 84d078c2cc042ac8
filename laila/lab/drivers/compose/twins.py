"""Containers of the nodes' image in which the lab's programs run as one of the user's services would.

A twin is on the service's networks. It may also have its volumes, its user and its capabilities. The service's own
image may lack the lab's programs, and its container ends with each restart, so nothing runs in there.
"""

from __future__ import annotations

import secrets
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import PurePosixPath
from typing import Any

from laila.lab.drivers.docker import containers
from laila.lab.drivers.docker.engine import NO_OWN_NETWORK, is_rootless
from laila.lab.drivers.docker.run_engine import FIREWALL_DIR, LAB_MOUNTS, RunEngine
from laila.system.line_channel import LineChannel
from laila.system.runtime.concurrency import in_parallel


class Twins:
    """Starts twins, and removes those that would keep a part of the project alive. Methods raise LabError."""

    def __init__(self, engine: RunEngine) -> None:
        self._engine = engine
        self._with_volumes: list[Any] = []
        self._guests: list[Any] = []
        """The twins that are in the network namespace of a service."""

    def open(
        self,
        argv: Sequence[str],
        image: str,
        model: Any,
        networks: Mapping[str, Any] | None = None,
        *,
        with_volumes: bool = False,
    ) -> LineChannel:
        """Start a program in a twin of the container `model`, on its networks or else on these."""
        start = partial(self._start, argv, image, model, networks, with_volumes)
        return LineChannel(self._engine.request(f"start a container like {model.name}", start))

    def remove(self, *, with_volumes: bool) -> None:
        """Remove those in a service's namespace, and `with_volumes` also those that keep a volume mounted."""
        twins = {twin.id: twin for twin in self._guests + (self._with_volumes if with_volumes else [])}
        self._guests = []
        self._with_volumes = [twin for twin in self._with_volumes if twin.id not in twins]
        remove = partial(in_parallel, lambda twin: twin.remove(force=True), twins.values())
        self._engine.request("remove the containers of its clients", remove)

    def _start(
        self,
        argv: Sequence[str],
        image: str,
        model: Any,
        networks: Mapping[str, Any] | None,
        with_volumes: bool,
    ) -> containers.ContainerProgram:
        client = self._engine.client
        settings = model.attrs["HostConfig"]
        mode = settings["NetworkMode"]
        has_own_network = networks is not None or not mode.startswith(NO_OWN_NETWORK)
        networks = networks or model.attrs["NetworkSettings"]["Networks"]
        rights: dict[str, Any] = {"cap_drop": ["ALL"]}
        if with_volumes:
            rights = {
                "mounts": _mounts_of(model),
                "cap_drop": settings.get("CapDrop"),
                "cap_add": settings.get("CapAdd"),
                **self._user_of(model),
            }
        twin = client.containers.create(
            image,
            entrypoint=["sleep", "infinity"],
            name=self._engine.name(f"application-{secrets.token_hex(3)}"),
            labels=self._engine.labels(),
            working_dir="/",
            network_mode=next(iter(networks)) if has_own_network else mode,
            extra_hosts=settings.get("ExtraHosts") or None,
            dns=settings.get("Dns") or None,
            dns_search=settings.get("DnsSearch") or None,
            healthcheck={"test": ["NONE"]},
            security_opt=["no-new-privileges"],
            **rights,
        )
        if with_volumes:
            self._with_volumes.append(twin)
        if not has_own_network:
            self._guests.append(twin)
        else:
            # The SDK takes the links of a network only when it connects a container.
            client.api.disconnect_container_from_network(twin.id, next(iter(networks)))
            for network, endpoint in networks.items():
                links = [tuple(link.split(":", 1)) for link in endpoint.get("Links") or ()]
                client.api.connect_container_to_network(twin.id, network, links=links or None)
        twin.start()
        return containers.ContainerProgram(client.api, twin.id, argv)

    def _user_of(self, model: Any) -> dict[str, Any]:
        """Return the user and the groups of a service's program. Its entrypoint may have given up root."""
        info = self._engine.client.info()
        has_host_ids = not is_rootless(info) and "name=userns" not in str(info.get("SecurityOptions"))
        if has_host_ids:
            with suppress(
                self._engine.errors.APIError, ValueError
            ):  # it has exited, or the engine has no `ps`
                processes = model.top(ps_args="-o pid,uid,gid,supgid")["Processes"] or ()
                uid, gid, groups = max((int(uid), gid, groups) for _, uid, gid, groups in processes)
                return {
                    "user": f"{uid}:{gid}",
                    "group_add": [one for one in groups.split(",") if one.isdecimal()],
                }
        user = model.attrs["Config"].get("User") or "0"
        groups = [one for one in model.attrs["HostConfig"].get("GroupAdd") or () if one.isdecimal()]
        # Only the service's image knows its users by name.
        return {"user": user if user.replace(":", "").isdecimal() else "0", "group_add": groups}


def volumes_of(container: Any) -> dict[str, PurePosixPath]:
    """Return the directory of the engine's machine at each mount point of a container, but for the lab's own."""
    parts = _subpaths(container)
    return {
        mount["Destination"]: PurePosixPath(mount["Source"], parts.get(mount["Destination"], ""))
        for mount in container.attrs["Mounts"]
        if mount["Type"] in ("volume", "bind") and mount["Destination"] not in (*LAB_MOUNTS, FIREWALL_DIR)
    }


def _mounts_of(container: Any) -> list[dict[str, Any]]:
    """Return a container's volumes and bind mounts, for another. Docker's `volumes_from` fails on a tmpfs."""
    parts = _subpaths(container)
    mounts = []
    for mount in container.attrs["Mounts"]:
        point = mount["Destination"]
        common = {"Type": mount["Type"], "Target": point, "ReadOnly": not mount["RW"]}
        if mount["Type"] == "bind":
            mounts.append({**common, "Source": mount["Source"]})
        elif mount["Type"] == "volume":
            options = {"NoCopy": True, "Subpath": parts.get(point, "")}
            mounts.append({**common, "Source": mount["Name"], "VolumeOptions": options})
    return mounts


def _subpaths(container: Any) -> dict[str, str]:
    return {
        mount["Target"]: (mount.get("VolumeOptions") or {}).get("Subpath", "")
        for mount in container.attrs["HostConfig"].get("Mounts") or ()
    }
