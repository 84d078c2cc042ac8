"""docs/operate/kubernetes.md as a new user follows it, with the commands as written."""

from __future__ import annotations

import json
import re
import shlex
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml
from deployment import INSTALL, UPGRADE, UserShell, user_shell

SECRET = "kubectl get secret laila-secret laila-{read,write}-credential -o jsonpath='{..data}'"  # noqa: S105  a command
MEMBERS = "kubectl exec laila-0 -- laila replicas members"
WRITE = "kubectl exec laila-0 -- laila memorize --pool cluster --nickname greeting '\"hello\"'"
HELLO = """
kubectl apply -f - <<YAML
apiVersion: batch/v1
kind: Job
metadata:
  name: hello
spec:
  template:
    metadata:
      labels: {laila.peer: allowed}
    spec:
      restartPolicy: OnFailure
      securityContext: {runAsNonRoot: true, runAsUser: 1000, fsGroup: 10001, seccompProfile: {type: RuntimeDefault}}
      containers:
        - name: hello
          image: $IMAGE:$TAG
          command:
            - python3
            - -c
            - |
              import laila
              cluster = laila.connect()
              entry = laila.constant("hello", nickname="greeting")
              cluster.memorize(entry).wait()
              print(cluster.remember(entry.global_id).data)
          env:
            - {name: LAILA_STORE, value: "laila://laila:7400/cluster"}
            - {name: LAILA_SECRET_FILE, value: /run/secrets/laila/secret}
            - {name: LAILA_ALSO_ACCEPT, value: /run/secrets/laila/also-accept}
          volumeMounts:
            - {name: secret, mountPath: /run/secrets/laila, readOnly: true}
          resources: {requests: {cpu: 100m, memory: 128Mi}}
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
      volumes:
        - {name: secret, secret: {secretName: laila-write-credential, defaultMode: 0440}}
YAML
kubectl wait --for=condition=complete job/hello --timeout=120s
kubectl logs job/hello
"""
READ = "kubectl exec laila-0 -- laila remember --pool cluster --nickname greeting"


@pytest.fixture(scope="class", params=[4, pytest.param(3, marks=pytest.mark.thorough)], ids="helm{}".format)
def shell(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[UserShell]:
    """An installed and tested release, in which an application has saved an entry."""
    with user_shell(tmp_path_factory.mktemp("checkout"), request.param) as shell:
        assert "Succeeded" in shell.follow("First start")
        assert "hello" in shell.run(HELLO).splitlines()
        yield shell


@pytest.mark.xdist_group("one release")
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
        shell.follow("Roll back")
        shell.run("helm rollback laila 1 --wait")
        assert shell.run(SECRET) == rotated

        shell.follow("Uninstall")
        shell.run("kubectl get secret laila-secret -o yaml >kept.yaml; kubectl delete secret laila-secret")
        assert "Restore the Secret" in shell.run(INSTALL, fails=True)
        shell.run(f"kubectl create -f kept.yaml; {INSTALL} --wait")
        assert shell.run(SECRET) == rotated
        shell.wait_for("hello", READ)

    def test_move_to_another_namespace(self, shell: UserShell) -> None:
        shell.environ["TARGET"] = f"{shell.namespace}-moved"
        try:
            shell.follow("Move to another namespace")
            moved = 'kubectl --namespace "$TARGET"'
            assert "hello" in shell.run(READ.replace("kubectl", moved))
            assert shell.run(SECRET.replace("kubectl", moved)) == shell.run(SECRET)
        finally:
            shell.run("""
                kubectl --namespace "$TARGET" delete statefulsets --all --cascade=foreground --timeout=180s
                kubectl delete namespace "$TARGET" --timeout=360s""")

    def test_back_up_and_restore(self, shell: UserShell) -> None:
        shell.environ["BACKUP"] = re.findall(r"/backups/(\S+)", shell.follow("Back up"))[0]
        shell.run("helm get values laila -o yaml >kept-values.yaml")
        shell.follow("Uninstall")
        shell.run("kubectl delete pvc -l app.kubernetes.io/instance=laila")
        shell.run(f"{INSTALL} --values kept-values.yaml --wait")
        piped, job = re.findall(r"(\d+) restored, (\d+) unchanged", shell.follow("Restore"))
        assert piped[0] == job[1] != "0"
        assert "hello" in shell.run(READ)

    @pytest.mark.thorough
    def test_a_restore_after_a_rotation(self, shell: UserShell) -> None:
        printed = shell.follow("Back up")
        shell.environ["BACKUP"] = re.findall(r"/backups/(\S+)", printed)[0]
        shell.follow("Rotate the secret")
        # The Job's signer. The pod signed the other backup, and still trusts its own key.
        shell.environ["SIGNER"] = re.findall(r"signer: (\w+)", printed)[-1]
        assert shell.follow("Restore").count(" 0 restored") == 2

    @pytest.mark.thorough
    def test_a_bad_image_stops_one_pod_and_is_rolled_back(self, shell: UserShell) -> None:
        bad_image = "--set image.tag=missing --set image.pullPolicy=Never"
        shell.run(f"{UPGRADE} {bad_image} --wait --timeout 60s", fails=True)
        shell.wait_for("ErrImageNeverPull", "kubectl get pod laila-2 -o json")
        assert "hello" in shell.run(READ)
        shell.run("helm rollback laila; kubectl delete pod laila-2 --ignore-not-found")
        shell.run("kubectl rollout status statefulset laila")

    def test_workers_finish_although_one_is_deleted(self, shell: UserShell) -> None:
        shell.follow("Run workers")
        shell.wait_for("working on", "kubectl logs --selector job-name=workers")
        pod = shell.run("kubectl get pods --selector job-name=workers --output name").split()[0]
        shell.run(f"kubectl delete {pod} --now")
        shell.run("kubectl wait --for=condition=complete job/workers --timeout=400s")
        logs = shell.run("kubectl logs --selector job-name=workers")
        shell.run("kubectl delete job/workers configmap/workers")
        assert "100 tasks have a result" in logs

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


def test_applications_share_the_volume_with_the_nodes(tmp_path: Path) -> None:
    node = "kubectl exec -i files-laila-0 --"
    with user_shell(tmp_path) as shell:
        shell.follow("Shared volume")
        assert "shared" in shell.follow("Share the volume with an application").splitlines()
        pod = json.loads(shell.run("kubectl get job share -o jsonpath='{.spec.template.spec}'"))
        same_program = f"{node} {shlex.join(pod['containers'][0]['command'])}"
        noted = yaml.safe_load(shell.run("helm get notes files | sed -n '/^  securityContext:/,/^$/p'"))
        assert noted["securityContext"]["fsGroup"] == pod["securityContext"]["fsGroup"]
        assert noted["volumes"][0] in pod["volumes"]

        # The nodes must certify the application's key in its store, and each must change the other's files.
        shell.run("laila secret rotate --kubernetes files-laila --save-old old")
        assert shell.run(same_program) == "shared\n"
        shell.run("kubectl delete job share")
        shell.follow("Share the volume with an application")
        assert "maif: 3 signers" in shell.run(  # each run has replaced the artifact, whose versions are kept
            f"{node} laila secret renew --store /mnt/shared --also-accept /dev/stdin <old"
        )

        if shell.run(f"{node} stat -c %g /mnt/shared") != "10001\n":
            pytest.skip("sharing works; the rest needs a storage class that applies fsGroup")
        # The kubelet applies fsGroup only for the first pod on its machine.
        shell.run("""
            kubectl scale statefulset files-laila --replicas=1
            kubectl wait --for=delete pod/files-laila-{1,2} --timeout=240s""")
        machines = shell.run("kubectl get nodes -o jsonpath='{.items[*].metadata.name}'").split()
        machines.remove(shell.run("kubectl get pod files-laila-0 -o jsonpath='{.spec.nodeName}'"))
        pod["nodeName"] = machines[0]
        pod["securityContext"]["fsGroup"] = 1000
        manifest = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "other-group"}, "spec": pod}
        (tmp_path / "pod.json").write_text(json.dumps(manifest))
        shell.run(
            "kubectl create -f pod.json; kubectl wait --for=condition=Ready=false pod/files-laila-0 --timeout=120s"
        )
        assert "/mnt/shared cannot be written: it belongs to 0:1000" in shell.run(
            f"{node} laila health", fails=True
        )
        assert "nothing was changed" in shell.run(
            "laila secret rotate --kubernetes files-laila --force", fails=True
        )

        shell.run("kubectl delete pod other-group")
        shell.follow("If the nodes cannot write the volume")
        assert shell.run(same_program) == "shared\n"


def test_an_nfs_export_can_be_installed_again(tmp_path: Path) -> None:
    values = "topology=shared-volume,sharedVolume.nfs.server=files.example.org,nodeSelector.no=machine"
    install = f"""{INSTALL} --set {values}
        kubectl wait --for=jsonpath={{.status.phase}}=Bound pvc/laila-shared --timeout=120s"""
    with user_shell(tmp_path) as shell:
        remedy = f"kubectl delete pv {shell.namespace}-laila-shared"
        try:
            for _ in range(2):  # the second time with the claim that was kept
                shell.run(install)
                shell.follow("Uninstall")
            shell.run("kubectl delete secret/laila-secret pvc/state-laila-0")
            assert "laila-shared exists, but the Secret" in shell.run(install, fails=True)
            shell.run("kubectl delete pod,pvc,secret -l app.kubernetes.io/instance=laila")
            assert remedy in shell.run(install, fails=True)
            shell.run(f"{remedy}; {install}")
        finally:
            shell.run(f"{remedy} --wait=false --ignore-not-found")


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
        assert "hello" in shell.run(HELLO).splitlines()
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
