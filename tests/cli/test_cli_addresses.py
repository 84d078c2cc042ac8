"""Commands and messages name a storage by its whole address, and a command that only reads creates none."""

from __future__ import annotations

import re
import shlex
import shutil
import uuid
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import psycopg
import pytest

from laila import DistributedAgent, ReplicatedStore, SharedArtifactStore
from laila.connection.opening import Storage, open_table
from laila.coordination.table import ANY_VERSION
from laila.errors import BadConfig, QuorumLost, RolledBack, TaskFailed, UntrustedSigner
from laila.pools import FilesystemPool, MemoryPool, Pool, PostgresPool, RedisPool, S3Pool, SqlitePool
from laila.trust.identity import Identity
from laila.trust.secret import new_secret
from tests.coordination.storages import POSTGRES, REDIS, S3, new_pool_at, postgres_server, serving
from tests.locks.servers import PASSWORD, RedisServer, query, started
from tests.peering.support import SECRET
from tests.pools.s3_server import shared_server
from tests.stores.machines import artifact_with, command

KINDS = ["directory", "filesystem", "sqlite", "nodes", "application", POSTGRES, REDIS, S3]
AWKWARD = "it's a, b"
READING = ["agents", "results", "results task", "agents --remove failed"]


def new_database(template: str = "template0") -> str:
    server = postgres_server()
    name = f"d{uuid.uuid4().hex}"
    query(server, f"CREATE DATABASE {name} TEMPLATE {template.rpartition('/')[2]}")
    return f"{server.url.removesuffix('postgres')}{name}"


class Place(ExitStack):
    """A new storage of one kind: as programs open it, as commands name it, and the pool behind it."""

    def __init__(self, kind: str, root: Path) -> None:
        super().__init__()
        self.directory = root / AWKWARD
        self.directory.mkdir()
        self.pool: Pool | None = None
        self.storage: Storage = self.directory
        self.address = str(self.directory)
        if kind in ("nodes", "application"):
            self.pool = MemoryPool()
            nodes = self.enter_context(serving(self.pool))[0]
            self.address = self.storage = f"{nodes}/shop" if kind == "application" else nodes
        elif kind != "directory":
            self.pool = self.storage = self.enter_context(self._open(kind))

    def _open(self, kind: str) -> Pool:
        if kind == "postgres":
            self.address = new_pool_at(f"{new_database()}?options=-csearch_path%3Dpublic&sslmode=disable")
            return PostgresPool(self.address)
        if kind == "s3":
            self.address = new_pool_at(shared_server().url)
            return S3Pool(self.address)
        if kind == "redis":
            server = self.enter_context(closing(started(RedisServer, PASSWORD)))
            file = self.directory.with_name("address")
            file.write_text(new_pool_at(server.url.replace("/0", "/3")))
            file.chmod(0o600)
            self.address = f"redis:{file}"
            return RedisPool(file.read_text())
        self.address = f"{kind}:{self.directory / 'pool'}"
        return {"filesystem": FilesystemPool, "sqlite": SqlitePool}[kind](self.directory / "pool")

    def content(self) -> object:
        return sorted(self.directory.rglob("*")) if self.pool is None else sorted(self.pool.backend.keys())


@pytest.fixture(autouse=True)
def secret(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    file = tmp_path / "secret"
    file.write_text(SECRET)
    file.chmod(0o600)
    monkeypatch.setenv("LAILA_SECRET_FILE", str(file))
    return file


@pytest.fixture(params=KINDS)
def place(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Place]:
    with Place(request.param, tmp_path) as place:
        yield place


def paste(error: Exception, **placeholders: object) -> None:
    """Run the command in a message, with the variables that it names."""
    assert PASSWORD not in str(error)
    (advised,) = re.findall("`laila (.*?)`", str(error))
    with pytest.MonkeyPatch.context() as patch:
        for name in re.findall(r"PGPASSWORD|REDISCLI_AUTH|AWS_\w+", str(error)):
            patch.setenv(name, PASSWORD)
        assert command(*(placeholders.get(word, word) for word in shlex.split(advised))) == 0


def test_commands_that_read_create_nothing(
    place: Place, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    backup = ["backup", "create", tmp_path / "backups" / "nightly"]
    if place.address.endswith("/shop"):
        with SharedArtifactStore(place.address + "s") as neighbour:
            neighbour.create("plan", "text")
    before = place.content()
    for words in (backup, *map(str.split, READING)):
        assert command(*words, "--store", place.address) == 1
        assert re.search("there is no store at|the pool has these: shops", capsys.readouterr().err)
    assert (place.content(), (tmp_path / "backups").exists()) == (before, False)

    with SharedArtifactStore(place.storage) as store:
        store.create("plan", "text")
    before = place.content()
    for words in (backup, ["agents"], ["results"]):
        assert command(*words, "--store", place.address) == 0
    assert place.content() == before


@pytest.mark.real
def test_showing_a_lock_creates_no_store_through_several_nodes() -> None:
    server = new_pool_at(postgres_server().url)
    pools = [PostgresPool(server) for _ in range(2)]
    with serving(*pools) as (address, _):
        assert command("lock", "--show", "--locks", address, "name") == 0
        assert not list(pools[0].backend.keys())


def test_commands_that_read_create_no_file(tmp_path: Path) -> None:
    root = tmp_path / "root"
    (root / "empty").mkdir(parents=True)
    (root / "blank").touch()
    paths = [root / name for name in ("missing", "empty", "blank")]
    for path in paths:
        for address in (path, f"filesystem:{path}", f"sqlite:{path}", f"replicas:{path}"):
            for words in ("agents", f"backup create {root}/backup", "replicas status"):
                assert command(*words.split(), "--store", address) != 0
        assert command("artifact", "show", path) != 0
    assert command("lock", "--show", "--locks", root / "missing", "name") != 0
    assert (sorted(root.rglob("*")), paths[2].read_bytes()) == (sorted(paths[1:]), b"")


def test_the_advice_for_a_failed_task_can_be_pasted(place: Place) -> None:
    with DistributedAgent("worker", place.storage, max_attempts=1) as agent:
        agent.register()
        assert agent.claim_task("task")
        agent.release_task("task", error="no luck")
        with pytest.raises(TaskFailed, match="given up") as caught:
            agent.wait_result("task")
        paste(caught.value)
        assert agent.claim_task("task")


def test_the_advice_for_a_rollback_can_be_pasted(place: Place) -> None:
    with SharedArtifactStore(place.storage) as store:
        store.create("plan", "old")
        if place.pool is None:
            old = (place.directory / "plan.maif").read_bytes()
            store.add("plan", "new")
            (place.directory / "plan.maif").write_bytes(old)
        else:
            with open_table(place.storage, SECRET) as table:
                (row,) = table.get(["artifacts/plan"])
                store.add("plan", "new")
                table.put("artifacts/plan", ANY_VERSION, row.value, row.summary)
        with pytest.raises(RolledBack) as caught:
            store.load("plan")
        paste(caught.value)
        assert store.load("plan").texts == ["old"]


def test_the_advice_for_an_earlier_secret_can_be_pasted(tmp_path: Path, secret: Path) -> None:
    old = tmp_path / "old"
    old.write_text(new_secret())
    old.chmod(0o600)
    with SqlitePool(tmp_path / AWKWARD) as pool:
        for kind, storage in [
            (SharedArtifactStore, pool),
            (ReplicatedStore, [tmp_path / name for name in "abc"]),
        ]:
            with kind(storage, secret=old, identity=Identity.load_or_create(tmp_path / "writer")) as store:
                store.save("plan", artifact_with("text"))
            with kind(storage) as store:
                with pytest.raises(UntrustedSigner) as caught:
                    store.load("plan")
                paste(caught.value, OLD_SECRET_FILE=old)
                assert store.load("plan").texts == ["text"]


@pytest.mark.real
@pytest.mark.parametrize("copy", ["database", "schema", "variable"])
def test_a_staging_copy_is_not_taken_for_production(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, copy: str
) -> None:
    production = new_database()
    with SharedArtifactStore(production) as store:
        store.create("plan", "first")
    assert command("backup", "create", f"{tmp_path}/backups/", "--store", production) == 0
    staging = new_database(production)
    with monkeypatch.context() as patch:
        if copy == "schema":
            staging = copy_to_schema(production)
        elif copy == "variable":
            staging, _, database = staging.rpartition("/")
            patch.setenv("PGDATABASE", database)
        with SharedArtifactStore(staging) as store:
            store.add("plan", "an experiment")
        assert command("backup", "create", f"{tmp_path}/backups/", "--keep", 1, "--store", staging) == 0
    assert len(list(tmp_path.glob("backups/*"))) == 2
    with SharedArtifactStore(production) as store:
        assert store.load("plan").texts == ["first"]


def copy_to_schema(address: str) -> str:
    with psycopg.connect(address) as admin:
        admin.execute("CREATE SCHEMA staging")
        for table in ("laila_records", "laila_chunks"):
            admin.execute(f"CREATE TABLE staging.{table} (LIKE {table} INCLUDING ALL)")
            admin.execute(f"INSERT INTO staging.{table} TABLE {table}")
    return f"{address}?options=-csearch_path%3Dstaging"


@pytest.mark.parametrize(
    ("kind", "addresses"),
    [
        (RedisPool, "redis://h/0 redis://h/1 redis://h:1/0 redis://h/0?pool=b unix:///s unix:///s?db=1"),
        (S3Pool, "s3://b/x s3://b/y s3://c/x s3://b/x?pool=b s3://b/x?endpoint=http://h s3://b/x?profile=p"),
        (
            PostgresPool,
            "postgres://h/a postgres://h/b postgres://a@h:1 postgres://b@h:1 postgres://h,[::1]/a",
        ),
    ],
)
def test_every_part_of_an_address_but_the_login_tells_pools_apart(
    kind: type[RedisPool], addresses: str
) -> None:
    places = set()
    for address in addresses.split():
        with kind(address) as pool, kind(pool.backend.argument.where) as again:
            assert again.place == pool.place
            places.add(pool.place)
    assert len(places) == len(addresses.split())
    with kind(addresses.split()[0], login=("ann", PASSWORD)) as pool:
        assert pool.place in places


def test_the_advice_for_replicas_can_be_pasted(tmp_path: Path) -> None:
    places = [tmp_path / f"it's {name}" for name in "abcd"]
    ReplicatedStore(places[:3]).close()
    with pytest.raises(BadConfig, match="would get no data") as refused:
        ReplicatedStore(places)
    paste(refused.value)
    for place in places[1:]:
        shutil.rmtree(place)
        place.mkdir()
    with pytest.raises(QuorumLost) as caught, ReplicatedStore(places) as store:
        store.names()
    paste(caught.value)
    with ReplicatedStore(places) as store:
        assert len(store.admin.members()) == 4
