"""The pages of docs/operate can be followed: each stage has commands, and their settings are accepted."""

from __future__ import annotations

import configparser
import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

import laila
from tests.support import pages

pytestmark = pytest.mark.real

ROOT = Path(__file__).parents[2]
DEPLOY = ROOT / "docs/operate"
PAGES = ("compose.md", "kubernetes.md", "ssh.md")


def blocks(page: str) -> str:
    return "\n".join(block.text for block in pages.blocks(f"docs/operate/{page}"))


@pytest.mark.parametrize("page", PAGES)
def test_each_stage_of_a_clusters_life_has_commands(page: str) -> None:
    for stage in ("First start", "Upgrade", "Rotate the secret", "Back up", "Restore"):
        assert pages.commands(page, stage)


@pytest.mark.parametrize(
    ("page", "section", "failing", "harmful"),
    [
        ("compose.md", "Upgrade", "--force-recreate*node1", "--force-recreate.*node2"),
        ("compose.md", "Upgrade", "may-stop", "--force-recreate"),
        ("compose.md", "Upgrade", "git pull", "--force-recreate"),
        ("compose.md", "Scale", "members set", "down"),
        ("compose.md", "Back up", "backup verify", "mv"),
        ("compose.md", "Restore", "backup verify", "down"),
        ("kubernetes.md", "First start", "set-context", "helm install"),
        ("kubernetes.md", "Scale", "replicaCount=5", "replicaCount=3"),
        ("kubernetes.md", "Back up", "backup create", "mv"),
        ("kubernetes.md", "Back up", "backup verify", "mv"),
        ("kubernetes.md", "Back up", "create job", "wait"),  # an earlier Job would pass for this one
        ("kubernetes.md", "Restore", "create -f", "wait"),
        ("kubernetes.md", "Lost volumes", "condition=Ready", "delete pvc"),
        ("kubernetes.md", "Stateless nodes on PostgreSQL or S3", "helm install", "restore"),
        ("kubernetes.md", "Kustomize", "secret credential", "generic laila-(read|write)"),
    ],
)
def test_a_procedure_stops_at_a_step_that_fails(
    page: str, section: str, failing: str, harmful: str, tmp_path: Path
) -> None:
    """This checks only the shell's control flow. Other tests run the same sections with the real programs."""
    (tmp_path / "compose").mkdir()
    (tmp_path / "laila.backup").touch()
    script = "".join(
        f'{name}() {{ echo "{name} $*" >>calls; [[ "{name} $*" != *$FAILING* ]]; }}\n'
        for name in ("docker", "git", "tools/image", "kubectl", "helm", "mv", "sleep")
    )

    def calls(pattern: str) -> str:
        (tmp_path / "calls").write_text("")
        environ = os.environ | {"FAILING": pattern, "NODES": "node1 node2 node3"}
        argv = ["bash", "-c", script + pages.commands(page, section)]
        subprocess.run(argv, cwd=tmp_path, env=environ, timeout=60, check=False)
        return (tmp_path / "calls").read_text()

    assert re.search(harmful, calls("nothing"))
    assert not re.search(harmful, calls(failing))


@pytest.mark.parametrize(
    ("page", "section", "file"),
    [
        ("compose.md", "First start", "compose"),
        ("compose.md", "Connect", "compose"),
        ("compose.md", "Back up", "laila.backup"),
        ("kubernetes.md", "Back up", "laila.backup"),
        ("kubernetes.md", "Move to another namespace", "moved.backup"),
        ("kubernetes.md", "Move to another namespace", "moved-values.yaml"),
        ("ssh.md", "Connect", "cluster/app.txt"),
        ("ssh.md", "Back up", "cluster/laila.backup"),
    ],
)
def test_a_procedure_leaves_no_secret_or_backup_to_other_users(page, section, file, tmp_path):
    """laila runs elsewhere here, and cannot see the file that the shell creates."""
    for folder in ("compose", "cluster"):
        (tmp_path / folder).mkdir(0o755)
    (tmp_path / "backup.partial").touch(0o644)  # an earlier attempt has left it
    programs = ("docker", "kubectl", "helm", "on", "store", "tools/setup", ".venv/bin/laila")
    script = "umask 022\n" + "".join(f"{name}() {{ echo output; }}\n" for name in programs)
    subprocess.run(
        ["bash", "-c", script + pages.commands(page, section)], cwd=tmp_path, timeout=60, check=True
    )
    assert (tmp_path / file).stat().st_mode & 0o077 == 0


def test_the_configuration_for_machines_is_accepted(tmp_path: Path) -> None:
    found = re.search(r"<<TOML\n(.*?)TOML\n", blocks("ssh.md"), re.DOTALL)
    assert found is not None
    secret = tmp_path / "secret"
    secret.write_text(laila.new_secret())
    secret.chmod(0o600)
    text = found[1].replace("$1", "node1").replace("${peers%, }", '"node1:7400", "node2:7400"')
    text = text.replace("/etc/laila/secret", str(secret)).replace("/var/lib/laila", str(tmp_path))
    (tmp_path / "node.toml").write_text(text)
    argv = [
        sys.executable,
        "-m",
        "laila.cli.main",
        "node",
        "--config",
        str(tmp_path / "node.toml"),
        "--check",
    ]
    environ = {name: value for name, value in os.environ.items() if not name.startswith("LAILA_")}
    done = subprocess.run(
        argv, capture_output=True, text=True, timeout=60, env=environ | {"PYTHONPATH": str(ROOT)}
    )
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout)["advertise"] == "node1:7400"


def test_the_unit_runs_what_the_page_installs() -> None:
    unit = configparser.ConfigParser(strict=False, interpolation=None)
    unit.optionxform = str  # type: ignore[assignment,method-assign]
    unit.read(DEPLOY / "laila.service")
    service = unit["Service"]
    assert service["ExecStart"] == "/opt/laila/bin/laila node --config /etc/laila/node.toml"
    assert "$2 /opt/laila &&" in blocks("ssh.md")
    assert "/etc/laila/node.toml" in blocks("ssh.md")
    assert (service["User"], service["StateDirectory"]) == ("laila", "laila")
    assert int(service["TimeoutStopSec"]) > 10, "longer than the node's own grace"
