"""The lab reads the same files as `docker compose`."""

from __future__ import annotations

import pytest

from laila.lab.drivers.compose import file as compose_file
from laila.lab.drivers.compose.discovery import default_files, with_override
from laila.promises.topologies import load
from tests.support.compose_projects import need_engine

pytestmark = pytest.mark.container


@pytest.fixture
def folder(tmp_path):
    need_engine("laila-base:3.15")
    for name in (
        "compose.yaml",
        "compose.override.yml",
        "docker-compose.yml",
        "compose.old.yaml",
        "my prod.yaml",
    ):
        (tmp_path / name).write_text("services: {web: {image: example}}\n")
    return tmp_path


def names(paths):
    return [path.name for path in paths]


@pytest.mark.parametrize(
    ("dotenv", "expected"),
    [
        ("MODE=test\n", ["compose.yaml", "compose.override.yml"]),
        ("\ufeffCOMPOSE_FILE=my prod.yaml\r\n", ["my prod.yaml"]),
        ("MODE=old\n  COMPOSE_FILE=compose.${MODE}.yaml\n", ["compose.old.yaml"]),
        (
            "COMPOSE_PATH_SEPARATOR=,\nCOMPOSE_FILE=compose.yaml,my prod.yaml\n",
            ["compose.yaml", "my prod.yaml"],
        ),
    ],
)
def test_compose_reads_dotenv(folder, dotenv, expected):
    (folder / ".env").write_text(dotenv, encoding="utf-8")
    assert names(default_files(folder)) == expected


def test_the_variables_of_the_shell_come_first(folder, monkeypatch):
    (folder / ".env").write_text("COMPOSE_FILE=compose.yaml\n")
    (folder / "other.env").write_text("COMPOSE_FILE=compose.old.yaml\n")
    monkeypatch.setenv("COMPOSE_ENV_FILES", str(folder / "other.env"))
    assert names(default_files(folder)) == ["compose.old.yaml"]
    monkeypatch.setenv("COMPOSE_FILE", "my prod.yaml")
    assert names(default_files(folder)) == ["my prod.yaml"]


def test_only_a_file_that_compose_finds_by_its_name_gets_the_override(folder):
    assert names(with_override(folder / "docker-compose.yml")) == [
        "docker-compose.yml",
        "compose.override.yml",
    ]
    assert names(with_override(folder / "compose.old.yaml")) == ["compose.old.yaml"]


def test_the_files_of_a_parent_are_not_those_of_a_folder(folder):
    (folder / "below").mkdir()
    (folder / "below/compose.old.yaml").touch()
    assert default_files(folder / "below") == []


def test_a_file_in_another_folder_gets_the_variables_of_the_dotenv_that_names_it(folder):
    (folder / "deploy").mkdir()
    (folder / "deploy/app.yaml").write_text("services: {app: {image: 'app:${TAG:-wrong}'}}\n")
    (folder / ".env").write_text("COMPOSE_FILE=deploy/app.yaml\nTAG=right\n")
    (folder / "lab.toml").write_text('compose = "."\n')
    files = load(str(folder / "lab.toml")).source.files
    assert compose_file.read(files)["services"]["app"]["image"] == "app:right"
