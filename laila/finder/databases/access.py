"""Finds the database servers among the nodes that the lab has started, and logs in to them."""

from __future__ import annotations

import contextlib
import pkgutil
import re
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial

from laila.errors import LabError
from laila.finder.databases import logins
from laila.finder.databases.base import Database
from laila.finder.databases.endpoint import Endpoint, Login, LoginRefused, Standby, TooOld
from laila.finder.databases.tunnel import Listener, Tunnel
from laila.lab.drivers.base import Driver, NodeState
from laila.lab.drivers.capabilities import Agents
from laila.lab.drivers.compose.inspection import Inspection
from laila.lab.drivers.compose.services import service_of

START_TIMEOUT = 90.0
"""Seconds that a server without a health check may take to initialize."""
_LOOPBACK = {"0.0.0.0": ("127.0.0.1",), "::": ("127.0.0.1", "::1")}  # noqa: S104  these are only read
_ENGINE_DNS = "127.0.0.11"
_MYSQL_X_PORT = 33060
_SETUP_SCRIPT = re.compile(r"\S*sh \S*(docker-entrypoint\.sh (mongod|-)|/bitnami/scripts/\S+/setup\.sh)")
"""The scripts that run a temporary server on a TCP port. Those of the other images use only a Unix socket."""


@dataclass(frozen=True, slots=True)
class Product:
    """A kind of database server.

    Attributes:
        programs: A pattern for the names of the server and of the programs that initialize it.
        bitnami: A pattern for the folder of its scripts in Bitnami's image.
        implementation: Its `Database`, by name, because each imports a large client library.
        socket_name: A file name that its client accepts for a Unix socket.
    """

    name: str
    programs: str
    bitnami: str
    port: int
    implementation: str
    logins: Callable[[logins.Settings], Iterator[Login]]
    socket_name: str = "db.sock"

    def runs_in(self, command: str) -> bool:
        """Whether a command line is this server, or a script that is about to start it."""
        launcher = r"^|\bexec |docker-entrypoint\.sh |/rosetta |/qemu-\S+ "
        script = rf"/bitnami/scripts/({self.bitnami})[\w-]*/(run|setup)\.sh"
        return bool(re.search(rf"({launcher})([\w./-]*/)?({self.programs})(\s|$)|{script}", command))


PRODUCTS = (
    Product(
        "PostgreSQL",
        "postgres|postmaster|initdb",
        "postgresql",
        5432,
        "postgres:PostgresRows",
        logins.postgres_logins,
        ".s.PGSQL.5432",
    ),
    Product("MySQL", "mysqld|mariadbd", "mysql|mariadb", 3306, "mysql:MySqlRows", logins.mysql_logins),
    Product("MongoDB", "mongod", "mongodb", 27017, "mongodb:MongoDbRows", logins.mongodb_logins),
)


def open_databases(driver: Driver) -> tuple[dict[str, Database], dict[str, str]]:
    """Log in to the database servers among the running nodes. Nothing is added to them before `Database.watch`.

    Returns the servers by node, and for each other database node a clause with the reason and the remedy. Standbys are
    in neither. Raises `Unsupported` unless the compose driver has started the nodes itself.
    """
    driver.require(Inspection)
    names = [name for name in driver.topology.names if driver.state(name) is NodeState.RUNNING]
    with ThreadPoolExecutor(4, thread_name_prefix="database access") as pool:
        attempts = {name: pool.submit(_open_node, driver, name, names) for name in names}
    databases = {}
    refusals = {}
    for name, attempt in attempts.items():
        try:
            if database := attempt.result():
                databases[name] = database
        except Standby:
            continue
        except LabError as error:
            refusals[name] = str(error)
    return databases, refusals


def recognize(commands: Sequence[str]) -> Product | None:
    """Return the server among the command lines of a container's processes."""
    return next((product for product in PRODUCTS if any(map(product.runs_in, commands))), None)


def _open_node(driver: Driver, name: str, running: Sequence[str]) -> Database | None:
    inspection = driver.require(Inspection)
    if (product := recognize(inspection.commands(name))) is None:
        return None
    if inspection.uses_host_network(name):
        raise LabError(f"the ports of {name} cannot be told from the host's own; remove `network_mode: host`")
    tunnel = Tunnel(partial(driver.require(Agents).open, name))
    with contextlib.ExitStack() as on_failure:
        on_failure.callback(tunnel.close)
        database = _Server(driver, name, product, tunnel, running).open()
        on_failure.pop_all()
    return database


@dataclass(frozen=True, slots=True)
class _Server:
    """A node that runs a database server. `clients` are the nodes that may have an account for it."""

    driver: Driver
    name: str
    product: Product
    tunnel: Tunnel
    clients: Sequence[str]

    def open(self) -> Database:
        try:
            connect = pkgutil.resolve_name(f"{__package__}.{self.product.implementation}")
        except ImportError as error:
            raise LabError(
                f"the client for {self.product.name} is missing; install 'laila-kit[lab]'"
            ) from error
        deadline = time.monotonic() + START_TIMEOUT
        while True:
            targets = self._targets()
            try:
                return self._log_in(connect, targets)
            except LoginRefused, Standby, TooOld:
                raise
            except LabError as error:
                if time.monotonic() > deadline:
                    raise LabError(f"{self.name} is not ready ({error}); give it a `healthcheck:`") from error
            time.sleep(0.2)

    def _targets(self) -> list[Listener]:
        """Return the sockets that may be the server's; none while it is being initialized."""
        if any(map(_SETUP_SCRIPT.match, self.driver.require(Inspection).commands(self.name))):
            return []
        listeners = self.tunnel.listeners()
        tcp = {
            Listener(address, port)
            for host, port in listeners
            for address in _LOOPBACK.get(host, (host,))
            if port not in (0, _MYSQL_X_PORT) and host != _ENGINE_DNS
        }
        usual = {listener for listener in tcp if listener.port == self.product.port}
        unix = [
            listener for listener in listeners if re.search(r"PGSQL|(mysqld?|mariadbd?)\.sock", listener.host)
        ]
        return [*sorted(usual or tcp), *unix] if tcp else []

    def _log_in(self, connect: Callable[[Endpoint], Database], targets: Sequence[Listener]) -> Database:
        failure = LabError("it listens on no TCP port")
        refused = False
        for target in targets:
            path = self.tunnel.entrance(target, self.product.socket_name)
            for login in self._distinct_logins():
                try:
                    return connect(
                        Endpoint(path, self.product.port, login, self.tunnel.close, bool(target.port))
                    )
                except Standby, TooOld:
                    raise
                except LoginRefused:
                    refused = True
                except LabError as error:
                    failure = error
                    break
        if refused:
            raise LoginRefused(
                f"the lab has no administrator's login for {self.product.name}; add "
                f"`{logins.LOGIN_VARIABLE}: USER:PASSWORD` to the environment of {self._service}"
            )
        raise failure

    @property
    def _service(self) -> str:
        return service_of(self.driver.topology, self.name)

    def _distinct_logins(self) -> Iterator[Login]:
        tried = set()
        for login in self._logins():
            if login not in tried:
                tried.add(login)
                yield login

    def _logins(self) -> Iterator[Login]:
        settings = self._settings(self.name)
        yield from logins.explicit_logins(settings)
        yield from self.product.logins(settings)
        for client in self.clients:
            yield from logins.client_logins(self._settings(client), {self.name, self._service})

    def _settings(self, name: str) -> logins.Settings:
        inspection = self.driver.require(Inspection)
        return logins.Settings(
            inspection.environment(name), partial(inspection.read_file, name), partial(self.driver.logs, name)
        )
