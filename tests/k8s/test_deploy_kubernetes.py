"""docs/operate/kubernetes.md as a new user follows it, with the commands as written."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

import pytest
from deployment import INSTALL, UPGRADE, UserShell, user_shell

SECRET = "kubectl get secret laila-secret laila-{read,write}-credential -o jsonpath='{..data}'"  # noqa: S105  a command
MEMBERS = "kubectl exec laila-0 -- laila replicas members"
WRITE = "kubectl exec laila-0 -- laila memorize --pool cluster --nickname greeting '\"hello\"'"
READ = "kubectl exec laila-0 -- laila remember --pool cluster --nickname greeting"


@pytest.fixture(scope="class", params=[4, pytest.param(3, marks=pytest.mark.thorough)], ids="helm{}".format)
def shell(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[UserShell]:
    """An installed and tested release, in which the documented application has saved an entry."""
    with user_shell(tmp_path_factory.mktemp("checkout"), request.param) as shell:
        assert "Succeeded" in shell.follow("First start")
        assert shell.follow("Connect").splitlines()[-1] == "hello"
        yield shell


class TestOneRelease:
    def test_scale(self, shell: UserShell) -> None:
        assert "laila://laila-4." in shell.follow("Scale")
        assert shell.run(MEMBERS).count("laila://") == 3

    def test_another_topology_is_refused(self, shell: UserShell) -> None:
        assert "topology cannot change" in shell.run(f"{UPGRADE} --set topology=shared-volume", fails=True)

    def test_a_rotated_secret_survives_upgrade_rollback_and_reinstall(self, shell: UserShell) -> None:
        first = shell.run(SECRET)
        shell.follow("Rotate the secret")
        rotated = shell.run(SECRET)
        assert rotated != first
        shell.follow("Upgrade")
        shell.run("helm rollback laila 1 --wait")
        assert shell.run(SECRET) == rotated

        shell.follow("Uninstall")
        shell.run("kubectl get secret laila-secret -o yaml >kept.yaml; kubectl delete secret laila-secret")
        assert "Restore the Secret" in shell.run(INSTALL, fails=True)
        shell.run(f"kubectl create -f kept.yaml; {INSTALL} --wait")
        assert shell.run(SECRET) == rotated
        shell.wait_for("hello", READ)

    def test_back_up_and_restore(self, shell: UserShell) -> None:
        shell.environ["BACKUP"] = re.findall(r"/backups/(\S+)", shell.follow("Back up"))[0]
        shell.run("helm get values laila -o yaml >kept-values.yaml")
        shell.follow("Uninstall")
        shell.run("kubectl delete pvc -l app.kubernetes.io/instance=laila")
        shell.run(f"{INSTALL} --values kept-values.yaml --wait")
        piped, job = re.findall(r"(\d+) restored, (\d+) unchanged", shell.follow("Restore"))
        assert piped[0] == job[1] != "0"
        assert "hello" in shell.run(READ)

    def test_a_shared_volume_release_in_the_same_namespace(self, shell: UserShell) -> None:
        assert "Succeeded" in shell.follow("Shared volume")
        assert "files-laila" not in shell.run("kubectl exec laila-0 -- laila peers")
        shell.run("helm uninstall files; kubectl get pvc files-laila-shared")

    @pytest.mark.thorough
    def test_a_lost_volume(self, shell: UserShell) -> None:
        shell.follow("Lost volumes")
        shell.wait_for("3 of 3", "kubectl exec laila-2 -- laila replicas status")

    @pytest.mark.thorough
    def test_helm_after_kubectl_scale(self, shell: UserShell) -> None:
        shell.run("kubectl scale statefulset laila --replicas=4; kubectl rollout status statefulset laila")
        assert "of the 4 current members" in shell.run(f"{UPGRADE} --set replicaCount=2", fails=True)
        shell.run(f"{UPGRADE} --set replicaCount=4")
        back = f"{UPGRADE} --set replicaCount=3"
        if shell.run("helm version --short").startswith("v4"):
            assert ".spec.replicas" in shell.run(back, fails=True)
            back += " --force-conflicts"
        shell.run(f"{back}; kubectl wait --for=delete pod/laila-3 --timeout=240s")
        assert shell.run(MEMBERS).count("laila://") == 3


@pytest.mark.thorough
def test_one_node_grows_to_three(tmp_path: Path) -> None:
    with user_shell(tmp_path) as shell:
        shell.run(f"{INSTALL} --set replicaCount=1 --wait; helm test laila; {WRITE}")
        shell.run(f"{UPGRADE} --set replicaCount=3 --wait")
        shell.wait_for("3 of 3", "kubectl exec laila-0 -- laila replicas status")
        assert "hello" in shell.run(READ)


@pytest.mark.thorough
def test_kustomize(tmp_path: Path) -> None:
    with user_shell(tmp_path) as shell:
        shell.follow("Kustomize")
        assert shell.follow("Connect").splitlines()[-1] == "hello"
        shell.run("""
            sed -i 's/count: 3/count: 4/' k8s/overlays/mine/kustomization.yaml
            kubectl apply -k k8s/overlays/mine
            kubectl rollout status statefulset laila""")
        assert "laila://laila-3." in shell.run(MEMBERS)


@pytest.mark.thorough
def test_helm_template_can_be_applied_twice(tmp_path: Path) -> None:
    template = INSTALL.replace("helm install", "helm template")
    with user_shell(tmp_path) as shell:
        shell.run(f"""
            laila secret new |
              kubectl create secret generic laila-secret --from-file=secret=/dev/stdin --from-literal=also-accept=
            {template} | kubectl apply -f -
            kubectl rollout status statefulset laila
            {WRITE}
            {template} --set image.pullPolicy=Never | kubectl apply -f -
            kubectl rollout status statefulset laila""")
        assert "hello" in shell.run(READ)
