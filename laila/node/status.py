"""The status of a node: the status document, and whether it is ready and why not.

The daemon fills `NodeStatus` during the start. The threads of the status port read it at any time, so each field is
replaced as a whole and never changed in place. A node is ready when it is usable and its replicas count, so that
another node may be stopped.

A node that all its peers reject is not ready. So a rollout with a wrong secret stops at the first pod. Peers that
cannot be reached do not count, because at the first start every node waits for another one.
"""

from __future__ import annotations

import json
import logging
import os
import stat
import time
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any

from laila.errors import LailaError
from laila.node import health
from laila.node.http import Response
from laila.pools.base import Pool
from laila.system.files.bounded_calls import BoundedCalls, NoResponse
from laila.system.files.durable_files import storage_error
from laila.system.runtime.clock import CachedGauge
from laila.system.runtime.concurrency import in_parallel

if TYPE_CHECKING:
    from laila.node.discovery import Discovery
    from laila.node.replicas import ServedReplica
    from laila.node.scaling import Scaler
    from laila.node.server_monitor import ServerMonitor
    from laila.peering.policy import Policy

log = logging.getLogger("laila.node")

PROBE_TIMEOUT = 2.0
"""Seconds in which a volume must respond. The status port answers within five."""
MIN_FREE_SPACE = 1 << 20
"""The free bytes below which storing an entry may fail."""


def pool_usage(
    name: str,
    pool: Pool,
    gauge: CachedGauge,
    served: ServedReplica | None = None,
    *,
    silent: bool = False,
    monitor: ServerMonitor | None = None,
) -> dict[str, Any]:
    """Return the state of one pool, as `/status.json` shows it. May block on a disk.

    The pool is probed on every call. If it is unusable, `error` says why, and `count` and `bytes` are None.
    A replicated pool is neither probed nor counted, which would wait for other nodes; `served` is its replica.
    Nor is a pool that may block while a volume is `silent`. A pool in a server has a `monitor` that does both.
    """
    usage = {"name": name, "kind": pool.kind, "durable": pool.capabilities.durable}
    usage |= dict.fromkeys(("count", "bytes", "error", "replica"))
    if served is not None:
        return usage | {"error": served.unavailable_reason(), "replica": served.name}
    if monitor is not None:
        usage["error"] = monitor.problem()
        if usage["error"] is None:
            usage["count"], usage["bytes"] = monitor.usage()
        return usage
    if silent and pool.capabilities.blocking:
        return usage | {"error": "it was not probed, because a volume does not respond"}
    try:
        pool.probe()
        usage["count"], usage["bytes"] = gauge.take(pool.global_id, lambda: (pool.count(), pool.nbytes()))
    except (LailaError, OSError) as error:
        usage["error"] = str(error)
    return usage


def pool_problems(pools: Mapping[str, Pool]) -> list[str]:
    """One sentence per pool that cannot be used now. May wait for disks."""
    problems = []
    for name, pool in pools.items():
        try:
            pool.probe()
        except (LailaError, OSError) as error:
            problems.append(f"pool {name}: {error}")
    return problems


def disk_problems(directories: Iterable[Path]) -> list[str]:
    """Return a message for each file system that is full or read-only.

    Directories that cannot be checked are skipped, because their errors are reported elsewhere.
    """
    problems: dict[int, str] = {}
    for directory in directories:
        try:
            device = directory.stat().st_dev
            usage = os.statvfs(directory)
        except OSError:
            continue
        free = usage.f_bavail * usage.f_frsize
        if usage.f_flag & os.ST_RDONLY:
            problems.setdefault(device, f"{directory} is mounted read-only: nothing can be stored there")
        elif free < MIN_FREE_SPACE:
            total = usage.f_blocks * usage.f_frsize
            problems.setdefault(
                device,
                f"No space left on the disk of {directory}: {free >> 10} KiB of {total >> 20} MiB are free; free some "
                "space, or use a larger disk",
            )
        elif usage.f_files and not usage.f_favail:
            problems.setdefault(device, f"No space left on the disk of {directory}: it has no free inodes")
    return list(problems.values())


def write_problem(volume: Path) -> str:
    """Say why this process cannot write to a shared volume; empty if it can. May block, and raises OSError."""
    usage = os.statvfs(volume)
    status = volume.stat()
    if usage.f_flag & os.ST_RDONLY:
        reason = "it is mounted read-only; mount it read-write"
    elif not os.access(volume, os.R_OK | os.W_OK | os.X_OK):
        groups = ", ".join(map(str, sorted({os.getgid(), *os.getgroups()})))
        reason = (
            f"it belongs to {status.st_uid}:{status.st_gid} with mode {stat.S_IMODE(status.st_mode):o}, and this "
            f"node runs as user {os.getuid()} (groups: {groups}); make it writable for a group of the node. "
            "On Kubernetes, every pod that mounts it needs the same fsGroup as the nodes"
        )
    elif usage.f_blocks and not usage.f_bavail:  # some FUSE file systems report no size
        reason = "it is full; free some space, or enlarge it"
    else:
        return ""
    return f"the volume {volume} cannot be written: {reason}"


def _disks(spaces: Mapping[Path, tuple[int, os.statvfs_result]]) -> list[dict[str, Any]]:
    """Describe each device once, by the first of its directories. What only root may use counts as used."""
    disks: dict[int, dict[str, Any]] = {}
    for directory, (device, space) in sorted(spaces.items()):
        total = space.f_blocks * space.f_frsize
        used = total - space.f_bavail * space.f_frsize
        if total:  # some FUSE file systems report no size
            disks.setdefault(device, {"path": str(directory), "used": used, "total": total})
    return list(disks.values())


@dataclass(slots=True)
class NodeStatus:
    """The state of a node. `phase` is "starting", "ready" or "draining"."""

    name: str
    version: str
    phase: str = "starting"
    started: float = field(default_factory=time.time)
    listen: str = ""
    advertise: str | None = None
    status: str = ""
    policy: Policy | None = None
    discovery: Discovery | None = None
    scaler: Scaler | None = None
    gauge: CachedGauge = field(default_factory=CachedGauge)
    replicas: tuple[ServedReplica, ...] = ()
    replicated_pools: Mapping[str, ServedReplica] = field(default_factory=dict)
    """The replica behind each replicated pool."""
    monitors: Mapping[str, ServerMonitor] = field(default_factory=dict)
    """The monitor of each pool in a server."""
    await_names: bool = False
    """Whether the node becomes ready only after every `dns:` name of its peers was found once."""
    directories: tuple[Path, ...] = ()
    """The directories where this node stores data."""
    volumes: tuple[Path, ...] = ()
    """The shared volumes that the node offers."""
    read_only_volumes: tuple[Path, ...] = ()
    """The offered volumes to which the node need not be able to write."""
    _probes: dict[Path, BoundedCalls] = field(default_factory=dict)
    _logged_reasons: tuple[str, ...] = ()
    _disks: Sequence[dict[str, Any]] = ()
    """The space on each file system that has responded to the last probe."""

    def reasons(self) -> list[str]:
        """The reasons why this node is not ready; empty when it is. May wait for the disks of its pools."""
        return self._reasons(*self._probe_volumes())

    def _probe_volumes(self) -> tuple[list[str], list[str]]:
        """Return messages for the directories that do not respond in time, and for the unwritable shared volumes."""
        unwritable = []
        spaces: dict[Path, tuple[int, os.statvfs_result]] = {}

        def examine(directory: Path) -> str:
            space = os.statvfs(directory)  # no client answers this from its cache
            spaces[directory] = directory.stat().st_dev, space
            must_write = directory in self.volumes and directory not in self.read_only_volumes
            return write_problem(directory) if must_write else ""

        def probe(directory: Path) -> str:
            calls = self._probes.setdefault(directory, BoundedCalls("laila-volume-probe"))
            try:
                if problem := calls.run(lambda: examine(directory), PROBE_TIMEOUT):
                    unwritable.append(problem)
            except NoResponse:
                return f"the volume of {directory} does not respond; check its server and the network"
            except OSError as error:
                return str(storage_error(f"reach {directory}", error)) if directory in self.volumes else ""
            return ""

        silent = list(filter(None, in_parallel(probe, {*self.directories, *self.volumes}).values()))
        self._disks = _disks(spaces.copy())
        return silent, unwritable

    def _reasons(self, silent: list[str], unwritable: list[str]) -> list[str]:
        if self.policy is None or self.phase != "ready":
            return [f"the node is {self.phase}"]
        pools = self.policy.memory.pools
        remote = {*self.replicated_pools, *self.monitors}
        local = {name: pool for name, pool in pools.items() if name not in remote}
        reasons = sorted(silent) or [*pool_problems(local), *disk_problems(self.directories)]
        reasons += sorted(unwritable)
        for name, monitor in self.monitors.items():
            if problem := monitor.problem():
                reasons.append(f"pool {name}: {problem}")
        if of_replicas := list(filter(None, (served.not_ready_reason() for served in self.replicas))):
            reasons += of_replicas
            if self.scaler is not None:
                reasons += filter(None, [*self.scaler.unplaced(), self.scaler.problem])
        if self.discovery is not None:
            reasons += self.discovery.authentication_errors()
            reasons += self.discovery.unresolved_reasons() if self.await_names else []
        before, self._logged_reasons = self._logged_reasons, tuple(reasons)  # only changes are logged
        if reasons and self._logged_reasons != before:
            log.warning("not ready", extra={"reasons": reasons})
        elif before and not reasons:
            log.info("ready again")
        return reasons

    def document(self) -> dict[str, Any]:
        """The complete status as plain JSON values. May wait for the disks of the pools."""
        policy = self.policy
        silent, unwritable = self._probe_volumes()
        reasons = self._reasons(silent, unwritable)
        pools = {} if policy is None else policy.memory.pools
        replicas = [served.view() for served in self.replicas]
        dialers = [] if self.discovery is None else self.discovery.view()
        return {
            "name": self.name,
            "id": None if policy is None else policy.global_id,
            "version": self.version,
            "state": self.phase,
            "ready": not reasons,
            "reasons": reasons,
            "health": health.of_node(self.phase, reasons, replicas, dialers),
            "now": time.time(),
            "started": self.started,
            "listen": self.listen,
            "advertise": self.advertise,
            "status": self.status,
            "pools": [
                pool_usage(
                    name,
                    pool,
                    self.gauge,
                    self.replicated_pools.get(name),
                    silent=bool(silent),
                    monitor=self.monitors.get(name),
                )
                for name, pool in pools.items()
            ],
            "disks": self._disks,
            "replicas": replicas,
            "peers": [] if policy is None else [link.as_dict() for link in policy.communication.links()],
            "dialers": dialers,
        }


def json_response(value: dict[str, Any], status: int = 200) -> Response:
    return Response(json.dumps(value).encode() + b"\n", "application/json", status)
