"""The container engine as one run uses it.

Every container, network and volume of a run is labelled with the run's id, and `remove` finds them by that label.
Another label identifies the controller's process, so that `laila lab gc` recognizes a run whose controller has died.
"""

from __future__ import annotations

import importlib
import logging
import platform
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import asdict
from functools import cached_property
from typing import Any

from laila.errors import BadConfig, LabError, LailaError
from laila.lab.drivers.base import Driver, record
from laila.lab.drivers.docker import engine, job_container, podman
from laila.lab.drivers.docker.containers import run_script
from laila.lab.drivers.docker.endpoint import EngineEndpoint
from laila.lab.drivers.docker.engine import CONTROLLER_LABEL, JOB_LABEL, MODE_LABEL, RUN_LABEL, UNDO_LABEL
from laila.lab.drivers.docker.images import ImageBuilder
from laila.lab.drivers.linux import clock_shift, disks
from laila.lab.remote import supervisor
from laila.lab.topology.image_recipe import ImageRecipe
from laila.system.runtime.concurrency import in_parallel

FILES_DIR = "/run/secrets"
"""The directory of a node's `files`."""
CLOCKS_DIR = "/run/laila-clocks"
"""The directory with the clock shift library, and with one file per node that holds its shift."""
SDK_DIR = "/.laila-assertions"
"""The volume for the output of the Antithesis SDK. It is not in /run, which some services mount from their host."""
COMMAND_DIR = "/.laila-command"
"""The directory through which the lab talks to a test runner in a container."""
FIREWALL_DIR = "/.laila-firewall"
"""An empty, read-only directory that the engine can mount only while the copy of a compose project is confined."""
LAB_MOUNTS = (CLOCKS_DIR, SDK_DIR, COMMAND_DIR)
"""The writable mounts that hold none of a node's data."""
_REMOVE_OPTIONS = {"container": {"force": True, "v": True}, "network": {}, "volume": {"force": True}}


def tmpfs_options(size_mib: int, uid: int) -> dict[str, str]:
    """Return the options of an in-memory volume of limited size that belongs to this user."""
    return {"type": "tmpfs", "device": "laila-lab", "o": f"size={size_mib}m,uid={uid},gid=0,mode=0770"}


log = logging.getLogger("laila.lab")


class RunEngine:
    """A connection to the engine that names, labels and removes the resources of one driver's run."""

    def __init__(self, driver: Driver) -> None:
        self._driver = driver
        self._topology = driver.topology
        self.run_id = driver.run.run_id
        saved = driver.run.facts.get("engine")
        self.client = engine.connect(endpoint=EngineEndpoint(**saved) if saved else None)
        if not saved and driver.run.path.is_dir():  # later commands may run under another docker context
            record(driver, engine=asdict(self.client.endpoint))
        self.errors: Any = importlib.import_module("docker.errors")
        self.disks = disks.LoopDisks(driver.run.path / "disks", driver.topology.state_mib)

    def request[T](self, action: str, call: Callable[[], T], *, attempts: int = 1) -> T:
        """Call the engine. Its errors become a LabError that reads "the engine could not `action`"."""
        for attempt in range(1, attempts + 1):
            try:
                return call()
            except LailaError:
                raise  # some of laila's own errors are OSErrors too
            except (self.errors.DockerException, OSError) as error:
                if attempt == attempts:
                    raise LabError(f"the engine could not {action}: {engine.error_summary(error)}") from error
                time.sleep(0.2 * attempt)
        raise BadConfig(f"attempts must be at least 1, not {attempts}")

    def name(self, suffix: str) -> str:
        """Return the name for a container, network or volume of this run."""
        return f"laila-{self.run_id}-{suffix}"

    def labels(self, **extra: str) -> dict[str, str]:
        """Return the labels for a container, network or volume of this run."""
        return {
            RUN_LABEL: self.run_id,
            MODE_LABEL: self._driver.run.mode,
            CONTROLLER_LABEL: str(self._driver.run.controller),
            **({} if self.job is None else {JOB_LABEL: self.job.id}),
            **extra,
        }

    def resources(self) -> Iterator[tuple[str, Any]]:
        """Yield this run's containers, networks and volumes, each with its kind."""
        return engine.labelled(self.client, f"{RUN_LABEL}={self.run_id}")

    # -- about the engine

    @cached_property
    def job(self) -> job_container.JobContainer | None:
        """The container in which the lab itself runs, if it belongs to this engine."""
        if not (own_id := job_container.own_id(self.client)):
            return None

        def on_join(network: str) -> None:
            record(self._driver, joined=[*self._driver.run.facts.get("joined", ()), [own_id, network]])

        return job_container.JobContainer(self.client, own_id, on_join)

    @cached_property
    def remote_reason(self) -> str:
        """Why the containers are not visible as processes of this machine; empty if they are."""
        return engine.remote_reason(self.client)

    @cached_property
    def no_cgroups_reason(self) -> str:
        """Why the engine can neither pause nor limit containers; empty if it can."""
        return engine.no_cgroups_reason(self.client)

    def describe(self, images: Iterable[str]) -> dict[str, str]:
        """Return the engine's part of `Driver.describe`."""
        version = self.client.version()
        name = "podman " if podman.version(self.client) else ""
        return {
            "engine": f"{name}{version.get('Version')} ({version.get('Os')}/{version.get('Arch')})",
            "engine at": str(self.client.endpoint),
            "image": ", ".join(images),
            "kernel": str(version.get("KernelVersion")),
        }

    # -- images

    def ensure_image(self, recipe: ImageRecipe) -> None:
        """Build an image unless it is current. Raises LabError."""
        if self._driver.run.path.is_dir():  # `laila lab doctor` registers no run, and must change nothing
            ImageBuilder(self.client).ensure(recipe)

    def build_missing_images(self, images: Collection[str]) -> None:
        """Build those images that are missing. The others stay, because a deployment may run them. Raises LabError."""
        for name, recipe in self._topology.image_recipes.items():
            if name not in images:
                continue
            if engine.find_image(self.client, name) is None:
                self.ensure_image(recipe)
            elif not ImageBuilder(self.client).is_current(recipe):
                log.warning(
                    "%s has another build of laila than this program; `laila lab image` replaces it", name
                )

    def require_images(self) -> None:
        """Bring the topology's images up to date. Raises LabError if one is missing and cannot be built."""
        for name, recipe in self._topology.image_recipes.items():
            if name in self._topology.images:
                self.ensure_image(recipe)
        for image in self._topology.images:
            if engine.find_image(self.client, image) is None:
                raise LabError(engine.missing_image(image))

    # -- volumes

    def create_volume(self, suffix: str, options: dict[str, str] | None = None) -> str:
        """Create a volume and return its name. `options` are the engine's options for its file system."""
        name = self.name(suffix)
        self.client.volumes.create(
            name, driver_opts=podman.volume_options(self.client, options), labels=self.labels()
        )
        return name

    def create_disks(self, names: Sequence[str], mode: int) -> str:
        """Create disks that belong to the topology's user. Returns why that is impossible, or an empty string."""
        reason = self.remote_reason or disks.unavailable_reason()
        return reason or self.disks.create(names, self._topology.user, 0, mode)

    def disk_options(self, disk: str) -> dict[str, str]:
        """Attach a disk, and return the options of a volume on it."""
        return {"type": "ext4", "device": self.disks.attach(disk), "o": disks.OPTIONS}

    def create_clock_volume(self) -> str:
        """Create an empty volume for the clock shift library if the topology asks for it, and return its name.

        If the library cannot be built for these nodes, there is no volume, and the run's record says why.
        """
        if not self._topology.clocks:
            return ""
        machine = self.client.version().get("Arch")
        reason = clock_shift.unavailable_reason()
        if not reason and machine != clock_shift.MACHINES[platform.machine()]:
            reason = f"the engine runs on {machine}, and the clock shift library cannot be built for it here"
        record(self._driver, clocks=reason)
        return "" if reason else self.create_volume("clocks")

    def clock_environment(self, node: str) -> dict[str, str]:
        """Return the environment variables that let a node's clock be shifted; empty if it cannot be."""
        if not clock_shift.enabled(self._driver.run):
            return {}
        return clock_shift.environment(f"{CLOCKS_DIR}/{clock_shift.LIBRARY}", f"{CLOCKS_DIR}/{node}")

    # -- cleanup

    def remove(self) -> list[str]:
        """Remove the run's fault agents, containers, networks, volumes and disks. Returns what is left."""
        supervisor.end_agents(self.run_id)
        failures = self._disconnect_jobs()
        # Each container takes a while. Those that podman keeps because another needs them go in order, below.
        containers = [
            resource
            for kind, resource in self.resources()
            if kind == "container" and UNDO_LABEL not in resource.labels
        ]
        with suppress(self.errors.DockerException, OSError):
            in_parallel(
                lambda container: container.remove(**_REMOVE_OPTIONS["container"]), containers, max_threads=4
            )
        for kind, resource in self.resources():
            try:
                if kind == "container" and UNDO_LABEL in resource.labels:
                    self._undo(resource)
            except LabError as error:
                failures.append(str(error))
                continue
            with suppress(self.errors.DockerException, OSError):  # `leftovers` reports what is left
                if kind == "network" and (job := engine.labels_of(kind, resource).get(JOB_LABEL)):
                    job_container.disconnect(self.client, job, resource.id)  # the job's record may be gone
                resource.remove(**_REMOVE_OPTIONS[kind])
        self.disks.remove()
        return failures + self.leftovers()

    def _undo(self, guard: Any) -> None:
        """Run the commands in a container's UNDO_LABEL, unless they would set a service free. Raises LabError."""

        def undo() -> None:
            running = self.client.api.containers(filters={"label": f"{RUN_LABEL}={self.run_id}"})
            if any(container["Id"] != guard.id for container in running):
                raise LabError(f"the rules of {guard.name}, because a container of the run is still running")
            if guard.status != "created":  # otherwise it has done nothing
                guard.start()  # the engine may have been restarted
                run_script(self.client.api, guard.id, guard.labels[UNDO_LABEL])

        self.request(f"remove the rules of {guard.name}", undo)

    def leftovers(self) -> list[str]:
        """List the resources of this run that still exist."""
        descriptions = [f"{kind} {resource.name}" for kind, resource in self.resources()]
        descriptions += [f"fault agent {pid}" for pid in supervisor.agents_of(self.run_id)]
        return sorted(descriptions + self.disks.leftovers())  # the engine's order is arbitrary

    def _disconnect_jobs(self) -> list[str]:
        """Disconnect the lab's own containers from the networks that they joined. Returns the failures."""
        failures = []
        for job, network in self._driver.run.facts.get("joined", ()):
            try:
                job_container.disconnect(self.client, job, network)
            except (self.errors.DockerException, OSError) as error:
                reason = engine.error_summary(error)
                failures.append(f"container {job[:12]} on network {network[:12]}: {reason}")
        return failures
