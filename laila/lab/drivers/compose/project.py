"""The compose project of a run: made from a compose file and the additions of the topology.

Afterwards containers are found by compose's own labels, and everything is removed by the run's labels. Only services
with hooks or inline files still need compose.
"""

from __future__ import annotations

import ipaddress
import json
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import closing, suppress
from functools import cached_property, partial
from pathlib import Path
from typing import Any

import laila.lab.drivers.compose.disks as compose_disks
import laila.lab.drivers.compose.file as compose_file
import laila.lab.drivers.compose.ports as compose_ports
import laila.lab.drivers.docker.podman as podman
import laila.lab.drivers.linux.clock_shift as clock_shift
import laila.lab.drivers.linux.disks as disks
from laila.errors import BadConfig, LabError
from laila.lab.drivers.base import PEER_PORT, STATUS_PORT, Storage, node_environment
from laila.lab.drivers.compose.file import ONE_OFF_LABEL, PROJECT_LABEL, SERVICE_LABEL, Table
from laila.lab.drivers.docker.driver import (
    CLOCKS_DIR,
    NODE_UID,
    PLACES,
    SECRET_FILE,
    STATE_DIR,
    DockerDriver,
    in_memory,
)
from laila.lab.drivers.docker.engine import NODE_LABEL, connect, has_start_interval, tar_of
from laila.lab.drivers.docker.job_container import in_container
from laila.lab.remote import supervisor
from laila.lab.run_registry import Run
from laila.lab.topology import HERE, Topology

_FOR_THE_FILE = "main"
"""The name of the secret that compose files get by the variable LAILA_SECRET_FILE."""
_CLOCKS = "laila-lab-clocks"
_PRELOAD = "LD_PRELOAD"
SHIPPED_FILES = Path(__file__).parents[4] / "compose"
"""The directory of laila's compose files. It is part of laila's sources, not of the package, like the Dockerfile of the
nodes' image.
"""
SHIPPED = ("replicated", "shared-volume")
STRANGER = "stranger"
_STATE = "laila-lab-stranger"
_KEPT = (
    "image",
    "networks",
    "read_only",
    "tmpfs",
    "cap_drop",
    "security_opt",
    "deploy",
    "user",
    "init",
    "healthcheck",
)
"""The settings that the stranger copies from another node."""


class ComposeProject(DockerDriver):
    """The part of the compose driver that makes a project and finds its containers."""

    def __init__(self, run: Run, topology: Topology) -> None:
        super().__init__(run, topology)
        self.project = topology.attach or f"laila-{run.run_id}"
        self._host_reference = ""
        """Why the project keeps its fixed host ports; empty when they are moved."""

    def _make(self) -> None:
        """Make the whole project, without starting it."""
        table = self._fitted()
        supervisor.write_whole(self._written, json.dumps(table, indent=1))
        try:
            self._compose(f"make the project {self.project}", ["create"], compose_file.MAKING)
        except LabError as error:
            if why := self._subnet_in_use(table):
                raise LabError(why) from error
            if missing := self._missing_images(table):
                raise LabError(f"{error}; the engine lacks the image {', '.join(missing)}") from error
            raise
        self._require_free_ports(table)
        if clock_shift.made(self.run):  # a volume can be filled only when a container mounts it
            container = self._container(self.topology.names[0])
            library = tar_of(clock_shift.LIBRARY, clock_shift.library(), 0o755, 0)
            self._asking("fill the volume of clocks", lambda: container.put_archive(CLOCKS_DIR, library))

    def _compose(self, doing: str, words: Sequence[str], timeout: float) -> None:
        """Run a command of compose on this project. Raises LabError with compose's own message.

        The directory is that of the user's files, because the `.env` there may have the values of secrets.
        """
        directory = compose_file.directory(compose_files(self.topology))
        project = ["-p", self.project, "--project-directory", directory, "-f", str(self._written)]
        _, why = compose_file.run([*project, *words], timeout, {supervisor.RUN: self.run.run_id})
        if why:
            raise LabError(f"compose could not {doing}: {why}")

    def _require_free_ports(self, table: Table) -> None:
        """Raises LabError when somebody else has a fixed host port that the project keeps. The engine would refuse only
        the service that publishes it, and others may have dialed it by then. The containers must exist already, so that
        of two runs that begin together at least one sees the other.
        """
        if not (ports := compose_ports.fixed_ports(table)):
            return
        find = partial(compose_ports.conflict, self._engine, ports, self.project)
        if conflict := self._asking("list its containers", find):
            raise LabError(
                f"{conflict}. The lab cannot move that port, because {self._host_reference}: a node that dials the "
                "host would work on the wrong system. Free the port, or use `attach` to test a running project; if no "
                "service dials it, take its number out of `ports`"
            )

    def _missing_images(self, table: Table) -> list[str]:
        """The images of the services that the engine does not have: the error of a pull may name only a registry."""
        missing = []
        for image in sorted({one["image"] for one in table["services"].values() if one.get("image")}):
            with suppress(self._errors.DockerException, OSError):
                try:
                    self._engine.images.get(image)
                except self._errors.NotFound:
                    missing.append(image)
        return missing

    def _subnet_in_use(self, table: Table) -> str:
        """Which network of the engine overlaps a fixed subnet of the project, and what to do; empty when none does.

        The lab does not move a subnet, because its addresses may also stand in images and mounted files.
        """
        for other in self._asking("list its networks", self._engine.networks.list):
            project = (other.attrs.get("Labels") or {}).get(PROJECT_LABEL)
            used = _subnets((other.attrs.get("IPAM") or {}).get("Config"), "Subnet")
            for name, network in (table.get("networks") or {}).items() if project != self.project else ():
                for subnet in _subnets((network.get("ipam") or {}).get("config"), "subnet"):
                    if any(subnet.overlaps(one) for one in used):
                        whose = f" of the compose project {project}" if project else ""
                        return (
                            f"the network {name} has the fixed subnet {subnet}, which overlaps the network "
                            f"{other.name}{whose}: wait until that one is removed, or choose another subnet"
                        )
        return ""

    # -- the file

    @property
    def _written(self) -> Path:
        """The adapted compose file of this run. Only its owner can read it, because it may hold passwords."""
        return self.run.path / "compose.json"

    @cached_property
    def _services(self) -> dict[str, Any]:
        """The services of the project; empty for a project that this run did not make."""
        return dict(supervisor.read_json(self._written).get("services", {}))

    def _fitted(self) -> Table:
        """The table of the compose file, adapted to this run."""
        topology, own = self.topology, not self.topology.foreign
        keys = self._make_keys() if own else {}
        said = {"LAILA_SECRET_FILE": str(keys[_FOR_THE_FILE]), "LAILA_IMAGE": topology.image} if own else {}
        table = read_services(compose_files(topology), topology, said)
        names = {self._service(name): name for name in topology.names}
        if own:
            if not topology.compose:
                self._require_images()
                table = compose_file.without(table, set(table["services"]) - set(names))
                agree(table, topology)
            add_stranger(table, topology, self._service(topology.names[0]), partial(_door, table, names))
            for name, path in keys.items():
                table.setdefault("secrets", {})[f"laila-lab-{name}"] = {"file": str(path)}
            names[STRANGER] = topology.stranger.name
        client = topology.client
        publish = client.port if client is not None and client.where == HERE else 0
        labels = {service: {NODE_LABEL: name} for service, name in names.items()}
        directory = compose_file.directory(compose_files(topology))
        self._host_reference = compose_ports.host_reference(table, directory, self._engine.endpoint.machine)
        keep = bool(self._host_reference)
        fitted = compose_file.fit(table, self.project, self._labels(), labels, publish, keep_ports=keep)
        self._add_disks(fitted, names)
        self._add_clocks(fitted, names)
        fit_to_engine(fitted, self._engine)
        self._share_files(fitted)
        return fitted

    def _share_files(self, table: Table) -> None:
        """Make the files that services mount visible to the engine, where it may not see this program's files."""
        if self._job is None and self._engine.endpoint.socket and not in_container():
            return
        from laila.lab.drivers.compose.bind_mounts import BindSources  # it imports the SDK

        def relocate() -> None:
            job_mounts = None if self._job is None else self._job.mounts()
            sources = BindSources(self._engine, job_mounts, self._name("files"), self._labels())
            sources.relocate(table, compose_file.directory(compose_files(self.topology)))

        self._asking("take the files that the services mount", relocate)

    def _add_disks(self, table: Table, names: Mapping[str, str]) -> None:
        """Put each volume that a node may write on a disk of its own, if the topology asks for disks."""
        if not self.topology.state_mib:
            return
        foreign = self.topology.foreign
        for service in names if foreign else ():
            compose_disks.name_volumes(table, service, self._volumes_of_image(table, service), self._labels())
        nodes = {
            service: (name, self.node(name).state if foreign else STATE_DIR)
            for service, name in names.items()
        }
        plan = compose_disks.plan(table, nodes)
        whose = (0, 0, 0o777) if foreign else (NODE_UID, 0, 0o770)
        if why := self._elsewhere or disks.hindrance() or self.disks.make(list(plan.disks.values()), *whose):
            self.note(disks={"kind": disks.DIRECTORY, "why": why})
            return
        for volume, disk in plan.disks.items():
            compose_file.driver_options(table, volume, self._on_disk(disk))
        made = {f"{self.project}_{volume}": disk for volume, disk in plan.disks.items()}
        kind = disks.DIRECTORY if plan.why else disks.EXT4
        self.note(disks={"kind": kind, "why": plan.why, "volumes": made, "states": plan.states})

    def _volumes_of_image(self, table: Table, service: str) -> list[str]:
        """The paths that a service's image declares with VOLUME; none when it is not pulled or built yet."""
        try:
            return list(
                self._engine.images.get(table["services"][service]["image"]).attrs["Config"].get("Volumes")
                or ()
            )
        except self._errors.DockerException:
            return []

    def storage(self, names: Collection[str]) -> list[Storage]:
        """See Driver.storage. The engine says what the running containers of the project mount."""
        listed = self._engine.containers.list(
            filters={"label": f"{PROJECT_LABEL}={self.project}"}, ignore_removed=True
        )
        mounts = {one.labels[SERVICE_LABEL]: one.attrs["Mounts"] for one in listed}
        nodes = {self._service(name): name for name in names}
        return compose_disks.storage(mounts, nodes, self.run.facts[disks.FACT].get("volumes", {}))

    def _add_clocks(self, table: Table, names: Mapping[str, str]) -> None:
        """Start nodes with the library that shifts clocks, if the topology asks for it."""
        if not (volume := self._clock_volume()):
            return
        table["volumes"][_CLOCKS] = {"name": volume, "external": True}
        for service, name in names.items():
            changed, settings = table["services"][service], self._clock_settings(name)
            before = changed["environment"].get(_PRELOAD)
            if before:
                settings = {**settings, _PRELOAD: f"{settings[_PRELOAD]}:{before}"}
            changed["environment"] |= settings
            compose_file.mount(table, changed, _CLOCKS, CLOCKS_DIR)

    def _make_keys(self) -> dict[str, Path]:
        """Make a file for each secret of the topology, and one for compose files. All users can read them, because
        nodes run as another user.
        """
        folder = self.run.path / "secrets"
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        found = {}
        for name, text in self._new_secrets(_FOR_THE_FILE).items():
            found[name] = folder / name
            found[name].write_text(text, encoding="ascii")
            found[name].chmod(0o444)
        return found

    # -- its containers

    def _service(self, name: str) -> str:
        return self.node(name).service or name

    def _of_service(self, service: str) -> Any:
        """The container of a service. Raises LabError when there is none."""
        if (container := self._look_up(service)) is None:
            raise LabError(f"the service {service} of the project {self.project} has no container")
        return container

    def _look_up(self, service: str) -> Any | None:
        labels = [f"{PROJECT_LABEL}={self.project}", f"{SERVICE_LABEL}={service}", f"{ONE_OFF_LABEL}=False"]
        found = self._engine.containers.list(all=True, filters={"label": labels}, ignore_removed=True)
        if len(found) > 1 and self.topology.attach:
            raise LabError(
                f"the service {service} of {self.project} has {len(found)} containers, and a node is one"
            )
        return found[0] if found else None

    def _find(self, name: str) -> Any | None:
        return self._look_up(self._service(name))

    def _container(self, name: str) -> Any:
        if (container := self._find(name)) is None:
            raise LabError(f"{name} is not there: the project {self.project} has no container of it")
        return container

    def _settings(self, name: str) -> dict[str, str]:
        """The environment of its container."""
        container = self._find(name)
        return {} if container is None else environment_of(container)


def _subnets(pools: Sequence[Mapping[str, str]] | None, key: str) -> list[Any]:
    """The subnets of a network's address pools. Compose reports those that are invalid."""
    with suppress(ValueError):
        return [ipaddress.ip_network(pool[key], strict=False) for pool in pools or () if pool.get(key)]
    return []


def compose_files(topology: Topology) -> tuple[str, ...]:
    """The compose files of a topology. Raises BadConfig where it has none."""
    return topology.compose or (shipped_file(topology),)


def read_services(
    files: Sequence[str], topology: Topology, environment: Mapping[str, str] | None = None
) -> Table:
    """Read compose files that have a service for each node of a topology. Raises BadConfig that lists their active
    services.
    """
    table = compose_file.read(files, topology.profiles, environment)
    wanted = [node.service or node.name for node in topology.nodes]
    if missing := [service for service in wanted if service not in table["services"]]:
        has = ", ".join(table["services"])
        raise BadConfig(
            f"{files[0]} has no service {', '.join(missing)}; it has {has} (`profiles` activates more)"
        )
    return table


def fit_to_engine(table: Table, client: Any) -> None:
    """Adapt health checks and volumes to this engine. Raises LabError when a network would carry nothing."""
    internal = any((network or {}).get("internal") for network in (table.get("networks") or {}).values())
    if internal and (why := podman.blocked_networks(client)):
        raise LabError(why)
    for check in filter(None, (service.get("healthcheck") for service in table["services"].values())):
        if not has_start_interval(client):
            check.pop("start_interval", None)
        if "test" in check:
            check["test"] = podman.health_command(client, check["test"])
    for volume in (table.get("volumes") or {}).values():
        if volume and volume.get("driver_opts"):
            volume["driver_opts"] = podman.volume_options(client, volume["driver_opts"])


def services_running(project: str) -> dict[str, Table]:
    """The services of a project in the engine, each with `environment`, `network_mode` and `depends_on` as in a compose
    file. Raises BadConfig that lists the existing projects.
    """
    with closing(connect()) as client:
        every = client.containers.list(all=True, filters={"label": PROJECT_LABEL}, ignore_removed=True)
    mine = [
        one
        for one in every
        if one.labels[PROJECT_LABEL] == project and one.labels.get(ONE_OFF_LABEL) != "True"
    ]
    if not mine:
        known = ", ".join(sorted({one.labels[PROJECT_LABEL] for one in every})) or "none"
        raise BadConfig(f"no compose project {project!r} is here; there are: {known}")
    ordered = sorted(mine, key=lambda one: str(one.labels[SERVICE_LABEL]))
    return {one.labels[SERVICE_LABEL]: _as_service(one) for one in ordered}


def _as_service(container: Any) -> Table:
    needs = [one.split(":") for one in container.labels.get(compose_file.NEEDS_LABEL, "").split(",")]
    return {
        "environment": environment_of(container),
        "network_mode": container.attrs["HostConfig"]["NetworkMode"],
        "depends_on": {need[0]: {"condition": need[1]} for need in needs if len(need) > 1},
    }


def ports_of(settings: Mapping[str, str]) -> tuple[int, int]:
    listen, status = settings.get("LAILA_LISTEN", ""), settings.get("LAILA_STATUS", "")
    return int(listen.rpartition(":")[2] or PEER_PORT), int(status.rpartition(":")[2] or STATUS_PORT)


def _door(table: Table, names: Mapping[str, str], name: str) -> str:
    """The address at which a node will be dialed, according to the file; the stranger is not in it yet."""
    service = next((service for service, node in names.items() if node == name), STRANGER)
    settings = table["services"].get(service, {}).get("environment", {})
    return settings.get("LAILA_ADVERTISE") or f"{service}:{ports_of(settings)[0]}"


def environment_of(container: Any) -> dict[str, str]:
    pairs = container.attrs["Config"].get("Env") or []
    return dict(pair.split("=", 1) for pair in pairs if "=" in pair)


# -- services that are laila nodes
#
# The shipped files and the shipped topologies state the same facts, which a test compares. A run may ask for fewer
# nodes, other pools or more volumes; then the topology decides. The user's own files are not changed, except that the
# stranger is added, which no file has.


def shipped_file(topology: Topology) -> str:
    """The compose file of a shipped topology. Raises BadConfig where there is none."""
    if topology.name not in SHIPPED:
        raise BadConfig(
            f'the topology {topology.name!r} names no compose file: write `compose = "FILE"` into it, or take one of '
            f"{', '.join(SHIPPED)}"
        )
    file = SHIPPED_FILES / f"{topology.name}.yaml"
    if not file.is_file():
        raise BadConfig(
            f"{file} is not there: laila's compose files come with its sources; name one in a topology file with "
            '`compose = "FILE"`'
        )
    return str(file)


def agree(table: Table, topology: Topology) -> None:
    """Change the services of a shipped file so that they agree with the topology."""
    for node in topology.nodes:
        service = table["services"][node.name]
        service["environment"] |= node_environment(
            topology, node.name, lambda peer: f"{peer}:{PEER_PORT}", PLACES
        )
        service["secrets"] = [_secret(node.secret)]
        service["healthcheck"]["start_interval"] = (
            "1s"  # the file has none, so that it starts on every engine
        )
        _mount(table, service, topology, node.name)


def add_stranger(table: Table, topology: Topology, like: str, door: Callable[[str], str]) -> None:
    """Add the stranger: a service like `like`, but with another secret, its own state, and the volumes that the
    topology gives it.
    """
    stranger, model = topology.stranger, table["services"][like]
    service: Table = {key: model[key] for key in _KEPT if key in model}
    service["hostname"] = STRANGER
    service["environment"] = model["environment"] | node_environment(topology, stranger.name, door, PLACES)
    service["volumes"] = []
    service["secrets"] = [_secret(stranger.secret)]
    if service.get("networks"):  # the addresses and aliases there belong to the other node
        service["networks"] = dict.fromkeys(service["networks"])
    compose_file.mount(table, service, _STATE, STATE_DIR)
    _mount(table, service, topology, STRANGER)
    table["services"][STRANGER] = service


def _secret(name: str) -> dict[str, Any]:
    return {"source": f"laila-lab-{name}", "target": SECRET_FILE}


def _mount(table: Table, service: Table, topology: Topology, name: str) -> None:
    """Mount the topology's volumes that the file does not mount."""
    for volume in topology.volumes_of(name):
        source = volume.read_only_of or volume.name
        compose_file.mount(table, service, source, volume.at, read_only=bool(volume.read_only_of))
        if volume.size_mib:  # in memory: no engine can limit a volume on its disk
            compose_file.driver_options(table, source, in_memory(volume.size_mib))
