"""The daemon: starts a node, runs it until it is asked to stop, and stops it, each in a fixed order.

Start: log, status port (so that /healthz answers from the beginning), policy, pools, replicas, listener, dialers,
ready.
Stop: not ready, dialing stops, the listener closes, running requests get the grace period, links say goodbye, pools
close, replicas close, the status port last.
"""

from __future__ import annotations

import contextlib
import errno
import logging
import os
import threading
import time
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from pathlib import Path
from secrets import token_hex
from typing import TYPE_CHECKING, Any

from laila.common import startup
from laila.common.secret import exposure
from laila.errors import LailaError, StorageError, Unreachable
from laila.node import logs
from laila.node.config import NodeConfig, misspelled_variables
from laila.node.discovery import Discovery
from laila.node.http import HttpServer
from laila.node.logs import LinkLog
from laila.node.pools import PoolConfig, default_max_bytes, open_pool
from laila.node.replicas import SERVICE, ServedReplica, open_replica, survey_peers
from laila.node.secrets import NodeSecrets
from laila.node.settings import ListenAddress
from laila.node.status import NodeStatus, routes
from laila.node.stopping import StopGuard
from laila.peering.policy import Policy
from laila.peering.transport.tcp import Listener
from laila.pooling.memory import MemoryPool
from laila.pooling.pool_registry import ALPHA
from laila.version import VERSION

if TYPE_CHECKING:
    from laila.stores.replicated.store import ReplicatedStore

log = logging.getLogger("laila.node")

LOG_INTERVAL = 0.5
"""Interval at which link events are logged, in seconds."""


@contextlib.contextmanager
def _attribute_errors(config: NodeConfig, key: str, what: str = "") -> Iterator[None]:
    """Turn an error in the block into a BadConfig that names `key` and the place where it was written."""
    prefix = f"{what}: " if what else ""
    try:
        yield
    except LailaError as error:
        raise config.problem(key, f"{prefix}{error}") from error
    except OSError as error:
        raise config.problem(key, f"{prefix}{_advice(error)}") from error


class Daemon:
    """A node with its configuration. Call `start` to run it and `close` to stop it."""

    def __init__(self, config: NodeConfig, secrets: NodeSecrets) -> None:
        self.config = config
        self.state = NodeStatus(config.name, VERSION)
        self._secrets = secrets
        self._stop_guard = StopGuard(self.state)
        self._grace = config.grace
        """The seconds that running requests may still take when the node stops."""
        self._undo = contextlib.ExitStack()
        """Stops the parts that were started, the last one first; one that fails does not prevent the others."""

    def start(self) -> LinkLog:
        """Start the node and return its link log.

        Raises BadConfig if the node cannot run here. `close` then stops the parts that were started.
        """
        config, state, undo, secrets = self.config, self.state, self._undo, self._secrets
        with _attribute_errors(config, "status"):
            pages = routes(state) | {
                "/may-stop": self._stop_guard.route(secrets.keyring),
                "/secret.json": secrets.route(state),
            }
            server = HttpServer(config.status.host, config.status.port, pages)
        undo.callback(server.close)
        state.status = str(ListenAddress(*server.address))
        policy = self._open_policy()
        link_log = LinkLog(policy.communication.events)
        undo.callback(link_log.flush)
        replicas = undo.enter_context(contextlib.ExitStack())  # they serve until the policy is closed
        undo.callback(lambda: policy.close(grace=self._grace))
        maintenance = undo.enter_context(contextlib.ExitStack())
        self._open_pools(policy)
        state.replicas = tuple(self._serve_replicas(policy, replicas))
        state.replicated_pools = dict(self._serve_replicated_pools(policy))
        with _attribute_errors(config, "access"):
            policy.communication.access.add(*config.access)
        policy.communication.access.allowed_nodes = frozenset(config.allow_nodes) or None
        self._offer_volumes(policy)
        connection = self._listen(policy)
        state.policy = policy
        state.directories, state.volumes = tuple(_data_directories(config)), config.volumes
        state.listen = str(ListenAddress(config.listen.host, connection.port))
        state.advertise = connection.advertise if config.advertise or not config.listen.wildcard else None
        dial = partial(policy.communication.maintain, secret=secrets.keyring)
        discovery = Discovery(
            config.peers, dial, policy.communication.forget_dialer, every=config.resolve_every
        )
        undo.callback(discovery.close)
        discovery.start()
        state.discovery, state.await_names = discovery, config.await_names == "yes"
        for served in state.replicas:
            maintenance.callback(served.end)
            survey = partial(survey_peers, served.name, served.service.trust, policy, discovery)
            served.maintain(partial(self._open_store, policy, served), survey)
        self._follow_statefulset()
        maintenance.callback(secrets.close)
        secrets.start(state)
        if state.replicated_pools:
            undo.callback(self._drain, policy)
        state.phase = "ready"
        log.info("ready", extra=self._log_fields(policy))
        return link_log

    def close(self) -> None:
        """Finish running requests and stop everything in order. Parts that were not started are skipped."""
        self.state.phase = "draining"
        self._undo.close()

    def _drain(self, policy: Policy) -> None:
        """Finish the calls on pools first, because those on a replicated pool need the store and the links."""
        end = time.monotonic() + self._grace
        policy.executor().drain(self._grace)
        self._grace = max(0.0, end - time.monotonic())

    def _open_policy(self) -> Policy:
        state_dir = self.config.state_dir
        if state_dir is not None:
            with _attribute_errors(self.config, "state_dir", f"{state_dir} cannot be written"):
                _check_writable(state_dir)
        with _attribute_errors(self.config, "state_dir"):
            return Policy(name=self.config.name, identity_dir=state_dir, limits=self.config.limits)

    def _open_pools(self, policy: Policy) -> None:
        limit = default_max_bytes(self.config.pools)
        policy.memory.alpha_pool = MemoryPool(max_bytes=limit)
        for pool in self.config.pools:
            if pool.replica is not None:
                continue
            with _attribute_errors(self.config, "pools", f"pool {pool.name!r} cannot be opened"):
                opened = open_pool(pool, limit)
                opened._expiry.supervise()
                if pool.name == ALPHA:
                    policy.memory.alpha_pool = opened
                else:
                    policy.memory.extend(opened, pool_nickname=pool.name)

    def _serve_replicas(self, policy: Policy, undo: contextlib.ExitStack) -> Iterator[ServedReplica]:
        if not self.config.replicas:
            return
        from laila.artifacts import TrustSet  # few nodes need these
        from laila.stores.replicated.members.reachability import probe_members
        from laila.stores.replicated.members.replica_addresses import ReplicaAddresses
        from laila.stores.replicated.remote.replica_service import ReplicaService

        startup.share_malloc_arenas()
        trust = TrustSet([policy.identity], secret=self._secrets.trusted)
        addresses = partial(ReplicaAddresses, trust, policy, self._secrets.keyring)
        cache = None if self.config.state_dir is None else self.config.state_dir / "cache"
        for replica in self.config.replicas:
            with _attribute_errors(self.config, "replicas", f"replica {replica.name!r} cannot be opened"):
                opened = open_replica(replica, trust, policy, cache)
                probe = partial(probe_members, opened, addresses)
                service = ReplicaService(
                    opened, trust, alive=policy.communication.is_connected, probe_members=probe
                )
                service.node_report = self._stop_guard.report
                served = ServedReplica(replica.name, service, replica.path)
                undo.callback(served.close)
                opened.identity()  # an unusable replica must fail here, not at the first request of a peer
                policy.services.offer(f"{SERVICE}{replica.name}", service)
            yield served

    def _serve_replicated_pools(self, policy: Policy) -> Iterator[tuple[str, ServedReplica]]:
        replicas = {served.name: served for served in self.state.replicas}
        for pool in self.config.pools:
            if pool.replica is None:
                continue
            from laila.node.served_pool import ServedPool, create_store  # few nodes need these

            served = replicas[pool.replica]
            if pool.initial_members or self.config.statefulset:
                served.create_store = partial(
                    create_store, served, partial(self._initial_members, pool), policy, self._secrets.keyring
                )
            policy.memory.extend(ServedPool(served, policy.limits.request_timeout), pool.name, replace=True)
            yield pool.name, served

    def _initial_members(self, pool: PoolConfig) -> Sequence[ListenAddress]:
        scaler = self.state.scaler
        members = (scaler and scaler.initial_members()) or pool.initial_members
        if not members:
            raise Unreachable("the StatefulSet's scale is not known yet; the node's log says why")
        return members

    def _follow_statefulset(self) -> None:
        name, state = self.config.statefulset, self.state
        if name is None or not state.replicas:
            return
        from laila.node.scaling import PodAddresses, Scaler, ScaleReader  # few nodes need these

        with _attribute_errors(self.config, "statefulset"):
            pods = PodAddresses(name, self.config.advertise)
            state.scaler = Scaler(pods, ScaleReader(name, os.environ), state.replicas)
        self._undo.callback(state.scaler.close)
        state.scaler.start()

    def _open_store(self, policy: Policy, served: ServedReplica, own: str) -> ReplicatedStore:
        from laila.stores.replicated.store import ReplicatedStore

        # The store trusts the files in this directory, so no other program may write there.
        state = None if self.config.state_dir is None else self.config.state_dir / "care"
        return ReplicatedStore(
            [served.replica.borrowed()],
            identity=policy.identity,
            trust=served.service.trust,
            secret=self._secrets.keyring,
            policy=policy,
            state=state,
            maintain=(own,),
            create=False,
        )

    def _offer_volumes(self, policy: Policy) -> None:
        volumes = self.config.volumes
        for volume in volumes:
            with _attribute_errors(self.config, "volumes", f"{volume} cannot be used"):
                os.scandir(volume).close()
        if volumes:
            from laila.volumecheck.service import VolumeService  # few nodes need it

            service = VolumeService(volumes)
            self._undo.callback(service.close)
            policy.services.offer("volume", service)

    def _listen(self, policy: Policy) -> Listener:
        listen, advertise = self.config.listen, self.config.advertise
        with _attribute_errors(self.config, "listen"):
            connection = Listener(
                host=listen.host,
                port=listen.port,
                peer_secret_key=self._secrets.keyring,
                advertise=str(advertise) if advertise is not None else None,
            )
            policy.communication.add_connection(connection)
        return connection

    def _log_fields(self, policy: Policy) -> dict[str, Any]:
        state = {name: getattr(self.state, name) for name in ("version", "listen", "advertise", "status")}
        summary = self.config.summary()
        given = {name: summary[name] for name in ("state_dir", "pools", "peers", "volumes", "replicas")}
        return {"id": policy.global_id, **state, **given}


def run(config: NodeConfig, stop: threading.Event) -> None:
    """Run a node until `asked` is set.

    Raises BadConfig if the node cannot run, and StorageError if it has stopped with versions only in a write-ahead log.
    """
    secrets = NodeSecrets(config)
    logs.configure(config.log_level, config.log_format, config.name, secrets.seen)
    for warning in _warnings(config):
        log.warning(warning)
    node = Daemon(config, secrets)
    try:
        link_log = node.start()
        startup.end()
        while not stop.wait(LOG_INTERVAL):
            link_log.flush()
        log.info("draining", extra={"grace": config.grace})
    finally:
        node.close()
    _require_checkpointed(node.state.replicas)
    log.info("stopped")


def _require_checkpointed(replicas: Iterable[ServedReplica]) -> None:
    """Raise StorageError if the files of a closed replica are out of date. After a clean exit, people copy them."""
    problems = []
    for served in replicas:
        if names := served.replica.only_in_log():
            log.error(
                "stopped with versions only in the log", extra={"replica": served.name, "names": len(names)}
            )
            problems.append(f"{len(names)} in {served.where}, such as {names[0]!r}")
    if problems:
        raise StorageError(
            f"the node stopped with versions that are only in its write-ahead log ({'; '.join(problems)}). They are "
            "not lost, but their *.maif files are out of date: keep .laila/log, free space or repair the disk, and "
            "start the node again",
            reason="EIO",
        )


def _warnings(config: NodeConfig) -> Iterator[str]:
    yield from misspelled_variables(os.environ)
    for file in (config.secret_file, *config.also_accept):
        exposed = exposure(file)
        if exposed is not None:
            yield exposed
    if config.state_dir is None:
        yield "no state_dir is set: this node has a new identity at every start"


def _data_directories(config: NodeConfig) -> Iterator[Path]:
    """The local directories where the node stores data."""
    if config.state_dir is not None:
        yield config.state_dir
    for pool in config.pools:
        if pool.path is not None:
            yield pool.path if pool.path.is_dir() else pool.path.parent
    for replica in config.replicas:
        if replica.path is not None:
            yield replica.path


def _check_writable(directory: Path) -> None:
    """Create the directory if it is missing, and test that it can be written. Raises OSError."""
    directory.mkdir(parents=True, exist_ok=True, mode=0o700)
    probe = directory / f".laila-{token_hex(8)}"
    try:
        probe.write_bytes(b"laila")
    finally:
        probe.unlink(missing_ok=True)


def _advice(error: OSError) -> str:
    """The system's error text, and what to do."""
    reason = error.strerror or str(error)
    advice = {
        errno.EACCES: "grant this user permission, or choose another path",
        errno.EROFS: "choose a path on a writable file system",
        errno.ENOSPC: "free some space, or choose another path",
        errno.ENOTDIR: "choose a directory",
        errno.EEXIST: "choose a directory",
    }.get(error.errno or 0, "choose another path")
    return f"{reason}; {advice}"
