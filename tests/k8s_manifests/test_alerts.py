"""The alert rules, evaluated by Prometheus's own `promtool` on the time series of an outage."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

import pytest
import yaml
from rendering import Manifests

pytestmark = [pytest.mark.real, pytest.mark.thorough]

# One sample a minute: ten good minutes, then the outage.
ALWAYS = "1x40"
TO_ZERO = "1x10 0x30"
GONE = "1x10 stale"

HEALTHY = {
    "up": ALWAYS,
    "laila_ready": ALWAYS,
    "laila_replica_rows": ALWAYS,
    "laila_replica_quorum": ALWAYS,
    "laila_replica_info first": ALWAYS,
}
REMOVED = dict.fromkeys(HEALTHY, GONE)
DOWN = REMOVED | {"up": TO_ZERO}
ERASED = HEALTHY | {"laila_replica_info first": GONE, "laila_replica_info second": "_x11 1x30"}
WAITING = HEALTHY | {"laila_ready": TO_ZERO, "laila_replica_quorum": GONE, "laila_replica_info first": GONE}
WAS_FOREIGN = ERASED | {"laila_replica_quorum": "0x10 1x30"}
SECOND = ERASED | {"laila_replica_info first": "_x40", "laila_replica_info second": ALWAYS}
SEES_A_REBUILD = HEALTHY | {"laila_replica_members": "0x10 1x30"}
HELD = HEALTHY | {"kube_pod_deletion_timestamp": ALWAYS}
REPLACED = HEALTHY | {"kube_pod_deletion_timestamp": "_x14 1x5"}

Pod = dict[str, str]
OUTAGES: dict[str, tuple[list[Pod], list[Pod], set[str]]] = {
    # the pods of one namespace, those of another one, and the critical alerts
    "all is well": ([HEALTHY] * 3, [], set()),
    "the claim of another store was deleted": ([SECOND, SECOND, WAS_FOREIGN], [], set()),
    "one pod is down": ([DOWN, HEALTHY, HEALTHY], [], set()),
    "a pod is being replaced": ([REPLACED, HEALTHY, HEALTHY], [], set()),
    "a pod is held": ([DOWN, HEALTHY, HELD], [], {"LailaPodHeld"}),
    "two pods are down": ([DOWN, DOWN, HEALTHY], [], {"LailaMajorityDown"}),
    "all pods are down": ([DOWN] * 3, [HEALTHY] * 3, {"LailaMajorityDown"}),
    "two pods lost their volumes": ([WAITING, WAITING, HEALTHY], [], {"LailaMajorityDown"}),
    "all pods lost their volumes": ([ERASED] * 3, [HEALTHY] * 3, {"LailaStoreErased"}),
    "there never was a target": ([], [], {"LailaNoTargets"}),
    "the targets of one cluster are gone": ([REMOVED] * 3, [HEALTHY] * 3, {"LailaNoTargets"}),
}


def assert_firing(
    observability: Manifests, folder: Path, namespaces: list[list[Pod]], selector: str, expected: set[str]
) -> None:
    """Assert which of the selected alerts fire five minutes after the outage began."""
    if shutil.which("promtool") is None:
        pytest.skip("there is no promtool on PATH; Debian's package prometheus has it")
    series = []
    for namespace, pods in enumerate(namespaces):
        for number, pod in enumerate(pods):
            for name, values in pod.items():
                metric, _, store_id = name.partition(" ")
                labels = f'job="laila", namespace="n{namespace}", pod="laila-{number}"'
                labels += ', store="store"' if metric.startswith("laila_replica") else ""
                labels += ', state="rebuilding"' if metric == "laila_replica_members" else ""
                labels += f', id="{store_id}"' if store_id else ""
                series.append({"series": f"{metric}{{{labels}}}", "values": values})
    query = {
        "expr": f'group by (alertname) (ALERTS{{alertstate="firing", {selector}}})',
        "eval_time": "16m",
        "exp_samples": [{"labels": f'{{alertname="{name}"}}', "value": 1} for name in sorted(expected)],
    }
    test = {"interval": "1m", "input_series": series, "promql_expr_test": [query]}
    (folder / "rules.yaml").write_text(yaml.safe_dump(observability.one("PrometheusRule")["spec"]))
    (folder / "test.yaml").write_text(yaml.safe_dump({"rule_files": ["rules.yaml"], "tests": [test]}))
    done = subprocess.run(
        ["promtool", "test", "rules", "test.yaml"], cwd=folder, capture_output=True, text=True, timeout=120
    )
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.parametrize("outage", OUTAGES)
def test_critical_alerts(observability: Manifests, tmp_path: Path, outage: str) -> None:
    *namespaces, expected = OUTAGES[outage]
    assert_firing(observability, tmp_path, namespaces, 'severity="critical"', expected)


def test_a_rebuild_is_a_warning(observability: Manifests, tmp_path: Path) -> None:
    pods = [SEES_A_REBUILD, SEES_A_REBUILD, WAITING]
    assert_firing(observability, tmp_path, [pods], 'store="store"', {"LailaReplicaRebuilding"})
