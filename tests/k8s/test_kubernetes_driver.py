"""The kubernetes driver on a real cluster, with the system in `notes/`, which the tests share."""

from __future__ import annotations

import base64
import http.client
import json
import os
import secrets
import shutil
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import pytest

from laila.errors import BadConfig, LabError, LailaError
from laila.lab.drivers.capabilities import Clients, Pods
from laila.lab.drivers.kubernetes.driver import KubernetesDriver
from laila.lab.drivers.kubernetes.namespace import ENFORCE
from laila.system.host_port import split_address
from laila.system.runtime.concurrency import wait_until
from laila.testing import Lab, RuleBasedWorkload, always, operation, unique
from tests.k8s.killed_lab import kill_lab, wait_for_watchdog

SHARED = pytest.mark.xdist_group("notes")
"""The tests that use one installation."""
NOTES = Path(__file__).parent / "notes"
IMAGE = os.environ.get("LAILA_TEST_IMAGE", "laila-node:dev")


def kubectl(*arguments: str) -> str:
    return subprocess.run(
        ["kubectl", *arguments], stdout=subprocess.PIPE, text=True, check=True
    ).stdout.strip()


def laila_lab(*arguments: str) -> str:
    done = subprocess.run(
        [sys.executable, "-m", "laila.cli.main", "lab", *arguments], capture_output=True, text=True
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


class NotesSystem:
    """The installed system, as its owner sees it."""

    def __init__(self, lab: Lab) -> None:
        assert isinstance(lab.driver, KubernetesDriver)
        self.lab, self.driver, self.namespace = lab, lab.driver, lab.driver.namespace
        self.token = base64.b64decode(self.kubectl("get", "secret/access", "-o=jsonpath={.data.token}"))

    def kubectl(self, *arguments: str) -> str:
        return kubectl("--namespace", self.namespace, *arguments)

    def call(self, node: str, path: str, body: bytes | None = None) -> bytes:
        address = self.lab.nodes[node].address(8000)
        with closing(http.client.HTTPConnection(address, timeout=5)) as server:
            server.request("PUT" if body else "GET", path, body, {"Token": self.token})
            if (response := server.getresponse()).status != 200:
                raise ConnectionError(response.status)
            return response.read()

    def works(self, node: str) -> bool:
        try:
            return self.call(node, "/nothing") == b"null"
        except OSError, LabError:
            return False

    def wait_until_it_works(self) -> None:
        wait_until(lambda: all(map(self.works, self.lab.nodes)), 400, interval=0.5, what="all nodes to work")

    def level(self) -> str:
        return str(
            json.loads(kubectl("get", "namespace", self.namespace, "-o=json"))["metadata"]["labels"][ENFORCE]
        )

    def objects_of_other_runs(self) -> str:
        selector = f"laila.lab/run,laila.lab/run!={self.driver.run.run_id}"
        return self.kubectl("get", "pods,jobs,networkpolicies", "-o=name", "--selector", selector)

    def attaching(self, directory: Path, more: str = "") -> str:
        file = directory / "attached.toml"
        file.write_text(f'[kubernetes]\nattach = "{self.namespace}"\n{more}')
        return str(file)


@pytest.fixture(scope="module")
def installed(tmp_path_factory: pytest.TempPathFactory) -> Iterator[NotesSystem]:
    directory = shutil.copytree(NOTES, tmp_path_factory.mktemp("notes"), dirs_exist_ok=True)
    for file in (directory / "objects.yaml", directory / "notes.toml"):
        file.write_text(file.read_text().replace("laila-node:dev", IMAGE))
    with Lab.start(str(directory / "notes.toml"), out=directory / "runs") as lab:
        yield (system := NotesSystem(lab))
    assert not kubectl("get", "namespace", system.namespace, "--ignore-not-found")


@pytest.fixture
def notes(installed: NotesSystem, monkeypatch: pytest.MonkeyPatch) -> NotesSystem:
    monkeypatch.setenv("LAILA_LAB_CONFIRM_NAMESPACE", installed.namespace)
    installed.lab.begin_test()
    installed.wait_until_it_works()
    return installed


@SHARED
def test_clients_in_a_pod_work_through_faults(notes: NotesSystem) -> None:
    schedule = "kill@store-0,pause@web-0,restart@web-1,isolate@store-0+delete-pod@web-1"
    notes.lab.run("register", faults=schedule, settle=0).check()
    assert notes.level() == "restricted"
    with pytest.raises(LabError, match="has no shell"):
        notes.lab.run("register", faults="nofile")


@SHARED
def test_no_service_sends_requests_to_the_pod_of_the_clients(notes: NotesSystem) -> None:
    ready = '-o=jsonpath={.items[*].status.conditions[?(@.type=="Ready")].status}'
    assert notes.kubectl("get", "pods", "--selector=laila.lab/run,notes=allowed", ready) == "False"


@SHARED
def test_a_node_keeps_its_name_address_and_log_in_a_new_pod(notes: NotesSystem) -> None:
    node, pods = notes.lab.nodes["web-0"], notes.driver.require(Pods)
    address, old, other = node.address(8000), pods.pod("web-0"), pods.pod("web-1")
    with notes.lab.fault("delete-pod@web-0"):
        pass
    notes.wait_until_it_works()
    new = pods.pod("web-0")
    assert old is not None
    assert new is not None
    assert new.name != old.name
    assert (node.address(8000), pods.pod("web-1")) == (address, other)
    assert [node.logs().count(f"listening in {pod.name}\n") for pod in (old, new)] == [1, 1]
    large = os.urandom(2 << 20)
    assert notes.call("store-0", "/large", large) == large


@SHARED
def test_latency_hits_both_directions_through_a_service(notes: NotesSystem) -> None:
    with notes.lab.fault("latency:ms=500@web-0/store-0"):
        began = time.monotonic()
        notes.call("web-0", "/nothing")
        assert time.monotonic() - began > 1.9, "two round trips: the handshake and the request"


@SHARED
def test_a_network_fault_follows_a_new_pod(notes: NotesSystem, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("laila.lab.faults.restarts.POLL_INTERVAL", 3600)  # a poll may come too late
    with notes.lab.fault("partition@web-0/store-0"):
        with notes.lab.fault("delete-pod@store-0"):
            pass
        wait_until(lambda: notes.works("web-1"), 120, what="the Service to have the new pod")
        assert not notes.works("web-0")


@SHARED
def test_request_faults_hit_forwarded_ports_and_services(notes: NotesSystem) -> None:
    for client, through in (("test", "store-0"), ("web-0", "web-0")):
        with (
            notes.lab.fault(f"drop-reply:match=PUT@{client}/store-0"),
            pytest.raises((ConnectionError, TimeoutError)),
        ):
            notes.call(through, f"/{client}", b"written")
        assert notes.call("store-0", f"/{client}") == b"written"


@SHARED
def test_network_faults_hit_clients_in_a_pod(notes: NotesSystem) -> None:
    with closing(notes.driver.require(Clients).open("store-0")) as client:
        answers = client.lines()

        def reads() -> bool:
            client.send(json.dumps({"id": 1, "op": "read", "key": "nothing"}).encode())
            return bool(json.loads(next(answers))["ok"])

        with notes.lab.fault("partition@test/store-0"):
            assert not reads()
            assert not notes.works("store-0")
            assert notes.works("web-0")
        assert reads()
    notes.lab.run("register", faults="latency@test/web-0,one-way@store-0/test", settle=0).check()


@SHARED
def test_network_faults_hit_forwarded_ports(notes: NotesSystem, tmp_path: Path) -> None:
    with Lab.start(notes.attaching(tmp_path, "relabel = true"), out=tmp_path) as lab:
        system = NotesSystem(lab)  # it has no client pod
        for fault in ("partition@test/store-0", "refuse@test/store-0", "one-way@store-0/test"):
            with lab.fault(fault):
                assert not system.works("store-0")
                assert system.works("web-0")
        with lab.fault("latency:ms=400@test/store-0"):
            began = time.monotonic()
            assert system.works("store-0")
            assert time.monotonic() - began > 1.5, "two round trips: the handshake and the request"
        with socket.create_connection(split_address(lab.nodes["store-0"].address(8000)), 30) as connection:
            assert system.works("store-0")  # by now, the older connection has reached the pod
            with lab.fault("reset@test/store-0"), suppress(ConnectionError):
                connection.sendall(b"GET / HTTP/1.0\r\n\r\n")
                assert not connection.recv(1)
        for fault in ("loss", "bandwidth"):
            with lab.fault(f"{fault}@test/store-0"):
                pass  # it has been proven


@SHARED
def test_an_assertion_outlives_its_container(notes: NotesSystem) -> None:
    node = notes.lab.nodes["store-0"]
    fields = {"message": "a note was saved", "assert_type": "sometimes", "hit": True, "must_hit": True}
    line = json.dumps({"antithesis_assert": fields | {"condition": True}})
    assert node.exec("sh", "-c", 'echo "$0" > "$ANTITHESIS_SDK_LOCAL_OUTPUT"', line).code == 0
    node.kill()
    node.start()
    notes.wait_until_it_works()
    result = notes.lab.run("register", time=2, settle=0)
    result.check()
    assert "a note was saved" in str(result.result.judgements)


@SHARED
def test_a_damaged_file_is_served_and_then_restored(notes: NotesSystem) -> None:
    note = notes.call("store-0", "/damaged", b"a note of some length")
    for kind in ("flip", "truncate"):
        with notes.lab.fault(f"{kind}:files={b'/damaged'.hex()}@store-0"):
            assert notes.call("store-0", "/damaged") != note
        assert notes.call("store-0", "/damaged") == note


@pytest.mark.thorough
@SHARED
def test_a_node_starts_on_a_damaged_file(notes: NotesSystem) -> None:
    note = notes.call("store-0", "/damaged", b"a note of some length")
    schedule = f"flip:files={b'/damaged'.hex()}@store-0+kill@store-0:delay=5"
    notes.lab.run("register", faults=schedule, settle=0).check()
    assert notes.call("store-0", "/damaged") == note


@SHARED
def test_the_role_edit_is_enough_unless_pod_security_forbids_helpers(
    notes: NotesSystem, tmp_path: Path
) -> None:
    def impossible(file: str) -> dict[str, str]:
        findings = json.loads(laila_lab("doctor", file, "--json"))["findings"]
        return {
            one["what"]: one["detail"] for one in findings if one["about"] == "kubernetes" and not one["fine"]
        }

    assert "relabel = true" in impossible(notes.attaching(tmp_path))["pause"]
    notes.kubectl("create", "serviceaccount", "tester")
    notes.kubectl(
        "create", "rolebinding", "tester", "--clusterrole=edit", f"--serviceaccount={notes.namespace}:tester"
    )
    config = json.loads(kubectl("config", "view", "--minify", "--flatten", "-o=json"))
    config["users"][0]["user"] = {"token": notes.kubectl("create", "token", "tester")}
    (tmp_path / "tester").write_text(json.dumps(config))
    file = notes.attaching(tmp_path, 'kubeconfig = "tester"')
    reasons = impossible(file)
    assert all("kubectl label" in reasons[kind] for kind in ("kill", "pause", "partition", "drop-reply"))
    assert "patch nodes" in reasons["drain"]
    assert not reasons.keys() & {"evict", "rollout", "scale"}

    kubectl("label", "--overwrite", "namespace", notes.namespace, f"{ENFORCE}=privileged")
    try:
        with Lab.start(file, out=tmp_path) as lab:
            for fault in ("isolate@store-0", "kill@store-0"):
                with lab.fault(fault):
                    assert not notes.works("web-0")
            lab.nodes["store-0"].pause()
        assert notes.works("store-0")
        assert not notes.objects_of_other_runs()
    finally:
        kubectl("label", "--overwrite", "namespace", notes.namespace, f"{ENFORCE}=restricted")


CRASH = """
import os, sys
from laila.lab.drivers.kubernetes.driver import KubernetesDriver
from laila.testing import Lab
KubernetesDriver.needs_watchdog = False  # as if the whole machine died
lab = Lab.start(sys.argv[1])
with lab.fault("isolate@web-0"), lab.fault("pause@store-0"), lab.fault("kill@web-1"):
    os.kill(os.getpid(), 9)
"""


@SHARED
def test_an_attached_namespace_recovers_from_a_killed_lab_by_itself(
    notes: NotesSystem, tmp_path: Path
) -> None:
    file = notes.attaching(tmp_path, "relabel = true")
    assert subprocess.run([sys.executable, "-c", CRASH, file], cwd=tmp_path).returncode == -9
    assert notes.objects_of_other_runs()
    assert notes.level() == "restricted"
    wait_until(lambda: not notes.objects_of_other_runs(), 300, interval=2, what="the helpers to go")
    notes.wait_until_it_works()
    laila_lab("gc")
    assert not notes.objects_of_other_runs()


@pytest.mark.thorough
@SHARED
def test_a_lab_that_is_killed_while_it_creates_a_helper_leaves_the_level(
    notes: NotesSystem, tmp_path: Path
) -> None:
    die = (
        "from laila.lab.drivers.kubernetes.helpers import HelperPods\n"
        "HelperPods.create = lambda *_: os.kill(os.getpid(), 9)\n"
    )
    script, file = CRASH.replace("with lab", f"{die}with lab"), notes.attaching(tmp_path, "relabel = true")
    assert subprocess.run([sys.executable, "-c", script, file], cwd=tmp_path).returncode == -9
    wait_until(lambda: notes.level() == "restricted", 60, interval=1, what="the level")
    laila_lab("gc")


@pytest.mark.thorough
@SHARED
def test_faults_of_a_persistent_lab_outlive_their_commands(notes: NotesSystem, tmp_path: Path) -> None:
    laila_lab("up", notes.attaching(tmp_path, "relabel = true"))
    try:
        laila_lab("fault", "inject", "isolate@store-0")
        assert not notes.works("web-0")
        laila_lab("fault", "inject", "pause@store-0")
        time.sleep(35)  # longer than the lease of a helper
        assert "paused" in laila_lab("status")
        assert not notes.works("store-0")
    finally:
        laila_lab("down")
    notes.wait_until_it_works()
    assert not notes.objects_of_other_runs()


@pytest.mark.thorough
@SHARED
def test_repeated_kills_keep_the_data_and_avoid_the_back_off(notes: NotesSystem) -> None:
    node = notes.lab.nodes["store-0"]
    notes.call("store-0", "/kept", b"data")
    for _ in range(4):
        node.pause()
        node.kill()
        node.start()
    assert notes.call("store-0", "/kept") == b"data"
    assert notes.driver.pods.get("store-0").status.container_statuses[0].restart_count <= 2


@pytest.mark.thorough
@SHARED
def test_faults_outlast_the_liveness_probe(notes: NotesSystem) -> None:
    paused, killed = map(notes.driver.pods.container_id, ("web-0", "web-1"))
    with notes.lab.fault("kill@web-1"), notes.lab.fault("pause@web-0"):
        wait_until(lambda: notes.driver.pods.container_id("web-0") not in ("", paused), 200, what="a restart")
        wait_until(lambda: notes.lab.nodes["web-0"].state == "paused", 60, what="another pause")
        assert notes.driver.pods.container_id("web-1") == killed
        assert not notes.works("web-0")


@pytest.mark.thorough
@SHARED
def test_a_campaign_with_rules(notes: NotesSystem) -> None:
    class Durable(RuleBasedWorkload):
        def __init__(self) -> None:
            self.saved: list[str] = []

        @operation(note=unique)
        def save(self, note: Any) -> None:
            notes.call("web-0", path := f"/{secrets.token_hex(8)}", b"saved")
            self.saved.append(path)

        @always
        def nothing_is_lost(self) -> None:
            assert all(notes.call("store-0", path) == b"saved" for path in self.saved[-1:])

    notes.lab.campaign(Durable, time=60, allow_incomplete=True).check()


CHART = """
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: "{{ .Values.role }}"}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: greeting, annotations: {helm.sh/hook: pre-install}}
data: {GREETING: "{{ .Values.greeting }}"}
---
apiVersion: v1
kind: ResourceQuota
metadata: {name: team}
spec: {hard: {limits.memory: 2Gi}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: "{{ .Release.Name }}"}
spec:
  selector: {matchLabels: {app: idle}}
  template:
    metadata: {labels: {app: idle}}
    spec:
      containers:
        - name: idle
          image: "{{ .Values.image }}"
          command: [sleep, 1d]
          envFrom: [configMapRef: {name: greeting}]
          resources: {limits: {memory: 64Mi}}
"""
DEFINITION = """
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: things.GROUP}
spec:
  group: GROUP
  scope: Namespaced
  names: {kind: Thing, plural: things}
  versions: [{name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object}}}]
---
apiVersion: GROUP/v1
kind: Thing
metadata: {name: one}
"""


def write_chart(tmp_path: Path) -> tuple[Path, str]:
    """Return a topology with a chart and a definition, and the name of both its role and its API group."""
    name = f"test-{secrets.token_hex(4)}.example.com"
    (tmp_path / "chart/templates").mkdir(parents=True)
    (tmp_path / "chart/Chart.yaml").write_text("{apiVersion: v2, name: idle, version: 1.0.0}")
    (tmp_path / "chart/templates/all.yaml").write_text(CHART)
    (tmp_path / "things.yaml").write_text(DEFINITION.replace("GROUP", name))
    (tmp_path / "values.yaml").write_text(
        json.dumps({"role": name, "image": IMAGE, "greeting": "overridden"})
    )
    file = tmp_path / "idle.toml"
    file.write_text(
        '[kubernetes]\nchart="chart"\nmanifests="things.yaml"\nvalues="values.yaml"\nset.greeting="hi"'
    )
    return file, name


@pytest.mark.thorough
def test_cluster_scoped_objects_that_others_own_or_use_stay(tmp_path: Path) -> None:
    file, name = write_chart(tmp_path)
    other, thing = name.partition(".")[0], tmp_path / "thing.yaml"
    thing.write_text(DEFINITION.partition("---")[2].replace("GROUP", name))
    outside = f"clusterrole/{name}", f"crd/things.{name}", f"namespace/{other}", "--ignore-not-found"
    kubectl("create", "namespace", other)
    try:
        with Lab.start(str(file), out=tmp_path):
            kubectl("create", "--namespace", other, "-f", str(thing))
            kubectl("delete", "clusterrole", name)
            kubectl("create", "clusterrole", name, "--verb=get", "--resource=pods")
        assert len(kubectl("get", *outside, "-o=name").split()) == 3
    finally:
        kubectl("delete", *outside, "--wait=false")


@pytest.mark.parametrize("with_gc", [False, pytest.param(True, marks=pytest.mark.thorough)])
def test_a_killed_lab_leaves_no_namespace_and_no_cluster_scoped_object(tmp_path: Path, with_gc: bool) -> None:
    file, name = write_chart(tmp_path)
    run_id = kill_lab(file, "pause@idle-0")
    if with_gc:
        laila_lab("gc")
    else:
        wait_for_watchdog(run_id)
    created = f"namespace/laila-lab-{run_id}", f"clusterrole/{name}", f"crd/things.{name}"
    assert not kubectl("get", *created, "--ignore-not-found")


def test_a_chart_with_hooks_and_cluster_scoped_objects(tmp_path: Path) -> None:
    file, name = write_chart(tmp_path)
    outside = "get", f"clusterrole/{name}", f"crd/things.{name}", "--ignore-not-found", "-o=name"
    with Lab.start(str(file), out=tmp_path) as lab:
        assert lab.nodes["idle-0"].exec("printenv", "GREETING").stdout == b"hi\n"
        with pytest.raises(BadConfig, match="already has clusterrole"):
            Lab.start(str(file), out=tmp_path)
        assert len(kubectl(*outside).split()) == 2
        assert isinstance(lab.driver, KubernetesDriver)
        file.write_text(f'{file.read_text()}\nnamespace = "{lab.driver.namespace}"')
        with pytest.raises(BadConfig, match="already exists"):
            Lab.start(str(file), out=tmp_path)
        assert lab.nodes["idle-0"].exec("true").code == 0
        with lab.fault("pause@idle-0"):  # its helper must satisfy the chart's quota
            pass
        with pytest.raises(LailaError, match="only one; use pause"), lab.fault("partition"):
            pass
    assert not kubectl(*outside)
