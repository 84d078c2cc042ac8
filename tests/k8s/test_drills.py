"""What operators and clusters do to laila's chart, while an application writes: no call may fail, and no write be lost.

The lab installs the chart as it would anybody's (drills/chart.toml). Each drill is one trial, and one row of the table
at the end of the output.
"""

from __future__ import annotations

import base64
import json
import os
import re
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from http.client import HTTPConnection
from pathlib import Path

import pytest

from laila import Policy, ReplicatedStore, constant
from laila.maif import create_maif
from laila.net.limits import Limits
from laila.promises.chart import image_values
from tests.k8s.drills.release import (
    IMAGE,
    PREVIOUS_IMAGE,
    TIMEOUT,
    Release,
    container_status,
    is_ready,
    is_terminating,
    run,
)
from tests.k8s.drills.table import Row
from tests.support.scheduling import CORDONS

SHARED = pytest.mark.xdist_group("drills")
"""The drills that use one release."""
FIVE = [f"laila-{number}" for number in range(5)]
THREE = FIVE[:3]


@pytest.fixture(scope="module")
def shared_release(drill_table: list[Row]) -> Iterator[Callable[[], Release]]:
    """Drills share a release, and so also check each other's data. One that breaks it does not fail the others."""
    current: Release | None = None

    def get() -> Release:
        nonlocal current
        if current is None or not current.sound:
            stack.close()
            current = stack.enter_context(Release.installed(drill_table))
        return current

    with ExitStack() as stack:
        yield get


@pytest.fixture
def release(shared_release: Callable[[], Release]) -> Release:
    return shared_release()


@pytest.fixture
def new_release(drill_table: list[Row]) -> Iterator[Release]:
    with Release.installed(drill_table) as installed:
        yield installed


def containers(release: Release) -> set[str]:
    """The ids of the nodes' containers, which change with every restart."""
    return {container_status(pod).get("containerID", "") for pod in release.pods().values()}


def secret_of(release: Release, key: str = "secret") -> str:
    encoded = release.kubectl("get", "secret", "laila-secret", f"--output=jsonpath={{.data.{key}}}")
    return base64.b64decode(encoded).decode().strip()


def replace_volumes(release: Release, *pods: str) -> None:
    release.kubectl("delete", "pvc", *(f"state-{pod}" for pod in pods), "--wait=false")
    release.kubectl("delete", "pod", *pods)


def artifacts_of(release: Release, pod: str) -> set[str]:
    files = release.kubectl("exec", pod, "--", "ls", "/var/lib/laila/replica").split()
    return {file.removesuffix(".maif") for file in files}


@contextmanager
def crash_looping(release: Release, pod: str) -> Iterator[None]:
    """Give a pod data that it refuses to start with. Afterwards, repair it as the docs say."""
    release.kubectl("exec", pod, "--", "sh", "-c", "echo pool 999 >/var/lib/laila/files/.format")
    release.kubectl("delete", "pod", pod)

    def has_crashed() -> bool:
        pods = release.pods()
        return pod in pods and container_status(pods[pod]).get("restartCount", 0) > 0

    release.until(has_crashed, f"{pod} to crash")
    yield
    assert not is_ready(release.pods()[pod])
    replace_volumes(release, pod)
    release.wait_for_pods(THREE)


# -- scaling


@SHARED
def test_scaling_with_the_helm_value(release: Release) -> None:
    def scale() -> None:
        release.upgrade(replicaCount=5)
        assert release.members() == FIVE
        release.wait_for_writes(10)
        release.upgrade(replicaCount=3)
        release.wait_for_pods(THREE)
        assert release.members() == THREE

    before = containers(release)
    release.drill("3 → 5 → 3 with the Helm value", scale)
    assert containers(release) == before


@SHARED
def test_scaling_down_to_one_node_and_back(release: Release) -> None:
    def scale() -> None:
        for count in (2, 3, 1, 3):
            release.upgrade(replicaCount=count)
            release.wait_for_pods(FIVE[:count])
            assert release.members() == FIVE[:count]
            release.wait_for_writes(10)

    first = container_status(release.pods()["laila-0"])["containerID"]
    release.drill("3 → 2 → 3 → 1 → 3 with the Helm value", scale)
    assert first in containers(release)


@SHARED
def test_kubectl_scale_with_an_eviction(release: Release) -> None:
    """If the two removed pods were still members, the eviction would leave two of five."""

    def scale() -> None:
        release.kubectl("scale", "statefulset/laila", "--replicas=5")
        release.wait_for_pods(FIVE)
        assert release.members() == FIVE
        release.kubectl("scale", "statefulset/laila", "--replicas=3")
        with release.lab.fault("evict@laila-1"):
            pass
        release.wait_for_pods(THREE)
        assert release.members() == THREE

    release.drill("3 → 5 → 3 with kubectl scale, and an eviction", scale)


# -- large values


@SHARED
def test_100_mib_through_every_pod(release: Release) -> None:
    value, before = os.urandom(100 << 20), containers(release)

    def transfer() -> None:
        with Policy(limits=Limits(request_timeout=TIMEOUT)) as app:
            addresses = [release.lab.nodes[pod].address(7400) for pod in THREE]
            peers = [app.peers[app.add_peer(address, secret_of(release))] for address in addresses]
            peers[0].memorize(constant(value, nickname="model"), pool="cluster").wait(TIMEOUT)
            for peer in peers:
                assert peer.remember("model", pool="cluster").wait(TIMEOUT).data == value
            peers[0].forget("model", pool="cluster").wait(TIMEOUT)

    release.drill("100 MiB through every pod", transfer)
    assert containers(release) == before


# -- stopping pods


@SHARED
def test_may_stop(release: Release) -> None:
    def answers(pod: str) -> tuple[int, int]:
        node = release.lab.nodes[pod]
        connection = HTTPConnection(node.address(7480), timeout=60)
        try:
            connection.request("GET", "/may-stop")
            return node.exec("laila", "may-stop").code, connection.getresponse().status
        finally:
            connection.close()

    def all_may_stop() -> bool:
        return all(answers(pod) == (0, 200) for pod in THREE)

    def ask() -> None:
        release.until(all_may_stop, "every node to say that it may stop")
        with crash_looping(release, "laila-2"):
            assert answers("laila-0") == answers("laila-1") == (1, 503)
        release.until(all_may_stop, "every node to say again that it may stop")

    release.drill("may this node stop now?", ask)


@SHARED
def test_a_rollout_while_one_pod_is_crash_looping(release: Release) -> None:
    release.drill("a rollout while one pod is crash-looping", lambda: roll_out(release, held=True))


@pytest.mark.thorough
def test_without_the_hook_that_rollout_stops_the_majority(new_release: Release) -> None:
    """The control: Kubernetes does restart the healthy pods. Calls fail only if that outlasts their timeout."""
    release = new_release
    patch = [{"op": "remove", "path": "/spec/template/spec/containers/0/lifecycle"}]
    release.kubectl("patch", "statefulset/laila", "--type=json", f"--patch={json.dumps(patch)}")
    release.wait_for_pods(THREE)

    row = release.measure("control: the same without the preStop hook", lambda: roll_out(release, held=False))
    assert not row.lost


def roll_out(release: Release, *, held: bool) -> None:
    """Restart all pods while one is crash-looping. `held` is whether the other two must stay until its repair."""
    before = containers(release)
    with crash_looping(release, "laila-0"):
        start_rollout(release)
        release.wait_for_writes(60)
        assert (len(containers(release) & before) == 2) == held
    assert containers(release).isdisjoint(before), "the rollout must end after the repair"


def start_rollout(release: Release) -> None:
    """Return once Kubernetes has told the first pod to stop."""
    uid = release.pods()["laila-2"]["metadata"]["uid"]
    release.kubectl("rollout", "restart", "statefulset/laila")

    def has_begun() -> bool:
        pod = release.pods().get("laila-2")
        return pod is None or is_terminating(pod) or pod["metadata"]["uid"] != uid

    release.until(has_begun, "the rollout to begin")


@CORDONS
def test_a_node_pool_upgrade(release: Release) -> None:
    def upgrade() -> None:
        saved = {key for key in release.acknowledged() if key.startswith("artifact")}
        with release.lab.fault(f"node-pool-upgrade:timeout={TIMEOUT}"):
            pass
        for pod in THREE:
            assert saved <= artifacts_of(release, pod)

    release.drill("a node-pool upgrade", upgrade)


@pytest.mark.thorough
@CORDONS
def test_a_drain(release: Release) -> None:
    """Of the machine with the most nodes."""
    machines = {name: pod["spec"]["nodeName"] for name, pod in release.pods().items()}
    pod = max(machines, key=lambda name: list(machines.values()).count(machines[name]))

    def drain() -> None:
        with release.lab.fault(f"drain@{pod}"):
            pass

    release.drill("a drain", drain)


# -- the secret, backups and upgrades


@SHARED
def test_a_new_secret(release: Release, tmp_path: Path) -> None:
    laila = Path(sys.executable).with_name("laila")
    options = "--kubernetes", "laila", "--namespace", release.namespace, "--save-old", tmp_path / "old"
    old, before = secret_of(release), containers(release)
    release.drill("a new secret", lambda: run(laila, "secret", "rotate", *options))
    assert old not in secret_of(release) + secret_of(release, "also-accept")
    assert containers(release) == before


@SHARED
def test_a_backup_and_its_restore_into_five_members(release: Release, drill_table: list[Row]) -> None:
    """The new release has another secret, and its own writers."""
    backups: list[tuple[dict[str, int], subprocess.CompletedProcess[bytes]]] = []

    def back_up() -> None:
        backups.append((release.acknowledged(), release.laila("backup", "create", "-", "--json")))

    release.drill("a backup", back_up)
    ((acknowledged, backup),) = backups
    signer = re.findall(r'"signer": *"([^"]+)"', backup.stderr.decode())[0]
    with Release.installed(drill_table, replicaCount=5) as target:

        def restore() -> None:
            target.until(lambda: target.members() == FIVE, "five members")
            target.expected = acknowledged
            assert sorted(target.lost()) == sorted(acknowledged), (
                "the count of losses must notice missing data"
            )
            target.laila("backup", "restore", "-", "--trust", signer, stdin=backup.stdout)

        target.drill("a restore into five members", restore)
        assert target.members() == FIVE


def test_an_upgrade_from_the_previous_image_and_back(drill_table: list[Row]) -> None:
    def images() -> set[str]:
        return {pod["spec"]["containers"][0]["image"] for pod in release.pods().values()}

    with Release.installed(drill_table, PREVIOUS_IMAGE) as release:
        release.drill(
            "helm upgrade from the previous image", lambda: release.upgrade(image=image_values(IMAGE))
        )
        assert images() == {IMAGE}
        release.drill("helm rollback to it", lambda: release.helm("rollback", "laila"))
        assert images() == {PREVIOUS_IMAGE}


# -- accidents


def recover(release: Release) -> None:
    """Repeat the command, as it advises, while the cluster's DNS has the old addresses of the new pods."""
    first = release.lab.nodes["laila-0"]
    release.until(lambda: first.exec("laila", "replicas", "recover").code == 0, "all pods to answer")


@pytest.mark.thorough
def test_a_lost_majority_waits_for_the_command(new_release: Release) -> None:
    release = new_release
    release.lab.run(release.writers, clients=2, during=lambda: release.wait_for_writes(50)).check()
    release.laila("replicas", "verify")
    release.kubectl("delete", "pvc", "state-laila-1", "state-laila-2", "--wait=false")
    release.kubectl("delete", "pod", "laila-1", "laila-2", "--now")
    nodes = [release.lab.nodes[pod] for pod in THREE[1:]]
    release.until(lambda: all("laila replicas recover" in node.logs() for node in nodes), "the advice")
    release.until(lambda: not any(map(is_ready, release.pods().values())), "the survivor not to be ready")
    assert release.kubectl("get", "pdb", "laila", "--output=jsonpath={.status.disruptionsAllowed}") == "0"
    recover(release)
    release.wait_for_pods(THREE)
    assert release.lost() == []


@pytest.mark.thorough
def test_a_recovery_finds_the_pods_beyond_the_first_three(drill_table: list[Row]) -> None:
    with Release.installed(drill_table, replicaCount=5) as release:
        release.lab.run(release.writers, clients=2, during=lambda: release.wait_for_writes(20)).check()
        release.laila("replicas", "verify")
        release.kubectl("delete", "pvc", *(f"state-{pod}" for pod in THREE), "--wait=false")
        release.kubectl("delete", "pod", *THREE, "--now")
        first = release.lab.nodes["laila-0"]
        release.until(lambda: "laila replicas recover" in first.logs(), "the advice")
        recover(release)
        release.wait_for_pods(FIVE)
        assert release.lost() == []


@pytest.mark.thorough
def test_a_save_through_port_forwards(new_release: Release) -> None:
    release = new_release
    forwarded = [f"laila://{node.address(7400)}/store" for node in release.lab.nodes.values()]
    with ReplicatedStore(forwarded, secret=secret_of(release)) as store:
        store.save("first", create_maif("first"))
    assert release.members() == THREE
    replace_volumes(release, "laila-2")
    release.wait_for_pods(THREE)
    release.until(lambda: artifacts_of(release, "laila-2") == {"first"}, "the artifact's file")
