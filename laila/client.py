"""`Connection`, the one client of an application.

It keeps only what may be copied into another process: an address, a credential and a key. Each process opens its own
`Dispatcher` and `Route` on first use. The locks, the store and the agents are those of the packages below, on that
route's links.
"""

from __future__ import annotations

import contextlib
import itertools
import math
import os
import socket
import threading
import weakref
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple, TypedDict, Unpack

from laila.connection.calls import take_step
from laila.connection.dispatcher import Dispatcher
from laila.connection.embedded.address import (
    EmbeddedAddress,
    is_embedded,
    is_plainly_a_path,
    require_existing,
)
from laila.connection.embedded.clock import clock_in
from laila.connection.embedded.directory import StoreDirectory
from laila.connection.node_table import NodeTable
from laila.connection.opening import TableSource, is_store_address, open_pool, open_table, with_store_clock
from laila.connection.retries import MAX_OUTAGE
from laila.connection.retrying_table import RetryingTable
from laila.connection.routes import NodesRoute, Route, ServerRoute
from laila.connection.uwsgi import rest_before_fork
from laila.coordination.application_table import table_of
from laila.entries.call_future import CallFuture
from laila.entries.memory_api import MemoryApi
from laila.entries.series import Series
from laila.entries.versioned_calls import Steps, VersionedFuture
from laila.errors import BadConfig, BadValue, Closed, LailaError, UnknownPeer
from laila.net.link_future import log_unread_failures
from laila.net.network import drain_timeout
from laila.pools.base import Pool
from laila.pools.schemes import server_kind
from laila.replication.addresses import DEFAULT_POOL, NodesAddress, is_node
from laila.servers.server_address import split, without_password
from laila.system.call_log import CallLog
from laila.system.closable import Closable
from laila.system.display.prompt import Facts
from laila.system.runtime import deadlines, reentry
from laila.system.runtime.exits import after_exit_handlers, at_exit_once, silence_daemon_threads
from laila.system.runtime.forks import PerProcess, connected, finish_imports, notice_fork, unlocked_in_child
from laila.trust.identity import client_identity
from laila.trust.keyring import Keyring, Secret, cluster_keyring

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

    from laila.agents import DistributedAgent
    from laila.artifacts import Signer, TrustSet
    from laila.connection.pool_nodes import PoolNodes
    from laila.locks import Lock
    from laila.locks.connection_locks import ConnectionLocks
    from laila.locks.table_lock import TableService
    from laila.stores.shared import SharedArtifactStore
    from laila.system.runtime.clock import Clock
    from laila.trust.identity import Identity

STORE_ENV = "LAILA_STORE"
_LOCK_TIMEOUT: float = deadlines.DefaultTimeout(30.0)
_LOCK_OPTIONS = ("ttl", "prefix")
"""The options of an address that concern only its locks, as in `laila lock`."""
_EXAMPLES = (
    "laila://HOST:PORT/cluster/APPLICATION, postgresql://USER@HOST/DATABASE, s3://BUCKET/PREFIX, or ./DIRECTORY for "
    "an embedded store"
)


def connect(
    address: str | os.PathLike[str] | None = None,
    *,
    secret: Secret | None = None,
    identity_dir: str | os.PathLike[str] | None = None,
    timeout: float = MAX_OUTAGE,
    slow_call: float | None = None,
) -> Connection:
    """Return an application's client for the entries, locks, artifacts and tasks at one address.

    Nothing is contacted until the first call, so the result can be a global of a module. One node is enough: the client
    learns of the others, and goes on with them when that one fails. A directory is opened at once as an embedded store,
    which needs no node and no secret. docs/use/connect.md has the details.

    Example:
        >>> import laila
        >>> with laila.Policy() as node, node.listen("127.0.0.1:0") as listener:
        ...     with laila.connect(f"laila://{listener.address}/alpha/shop", secret=listener.secret) as cluster:
        ...         with cluster.lock("report"):
        ...             cluster.update("reports", lambda count: count + 1, default=0).data
        1

    Args:
        address: `laila://HOST:PORT[,HOST:PORT…]/POOL[/APPLICATION]`, or the address of a `PostgresPool` or an `S3Pool`,
            or a directory such as `./data`, which is created if it is missing. All but the first may have the option
            `?application=NAME`. An application shares no names with others. Defaults to LAILA_STORE.
        secret: A credential or the cluster's secret, or the `Path` of its file. Defaults to the file in
            LAILA_SECRET_FILE. Nodes require one. On a server, it makes the processes trust each other's signatures.
            An embedded store ignores it.
        identity_dir: A directory from `laila id`, for nodes whose access rules allow only certain ids. Any number of
            processes may use it at once. Its key also signs artifacts and results. Defaults to LAILA_IDENTITY_DIR.
        timeout: Seconds for which a call waits for the nodes or the server, as during a restart.
        slow_call: Seconds from which a call is logged as a warning on the `laila` logger, or `math.inf` for never.
            Defaults to LAILA_SLOW_CALL, or else 1.

    Raises:
        BadConfig: There is no address, or an argument is invalid; nodes need a secret; `identity_dir` has no key; or
            the directory has something other than an embedded store.
        StorageError: The embedded store cannot be opened.
    """
    return Connection(address, secret=secret, identity_dir=identity_dir, timeout=timeout, slow_call=slow_call)


class AgentOptions(TypedDict, total=False):
    """The keywords of `DistributedAgent` that apply to the agent of a connection."""

    identity: Identity | Ed25519PrivateKey | Signer | None
    trust: TrustSet | None
    secret: Secret | None
    capabilities: Iterable[str]
    expiry: float
    max_attempts: int
    timeout: float
    node: str
    clock: Clock


class _Pickled(NamedTuple):
    """A connection without its credential. The files are used only where they exist."""

    token: str
    address: str
    secret_file: Path | None
    identity_dir: Path | None
    timeout: float
    slow_call: float | None = None


_connections: weakref.WeakValueDictionary[str, Connection] = weakref.WeakValueDictionary()
"""The connections of this process by their tokens, so that a pickle that returns here has its credential again."""
_unpickled: dict[_Pickled, Connection] = {}
"""Those that pickles have opened. All tasks of a worker share one."""
_unpickling = unlocked_in_child(threading.Lock())
_agents: weakref.WeakSet[DistributedAgent] = weakref.WeakSet()
_naming = unlocked_in_child(threading.RLock())


class Connection(MemoryApi, TableSource, Closable):
    """The client that `laila.connect` returns, with the same arguments. Thread-safe.

    It has the verbs on entries, such as `memorize`, `update` and `watch`, bound to the address's pool. A call waits up
    to `timeout` seconds for a node or a server. It is sent again if it is a read, or is known not to have run. A wait
    or a watch outlasts any outage within its own timeout.

    A forked child opens its own links. A pickle has the address but no credential, so the process that loads it needs
    LAILA_SECRET_FILE, or a server's password in the server's own variable.

    Example:
        >>> import laila
        >>> with laila.Policy() as node, node.listen("127.0.0.1:0") as listener:
        ...     with laila.connect(f"laila://{listener.address}/alpha", secret=listener.secret) as cluster:
        ...         _ = cluster.memorize(laila.constant([1, 2], nickname="pair")).wait()
        ...         cluster.remember("pair").data
        [1, 2]

    Attributes:
        address: The address, without a password.
        timeout: Seconds for which a call waits for the nodes or the server.
    """

    def __init__(
        self,
        address: str | os.PathLike[str] | None = None,
        *,
        secret: Secret | None = None,
        identity_dir: str | os.PathLike[str] | None = None,
        timeout: float = MAX_OUTAGE,
        slow_call: float | None = None,
    ) -> None:
        self._uses_variable = address is None
        address = _checked_address(address)
        if isinstance(timeout, bool) or not isinstance(timeout, int | float) or not 0 < timeout < math.inf:
            raise BadConfig(f"timeout must be a positive number of seconds, not {timeout!r}")
        self.timeout = timeout
        self._slow_call = slow_call
        self._call_log: CallLog = CallLog(slow_call)
        self._given_address = address
        self._identity = client_identity(identity_dir)
        self._secret_file = secret.absolute() if isinstance(secret, Path) else None
        self._identity_dir = Path(identity_dir).absolute() if identity_dir else None
        self._nodes_address: NodesAddress | None = None
        self._pool: Pool | None = None
        self._embedded: EmbeddedAddress | None = None
        if is_plainly_a_path(address) or is_embedded(address):
            self._open_embedded(address)
        elif is_node(address):
            self._keyring = cluster_keyring(secret)
            options, plain = split("a connection", address, (*_LOCK_OPTIONS, "timeout"), {})
            self._nodes_address = NodesAddress.parse(plain, DEFAULT_POOL)
            self._nodes_address.require_ports()
            self.address = str(self._nodes_address) + (address[address.index("?") :] if options else "")
            if self._keyring is None:
                raise BadConfig(f"{self.address} needs a credential; set LAILA_SECRET_FILE, or pass secret=")
        else:
            self._keyring = cluster_keyring(secret)
            # It connects on first use, and again in a forked child.
            self._pool = open_pool(split("a connection", address, _LOCK_OPTIONS, {})[1])
            self._pool.nickname = self._pool.place
            self.address = without_password(address)
        self._last_route: NodesRoute | None = None
        self._dispatcher = PerProcess(self._open_dispatcher)
        self._mutex = unlocked_in_child(threading.RLock())
        self._agents: list[DistributedAgent] = []
        self._locks: ConnectionLocks | None = None
        self._artifacts: SharedArtifactStore | None = None
        self._closed = False
        self._token = os.urandom(8).hex()
        _connections[self._token] = self
        _prepare_exit()  # now, so that the program's later exit handlers run first

    def _open_embedded(self, address: str) -> None:
        from laila.connection.embedded.pool import open_embedded

        self._embedded = EmbeddedAddress.parse(address)
        self.address = str(self._embedded)
        split(
            "a connection", f"?{self._embedded.query}", (*_LOCK_OPTIONS, "timeout"), {}
        )  # checks their values
        directory = StoreDirectory(self._embedded.root)
        directory.create(self.timeout)
        self._keyring = directory.open(self.timeout)
        self._pool = open_embedded(self._embedded, self.timeout)
        self._pool.nickname = self._pool.place

    # -- the other parts --

    def lock(self, name: str, *, timeout: float | None = _LOCK_TIMEOUT, ttl: float | None = None) -> Lock:
        """Return a lock that excludes all clients of this address, for `with` or `async with`.

        Args:
            name: The lock's name.
            timeout: Seconds that `with` waits for another holder, or None for no limit. If you give a number, it also
                takes the place of the connection's timeout in an outage.
            ttl: Seconds after which a dead holder's lock is released. The default is 10.

        Raises:
            BadName: `name` is not a valid name.
            BadConfig: `ttl` is out of range.
        """
        self._require_open()
        with self._mutex:
            self._require_open()
            if self._locks is None:
                from laila.locks.connection_locks import ConnectionLocks

                self._locks = ConnectionLocks(self._open_locks, self.timeout)
            return self._locks.service(ttl).lock(name, timeout=timeout)

    @property
    def artifacts(self) -> SharedArtifactStore:
        """The store of this address's signed artifacts. For other options, use `SharedArtifactStore(connection, …)`."""
        from laila.stores.shared import SharedArtifactStore

        self._require_open()
        with self._mutex:
            if self._artifacts is None:
                self._artifacts = SharedArtifactStore(self)
            return self._artifacts

    def agent(self, agent_id: str | None = None, **options: Unpack[AgentOptions]) -> DistributedAgent:
        """Return a new agent that shares this address's tasks. It is closed with the connection at the latest.

        Args:
            agent_id: The agent's name. Defaults to the host's name and the process id, and for a further agent of the
                process also a number.
            **options: Those of `DistributedAgent`, such as `expiry` and `capabilities`.
        """
        from laila.agents import DistributedAgent

        with self._mutex, _naming:
            self._require_open()
            agent = DistributedAgent(agent_id or _new_agent_id(), self, **options)
            _agents.add(agent)
            self._agents = [*(other for other in self._agents if not other._closed), agent]
        return agent

    def close(self) -> None:
        """Close the agents and the store, release the locks, and give unfinished writes a few seconds. Idempotent.

        In a signal handler or a finalizer that has interrupted a call, it returns at once. A thread then does the work,
        and the program waits for that at its exit.
        """
        self._uses_variable = False
        dispatcher = self._dispatcher.opened
        is_in_call = deadlines.current() is not None or reentry.is_within("laila.locks")
        if is_in_call or (dispatcher is not None and dispatcher.must_not_wait()):
            threading.Thread(target=self.close, name="laila-close", daemon=False).start()
            return
        with self._mutex:
            if self._closed:
                return
            self._closed = True
            parts: list[Closable | ConnectionLocks | None] = [self._locks, self._artifacts, *self._agents]
        with contextlib.ExitStack() as stack:
            if self._pool is not None:
                stack.callback(self._pool.close)
            stack.callback(self._dispatcher.close)
            # Releasing only saves others the wait for a lease, so it is not worth the whole timeout in an outage.
            patience = min(self.timeout, drain_timeout())
            deadline = deadlines.Deadline(patience, patience)
            for part in parts:
                if part is not None:
                    stack.callback(deadline.run, part.close)

    def _reopen(self, address: str, secret: Secret | None) -> None:
        """Close everything, and become a connection to another address."""
        self.close()
        del _connections[self._token]
        Connection.__init__(
            self,
            address,
            secret=secret,
            identity_dir=self._identity_dir,
            timeout=self.timeout,
            slow_call=self._slow_call,
        )
        self._uses_variable = True

    def __repr__(self) -> str:
        return f"<Connection {self.address}{' closed' if self._closed else ''}>"

    def _facts(self) -> Facts:
        return {"address": self.address, "state": "closed" if self._closed else "open"}

    def __reduce__(self) -> tuple[Callable[[_Pickled], Connection], tuple[_Pickled]]:  # type: ignore[override]
        return _unpickle, (
            _Pickled(
                self._token,
                self.address,
                self._secret_file,
                self._identity_dir,
                self.timeout,
                self._slow_call,
            ),
        )

    def _require_open(self) -> None:
        notice_fork()
        if self._closed:
            raise Closed(f"the connection to {self.address} was closed; connect again")

    def _open_dispatcher(self, *, is_forked: bool) -> Dispatcher:
        route: Route
        if self._nodes_address is None:
            assert self._pool is not None
            route = ServerRoute(self._pool)
        else:
            assert self._keyring is not None
            route = NodesRoute(
                self._nodes_address, self._keyring, self._identity, self.timeout, self._last_route
            )
            self._last_route = route
        dispatcher = Dispatcher(route, self.timeout, self._call_log)
        connected.add(dispatcher)
        rest_before_fork(_rest_all)
        _prepare_exit()
        return dispatcher

    def _nodes(self) -> PoolNodes:
        route = self._dispatcher().route
        assert isinstance(route, NodesRoute)
        return route.nodes

    def _open_locks(self, ttl: float | None) -> TableService:
        from laila.locks.lock_server import ServerSettings
        from laila.locks.table_lock import TableService, connect_table

        if self._embedded is not None:
            settings = ServerSettings.parse(f"?{self._embedded.query}", {"ttl": ttl})[0]
            clock = clock_in(StoreDirectory(self._embedded.root).clock)
            return TableService(self._table(create=False), settings, clock=clock)
        if self._nodes_address is None:
            rest_before_fork(_rest_all)
            # A renewal needs a shorter timeout than the pool's, so locks have their own connection.
            service = connect_table(self._given_address, ttl=ttl, beside=self._pool)
            service.table.call_log = self._call_log
            return service
        settings = ServerSettings.parse(self.address, {"ttl": ttl})[0]
        return TableService(
            self._table(create=False), replace(settings, timeout=min(self.timeout, settings.timeout))
        )

    # -- for stores and agents --

    def _table(self, *, create: bool) -> RetryingTable:
        self._require_open()
        rest_before_fork(_rest_all)
        table = self._retrying_table(create=create)
        table.call_log = self._call_log
        return table

    def _retrying_table(self, *, create: bool) -> RetryingTable:
        if self._nodes_address is None:
            assert self._pool is not None
            detached = RetryingTable(self._pool.table, create=create, timeout=self.timeout, is_detached=True)
            return with_store_clock(detached, self._pool)
        table = table_of(NodeTable(self._nodes_address, self._nodes), self._nodes_address.application)
        return RetryingTable(table, create=create, timeout=self.timeout)

    def _table_opener(self) -> Callable[[], RetryingTable]:
        if self._embedded is not None:
            return partial(open_table, self._embedded.place)
        return partial(_table_of_new_connection, self._given_address, self._keyring, self._identity_dir)

    # -- the verbs --

    def _call(self, future: CallFuture, pool: Any, arguments: Any) -> None:
        if future.series is not None:
            take_step(future, arguments)
            return
        if pool is not None or future.persist or self._closed:
            self._refuse(pool)
        self._dispatcher().submit(future, arguments)

    def _call_versioned(self, future: VersionedFuture, pool: Any) -> None:
        future.resumes = True
        self._call(future, pool, None)

    def _call_series(self, future: CallFuture, pool: Any, steps: Steps[Any]) -> None:
        if pool is not None or self._closed:
            self._refuse(pool)
        self._dispatcher().submit(future, begin=Series(future, steps).advance)

    def _refuse(self, pool: object) -> None:
        self._require_open()
        if pool is None:
            raise BadValue("a connection has no pool of this process; leave out persist=")
        self._check_pool(pool)

    def _check_pool(self, pool: object) -> None:
        raise BadValue(f"a connection works on the pool of its address, {self.address}; leave out pool=")

    def _find_node(self, name: str) -> MemoryApi:
        raise UnknownPeer("a connection chooses its nodes itself; leave out policy=, or use laila.add_peer")


@contextlib.contextmanager
def redirected_to(address: str) -> Iterator[None]:
    """Move the connections that have their address from LAILA_STORE to a test's store, for the block.

    A module connects when it is imported, so a test would otherwise write to the developer's real store. One that is
    imported in the block has no other store: it is closed afterwards, until the next such block.
    """
    earlier = {
        connection: (connection._given_address, connection._secret_file or connection._keyring)
        for connection in list(_connections.values())
        if connection._uses_variable and not connection._closed
    }
    for connection in list(_connections.values()):
        if connection._uses_variable:
            connection._reopen(address, None)
    try:
        yield
    finally:
        for connection in list(_connections.values()):
            if connection._uses_variable and connection in earlier:
                connection._reopen(*earlier[connection])
            elif connection._uses_variable:
                connection.close()
                connection._uses_variable = True


def _rest_all() -> None:
    """End the idle threads and the links of all connections. Their next call starts them again."""
    from laila.locks.table_lock import TableService

    for owner in list(connected):  # those of stores and agents too
        if isinstance(owner, TableService):
            owner.leases.rest()
    for connection in list(_connections.values()):
        connection._dispatcher.rest()


def _prepare_exit() -> None:
    at_exit_once(_drain_at_exit)
    after_exit_handlers(_leave_at_exit)


def _drain_at_exit() -> None:
    """Finish the calls before the handlers that were registered earlier, which may stop a server or the log."""
    silence_daemon_threads(LailaError)  # their calls are about to lose their links
    for connection in list(_connections.values()):
        if not connection._closed and (dispatcher := connection._dispatcher.opened) is not None:
            dispatcher.drain()
    log_unread_failures()


def _leave_at_exit() -> None:
    """Release the locks last, because any exit handler may still rely on them."""
    for connection in list(_connections.values()):
        if not connection._closed and connection._locks is not None:
            connection._locks.release_at_exit()
        if not connection._closed and (dispatcher := connection._dispatcher.opened) is not None:
            dispatcher.route.say_goodbye()
    log_unread_failures()


def _new_agent_id() -> str:
    """Return the first of HOST-PID, HOST-PID-2 and so on that no open agent has. The caller holds `_naming`."""
    first = f"{socket.gethostname()}-{os.getpid()}"
    taken = {agent.agent_id for agent in _agents if not agent._closed}
    names = itertools.chain([first], (f"{first}-{number}" for number in itertools.count(2)))
    return next(name for name in names if name not in taken)


def _checked_address(address: object) -> str:
    if address is None:
        address = os.environ.get(STORE_ENV, "").strip()
        if not address:
            raise BadConfig(f"no address was given; set {STORE_ENV} to one like {_EXAMPLES}")
    if isinstance(address, str) and is_store_address(address):
        return address
    if isinstance(address, str | os.PathLike) and is_plainly_a_path(address):
        return str(EmbeddedAddress.parse(address))
    raise BadConfig(f"laila.connect takes an address like {_EXAMPLES}")  # this one may hold a password


def _unpickle(pickled: _Pickled) -> Connection:
    original = _connections.get(pickled.token)
    if original is not None:
        return original
    require_existing(pickled.address)  # this may be another machine
    key = pickled._replace(token="")
    with _unpickling:
        if key not in _unpickled or _unpickled[key]._closed:
            _unpickled[key] = Connection(
                _with_own_password(pickled.address),
                secret=_if_present(pickled.secret_file),
                identity_dir=_if_present(pickled.identity_dir),
                timeout=pickled.timeout,
                slow_call=pickled.slow_call,
            )
        return _unpickled[key]


def _with_own_password(address: str) -> str:
    """Return this process's LAILA_STORE if it is this address with a password, and otherwise the address."""
    own = os.environ.get(STORE_ENV, "").strip()
    return own if server_kind(own) and without_password(own) == address else address


def _if_present(path: Path | None) -> Path | None:
    return path if path is not None and os.access(path, os.R_OK) else None


def _table_of_new_connection(
    address: str, keyring: Keyring | None, identity_dir: Path | None
) -> RetryingTable:
    return Connection(address, secret=keyring, identity_dir=identity_dir)._table(create=False)


# Hooks run in reverse. This one must come before that of `logging`, whose lock many imports need.
os.register_at_fork(before=finish_imports)
