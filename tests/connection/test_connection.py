"""What a connection offers on each kind of storage, and how it travels between processes."""

from __future__ import annotations

import asyncio
import multiprocessing
import pickle
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

import laila
from laila import Connection, constant
from laila.connection.opening import open_pool
from laila.errors import AccessDenied, BadConfig, BadValue, LockRefused, LockTimeout, NotFound
from laila.pools import MemoryPool, SqlitePool
from laila.servers.server_address import with_application
from laila.trust.authorities import credential
from laila.trust.identity import Identity
from laila.trust.keyring import Role
from tests.coordination.storages import POSTGRES, SEAWEEDFS, opened_storage, serving
from tests.peering.support import SECRET

STORAGES = ["nodes", "embedded", POSTGRES, SEAWEEDFS]


@pytest.fixture
def address(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[str]:
    with opened_storage(getattr(request, "param", "nodes"), tmp_path) as storage:
        yield storage


def connect(address: str, application: str = "") -> Connection:
    if application:
        address = with_application(address, application)
    return laila.connect(address, secret=SECRET)


def increment(count: int) -> int:
    return count + 1


@pytest.mark.real
@pytest.mark.parametrize("address", STORAGES, indirect=True)
def test_the_clients_of_one_application_share_everything(address: str) -> None:
    with connect(address, "shop") as one, connect(address, "shop") as other:
        with one.lock("report"):
            one.update("reports", increment, default=0)
            with pytest.raises(LockTimeout), other.lock("report", timeout=0):
                pass
        assert other.wait_for("reports", timeout=60).data == 1
        one.artifacts.create("plan", "text")
        assert other.artifacts.load("plan").texts == ["text"]
        one.agent("worker").run(lambda task: {"done": task}, ["a"])
        assert other.agent("reader").wait_result("a")["result"] == {"done": "a"}


@pytest.mark.real
@pytest.mark.parametrize("address", STORAGES, indirect=True)
def test_applications_share_nothing(address: str) -> None:
    with connect(address, "shop") as shop, connect(address, "blog") as blog, connect(address) as plain:
        shop.memorize([constant("shop", nickname=name) for name in ("jobs/1", "owner")]).wait()
        shop.artifacts.create("plan", "text")
        shop.agent("worker").run(lambda task: {}, ["a"])
        with shop.lock("report"):
            for other in (blog, plain):
                assert other.keys().data == []
                assert other.keys(prefix="jobs/").data == []
                with pytest.raises(NotFound):
                    other.remember("owner").wait()
                assert other.artifacts.names() == []
                assert other.agent("worker").pending_tasks(["a"]) == ["a"]
                with other.lock("report", timeout=0):
                    other.memorize(constant("other", nickname="owner")).wait()
                    other.forget("owner").wait()
        assert shop.remember("owner").data == "shop"
        assert [key.nickname for key in shop.keys(prefix="jobs/").data] == ["jobs/1"]


@pytest.mark.parametrize("address", STORAGES, indirect=True)
def test_the_async_verbs_and_locks_work(address: str) -> None:
    async def count() -> int:
        async with cluster.lock("count"):
            await cluster.update_async("count", increment, default=0)
        return int((await cluster.remember("count")).data)

    with connect(address) as cluster:
        assert [asyncio.run(count()), asyncio.run(count())] == [1, 2]


def count_under_lock(cluster: Connection) -> None:
    with cluster.lock("count"):
        cluster.update("count", increment, default=0)
    with cluster.artifacts.edit("log", create=True) as log:
        log.add_text("counted")


@pytest.mark.real
@pytest.mark.parametrize("address", STORAGES, indirect=True)
def test_a_forked_child_goes_on_with_the_connection(address: str) -> None:
    with connect(address, "shop") as cluster:
        count_under_lock(cluster)
        child = multiprocessing.get_context("fork").Process(target=count_under_lock, args=(cluster,))
        child.start()
        child.join(120)
        assert child.exitcode == 0
        count_under_lock(cluster)
        assert cluster.remember("count").data == 3
        assert cluster.artifacts.load("log").texts == ["counted"] * 3


@pytest.mark.real
def test_another_process_opens_a_pickle_with_its_own_credential(
    address: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "credential").touch(0o600)
    (tmp_path / "credential").write_text(SECRET)
    with connect(address, "shop") as cluster:
        assert SECRET.encode() not in pickle.dumps(cluster)
        assert pickle.loads(pickle.dumps(cluster)) is cluster  # noqa: S301
        monkeypatch.setenv("LAILA_SECRET_FILE", str(tmp_path / "credential"))
        program = "import pickle, sys; pickle.load(sys.stdin.buffer).update('count', abs, default=-1)"
        subprocess.run([sys.executable, "-c", program], input=pickle.dumps(cluster), check=True)
        assert cluster.remember("count").data == 1


def test_the_password_of_a_server_is_neither_shown_nor_pickled() -> None:
    with laila.connect("postgresql://laila:hunter2@db/laila?application=shop") as cluster:
        assert "hunter2" not in f"{cluster!r} {cluster.address} {pickle.dumps(cluster)!r}"


@pytest.mark.real
def test_all_parts_use_one_link() -> None:
    with serving(MemoryPool()) as (address, (node,)), connect(address) as cluster:
        count_under_lock(cluster)
        cluster.agent().run(lambda task: {}, ["a"])
        assert len(node.communication.links()) == 1


def test_reading_changes_nothing_in_a_new_pool() -> None:
    pool = MemoryPool()
    with serving(pool) as (address, _), connect(address) as cluster:
        assert cluster.keys().data == []
        assert pool.count() == 0


def test_many_clients_act_for_the_key_that_an_access_rule_names(tmp_path: Path) -> None:
    key = Identity.load_or_create(tmp_path / "key")
    with serving(MemoryPool()) as (address, (node,)):
        node.communication.access.add("deny * *", f"allow {key.node_id} read,write *")
        secret = credential(SECRET, Role.WRITE)
        with (
            laila.connect(address, secret=secret, identity_dir=tmp_path / "key") as one,
            laila.connect(address, secret=secret, identity_dir=tmp_path / "key") as other,
            laila.connect(address, secret=secret) as stranger,
        ):
            for cluster in (one, other, one):
                count_under_lock(cluster)
            with pytest.raises(AccessDenied):
                stranger.remember("count").wait()


def test_a_delegation_is_worthless_to_another_key(tmp_path: Path) -> None:
    key = Identity.load_or_create(tmp_path / "key")
    with serving(MemoryPool()) as (_, (node,)), laila.Policy() as thief:
        node.communication.access.add("deny * *", f"allow {key.node_id} read,write *")
        thief.communication._delegation = key.delegation(Identity.ephemeral().node_id)
        with pytest.raises(laila.errors.LailaError):
            thief.keys(
                policy=thief.add_peer(node.communication.connections[0].address, SECRET, timeout=1)
            ).wait()


def test_a_node_with_peers_refuses_locks_in_a_pool_of_its_own(tmp_path: Path) -> None:
    with serving(SqlitePool(tmp_path / "pool")) as (address, (node,)), connect(address) as cluster:
        count_under_lock(cluster)
        with laila.Policy() as other, other.listen("127.0.0.1:0", SECRET) as listener:
            node.add_peer(listener.address, SECRET)
            with pytest.raises(LockRefused, match="every node has its own sqlite pool"):
                count_under_lock(cluster)
            cluster.artifacts.add("log", "a store's own locks only avoid conflicts")


@pytest.mark.parametrize(
    ("arguments", "advice"),
    [
        ({}, "set LAILA_STORE"),
        ({"address": "localhost/cluster"}, "takes an address like laila://"),
        ({"address": "laila:7400"}, "takes an address like laila://"),
        ({"address": "laila://laila:7400/cluster"}, "set LAILA_SECRET_FILE"),
        ({"address": "laila://laila/cluster", "secret": SECRET}, "port"),
        ({"address": "laila://laila:7400/cluster", "secret": SECRET, "timeout": 0}, "positive number"),
        ({"address": "laila://laila:7400/cluster", "secret": SECRET, "identity_dir": "/none"}, "laila id"),
        ({"address": "postgresql://db/laila?application=a/b"}, "application"),
    ],
)
def test_mistakes_are_refused_at_once(arguments: dict[str, object], advice: str) -> None:
    with pytest.raises(BadConfig, match=advice):
        laila.connect(**arguments)


def test_a_call_cannot_leave_the_pool_of_the_address(address: str) -> None:
    with connect(address) as cluster, pytest.raises(BadValue, match="leave out pool="):
        cluster.memorize(constant(1), pool="alpha").wait()


def test_the_agents_of_one_process_have_different_names(address: str) -> None:
    with connect(address) as one, connect(address) as other:
        first = one.agent()
        assert len({first.agent_id, one.agent().agent_id, other.agent().agent_id}) == 3
        first.close()
        assert one.agent().agent_id == first.agent_id


@pytest.mark.parametrize("address", [POSTGRES], indirect=True)
def test_a_server_and_the_nodes_before_it_have_the_same_locks(address: str) -> None:
    plain = address.partition("?")[0]
    with (
        open_pool(plain) as pool,
        serving(pool) as (nodes, _),
        connect(nodes) as through_nodes,
        connect(f"{plain}?pool=laila") as direct,
        through_nodes.lock("job"),
        pytest.raises(LockTimeout),
    ):
        direct.lock("job").acquire(0)


@pytest.mark.real
def test_an_exit_handler_can_still_write(address: str) -> None:
    program = f"""
import atexit, laila
cluster = laila.connect({address!r}, secret={SECRET!r})
atexit.register(lambda: cluster.memorize(laila.constant(True, nickname="ended")))
cluster.keys().wait()
"""
    subprocess.run([sys.executable, "-c", program], check=True)
    with connect(address) as cluster:
        assert cluster.remember("ended").data
