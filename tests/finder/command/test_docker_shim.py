"""What becomes of a command's calls of `docker`."""

from __future__ import annotations

import shlex
from pathlib import Path

import pytest

from laila.finder.command.docker_shim import ComposeCall, Refused, Shim, hook_variables

SERVICE = {"image": "app", "needs": [], "profiles": [], "unbuilt": False, "environment": {}}


@pytest.fixture
def shim(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Shim:
    monkeypatch.chdir(tmp_path)
    for name in ("compose.yaml", "local.app"):
        Path(name).touch()
    Path("1").mkdir()
    monkeypatch.setenv("LAILA_LAB_COMMAND", str(tmp_path / "1"))
    monkeypatch.setenv("COMPOSE_FILE", "lab.json")
    services = {
        "app": SERVICE | {"replica_of": "app"},
        "app-2": SERVICE | {"replica_of": "app"},
        "debug": SERVICE | {"replica_of": "debug", "profiles": ["tools"]},
    }
    project = {"options": ["-p", "lab"], "file": "lab.json", "files": ["compose.yaml"], "services": services}
    project["left_out"] = {"vpn": "vpn has `network_mode: host`"}
    return Shim(project | {"docker": "docker", "inside": "", "theirs": ["mine-db-1", "mine_data"]})


@pytest.mark.parametrize(
    ("line", "translated"),
    [
        ("docker compose run --rm -it app pytest -x", "run --no-deps -T --rm app pytest -x"),
        ("docker-compose -p mine -f compose.yaml exec -u0 app make", "exec -T -u=0 app make"),
        ("docker --context x compose up app --build --exit-code-from app", "run --no-deps -T --rm app"),
        ("docker compose logs -f app", "logs -f app"),
        ("docker compose up -d --wait", ""),
        ("docker compose up -d --scale app=2", ""),
        ("docker compose down --volumes", ""),
    ],
)
def test_compose_reaches_the_labs_project(shim: Shim, line: str, translated: str) -> None:
    expected = ["docker", "compose", "-p", "lab", *translated.split()] if translated else []
    assert shim.translate(shlex.split(line)) == expected


@pytest.mark.parametrize(
    ("line", "reason"),
    [
        ("docker compose -f ci.yaml run app", "ci.yaml, which the lab was not given"),
        ("docker exec mine-db-1 psql", "mine-db-1, which belongs to your own project"),
        ("docker run -v mine_data:/data app", "mine_data, which belongs to your own project"),
        ("docker compose restart app", "would interfere"),
        ("docker compose up", "add --exit-code-from"),
        ("docker compose exec debug sh", "COMPOSE_PROFILES=tools"),
        ("docker compose up -d app --scale app=3", "`deploy.replicas: 3`"),
        ("docker compose run vpn", "vpn has `network_mode: host`"),
        ("docker compose up -d vpn", "vpn has `network_mode: host`"),
        ("docker compose run web", "has no service web"),
    ],
)
def test_what_would_reach_anything_else_is_refused(shim: Shim, line: str, reason: str) -> None:
    with pytest.raises(Refused, match=reason):
        shim.translate(shlex.split(line))


@pytest.mark.parametrize(
    ("line", "service"),
    [
        ("docker compose run --rm tests", "tests"),
        ("docker compose run app pytest", ""),
        ("docker compose up -d db", ""),
    ],
)
def test_a_service_whose_own_command_is_the_test_is_no_node(line: str, service: str) -> None:
    call = ComposeCall.of(line.split())
    assert call is not None
    assert call.test_service == service


def test_the_hooks_keep_what_the_variables_say() -> None:
    variables = hook_variables({"PYTHONPATH": "src", "GOFLAGS": "-tags=db"}, "/hooks", "/1")
    assert variables["PYTHONPATH"] == "/hooks:src"
    assert variables["GOFLAGS"].endswith(" -tags=db")
