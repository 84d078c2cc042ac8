"""A running client uses no other store than its own, unless that one records a finished restore of its backup."""

import multiprocessing
import shutil
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

import laila
from laila import constant
from laila.connection.opening import open_pool
from laila.errors import LailaError, StorageError
from laila.pools import PostgresPool, RedisPool, S3Pool
from laila.pools.store_binding import ID_KEY, StoreBinding
from tests.coordination.storages import POSTGRES, REDIS, S3, SEAWEEDFS, opened_storage
from tests.locks.servers import DurablePostgresServer, RedisServer, started
from tests.node.replicated_nodes import address_of, lose_disk, run, start
from tests.support.waiting import wait_until

pytestmark = pytest.mark.real
CAUSE = "has a blank store or another one than this process has used"


def sell(connection):
    return connection.update("ticket", lambda last: last + 1, default=0).data


def sells(connection):
    try:
        return sell(connection)
    except LailaError:
        return None


@pytest.fixture
def node(nodes):
    return nodes.node("n1").start().ready()


def connect(nodes, node, application="shop", timeout=3):
    address = f"laila://{node.address}/alpha/{application}".removesuffix("/")
    connection = laila.connect(address, secret=nodes.secret, timeout=timeout)
    wait_until(lambda: connection.keys().exception is None, "the first answer")
    return connection


def replace_disk(node):
    lose_disk(node)
    node.start().ready()


def erase(pool):
    """Leave the pool as a new server has it, and let this object go on using it."""
    pool.backend.is_bound = False
    pool.backend.clear()
    pool.backend.remove([ID_KEY])


def refusal_of(call):
    """Wait until a call fails because of the other store. Earlier ones may fail because no node has answered."""

    def attempt():
        with pytest.raises(LailaError) as raised:
            call()
        return raised.value if CAUSE in str(raised.value) else None

    return wait_until(attempt, "the error that names the other store")


def test_a_blank_node_gets_no_write_and_no_watcher_hears_of_removals(nodes, node):
    with connect(nodes, node) as shop, ThreadPoolExecutor(1) as thread:
        assert sell(shop) == 1
        watch = shop.watch(prefix="", timeout=120, resync=True)
        assert next(watch).data == 1
        change = thread.submit(next, watch)
        replace_disk(node)
        refusal_of(lambda: sell(shop))
        assert refusal_of(lambda: shop.memorize(constant(1)).wait()).executed == "no"
        refusal_of(lambda: shop.lock("report", timeout=1).acquire())
        refusal_of(lambda: shop.artifacts.create("plan", "text"))
        assert not change.done()
        assert node.status()["pools"][0]["count"] == 0
        shop.close()


def test_a_reader_notices_the_loss_of_what_only_peers_have_written(nodes, node):
    run(nodes, "memorize", "42", "--nickname", "answer", "--node", node.address)
    with connect(nodes, node, "") as reader:
        assert reader.remember("answer").data == 42
        replace_disk(node)
        refusal_of(lambda: reader.remember("answer").wait())


def test_a_forked_child_stays_with_the_store_of_its_parent(nodes, node):
    with connect(nodes, node) as shop:
        sell(shop)
        replace_disk(node)
        child = multiprocessing.get_context("fork").Process(target=refusal_of, args=(lambda: sell(shop),))
        child.start()
        child.join(120)
        assert child.exitcode == 0


@pytest.mark.parametrize(
    ("source", "target", "follows"),
    [
        ([""], [""], True),
        (["?application=shop"], ["?application=shop"], True),
        (["?application=blog"], ["?application=shop"], False),
        (["", "--without-entries"], [""], False),
        ([""], ["", "--without-entries"], False),
    ],
)
def test_only_a_whole_restore_of_its_own_data_lets_a_client_move(nodes, node, source, target, follows):
    backup, file = str(nodes.folder / "backup"), f"sqlite:{node.state}/alpha.sqlite"
    with connect(nodes, node) as shop, connect(nodes, node, "blog") as blog:
        for connection in (shop, blog):
            sell(connection)
            connection.artifacts.create("plan", "text")
        run(nodes, "backup", "create", backup, "--store", file + source[0], *source[1:])
        replace_disk(node)
        run(nodes, "backup", "restore", backup, "--store", file + target[0], *target[1:])
        if follows:
            assert wait_until(lambda: sells(shop), "the client to move") == 2
        else:
            refusal_of(lambda: sell(shop))


def test_a_restore_that_keeps_the_values_of_another_store_lets_no_client_move(nodes, node):
    backup, file = str(nodes.folder / "backup"), f"sqlite:{node.state}/alpha.sqlite"
    with connect(nodes, node) as shop:
        sell(shop)
        run(nodes, "backup", "create", backup, "--store", file)
        replace_disk(node)
        with connect(nodes, node) as other:
            assert [sell(other), sell(other)] == [1, 2]
        run(nodes, "backup", "restore", backup, "--store", file, "--keep-existing")
        refusal_of(lambda: sell(shop))


def test_replicas_with_blank_disks_get_no_write_until_the_restore(nodes, cluster):
    backup = str(nodes.folder / "backup")
    with connect(nodes, cluster[0]) as shop:
        assert wait_until(lambda: sells(shop), "the first sale")
        run(nodes, "backup", "create", backup, "--store", address_of(cluster))
        saved = shop.remember("ticket").data
        for member in cluster:
            lose_disk(member)
        start(cluster)
        refusal_of(lambda: sell(shop))
        assert {member.status()["replicas"][0]["rows"] for member in cluster} <= {0, 1}  # its level
        with connect(nodes, cluster[0]) as newcomer:
            assert newcomer.keys().data == []
        run(nodes, "backup", "restore", backup, "--store", address_of(cluster))
        wait_until(lambda: shop.remember("ticket").exception is None, "the client to move")
        assert shop.remember("ticket").data == saved


@pytest.mark.parametrize("kind", [POSTGRES, SEAWEEDFS])
def test_an_emptied_server_gets_no_write_until_the_restore(nodes, kind, tmp_path, monkeypatch):
    monkeypatch.setattr("laila.pools.store_binding.MAX_AGE", 0.0)
    backup = str(tmp_path / "backup")
    with opened_storage(kind, tmp_path) as address, laila.connect(address, timeout=1) as connection:
        assert sell(connection) == 1
        run(nodes, "backup", "create", backup, "--store", address)
        with open_pool(address) as pool:
            erase(pool)
            refusal_of(lambda: sell(connection))
            refusal_of(lambda: connection.memorize(constant(1)).wait())
            refusal_of(lambda: connection.lock("report", timeout=1).acquire())
            assert pool.count() == 0
        for _ in range(2):  # as when the first new server is lost too
            with open_pool(address) as pool:
                erase(pool)
            run(nodes, "backup", "restore", backup, "--store", address)
            assert sell(connection) == 2


@pytest.fixture(params=[POSTGRES, REDIS, S3])
def pool(request, tmp_path, monkeypatch):
    """A pool object, as a program creates it."""
    monkeypatch.setattr("laila.pools.store_binding.MAX_AGE", 0.0)
    with opened_storage(request.param, tmp_path) as storage:
        if isinstance(storage, str):
            storage = {"postgres": PostgresPool, "s3": S3Pool}[request.param](storage)
        with storage:
            yield storage


@pytest.mark.parametrize("has_newcomer", [False, True])
def test_a_pool_object_stays_with_its_store(pool, has_newcomer):
    with laila.Policy() as policy, pool.opener() as other:
        policy.memorize(constant(1, nickname="ticket"), pool=pool).wait()
        changes = policy.watch(prefix="ticket", pool=pool, timeout=60)
        assert next(changes).data == 1
        erase(other)
        if has_newcomer:
            with pool.opener() as newcomer:
                newcomer["other"] = 7
        for call in (lambda: pool.__setitem__("ticket", 2), lambda: "ticket" in pool, lambda: next(changes)):
            with pytest.raises(StorageError, match=CAUSE):
                call()
        assert other.keys() == (["other"] if has_newcomer else [])


def test_a_reader_that_has_begun_on_an_empty_pool_stays_with_what_it_reads_later(pool, monkeypatch):
    monkeypatch.setattr("laila.pools.store_binding.MAX_AGE", 1e9)
    assert pool["ticket"] is None
    with pool.opener() as other:
        other["ticket"] = 41
        assert pool["ticket"] == 41
        erase(other)
    monkeypatch.setattr("laila.pools.store_binding.MAX_AGE", 0.0)
    with pytest.raises(StorageError, match=CAUSE):
        pool["ticket"] = 1


def test_a_reader_stays_with_a_pool_that_had_no_id(pool):
    with pool.opener() as old_release:
        old_release.backend.is_bound = False
        old_release["ticket"] = 41
        assert pool["ticket"] == 41
        erase(old_release)
    with pytest.raises(StorageError, match=CAUSE):
        pool["ticket"] = 1


def test_the_id_of_a_store_is_not_its_content(pool):
    pool["ticket"] = 1
    assert pool.keys(include_index=True) == ["ticket"]
    assert pool.count() == 1
    with pool.opener() as other:
        other.empty()
    assert (pool.count(), pool.nbytes(), pool.keys(include_index=True)) == (0, 0, [])
    pool["ticket"] = 2
    assert pool["ticket"] == 2


def test_a_redis_that_may_lose_its_data_is_used_after_the_loss(monkeypatch):
    monkeypatch.setattr("laila.pools.store_binding.MAX_AGE", 0.0)
    with closing(started(RedisServer)) as server, RedisPool(f"{server.url}?unchecked=persistence") as cache:
        with RedisPool(server.url) as other:
            other["page"] = 1
            assert cache["page"] == 1
            erase(other)
        cache["page"] = 2
        assert cache["page"] == 2


@pytest.mark.xdist_group("postgres")
def test_each_new_connection_to_postgresql_is_checked(nodes, monkeypatch):
    monkeypatch.setattr("laila.pools.store_binding.MAX_AGE", 1e9)
    with closing(started(DurablePostgresServer)) as server, open_pool(server.url) as pool:
        pool.table.info()
        node = nodes.node("stateless", "--pools", f"cluster=postgres:{nodes.file('url', server.url)}")
        node.start().ready()
        pool["ticket"] = 1
        server.stop()
        shutil.rmtree(server.folder / "data")
        server.start()
        with laila.connect(server.url) as newcomer:
            newcomer.memorize(constant(7, nickname="other")).wait()
        with pytest.raises(StorageError, match=CAUSE):
            pool["ticket"] = 2
        wait_until(lambda: CAUSE in node.get("/readyz").body.decode(), "the node to give the cause")


@pytest.mark.parametrize("kind", [POSTGRES])
def test_the_first_check_of_the_store_waits_for_no_lock(kind, tmp_path):
    """It happens within the pool's preparation, whose lock it needs too."""
    with opened_storage(kind, tmp_path) as address, laila.connect(f"{address}&timeout=3600") as connection:
        assert connection.memorize(constant(1, nickname="first")).wait(60)


def test_a_check_of_the_store_starts_no_further_checks(monkeypatch):
    """S3 reads several keys in threads of their own, each of which is a request."""
    monkeypatch.setattr("laila.pools.store_binding.MAX_AGE", 0.0)
    binding = StoreBinding(lambda: "the bucket")
    binding.note("ours")
    binding.application = "shop"
    reads = []

    def read_one(key):
        reads.append(key)
        assert len(reads) < 20
        binding.check_if_due(read)

    def read(keys):
        if len(keys) == 1:
            return [read_one(keys[0])]
        with ThreadPoolExecutor() as threads:
            return list(threads.map(read_one, keys))

    with pytest.raises(StorageError, match="the bucket"):
        binding.check_if_due(read)
    assert len(reads) == len(set(reads)) > 2
