"""What `laila init` writes, and what it leaves alone. tests/container/test_wheel.py runs the project."""

from __future__ import annotations

import json
import os
import shlex
import stat
import subprocess
import sys
import tomllib
from importlib import metadata
from pathlib import Path

import pytest
import yaml

from laila.cli.main import main
from laila.lab.drivers.compose import file as compose_file
from laila.lab.run import topology_file
from laila.promises import topologies
from laila.system.files.shipped import COMPOSE
from laila.trust.authorities import credential
from laila.trust.grants import NamedCredential
from laila.trust.keyring import Role

SECRETS = [
    "laila-cluster/secret.txt",
    *(f"laila-cluster/{name}-credential.txt" for name in ("read", "write", "app", "tickets")),
]


def contents(directory: Path) -> dict[str, bytes]:
    files = filter(Path.is_file, directory.rglob("*"))
    return {str(file.relative_to(directory)): file.read_bytes() for file in files}


def listed_files(directory: Path) -> list[str]:
    """Return the compose files of a project's topology."""
    table = topology_file._resolve_paths(tomllib.loads((directory / "lab.toml").read_text()), directory)
    return [str(Path(file).relative_to(directory.resolve())) for file in table["compose"]]


def test_the_nodes_are_those_of_the_shipped_file(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["init", str(tmp_path / "my shop")]) == 0
    assert capsys.readouterr().out.endswith(f"  cd '{tmp_path}/my shop'\n  pytest test_tickets.py\n")
    copy = yaml.safe_load((tmp_path / "my shop/laila-cluster/compose.yaml").read_text())
    shipped = yaml.safe_load((COMPOSE / "replicated.yaml").read_text())
    assert list(copy["services"]) == ["node1", "node2", "node3"]
    assert "name" not in copy
    for name, node in copy["services"].items():
        original = shipped["services"][name]
        assert {key for key in original if node.get(key) != original[key]} - {"image"} == {
            "build",
            "networks",
        }


def test_only_the_owner_and_containers_can_read_the_secrets(tmp_path: Path) -> None:
    umask = os.umask(0o077)
    try:
        main(["init", str(tmp_path)])
    finally:
        os.umask(umask)
    secret, read, write, _, tickets = ((tmp_path / name).read_text().strip() for name in SECRETS)
    assert (read, write) == (credential(secret, Role.READ), credential(secret, Role.WRITE))
    assert tickets == credential(
        secret, NamedCredential.new("tickets", "cluster", write=["tickets"], generation=1)
    )
    assert {stat.S_IMODE((tmp_path / name).stat().st_mode) for name in (*SECRETS, "tickets.py")} == {0o644}
    (tmp_path / "laila-cluster").chmod(0o755)  # as in a clone
    (tmp_path / SECRETS[1]).unlink()
    main(["init", str(tmp_path)])
    assert stat.S_IMODE((tmp_path / "laila-cluster").stat().st_mode) == 0o700


@pytest.mark.container
def test_an_existing_project_gets_laila_beside_its_files(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    own = {
        "docker-compose.yml": b"services:\n  app:\n    image: mine\n",
        "docker-compose.override.yml": b"services: {}\n",
        "README.md": b"mine",
        ".gitignore": b"mine",
    }
    for name, content in own.items():
        (tmp_path / name).write_bytes(content)
    assert main(["init", str(tmp_path)]) == 0
    after = contents(tmp_path)
    assert own.items() < after.items()
    assert "compose.yaml" not in after, "compose would prefer it to the user's file"
    assert b"-f docker-compose.override.yml -f compose.laila.yaml up" in after["README.laila.md"]
    assert listed_files(tmp_path) == [*list(own)[:2], "compose.laila.yaml"]
    (tmp_path / "docker-compose.override.yml").unlink()  # a clone lacks one that git ignores
    assert listed_files(tmp_path) == ["docker-compose.yml", "compose.laila.yaml"]
    assert after["tickets.Dockerfile.dockerignore"] == b"*\n!tickets.py\n**/laila-cluster/*.txt\n"
    assert b'mark.lab("compose.tickets.yaml")' in after["test_tickets.py"]
    assert b"run: laila lab check lab.toml" in after[".github/workflows/laila.yml"]
    assert "tmpfs: [/app/laila-cluster]" in capsys.readouterr().out


@pytest.mark.container
def test_files_that_are_added_later_count(tmp_path: Path) -> None:
    main(["init", str(tmp_path)])
    (tmp_path / "compose.override.yaml").write_text("services: {}\n")
    assert listed_files(tmp_path) == ["compose.yaml", "compose.override.yaml"]
    (tmp_path / ".env").write_text("COMPOSE_FILE=compose.yaml:production.yaml\n")
    assert listed_files(tmp_path) == ["compose.yaml", "production.yaml"]


@pytest.mark.real
@pytest.mark.container
def test_the_compose_files_may_be_in_another_folder_and_include_others(tmp_path: Path) -> None:
    (tmp_path / "deploy").mkdir()
    (tmp_path / "deploy/compose.yaml").write_text("include: [more.yaml]\n")
    (tmp_path / "deploy/more.yaml").write_text("services:\n  node1:\n    image: mine\n")
    (tmp_path / ".env").write_text("COMPOSE_FILE=deploy/compose.yaml\n")
    assert main(["init", str(tmp_path)]) == 0
    assert {"node1", "laila-node1", "tickets"} < set(topologies.load(str(tmp_path / "lab.toml")).names)


@pytest.mark.container
def test_the_compose_files_may_be_named_in_dotenv(tmp_path: Path) -> None:
    own = ["base.yaml", "deploy/local.yaml"]
    (tmp_path / "deploy").mkdir()
    for name in own:
        (tmp_path / name).write_text("services: {}\n")
    (tmp_path / ".env").write_text(f'MODE=test\nCOMPOSE_FILE="{":".join(own)}" # ours\n')
    assert main(["init", str(tmp_path)]) == 0
    assert listed_files(tmp_path) == [*own, "compose.laila.yaml"]
    assert not (tmp_path / "compose.yaml").exists()


@pytest.mark.real
@pytest.mark.container
def test_laila_avoids_the_names_of_the_user_whose_services_are_nodes(tmp_path: Path) -> None:
    service = {"image": "mine", "networks": ["peers"], "volumes": ["node2:/data"]}
    own = {
        "services": {"node1": service, "tickets": service},
        "networks": {"peers": {}},
        "volumes": {"node2": {}},
    }
    (tmp_path / "compose.yaml").write_text(json.dumps(own))
    assert main(["init", str(tmp_path)]) == 0
    topology = topologies.load(str(tmp_path / "lab.toml"))
    assert topology.system_names == ("laila-node1", "laila-node2", "laila-node3")
    assert set(topology.names[3:]) == {"node1", "tickets", "laila-tickets", "laila-tickets-2"}
    assert "@laila-tickets.laila-node1.laila-node2.laila-node3" in (tmp_path / "test_tickets.py").read_text()


@pytest.mark.real
@pytest.mark.container
def test_a_folder_whose_name_compose_cannot_use(tmp_path: Path) -> None:
    assert main(["init", str(tmp_path / "切符")]) == 0
    assert "tickets" in topologies.load(str(tmp_path / "切符/lab.toml")).names


@pytest.mark.real
@pytest.mark.container
def test_the_settings_of_an_application_may_be_in_dotenv(tmp_path: Path) -> None:
    main(["init", str(tmp_path)])
    table = compose_file.read([str(tmp_path / "compose.yaml")])
    settings = table["services"]["tickets"]["environment"]
    (tmp_path / ".env").write_text("".join(f"{name}={value}\n" for name, value in settings.items()))
    assert compose_file.read([str(tmp_path / "compose.yaml")]) == table


@pytest.mark.parametrize(
    ("name", "text", "message"),
    [
        ("tickets.py", "mine", "already has tickets.py"),
        ("laila-cluster", "a file", "already has laila-cluster"),
    ],
)
def test_nothing_is_written_after_a_conflict(
    name: str, text: str, message: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / name).write_text(text)
    assert main(["init", str(tmp_path)]) == 2
    assert message in capsys.readouterr().err
    assert contents(tmp_path) == {name: text.encode()}


def test_a_second_call_only_creates_missing_secrets(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    main(["init", str(tmp_path)])
    (tmp_path / "tickets.py").unlink()
    (tmp_path / "compose.yaml").write_text("edited")
    before = contents(tmp_path)
    assert main(["init", str(tmp_path)]) == 0
    assert main(["init", "--kubernetes", str(tmp_path)]) == 2
    assert contents(tmp_path) == before
    (tmp_path / SECRETS[0]).unlink()
    assert main(["init", str(tmp_path)]) == 2
    assert "would not match the credentials" in capsys.readouterr().err
    for name in SECRETS[1:]:
        (tmp_path / name).unlink()
    assert main(["init", str(tmp_path), "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["created"] == SECRETS
    assert contents(tmp_path)[SECRETS[0]] != before[SECRETS[0]]


@pytest.mark.container
def test_an_interrupted_call_can_be_repeated(tmp_path: Path) -> None:
    main(["init", str(tmp_path)])
    whole = contents(tmp_path)
    for name in (*SECRETS, "laila-cluster/.gitignore", "test_tickets.py"):
        (tmp_path / name).unlink()
    assert main(["init", str(tmp_path)]) == 0
    assert contents(tmp_path).keys() == whole.keys()


@pytest.mark.real
@pytest.mark.container
@pytest.mark.parametrize("own", [{}, {"compose.yaml": "services:\n  app:\n    image: mine\n"}])
def test_a_cluster_without_the_example(
    own: dict[str, str], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    for name, text in own.items():
        (tmp_path / name).write_text(text)
    assert main(["init", "--no-example", str(tmp_path)]) == 0
    assert capsys.readouterr().out.endswith("  laila lab check lab.toml\n")
    assert [name for name, content in contents(tmp_path).items() if b"ticket" in content.lower()] == []
    topology = topologies.load(str(tmp_path / "lab.toml"))
    assert set(topology.names) == {"node1", "node2", "node3", *(["app"] if own else [])}


def test_a_chart_without_the_example(tmp_path: Path) -> None:
    assert main(["init", "--no-example", "--kubernetes", str(tmp_path)]) == 0
    assert [name for name, content in contents(tmp_path).items() if b"ticket" in content.lower()] == []
    settings = tomllib.loads((tmp_path / "lab.toml").read_text())["kubernetes"]
    assert "kustomize" not in settings
    assert (tmp_path / settings["chart"] / "Chart.yaml").exists()


@pytest.mark.parametrize(
    ("installed", "written", "needs_access"),
    [
        ("https://example.org/laila.git", "https://example.org/laila.git", False),
        ("https://ann:hunter2@example.org:8443/laila", "https://example.org:8443/laila", True),
        ("https://hunter2@example.org/laila", "https://example.org/laila", True),
        ("https://example.org/laila?private_token=hunter2", "https://example.org/laila", True),
        ("ssh://git:hunter2@example.org/laila", "ssh://git@example.org/laila", True),
        ("file:///it's ${{ x }}", "file:///it%27s%20%24%7B%7B%20x%20%7D%7D", True),
    ],
)
def test_after_an_installation_from_git_the_ci_job_installs_that_commit(
    installed: str,
    written: str,
    needs_access: bool,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    record = {"url": installed, "vcs_info": {"vcs": "git", "commit_id": "0a1b"}, "subdirectory": "kit"}
    (tmp_path / "direct_url.json").write_text(json.dumps(record))
    monkeypatch.setattr(metadata, "distribution", lambda _: metadata.PathDistribution(tmp_path))
    for _ in range(2):
        assert main(["init", str(tmp_path / "shop")]) == 0
    job = yaml.safe_load((tmp_path / "shop/.github/workflows/laila.yml").read_text())["jobs"]["lab"]
    requirement = f"laila-kit[lab] @ git+{written}@0a1b#subdirectory=kit"
    assert shlex.split(job["steps"][2]["run"]) == ["pip", "install", requirement, "pytest"]
    output = capsys.readouterr().out
    assert ("give it access" in output) == needs_access
    assert "wheel" not in output
    assert b"hunter2" not in b"".join([output.encode(), *contents(tmp_path / "shop").values()])


@pytest.mark.real
def test_git_ignores_exactly_the_secrets_and_the_ci_jobs_match_their_schema(tmp_path: Path) -> None:
    def output(*argv: str | Path) -> str:
        return subprocess.run(
            argv, cwd=tmp_path, check=True, capture_output=True, text=True, timeout=120
        ).stdout

    main(["init", str(tmp_path / "a")])
    main(["init", "--kubernetes", "--no-example", str(tmp_path / "b")])
    (tmp_path / ".gitignore").write_text("*.whl")
    (tmp_path / "a/laila-cluster/laila.whl").touch()
    output("git", "init")
    ignored = output("git", "ls-files", "--others", "--ignored", "--exclude-per-directory=.gitignore")
    assert set(ignored.split()) == {f"a/{name}" for name in SECRETS} | {f"b/{name}" for name in SECRETS[:3]}
    jobs = [tmp_path / folder / ".github/workflows/laila.yml" for folder in "ab"]
    output(sys.executable, "-m", "check_jsonschema", "--builtin-schema", "vendor.github-workflows", *jobs)
