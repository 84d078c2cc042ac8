"""A node's metrics for Prometheus, computed at each scrape from its status and its counters."""

from __future__ import annotations

import platform
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate
from typing import TYPE_CHECKING, Any

from laila.net.dialer import DialerState
from laila.net.stats import BOUNDS, CallKind, Histogram, Stats
from laila.replication.states import STATES

if TYPE_CHECKING:
    from prometheus_client import Metric

    from laila.node.status import NodeStatus

CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"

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
            yield from _latency(policy.communication.stats)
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
    text = "Requests of peers that were answered, by operation and outcome."
    answered = {("in", *names): count for names, count in dict(stats.requests).items()}
    yield _metric("requests_total", text, ("direction", "op", "outcome"), answered)
    errors = {(kind,): count for kind, count in dict(stats.errors).items()}
    yield _metric("errors_total", "Requests that failed, by kind of error.", ("kind",), errors)


def _latency(stats: Stats) -> Iterator[Metric]:
    by_op: defaultdict[str, Histogram] = defaultdict(Histogram)
    # Every kind is there from the start, or `rate` would miss its first calls.
    by_kind = {kind.value: Histogram() for kind in CallKind}
    for (op, kind), histogram in dict(stats.latency).items():
        by_op[op].add(histogram)
        if kind is not None:
            by_kind[kind].add(histogram)
    text = "Time from the arrival of an application's call to its answer. Waits for a change or a lock are left out."
    yield _histograms("call_seconds", text, "kind", by_kind)
    text = "Time to serve a peer's request. Waits and the requests between replicas are left out."
    yield _histograms("request_seconds", text, "op", by_op)


def _histograms(name: str, text: str, label: str, histograms: Mapping[str, Histogram]) -> Metric:
    from prometheus_client.core import HistogramMetricFamily

    family = HistogramMetricFamily(f"laila_{name}", text, labels=(label,))
    for value, histogram in histograms.items():
        bounds = zip((*map(str, BOUNDS), "+Inf"), accumulate(histogram.buckets), strict=True)
        family.add_metric((value,), list(bounds), histogram.seconds)
    return family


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
