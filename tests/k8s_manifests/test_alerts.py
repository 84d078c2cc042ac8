"""Each alert fires for its cause and only then, as Prometheus's own `promtool` finds on the metrics of real nodes.

A test brings the nodes into a state and scrapes them. Prometheus gets ten healthy minutes and then half an hour of that
state, in which the counters keep growing as they did between two scrapes. An application is connected to every node.
"""

from __future__ import annotations

import json
import os
import shutil
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, suppress
from pathlib import Path

import pytest
import yaml
from prometheus_client.parser import text_string_to_metric_families
from rendering import ROOT

from laila import Policy, constant, new_secret
from laila.errors import AuthenticationFailed, EntryNotFound, LailaError, StorageError
from laila.peering.peer import Peer
from tests.node.replicated_nodes import (
    configure,
    leader_first,
    lose_disk,
    open_store,
    places,
    replica_of,
    start,
    text,
)
from tests.support.running_nodes import Nodes, Running
from tests.support.waiting import wait_until

pytestmark = [
    pytest.mark.real,
    pytest.mark.thorough(but=["vanish_from_the_targets", "one_cut_link", "slow_calls"]),
]

Scrape = dict[str, float]
"""The value of each time series."""

# A node behind a firewall that needs no root: it cannot connect to a port while a file of that name exists.
FIREWALLED = """
import os, sys, laila.cli.main
def firewall(event, arguments):
    if event == "socket.connect" and os.path.exists(f"{state}/blocked-{{arguments[1][1]}}"):
        raise ConnectionRefusedError
sys.addaudithook(firewall)
laila.cli.main.program()
"""


def series(name: str, **labels: str) -> str:
    pairs = sorted(({"job": "laila", "namespace": "tested"} | labels).items())
    return name + "{" + ",".join(f"{label}={json.dumps(value)}" for label, value in pairs) + "}"


def scrape(targets: Sequence[Running]) -> Scrape:
    samples: Scrape = {}
    for node in targets:
        samples[series("up", pod=node.name)] = 0
        with suppress(LailaError):
            for family in text_string_to_metric_families(node.get("/metrics").body.decode()):
                for sample in family.samples if family.type != "histogram" else ():
                    samples[series(sample.name, pod=node.name, **sample.labels)] = sample.value
            samples[series("up", pod=node.name)] = 1
    return samples


def settled(
    targets: Sequence[Running], each_time: Callable[[], None] = lambda: None, **totals: int
) -> Scrape:
    """Return the first scrape with these sums of metrics or member states, and in which no replica lags."""
    expected = {"behind": 0, "rebuilding": 0} | totals
    seen: Scrape = {}

    def attempt() -> Scrape:
        each_time()
        samples = scrape(targets)
        for name in expected:
            keys = (key for key in samples if key.startswith(f"laila_{name}{{") or f'state="{name}"' in key)
            seen[name] = sum(samples[key] for key in keys)
        return samples if seen == expected else {}

    try:
        return wait_until(attempt, f"metrics with {expected}")
    except AssertionError as error:
        error.add_note(f"the last scrape had {seen}")
        raise


def statefulset(replicas: int) -> Scrape:
    return {series("kube_statefulset_replicas", job="kube-state-metrics", statefulset="laila"): replicas}


class Monitored:
    """Running nodes, their application, and the alert rules."""

    def __init__(self, nodes: Nodes, application: Policy, count: int, *, replicated: bool) -> None:
        self.secret = nodes.secret
        self.folder = nodes.folder
        self.application = application
        self.nodes = configure(nodes, count, initial=count)
        for node in self.nodes:
            flags = dict(zip(node.flags[::2], node.flags[1::2], strict=True))
            pools = [f"files=filesystem:{node.state}/files", *[flags["--pools"]] * replicated]
            replicas = ("--replicas", flags["--replicas"]) if replicated else ()
            node.flags = ("--peers", flags["--peers"], "--pools", ",".join(pools), *replicas)
            node.program = (sys.executable, "-c", FIREWALLED.format(state=node.state))
        for node in start(self.nodes):
            self.connect(node)
        self.healthy = settled(self.nodes, ready=count, peer_links=count * (count - 1), unreachable=0)

    def connect(self, node: Running) -> Peer:
        return self.application.peers[self.application.add_peer(node.address, self.secret)]

    def growth(self, action: Callable[[], object]) -> Scrape:
        """Return by how much the counters grow during an action."""
        before = scrape(self.nodes)
        action()
        after = scrape(self.nodes)
        return {key: after[key] - before.get(key, 0) for key in after if "_total{" in key}

    def expect(self, alerts: str, state: Scrape, growth: Scrape | None = None, *, minutes: int = 30) -> None:
        """Assert that exactly these alerts fire at any time, and none for a healthy cluster in another namespace."""
        growth = growth or {}
        inputs = {key.replace('"tested"', '"other"'): f"{value:f}x40" for key, value in self.healthy.items()}
        for key in self.healthy | state | growth:
            before = f"{self.healthy[key]:f}x9" if key in self.healthy else "_x10"
            after = f"{state.get(key, 0):f}+{growth.get(key, 0):f}x{minutes}"
            inputs[key] = f"{before} {after if key in state or key in growth else 'stale'}"
        assert_alerts(self.folder, inputs, 10 + minutes, alerts, "tested")


def assert_alerts(
    folder: Path, inputs: dict[str, str], minutes: int, alerts: str, namespace: str = ""
) -> None:
    where = f', namespace="{namespace}"' if namespace else ""
    query = {
        "expr": 'group by (alertname, namespace) (max_over_time(ALERTS{alertstate="firing"}[1h]))',
        "eval_time": f"{minutes}m",
        "exp_samples": [
            {"labels": f'{{alertname="Laila{name}"{where}}}', "value": 1} for name in alerts.split()
        ],
    }
    input_series = [{"series": key, "values": values} for key, values in inputs.items()]
    test = {"interval": "1m", "input_series": input_series, "promql_expr_test": [query]}
    rules = yaml.safe_load((ROOT / "k8s/chart/monitoring/prometheusrule.yaml").read_text())["spec"]
    (folder / "rules.json").write_text(json.dumps(rules))
    (folder / "test.json").write_text(json.dumps({"rule_files": ["rules.json"], "tests": [test]}))
    done = subprocess.run(
        ["promtool", "test", "rules", "test.json"], cwd=folder, capture_output=True, text=True, timeout=120
    )
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.fixture(autouse=True)
def promtool() -> None:
    if shutil.which("promtool") is None:
        absent = pytest.fail if os.environ.get("CI") else pytest.skip
        absent("there is no promtool on PATH; Debian's package prometheus has it")


@pytest.fixture
def cluster(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Monitored]:
    count, replicated = getattr(request, "param", (3, True))
    with closing(Nodes(tmp_path)) as nodes, Policy() as application:
        yield Monitored(nodes, application, count, replicated=replicated)


def only(samples: Scrape, targets: Sequence[Running]) -> Scrape:
    return {
        key: value for key, value in samples.items() if any(f'pod="{node.name}"' in key for node in targets)
    }


def test_there_never_was_a_target(tmp_path: Path) -> None:
    assert_alerts(tmp_path, {}, 10, "NoTargets")


@pytest.mark.parametrize("cluster", [(3, True), (3, False)], ids=["replicas", "no replicas"], indirect=True)
def test_running_nodes_vanish_from_the_targets(cluster: Monitored) -> None:
    cluster.expect("", cluster.healthy)
    cluster.expect("TargetsMissing", only(cluster.healthy, cluster.nodes[:2]))
    cluster.expect("TargetsMissing MajorityDown", only(cluster.healthy, cluster.nodes[:1]))
    cluster.expect("NoTargets", {})


@pytest.mark.parametrize("cluster", [(3, False)], ids=["no replicas"], indirect=True)
def test_pods_vanish_from_dns_too(cluster: Monitored) -> None:
    for node in cluster.nodes:
        node.kill()
    last = cluster.nodes[0]
    last.flags = ("--peers", f"dns:localhost:{last.port}")
    state = settled(start([last]), ready=1)
    cluster.expect("TargetsMissing MajorityDown", state)
    cluster.expect("TargetsMissing MajorityDown", state | statefulset(3))
    cluster.expect("", state | statefulset(1))


@pytest.mark.parametrize("cluster", [(5, True)], ids=["five"], indirect=True)
def test_scaling_down_is_no_outage(cluster: Monitored) -> None:
    with open_store(cluster.nodes) as store:
        store.admin.set_members(places(cluster.nodes[:2]))
    for node in cluster.nodes[2:]:
        node.kill()
    cluster.expect("", settled(cluster.nodes[:2], ready=2, peer_links=2, ok=4, unreachable=0))


def test_nodes_go_down_and_lose_their_volumes(cluster: Monitored) -> None:
    first, second, third = cluster.nodes
    lose_disk(third)
    state = settled(cluster.nodes, ready=2, peer_links=2, replica_quorum=2, unreachable=2)
    cluster.expect("", state, minutes=1)
    cluster.expect("NodeDown ReplicaUnreachable", state)

    lose_disk(second)
    outage = "MajorityDown NoQuorum NodeNotReady ReplicaUnreachable"
    state = settled(cluster.nodes, ready=0, replica_quorum=0, unreachable=2)
    cluster.expect(f"{outage} NodeDown", state)
    cluster.expect(f"{outage} TargetsMissing", only(state, [first]))

    lose_disk(first)
    cluster.expect("NodeDown MajorityDown", scrape(cluster.nodes))
    cluster.expect("StoreErased", settled(start(cluster.nodes), ready=3, peer_links=6, ok=9))


def test_one_cut_link_is_a_warning(cluster: Monitored) -> None:
    leader, follower, third = leader_first(cluster.nodes)
    (leader.state / f"blocked-{follower.port}").touch()
    (follower.state / f"blocked-{leader.port}").touch()
    follower.kill()
    follower.start()

    def keep_the_leader_at_the_cut() -> None:
        if replica_of(third)["leader"]:  # a busy machine can cause an election
            third.kill()
            start([third])

    # Each end of the cut reports the other as unreachable, and the third member has its leader's view.
    links = {"peer_links": 4, "up": 7}  # three are the application's
    state = settled(
        cluster.nodes, keep_the_leader_at_the_cut, ready=2, replica_quorum=2, unreachable=3, **links
    )
    cluster.expect("LinksMissing NodeNotReady ReplicaUnreachable", state)


def test_only_failures_of_the_node_count_as_failed_requests(cluster: Monitored) -> None:
    node = leader_first(cluster.nodes)[1]
    peer = cluster.connect(node)

    def miss() -> None:
        for _ in range(5):
            assert isinstance(peer.remember(nickname="absent", pool="files").exception, EntryNotFound)

    def fail() -> None:
        for _ in range(5):
            assert isinstance(peer.memorize(constant(1), pool="files").exception, StorageError)

    cluster.expect("", cluster.healthy, cluster.growth(miss))
    shutil.rmtree(node.state / "files")
    heartbeats = {
        series("laila_requests_total", pod=node.name, direction="in", op="invoke", outcome="ok"): 600
    }
    assert heartbeats.keys() <= scrape([node]).keys()
    state = settled(cluster.nodes, ready=2, peer_links=6, ok=9)
    cluster.expect("PoolUnusable NodeNotReady RequestsFail", state, cluster.growth(fail) | heartbeats)


@pytest.mark.parametrize(("slow", "alerts"), [(5, ""), (20, "CallsSlow")])
def test_slow_calls_of_one_kind(tmp_path: Path, slow: int, alerts: str) -> None:
    """Of 100 writes a minute, some take over 250 ms. Many more fast reads do not hide them."""
    inputs = {series(name, pod="n0"): "1x30" for name in ("up", "laila_ready")}
    for kind, fast, total in (("write", 100 - slow, 100), ("read", 10_000, 10_000)):
        for bound, count in (("0.25", fast), ("0.5", total), ("+Inf", total)):
            inputs[series("laila_call_seconds_bucket", pod="n0", kind=kind, le=bound)] = f"0+{count}x30"
    assert_alerts(tmp_path, inputs, 30, alerts, "tested")


def test_a_wrong_secret_is_reported_and_a_tcp_health_check_is_not(cluster: Monitored) -> None:
    node = cluster.nodes[0]

    def refusals() -> float:
        return sum(value for key, value in scrape([node]).items() if key.startswith("laila_refused"))

    def health_check() -> None:
        before = refusals()
        socket.create_connection(("127.0.0.1", node.port)).close()
        wait_until(lambda: refusals() > before)

    def wrong_secret() -> None:
        before = refusals()
        with Policy() as stranger, pytest.raises(AuthenticationFailed):
            stranger.add_peer(node.address, new_secret())
        wait_until(lambda: refusals() > before)

    cluster.expect("", cluster.healthy, cluster.growth(health_check))
    cluster.expect("HandshakesRefused", cluster.healthy, cluster.growth(wrong_secret))


@pytest.mark.parametrize(
    ("damaged", "missing", "alerts"), [(1, 0, "ReplicaDamaged"), (3, 3, "ReplicaDamaged ValuesMissing")]
)
def test_damaged_values(cluster: Monitored, damaged: int, missing: int, alerts: str) -> None:
    paths = [node.state / "replica/plan.maif" for node in cluster.nodes]
    with open_store(cluster.nodes) as store:
        store.save("plan", text("large", 1 << 20))
        wait_until(lambda: all(path.exists() for path in paths), "the artifact's files")
        for path in paths[:damaged]:
            path.write_bytes(b"!" + path.read_bytes()[1:])
        store.admin.scrub()
    cluster.expect(alerts, settled(cluster.nodes, ready=3, peer_links=6, ok=9, replica_missing=missing))


def test_states_that_pass_too_quickly_for_a_scrape(cluster: Monitored) -> None:
    """These change single values in the metrics of healthy nodes."""

    def key(name: str, **labels: str) -> str:
        found = series(f"laila_replica_{name}", pod="n0", store="store", **labels)
        assert found in cluster.healthy
        return found

    for state, alert in (("rebuilding", "ReplicaRebuilding"), ("behind", "ReplicaBehind")):
        cluster.expect(
            alert, cluster.healthy | {key("members", state="ok"): 2, key("members", state=state): 1}
        )
    cluster.expect("", cluster.healthy | {key("term"): 9})
    cluster.expect("FrequentElections", cluster.healthy, {key("term"): 1})

    repaired = cluster.healthy
    foreign = {series("laila_replica_info", pod="n0", store="store", id="another"): 1, key("quorum"): 0}
    cluster.healthy = repaired | foreign
    cluster.expect("", repaired)  # deleting the claim of another store erases nothing


def test_alerts_on_the_metrics_of_kubernetes(cluster: Monitored) -> None:
    terminating = cluster.healthy | {series("kube_pod_deletion_timestamp", pod="laila-0"): 1}
    cluster.expect("", terminating, minutes=5)
    cluster.expect("PodHeld", terminating)
    for available, alerts in ((50, ""), (5, "VolumeFillsUp")):
        volume = {
            series(f"kubelet_volume_stats_{name}_bytes", persistentvolumeclaim="state-laila-0"): value
            for name, value in (("available", available), ("capacity", 100))
        }
        cluster.expect(alerts, cluster.healthy | volume)
