"""Which files `laila secret rotate --compose` changes, for each way in which an engine reports a mount."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from laila.cli.secret import bind_sources, deployments
from laila.cli.secret.deployments import ComposeDeployment, LocalSecretFile
from laila.errors import BadConfig

INSIDE = "/run/secrets/laila_secret"
WSL_HASH = "/run/desktop/mnt/host/wsl/docker-desktop-bind-mounts/Ubuntu/5b8e"


def deployment(
    patch: pytest.MonkeyPatch, project: Path, source: str, labels: dict[str, str]
) -> ComposeDeployment:
    container = {
        "Name": "/node1",
        "Path": "laila",
        "Args": ["node"],
        "Config": {"Labels": {"com.docker.compose.project.working_dir": str(project), **labels}},
        "Mounts": [{"Type": "bind", "Source": source, "Destination": INSIDE}],
    }
    outputs = {"compose": "0123", "inspect": json.dumps([container])}
    patch.setattr(deployments, "run_tool", lambda _, command, *arguments: outputs[command])
    return ComposeDeployment()


def label(kind: str, source: str) -> dict[str, str]:
    return {f"desktop.docker.io/{kind}/0/Source": source, f"desktop.docker.io/{kind}/0/Target": INSIDE}


@pytest.mark.parametrize(
    ("source", "labels"),
    [
        ("{secret}", {}),
        ("/host_mnt{secret}", {}),
        ("/run/desktop/mnt/host/shop/laila-cluster/secret.txt", {}),
        (WSL_HASH, label("mounts", "{secret}")),
        (WSL_HASH, label("binds", "./laila-cluster/secret.txt")),
    ],
    ids=["Linux", "Mac", "drive of Windows", "WSL", "relative label"],
)
def test_the_secret_and_the_credentials_beside_it_are_found(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, source: str, labels: dict[str, str]
) -> None:
    monkeypatch.setitem(bind_sources._SHARES, "/run/desktop/mnt/host", str(tmp_path))
    secret = tmp_path / "shop/laila-cluster/secret.txt"
    credential = secret.with_name("read-credential.txt")
    secret.parent.mkdir(parents=True)
    secret.touch()
    credential.touch()
    labels = {name: value.format(secret=secret) for name, value in labels.items()}
    nodes = deployment(monkeypatch, tmp_path / "shop", source.format(secret=secret), labels)
    assert nodes.copy_of("node1", [INSIDE]) == LocalSecretFile(secret)
    assert nodes.credentials() == [LocalSecretFile(credential)]


def test_a_source_that_is_not_here_is_refused_with_the_remedy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    nodes = deployment(monkeypatch, tmp_path, WSL_HASH, {})
    with pytest.raises(BadConfig, match="run the rotation where the project's files are"):
        nodes.copy_of("node1", [INSIDE])
