"""The life of a compose project: restarts, `down` and `up`, a reboot, and a start on the real volumes.

At a reboot the engine starts every container that has a restart policy, all at once, and ignores `depends_on`. So any
order can happen, and the lab takes one that hurts. With

    shop -> gateway -> node1 -> database        (depends_on)

it starts `shop` first and `database` last, and leaves each the time to find that what it needs is missing. Containers
with fixed addresses come after all others, which may have taken those by then.
"""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from functools import cached_property, partial
from typing import Any

from laila.errors import LabError
from laila.lab.drivers.compose import file as compose_file
from laila.lab.drivers.compose import subnets
from laila.lab.drivers.compose.file import COMPLETED, Table
from laila.lab.drivers.compose.lifecycle import OwnedServices
from laila.lab.drivers.compose.project import ComposeProject
from laila.lab.drivers.compose.real_volumes import RealVolumes
from laila.lab.drivers.compose.services import service_of
from laila.lab.drivers.compose.twins import Twins
from laila.lab.drivers.docker.nodes import ContainerDriver
from laila.lab.drivers.life import STOP_GRACE, HostLife
from laila.system.grouping import grouped
from laila.system.runtime.concurrency import in_parallel, wait_until

_ANONYMOUS = re.compile("[0-9a-f]{64}")
_HEAD_START = 1.0
"""Seconds for which services run at a reboot before what they need is started."""
_LONGEST_HEAD_START = 8.0
"""The same for a service that keeps exiting, and has a limited number of restarts."""
_AFTER_POWER_CUT = 255
"""The exit code that the engine gives a container which it finds dead at its own start."""


class ComposeLife(HostLife):
    """The events of a project that this run has created and started."""

    def __init__(
        self, project: ComposeProject, driver: ContainerDriver, services: OwnedServices, twins: Twins
    ) -> None:
        self._project = project
        self._driver = driver
        self._services = services
        self._twins = twins
        self._real_volumes = RealVolumes(project, driver.engine)
        self._not_covered: list[str] = []
        self._finished: set[str] | None = None
        """The services that had done their work before the first event. All others must keep running."""

    def restart(self, nodes: Collection[str]) -> str:
        # A node that is in the namespace of another service cannot outlast that one's restart.
        hosts = {owner for node in self._nodes for owner in compose_file.owners(self._project.services[node])}
        others = [name for name in self._services.active if name not in {*self._nodes, *hosts}]
        restarted = [*others, *(service_of(self._driver.topology, node) for node in nodes)]

        def event() -> None:
            self._twins.remove(with_volumes=False)
            self._services.stop_all(restarted, STOP_GRACE)
            self._services.start_in_order(restarted)

        return self._outcome(event)

    def recreate(self) -> str:
        return self._outcome(partial(self._down_and_up, {}))

    def abandoned_data(self) -> str:
        if not (old := ", ".join(self._real_volumes.abandoned)):
            return ""
        services = self._project.original["services"]
        needed = {name for node in self._nodes for name in compose_file.with_dependencies(services, node)}
        if new := ", ".join(self._real_volumes.all_new(needed)):
            return (
                f"the deployment would start empty on {new}, and leave its data behind in {old}; keep the old `name` "
                "of each volume, or remove what you no longer need with `docker volume rm`"
            )
        self._not_covered.append(f"the data in {old}, which your files no longer use")
        return ""

    def real_volumes(self) -> Sequence[str]:
        return [self._real_volumes.names[key] for key in self._overlays]

    def start_on_real_volumes(self) -> str:
        return self._outcome(partial(self._down_and_up, self._real_volumes.empty_ones() | self._overlays))

    @cached_property
    def _overlays(self) -> dict[str, str]:
        names = self._real_volumes.names
        if not names:
            if self._real_volumes.candidates:
                self._not_covered.append(
                    "a start on existing data, because the project has none on this engine"
                )
            return {}
        if self._driver.topology.state_mib:
            self._not_covered.append(
                "a start on your volumes, because these faults need disks of the lab's own"
            )
            return {}
        overlays = self._real_volumes.overlays()
        if missing := [name for key, name in names.items() if key not in overlays]:
            self._not_covered.append(
                f"a start on the volume {', '.join(missing)}, because the engine cannot mount an overlay of it"
            )
        return overlays

    def reboot(self) -> str:
        problem = self._outcome(self._reboot)
        if "Address already in use" in problem:
            return "; ".join([problem, *subnets.contested_addresses(self._project.original)][:2])
        return problem

    def problem(self) -> str:
        try:
            self._services.wait_until_up(self._services.active, self._finished or ())
        except LabError as error:
            return str(error)
        return ""

    def not_covered(self) -> Sequence[str]:
        return [*self._not_covered, *self._anonymous_volumes()]

    def _anonymous_volumes(self) -> Iterator[str]:
        """Only a service's own code knows whether it keeps a cache there, or data."""
        for name in self._services.active:
            if name not in self._nodes and compose_file.REPLICA_OF not in self._project.services[name]:
                mounts = self._project.container(name).attrs["Mounts"]
                for mount in (mount for mount in mounts if _ANONYMOUS.fullmatch(mount.get("Name", ""))):
                    yield (
                        f"what {name} keeps in the anonymous volume at {mount['Destination']}, which is lost at "
                        "`docker compose down`"
                    )

    @property
    def _nodes(self) -> list[str]:
        topology = self._driver.topology
        return [service_of(topology, name) for name in topology.system_names]

    def _outcome(self, event: Callable[[], None]) -> str:
        if self._finished is None:
            self._finished = set(filter(self._services.has_done_its_work, self._services.active))
        try:
            self._services.watch.follow_health()
            event()
        except LabError as error:
            return str(error)
        else:
            return self.problem()
        finally:
            self._services.watch.ignore_health()

    def _down_and_up(self, volumes: Mapping[str, str]) -> None:
        self._twins.remove(with_volumes=True)
        self._services.stop_all(self._services.active, STOP_GRACE)
        self._project.recreate(volumes)
        self._services.start_in_order(self._services.active)

    def _reboot(self) -> None:
        services = self._project.services
        finished = self._finished or set()
        policies = {name: _policy(services[name]) for name in self._services.active}
        lasting = [name for name in policies if name not in finished]
        returning = [name for name in lasting if compose_file.restarts(policies[name], _AFTER_POWER_CUT, 0)]
        left_down = [name for name in lasting if name not in returning]
        if returning and (reason := next(_needed_but_down(services, self._nodes, returning, left_down), "")):
            raise LabError(f"{reason}; give it `restart: unless-stopped`")
        self._twins.remove(with_volumes=True)
        self._services.stop_all(self._services.active, 0)
        if not returning:
            self._not_covered.append("a reboot that nobody attends, because no service has a restart policy")
            self._services.start_in_order(self._services.active)
            return
        *early, last = boot_order({name: services[name] for name in returning}, self._nodes)
        for wave in early:
            in_parallel(self._services.start_at_boot, wave)
            time.sleep(_HEAD_START)
            limited = [name for name in wave if ":" in policies[name]]
            wait_until(partial(self._have_settled, limited), _LONGEST_HEAD_START, interval=0.2)
        in_parallel(self._services.start_at_boot, last)
        self._services.watch.ignore_health()  # no `up --wait` gives up here
        self._services.wait_until_up(returning, finished)
        if left_down:
            self._not_covered.append(
                f"the return of {', '.join(left_down)} after a reboot, which takes a restart policy"
            )
            self._services.start_in_order(left_down)

    def _have_settled(self, services: Collection[str]) -> bool:
        """Whether each of these services runs undisturbed, or has used up its restarts."""
        containers = map(self._project.container, services)
        return all(one.status == "exited" or not one.attrs.get("RestartCount") for one in containers)


def boot_order(services: Table, nodes: Collection[str]) -> list[list[str]]:
    """Return the services in the groups in which an unlucky reboot starts them."""
    below_nodes = {other for node in nodes for other in compose_file.with_dependencies(services, node)}
    depths: dict[str, int] = {}
    for name in reversed(compose_file.in_order(services)):
        dependents = [other for other in depths if name in (services[other].get("depends_on") or ())]
        depths[name] = max((depths[other] + 1 for other in dependents), default=0)
    # An application needs the nodes, whether or not it says so.
    ranks = {
        name: (_has_fixed_address(services[name]), name in below_nodes, depths[name], 0) for name in services
    }
    for name in compose_file.in_order(services):
        # It cannot start without that container, and the engine would fail by chance rather than by the file.
        if owners := [ranks[owner] for owner in compose_file.owners(services[name]) if owner in ranks]:
            *rank, turn = max(owners)
            ranks[name] = (bool(rank[0]), bool(rank[1]), rank[2], turn + 1)
    waves = grouped((rank, name) for name, rank in ranks.items())
    return [waves[rank] for rank in sorted(waves)]


def _needed_but_down(
    services: Table, nodes: Collection[str], returning: Collection[str], left_down: Collection[str]
) -> Iterator[str]:
    for name in left_down:
        if name in nodes:
            yield f"{name} stays down, while the engine starts {', '.join(returning)} again"
        for other in returning:
            need = (services[other].get("depends_on") or {}).get(name)
            if need is not None and need.get("required", True) and need.get("condition") != COMPLETED:
                yield f"{name} stays down, while the engine starts {other} again, which depends on it"


def _policy(service: Mapping[str, Any]) -> str:
    return str(service.get(compose_file.RESTART) or compose_file.restart_policy(service))


def _has_fixed_address(service: Table) -> bool:
    networks = (service.get("networks") or {}).values()
    return any((network or {}).keys() & {"ipv4_address", "ipv6_address"} for network in networks)
