"""The daemon: starts a node, runs it until it is asked to stop, and stops it, each in a fixed order.

Start: log, status port (so that /healthz answers from the beginning), policy, pools, listener, replicas, dialers,
ready.
Stop: not ready, leadership is handed over, running requests get the grace period, dialing stops, the listener closes,
links say goodbye, pools close, replicas close, the status port last.
"""

from __future__ import annotations

import contextlib
import fcntl
import logging
import os
import stat
import threading
import time
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from laila.errors import BadConfig, Unreachable
from laila.net import write_log
from laila.net.transport.tcp import Listener
from laila.node import logs, preflight
from laila.node.config import NodeConfig
from laila.node.discovery import Discovery
from laila.node.gate import NodeGate
from laila.node.http import HttpServer
from laila.node.logs import LinkLog
from laila.node.pools import PoolConfig, default_max_bytes, open_pool
from laila.node.preflight import attribute_errors
from laila.node.replicas import ServedReplica
from laila.node.routes import routes
from laila.node.secrets import NodeSecrets
from laila.node.server_monitor import SERVER_PROBE_TIMEOUT, ServerMonitor
from laila.node.spools import add_spools
from laila.node.status import NodeStatus, write_problem
from laila.node.stopping import StopGuard
from laila.peering.policy import Policy
from laila.pools.pool_registry import ALPHA
from laila.pools.schemes import SERVER_KINDS
from laila.system import startup
from laila.system.files.durable_files import make_directory, try_flock
from laila.system.files.privacy import NewPlaces
from laila.system.host_port import ListenAddress
from laila.system.open_files import raise_file_limit
from laila.version import full_version

log = logging.getLogger("laila.node")

LOG_INTERVAL = 0.5
"""Interval at which link events are logged, in seconds."""
LAST_STEP = 2.0
"""Seconds after the grace for the calls on a replicated pool to end, and again for their answers to be sent."""


class Daemon:
    """A node with its configuration. Call `start` to run it and `close` to stop it."""

    def __init__(self, config: NodeConfig, secrets: NodeSecrets) -> None:
        self.config = config
        self.state = NodeStatus(config.name, full_version())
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
        config = self.config
        state = self.state
        undo = self._undo
        secrets = self._secrets
        with attribute_errors(config, "status"):
            pages = routes(state) | {
                "/may-stop": self._stop_guard.route(secrets.keyring),
                "/secret.json": secrets.route(state),
            }
            server = HttpServer(config.status.host, config.status.port, pages)
        undo.callback(server.close)
        state.status = str(ListenAddress(*server.address))
        startup.limit_malloc_reserves()
        policy = self._open_policy()
        link_log = LinkLog(policy.communication.events)
        undo.callback(link_log.flush)
        replicas = undo.enter_context(contextlib.ExitStack())  # they serve until the policy is closed
        undo.callback(lambda: policy.close(grace=self._grace))
        maintenance = undo.enter_context(contextlib.ExitStack())
        self._open_pools(policy)
        self._monitor_servers(policy)
        policy.communication.access.add(*config.access)
        policy.communication.access.allowed_nodes = frozenset(config.allow_nodes) or None
        policy.communication.access.relayed_calls = True
        policy.communication.peers.are_expected = bool(config.peers)
        gate = NodeGate(policy, secrets.keyring)
        maintenance.callback(gate.close)
        policy.communication.gate = gate
        self._offer_volumes(policy)
        with policy.communication.paused():  # peers must not find a node that lacks some of its services
            connection = self._listen(policy)
            state.advertise = connection.advertise if config.advertise or not config.listen.wildcard else None
            state.replicas = tuple(self._serve_replicas(policy, replicas))
            state.replicated_pools = dict(self._serve_replicated_pools(policy))
            add_spools(config, policy, state.replicated_pools)
        state.policy = policy
        state.directories = tuple(_data_directories(config))
        state.volumes = config.volumes
        state.read_only_volumes = tuple(_read_only_volumes(config))
        state.listen = str(ListenAddress(config.listen.host, connection.port))
        dial = partial(policy.communication.maintain, secret=secrets.keyring, permanent=True)
        discovery = Discovery(
            config.peers, dial, policy.communication.forget_dialer, every=config.resolve_every
        )
        undo.callback(discovery.close)
        discovery.start()
        state.discovery = discovery
        state.await_names = config.await_names == "yes"
        self._follow_statefulset()
        for served in state.replicas:
            maintenance.callback(served.end)
            served.maintain(discovery)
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
        for served in self.state.replicas:
            served.hand_over()
        self._undo.close()

    def _drain(self, policy: Policy) -> None:
        """Finish the calls on pools first, because those on a replicated pool need the store and the links.

        A large write that outlasts the grace ends before it is proposed. Its client must hear that it has not run,
        since only then may it go to another node.
        """
        executor = policy.executor()
        end = time.monotonic() + self._grace
        executor.drain(self._grace)
        for served in self.state.replicas:
            served.client.is_stopping = True
        executor.drain(LAST_STEP)  # for the transactions that have been proposed
        self._grace = max(LAST_STEP, end - time.monotonic())

    def _open_policy(self) -> Policy:
        state_dir = self.config.state_dir
        if state_dir is not None:
            with attribute_errors(self.config, "state_dir", f"{state_dir} cannot be written"):
                self._take(state_dir)
        with attribute_errors(self.config, "state_dir"):
            return Policy(name=self.config.name, identity_dir=state_dir, limits=self.config.limits)

    def _take(self, state_dir: Path) -> None:
        """Keep other nodes out of the directory. They would share this one's id and its default pool."""
        make_directory(state_dir, private=True)
        lock = os.open(state_dir / "node.lock", os.O_RDWR | os.O_CREAT, 0o660)
        self._undo.callback(os.close, lock)
        if not try_flock(lock, fcntl.LOCK_EX):
            raise BadConfig("another node is using it; give each node its own state_dir, or its own name")

    def _open_pools(self, policy: Policy) -> None:
        limit = default_max_bytes(self.config.pools)
        if self.config.default_pool != ALPHA:
            policy.memory.replace_alpha(self.config.default_pool)
        for pool in self.config.served_pools:
            if pool.replica is not None:
                continue
            with attribute_errors(self.config, "pools", f"pool {pool.name!r} cannot be opened"):
                with _private_if_new(pool.path):
                    opened = open_pool(pool, limit)
                if pool.path is not None and not _is_on_a_volume(pool.path, self.config.volumes):
                    opened.is_per_node = True
                opened.is_lost_at_restart = pool.kind == "memory"
                opened.expiry.supervise()
                policy.memory.extend(opened, pool.name, replace=True)

    def _monitor_servers(self, policy: Policy) -> None:
        names = [pool.name for pool in self.config.pools if pool.kind in SERVER_KINDS]
        self.state.monitors = {name: ServerMonitor(policy.memory.pools[name]) for name in names}
        deadline = time.monotonic() + SERVER_PROBE_TIMEOUT
        for monitor in self.state.monitors.values():
            self._undo.callback(monitor.close)
            monitor.probed.wait(deadline - time.monotonic())  # so that a node that logs "ready" usually is

    def _serve_replicas(self, policy: Policy, undo: contextlib.ExitStack) -> Iterator[ServedReplica]:
        for replica in self.config.replicas:
            problem = f"replica {replica.name!r} cannot be opened"
            with attribute_errors(self.config, "replicas", problem), _private_if_new(replica.path):
                served = ServedReplica(replica, policy, self._secrets.keyring, self.state.advertise)
            undo.callback(served.service.close)
            served.service.report_intent = self._stop_guard.report
            yield served

    def _serve_replicated_pools(self, policy: Policy) -> Iterator[tuple[str, ServedReplica]]:
        replicas = {served.name: served for served in self.state.replicas}
        for pool in self.config.pools:
            if pool.replica is None:
                continue
            from laila.replication.pool import ReplicatedPool  # few nodes need it

            served = replicas[pool.replica]
            if pool.initial_members or self.config.statefulset:
                served.initial_members = partial(self._initial_members, pool)
            replicated = ReplicatedPool(served.client)
            replicated.replica = served.name
            served.service.pool = pool.name
            policy.memory.extend(replicated, pool.name, replace=True)
            yield pool.name, served

    def _initial_members(self, pool: PoolConfig) -> Sequence[ListenAddress]:
        scaler = self.state.scaler
        members = (scaler and scaler.initial_members()) or pool.initial_members
        if not members:
            raise Unreachable("the StatefulSet's scale is not known yet; the node's log says why")
        return members

    def _follow_statefulset(self) -> None:
        name = self.config.statefulset
        state = self.state
        if name is None or not state.replicas:
            return
        from laila.node.scaling import PodAddresses, Scaler, ScaleReader  # few nodes need these

        pods = PodAddresses(name, self.config.advertise)
        state.scaler = Scaler(pods, ScaleReader(name, os.environ), state.replicas)
        self._undo.callback(state.scaler.close)
        state.scaler.start()

    def _offer_volumes(self, policy: Policy) -> None:
        volumes = self.config.volumes
        if volumes:
            from laila.locks.volumecheck.service import VolumeService  # few nodes need it

            service = VolumeService(volumes)
            self._undo.callback(service.close)
            policy.services.offer("volume", service)

    def _listen(self, policy: Policy) -> Listener:
        listen = self.config.listen
        advertise = self.config.advertise
        with attribute_errors(self.config, "listen"):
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
    """Run a node until `stop` is set.

    Raises BadConfig if the node cannot run, and StorageError if a replica's last checkpoint fails.
    """
    raise_file_limit()  # containers and services often begin with 1,024, far below max_links
    secrets = preflight.check(config)
    logs.configure(config.log_level, config.log_format, config.name, secrets.seen)
    write_log.enable(config.log_writes == "yes")
    node = Daemon(config, secrets)
    try:
        link_log = node.start()
        startup.end()
        while not stop.wait(LOG_INTERVAL):
            link_log.flush()
        log.info("draining", extra={"grace": config.grace})
    finally:
        node.close()
    log.info("stopped")


def _read_only_volumes(config: NodeConfig) -> Iterator[Path]:
    """Yield the volumes that are plain directories on the node's own disk, which another user shares only for reading.

    Nothing is wrong with their mount or their group, so they get a warning, and do not affect readiness.
    """
    for volume in config.volumes:
        from laila.system.files.mounts import mount_of  # few nodes need it

        status = volume.stat()
        mount = mount_of(volume)
        is_local = mount.one_kernel and mount == mount_of(config.state_dir or "/")
        is_foreign = status.st_uid != os.getuid() and not status.st_mode & stat.S_IWGRP
        if is_local and is_foreign and (problem := write_problem(volume)):
            log.warning("a volume is read-only for this node", extra={"reason": problem})
            yield volume


@contextlib.contextmanager
def _private_if_new(path: Path | None) -> Iterator[None]:
    """Close what the block creates to the other users of the machine, who would read past the access rules."""
    places = NewPlaces([] if path is None or path.exists() else [path])
    yield
    places.close_to_others()


def _is_on_a_volume(path: Path, volumes: Sequence[Path]) -> bool:
    return any(path.resolve().is_relative_to(volume.resolve()) for volume in volumes)


def _data_directories(config: NodeConfig) -> Iterator[Path]:
    """The local directories where the node stores data."""
    if config.state_dir is not None:
        yield config.state_dir
    for pool in config.pools:
        if pool.path is not None:
            yield pool.path if pool.path.is_dir() else pool.path.parent
    for replica in config.replicas:
        yield replica.path
