"""Finds where a deployment keeps locks and values, and who reaches each of these places in which way.

In the project of `laila init`, these are

    the pool cluster                 node1, node2 and node3, each through itself
    the pool durable of node1        node1 alone; and so on for each node and persistent pool
    LAILA_STORE of tickets           both copies of the service, with their own address and credential

All users of a place must see each other's writes, and exclude each other.
"""

from __future__ import annotations

import itertools
import posixpath
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from pathlib import PurePosixPath

from laila.errors import BadConfig
from laila.lab.drivers.base import Driver
from laila.lab.drivers.capabilities import SDK_VARIABLE
from laila.lab.drivers.deployment import Application, Deployment, Entrance, uses_real_storage
from laila.promises.clients.places import OWN_NODE
from laila.promises.commands import run_directory
from laila.promises.deployment.stand_ins import LOCKING, REPLICAS, has_real_volume
from laila.promises.nodes import (
    cluster_pool,
    denied,
    inventories,
    locks_on_nodes,
    persistent_pools,
    shared_pools,
    surroundings,
    writable_shared_pools,
)
from laila.promises.services import credential_file, given_addresses
from laila.replication.addresses import DEFAULT_POOL, SCHEME, NodesAddress
from laila.system.grouping import grouped
from laila.trust.secret import CREDENTIAL_PREFIXES

LOCKS = "LAILA_LOCKS"
STORE = "LAILA_STORE"
_MAX_COPIES = 2


@dataclass(frozen=True, slots=True)
class User:
    """One way to a place."""

    title: str
    origin: str | Entrance
    """A node, or where an application runs."""
    address: str
    credential: str = field(default="", repr=False)
    variable: str = ""
    """The application's variable that has the address, if there is one."""

    @property
    def own_directory(self) -> str:
        """The directory in that variable. In a store, the lab works one level below."""
        return self.address if self.variable == LOCKS else str(PurePosixPath(self.address).parent)


@dataclass(slots=True)
class Place:
    """A pool or a directory, with everyone who uses it."""

    title: str
    users: list[User]
    has_locks: bool = True
    has_values: bool = True
    lasts: bool = True
    """Whether its values and tokens must outlast all containers."""
    is_on_one_node: bool = False
    """Whether it is one node's own pool, which is lost with that node's volume."""
    location: PurePosixPath | None = None
    """The files of a directory, as in `Deployment.volumes`."""

    @property
    def is_directory(self) -> bool:
        return self.users[0].address.startswith("/")

    @property
    def promise(self) -> str:
        """The promise that a lost or unseen value breaks."""
        return LOCKING if self.is_directory else REPLICAS


class Places:
    """The places of a deployment whose nodes have been surveyed.

    Attributes:
        problems: The mistakes that need no attempt, because an application lacks a mount.
        doubts: The services that may be copies with a wrong address, and cannot be told from tenants.
        not_covered: The addresses that the lab cannot use, each as the end of a sentence.
    """

    def __init__(self, driver: Driver) -> None:
        self._driver = driver
        self._topology = driver.topology
        self._deployment = driver.require(Deployment)
        self._applications = [one for one in surroundings(self._topology).applications if one.copies]
        self._found: dict[tuple[object, ...], Place] = {}
        self.problems: list[str] = []
        self.doubts: list[str] = []
        self.not_covered: list[str] = []
        self._add_nodes()
        for application in self._applications:
            self._add_application(application)
        self._note_lookalikes()

    def __iter__(self) -> Iterator[Place]:
        """Yield each place once. Users may mean the same one for several reasons."""
        seen: list[Place] = []
        for place in sorted(self._found.values(), key=lambda place: -len(place.users)):
            if not any(all(user in other.users for user in place.users) for other in seen):
                seen.append(place)
                yield place

    def _add_nodes(self) -> None:
        topology = self._topology
        nodes = topology.system_names
        for pool in writable_shared_pools(topology):
            users = [User(node, node, f"{SCHEME}{OWN_NODE}/{pool}") for node in nodes]
            has_locks = locks_on_nodes(topology) and pool == cluster_pool(topology)
            self._found["nodes", pool] = Place(f"the pool {pool}", users, has_locks)
        for node in nodes:
            for pool in persistent_pools(topology, node):
                user = User(node, node, f"{SCHEME}{OWN_NODE}/{pool}")
                self._found[node, "own", pool] = Place(
                    f"the pool {pool} of {node}", [user], has_locks=False, is_on_one_node=True
                )
        if has_real_volume(topology):
            users = [
                User(node, node, self._on_volume(inventories(topology)[node].volumes[0])) for node in nodes
            ]
            self._found["volume",] = Place("the shared volume", users, location=self._shared_location())

    def _shared_location(self) -> PurePosixPath | None:
        node = self._topology.system_names[0]
        return _location(self._deployment.volumes(node), inventories(self._topology)[node].volumes[0])

    def mounting(self, place: Place) -> list[str]:
        """Return the titles of the applications that have some of a directory's files."""
        if (location := place.location) is None:
            return []
        return [
            application.title
            for application in self._applications
            if any(
                location.is_relative_to(source) or source.is_relative_to(location)
                for source in application.copies[0].volumes.values()
            )
        ]

    def _on_volume(self, volume: str) -> str:
        return f"{run_directory(self._driver, volume)}/life"

    def _add_application(self, application: Application) -> None:
        addresses = {name: value for name, value in given_addresses(application) if value.startswith(SCHEME)}
        directories = {}
        for variable in (STORE, LOCKS):
            value = application.environment.get(variable, "")
            path = value.removeprefix("flock:").partition("?")[0]
            if path.startswith("/") or (path.startswith(("./", "../")) and application.working_dir):
                directories[variable] = posixpath.normpath(posixpath.join(application.working_dir, path))
            elif value and not value.startswith(SCHEME):
                self.not_covered.append(
                    f"{variable} of {application.title}, because the lab uses only nodes and known directories"
                )
        credential = self._credential(application)
        for variable, value in addresses.items() if credential else ():
            self._add_address(application, variable, value, credential)
        for variable, directory in directories.items():
            self._add_directory(application, variable, directory, bool(credential))
        if credential and not directories:
            is_on_volume = self._add_shared_volume(application)
            has_variable = any(given_addresses(application)) or application.environment.keys() & {
                STORE,
                LOCKS,
            }
            if not is_on_volume and not has_variable:
                self.not_covered.append(
                    f"the address that {application.title} uses, because no variable has it"
                )

    def _note_lookalikes(self) -> None:
        """One program with two stores serves two tenants, or has a mistake. Only its owner knows which."""
        with_store = (
            one for one in self._applications if any(one.copies[0].name in names for names in self._stores())
        )
        for alike in grouped((_program(one), one) for one in with_store).values():
            for first, other in itertools.combinations(alike, 2):
                both = {first.copies[0].name, other.copies[0].name}
                if any(both <= names for names in self._stores()):
                    continue
                pair = f"{first.title} and {other.title}"
                if self._settings(first) == self._settings(other):
                    self.doubts.append(
                        f"{pair} run the same program with the same settings, but do not see each other's data. If "
                        f"they are copies, give them the same {STORE}. If they are tenants, give each a credential of "
                        "its own, or a variable with its name"
                    )
                else:
                    self.not_covered.append(
                        f"whether {pair} should share their data; they run the same program, but with different "
                        f"values of {STORE}"
                    )

    def _settings(self, application: Application) -> tuple[str, dict[str, str]]:
        """Return all that tells an application from another with its program, except where it keeps its data."""
        variables = {
            name: value
            for name, value in application.environment.items()
            if name not in (STORE, LOCKS, SDK_VARIABLE) and not value.startswith(SCHEME)
        }
        return self._credential(application), variables

    def _stores(self) -> Iterator[set[str]]:
        for place in self._found.values():
            yield {user.title for user in place.users if user.variable == STORE}

    def _credential(self, application: Application) -> str:
        texts = list(application.environment.values())
        if file := credential_file(application):
            texts.insert(0, self._deployment.read(application, file).strip())
        return next((text for text in texts if text.startswith(CREDENTIAL_PREFIXES)), "")

    def _users(
        self, application: Application, address: str, credential: str = "", variable: str = ""
    ) -> Iterator[User]:
        ports = {node: inventory.ports["peers"] for node, inventory in inventories(self._topology).items()}
        for number, copy in enumerate(application.copies[:_MAX_COPIES]):
            entrance = self._deployment.entrance_of(application, ports, number)
            has_volumes = address.startswith("/")
            if why := entrance.not_checked or (copy.why_private if has_volumes else ""):
                self.not_covered.append(
                    f"{variable or 'the shared volume'} of {application.title}, because {why}"
                )
                return
            yield User(copy.name, replace(entrance, has_volumes=has_volumes), address, credential, variable)

    def _add(self, key: tuple[object, ...], place: Place) -> None:
        if key in self._found:
            self._found[key].users += place.users
        elif place.users:
            self._found[key] = replace(place, users=place.users.copy())

    def _add_address(self, application: Application, variable: str, value: str, credential: str) -> None:
        topology = self._topology
        value = value.partition("?")[0]  # the options of locks
        try:
            address = NodesAddress.parse(value, DEFAULT_POOL)
        except BadConfig:  # the step that dials it has reported that
            return
        first = topology.system_names[0]
        pools = inventories(topology)[first].pools
        is_spared = address.name in {*denied(topology), *surroundings(topology).spared_pools}
        if address.name not in pools or is_spared or not all(":" in node for node in address.nodes):
            return  # a store for backups, or a gap that the verdict names
        title = f"{variable} of {application.title}"
        users = list(self._users(application, value, credential, variable))
        is_shared = address.name in shared_pools(topology)
        key = "address", address.name, address.application or is_shared or value
        if is_shared:
            can_lock = locks_on_nodes(topology) or pools[address.name].kind != "s3"
            self._add(key, Place(title, users, has_locks=can_lock or variable == LOCKS))
            return
        lasts = address.name in persistent_pools(topology, first)
        self._add(key, Place(title, users, has_locks=False, lasts=lasts, is_on_one_node=True))
        # Such a pool has no locks. A single program may need none, but its copies do.
        if (place := self._found.get(key)) and (variable == LOCKS or (variable == STORE and place.users[1:])):
            place.has_locks = True
        elif variable == STORE:
            self.not_covered.append(f"locks at {title}, because its pool belongs to one node and has none")

    def _add_directory(
        self, application: Application, variable: str, path: str, has_credential: bool
    ) -> None:
        title = f"{variable} of {application.title}"
        if (location := _location(application.copies[0].volumes, path)) is None:
            self._judge_private_directory(application, variable, path, has_credential)
        elif uses_real_storage(self._topology):
            self.not_covered.append(f"{title}, which may be in your real storage")
        elif variable == LOCKS:
            users = list(self._users(application, path, variable=variable))
            place = Place(title, users, has_values=False, lasts=False, location=location)
            # Those who work on the same data mean the same locks.
            for key in (path, location, application.environment.get(STORE)):
                if key is not None:
                    self._add((LOCKS, key), place)
        else:
            # The directory belongs to a store, which overlooks only this name.
            own = f"{path}/.laila-lab-{self._driver.run.run_id}"
            place = Place(title, list(self._users(application, own, variable=variable)), location=location)
            self._add((STORE, path, _program(application)), place)
            self._add((STORE, location), place)

    def _judge_private_directory(
        self, application: Application, variable: str, path: str, has_credential: bool
    ) -> None:
        others = [
            other
            for other in self._applications
            if other is not application
            and other.environment.get(variable) == application.environment[variable]
        ]
        if others and not has_credential:
            return  # an `env_file` may give the variable to all services
        where = f"{variable} of {application.title} is {path}, which is on no volume"
        if variable == STORE:
            self.problems.append(f"{where}, so its data ends with the container; mount one there")
        elif others or len(application.copies) > 1:
            self.problems.append(f"{where}, so each container has locks of its own; mount one there")
        else:
            self.not_covered.append(f"{variable} of {application.title}, which only its own container sees")

    def _add_shared_volume(self, application: Application) -> bool:
        """Make an application a user of the nodes' volume, if it has that. Its code may name any directory there."""
        if (place := self._found.get(("volume",))) is None:
            return False
        volume = place.location
        for point, source in application.copies[0].volumes.items():
            if volume is not None and volume.is_relative_to(source):
                place.users += self._users(
                    application, self._on_volume(str(point / volume.relative_to(source)))
                )
                return True
        return False


def _program(application: Application) -> tuple[object, ...]:
    return application.build or application.image, application.entrypoint, application.command


def _location(volumes: Mapping[str, PurePosixPath], path: str) -> PurePosixPath | None:
    """Return the files behind a path of a container, or None if they are its own."""
    if not (above := [point for point in volumes if PurePosixPath(path).is_relative_to(point)]):
        return None
    point = max(above, key=len)
    return volumes[point] / PurePosixPath(path).relative_to(point)
