"""What operators and cluster automation do to a store, while a program saves and checks every acknowledged save."""

from __future__ import annotations

import contextlib
import json
import re
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
from deployment import Deployment

from laila import ReplicatedStore
from laila.lab.drivers.kubernetes.cluster import Cluster
from laila.maif import create_maif
from tests.support.pages import blocks, commands

PODS = ["laila-0", "laila-1", "laila-2"]


@pytest.fixture
def nodes(cluster: Cluster, tmp_path: Path) -> Iterator[Deployment]:
    """A new cluster of three ready nodes."""
    if shutil.which("kubectl") is None:
        pytest.skip("there is no kubectl on PATH")
    with Deployment(cluster, tmp_path / "k8s", "overlays/replicated") as nodes:
        nodes.apply()
        nodes.wait_rolled_out()
        yield nodes


def shell(nodes: Deployment, script: str) -> str:
    """Run a script in which kubectl uses the namespace of the nodes; return its output."""
    prelude = f'kubectl() {{ command kubectl --namespace {nodes.namespace} "$@"; }}\n'
    done = subprocess.run(
        ["bash", "-euc", prelude + script],
        cwd=nodes.place.parent,
        capture_output=True,
        text=True,
        timeout=900,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def uid_of(nodes: Deployment, pod: str) -> str:
    return shell(nodes, f"kubectl get pod {pod} -o jsonpath={{.metadata.uid}}")


def secret_of(nodes: Deployment) -> str:
    return (nodes.place / "secret/secret.txt").read_text().strip()


def files_of(nodes: Deployment, pod: str) -> set[str]:
    listing = nodes.exec(pod, "ls", "/var/lib/laila/replica").stdout.decode()
    return {name.removesuffix(".maif") for name in listing.split()}


def needs_new_volumes(nodes: Deployment) -> None:
    if not nodes.cluster.default_class():
        pytest.skip("this cluster has no default storage class that would make new volumes")


def test_a_node_pool_upgrade_with_local_disks_loses_nothing(nodes: Deployment) -> None:
    """Each pod loses its volume, and is evicted as soon as the budget allows it."""
    needs_new_volumes(nodes)
    with nodes.load() as load:
        nodes.until(lambda: load.saved >= 300, "300 saves", 600)
        before = load.names
        for pod in PODS:
            uid = uid_of(nodes, pod)
            shell(nodes, f"kubectl delete pvc state-{pod} --wait=false")
            nodes.until(lambda pod=pod: nodes.evict(pod) == 0, f"the eviction of {pod}", 600)  # type: ignore[misc]
        nodes.wait_other_pod(PODS[-1], uid, 600)
        for pod in PODS:
            assert before <= files_of(nodes, pod)
    assert load.failures == []


def test_a_lost_majority_waits_for_the_command(nodes: Deployment) -> None:
    needs_new_volumes(nodes)
    with nodes.load() as load:
        nodes.until(lambda: load.saved >= 200, "200 saves", 600)
    nodes.laila("laila-0", "replicas", "repair")
    shell(
        nodes,
        "kubectl delete pvc state-laila-1 state-laila-2 --wait=false; kubectl delete pod laila-1 laila-2",
    )
    for pod in PODS[1:]:
        nodes.until(lambda pod=pod: "laila replicas recover" in nodes.log(pod), "the advice", 180)  # type: ignore[misc]
        assert not nodes.ready(pod)
    assert nodes.evict("laila-0") == 429, "the last copy would go"
    (recover,) = (block for block in blocks("docs/operate/kubernetes.md") if "replicas recover" in block.text)
    nodes.until(lambda: nodes.sees("laila-0") == PODS[1:], "the new pods to be linked", 120)
    shell(nodes, recover.text)
    for pod in PODS:
        assert load.names == files_of(nodes, pod)


def test_a_rolling_restart_fails_no_call(nodes: Deployment) -> None:
    with nodes.load() as load:
        shell(nodes, "kubectl rollout restart statefulset laila; kubectl rollout status statefulset laila")
    assert load.failures == []


def test_kubectl_drain_fails_no_call(nodes: Deployment) -> None:
    """Of the machine with the most nodes. Other pods stay, because the cluster may have other users."""
    if len(shell(nodes, "kubectl get nodes -o name").split()) < 2:
        pytest.skip("this cluster has one machine")
    machines = [nodes.pod(pod).spec.node_name for pod in PODS]  # type: ignore[union-attr]
    machine = max(machines, key=machines.count)
    nodes.start_client_elsewhere(machine)
    selector = "app.kubernetes.io/name=laila"
    try:
        with nodes.load() as load:
            shell(nodes, f"kubectl drain {machine} --delete-emptydir-data --pod-selector {selector}")
            nodes.wait_rolled_out()
    finally:
        shell(nodes, f"kubectl uncordon {machine}")
    assert load.failures == []


def test_the_documented_backup_has_every_save_that_was_acknowledged_before(
    nodes: Deployment, tmp_path: Path
) -> None:
    with nodes.load() as load:
        for number in range(5):
            before = load.names
            shell(nodes, "rm -f laila-backup.tar\n" + commands("kubernetes.md", "Back up"))
            shell(nodes, f"mkdir restore-{number}; tar -C restore-{number} -xf laila-backup.tar")
            assert (tmp_path / f"restore-{number}/.laila/format").is_file()
            assert before <= {file.stem for file in (tmp_path / f"restore-{number}").glob("*.maif")}
    with ReplicatedStore(
        [tmp_path / f"restore-{number}"], secret=secret_of(nodes), background=False
    ) as backup:
        for name in before:
            assert backup.load(name).get_content_list()[0]["text"] == name


@contextlib.contextmanager
def port_forward(nodes: Deployment, pod: str) -> Iterator[str]:
    """The place of this pod's replica, as a program outside the cluster reaches it."""
    command = ["kubectl", "--namespace", nodes.namespace, "port-forward", pod, ":7400"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as forward:
        try:
            assert forward.stdout is not None
            address = re.search(r"127\.0\.0\.1:\d+", forward.stdout.readline())
            assert address is not None
            yield f"laila://{address[0]}/store"
        finally:
            forward.terminate()


def test_a_first_save_through_port_forwards_leaves_a_store_that_the_nodes_repair(nodes: Deployment) -> None:
    needs_new_volumes(nodes)
    with contextlib.ExitStack() as stack:
        places = [stack.enter_context(port_forward(nodes, pod)) for pod in PODS]
        with ReplicatedStore(places, secret=secret_of(nodes), background=False) as store:
            store.save("first", create_maif("first"))
    members = json.loads(nodes.laila("laila-0", "replicas", "members", "--json"))["members"]
    assert [member["where"] for member in members] == [
        f"laila://{pod}.laila-peers.{nodes.namespace}.svc:7400/store" for pod in PODS
    ]
    uid = uid_of(nodes, "laila-2")
    shell(nodes, "kubectl delete pvc state-laila-2 --wait=false; kubectl delete pod laila-2")
    nodes.wait_other_pod("laila-2", uid)
    assert files_of(nodes, "laila-2") == {"first"}
    with nodes.load() as load:
        pass
    assert load.failures == []
