"""`remember`, `forget` and `keys` with a prefix, in this process and over links."""

import threading
from contextlib import ExitStack

import pytest

import laila
from laila import constant, errors
from laila.entries import versioned_operations
from laila.pools import FilesystemPool, MemoryPool, SqlitePool, listing, operations
from laila.trust.authorities import credential
from laila.trust.keyring import Role
from tests.entries.prefix_conformance import Prefixes, fill
from tests.peering.support import SECRET, node
from tests.support.memories import memory_at
from tests.support.waiting import wait_until


class TestWays(Prefixes):
    @pytest.fixture(params=["memory", "sqlite", "replicas", "peer", "connection"])
    def api(self, request, tmp_path):
        with memory_at(request.param, tmp_path) as api:
            yield api


class TestPools(Prefixes):
    @pytest.fixture(params=["filesystem", "application of sqlite", "application of memory", "relay"])
    def api(self, request, tmp_path):
        with ExitStack() as stack:
            owner, listener = stack.enter_context(node("owner"))
            if request.param == "relay":
                relay, relay_listener = stack.enter_context(node("relay"))
                relay.add_peer(listener.address, SECRET)
                client, _ = stack.enter_context(node("client"))
                yield client.peers[client.add_peer(relay_listener.address, SECRET)].at("owner")
                return
            kind = FilesystemPool if request.param == "filesystem" else SqlitePool
            pool = stack.enter_context(MemoryPool() if "memory" in request.param else kind(tmp_path / "pool"))
            if "application" in request.param:
                pool.put_many([(f"shop/{at}", constant(at).record) for at in range(20)])  # not its own
                pool = pool.application("shop")
            owner.memory.alpha_pool = pool
            yield owner


@pytest.mark.parametrize("way", ["memory", "peer"])
def test_an_entry_that_is_removed_after_its_listing_is_left_out(way, tmp_path, monkeypatch):
    read_page = versioned_operations.read_page

    def then_remove(pool, *arguments, **options):
        page = read_page(pool, *arguments, **options)
        pool.delete_many([key for key, _ in page.items[1:-1]])
        return page

    monkeypatch.setattr(versioned_operations, "read_page", then_remove)
    with memory_at(way, tmp_path) as api:
        fill(api, "jobs/", [f"{number:02}" for number in range(50)])
        assert api.remember(prefix="jobs/").data == ["00", "49"]


def test_a_page_of_an_indexed_pool_reads_only_its_own_entries(tmp_path, monkeypatch):
    with memory_at("sqlite", tmp_path) as api:
        fill(api, "jobs/", [f"{number:03}" for number in range(500)])
        summaries = []
        summary_of = listing.summary_of
        monkeypatch.setattr(listing, "summary_of", lambda *peek: summaries.append(peek) or summary_of(*peek))
        assert api.remember(prefix="jobs/", after="jobs/250", limit=2).data == ["251", "252"]
    assert len(summaries) < 5


def test_expired_entries_do_not_end_a_listing(tmp_path):
    with memory_at("sqlite", tmp_path) as api:
        api.memory.alpha_pool.expiry.in_background = False
        api.memorize([constant(0, nickname=f"jobs/{at}", ttl=1e-6) for at in range(9)]).wait()
        fill(api, "jobs/", "ab")
        assert api.remember(prefix="jobs/", limit=1).data == ["a"]


def test_a_reader_cannot_remove_a_prefix():
    with node("owner") as (owner, listener), laila.Policy() as client:
        fill(owner, "jobs/", "a")
        reader = client.peers[client.add_peer(listener.address, credential(SECRET, Role.READ))]
        with pytest.raises(errors.AccessDenied):
            reader.forget(prefix="jobs/").wait()
        assert reader.remember(prefix="jobs/").data == ["a"]


def test_a_node_refuses_an_empty_prefix_too(monkeypatch, tmp_path):
    monkeypatch.setattr("laila.entries.memory_api.check_removable", lambda prefix: None)
    with memory_at("peer", tmp_path) as api:
        fill(api, "jobs/", "a")
        with pytest.raises(errors.BadValue, match="every entry"):
            api.forget(prefix="").wait()
        assert api.remember(prefix="").data == ["a"]


@pytest.mark.parametrize("grace", [None, 10.0])
def test_a_policy_that_closes_waits_for_a_read_of_several_requests(grace, tmp_path, monkeypatch):
    monkeypatch.setattr("laila.entries.prefix_calls.VALUES_AT_ONCE", 1)
    policy = laila.Policy()
    with SqlitePool(tmp_path / "pool") as pool:
        policy.memorize([laila.constant(at, nickname=f"r/{at:02}") for at in range(50)], pool=pool).wait()
        read = policy.remember(prefix="r/", pool=pool)
        policy.close(grace)
        assert read.data == list(range(50))


@pytest.mark.parametrize("kind", ["memory", "sqlite"])
@pytest.mark.parametrize("is_remote", [False, True])
def test_a_write_does_not_overtake_a_removal_that_is_under_way(kind, is_remote, tmp_path, monkeypatch):
    """A connection sends the write as soon as the removal has timed out."""
    may_go_on = threading.Event()
    forget = operations.forget

    def slow_forget(*arguments, **options):
        assert may_go_on.wait(20)
        return forget(*arguments, **options)

    monkeypatch.setattr(operations, "forget", slow_forget)
    with ExitStack() as stack:
        pool = stack.enter_context(MemoryPool() if kind == "memory" else SqlitePool(tmp_path / "pool"))
        server = stack.enter_context(laila.Policy())
        server.memory.extend(pool, pool_nickname="kept")
        api = server
        if is_remote:
            listener = stack.enter_context(server.listen("127.0.0.1:0", secret=SECRET))
            client = stack.enter_context(laila.Policy())
            api = client.peers[client.add_peer(listener.address, SECRET)]
        api.memorize(constant("old", nickname="a/1"), pool="kept").wait()
        removal = api.forget(prefix="a/", pool="kept")
        write = api.memorize(constant("new", nickname="a/1"), pool="kept")
        with pytest.raises(errors.DeadlineExceeded):
            write.wait(0.3)
        may_go_on.set()
        assert (removal.data, api.remember("a/1", pool="kept").data) == (1, "new")
        wait_until(lambda: not pool.is_queued, "calls run at once again")
