"""Cluster faults in an attached namespace, which must be as before after each. kubectl is the witness."""

from __future__ import annotations

import json
import os
import secrets
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from laila.errors import BadConfig, LabError
from laila.finder.campaign.candidates import Candidates
from laila.lab.faults import fault_journal, healing
from laila.lab.faults.base import FaultHadNoEffect
from laila.lab.faults.pods.workload_changes import Rollout, Scale
from laila.lab.faults.schedule import schedule
from laila.lab.run import fault_selection
from laila.lab.run.lab import LabController
from laila.lab.run.plan import Plan
from laila.promises.topologies import load
from tests.k8s.killed_lab import kill_lab, wait_for_watchdog
from tests.support.fault_conformance import holding, made
from tests.support.scheduling import CORDONS

NAMESPACE = f"pod-faults-{secrets.token_hex(3)}"
pytestmark = CORDONS
KINDS = ("evict", "delete-pod", "drain", "rollout", "scale", "lose-volume", "node-pool-upgrade")
PODS = ("db-0", "db-1", "deployment/web")


def kubectl(*words: str, stdin: str = "") -> str:
    argv = ["kubectl", "--namespace", NAMESPACE, *words]
    done = subprocess.run(argv, input=stdin, capture_output=True, text=True, timeout=240, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout


def objects(kinds: str) -> dict[str, Any]:
    return {one["metadata"]["name"]: one for one in json.loads(kubectl("get", kinds, "-o", "json"))["items"]}


def uids() -> dict[str, str]:
    return {name: pod["metadata"]["uid"] for name, pod in objects("pods").items()}


def replaced(before: dict[str, str]) -> set[str]:
    return {name for name, _ in before.items() - uids().items()}


def cordoned() -> set[str]:
    return {name for name, machine in objects("nodes").items() if machine["spec"].get("unschedulable")}


def write_data() -> None:
    for pod in PODS:
        kubectl("exec", pod, "--", "touch", "/data/written")


def pods_with_data() -> set[str]:
    return {pod for pod in PODS if "written" in kubectl("exec", pod, "--", "ls", "/data")}


@contextmanager
def changed(target: str, field: str, value: object) -> Iterator[None]:
    def put(new: object) -> None:
        kubectl(
            "patch",
            target,
            "--type=json",
            "-p",
            json.dumps([{"op": "add", "path": f"/spec/{field}", "value": new}]),
        )

    before = json.loads(kubectl("get", target, "-o", "json"))["spec"].get(field)
    put(value)
    try:
        yield
    finally:
        put(before)


@pytest.fixture(scope="module", autouse=True)
def lab_home(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("LAILA_LAB_HOME", str(home := tmp_path_factory.mktemp("lab-home")))
        patch.setenv("LAILA_LAB_CONFIRM_NAMESPACE", NAMESPACE)
        yield home


@pytest.fixture(scope="module")
def attached(lab_home: Path) -> Iterator[LabController]:
    manifests = Path(__file__).with_name("idle_workloads.yaml").read_text()
    manifests = manifests.replace("laila-node:dev", os.environ.get("LAILA_TEST_IMAGE", "laila-node:dev"))
    kubectl("create", "namespace", NAMESPACE)
    try:
        kubectl("apply", "--server-side", "-f", "-", stdin=manifests)
        kubectl("rollout", "status", "statefulset/db", "deployment/web")
        (file := lab_home / "app.toml").write_text(f'[kubernetes]\nattach = "{NAMESPACE}"\n')
        with LabController(load(str(file))) as controller:
            controller.start()
            yield controller
    finally:
        kubectl("delete", "namespace", NAMESPACE, "--wait=false")


@pytest.fixture(autouse=True)
def _nothing_is_left(attached: LabController) -> Iterator[None]:
    def state() -> object:
        claims = {
            name: (one["metadata"]["labels"], one["metadata"].get("deletionTimestamp"))
            for name, one in objects("pvc").items()
        }
        return {name: one["spec"] for name, one in objects("statefulsets,deployments").items()}, claims

    before = state()
    yield
    assert state() == before
    assert fault_journal.open_entries(attached.driver.run) == []


def test_no_fault_is_proven_without_its_injection(attached: LabController) -> None:
    with made(attached.driver, "+".join(KINDS)) as faults:
        for fault in faults:
            with pytest.raises(FaultHadNoEffect):
                fault.prove()


def test_the_lab_chooses_none_by_itself(attached: LabController) -> None:
    selection = fault_selection.select(attached.driver, Plan(faults="all"), ("register",))
    assert all("name it" in selection.inapplicable[kind] for kind in KINDS)
    candidates = Candidates(attached.driver, (), attached.manual.context.rng)
    assert not {spec.kind for candidate in candidates.systematic for spec in candidate.turn} & set(KINDS)
    with pytest.raises(BadConfig, match="destroys data"):
        candidates.require_allowed(schedule("lose-volume@db-0"))


def test_a_refused_eviction_loses_no_volume_and_a_deletion_ignores_the_budget(
    attached: LabController,
) -> None:
    write_data()
    before = uids()
    with changed("pdb/db", "maxUnavailable", 0):
        with pytest.raises(FaultHadNoEffect, match="db-0 could not be evicted"):
            with attached.fault("node-pool-upgrade@db-0:timeout=1"):
                pass
        assert replaced(before) == set()
        with attached.fault("delete-pod@db-0"):
            assert replaced(before) == {"db-0"}
    assert pods_with_data() == set(PODS)


@pytest.mark.parametrize(
    ("fault", "kept"),
    [
        ("node-pool-upgrade@db-1.web-0", {"db-0"}),
        pytest.param("lose-volume@db-0.web-0", {"db-1"}, marks=pytest.mark.thorough),
        pytest.param("evict@*", set(PODS), marks=pytest.mark.thorough),
    ],
)
def test_only_the_named_volumes_are_lost(attached: LabController, fault: str, kept: set[str]) -> None:
    write_data()
    with attached.fault(fault):
        pass
    assert pods_with_data() == kept


@pytest.mark.thorough
def test_a_shared_claim_is_not_lost(attached: LabController) -> None:
    with attached.fault("scale@web-0"), pytest.raises(FaultHadNoEffect, match="no persistent volume claim"):
        with attached.fault("lose-volume@web-0"):
            pass


@pytest.mark.parametrize(
    ("strategy", "updated"),
    [
        ({"type": "OnDelete"}, {"db-0", "db-1"}),
        pytest.param({"rollingUpdate": {"partition": 1}}, {"db-1"}, marks=pytest.mark.thorough),
    ],
)
def test_a_rollout_follows_the_strategy(attached: LabController, strategy: object, updated: set[str]) -> None:
    before, events, context = uids(), [], attached.manual.context
    with changed("statefulset/db", "updateStrategy", strategy), pytest.MonkeyPatch.context() as patch:
        patch.setattr(context, "close_clients", lambda node: events.append(("stop", node)))
        patch.setattr(context, "wait_ready", lambda node: events.append(("resume", node)))
        with attached.fault("rollout"):
            assert replaced(before) == updated | (before.keys() - {"db-0", "db-1"})
            assert set(events) == {
                (what, node) for what in ("stop", "resume") for node in (*updated, "web-0")
            }
    assert "laila.lab/rollout" not in json.dumps(objects("pods"))


def test_changes_that_change_nothing_are_refused(attached: LabController) -> None:
    with changed("deployment/web", "paused", True), pytest.raises(FaultHadNoEffect, match="resume the"):
        with attached.fault("rollout@web-0"):
            pass
    with pytest.raises(FaultHadNoEffect, match="from 2 to 2"), attached.fault("scale:to=2@db-0"):
        pass


@pytest.mark.thorough
def test_scaling_down_and_back_keeps_the_data(attached: LabController) -> None:
    write_data()
    with attached.fault("scale:by=-1@*"):
        assert set(uids()) == {"db-0"}
        with attached.fault("scale@db-0"):  # its claim existed before
            pass
    assert pods_with_data() == set(PODS)


def test_what_a_killed_controller_leaves_is_undone(attached: LabController) -> None:
    machine = objects("pods")["db-0"]["spec"]["nodeName"]
    with holding(attached.driver, "rollout@web-0+scale@db-0+drain@db-0") as holder:
        holder.kill()
    try:
        assert machine in cordoned()
        assert "data-db-2" in objects("pvc")
        with made(attached.driver, "drain") as (fault,), pytest.raises(LabError):
            fault.prove_healed()
    finally:
        assert healing.heal_all(attached.driver) == []
    assert machine not in cordoned()
    kubectl("rollout", "status", "statefulset/db", "deployment/web")
    assert "laila-lab" not in kubectl("get", "statefulset/db", "--show-managed-fields", "-o", "json")


@pytest.mark.parametrize(("node", "claim"), [("db-0", "data-db-0"), ("web-0", "web")])
def test_a_claim_that_a_completed_pod_holds_is_refused(
    attached: LabController, node: str, claim: str
) -> None:
    image = objects("pods")["db-0"]["spec"]["containers"][0]["image"]
    volumes = {"spec": {"volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": claim}}]}}
    options = f"--image={image}", "--restart=Never", f"--overrides={json.dumps(volumes)}"
    kubectl("run", "backup", *options, "--command", "--", "true")
    try:
        kubectl("wait", "pod/backup", "--for=jsonpath={.status.phase}=Succeeded", "--timeout=200s")
        before = uids()
        with pytest.raises(FaultHadNoEffect, match="delete backup first"):
            with attached.fault(f"node-pool-upgrade@{node}:timeout=15"):
                pass
        assert replaced(before) == set()
    finally:
        kubectl("delete", "pod/backup")


def test_the_watchdog_undoes_a_scaling_and_a_drain(lab_home: Path) -> None:
    before = cordoned()
    wait_for_watchdog(kill_lab(lab_home / "app.toml", "scale@db-0", "drain@db-0"))
    assert cordoned() == before
    assert objects("statefulsets")["db"]["spec"]["replicas"] == 2
    kubectl("rollout", "status", "statefulset/db", "deployment/web")


def test_a_scaling_by_the_owner_after_a_crash_is_kept(attached: LabController) -> None:
    with changed("statefulset/db", "replicas", 2):
        with holding(attached.driver, "scale@db-0") as holder:
            holder.kill()
        kubectl("scale", "statefulset/db", "--replicas=4")
        kubectl("rollout", "status", "statefulset/db")
        assert healing.heal_all(attached.driver) == []
        assert objects("statefulsets")["db"]["spec"]["replicas"] == 4
        assert "data-db-2" in objects("pvc")
    kubectl("delete", "pvc", "data-db-2", "data-db-3")


def test_nothing_is_undone_for_a_workload_that_is_gone(attached: LabController) -> None:
    gone = "statefulset/uninstalled"
    Rollout.undo(attached.driver, {"rollouts": {gone: ""}, "timeout": 1})
    facts = {"replicas": {gone: 1}, "targets": {gone: 2}, "new_claims": {gone: ["data-db-1"]}, "timeout": 1}
    Scale.undo(attached.driver, facts)


def test_a_machine_that_somebody_else_cordoned_is_left_alone(attached: LabController) -> None:
    machine = objects("pods")["db-0"]["spec"]["nodeName"]
    with changed(f"node/{machine}", "unschedulable", True):
        with (
            pytest.raises(LabError, match="already cordoned, and not by this run"),
            attached.fault("drain@db-0"),
        ):
            pass
        assert machine in cordoned()
