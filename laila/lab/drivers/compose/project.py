"""The compose project of a run, created from compose files and from what the topology adds to them.

Once it exists, its containers are found by compose's labels, and everything is removed by the run's labels. Only
services with hooks or inline files still need compose itself.
"""

from __future__ import annotations

import copy
import shutil
import time
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict
from functools import cached_property, partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from laila.errors import BadConfig, LabError
from laila.lab.drivers import confinement, launch
from laila.lab.drivers.base import Driver, record
from laila.lab.drivers.capabilities import DataDirectory
from laila.lab.drivers.compose import disks as compose_disks
from laila.lab.drivers.compose import file as compose_file
from laila.lab.drivers.compose import health, rejections, storage, subnets
from laila.lab.drivers.compose import ports as compose_ports
from laila.lab.drivers.compose.builds import REPOSITORY, Builds, own_tag
from laila.lab.drivers.compose.egress import sockets, ways_out
from laila.lab.drivers.compose.egress.firewall import Firewall
from laila.lab.drivers.compose.file import PROJECT_LABEL, SERVICE_LABEL, Table
from laila.lab.drivers.compose.nodes import NodeServices, compose_files
from laila.lab.drivers.compose.services import containers_of, project_of, service_of
from laila.lab.drivers.deployment import (
    REAL_STORAGE_OPTION,
    REAL_STORAGE_VARIABLE,
    note_written,
    uses_real_storage,
)
from laila.lab.drivers.docker import podman
from laila.lab.drivers.docker.containers import output_of
from laila.lab.drivers.docker.engine import NODE_LABEL, find_image, has_start_interval, tar_of
from laila.lab.drivers.docker.job_container import in_container
from laila.lab.drivers.docker.run_engine import CLOCKS_DIR, COMMAND_DIR, SDK_DIR, RunEngine
from laila.lab.drivers.docker.sdk_output import SdkVolume
from laila.lab.drivers.linux import clock_shift, disks
from laila.lab.remote import supervisor
from laila.lab.topology import HERE, Topology
from laila.lab.topology.passwords import in_secret_files
from laila.system.runtime.concurrency import in_parallel

if TYPE_CHECKING:
    from laila.lab.drivers.compose.bind_mounts import BindSources

_CLOCKS = "laila-lab-clocks"
_ASSERTIONS = "laila-lab-assertions"
_PRELOAD = "LD_PRELOAD"
_BUSY = 0.1
"""The share of a core above which a service is taken to be working. Health checks take less."""


class ComposeProject:
    """The project that a driver's run creates. It does not start any service: `lifecycle` does."""

    def __init__(self, driver: Driver, engine: RunEngine) -> None:
        self.name = f"laila-{engine.run_id}"
        self.sdk_volume = SdkVolume(engine)
        self.firewall = Firewall(driver, engine, self.name)
        self._driver = driver
        self._topology = driver.topology
        self._engine = engine
        self.file = driver.run.path / "compose.json"
        """The adapted compose file. Only its owner can read it, because it may contain passwords."""
        self._variables_file = driver.run.path / "secrets.env"
        self._builds = Builds(engine.client, self.run)
        self.original: Table = {"name": "", "services": {}, "volumes": {}}
        """The project as it is outside the lab, once this process has created its copy."""
        self._table: Table = {}
        """The adapted table, likewise."""
        self.left_out: dict[str, str] = {}
        """The services of inactive profiles that the copy lacks because of a way out, each with what to do."""
        self._host_reference = ""
        """Why the project keeps its fixed host ports; empty if they are moved."""
        self._container_ids: dict[str, str] = {}
        """The id of each service's container. Looking it up is several times faster than searching by labels."""
        self.earlier_logs: dict[tuple[str, bool], bytes] = {}
        """The output of the containers that `recreate` has removed, by their service, and whether with timestamps."""

    def create(self) -> None:
        """Create all networks, volumes and containers."""
        table = self._adapted_table()
        self._table = table
        compose_file.write(self.file, table)
        try:
            if not self._topology.preparation.is_built:
                self._engine.request("build the images", self._builds.build)
            self.run(f"create the project {self.name}", ["create"], compose_file.CREATE_TIMEOUT)
        except LabError as error:
            for name, conflict in self._taken_subnets(table):
                raise LabError(
                    f"the network {name} has {conflict}: wait until that one is removed, or choose another subnet"
                ) from error
            if missing := self._missing_images(table):
                raise LabError(f"{error}; the engine lacks the image {', '.join(missing)}") from error
            raise
        self._require_free_ports(table)
        self.firewall.install()
        container = self.container(service_of(self._topology, self._topology.names[0]))
        self.sdk_volume.prepare(self._reported_names(table).values(), container.attrs["Config"]["Image"])
        if clock_shift.enabled(self._driver.run):  # a volume can be filled only once a container mounts it
            library = tar_of(clock_shift.LIBRARY, clock_shift.library(), 0o755, 0)
            self._engine.request("fill the clock volume", lambda: container.put_archive(CLOCKS_DIR, library))

    def recreate(self, volumes: Mapping[str, str]) -> None:
        """Give all services, which are stopped, new containers, as `docker compose down` and `up` would.

        `volumes` has the names of other volumes for some keys. Raises LabError.
        """
        if not self.earlier_logs and has_start_interval(
            self._engine.client
        ):  # these are the first containers
            for name in self.services:
                health.hasten(self._table["services"][name], self.container(name))
        replaced = {key: {"name": name, "external": True} for key, name in volumes.items()}
        table = self._table | {"volumes": self._table["volumes"] | replaced}
        # Podman removes no container whose namespace another one is in.
        guests = [name for name, service in self.services.items() if any(compose_file.owners(service))]
        for names in (guests, self.services.keys() - guests):
            self._engine.request("remove the containers", partial(in_parallel, self._remove, names))
        compose_file.write(self.file, table)
        self.run("create the containers again", ["create", "--no-build"], compose_file.CREATE_TIMEOUT)

    def _remove(self, service: str) -> None:
        container = self.container(service)
        for timestamps in (False, True):
            earlier = self.earlier_logs.get((service, timestamps), b"")
            self.earlier_logs[service, timestamps] = earlier + output_of(container, timestamps=timestamps)
        container.remove(v=True)

    def _judged_services(self, services: Table) -> list[str]:
        """Return the services whose code a campaign or a test of applications judges.

        Their images are built again, because one that exists may be older than its sources.
        """
        topology = self._topology
        spared = set(topology.image_recipes)  # these are laila's own
        if not topology.preparation.relayed:
            if topology.system_names == topology.names and not topology.preparation.allows_stand_ins:
                # Only a command starts those with a profile.
                return [name for name, service in services.items() if "profiles" in service]
            spared |= {services[service_of(topology, name)].get("image") for name in topology.system_names}
        return [name for name, service in services.items() if service.get("image") not in spared]

    def run(self, action: str, arguments: Sequence[str], timeout: float) -> None:
        """Run a compose command on this project. Raises LabError with compose's own message.

        The project directory is that of the user's files, because its `.env` may hold the values of secrets.
        """
        variables = {supervisor.RUN: self._engine.run_id}
        _, error = compose_file.run([*self.options, *arguments], timeout, variables)
        if error:
            raise LabError(f"compose could not {action}: {error}")

    @property
    def files(self) -> tuple[str, ...]:
        """The user's compose files."""
        return compose_files(self._topology)

    @property
    def options(self) -> list[str]:
        """The options with which compose reaches this project."""
        directory = compose_file.directory(self.files)
        options = ["-p", self.name, "--project-directory", directory, "-f", str(self.file)]
        if self._variables_file.exists():  # with this option, compose no longer reads `.env` by itself
            files = (*compose_file.env_files(directory), self._variables_file)
            options += (f"--env-file={file}" for file in files)
        return options

    @cached_property
    def all_services(self) -> dict[str, Any]:
        """The services of the adapted compose file."""
        return compose_file.written_services(self.file)

    @cached_property
    def services(self) -> dict[str, Any]:
        """The services that have a container: all except providers and those that only a command starts."""
        others = [
            name for name, service in self.all_services.items() if service.keys() & {"provider", "profiles"}
        ]
        return dict(compose_file.without({"services": self.all_services}, others)["services"])

    @cached_property
    def command_directory(self) -> Path:
        """The directory that services share with a command's lab. A job's container shares only its workspace."""
        if self._engine.job is None:
            return self._driver.run.path / "command"
        return Path(compose_file.directory(self.files), f".{self.name}")

    def release(self) -> list[str]:
        """Remove what has no label of the run, and return the failures."""
        if self._topology.preparation.for_command:
            shutil.rmtree(self.command_directory, ignore_errors=True)
        services = compose_file.written_services(self.file)
        if providers := [name for name, service in services.items() if "provider" in service]:
            try:
                self.run(f"remove {', '.join(providers)}", ["down", *providers], compose_file.CREATE_TIMEOUT)
            except LabError as error:
                return [str(error)]
        return []

    def is_busy(self, but: Collection[str] = ()) -> bool:
        """Whether a service, other than these, uses the processor as it would to start. This takes a second."""
        api = self._engine.client.api

        def seconds_used() -> dict[str, float]:
            used = {}
            for container in api.containers(filters={"label": f"{PROJECT_LABEL}={self.name}"}):
                if container["Labels"][SERVICE_LABEL] not in but:
                    with suppress(self._engine.errors.APIError, KeyError):  # it has just exited
                        stats = api.stats(container["Id"], stream=False, one_shot=True)
                        used[container["Id"]] = stats["cpu_stats"]["cpu_usage"]["total_usage"] / 1e9
            return used

        before = self._engine.request("measure the services", seconds_used)
        time.sleep(1.0)
        after = self._engine.request("measure the services", seconds_used)
        return any(seconds - before.get(id, 0.0) > _BUSY for id, seconds in after.items())

    def find(self, service: str) -> Any | None:
        """Return the container of a service, or None if there is none."""
        if service in self._container_ids:
            with suppress(self._engine.errors.NotFound):
                return self._engine.client.containers.get(self._container_ids[service])
        container = next(iter(containers_of(self._engine.client, self.name, service)), None)
        if container is not None:
            self._container_ids[service] = container.id
        return container

    def container(self, service: str) -> Any:
        """Return the container of a service. Raises LabError if there is none."""
        if (container := self.find(service)) is None:
            raise LabError(f"the service {service} of the project {self.name} has no container")
        return container

    def storage(self, names: Collection[str]) -> list[DataDirectory]:
        """Implement `Disks.storage`, by asking the engine what the project's running containers mount."""
        running = self._engine.client.containers.list(
            filters={"label": f"{PROJECT_LABEL}={self.name}"}, ignore_removed=True
        )
        mounts = {container.labels[SERVICE_LABEL]: container.attrs["Mounts"] for container in running}
        for service, points in self._driver.run.facts.get(storage.FACT, {}).items():
            for mount in mounts.get(service, ()):
                if points.get(mount["Destination"], {}).get("directory"):
                    mount["Type"] = "bind"  # as the user has written it; the engine sees the overlay's volume
        nodes = {service_of(self._topology, name): name for name in names}
        return compose_disks.storage(mounts, nodes, self._driver.run.facts[disks.FACT].get("volumes", {}))

    # -- explaining failures

    def _require_free_ports(self, table: Table) -> None:
        """Raise LabError if a fixed host port that the project keeps is in use.

        The engine would refuse only the service that publishes it, and other services may have dialed it by then. The
        containers must already exist, so that when two runs start together, at least one sees the other.
        """
        if not (ports := compose_ports.fixed_ports(table)):
            return
        find = partial(compose_ports.conflict, self._engine.client, ports, self.name)
        conflict = self._engine.request("list its containers", find)
        if conflict and self._topology.preparation.for_command:
            raise LabError(
                f"{conflict}. The command reaches the lab's services at that port, so it must be free: if your own "
                "stack is running, stop it with `docker compose stop`"
            )
        if conflict:
            raise LabError(
                f"{conflict}. The lab cannot move that port, because {self._host_reference}: a node that dials the "
                "host would work on the wrong system. Free the port, or use `attach` to test a running project; if no "
                "service dials it, remove its number from `ports`"
            )

    def _missing_images(self, table: Table) -> list[str]:
        """The images that the engine does not have. The error of a failed pull may name only a registry."""
        missing = []
        for image in sorted(
            {service["image"] for service in table["services"].values() if service.get("image")}
        ):
            if image.startswith(f"{REPOSITORY}:"):  # the error is that of its build
                continue
            with suppress(LabError):
                if find_image(self._engine.client, image) is None:
                    missing.append(image)
        return missing

    def _taken_subnets(self, table: Table) -> Iterator[tuple[str, str]]:
        """Yield each network of the project whose fixed subnet overlaps an existing network, and a description."""
        if not any(map(subnets.fixed, (table.get("networks") or {}).values())):
            return
        for other in self._engine.request("list its networks", self._engine.client.networks.list):
            project = (other.attrs.get("Labels") or {}).get(PROJECT_LABEL)
            used = subnets.parse((other.attrs.get("IPAM") or {}).get("Config"), "Subnet")
            owner = f" of the compose project {project}" if project else ""
            for name, network in table["networks"].items() if project != self.name else ():
                for subnet in subnets.fixed(network):
                    if any(subnet.overlaps(taken) for taken in used):
                        yield (
                            name,
                            f"the fixed subnet {subnet}, which overlaps the network {other.name}{owner}",
                        )

    # -- adapting the file

    def _adapted_table(self) -> Table:
        """Read the compose files, and adapt them to this run."""
        topology = self._topology
        engine = self._engine
        nodes = NodeServices(topology, self._driver.run.path / "files")
        table = read_services(compose_files(topology), topology, nodes.variables())
        self.original = copy.deepcopy(table)
        self._driver.passwords.learn(table, in_secret_files(table))
        if reason := next(rejections.in_files(table), ""):
            raise BadConfig(f"`docker compose up` would fail: {reason}")
        table = nodes.apply(table)
        if nodes.secret_variables:
            lines = (f"{name}='{value}'\n" for name, value in nodes.secret_variables.items())
            supervisor.write_whole(self._variables_file, "".join(lines))
        if project_of(topology).files:
            engine.build_missing_images([service.get("image") for service in table["services"].values()])
        else:
            engine.require_images()
        names = {service_of(topology, name): name for name in topology.all_names}
        client = topology.client
        publish = client.port or topology.nodes[0].port if client is not None and client.where == HERE else 0
        labels = {service: {NODE_LABEL: name} for service, name in names.items()}
        directory = compose_file.directory(compose_files(topology))
        self._host_reference = compose_ports.host_reference(table, directory, engine.client.endpoint.machine)
        real_directories: Collection[str] = ()
        if topology.preparation.for_command:
            everything = table
            with suppress(BadConfig):  # an inactive service may need a file or a variable that is missing
                everything = compose_file.read(self.files, ["*"], nodes.variables())
            compose_file.add_on_demand(table, everything, topology.preparation.test_service)
        self._confine(table)
        for network, _ in list(self._taken_subnets(table)):
            if subnets.is_movable(table, network):
                table["networks"][network].pop("ipam", None)
        if topology.preparation.for_command:
            compose_file.detach_volumes(table)
        elif self._spares_data:
            real_directories = self._spare_data(table)
        compose_file.hide_from_traefik(table)
        keep = bool(self._host_reference) or topology.preparation.for_command
        adapted = compose_file.adapt(table, self.name, engine.labels(), labels, publish, keep_ports=keep)
        self._add_disks(adapted, names)
        self._builds.adapt(adapted, self._judged_services(adapted["services"]))
        self._add_clocks(adapted, names)
        self._add_sdk_volume(adapted)
        if topology.preparation.eager_health_checks and has_start_interval(engine.client):
            health.concentrate_at_start(adapted["services"].values())
        adapt_to_engine(adapted, engine.client)
        self._protect_files(adapted, real_directories)
        self._share_files(adapted)
        self.firewall.adapt(adapted)
        return adapted

    def _confine(self, table: Table) -> None:
        """Put the services on networks of the run. Raises BadConfig if one of them has another way out."""
        if not self._topology.reaches_everything:
            directory = compose_file.directory(self.files)
            self._refuse(table, ways_out.find(table, directory, self._engine.client.endpoint.socket))
            ways_out.leave_default_bridge(table)
        replaced = compose_file.replace_external_networks(table, self._unconfined(table))
        inhabited = self._engine.request(
            "inspect networks", lambda: list(filter(self._is_inhabited, replaced))
        )
        confinement.note_blocked(self._driver, [f"the external network {name}" for name in inhabited])

    def _refuse(self, table: Table, ways: Mapping[str, str]) -> None:
        """Raise BadConfig for these services with their ways out. Those that may never be run are only left out."""
        topology = self._topology
        services = table["services"]
        unconfined = self._unconfined(table)
        refused = {name: way for name, way in ways.items() if name not in unconfined}
        optional = [
            name
            for name, service in services.items()
            if service.get(compose_file.PROFILES) and name != topology.preparation.test_service
        ]
        confinement.require_confinable(
            topology, {name: way for name, way in refused.items() if name not in optional}
        )
        for name in optional:
            needed = compose_file.with_dependencies(services, name)
            if causes := {other: way for other, way in refused.items() if other in needed}:
                self.left_out[name] = confinement.refusal(topology, causes)
        table["services"] = compose_file.without(table, self.left_out)["services"]

    def _unconfined(self, table: Table) -> list[str]:
        """Return the services that the topology lists as `unconfined`, with their further replicas."""
        return [
            name
            for name, service in table["services"].items()
            if service.get(compose_file.REPLICA_OF, name) in self._topology.unconfined
        ]

    def _is_inhabited(self, network: str) -> bool:
        """Whether a network leads to anything but containers of the project's own deployment."""
        api = self._engine.client.api
        try:
            is_bridge = api.inspect_network(network)["Driver"] == "bridge"
        except self._engine.errors.NotFound:
            return False
        containers = api.containers(filters={"network": network})
        projects = {(container["Labels"] or {}).get(PROJECT_LABEL) for container in containers}
        return not is_bridge or bool(projects - {self.original["name"]})

    @property
    def _spares_data(self) -> bool:
        """Whether the user's directories get an overlay. In a check they always do."""
        return self._topology.preparation.spares_data or not uses_real_storage(self._topology)

    def _spare_data(self, table: Table) -> set[str]:
        """Keep the services away from storage that outlives the run, and return the sources that stay real.

        Raises BadConfig if such storage can neither be used nor replaced.
        """
        mounts = storage.ProjectStorage(table, self._inspect_volume, is_local=not self._engine.remote_reason)
        mounts.examine()
        outside = list(dict.fromkeys(real.stand_in_for for _, real in mounts.outside))
        outside += [
            f"the volumes of the {reference}"
            for service in table["services"].values()
            for reference in service.get("volumes_from") or ()
            if reference.startswith("container:") and not reference.endswith(":ro")
        ]
        sources: set[str] = set()
        if uses_real_storage(self._topology):
            sources = mounts.keep_outside()
            note_written(self._driver, outside)
        elif self._topology.preparation.allows_stand_ins:
            mounts.replace_outside(self._driver.run.path / "volumes")
        elif outside:
            raise BadConfig(
                f"the services would write to storage that outlives the lab: {', '.join(outside)}. Replace it in an "
                f"override file, mount it read-only, or allow that with {REAL_STORAGE_OPTION} or "
                f"{REAL_STORAGE_VARIABLE}=1"
            )
        facts = {
            service: {point: asdict(real) for point, real in points.items()}
            for service, points in mounts.storage.items()
        }
        record(self._driver, **{storage.FACT: facts})
        return sources

    def _inspect_volume(self, name: str) -> Mapping[str, Any] | None:
        def inspect() -> Mapping[str, Any] | None:
            with suppress(self._engine.errors.NotFound):
                return dict(self._engine.client.api.inspect_volume(name))
            return None

        return self._engine.request(f"inspect the volume {name}", inspect)

    def _protect_files(self, table: Table, real_directories: Collection[str]) -> None:
        """Keep the services from changing the user's files, and from the servers behind the sockets among them."""
        directory = compose_file.directory(self.files)
        is_confined = not self._topology.reaches_everything
        mounted = set(sockets.in_project(table, directory)) if is_confined else set()
        if self._topology.preparation.for_command or self._spares_data:
            self._engine.request(
                "receive the files that the services mount",
                lambda: self.bind_sources("copies").protect(
                    table, is_local=self._is_local, but=real_directories
                ),
            )
        if is_confined:
            self._refuse(table, ways_out.remaining_sockets(table, directory, self._real_volumes(table)))
            cut_off = mounted - set(sockets.in_project(table, directory))
            paths = {socket for name, socket in cut_off if name in table["services"]}
            confinement.note_blocked(self._driver, [f"the socket {path}" for path in paths])

    def _real_volumes(self, table: Table) -> dict[str, str]:
        """Return the directory of each external volume of the user's that the copy has not replaced."""
        directories = {}
        for key, volume in table["volumes"].items():
            is_real = key in self.original["volumes"] and volume and volume.get("external")
            if is_real and (real := self._inspect_volume(volume.get("name", key))):
                directories[key] = real["Mountpoint"]
        return directories

    @property
    def _is_local(self) -> bool:
        """Whether the engine sees the files of this process."""
        engine = self._engine
        return engine.job is None and bool(engine.client.endpoint.socket) and not in_container()

    def bind_sources(self, volume: str) -> BindSources:
        """Return what makes files visible to the engine, in volumes of the run whose names end like this."""
        from laila.lab.drivers.compose.bind_mounts import BindSources  # it imports the SDK

        engine = self._engine
        job_mounts = None if engine.job is None else engine.job.mounts()
        return BindSources(engine.client, job_mounts, engine.name(volume), engine.labels())

    def _share_files(self, table: Table) -> None:
        """Make bind-mounted files visible to an engine that may not see this process's file system.

        For a command, the services share a directory with the lab.
        """

        def relocate() -> None:
            if self._topology.preparation.for_command:
                self.command_directory.mkdir(mode=0o755)
                shared = {"type": "bind", "source": str(self.command_directory), "target": COMMAND_DIR}
                for service in table["services"].values():
                    service["volumes"].append(shared.copy())
            if not self._is_local:
                self.bind_sources("files").relocate(table, compose_file.directory(self.files))

        self._engine.request("receive the files that the services mount", relocate)

    def _add_disks(self, table: Table, names: Mapping[str, str]) -> None:
        """Put each volume that a node may write to on its own disk, if the topology asks for disks."""
        topology = self._topology
        engine = self._engine
        if not topology.state_mib:
            return
        for service in names:
            compose_disks.name_volumes(table, service, self._image_volumes(table, service), engine.labels())
        nodes = {service: (name, topology.node(name).state) for service, name in names.items()}
        plan = compose_disks.plan(table, nodes)
        if why := engine.create_disks(list(plan.disks.values()), 0o770 if topology.user else 0o777):
            record(self._driver, disks={"kind": disks.DIRECTORY, "why": why})
            return
        for volume, disk in plan.disks.items():
            compose_file.set_driver_options(table, volume, engine.disk_options(disk))
        volumes = {f"{self.name}_{volume}": disk for volume, disk in plan.disks.items()}
        kind = disks.DIRECTORY if plan.why else disks.EXT4
        layout = {"volumes": volumes, "states": plan.states, "diskless": plan.diskless}
        record(self._driver, disks={"kind": kind, "why": plan.why, **layout})

    def _image_volumes(self, table: Table, service: str) -> list[str]:
        """The paths that a service's image declares with VOLUME; none if it has not been pulled or built yet."""
        settings = table["services"][service]
        for name in (settings.get("build") and own_tag(settings), settings.get("image")):
            if name and (image := find_image(self._engine.client, name)):
                return list(image.attrs["Config"].get("Volumes") or ())
        return []

    def _add_clocks(self, table: Table, names: Mapping[str, str]) -> None:
        """Preload the clock shift library into the nodes, if the topology asks for it."""
        if not (volume := self._engine.create_clock_volume()):
            return
        table["volumes"][_CLOCKS] = {"name": volume, "external": True}
        for service, name in names.items():
            settings = table["services"][service]
            environment = self._engine.clock_environment(name)
            if preloaded := settings["environment"].get(_PRELOAD):
                environment = {**environment, _PRELOAD: f"{environment[_PRELOAD]}:{preloaded}"}
            settings["environment"] |= environment
            compose_file.mount(table, settings, _CLOCKS, CLOCKS_DIR)

    def _add_sdk_volume(self, table: Table) -> None:
        """Give every service a file for the output of the Antithesis SDK."""
        self.sdk_volume.create()
        table["volumes"][_ASSERTIONS] = {"name": self.sdk_volume.name, "external": True}
        for service, name in self._reported_names(table).items():
            settings = table["services"][service]
            settings["environment"] |= launch.sdk_environment(settings["environment"], SdkVolume.path(name))
            compose_file.mount(table, settings, _ASSERTIONS, SDK_DIR)

    def _reported_names(self, table: Table) -> dict[str, str]:
        """A distinct name for each service: that of its node, if it is one."""
        nodes = {service_of(self._topology, name): name for name in self._topology.all_names}
        others = [service for service in table["services"] if service not in nodes]
        return nodes | {other: f"{other}.service" if other in nodes.values() else other for other in others}


def read_services(
    files: Sequence[str], topology: Topology, environment: Mapping[str, str] | None = None
) -> Table:
    """Read compose files. Raises BadConfig, listing their active services, unless there is one for each node."""
    table = compose_file.read(files, project_of(topology).profiles, environment)
    wanted = [node.service or node.name for node in topology.nodes]
    if missing := [service for service in wanted if service not in table["services"]]:
        has = ", ".join(table["services"])
        raise BadConfig(
            f"{files[0]} has no service {', '.join(missing)}; it has {has} (`profiles` activates more)"
        )
    return table


def adapt_to_engine(table: Table, client: Any) -> None:
    """Adapt health checks and volumes to this engine. Raises LabError if a network would pass no packets."""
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
