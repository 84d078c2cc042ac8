"""The upgrade drill (tests/compatibility/upgrade_drill.py), with the commands of docs/operate/kubernetes.md."""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import Any

from deployment import IMAGE, UserShell, user_shell

from tests.compatibility.upgrade_drill import run_drill

NEXT_IMAGE = os.environ.get("LAILA_TEST_NEXT_IMAGE", "laila-node:dev-next")


def application_pod(name: str, image: str) -> dict[str, Any]:
    variables = {"LAILA_STORE": "laila://laila:7400/cluster/app", "LAILA_SECRET_FILE": "/credential/secret"}
    container = {
        "name": "application",
        "image": image,
        "imagePullPolicy": "IfNotPresent",
        "command": ["sleep", "3600"],
        "env": [{"name": variable, "value": value} for variable, value in variables.items()],
        "volumeMounts": [{"name": "credential", "mountPath": "/credential"}],
        "securityContext": {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}},
    }
    return {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": name, "labels": {"laila.peer": "allowed"}},
        "spec": {
            "containers": [container],
            "volumes": [{"name": "credential", "secret": {"secretName": "laila-write-credential"}}],
            "securityContext": {"runAsNonRoot": True, "seccompProfile": {"type": "RuntimeDefault"}},
            "terminationGracePeriodSeconds": 0,
        },
    }


class HelmRelease:
    def __init__(self, shell: UserShell) -> None:
        self._shell = shell
        repository, _, shell.environ["NEW_TAG"] = NEXT_IMAGE.rpartition(":")
        assert repository == shell.environ["IMAGE"], "the runbook changes only the tag"
        shell.follow("First start")
        for name, image in (("current", IMAGE), ("next", NEXT_IMAGE)):
            (shell.directory / "pod.json").write_text(json.dumps(application_pod(name, image)))
            shell.run(
                f"kubectl apply -f pod.json; kubectl wait --for=condition=Ready pod/{name} --timeout=300s"
            )

    def python(self, *, is_next: bool) -> list[str]:
        variables = [f"{name}={self._shell.environ[name]}" for name in ("KUBECONFIG", "PATH")]
        return [
            "env",
            *variables,
            "kubectl",
            "exec",
            "--stdin",
            "next" if is_next else "current",
            "--",
            "python3",
        ]

    def upgrade(self) -> None:
        self._shell.follow("Upgrade")

    def roll_back(self) -> None:
        self._shell.follow("Roll back")

    def finish(self) -> None:
        self._shell.follow("Finish the upgrade")

    def status(self) -> dict[str, Any]:
        return dict(
            json.loads(self._shell.run("kubectl exec laila-0 -- laila replicas status --json || true"))
        )


def test_no_call_fails_during_an_upgrade_a_rollback_and_its_finish(tmp_path: Path) -> None:
    with user_shell(tmp_path) as shell:
        run_drill(HelmRelease(shell), tmp_path)
