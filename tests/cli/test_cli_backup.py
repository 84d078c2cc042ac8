"""`laila backup create` and `restore`: files, pipes, S3, and a cluster of nodes that is lost and restored."""

from __future__ import annotations

import contextlib
import json
import os
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import laila
from laila import ReplicatedPool
from laila.artifacts import TrustSet
from laila.backup.locations import open_folder
from laila.errors import Corrupt, QuorumLost
from laila.maif import create_maif
from laila.pools import FilesystemPool, PostgresPool, SqlitePool
from laila.stores.replicated.store import ReplicatedStore
from laila.trust.identity import Identity
from laila.trust.secret import new_secret
from tests.locks.servers import PASSWORD, DurablePostgresServer, started
from tests.node.replicated_nodes import address_of
from tests.pools.s3_server import shared_server
from tests.support import forked
from tests.support.running_nodes import LAILA, Nodes, environment, laila_with

pytestmark = [pytest.mark.real, pytest.mark.xdist_group("s3")]

PART = 5 << 20
"""The smallest part that S3 allows."""
WITH_SMALL_PARTS = laila_with(
    {"laila.pools.backends.s3_files.PART": PART, "laila.pools.backends.s3_files._RANGE": PART // 2}
)


@pytest.fixture
def nodes(tmp_path: Path) -> Iterator[Nodes]:
    with contextlib.closing(Nodes(tmp_path)) as nodes:
        with open_store(nodes, str(tmp_path / "old")) as store:
            store.save("plan", create_maif("planner"))
        yield nodes


@pytest.fixture(params=["directory", "s3"])
def folder(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    """A location with {} in the place of a file's name."""
    if request.param == "directory":
        return f"{tmp_path}/backups/{{}}"
    return shared_server().url.replace("some/prefix", f"{tmp_path.name}/{{}}")


def open_store(nodes: Nodes, replicas: str) -> ReplicatedStore:
    secret = nodes.secret_file.read_text()
    return ReplicatedStore(
        replicas if "://" in replicas else [replicas], identity=Identity.ephemeral(), secret=secret
    )


def open_pool(nodes: Nodes, replicas: str) -> ReplicatedPool:
    return ReplicatedPool(replicas if "://" in replicas else [replicas], secret=nodes.secret_file.read_text())


def run(nodes: Nodes, replicas: str, *words: str, code: int = 0, stdin: bytes = b"") -> Any:
    """Run an action with a new key, as a Job does. `replicas` are nodes, or the name of a directory."""
    env = {
        "LAILA_STORE": replicas if "://" in replicas else f"replicas:{nodes.folder / replicas}",
        "LAILA_SECRET_FILE": str(nodes.secret_file),
        "LAILA_STATE_DIR": str(nodes.folder / os.urandom(4).hex()),
    }
    program, imports = (WITH_SMALL_PARTS, ["botocore.session"]) if words[1].startswith("s3:") else (LAILA, [])
    done = forked.run(
        [*program, "backup", *words], env=environment(env), stdin=stdin, timeout=60, imports=imports
    )
    assert done.returncode == code, done.stderr
    assert PASSWORD.encode() not in done.stdout + done.stderr
    return done


@pytest.mark.thorough(but=["s3"])
def test_timestamped_backups_are_pruned_listed_and_restored(nodes: Nodes, folder: str) -> None:
    with open_pool(nodes, str(nodes.folder / "old")) as pool:
        pool["two parts"] = os.urandom(PART)
    store = json.loads(run(nodes, "old", "create", str(nodes.folder / "first"), "--json").stdout)["store"]
    older = [f"laila-2020010{day}T000000Z-{store[:8]}.backup" for day in (1, 2)]
    unrelated = ["laila-20190101T000000Z-00000000.backup", "notes.txt"]
    with open_folder(folder.format("")) as (files, _):
        for name in older + unrelated:
            with files.create(name, lambda file: None) as write:
                write(b"old")
        result = json.loads(run(nodes, "old", "create", folder.format(""), "--keep", "2", "--json").stdout)
        name = result["location"].rpartition("/")[2]
        assert set(files.names()) == {name, older[1], *unrelated}
    assert f"{name}, {older[1]}" in run(nodes, "new", "restore", folder.format(""), code=2).stderr.decode()
    assert b"cannot read" in run(nodes, "new", "restore", folder.format("absent"), code=2).stderr
    assert b"2 restored" in run(nodes, "new", "restore", folder.format(name)).stdout


def test_an_untrusted_artifact_is_named_and_the_rest_is_saved(nodes: Nodes, tmp_path: Path) -> None:
    file = tmp_path / "backups/laila.backup"
    store = json.loads(run(nodes, "old", "create", str(file), "--json").stdout)["store"]
    complete = file.read_bytes()
    key = Identity.ephemeral()
    with ReplicatedStore(
        [tmp_path / "old"], identity=key, trust=TrustSet([key]), secret=new_secret()
    ) as stranger:
        stranger.save("theirs", theirs := create_maif("stranger"))
    older = file.with_name(f"laila-20200101T000000Z-{store[:8]}.backup")
    done = run(nodes, "old", "create", str(file), code=1)
    assert b"it lacks theirs" in done.stderr
    assert theirs.signer.encode() in done.stdout
    assert file.read_bytes() == complete
    restored = json.loads(run(nodes, "new", "restore", f"{file}.incomplete", "--json").stdout)
    assert (restored["restored"], list(restored["missing"])) == (1, ["theirs"])
    file.rename(older)
    run(nodes, "old", "create", str(file.parent), "--keep", "1", code=1)
    assert list(file.parent.glob("*.backup")) == [older]
    assert b"artifacts: 2" in run(nodes, "old", "create", str(file), "--trust", theirs.signer).stdout


def test_a_failed_backup_leaves_no_file(folder: str) -> None:
    def refuse(file: Any) -> None:
        raise Corrupt(file.read().decode())

    with open_folder(folder.format("backup")) as (files, name):
        with pytest.raises(QuorumLost), files.create(name, lambda file: None) as write:
            write(b"half")
            assert name not in files.names()
            raise QuorumLost("interrupted")
        with pytest.raises(Corrupt, match="as stored"), files.create(name, refuse) as write:
            write(b"as stored")
        assert files.names() == []


def test_a_refused_backup_creates_no_store(nodes: Nodes) -> None:
    data = run(nodes, "old", "create", "-").stdout
    assert b"truncated" in run(nodes, "new", "restore", "-", stdin=data[:-1], code=1).stderr
    old = nodes.file("old-secret", nodes.secret)
    nodes.file("secret", new_secret())
    assert b"--also-accept" in run(nodes, "new", "restore", "-", stdin=data, code=2).stderr
    run(nodes, "new", "verify", "-", "--also-accept", str(old), stdin=data)
    assert not (nodes.folder / "new").exists()


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("create file --keep 3", "--keep needs"),
        ("create folder/ --keep 0", "--keep needs"),
        ("create gs://bucket/key", "s3://BUCKET/KEY"),
        ("restore /dev/null", "not a regular file"),
        ("restore -", "kubectl exec -i"),
        ("restore - --overwrite --keep-existing", "only one of"),
    ],
)
def test_usage_errors(nodes: Nodes, words: str, message: str) -> None:
    assert message in run(nodes, "old", *words.split(), code=2).stderr.decode()


@pytest.mark.parametrize(
    "kind", ["sqlite", "filesystem", pytest.param("postgres", marks=pytest.mark.thorough)]
)
def test_the_entries_are_restored_into_another_pool(nodes: Nodes, kind: str) -> None:
    counter = laila.variable(0, nickname="counter")
    manifest = laila.Manifest({"step": counter, "own": laila.constant("own", ttl=3600)})
    with open_pool(nodes, str(nodes.folder / "old")) as pool:
        for entry in (manifest, counter.evolve(1)):
            laila.memorize(entry, pool=pool).wait()
    data = run(nodes, "old", "create", "-").stdout
    with contextlib.ExitStack() as stack:
        address = place = nodes.folder / kind
        if kind == "postgres":
            address = stack.enter_context(contextlib.closing(started(DurablePostgresServer))).url
            nodes.file(kind, address)
        words = "restore", "-", "--store", f"{kind}:{place}"
        assert b" 0 unchanged" in run(nodes, "new", *words, stdin=data).stdout
        assert b" 0 restored" in run(nodes, "new", *words, stdin=data).stdout
        with {"sqlite": SqlitePool, "filesystem": FilesystemPool, "postgres": PostgresPool}[kind](
            address
        ) as pool:
            assert laila.remember(manifest, pool=pool).data == [0, "own"]
            assert laila.remember(["counter", "counter@evolution=0"], pool=pool).data == [1, 0]
    assert not (nodes.folder / "new").exists()


def test_a_lost_cluster_is_restored_under_a_new_secret(nodes: Nodes, tmp_path: Path) -> None:
    cluster = [nodes.node(name, "--replicas", f"store={tmp_path / name}").start() for name in "abc"]
    replicas = address_of([node.ready() for node in cluster])
    plan = create_maif("planner")
    with open_store(nodes, replicas) as store, open_pool(nodes, replicas) as pool:
        store.save("plan", plan)
        pool["key"] = "value"
    cluster[0].kill()
    backup = run(nodes, replicas, "create", "-", "--json")
    nodes.close()
    nodes.file("secret", new_secret())
    for node in cluster[:2]:
        shutil.rmtree(tmp_path / node.name)
        node.start()
    two = address_of(cluster[:2])
    run(nodes, two, "restore", "-", "--trust", json.loads(backup.stderr)["signer"], stdin=backup.stdout)
    with open_store(nodes, two) as store, open_pool(nodes, two) as pool:
        assert (store.load("plan").digest, pool["key"]) == (plan.digest, "value")
