"""`laila lab check` on an operator's values and overlays: sound edits end OK, and mistakes are named."""

from __future__ import annotations

import json
import re
import secrets
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from laila.promises.chart import image_values
from laila.system.files.shipped import CHART
from tests.k8s.drills.release import IMAGE, REPORTS
from tests.support.labs import lab
from tests.support.scheduling import CORDONS

SHORT = (
    "--workloads",
    "peering,lock:wait=1:hold=0.1:pause=0.2,register:pause=0.05",
    "--faults",
    "pause:for=1",
)
KEYS = '[{ name = "secret", random = "main" }, { name = "also-accept", source = "/dev/null" }]'
POD = "/spec/template/spec"


def check(directory: Path, table: str, *options: str) -> tuple[int, str]:
    """Return the exit code, and the output on one line."""
    (directory / "mine.toml").write_text(f'system = "laila"\n[kubernetes]\n{table}\n')
    done = lab("check", str(directory / "mine.toml"), "--out", str(REPORTS), *options)
    return done.returncode, " ".join((done.stdout + done.stderr).split())


def chart(directory: Path, **values: Any) -> str:
    (directory / "values.yaml").write_text(json.dumps({"image": image_values(IMAGE), **values}))
    return f'chart = "{CHART}"\nrelease = "laila"\nvalues = "values.yaml"'


def overlay(directory: Path, base: str, kind: str = "", *patch: dict[str, Any], **more: Any) -> str:
    shutil.copytree(CHART.parent, directory / "k8s")
    image = image_values(IMAGE)
    kustomization = {
        "resources": [f"k8s/overlays/{base}", *more.pop("resources", ())],
        "images": [{"name": "laila-node", "newName": image["repository"], "newTag": image["tag"]}],
        "patches": [{"target": {"kind": kind, "name": "laila"}, "patch": json.dumps(patch)}] if patch else [],
        **more,
    }
    (directory / "kustomization.yaml").write_text(json.dumps(kustomization))
    return f'kustomize = "."\nsecrets.laila-secret = {KEYS}'


def add(path: str, value: Any) -> dict[str, Any]:
    return {"op": "add", "path": path, "value": value}


def remove(path: str) -> dict[str, Any]:
    return {"op": "remove", "path": path}


def init_container(volume: str, path: str, script: str) -> dict[str, Any]:
    mounts = [{"name": volume, "mountPath": path}]
    container = {"name": "tidy", "image": IMAGE, "command": ["python3", "-c", script], "volumeMounts": mounts}
    return add(f"{POD}/initContainers", [container])


def kubectl(*arguments: str, stdin: str = "") -> str:
    return subprocess.run(
        ["kubectl", *arguments], input=stdin, capture_output=True, text=True, check=True
    ).stdout


CLAIM = {"spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}}
MISTAKES = {
    "service": (
        ("replicated", "Service", add("/spec/selector/team", "shop")),
        "symmetric peering FAILED the Service laila selects no pod",
    ),
    "target port": (
        ("replicated", "Service", add("/spec/ports/0/targetPort", 7401)),
        "symmetric peering FAILED a pod with the label laila.peer=allowed cannot connect to the Service laila",
    ),
    "policy": (
        ("replicated", "NetworkPolicy", remove("/spec/ingress/0/from/1")),
        "symmetric peering FAILED the NetworkPolicy laila admits no application",
    ),
    "dns": (
        ("replicated", "NetworkPolicy", remove("/spec/egress/1")),
        "symmetric peering FAILED .* laila-peers cannot be resolved",
    ),
    "ephemeral claims": (
        (
            "replicated",
            "StatefulSet",
            remove("/spec/volumeClaimTemplates"),
            add(f"{POD}/volumes/-", {"name": "state", "ephemeral": {"volumeClaimTemplate": CLAIM}}),
        ),
        "replica consistency FAILED the replica of laila-0 is on the ephemeral volume state",
    ),
    "removed locks": (
        (
            "shared-volume",
            "StatefulSet",
            init_container(
                "shared",
                "/shared",
                "import pathlib; [p.unlink(True) for p in pathlib.Path('/shared').rglob('*.lock')]",
            ),
        ),
        "file locking FAILED .* the init container tidy",
    ),
    "removed replicas": (
        (
            "replicated",
            "StatefulSet",
            init_container(
                "state", "/state", "import shutil; shutil.rmtree('/state/replica', ignore_errors=True)"
            ),
        ),
        "replica consistency FAILED an acknowledged write is gone .* the init container tidy",
    ),
}


@pytest.mark.parametrize("mistake", MISTAKES)
def test_a_mistake_is_named_in_the_verdict(mistake: str, tmp_path: Path) -> None:
    edit, verdict = MISTAKES[mistake]
    code, output = check(tmp_path, overlay(tmp_path, *edit))
    assert code == 1, output
    assert re.search(verdict, output), output


@pytest.mark.parametrize(
    ("values", "advice"),
    [
        ({"secret": {"existingSecret": "mine"}}, 'add `secrets."mine" = ['),
        (
            {"topology": "shared-volume", "sharedVolume": {"existingClaim": "a"}},
            'set.sharedVolume.existingClaim = ""',
        ),
        (
            {"topology": "shared-volume", "sharedVolume": {"nfs": {"server": "127.0.0.1"}}},
            "the NFS export 127.0.0.1:/",
        ),
        ({"env": {"LAILA_PEERS": "dns:laila-peers.prod.svc:7400"}}, '`namespace = "prod"`'),
        ({"podSecurityContext": {"fsGroup": None}}, "the pods have no `fsGroup`"),
        (
            {"resources": {"requests": {"memory": "24Mi"}, "limits": {"memory": "24Mi"}}},
            "killed for lack of memory",
        ),
    ],
    ids=["secret", "claim", "nfs", "namespace", "fsGroup", "memory"],
)
def test_a_copy_that_cannot_start_says_what_to_do(
    values: dict[str, Any], advice: str, tmp_path: Path
) -> None:
    code, output = check(tmp_path, chart(tmp_path, **values))
    assert code == 2, output
    assert advice in output.partition("UNKNOWN: ")[2]


def test_sound_edits_end_ok(tmp_path: Path) -> None:
    """An application beside the nodes, a label in all selectors, and a limit that leaves no capacity for clients."""
    container = {"name": "web", "image": IMAGE, "command": ["python3", "-m", "http.server"]}
    pod = {"metadata": {"labels": {"app": "shop"}}, "spec": {"containers": [container]}}
    spec = {"selector": {"matchLabels": {"app": "shop"}}, "template": pod}
    shop = {"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "shop"}, "spec": spec}
    (tmp_path / "shop.yaml").write_text(json.dumps(shop))
    small = add(f"{POD}/containers/0/resources", {"limits": {"memory": "96Mi"}})
    labels = [{"pairs": {"team": "shop"}, "includeSelectors": True}]
    table = overlay(tmp_path, "replicated", "StatefulSet", small, resources=["shop.yaml"], labels=labels)
    code, output = check(tmp_path, table, *SHORT)
    assert code == 0, output
    assert "replica consistency OK" in output


CREDENTIAL = {"secretName": "laila-write-credential"}
BROKEN_APPLICATIONS = {
    "image": (
        {"image": "laila-test-nobody-has-this", "imagePullPolicy": "Never"},
        CREDENTIAL,
        "ErrImageNeverPull",
    ),
    "address": (
        {"env": [{"name": "LAILA_NODE", "value": "cluster:7400"}]},
        CREDENTIAL,
        "cannot connect to cluster:7400 (LAILA_NODE of deployment/shop)",
    ),
    "secret": ({}, {"secretName": "laila-secret"}, "deployment/shop can read the cluster's secret"),
    "probe": (
        {"readinessProbe": {"tcpSocket": {"port": 8001}}},
        CREDENTIAL,
        "the Deployment shop did not become ready",
    ),
}


@pytest.mark.thorough(but=["image", "address", "secret"])
@pytest.mark.parametrize("mistake", BROKEN_APPLICATIONS)
def test_a_broken_application_fails_the_check(mistake: str, tmp_path: Path) -> None:
    settings, secret, verdict = BROKEN_APPLICATIONS[mistake]
    container = {
        "name": "web",
        "image": IMAGE,
        "command": ["python3", "-m", "http.server"],
        "volumeMounts": [
            {"name": "credential", "mountPath": "/run/secrets/laila_secret", "subPath": "secret"}
        ],
        **settings,
    }
    labels = {"app": "shop", "laila.peer": "allowed"}
    pod = {"containers": [container], "volumes": [{"name": "credential", "secret": secret}]}
    spec = {"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": pod}}
    shop = {"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "shop"}, "spec": spec}
    (tmp_path / "shop.json").write_text(json.dumps(shop))
    code, output = check(tmp_path, f'{chart(tmp_path)}\nmanifests = "shop.json"', *SHORT)
    assert code == 1, output
    assert verdict in output.partition("FAILED: ")[2], output


def check_shop(directory: Path, topology: str, script: str, variables: dict[str, str]) -> tuple[int, str]:
    """Check the chart with two copies of an application that has a credential, and any shared volume."""
    mounts = [{"name": "credential", "mountPath": "/run/secrets/laila_secret", "subPath": "secret"}]
    volumes = [{"name": "credential", "secret": CREDENTIAL}]
    if topology == "shared-volume":
        mounts.append({"name": "shared", "mountPath": "/mnt/shared"})
        volumes.append({"name": "shared", "persistentVolumeClaim": {"claimName": "laila-shared"}})
    container = {
        "name": "web",
        "image": IMAGE,
        "command": ["sh", "-c", script],
        "env": [{"name": name, "value": value} for name, value in variables.items()],
        "volumeMounts": mounts,
    }
    user = {
        "runAsUser": 10001,
        "runAsGroup": 10001,
        "fsGroup": 10001,
        "fsGroupChangePolicy": "OnRootMismatch",
    }
    pod = {"containers": [container], "volumes": volumes, "securityContext": user}
    labels = {"app": "shop", "laila.peer": "allowed"}
    template = {"metadata": {"labels": labels}, "spec": pod}
    spec = {"replicas": 2, "selector": {"matchLabels": labels}, "template": template}
    shop = {"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "shop"}, "spec": spec}
    (directory / "shop.json").write_text(json.dumps(shop))
    return check(directory, f'{chart(directory, topology=topology)}\nmanifests = "shop.json"', *SHORT)


def test_an_application_lives_through_new_pods_and_its_failing_command_is_named(tmp_path: Path) -> None:
    script = "laila backup create /backups/laila.backup; exec sleep 600"
    code, output = check_shop(
        tmp_path, "replicated", script, {"LAILA_STORE": "laila://laila:7400/cluster/shop"}
    )
    assert code == 0, output
    assert re.search(r"A laila command in shop-\S+ reported a problem", output), output
    assert "Not covered: a start on existing data, because the copy has new claims." in output


def test_an_application_that_removes_locks_at_its_start_fails_the_check(tmp_path: Path) -> None:
    script = "rm -f /mnt/shared/locks/*.lock; exec sleep 600"
    code, output = check_shop(tmp_path, "shared-volume", script, {"LAILA_LOCKS": "/mnt/shared/locks"})
    assert code == 1, output
    assert re.search(r"file locking FAILED shop-\S+ got a lock that shop-\S+ still held", output), output


def test_an_application_that_crashes_after_its_start_fails_the_check(tmp_path: Path) -> None:
    code, output = check_shop(tmp_path, "replicated", "sleep 20; echo Error: no report address; exit 3", {})
    assert code == 1, output
    assert re.search("FAILED: .*shop .*Error: no report address", output), output


def test_a_cron_job_with_the_secret_fails_the_check(tmp_path: Path) -> None:
    container = {"name": "report", "image": IMAGE, "envFrom": [{"secretRef": {"name": "laila-secret"}}]}
    template = {"spec": {"restartPolicy": "Never", "containers": [container]}}
    spec = {"schedule": "0 3 * * *", "jobTemplate": {"spec": {"template": template}}}
    job = {"apiVersion": "batch/v1", "kind": "CronJob", "metadata": {"name": "report"}, "spec": spec}
    (tmp_path / "job.json").write_text(json.dumps(job))
    code, output = check(tmp_path, f'{chart(tmp_path)}\nmanifests = "job.json"', *SHORT)
    assert code == 1, output
    assert "cronjob/report can read the cluster's secret" in output.partition("FAILED: ")[2], output


def test_a_job_that_cannot_start_fails_the_check(tmp_path: Path) -> None:
    container = {"name": "migrate", "image": "laila-test-nobody-has-this", "imagePullPolicy": "Never"}
    spec = {"template": {"spec": {"restartPolicy": "Never", "containers": [container]}}}
    job = {"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": "migrate"}, "spec": spec}
    (tmp_path / "job.json").write_text(json.dumps(job))
    code, output = check(tmp_path, f'{chart(tmp_path)}\nmanifests = "job.json"', *SHORT)
    assert code == 1, output
    assert re.search("FAILED: .* the Job migrate .* ErrImageNeverPull", output), output


def test_a_job_starts_after_the_nodes_and_may_fail_late(tmp_path: Path) -> None:
    program = "import laila, time; laila.add_peer('laila:7400'); time.sleep(20); raise SystemExit('Error: too late')"
    mounts = [{"name": "credential", "mountPath": "/run/secrets/laila_secret", "subPath": "secret"}]
    container = {
        "name": "seed",
        "image": IMAGE,
        "command": ["python3", "-c", program],
        "volumeMounts": mounts,
    }
    pod = {
        "restartPolicy": "Never",
        "containers": [container],
        "volumes": [{"name": "credential", "secret": CREDENTIAL}],
    }
    spec = {"backoffLimit": 0, "template": {"metadata": {"labels": {"laila.peer": "allowed"}}, "spec": pod}}
    job = {"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": "seed"}, "spec": spec}
    (tmp_path / "job.json").write_text(json.dumps(job))
    code, output = check(tmp_path, f'{chart(tmp_path)}\nmanifests = "job.json"', *SHORT)
    assert code == 1, output
    assert re.search("FAILED: .* the Job seed has failed.* too late", output), output


@pytest.fixture
def prepared_volumes(tmp_path: Path) -> Iterator[list[str]]:
    """Three PersistentVolumes in a class of their own, which has the name of the first."""
    names = [f"disk-{secrets.token_hex(4)}" for _ in range(3)]
    for name in names:
        spec = {
            "accessModes": ["ReadWriteOnce"],
            "capacity": {"storage": "10Gi"},
            "hostPath": {"path": str(tmp_path / name), "type": "DirectoryOrCreate"},
            "persistentVolumeReclaimPolicy": "Retain",
            "storageClassName": names[0],
        }
        volume = {"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": name}, "spec": spec}
        kubectl("create", "-f", "-", stdin=json.dumps(volume))
    yield names
    kubectl("delete", "pv", *names, "--wait=false")


def test_prepared_volumes_are_used_only_if_allowed_and_then_named(
    prepared_volumes: list[str], tmp_path: Path
) -> None:
    def phases() -> set[str]:
        return set(kubectl("get", "pv", *prepared_volumes, "-o", "jsonpath={.items[*].status.phase}").split())

    table = chart(tmp_path, persistence={"storageClass": prepared_volumes[0]})
    code, output = check(tmp_path, table, *SHORT)
    assert (code, phases()) == (2, {"Available"}), output
    assert all(name in output for name in (*prepared_volumes, "--use-real-storage"))
    _, output = check(tmp_path, table, *SHORT, "--use-real-storage")
    left = output.partition("left behind: ")[2]
    assert "nothing of this run is left" not in output
    assert all(name in left for name in (*prepared_volumes, "claimRef")), output


def documented_faults() -> list[str]:
    """The cluster faults of docs/test/faults.md, and those of the commands in docs/test/kubernetes.md."""
    docs = CHART.parents[1] / "docs/test"
    table = (docs / "faults.md").read_text().partition("## Cluster faults")[2].partition("\n## ")[0]
    cells = " ".join(re.findall(r"^\| (`.*?) \|", table, re.MULTILINE))
    commands = ",".join(re.findall(r"--faults (\S+)", (docs / "kubernetes.md").read_text()))
    return list(dict.fromkeys([*re.findall("`(.*?)`", cells), *commands.split(",")]))


@pytest.mark.parametrize(
    ("source", "topology"),
    [
        ("chart", "replicated"),
        ("overlay", "shared-volume"),
        pytest.param("overlay", "replicated", marks=pytest.mark.thorough),
        pytest.param("chart", "shared-volume", marks=pytest.mark.thorough),
    ],
)
@CORDONS
def test_a_shipped_deployment_passes_every_documented_fault(
    source: str, topology: str, tmp_path: Path
) -> None:
    """tests/k8s_manifests keeps the overlays equal to the chart."""
    table = chart(tmp_path, topology=topology) if source == "chart" else overlay(tmp_path, topology)
    assert {"node-pool-upgrade", "scale:by=-1", "partition"} <= set(documented_faults())
    code, output = check(tmp_path, table, "--faults", ",".join(documented_faults()))
    assert code == 0, output
