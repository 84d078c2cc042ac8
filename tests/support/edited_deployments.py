"""Runs `laila lab check` on an edited copy of one of the shipped compose files."""

from __future__ import annotations

import copy
import functools
import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import laila
from laila.lab.drivers.compose import file as compose_file
from laila.lab.drivers.compose.file import Table
from laila.promises.images import NODE
from laila.trust.authorities import credential
from laila.trust.keyring import Role
from tests.support.labs import lab

COMPOSE = Path(__file__).parents[2] / "compose"
STATE = "/var/lib/laila"
SECRET = laila.new_secret()
Edit = Callable[[Table, Path], None]


@functools.cache
def shipped(name: str) -> Table:
    return compose_file.read([str(COMPOSE / f"{name}.yaml")], environment={"LAILA_IMAGE": NODE.name})


def check(name: str, edit: Edit, directory: Path, *options: str, **keys: list[str]) -> tuple[int, str]:
    table = copy.deepcopy(shipped(name))
    table["secrets"]["laila_secret"] = write_secret(directory / "secret.txt", SECRET)
    edit(table, directory)
    file = directory / "mine.yaml"
    file.write_text(json.dumps(table))
    if keys:
        file = directory / "lab.toml"
        lines = [f"{key} = {json.dumps(value)}" for key, value in keys.items()]
        file.write_text("\n".join(['compose = "mine.yaml"', *lines]))
    done = lab("check", str(file), "--out", str(directory / "runs"), *options)
    return done.returncode, done.stdout + done.stderr


def write_secret(file: Path, content: str) -> Table:
    file.write_text(content)
    file.chmod(0o644)
    return {"file": str(file)}


def add_credential(table: Table, directory: Path) -> None:
    content = credential(SECRET, Role.WRITE)
    table["secrets"]["laila_write_credential"] = write_secret(directory / "write-credential.txt", content)


def add_shop(table: Table, directory: Path, **settings: Any) -> None:
    """Add an application that is healthy, although it never connects."""
    add_credential(table, directory)
    table["services"]["shop"] = {
        "image": NODE.name,
        "entrypoint": ["sleep", "600"],
        "init": True,
        "networks": ["peers"],
        "secrets": [{"source": "laila_write_credential", "target": "laila_secret"}],
        "environment": {"LAILA_NODE": "node1:7400"},
        "healthcheck": {"test": ["CMD", "true"], "interval": "1s"},
        **settings,
    }


def mount_at(target: str, service: Table) -> Table:
    return next(mount for mount in service["volumes"] if mount["target"] == target)
