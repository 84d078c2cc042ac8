"""Nodes as containers of a Docker engine, by the engine's own SDK. They are read-only, without capabilities, limited,
and on an internal network.

Every container, network and volume is labelled with the run's id, and `remove` finds them by that label. The
controller's process is a label too, so that `laila lab gc` recognises a run whose controller died. Secrets are in a
volume, so the engine need not see this machine's files. A node keeps its container, and with it its volume, when it is
killed and started again.

A node that mounts a network volume has the image images/volumes and the right to mount: root in its container serves
and mounts the volume, and then starts the node as the node's own user. The served data is in a docker volume of the
node.
"""

from __future__ import annotations

import importlib
import platform
import re
import tarfile
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict
from functools import cached_property, partial
from pathlib import Path
from typing import Any, ClassVar, TypeVar

import laila.lab.drivers.docker.containers as containers
import laila.lab.drivers.docker.job_container as job_container
import laila.lab.drivers.docker.podman as podman
import laila.lab.drivers.linux.cgroups as cgroups
import laila.lab.drivers.linux.clock_shift as clock_shift
import laila.lab.drivers.linux.disks as disks
from laila.common.host_port import format_address
from laila.common.line_channel import LineChannel, Output, Program, run_to_end
from laila.errors import BadConfig, LabError, LailaError
from laila.lab.drivers.base import (
    ALIVE,
    DOWN,
    PEER_PORT,
    STATUS_PORT,
    Driver,
    DriverCapabilities,
    Ending,
    FaultCapability,
    Interface,
    NodeAddress,
    NodeState,
    PublishedPort,
    node_environment,
)
from laila.lab.drivers.docker.endpoint import EngineEndpoint
from laila.lab.drivers.docker.engine import (
    CONTROLLER_LABEL,
    JOB_LABEL,
    MODE_LABEL,
    NODE_LABEL,
    RUN_LABEL,
    absent,
    archive,
    connect,
    elsewhere,
    labelled,
    labels_of,
    no_cgroups,
    short,
    tar_of,
)
from laila.lab.drivers.docker.fault_agents import ContainerAgents
from laila.lab.drivers.linux.cgroups import Usage
from laila.lab.polling import wait_until
from laila.lab.remote import supervisor
from laila.lab.run_registry import Run
from laila.lab.topology import VOLUME_KINDS, Topology, VolumeSpec

T = TypeVar("T")
STATE_DIR = "/var/lib/laila"
SECRETS_DIR = "/run/secrets"
SECRET_FILE = f"{SECRETS_DIR}/laila_secret"
CLOCKS_DIR = "/run/laila-clocks"
"""The directory of the library that shifts clocks, and of a file with the shift of each node."""
PLACES = {"state": STATE_DIR, "secret": SECRET_FILE}
NODE_UID = 10001
_STATES = {
    "running": NodeState.RUNNING,
    "stopping": NodeState.RUNNING,
    "paused": NodeState.PAUSED,
    "created": NodeState.ABSENT,
}
_NOT_STARTED = re.compile(rb"OCI runtime exec failed.*|Error: .*: OCI .*")
"""The output of Docker and of podman for a program that could not be started."""
_REMOVAL = {"container": {"force": True, "v": True}, "network": {}, "volume": {"force": True}}


def in_memory(size_mib: int) -> dict[str, str]:
    """The options of a docker volume of limited size in memory, for the node's user."""
    return {"type": "tmpfs", "device": "tmpfs", "o": f"size={size_mib}m,uid={NODE_UID},gid=0,mode=0770"}


class DockerDriver(Driver):
    """See the top of this file."""

    name: ClassVar[str] = "docker"
    capabilities: ClassVar[DriverCapabilities] = DriverCapabilities(volume_kinds=VOLUME_KINDS)
    places: ClassVar[Mapping[str, str]] = PLACES

    def __init__(self, run: Run, topology: Topology) -> None:
        super().__init__(run, topology)
        known = run.facts.get("engine")
        self._engine = connect(endpoint=EngineEndpoint(**known) if known else None)
        if not known and run.path.is_dir():  # later commands find the nodes also under another docker context
            self.note(engine=asdict(self._engine.endpoint))
        self._errors: Any = importlib.import_module("docker.errors")
        self._types: Any = importlib.import_module("docker.types")

    def close(self) -> None:
        """Close the connection to the engine; the nodes stay."""
        self._engine.close()

    # -- the run

    def prepare(self) -> None:
        self._require_images()
        name = self._name("network")
        self._asking(f"make network {name}", lambda: self._engine.networks.create(
            name, driver="bridge", internal=True, check_duplicate=True, labels=self._labels()
        ))  # fmt: skip
        for secret, text in self._new_secrets().items():
            packed = tar_of("laila_secret", text.encode("ascii"), 0o400, NODE_UID)
            self._fill(self._make_volume(f"secret-{secret}"), packed)
        self._prepare_state(self.topology.all_names)
        for spec in self.topology.volumes:
            self._prepare_volume(spec)
        if volume := self._clock_volume():
            self._fill(volume, tar_of(clock_shift.LIBRARY, clock_shift.library(), 0o755, 0))

    def _require_images(self) -> None:
        for image in self.topology.images:
            try:
                self._engine.images.get(image)
            except self._errors.ImageNotFound:
                raise LabError(absent(image)) from None

    def _clock_volume(self) -> str:
        """Make an empty volume for the library that shifts clocks, if the topology asks for it, and return its name.
        When no library for these nodes can be made here, there is no volume, and the run's record says why.
        """
        if not self.topology.clocks:
            return ""
        machine = self._engine.version().get("Arch")
        if not (why := clock_shift.missing()) and machine != clock_shift.MACHINES[platform.machine()]:
            why = f"the engine's machine is {machine}, and no library for it can be made here"
        self.note(clocks=why)
        return "" if why else self._make_volume("clocks")

    def _prepare_state(self, names: Sequence[str]) -> None:
        """Make a volume for each node's state. With a size limit it is a disk, or memory where disks are impossible."""
        size = self.topology.state_mib
        if not size:
            for name in names:
                self._make_volume(f"state-{name}")
            return
        shared = [volume.disk for volume in self.topology.disk_volumes]
        why = self._elsewhere or disks.hindrance() or self.disks.make([*names, *shared], NODE_UID, 0, 0o770)
        for name in names:
            self._make_volume(f"state-{name}", in_memory(size) if why else self._on_disk(name))
        if why:
            self._keep_mounted([self._name(f"state-{name}") for name in names])
        self.note(disks={"kind": disks.TMPFS if why else disks.EXT4, "why": why})

    def _on_disk(self, disk: str) -> dict[str, str]:
        """The options of a docker volume on this disk."""
        return {"type": "ext4", "device": self.disks.attach(disk), "o": disks.OPTIONS}

    def _keep_mounted(self, volumes: Sequence[str]) -> None:
        """Start a container that keeps volumes in memory mounted while their nodes are down."""
        keeper = self._asking("hold the nodes' state", lambda: self._engine.containers.create(
            self.topology.image, entrypoint=["sleep", "infinity"], command=[], labels=self._labels(),
            name=self._name("state.keeper"), network_mode="none", read_only=True, cap_drop=["ALL"],
            volumes=[f"{volume}:/mnt/{number}:ro" for number, volume in enumerate(volumes)],
        ))  # fmt: skip
        self._asking("hold the nodes' state", keeper.start)

    def _prepare_volume(self, spec: VolumeSpec) -> None:
        what = f"volume-{spec.name}"
        if spec.read_only_of:
            self._make_volume(what)  # a mount point, for nodes that mount the volume themselves
        elif spec.size_mib:  # in memory: no engine can limit a volume on its disk
            self._make_volume(what, in_memory(spec.size_mib))
        elif spec in self.topology.disk_volumes and not disks.missing(self.run, self.topology):
            self._make_volume(what, self._on_disk(spec.disk))
        elif not spec.networked:  # the node's user, who is not root, must own it
            self._fill(self._make_volume(what), tar_of(".", b"", 0o755, NODE_UID))
        else:
            for name in self.topology.names:
                if spec.mounted_by(name):
                    self._make_volume(f"storage-{name}")
            key = tar_of(containers.KEY, containers.new_key(), 0o400, 0)
            self._fill(self._make_volume("volume-key"), key)

    def remove(self) -> list[str]:
        supervisor.end_agents(self.run.run_id)
        left = self._disconnect_jobs()
        for kind, one in self._made():
            with suppress(self._errors.DockerException, OSError):  # `remains` lists everything that is left
                if kind == "network" and (job := labels_of(kind, one).get(JOB_LABEL)):
                    job_container.disconnect(self._engine, job, one.id)  # its record may have ended with it
                one.remove(**_REMOVAL[kind])
        self.disks.remove()
        return left + self.remains()

    def _disconnect_jobs(self) -> list[str]:
        """Take containers of the lab itself off the networks that they joined for this run. Returns the failures."""
        left = []
        for job, network in self.run.facts.get("joined", ()):
            try:
                job_container.disconnect(self._engine, job, network)
            except (self._errors.DockerException, OSError) as error:
                left.append(f"container {job[:12]} on network {network[:12]}: {short(error)}")
        return left

    def remains(self) -> list[str]:
        found = [f"{kind} {one.name}" for kind, one in self._made()]
        found += [f"fault agent {pid}" for pid in supervisor.agents_of(self.run.run_id)]
        return sorted(found + self.disks.remains())  # the engine lists in any order

    # -- one node

    def start(self, name: str) -> None:
        self.need(name, DOWN, "start")
        container = self._find(name) or self._asking(f"create {name}", lambda: self._create(name))
        self._launch(name, container.start)

    def _launch(self, name: str, start: Callable[[], None]) -> None:
        self._address_cache.drop(name)
        with self._starting():
            self._asking(f"start {name}", start)
            self._require_own_disk(name)

    def _require_own_disk(self, name: str) -> None:
        if self.lever(FaultCapability.DISK) or self.state(name) is not NodeState.RUNNING:
            return  # there are no disks, or the node has ended already
        if not self.disks.holds(name, self.outside(name)):
            again = "if this machine was rebooted, start a new run"
            raise LabError(f"the state of {name} does not lie on its disk; {again}")

    def stop(self, name: str, grace: float = 10.0) -> int:
        if self.state(name) is NodeState.PAUSED:
            self.resume(name)
        self.need(name, NodeState.RUNNING, "stop")
        container = self._container(name)
        self._asking(f"stop {name}", lambda: container.stop(timeout=max(1, round(grace))))
        code = int(container.wait(timeout=30)["StatusCode"])
        self._address_cache.drop(name)
        return code

    def kill(self, name: str) -> None:
        self.need(name, ALIVE, "kill")
        container = self._container(name)
        self._asking(f"kill {name}", lambda: container.kill("SIGKILL"))
        wait_until(
            lambda: self.state(name) is NodeState.EXITED, 10.0, f"{name} to die of SIGKILL", every=0.02
        )
        self._address_cache.drop(name)

    def pause(self, name: str) -> None:
        self.need(name, NodeState.RUNNING, "pause")
        container = self._container(name)
        if self.topology.network_volume_of(name) and self._as_root(name, containers.HOLD):
            raise LabError(f"cannot pause {name}: a program there waits for its volume and does not stop")
        # A freezer of cgroup v1 sometimes needs another try.
        self._asking(f"pause {name}", container.pause, attempts=5)

    def resume(self, name: str) -> None:
        self.need(name, NodeState.PAUSED, "resume")
        container = self._container(name)
        self._asking(f"resume {name}", container.unpause, attempts=5)
        if self.topology.network_volume_of(name):
            self._as_root(name, containers.LET_GO)

    def state(self, name: str) -> NodeState:
        container = self._find(name)
        return NodeState.ABSENT if container is None else _STATES.get(container.status, NodeState.EXITED)

    def started_at(self, name: str) -> str:
        container = self._find(name)
        return "" if container is None else str(container.attrs["State"]["StartedAt"])

    def logs(self, name: str) -> bytes:
        return self._asking(f"read the log of {name}", lambda: containers.output_of(self._find(name)))

    def timed_logs(self, name: str) -> bytes:
        return self._asking(
            f"read the log of {name}", lambda: containers.output_of(self._find(name), timestamps=True)
        )

    def address(self, name: str) -> NodeAddress:
        """See Driver.address. Raises LabError for a node that does not run."""
        self.need(name, ALIVE, "reach")
        return NodeAddress(containers.host_of(self._engine, self._container(name)), PEER_PORT, STATUS_PORT)

    def _reach(self, name: str, port: int) -> str:
        """The container's own address where the engine runs on this machine or runs the lab too, else the port that it
        publishes.
        """
        self.need(name, ALIVE, "reach")
        container = self._container(name)
        if self._job is not None and port:
            return format_address(self._connect_job(self._job, name), port)
        if not self._elsewhere or not port:
            return format_address(containers.host_of(self._engine, container), port)
        if address := containers.published(container, port, self._engine.endpoint.machine):
            return address
        raise LabError(
            f"port {port} of {name} is not reached from this machine, because {self._elsewhere}: publish it "
            f'(`ports: ["{port}"]`) on a network that is not internal, or run the client beside the node'
        )

    @cached_property
    def _job(self) -> job_container.JobContainer | None:
        """The container in which the lab itself runs, if that is one of this engine."""
        if not (own := job_container.own_id(self._engine)):
            return None

        def joining(network: str) -> None:
            self.note(joined=[*self.run.facts.get("joined", ()), [own, network]])

        return job_container.JobContainer(self._engine, own, joining)

    def _connect_job(self, job: job_container.JobContainer, name: str) -> str:
        """Connect the lab's own container to a running node's network if necessary. Returns the node's address."""
        find = partial(job.address_of, self._container(name))
        return self._asking(f"connect the lab's own container to {name}", find)

    def _local_pid(self, name: str) -> int:
        return 0 if (container := self._find(name)) is None else containers.local_pid(container)

    def door(self, name: str, seen_from: str = "") -> str:
        self.node(name)
        return f"{name}:{PEER_PORT}"

    # -- for faults

    @property
    def _levers(self) -> Mapping[FaultCapability, str | Callable[[], str]]:
        return {
            FaultCapability.CLOCK: lambda: clock_shift.lever(self),
            FaultCapability.DISK: self._missing_disks,
            FaultCapability.PAUSE: lambda: no_cgroups(self._engine),
            FaultCapability.LIMITS: lambda: no_cgroups(self._engine) or podman.no_updates(self._engine),
            FaultCapability.PACKETS: lambda: self.lacks("drop"),
            FaultCapability.MOUNTS: lambda: self.agents.mounts(),
        }

    def lacks(self, feature: str) -> str:
        return self.agents.lacks(feature)

    @cached_property
    def agents(self) -> ContainerAgents:
        """The fault agents of this run's nodes."""
        return ContainerAgents(self._engine, self._labels, self._name, self.run.run_id)

    def ips(self, name: str) -> tuple[str, ...]:
        """See Driver.ips. The addresses on all networks of the node. Raises LabError when there are none."""
        networks = self._container(name).attrs["NetworkSettings"]["Networks"].values()
        found = [place.get(key) for place in networks for key in ("IPAddress", "GlobalIPv6Address")]
        if not (known := tuple(address for address in found if address)):
            raise LabError(f"{name} has no address: it does not run, or is on no network")
        return known

    def interfaces(self, name: str) -> tuple[Interface, ...]:
        return containers.interfaces(self._container(name))

    def published_ports(self, name: str) -> tuple[PublishedPort, ...]:
        return containers.published_ports(self._container(name), loopback=bool(self._elsewhere))

    def agent(self, name: str) -> LineChannel:
        self.need(name, ALIVE, "start a fault agent for")
        if self._job is not None and self.interfaces(name):
            # Later the job could get the address of a node that is down, and the rules of a fault would block it.
            self._connect_job(self._job, name)
        container = self._container(name)
        return self._asking(f"start a fault agent for {name}", lambda: self.agents.open(name, container))

    def _missing_disks(self) -> str:
        if disks.awaited(self.run, self.topology) and self._elsewhere:
            return self._elsewhere
        return disks.missing(self.run, self.topology)

    @cached_property
    def _elsewhere(self) -> str:
        return elsewhere(self._engine)

    def outside(self, name: str, path: str = "") -> Path:
        self.node(name)
        if why := self._elsewhere:
            raise LabError(f"the files of {name} are not visible from here: {why}")
        return Path(f"/proc/{self._pid(name)}/root{path or self.state_path(name)}")

    def _pid(self, name: str) -> int:
        """The pid of the node's main process on this machine. Raises LabError for a node that does not run."""
        if not (pid := int(self._container(name).attrs["State"]["Pid"])):
            raise LabError(f"{name} does not run, and is visible from outside only while it runs")
        return pid

    def ending(self, name: str) -> Ending:
        self.need(name, NodeState.EXITED, "read the exit code of")
        state = self._container(name).attrs["State"]
        if state["Status"] == "running":  # a start resets the exit code
            raise LabError(f"cannot read the exit code of {name}: it has just been restarted")
        return Ending(int(state["ExitCode"]), bool(state["OOMKilled"]))

    def set_clock(self, name: str, shift: bytes) -> None:
        if why := self.lever(FaultCapability.CLOCK):
            raise LabError(f"{name}: {why}")
        container, packed = self._container(name), tar_of(name, shift, 0o644, 0)
        self._asking(f"shift the clock of {name}", lambda: container.put_archive(CLOCKS_DIR, packed))

    def usage(self, name: str) -> Usage:
        self.need(name, NodeState.RUNNING, "read the usage of")
        ask = partial(containers.usage_of, self._engine.api, self._container(name).id)
        return self._asking(f"read the usage of {name}", ask)

    def limit(
        self, name: str, *, memory: int | None = None, swap: int | None = None, pids: int | None = None
    ) -> None:
        ask = partial(containers.set_limits, self._engine.api, self._container(name).id, memory, swap, pids)
        self._asking(f"limit {name}", ask)

    def slow_disk(self, name: str, rate: int) -> None:
        if why := self.lever(FaultCapability.SLOW_DISK):
            raise LabError(f"{name}: {why}")
        if rate or self.state(name) in ALIVE:  # else its control group is gone
            cgroups.slow(self._pid(name), self.disks.number(name), rate)

    # -- beside a node

    def exec(self, name: str, argv: Sequence[str], *, timeout: float = 30.0) -> Output:
        output = super().exec(name, argv, timeout=timeout)
        if output.code in (126, 127) and (said := _NOT_STARTED.match(output.stdout or output.stderr)):
            raise LabError(f"cannot run {argv[0]!r}: {said[0].decode('utf-8', 'replace').strip()}")
        return output

    def exec_at_state(self, name: str, argv: Sequence[str], *, timeout: float = 30.0) -> Output:
        """See Driver.exec_at_state. The program runs in another container, with the node's image and volumes."""
        container, place = self._container(name), self.state_path(name)
        if not containers.on_volume(container, place):
            raise LabError(
                f"{place} of {name} is not on a volume, so it can be changed only while the node runs; mount one there"
            )
        user = None if self.topology.network_volume_of(name) is None else f"{NODE_UID}:0"
        run = partial(containers.run_on_volumes, self._engine, container, argv, timeout, user, self._labels())
        return self._asking(f"run {argv[0]!r} on the volumes of {name}", run)

    def _started(self, name: str, argv: Sequence[str], *, stdin: bool, **more: Any) -> Program:
        """See Driver._started. It runs as the node's own user, also when root mounts a network volume. `more` are
        arguments of ContainerProgram.
        """
        self.need(name, NodeState.RUNNING, "run a program beside")
        user = "" if self.topology.network_volume_of(name) is None else f"{NODE_UID}:0"
        words = {"stdin": stdin, "user": user, **more}
        start = partial(containers.ContainerProgram, self._engine.api, self._container(name).id, argv)
        return self._asking(f"run {argv[0]!r} beside {name}", lambda: start(**words))

    def write(self, name: str, path: str, data: bytes) -> None:
        """See Driver.write. An existing file keeps its owner and mode. In a laila node a new one is the node's own."""
        target, container = self._state_path(name, path), self._container(name)
        parent, _, file = target.rpartition("/")

        def put() -> None:
            try:
                info, _ = containers.fetch(container, target)
            except self._errors.NotFound:
                info = tarfile.TarInfo(file)
                if not self.topology.foreign:
                    info.uid, info.gid, info.mode = NODE_UID, NODE_UID, 0o600
            container.put_archive(parent, archive(info, data))

        self._asking(f"write {path} of {name}", put)

    def read(self, name: str, path: str) -> bytes:
        target, container = self._state_path(name, path), self._container(name)
        _, data = self._asking(f"read {path} of {name}", lambda: containers.fetch(container, target))
        if data is None:
            raise LabError(f"cannot read {path} of {name}: it is no file")
        return data

    def describe(self) -> dict[str, str]:
        images = [f"{image} {self._engine.images.get(image).short_id}" for image in self.topology.images]
        return {"nodes are": "containers", **self._engine_facts(images)}

    def _engine_facts(self, images: Iterable[str]) -> dict[str, str]:
        version = self._engine.version()
        name = "podman " if podman.version(self._engine) else ""
        return {
            "engine": f"{name}{version.get('Version')} ({version.get('Os')}/{version.get('Arch')})",
            "engine at": str(self._engine.endpoint),
            "image": ", ".join(images),
            "kernel": str(version.get("KernelVersion")),
        }

    # -- inside

    def _name(self, what: str) -> str:
        return f"laila-{self.run.run_id}-{what}"

    def _labels(self, **more: str) -> dict[str, str]:
        return {
            RUN_LABEL: self.run.run_id,
            MODE_LABEL: self.run.mode,
            CONTROLLER_LABEL: str(self.run.controller),
            **({} if self._job is None else {JOB_LABEL: self._job.id}),
            **more,
        }

    def _made(self) -> Iterator[tuple[str, Any]]:
        """This run's containers, networks and volumes, each with its kind."""
        return labelled(self._engine, f"{RUN_LABEL}={self.run.run_id}")

    def _find(self, name: str) -> Any | None:
        try:
            return self._engine.containers.get(self._name(self.node(name).name))
        except self._errors.NotFound:
            return None

    def _container(self, name: str) -> Any:
        if (container := self._find(name)) is None:
            raise LabError(f"{name} was never started")
        return container

    def _create(self, name: str) -> Any:
        spec, limits = self.node(name), self.topology.resources
        volumes = [
            f"{self._name(f'state-{name}')}:{STATE_DIR}:rw",
            f"{self._name(f'secret-{spec.secret}')}:{SECRETS_DIR}:ro",
        ]
        if clock_shift.made(self.run):
            volumes.append(f"{self._name('clocks')}:{CLOCKS_DIR}:rw")
        for volume in self.topology.volumes_of(name):
            if volume.read_only_of:
                # Of a network volume it is only the mount point, where the node mounts the volume itself.
                own = self.volume(name, volume.read_only_of).networked
                which = volume.name if own else volume.read_only_of
                volumes.append(f"{self._name(f'volume-{which}')}:{volume.at}:{'rw' if own else 'ro'}")
            elif not volume.networked:
                volumes.append(f"{self._name(f'volume-{volume.name}')}:{volume.at}:rw")
        if self.topology.network_volume_of(name):
            volumes.append(f"{self._name(f'storage-{name}')}:{containers.STORAGE_DIR}:rw")
            volumes.append(f"{self._name('volume-key')}:{containers.KEY_DIR}:ro")
        network = self._name("network")
        return self._engine.containers.create(
            self.topology.image_of(name),
            name=self._name(name),
            hostname=name,
            labels=self._labels(**{NODE_LABEL: name}),
            environment=self._environment(name),
            volumes=volumes,
            network=network,
            networking_config={
                network: self._types.EndpointConfig(self._engine.api._version, aliases=[name])
            },
            **self._security(name),
            mem_limit=f"{limits.memory_mib}m",
            nano_cpus=round(limits.cpus * 1e9),
            pids_limit=limits.pids,
            # The lab asks the node itself; a check of the engine's costs a program's start every few seconds.
            healthcheck={"test": ["NONE"]},
        )

    def _security(self, name: str) -> dict[str, Any]:
        """The security options of a container: no rights, except to mount by FUSE when the node has a network
        volume.
        """
        tmpfs = {"/tmp": "size=64m,mode=1777"}  # noqa: S108  a tmpfs of the container's own
        options: dict[str, Any] = {"read_only": True, "tmpfs": tmpfs, "security_opt": ["no-new-privileges"]}
        if self.topology.network_volume_of(name) is None:
            return {**options, "cap_drop": ["ALL"]}
        tmpfs |= {"/run": "size=16m,mode=0755", "/var/log": "size=64m,mode=0755"}
        options["security_opt"].append("apparmor=unconfined")  # AppArmor's default profile forbids mount
        return {**options, "cap_add": ["SYS_ADMIN"], "devices": ["/dev/fuse"]}

    def _as_root(self, name: str, argv: Sequence[str]) -> int:
        """Run a program in a running container as root, and return its exit code."""
        program = self._started(name, argv, stdin=False, user=containers.ROOT)
        return run_to_end(program, 30.0, f"`{' '.join(argv)}` beside {name}").code

    def _environment(self, name: str) -> dict[str, str]:
        settings = node_environment(self.topology, name, self.door, PLACES)
        return settings | containers.volume_settings(self.topology, name) | self._clock_settings(name)

    def _clock_settings(self, name: str) -> dict[str, str]:
        """The environment variables for shifted clocks; empty when clocks cannot be shifted."""
        if not clock_shift.made(self.run):
            return {}
        return clock_shift.environment(f"{CLOCKS_DIR}/{clock_shift.LIBRARY}", f"{CLOCKS_DIR}/{name}")

    def _make_volume(self, what: str, options: dict[str, str] | None = None) -> str:
        """Make a volume and return its name. `options` are the engine's options for its file system."""
        name = self._name(what)
        self._engine.volumes.create(
            name, driver_opts=podman.volume_options(self._engine, options), labels=self._labels()
        )
        return name

    def _fill(self, volume: str, archive: bytes) -> None:
        """Unpack an archive into a volume, by a container that is never started."""
        filler = self._asking(f"fill volume {volume}", lambda: self._engine.containers.create(
            self.topology.image, labels=self._labels(), volumes={volume: {"bind": "/mnt/fill", "mode": "rw"}},
            network_mode="none",
        ))  # fmt: skip
        try:
            self._asking(f"fill volume {volume}", lambda: filler.put_archive("/mnt/fill", archive))
        finally:
            filler.remove(force=True)

    def _state_path(self, name: str, path: str) -> str:
        if path.startswith("/") or ".." in path.split("/"):
            raise LabError(f"{path!r} is not inside the state directory of {name}")
        return f"{self.state_path(name)}/{path}"

    def _asking(self, doing: str, ask: Callable[[], T], *, attempts: int = 1) -> T:
        """Send a request to the engine. Its errors become a LabError that says what the engine could not do."""
        for attempt in range(1, attempts + 1):
            try:
                return ask()
            except LailaError:
                raise  # laila's own errors, some of which are OSErrors too
            except (self._errors.DockerException, OSError) as error:
                if attempt == attempts:
                    raise LabError(f"the engine could not {doing}: {short(error)}") from error
                time.sleep(0.2 * attempt)
        raise BadConfig(f"attempts must be 1 or more, not {attempts}")
