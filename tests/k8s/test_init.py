"""The project of `laila init --kubernetes`, from the wheel: its test is green, red when broken, and it deploys."""

from __future__ import annotations

from pathlib import Path

from tests.k8s.deployment import IMAGE, user_shell
from tests.support import pages
from tests.support.wheels import build_wheel, install

BUY = """kubectl exec deployment/tickets -- python3 -c '
from urllib.request import urlopen
print(int(urlopen("http://localhost:8000", b"").read()))'"""


def test_the_project_is_tested_broken_and_deployed(tmp_path: Path) -> None:
    install(build_wheel(tmp_path / "sources"), tmp_path / "venv", "lab", "kubernetes")
    with user_shell(tmp_path) as shell:
        shell.environ["PATH"] = f"{tmp_path / 'venv/bin'}:{shell.environ['PATH']}"
        shell.environ["LAILA_IMAGE_TAG"] = IMAGE.rpartition(":")[2]
        shell.run("laila init --kubernetes project")
        assert "1 passed" in shell.run("cd project; pytest")
        assert shell.run("cd project; laila lab check lab.toml").count(" OK ") == 3

        files = "secret=laila-cluster/secret.txt, also-accept=laila-cluster/secret.txt"
        leak = f"secretGenerator: [{{name: copy, files: [{files}]}}]"
        shell.run(f"cp -a project leaky; cd leaky; echo '{leak}' >>kustomization.yaml")
        shell.run("cd leaky; sed -i 's/secretName: laila-tickets-credential/secretName: copy/' tickets.yaml")
        assert "can read the cluster's secret" in shell.run(
            "cd leaky; laila lab check lab.toml >&2", fails=True
        )

        readme = pages.parse("README.md", (tmp_path / "project/README.md").read_text())
        (deploy,) = (block.text for block in readme if block.section == "Deploy it")
        shell.run(f"cd project\n{deploy}{pages.CHECK_STATUS}")
        assert shell.run(f"{BUY}; {BUY}").split() == ["1", "2"]
        credential = shell.run(
            "kubectl get secret laila-write-credential -o jsonpath={.data.secret} | base64 -d"
        )
        assert credential == (tmp_path / "project/laila-cluster/write-credential.txt").read_text().strip()
        shell.run("cd project; kubectl delete --kustomize .")

        reset = 'cluster.forget("last-ticket", missing_ok=True).wait()'
        shell.run(f"cd project; sed -i 's/^cluster = .*/&; {reset}/' tickets.py")
        assert "was sold twice" in shell.run("cd project; pytest >&2", fails=True)
