"""A release with a mistake says what is wrong, and recovers as docs/operate/kubernetes.md describes."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
from deployment import INSTALL, UPGRADE, UserShell, user_shell

pytestmark = pytest.mark.thorough

ROLLOUT = "kubectl rollout status statefulset laila --timeout=240s"


@pytest.fixture
def shell(tmp_path: Path) -> Iterator[UserShell]:
    with user_shell(tmp_path) as shell:
        yield shell


def test_a_missing_secret(shell: UserShell) -> None:
    shell.run(f"{INSTALL} --set secret.existingSecret=mine")
    shell.wait_for("/run/secrets/laila/secret cannot be read", "kubectl describe pod laila-0")
    shell.run("helm test laila", fails=True)
    shell.run(f"""
        laila secret new | kubectl create secret generic mine --from-file=secret=/dev/stdin --from-literal=also-accept=
        {ROLLOUT}
        helm test laila""")
    assert "laila-secret" not in shell.run("kubectl get secrets")


def test_a_setting_that_crashes_the_node(shell: UserShell) -> None:
    shell.run(f"{INSTALL} --wait; helm test laila; {UPGRADE} --set env.LAILA_LOG_LEVEL=loud")
    shell.wait_for("LAILA_LOG_LEVEL", "kubectl logs laila-2 --previous")
    shell.run("kubectl exec laila-0 -- laila memorize --pool cluster 1")
    shell.run(
        f"helm rollback laila; kubectl delete pod laila-2 --ignore-not-found; {ROLLOUT}; helm test laila"
    )


def test_nodes_that_may_not_read_their_scale(shell: UserShell) -> None:
    shell.run(f"{INSTALL} --set rbac.create=false --wait; helm test laila; {UPGRADE} --set replicaCount=4")
    shell.wait_for("statefulsets/scale", "kubectl exec laila-3 -- laila health")
    shell.run(f"{UPGRADE} --set rbac.create=true; {ROLLOUT}")


def test_claims_that_were_kept_from_another_installation(shell: UserShell) -> None:
    uninstall = "helm uninstall laila --cascade foreground; kubectl wait --for=delete statefulset/laila --timeout=240s"
    shell.run(f"{INSTALL} --wait; {uninstall}; {INSTALL} --set replicaCount=1")
    shell.wait_for("it reaches no majority of the 3 members", "kubectl exec laila-0 -- laila health")

    shell.run(f"{uninstall}; kubectl delete pvc state-laila-0; {INSTALL} --set replicaCount=1 --wait")
    shell.run(f"{UPGRADE} --set replicaCount=3")
    for pod in ("laila-1", "laila-2"):
        shell.wait_for("belongs to an earlier store", f"kubectl exec {pod} -- laila health")
    shell.run("kubectl delete pvc state-laila-{1,2} --wait=false; kubectl delete pod laila-{1,2}")
    shell.wait_for("3 of 3", "kubectl exec laila-0 -- laila replicas status")
