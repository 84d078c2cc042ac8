"""The status of a node: the status document, whether it is ready and why not, the metrics, and the status pages.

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
import platform
import stat
import time
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import accumulate
from pathlib import Path
from typing import TYPE_CHECKING, Any

from laila.errors import LailaError
from laila.net.dialer import DialerState
from laila.net.stats import BOUNDS, Stats
from laila.node.http import Response, Route
from laila.pools.base import Pool
from laila.replication.states import STATES
from laila.system.files.bounded_calls import BoundedCalls, NoResponse
from laila.system.files.durable_files import storage_error
from laila.system.runtime.clock import CachedGauge
from laila.system.runtime.concurrency import in_parallel

if TYPE_CHECKING:
    from prometheus_client import Metric

    from laila.node.discovery import Discovery
    from laila.node.replicas import ServedReplica
    from laila.node.scaling import Scaler
    from laila.node.server_monitor import ServerMonitor
    from laila.peering.policy import Policy

log = logging.getLogger("laila.node")

_PAGE_HEADERS = {
    "Content-Security-Policy": "default-src 'none'; style-src 'unsafe-inline'; script-src 'unsafe-inline'; "
    "connect-src 'self'; img-src data:"
}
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
    usage |= dict.fromkeys(("count", "bytes", "error"))
    if served is not None:
        return usage | {"error": served.unavailable_reason()}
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

    def reasons(self) -> list[str]:
        """The reasons why this node is not ready; empty when it is. May wait for the disks of its pools."""
        return self._reasons(*self._probe_volumes())

    def _probe_volumes(self) -> tuple[list[str], list[str]]:
        """Return messages for the directories that do not respond in time, and for the unwritable shared volumes."""
        unwritable = []

        def examine(directory: Path) -> str:
            os.statvfs(directory)  # no client answers this from its cache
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
        return {
            "name": self.name,
            "id": None if policy is None else policy.global_id,
            "version": self.version,
            "state": self.phase,
            "ready": not reasons,
            "reasons": reasons,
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
            "replicas": [served.view() for served in self.replicas],
            "peers": [] if policy is None else [link.as_dict() for link in policy.communication.links()],
            "dialers": [] if self.discovery is None else self.discovery.view(),
        }


def routes(state: NodeStatus) -> dict[str, Route]:
    """The pages of the status port."""
    page = Path(__file__).with_name("page.html").read_bytes()
    metrics = Metrics(state)
    return {
        "/": Route(lambda: Response(page, "text/html; charset=utf-8", headers=_PAGE_HEADERS)),
        "/healthz": Route(lambda: Response(b"ok\n")),
        "/readyz": Route(lambda: _readyz(state), slow=True),
        "/status.json": Route(lambda: json_response(state.document()), slow=True),
        "/metrics": Route(lambda: Response(metrics.exposition(), _CONTENT_TYPE), slow=True),
    }


def _readyz(state: NodeStatus) -> Response:
    reasons = state.reasons()
    return json_response({"ready": not reasons, "reasons": reasons}, 503 if reasons else 200)


def json_response(value: dict[str, Any], status: int = 200) -> Response:
    return Response(json.dumps(value).encode() + b"\n", "application/json", status)


# ---- metrics ----

_CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"

_LINKS = tuple((state, direction) for state in ("up", "lost") for direction in ("dialed", "accepted"))

# metric -> (its field in each replica of the status document, help)
_REPLICA = {
    "rows": ("rows", "Artifacts and entries in the local replica."),
    "bytes": ("bytes", "Bytes of their values."),
    "free_bytes": ("free_bytes", "Bytes that the local replica can still store."),
    "lag": ("lag", "Committed log entries that the local replica lacks."),
    "missing": ("missing", "Large values of which the local replica has no intact copy."),
    "quarantined": ("quarantined", "Files and directories in the local quarantine."),
    "quorum": ("quorum", "1 if the local member knows a leader, otherwise 0."),
    "leader": ("leader", "1 if the local member is the leader, otherwise 0."),
    "term": ("term", "Raft term; increases with each election."),
    "revision": ("revision", "Revision of the local table; increases with each log entry."),
    "level": ("level", "The store's compatibility level; `laila replicas finish-upgrade` raises it."),
    "mixed_versions": ("mixed_versions", "1 if the members ran different versions when last seen."),
    "repairs_total": ("repairs", "Damaged values and tables that were replaced with intact copies."),
}


@dataclass(frozen=True, slots=True, eq=False)
class Metrics:
    """The collector of one node's metrics, computed at each scrape from counters that the node keeps anyway.

    Metrics therefore add no overhead to requests. The Prometheus client library is imported at the first scrape. The
    number of label values is limited: configured peers have their own label, other peers are only counted.
    """

    state: NodeStatus

    def exposition(self) -> bytes:
        """All metrics in the Prometheus text format. May wait for the disks of the pools."""
        from prometheus_client import CollectorRegistry, ProcessCollector, generate_latest

        registry = CollectorRegistry(auto_describe=False)
        registry.register(self)
        ProcessCollector(registry=registry)
        return generate_latest(registry)

    def collect(self) -> Iterator[Metric]:
        """Compute all metrics. The registry calls this for each scrape."""
        from prometheus_client.core import InfoMetricFamily

        node = self.state.document()
        policy = self.state.policy
        build = {"version": node["version"], "python": platform.python_version()}
        yield InfoMetricFamily("laila_build", "Versions of laila and Python.", value=build)
        yield _metric(
            "start_time_seconds", "Unix time at which this node started.", (), {(): node["started"]}
        )
        text = "1 if the node listens, its pools are usable and its replicas count."
        yield _metric("ready", text, (), {(): node["ready"]})
        if policy is not None:
            yield from _links(node["peers"], policy.communication.stats)
            yield from _requests(policy.communication.stats)
        pools = {(pool["name"], pool["kind"]): pool for pool in node["pools"]}
        for name, text, value in (
            ("usable", "1 if the pool can be used.", lambda pool: pool["error"] is None),
            ("entries", "Entries in the pool.", lambda pool: pool["count"]),
            ("bytes", "Bytes of the pool's entries.", lambda pool: pool["bytes"]),
        ):
            values = {names: value(pool) for names, pool in pools.items()}
            yield _metric(f"pool_{name}", text, ("pool", "kind"), values)
        if node["replicas"]:
            yield from _replicas(node["replicas"])
        counts: Counter[tuple[str]] = Counter()
        for item in node["dialers"]:
            counts[item["peer"],] += item["state"] == DialerState.UP.value
        yield _metric("peer_links", "Links that are up to a configured peer.", ("peer",), counts)


def _links(links: list[dict[str, Any]], stats: Stats) -> Iterator[Metric]:
    counts = dict.fromkeys(_LINKS, 0) | Counter((link["state"], link["direction"]) for link in links)
    yield _metric("links", "Links to peers.", ("state", "direction"), counts)
    changes = {("opened",): stats.links_opened, ("lost",): stats.links_lost}
    yield _metric("link_changes_total", "Links that were opened or lost.", ("change",), changes)
    moved = {
        ("in",): stats.bytes_in + sum(link["bytes_in"] for link in links),
        ("out",): stats.bytes_out + sum(link["bytes_out"] for link in links),
    }
    yield _metric(
        "bytes_total", "Bytes transferred over all links, including closed ones.", ("direction",), moved
    )
    refused = {(reason,): count for reason, count in dict(stats.refused).items()}
    yield _metric("refused_handshakes_total", "Handshakes refused, by reason.", ("reason",), refused)


def _requests(stats: Stats) -> Iterator[Metric]:
    from prometheus_client.core import HistogramMetricFamily

    text = "Requests of peers that were answered, by operation and outcome."
    answered = {("in", *names): count for names, count in dict(stats.requests).items()}
    yield _metric("requests_total", text, ("direction", "op", "outcome"), answered)
    errors = {(kind,): count for kind, count in dict(stats.errors).items()}
    yield _metric("errors_total", "Requests that failed, by kind of error.", ("kind",), errors)
    latency = HistogramMetricFamily(
        "laila_request_seconds", "Time to serve a peer's request.", labels=("op",)
    )
    for op, buckets in dict(stats.latency).items():
        bounds = zip((*map(str, BOUNDS), "+Inf"), accumulate(list(buckets)), strict=True)
        latency.add_metric((op,), list(bounds), stats.seconds[op])
    yield latency


def _replicas(views: list[dict[str, Any]]) -> Iterator[Metric]:
    for name, (key, text) in _REPLICA.items():
        yield _metric(f"replica_{name}", text, ("store",), {(view["store"],): view[key] for view in views})
    ids = {(view["store"], view["id"]): 1 for view in views if view["id"]}
    yield _metric("replica_info", "The id of the store that the replica belongs to.", ("store", "id"), ids)
    members = {
        (view["store"], state): sum(member["state"] == state for member in view["members"])
        for view in views
        for state in STATES
    }
    yield _metric(
        "replica_members", "Replicas of the store, as this node sees them.", ("store", "state"), members
    )


def _metric(name: str, text: str, labels: Sequence[str], samples: Mapping[Any, float | None]) -> Metric:
    """A gauge, or a counter if its name ends with `_total`, with its values by label. None: unknown, no sample."""
    from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily

    kind = CounterMetricFamily if name.endswith("_total") else GaugeMetricFamily
    family: Any = kind(f"laila_{name}", text, labels=labels)
    for names, value in samples.items():
        if value is not None:
            family.add_metric(names, value)
    metric: Metric = family
    return metric
