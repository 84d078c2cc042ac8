"""A directory with every kind of storage, how to check its content, and an outline of its formats."""

from __future__ import annotations

import contextlib
import json
import os
import re
import sqlite3
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import laila
from laila import DistributedAgent, ReplicatedPool, SharedArtifactStore
from laila.connection.embedded.directory import StoreDirectory
from laila.connection.embedded.pool import EmbeddedPool
from laila.coordination.credential_registry import CredentialRecord, CredentialRegistry
from laila.locks.lock_server import ServerSettings
from laila.locks.table_lock import TableService
from laila.maif import load_maif
from laila.pools import FilesystemPool, SqlitePool
from laila.pools.backends import postgres_sql
from laila.pools.base import Pool
from laila.trust.authorities import credential
from laila.trust.grants import NamedCredential
from laila.trust.keyring import Role
from tests.stores.machines import command

SECRET = "Vq3kZ8mXw1Lr7TnB5yHd0GcJs9PfUe2AoKi4RxMb6Ng"  # noqa: S105  only for these files
LARGE = bytes(range(256)) * 300
"""Too large for the table of a replica, so it is a file there."""
_CENTURY = 100 * 365 * 86400.0
_NAMED = NamedCredential.new("reporting", "cluster", ["the-shop"], ["reports"], generation=1)


def write(root: Path) -> None:
    """Fill an empty directory."""
    (root / "secret").touch(0o600)
    (root / "secret").write_text(SECRET)
    (root / "credential").write_text(credential(SECRET, Role.WRITE))
    (root / "named-credential").write_text(credential(SECRET, _NAMED))
    with machine(root):
        laila.connect(root / "embedded").close()
        for pool in _pools(root):
            _write_entries(pool)
            _write_entries(pool.application("the-shop"))
            _write_artifacts(pool)
            CredentialRegistry(pool.table).merge([CredentialRecord(_NAMED.text, created=1.0, revoked=2.0)])
            with TableService(pool.table, ServerSettings()) as locks, locks.lock("nightly-report"):
                pass
        _write_artifacts(root / "shared")
        with laila.locks.connect(str(root / "locks")) as locks, locks.lock("nightly-report"):
            pass
        assert command("backup", "create", root / "backup", "--store", root / "replica") == 0


def check(root: Path) -> None:
    """Assert that this build finds what `write` has stored, and can go on writing there."""
    assert (root / "credential").read_text() == credential(SECRET, Role.WRITE)
    is_first_release = not (root / "named-credential").exists()
    if not is_first_release:
        assert (root / "named-credential").read_text() == credential(SECRET, _NAMED)
    with machine(root):
        assert command("backup", "restore", root / "backup", "--store", f"sqlite:{root}/restored") == 0
        with SqlitePool(root / "restored") as restored:
            _check_entries(restored)
            _check_artifacts(restored)
            if not is_first_release:
                _check_versions(restored)
                _check_registry(restored)
        for pool in _pools(root):
            if not is_first_release:
                _check_versions(pool)
                _check_registry(pool)
            _check_entries(pool)
            _check_entries(pool.application("the-shop"))
            _check_artifacts(pool)
            with TableService(pool.table, ServerSettings()) as locks, locks.lock("nightly-report") as hold:
                assert hold.token > 0
        _check_artifacts(root / "shared")
        if not is_first_release:
            _check_versions(root / "shared")
        with laila.locks.connect(str(root / "locks")) as locks, locks.lock("nightly-report") as hold:
            assert hold.token > 1


def outline(root: Path) -> Iterator[str]:
    """Yield the names of the files without their random parts, and the schemas and fields in them."""
    yield f"postgres: {' '.join(postgres_sql.SCHEMA.split())}"
    for file in filter(Path.is_file, root.rglob("*")):
        if {".new", "mounts"} & set(file.parts) or file.suffix == ".gate":  # these depend on the machine
            continue
        name = re.sub(r"(?i)[0-9a-f][0-9a-f-]{7,}|(?<=/)[0-9a-f]{2}(?=/)", "*", str(file.relative_to(root)))
        data = file.read_bytes()
        if data.startswith(b"SQLite format"):
            with contextlib.closing(sqlite3.connect(f"file:{file}?immutable=1", uri=True)) as database:
                yield f"{name}: user_version {database.execute('PRAGMA user_version').fetchone()[0]}"
                for (sql,) in database.execute("SELECT sql FROM sqlite_master WHERE sql IS NOT NULL"):
                    yield f"{name}: {' '.join(sql.split())}"
        elif data.startswith(b"MAIF"):
            for item in load_maif(file).get_content_list():
                yield from (f"{name}: {field}" for field in _json_fields(item["text"] or ""))
        elif first_line := re.match(rb"[a-z ]+ [0-9]+\n", data):
            yield f"{name}: {first_line[0].decode().strip()}"
        else:
            yield from (f"{name}: {field}" for field in _json_fields(data.partition(b"\n")[0]))
        yield name


def fields_of(value: Any, path: str = "") -> Iterator[str]:
    """Yield the path of each field in a JSON value. A key that is data, such as an address, appears as `*`."""
    if isinstance(value, list):
        for item in value:
            yield from fields_of(item, f"{path}[]")
    elif isinstance(value, dict):
        for key, item in value.items():
            field = f"{path}.{key if re.fullmatch('[a-z_][a-z0-9_]*', key) else '*'}"
            yield field
            yield from fields_of(item, field)


def _json_fields(text: str | bytes) -> list[str]:
    try:
        return list(fields_of(json.loads(text)))
    except ValueError:
        return []


@contextlib.contextmanager
def machine(root: Path) -> Iterator[None]:
    """Use the secret and the key in the directory, and keep this machine's name out of it."""
    variables = {"LAILA_SECRET_FILE": str(root / "secret"), "LAILA_STATE_DIR": str(root / "state")}
    with mock.patch.dict(os.environ, variables), mock.patch("socket.gethostname", return_value="host"):
        yield


def _pools(root: Path) -> Iterator[Pool]:
    for open_pool in (
        lambda: ReplicatedPool([root / "replica"]),
        lambda: SqlitePool(root / "sqlite"),
        lambda: FilesystemPool(root / "filesystem"),
    ):
        with open_pool() as pool:
            yield pool
    if (root / "embedded").exists():  # 0.1.0 has none
        with EmbeddedPool(StoreDirectory(root / "embedded")) as pool:
            yield pool


def _write_entries(pool: Pool) -> None:
    weights = laila.variable(1, nickname="the-weights", history=3)
    for entry in (
        laila.constant({"text": "hello", "numbers": (1, 2.5)}, nickname="a-constant"),
        laila.constant(LARGE, nickname="a-large-value"),
        laila.constant("alive", nickname="a-lease", ttl=_CENTURY),
        weights,
        weights.evolve(2),
        laila.Manifest({"leaf": laila.constant("leaf")}, nickname="a-manifest"),
    ):
        laila.memorize(entry, pool=pool).wait()


def _check_entries(pool: Pool) -> None:
    names = ["a-constant", "a-large-value", "a-lease", "the-weights", "the-weights@evolution=0"]
    assert laila.remember(names, pool=pool).data == [
        {"text": "hello", "numbers": (1, 2.5)},
        LARGE,
        "alive",
        2,
        1,
    ]
    assert laila.remember(laila.remember("a-manifest", pool=pool).data["leaf"], pool=pool).data == "leaf"
    assert laila.update("the-weights", lambda number: number + 1, pool=pool).evolution == 2


def _write_artifacts(storage: Pool | Path) -> None:
    with SharedArtifactStore(storage) as store:
        store.create("the-plan", "first")
        with store.edit("the-plan") as artifact:
            artifact.add_text("second")
        store.create("a-draft", "text")
        store.remove("a-draft")
        store.create("the-terms", "replaced")
        store.create("the-terms", "current", ttl=_CENTURY)
    with DistributedAgent("the-worker", storage, max_attempts=1) as agent:
        agent.register()
        assert all(map(agent.claim_task, ["task-1", "task-2"]))
        agent.publish_result("task-1", {"answer": 42})
        agent.release_task("task-2", error="no luck")


def _check_artifacts(storage: Pool | Path) -> None:
    with SharedArtifactStore(storage) as store:
        assert "a-draft" not in store.names()
        with store.edit("the-plan") as artifact:
            assert (artifact.texts, artifact.sequence) == (["first", "second"], 2)
            artifact.add_text("third")
    with DistributedAgent("another-worker", storage, max_attempts=1) as agent:
        agent.register()
        assert agent.get_result("task-1")["result"] == {"answer": 42}
        assert [agent.claim_task(task) for task in ("task-1", "task-2", "task-3")] == [False, False, True]


def _check_versions(storage: Pool | Path) -> None:
    with SharedArtifactStore(storage) as store:
        assert [store.load("the-terms", version=number).texts for number in (1, 2)] == [
            ["replaced"],
            ["current"],
        ]
        assert store.version("the-terms").expires is not None


def _check_registry(pool: Pool) -> None:
    assert CredentialRegistry(pool.table).read()[1] == [
        CredentialRecord(_NAMED.text, created=1.0, revoked=2.0)
    ]
