"""The docker driver: one container per node, created from the topology through the Docker SDK.

The containers are read-only, have no capabilities, have resource limits, and are on an internal network. A node's files
are stored in a volume, so the engine does not need to see this machine's files. A node that is killed and restarted
keeps its container, and with it its volume.

A node that mounts a network volume runs the `volumes_image` and is allowed to mount. Root in its container
serves and mounts the volume, and then starts the node as an ordinary user. The served data is in a Docker volume.
"""

from __future__ import annotations

import importlib
import io
import tarfile
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

from laila.lab.drivers import launch
from laila.lab.drivers.base import (
    DOWN,
    NodeAddress,
    record,
    require_state,
    topology_storage,
)
from laila.lab.drivers.capabilities import Clients, SdkOutput
from laila.lab.drivers.docker import containers
from laila.lab.drivers.docker.capabilities import container_capabilities
from laila.lab.drivers.docker.clients import ContainerClients
from laila.lab.drivers.docker.engine import NODE_LABEL, find_image, tar_of
from laila.lab.drivers.docker.nodes import ContainerDriver
from laila.lab.drivers.docker.run_engine import CLOCKS_DIR, FILES_DIR, SDK_DIR, tmpfs_options
from laila.lab.drivers.docker.sdk_output import SdkVolume
from laila.lab.drivers.linux import clock_shift, disks
from laila.lab.drivers.run_registry import Run
from laila.lab.topology import VOLUME_KINDS, NodeSpec, Topology, VolumeSpec


class DockerDriver(ContainerDriver):
    """Runs each node in a container that the lab creates."""

    name = "docker"
    volume_kinds = VOLUME_KINDS

    def __init__(self, run: Run, topology: Topology) -> None:
        super().__init__(run, topology)
        self._capabilities = container_capabilities(self, partial(topology_storage, self))
        self._capabilities[Clients] = ContainerClients(self, self._local_clients)
        self._sdk_volume = SdkVolume(self.engine)
        self._capabilities[SdkOutput] = self._sdk_volume

    # -- the run

    def prepare(self) -> None:
        engine = self.engine
        engine.require_images()
        name = engine.name("network")
        engine.request(f"create network {name}", lambda: engine.client.networks.create(
            name, driver="bridge", internal=True, check_duplicate=True, labels=engine.labels()
        ))  # fmt: skip
        contents = launch.RunFiles()
        for node in self.topology.all_nodes:
            if node.files and self._files_volume(node) == f"files-{node.name}":
                self._fill(
                    engine.create_volume(f"files-{node.name}"), _pack(contents.of(node), self.topology.user)
                )
        self._prepare_state(self.topology.all_names)
        for spec in self.topology.volumes:
            self._prepare_volume(spec)
        self._sdk_volume.create()
        self._sdk_volume.prepare(self.topology.all_names, self.topology.image_of(self.topology.names[0]))
        if volume := engine.create_clock_volume():
            self._fill(volume, tar_of(clock_shift.LIBRARY, clock_shift.library(), 0o755, 0))

    def remove(self) -> list[str]:
        self._local_clients.kill_all()
        return self.engine.remove()

    def describe(self) -> dict[str, str]:
        images = {name: find_image(self.engine.client, name) for name in self.topology.images}
        versions = [f"{name} {image.short_id if image else '(missing)'}" for name, image in images.items()]
        return {"nodes are": "containers", **self.engine.describe(versions)}

    # -- nodes

    def start(self, name: str) -> None:
        require_state(self, name, DOWN, "start")
        container = self.find(name) or self.engine.request(f"create {name}", lambda: self._create(name))
        self.launch(name, container.start)

    def stop(self, name: str, grace: float = 10.0) -> int:
        return self.stop_container(name, grace)

    def kill(self, name: str) -> None:
        self.kill_container(name)

    def main_pid(self, name: str) -> int:
        return 1  # each container has its own pid namespace

    def address(self, name: str) -> NodeAddress:
        return NodeAddress(self.host(name), self.topology.node(name).ports)

    def peer_address(self, name: str, seen_from: str = "") -> str:
        return f"{name}:{self.topology.node(name).port}"

    def state_path(self, name: str) -> str:
        return launch.container_state(self.topology.node(name))

    # -- creating volumes

    def _prepare_state(self, names: Sequence[str]) -> None:
        """Create a volume for each node's state. With a size limit it is a disk, or a tmpfs if that is impossible."""
        engine = self.engine
        size = self.topology.state_mib
        if not size:
            for name in names:
                engine.create_volume(f"state-{name}")
            return
        shared = [volume.disk for volume in self.topology.disk_volumes]
        why = engine.create_disks([*names, *shared], 0o770)
        for name in names:
            engine.create_volume(
                f"state-{name}", tmpfs_options(size, self.topology.user) if why else engine.disk_options(name)
            )
        if why:
            self._keep_mounted([engine.name(f"state-{name}") for name in names])
        record(self, disks={"kind": disks.TMPFS if why else disks.EXT4, "why": why})

    def _keep_mounted(self, volumes: Sequence[str]) -> None:
        """Start a container that keeps tmpfs volumes mounted, so that they keep their data while a node is down."""
        engine = self.engine
        action = "keep the nodes' state mounted"
        keeper = engine.request(action, lambda: engine.client.containers.create(
            self.topology.image, entrypoint=["sleep", "infinity"], command=[], labels=engine.labels(),
            name=engine.name("state.keeper"), network_mode="none", read_only=True, cap_drop=["ALL"],
            volumes=[f"{volume}:/mnt/{number}:ro" for number, volume in enumerate(volumes)],
        ))  # fmt: skip
        engine.request(action, keeper.start)

    def _prepare_volume(self, spec: VolumeSpec) -> None:
        create = self.engine.create_volume
        suffix = f"volume-{spec.name}"
        if spec.read_only_of:
            create(suffix)  # a mount point, for nodes that mount the volume themselves
        elif spec.size_mib:  # in memory, because no engine can limit the size of a volume on its disk
            create(suffix, tmpfs_options(spec.size_mib, self.topology.user))
        elif spec in self.topology.disk_volumes and not disks.no_disks_reason(self.run, self.topology):
            create(suffix, self.engine.disk_options(spec.disk))
        elif not spec.networked:  # it must belong to the node's user, who is not root
            # Engines ignore the owner of `.` in an archive, and podman 6 then leaves the volume to root.
            self._fill(create(suffix), tar_of("fill", None, 0o755, self.topology.user), at="/mnt")
        else:
            for name in self.topology.names:
                if spec.mounted_by(name):
                    create(f"storage-{name}")
            self._fill(create("volume-key"), tar_of(containers.KEY, containers.new_key(), 0o400, 0))

    def _fill(self, volume: str, archive: bytes, at: str = "/mnt/fill") -> None:
        """Unpack an archive while a volume is at /mnt/fill, through a container that is never started."""
        engine = self.engine
        action = f"fill volume {volume}"
        helper = engine.request(action, lambda: engine.client.containers.create(
            self.topology.image, labels=engine.labels(), volumes={volume: {"bind": "/mnt/fill", "mode": "rw"}},
            network_mode="none",
        ))  # fmt: skip
        try:
            engine.request(action, lambda: helper.put_archive(at, archive))
        finally:
            helper.remove(force=True)

    # -- creating containers

    def find(self, name: str) -> Any | None:
        try:
            return self.engine.client.containers.get(self.engine.name(self.topology.node(name).name))
        except self.engine.errors.NotFound:
            return None

    def _create(self, name: str) -> Any:
        engine = self.engine
        limits = self.topology.resources
        memory_mib = limits.memory_mib
        if disks.in_memory(self.run):
            memory_mib += self.topology.state_mib  # or the kernel would kill the node before its disk is full
        network = engine.name("network")
        types = importlib.import_module("docker.types")
        return engine.client.containers.create(
            self.topology.image_of(name),
            name=engine.name(name),
            hostname=name,
            labels=engine.labels(**{NODE_LABEL: name}),
            **self._command_options(name),
            environment=self._environment(name),
            volumes=self._mounts(name),
            network=network,
            networking_config={network: types.EndpointConfig(engine.client.api._version, aliases=[name])},
            **self._security_options(name),
            mem_limit=f"{memory_mib}m",
            nano_cpus=round(limits.cpus * 1e9),
            pids_limit=limits.pids,
            # The lab probes the node itself. The engine's health check would start a process every few seconds.
            healthcheck={"test": ["NONE"]},
        )

    def _command_options(self, name: str) -> dict[str, Any]:
        """Return the options that make a container run the node's command.

        The node's command replaces the image's entrypoint, unless the image already ends up running it.
        """
        argv = launch.command(self.topology, name, launch.Layout(FILES_DIR, self.peer_address))
        config = self.engine.client.images.get(self.topology.image_of(name)).attrs["Config"]
        default = [*(config.get("Entrypoint") or ()), *(config.get("Cmd") or ())]
        return {} if default[-len(argv) :] == argv else {"entrypoint": argv, "command": []}

    def _files_volume(self, node: NodeSpec) -> str:
        """Return the name of the volume with a node's files.

        Nodes with the same files share a volume, because filling one takes a container.
        """
        first = next(other for other in self.topology.all_nodes if other.files == node.files)
        return f"files-{first.name}"

    def _mounts(self, name: str) -> list[str]:
        """The volumes of a node's container, each as `VOLUME:PATH:MODE`."""
        named = self.engine.name
        node = self.topology.node(name)
        mounts = [f"{named(f'state-{name}')}:{launch.container_state(node)}:rw"]
        mounts.append(f"{self._sdk_volume.name}:{SDK_DIR}:rw")
        if node.files:
            mounts.append(f"{named(self._files_volume(node))}:{FILES_DIR}:ro")
        if clock_shift.enabled(self.run):
            mounts.append(f"{named('clocks')}:{CLOCKS_DIR}:rw")
        for volume in self.topology.volumes_of(name):
            if volume.read_only_of:
                # For a network volume this is only the mount point; the node mounts the volume itself.
                networked = self.files.volume(name, volume.read_only_of).networked
                source = volume.name if networked else volume.read_only_of
                mounts.append(f"{named(f'volume-{source}')}:{volume.at}:{'rw' if networked else 'ro'}")
            elif not volume.networked:
                mounts.append(f"{named(f'volume-{volume.name}')}:{volume.at}:rw")
        if self.topology.network_volume_of(name):
            mounts.append(f"{named(f'storage-{name}')}:{containers.STORAGE_DIR}:rw")
            mounts.append(f"{named('volume-key')}:{containers.KEY_DIR}:ro")
        return mounts

    def _security_options(self, name: str) -> dict[str, Any]:
        """Return the options that leave a container no privileges, except for the FUSE mount of a network volume."""
        tmpfs = {"/tmp": "size=64m,mode=1777"}  # noqa: S108  the container's own tmpfs
        options: dict[str, Any] = {"read_only": True, "tmpfs": tmpfs, "security_opt": ["no-new-privileges"]}
        if self.topology.network_volume_of(name) is None:
            return {**options, "cap_drop": ["ALL"]}
        tmpfs |= {"/run": "size=16m,mode=0755", "/var/log": "size=64m,mode=0755"}
        options["security_opt"].append("apparmor=unconfined")  # AppArmor's default profile forbids mount
        return {**options, "cap_add": ["SYS_ADMIN"], "devices": ["/dev/fuse"]}

    def _environment(self, name: str) -> dict[str, str]:
        environment = launch.environment(self.topology, name, launch.Layout(FILES_DIR, self.peer_address))
        environment |= containers.volume_environment(self.topology, name)
        environment |= launch.sdk_environment(environment, SdkVolume.path(name))
        return environment | self.engine.clock_environment(name)


def _pack(files: Mapping[str, launch.NodeFile], uid: int) -> bytes:
    """Return an archive of read-only files. Only their owner can read them, unless the image's user is unknown."""
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        for name, file in files.items():
            info = tarfile.TarInfo(name)
            info.size = len(file.data)
            info.uid = uid
            info.gid = uid
            info.mode = (0o555 if file.executable else 0o444) & (0o700 if uid else 0o777)
            archive.addfile(info, io.BytesIO(file.data))
    return buffer.getvalue()
