"""Locks on real nodes and in a real S3 server: the suites, and what failures of nodes do."""

from __future__ import annotations

import signal
import threading
import zlib
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import pytest

import laila
from laila.connection.opening import open_table
from laila.coordination import lock_queues
from laila.errors import LockRefused, LockUnavailable
from laila.locks import LockService, connect
from laila.locks.lock_server import ServerSettings
from laila.locks.table_lock import TableService
from laila.pools import FilesystemPool, MemoryPool, S3Pool, SqlitePool
from laila.pools.pool_table import PoolTable
from laila.trust.authorities import credential
from laila.trust.keyring import Role
from laila.trust.secret import new_secret
from tests.coordination.storages import new_pool_at, postgres_server, serving
from tests.locks.lock_conformance import LONG_TTL, SOON, ExpiringLeases
from tests.locks.served import ServedLock
from tests.locks.servers import Server, running
from tests.locks.table_locks import OnTable, count_waiters
from tests.peering.support import SECRET as NODES_SECRET
from tests.pools.seaweedfs import shared_seaweed
from tests.support.clock import SuspendableClock
from tests.support.effort import amount, left_out
from tests.support.ports import free_port
from tests.support.running_nodes import Nodes, Running
from tests.support.running_nodes import laila as command
from tests.support.waiting import wait_until

SECRET = new_secret()


@pytest.fixture(autouse=True)
def _write_credential(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    file = tmp_path / "credential"
    file.touch(0o600)
    file.write_text(credential(SECRET, Role.WRITE))
    monkeypatch.setenv("LAILA_SECRET_FILE", str(file))
    with laila.Policy() as policy:
        laila.activate_policy(policy)
        yield


def nodes_in(folder: Path) -> Nodes:
    nodes = Nodes(folder)
    nodes.secret_file = nodes.file("secret", SECRET)
    return nodes


def address_of(members: list[Running]) -> str:
    return f"laila://{','.join(node.address for node in members)}/cluster"


def start_replicas(nodes: Nodes) -> list[Running]:
    members = [nodes.node(f"node{number}") for number in range(3)]
    addresses = [node.address for node in members]
    for node in members:
        node.flags = (
            *("--peers", ",".join(addresses), "--replicas", f"store={node.state}/replica"),
            *("--pools", f"cluster=laila://{','.join(addresses)}/store"),
        )
        node.start()
    return [node.ready() for node in members]


class NodeServer(Server):
    """One node with a pool on its disk."""

    package = "laila"

    def __init__(self) -> None:
        super().__init__()
        self._node = nodes_in(self.folder).node("node", "--pools", f"cluster=sqlite:{self.folder}/pool")
        self.port = self._node.port

    @classmethod
    def program(cls) -> str:
        return "laila"

    @property
    def url(self) -> str:
        return address_of([self._node])

    def start(self) -> None:
        self.process = self._node.start().ready().process


@pytest.fixture(scope="module")
def server() -> Iterator[Any]:
    yield from running(NodeServer)


@pytest.mark.real
class TestOnOneNode(ExpiringLeases, ServedLock):
    server_class = NodeServer
    test_passwords_are_never_shown = left_out("the address has no password")
    test_a_missing_client_is_named_with_its_extra = left_out("it needs no extra")

    @contextmanager
    def connect_apart(self, url: str, **options: Any) -> Iterator[LockService]:
        with laila.Policy() as own, laila.using(own), connect(url, **options) as service:
            yield service

    def count_waiters(self, server: Any, service: Any, name: str) -> int:
        return count_waiters(service, name)

    def test_a_server_that_is_not_there_is_named(self):
        with closing(NodeServer()) as absent, connect(absent.url, timeout=0.2) as service:
            with pytest.raises(LockUnavailable, match=f"{absent.url} cannot lock now"):
                service.lock("a").acquire(0)

    def test_a_reader_may_see_the_holder_but_not_lock(self, service, url):
        with service.lock("a"), self.connect_apart(url, secret=credential(SECRET, Role.READ)) as reader:
            assert reader.lock("a").holder().node == "here"
            with pytest.raises(LockRefused, match="write"):
                reader.lock("b").acquire(0)

    def test_a_wrong_secret_is_not_taken_for_an_outage(self, url):
        with connect(url, secret=new_secret()) as service, pytest.raises(LockRefused, match="secret"):
            service.lock("a").acquire()


class OnSeveralNodes(OnTable):
    """Subclasses give the fixture `members`. Each service of a test knows other nodes, as behind a load balancer."""

    test_only_living_processes_keep_their_locks = left_out("TestOnOneNode waits for the leases of nodes")

    @pytest.fixture
    def address(self, members: list[Running]) -> str:
        return address_of(members)

    @pytest.fixture
    def service(self, url: str, address: str, members: list[Running]) -> Iterator[LockService]:
        with connect(url.replace(address, address_of(members[:1])), node="here") as service:
            yield service

    @pytest.fixture
    def another(self, url: str, address: str, members: list[Running]) -> Iterator[LockService]:
        with connect(url.replace(address, address_of(members[-1:])), node="another") as service:
            yield service


@pytest.mark.real
@pytest.mark.xdist_group("locks on replicas")
class TestOnReplicas(OnSeveralNodes):
    @pytest.fixture(scope="class")
    @classmethod
    def members(cls, tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Running]]:
        with closing(nodes_in(tmp_path_factory.mktemp("replicas"))) as nodes:
            yield start_replicas(nodes)

    def test_each_application_has_its_own_locks(self, url):
        with connect(url.replace("/cluster", "/cluster/shop")) as shop, connect(url) as plain, shop.lock("a"):
            plain.lock("a").acquire(0).release()
            assert plain.lock("a").holder() is None

    def test_the_name_of_the_replicas_is_answered_with_that_of_their_pool(self, url):
        with (
            connect(url.replace("/cluster", "/store")) as service,
            pytest.raises(LockRefused, match="/cluster"),
        ):
            service.lock("a").acquire()

    def test_a_hold_and_a_waiter_survive_the_pause_death_and_restart_of_a_node(self, url, members):
        """The node that the clients use is hit each time, and in one of the three turns the leader is."""

        def renew() -> None:
            clock.suspend(LONG_TTL / 2)
            service.renew([hold], SOON)
            assert hold.remaining > LONG_TTL / 2

        clock = SuspendableClock()
        with connect(url, clock=clock) as service, connect(url) as standby, ThreadPoolExecutor(1) as thread:
            hold = service.lock("a").acquire(SOON)
            waiting = thread.submit(standby.lock("a").acquire, SOON * 3)
            wait_until(lambda: count_waiters(service, "a"))
            ordered = sorted(members, key=lambda node: node.address)
            start = zlib.crc32(hold.call.key.encode()) % len(ordered)
            first, second, third = ordered[start:] + ordered[:start]
            first.signal(signal.SIGSTOP)
            try:
                renew()
            finally:
                first.signal(signal.SIGCONT)
            first.ready()
            for node, stop in ((second, second.kill), (third, third.stop)):
                stop()
                renew()
                node.start().ready()
            assert not waiting.done()
            hold.release()
            assert waiting.result(SOON).token > hold.token


@pytest.mark.real
@pytest.mark.xdist_group("locks on stateless nodes")
class TestOnStatelessNodes(OnSeveralNodes):
    @pytest.fixture(scope="class")
    @classmethod
    def members(cls, tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Running]]:
        with closing(nodes_in(tmp_path_factory.mktemp("stateless"))) as nodes:
            pools = f"cluster=postgres:{nodes.file('server', new_pool_at(postgres_server().url))}"
            members = [nodes.node(name, "--pools", pools).start() for name in ("one", "two")]
            yield [node.ready() for node in members]


@pytest.mark.real
@pytest.mark.xdist_group("seaweedfs")
class TestInS3(ExpiringLeases, OnTable):
    short_waits = amount(10, 50)  # each takes several requests

    @pytest.fixture
    def address(self) -> str:
        return shared_seaweed().url

    @pytest.fixture(scope="class")
    @classmethod
    def pools(cls) -> Iterator[tuple[S3Pool, S3Pool]]:
        """Each new pool probes the server, which takes longer than most of these tests."""
        with S3Pool(shared_seaweed().url) as one, S3Pool(shared_seaweed().url) as other:
            yield one, other

    @pytest.fixture
    def service(self, url: str, pools: tuple[S3Pool, S3Pool]) -> Iterator[LockService]:
        with TableService(open_table(pools[0]), ServerSettings.parse(url, {})[0], "here") as service:
            yield service

    @pytest.fixture
    def another(self, url: str, pools: tuple[S3Pool, S3Pool]) -> Iterator[LockService]:
        with TableService(open_table(pools[1]), ServerSettings.parse(url, {})[0], "another") as service:
            yield service


def test_nodes_whose_pools_differ_are_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise a client that finds the first node down would get the lock a second time."""
    monkeypatch.setattr("laila.connection.pool_nodes.COMPARISON_TIMEOUT", SOON)
    with serving(FilesystemPool(tmp_path / "one"), FilesystemPool(tmp_path / "two")) as (address, _):
        with (
            connect(address, secret=NODES_SECRET, ttl=LONG_TTL) as service,
            pytest.raises(LockRefused, match="not the same"),
        ):
            service.lock("a").acquire(0)


def test_a_call_goes_to_the_next_node_if_the_first_answers_only_pings(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The node that gets the first write hangs in it, as on a stalled disk."""

    def hang_in_first_table(table: PoolTable, *arguments: Any, **options: Any) -> str | None:
        if hung.setdefault("table", table) is table:
            disk_works.wait()
        return put(table, *arguments, **options)

    put = PoolTable.put
    hung: dict[str, PoolTable] = {}
    disk_works = threading.Event()
    pools = [FilesystemPool(tmp_path / "pool") for _ in range(2)]
    pools[0].table.info()
    with serving(*pools) as (address, _), connect(address, secret=NODES_SECRET, timeout=SOON) as service:
        monkeypatch.setattr(PoolTable, "put", hang_in_first_table)
        try:
            service.lock("a").acquire(0).release()
        finally:
            disk_works.set()


def test_a_pool_in_memory_is_refused_even_while_the_other_nodes_are_down() -> None:
    with serving(MemoryPool()) as (address, _):
        address = address.replace("/cluster", f",127.0.0.1:{free_port()}/cluster")
        with (
            connect(address, secret=NODES_SECRET, timeout=SOON) as service,
            pytest.raises(LockRefused, match="its own"),
        ):
            service.lock("a").acquire(0)


def test_a_service_goes_on_in_a_new_table_at_the_same_node() -> None:
    """As after a restore. The hold is lost, and the tokens go on rising."""
    pool = MemoryPool()
    clock = pool.backend.clock = SuspendableClock()
    with serving(pool) as (address, _), connect(address, secret=NODES_SECRET, timeout=SOON) as service:
        with service.lock("a") as old:
            pool.backend.clear()
            clock.suspend(lock_queues.CLOCK_AGE)  # so that the node reads the table's id again
            wait_until(lambda: old.lost)
        assert service.lock("a").acquire(SOON).token > old.token


@pytest.mark.real
def test_locks_are_no_entries(tmp_path: Path) -> None:
    """Listings, `empty`, a backup and a restore leave them alone."""
    with closing(NodeServer()) as server:
        server.start()
        secret = {"LAILA_SECRET_FILE": str(server.folder / "secret")}
        backup = str(tmp_path / "backup")
        with (
            connect(server.at(ttl=LONG_TTL, timeout=SOON)) as service,
            SqlitePool(server.folder / "pool") as pool,
        ):
            with service.lock("old"):
                done = command("backup", "create", backup, "--store", server.url, env=secret)
                assert done.returncode == 0, done.stderr
            hold = service.lock("a").acquire(0)
            pool["entry"] = 1
            assert len(pool.keys()) == 1
            pool.empty()
            done = command("backup", "restore", backup, "--store", server.url, env=secret)
            assert done.returncode == 0, done.stderr
            assert pool.keys() == []
            assert not hold.lost
            assert service.lock("old").holder() is None
