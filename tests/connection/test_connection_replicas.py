"""A connection that knows one address of real nodes with a replicated pool, and the commands that take that address."""

from __future__ import annotations

import multiprocessing
import signal
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial

import pytest

import laila
from laila import Connection, constant
from laila.errors import BadConfig, BadValue, HistoryCompacted
from laila.trust.identity import Identity
from tests.node.replicated_nodes import (
    Balancer,
    address_of,
    configure,
    connect,
    hide,
    leader_first,
    lose_disk,
    run,
    start,
)
from tests.support.running_nodes import Nodes, Running
from tests.support.waiting import wait_until

pytestmark = pytest.mark.real


def await_members(connection: Connection, count: int) -> None:
    wait_until(lambda: len(connection._nodes().view.nodes) == count, "the other nodes to be known")


def test_one_node_is_enough_to_go_on_without_it(nodes: Nodes, cluster: list[Running]) -> None:
    leader, given, _ = leader_first(cluster)
    with connect(nodes, given.address, "shop") as shop, shop.lock("scheduler", ttl=6) as hold:
        await_members(shop, 3)
        given.signal(signal.SIGSTOP)
        renewed = [hold.remaining]
        wait_until(lambda: renewed.append(hold.remaining) or renewed[-1] > renewed[-2], "a renewal")
        assert shop.update("count", lambda count: count + 1, default=0).data == 1
        given.signal(signal.SIGCONT)
        leader.kill()
        assert shop.update("count", lambda count: count + 1, default=0).data == 2
        hold.check()


def test_a_forked_child_knows_the_nodes_that_its_parent_knew(nodes: Nodes, cluster: list[Running]) -> None:
    with connect(nodes, cluster[0].address) as connection:
        await_members(connection, 3)
        assert cluster[0].stop() == 0
        write = partial(connection.update, "count", abs, default=-1)
        child = multiprocessing.get_context("fork").Process(target=write)
        child.start()
        child.join(120)
        assert connection.remember("count").data == 1


@pytest.mark.parametrize("busy", ["nodes", "replicas"])
def test_a_forked_child_needs_no_lock_that_a_thread_of_its_parent_holds(
    nodes: Nodes, cluster: list[Running], busy: str
) -> None:
    def write() -> None:
        known._survey()  # as the timers do if a question of the parent was under way
        connection.update("count", abs, default=-1).wait()

    with connect(nodes, cluster[0].address) as connection, ThreadPoolExecutor(1) as thread:
        await_members(connection, 3)
        known = connection._nodes()
        lock = (known if busy == "nodes" else known.view.replicas)._changed
        child = multiprocessing.get_context("fork").Process(target=write)
        thread.submit(lock.acquire).result()
        child.start()
        thread.submit(lock.release).result()
        child.join(60)
        child.kill()
        assert connection.remember("count").data == 1


def test_a_rule_for_the_pool_is_enough_to_fail_over(nodes: Nodes) -> None:
    cluster = configure(nodes)
    members = [Identity.load_or_create(node.state).node_id for node in cluster]
    rules = ["deny * *", "allow * read,write alpha", *(f"allow {member} read,write *" for member in members)]
    with connect(nodes, start(cluster, "--access", ";".join(rules))[0].address) as connection:
        await_members(connection, 3)
        assert connection._nodes().view.replicas is None
        assert cluster[0].stop() == 0
        assert connection.update("count", abs, default=-1).data == 1


def test_it_follows_a_restore_onto_new_nodes(nodes: Nodes, cluster: list[Running]) -> None:
    backup = str(nodes.folder / "all.backup")
    with connect(nodes, cluster[0].address, "shop") as shop, ThreadPoolExecutor(1) as thread:
        shop.memorize(constant("saved", nickname="plan")).wait()
        assert "applications: shop" in run(nodes, "backup", "create", backup, "--store", address_of(cluster))
        strict = shop.watch(prefix="", timeout=60)
        resyncing = shop.watch(prefix="", timeout=60, resync=True)
        assert next(strict).data == next(resyncing).data == "saved"
        waiting = thread.submit(shop.wait_for, "later", timeout=120)
        for node in cluster:
            lose_disk(node)
        start(cluster)
        run(nodes, "backup", "restore", backup, "--store", address_of(cluster))
        assert shop.remember("plan").data == "saved"
        with shop.lock("plan"):
            shop.memorize(constant("new", nickname="later")).wait()
        assert waiting.result().data == "new"
        with pytest.raises(HistoryCompacted):
            next(strict)
        assert {next(resyncing).data, next(resyncing).data} == {"saved", "new"}

    server = f"sqlite:{nodes.folder}/server.sqlite"
    assert "application=shop" in run(nodes, "backup", "restore", backup, "--store", server)
    run(nodes, "backup", "create", f"{backup}.2", "--store", f"{server}?application=shop")
    assert "entries: 1," in run(nodes, "backup", "verify", f"{backup}.2")


def test_it_works_through_a_load_balancer_when_the_members_cannot_be_reached(
    nodes: Nodes, cluster: list[Running], monkeypatch: pytest.MonkeyPatch
) -> None:
    hide(cluster, monkeypatch)
    cluster = leader_first(cluster)[::-1]
    with closing(Balancer(cluster)) as balancer, connect(nodes, balancer.address) as connection:
        for count, node in enumerate(cluster, 1):
            with connection.lock("count"):
                assert node.stop() == 0
                assert connection.update("count", lambda old: old + 1, default=0).data == count
            node.start().ready()


def test_the_name_of_a_replica_is_refused_with_that_of_its_pool(nodes: Nodes, cluster: list[Running]) -> None:
    with (
        laila.connect(address_of(cluster), secret=nodes.secret) as connection,
        pytest.raises(BadConfig, match=address_of(cluster, "alpha")),
    ):
        connection.keys().wait()


def test_commands_take_the_address_and_the_key_of_the_client(nodes: Nodes) -> None:
    key = str(nodes.folder / "key")
    allowed = run(nodes, "id", key).strip()
    node = nodes.node("n0", "--pools", f"cluster=sqlite:{nodes.folder}/pool", "--allow-nodes", allowed)
    address = f"laila://{node.start().ready().address}/cluster/shop"
    options = "--store", address, "--identity-dir", key
    with laila.connect(address, secret=nodes.secret, identity_dir=key) as shop:
        shop.agent("worker").run(lambda task: {"done": task}, ["a"])
        run(nodes, "memorize", "42", "--nickname", "answer", *options)
        assert shop.remember("answer").data == 42
        assert run(nodes, "remember", "--nickname", "answer", *options) == "42\n"
        assert "answer" in run(nodes, "ls", *options)
        run(nodes, "forget", "--nickname", "answer", *options)
        assert shop.keys().data == []
        assert "worker" in run(nodes, "agents", *options)
        assert '"done": "a"' in run(nodes, "results", "a", *options)
        run(nodes, "backup", "restored", *options)
        with shop.lock("nightly"):
            run(nodes, "lock", "nightly", "--timeout", "0", "--ttl", "20", *options, "--", "true", code=75)


def test_a_watch_can_yield_names_without_values(nodes: Nodes, cluster: list[Running]) -> None:
    with connect(nodes, cluster[0].address, "names") as shop:
        shop.memorize(constant(bytes(1 << 20), nickname="jobs/1")).wait()
        watch = shop.watch(prefix="jobs/", values=False, timeout=60)
        job = next(watch)
        assert (job.nickname, job.removed) == ("jobs/1", False)
        with pytest.raises(BadValue, match="values=False"):
            _ = job.data
        shop.forget("jobs/1").wait()
        assert next(watch).removed


def test_a_policy_that_closes_finishes_its_calls_on_a_replicated_pool(
    nodes: Nodes, cluster: list[Running]
) -> None:
    address = f"laila://{cluster[0].address}/store"
    policy = laila.Policy()
    with laila.ReplicatedPool(address, secret=nodes.secret, policy=policy) as pool:
        policy.memorize(constant(0, nickname="last"), pool=pool).wait()
        calls = [policy.memorize(constant(number, nickname="last"), pool=pool) for number in range(20)]
        calls.append(policy.forget(prefix="la", pool=pool))
        policy.close(10.0)
        assert [call.exception for call in calls] == [None] * 21
