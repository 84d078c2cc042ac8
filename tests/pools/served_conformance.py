"""What every pool in a server does, beyond the conformance suites: servers that fail, secrets, settings.

Subclasses give the class of the server; each is a real one (tests/locks/servers.py). All waiting is bounded.
"""

from __future__ import annotations

import logging
import signal
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, ClassVar
from unittest import mock

import pytest

from laila import constant, errors
from laila.net.limits import MIB, Limits
from laila.peering.budgets import AnswerBudget
from laila.pools import Pool
from tests.locks.servers import Server, started
from tests.pools import writer
from tests.pools.durable_conformance import SharedPoolConformance
from tests.pools.pool_conformance import content, record
from tests.support.effort import amount
from tests.support.ports import free_port
from tests.support.waiting import wait_until

CALL_TIMEOUT = 60.0


def shift_clock(monkeypatch: pytest.MonkeyPatch, seconds: float) -> None:
    monkeypatch.setattr(time, "time", lambda: time.time_ns() / 1e9 + seconds)


def assert_a_fast_clock_deletes_nothing(
    open_pool: Callable[[], Pool], monkeypatch: pytest.MonkeyPatch
) -> None:
    with open_pool() as pool:
        pool["live"] = constant("live", ttl=1200)
    shift_clock(monkeypatch, 1800)
    with open_pool() as pool:
        assert pool.remove_expired() == 0
        assert (pool.keys(), pool["live"]) == (["live"], "live")
        assert not pool.put_if("live", constant("other").record, None)


class ServedPoolConformance(SharedPoolConformance):
    """The module of a subclass has the fixture `server`, for all tests; `server_class` is started anew to be broken."""

    server_class: ClassVar[type[Server]]
    client: ClassVar[str]
    """The module of the client library."""
    extra: ClassVar[str]
    secret: ClassVar[str]
    kills = amount(2, 4)
    each_counts = amount(5, 15)

    @pytest.fixture(autouse=True)
    def _addressed(self, server: Server) -> None:
        self.server, self.imports = server, (self.client,)

    def address(self, path: Path) -> str:
        return self.server.at(pool=f"{abs(hash(path)):x}")

    @pytest.fixture
    def own(self) -> Iterator[Any]:
        """A server to be broken."""
        with closing(started(self.server_class)) as server:
            yield server

    def make_at(self, address: str) -> Pool:
        return writer.KINDS[self.kind](address)

    def warm(self, pool: Pool) -> None:
        """Let a pool with a short timeout have its connections, however busy the machine is."""
        until = time.monotonic() + CALL_TIMEOUT
        while True:
            try:
                pool.get("k")
                pool.swap("k", record(b"not this"), record())
                return
            except errors.StorageError:
                assert time.monotonic() < until

    # -- several pools --------------------------------------------------------------------------------------

    def test_the_identity_tells_pools_apart(self, server: Server) -> None:
        identities = []
        for name in ("one", "one", "two"):
            with self.make_at(server.at(pool=name)) as pool:
                identities.append(pool.backend.identity())
        assert identities[0] == identities[1] != identities[2]
        assert bool(identities[0].server) == (self.kind != "s3")

    def test_pools_of_different_names_do_not_see_each_other(self, server: Server) -> None:
        with self.make_at(server.at(pool="one")) as one, self.make_at(server.at(pool="two")) as two:
            one.put("k", record(b"one"))
            assert two.get("k") is None
            two.put("k", record(b"two"))
            two.empty()
            assert content(one.get("k")) == content(record(b"one"))
            with self.make_at(server.at(pool="one")) as again:
                assert list(again) == ["k"]
            one.empty()

    def test_large_entries_for_peers_are_counted_and_limited(self, pool: Pool) -> None:
        budget = AnswerBudget(replace(Limits(), max_body=5 * MIB, body_budget=5 * MIB, request_timeout=0.1))
        large = record(bytes(2 * MIB))
        for key in "abc":
            pool.put(key, large)
        link = mock.Mock(unsent_answers=list, reservation_of=lambda claim: claim)
        for keys in ("a", "ab"):
            found, claim = budget.read(link, "pool", partial(pool.get_many, list(keys)))
            assert [content(one) for one in found] == [content(large)] * len(keys)
            assert MIB * (len(keys) + 1) < budget.memory.used < 5 * MIB
            with pytest.raises(errors.Busy):
                budget.read(link, "pool", partial(pool.get, "c"))
            claim.release()
            assert budget.memory.used == 0
        with pytest.raises(errors.LimitExceeded, match="max_body"):
            budget.read(link, "pool", partial(pool.get_many, ["a", "b", "c"]))

    def test_only_the_matches_of_a_listing_count_as_its_answer(self, pool: Pool) -> None:
        pool.put_many([(key, record()) for key in ["needle", *(f"{number:020000}" for number in range(5))]])
        budget = AnswerBudget(Limits(max_body=10_000))
        assert budget.read(mock.Mock(), "pool", partial(pool.keys, prefix="needle"))[0] == ["needle"]

    # -- servers that fail ----------------------------------------------------------------------------------

    def test_a_server_that_is_not_there_is_a_storage_error_that_names_it(self, server: Server) -> None:
        """From every operation; and the pool can be made all the same."""
        port = free_port()
        with self.make_at(server.url.replace(f":{server.port}", f":{port}")) as pool:
            for use in (
                lambda: pool.get("k"), lambda: pool.get_many(["a", "b"]), lambda: pool.put("k", record()),
                lambda: pool.swap("k", None, record()), lambda: pool.delete("k"), lambda: pool.exists("k"),
                lambda: list(pool.keys()), pool.count, pool.nbytes, pool.probe, pool.empty,
            ):  # fmt: skip
                with pytest.raises(errors.StorageError, match=f"127.0.0.1:{port}") as caught:
                    use()
                assert caught.value.reason == "ECONNREFUSED", caught.value

    def test_it_goes_on_when_its_server_is_back(self, own: Any) -> None:
        with self.make_at(own.url) as pool, ThreadPoolExecutor(4) as threads:
            pool.put_many([(f"k{i}", writer.of_round(i)) for i in range(5)])
            # So that it has several connections.
            list(threads.map(pool.get, [f"k{i % 5}" for i in range(40)]))
            own.stop()
            for use in (lambda: pool.get("k1"), lambda: pool.swap("k", None, record()), pool.probe):
                with pytest.raises(errors.StorageError) as caught:
                    use()
                assert caught.value.reason in ("ECONNREFUSED", "ECONNRESET", "ENOTCONN", "EPIPE"), (
                    caught.value
                )
            own.start()
            # The first thing: nothing has noticed the new server yet.
            assert pool.swap("new", None, record(b"new"))
            assert pool.count() == 6
            assert content(pool.get("k3")) == content(writer.of_round(3))

    def test_connections_that_ended_while_idle_do_not_show(self, own: Any) -> None:
        """A server that came back before anybody asked: no operation fails."""
        with self.make_at(own.url) as pool:
            pool.put("k", record())
            for use in (lambda: pool.swap("other", None, record()), lambda: pool.delete("k")):
                own.stop()
                own.start()
                use()

    def test_a_server_that_does_not_answer_is_etimedout_within_the_timeout(self, own: Any) -> None:
        with self.make_at(own.at(timeout=0.3)) as pool, self.make_at(own.url) as other_pool:
            other_pool.put("k", record(b"old"))
            self.warm(pool)
            own.signal(signal.SIGSTOP)
            try:
                for use in (lambda: pool.get("k"), lambda: pool.swap("k", record(b"old"), record(b"new"))):
                    with pytest.raises(errors.StorageError) as caught:
                        use()
                    assert caught.value.reason == "ETIMEDOUT", caught.value
            finally:
                own.signal(signal.SIGCONT)
            assert content(other_pool.get("k")) in (content(record(b"old")), content(record(b"new")))
            self.warm(pool)

    def test_a_swap_without_an_answer_says_that_it_may_have_been_done(self, own: Any) -> None:
        with self.make_at(own.at(timeout=0.3)) as pool:
            self.warm(pool)
            own.signal(signal.SIGSTOP)
            try:
                with pytest.raises(errors.StorageError) as caught:
                    pool.swap("k", None, record(b"new"))
            finally:
                own.signal(signal.SIGCONT)
            assert "ETIMEDOUT" in str(caught.value)
            assert "may have been made" in str(caught.value)
            assert caught.value.executed == "maybe"

    def test_closing_while_others_work_leaves_nothing_open(self, server: Server) -> None:
        """Those at work end, or say that it was closed; no connection stays (a ResourceWarning would be an error)."""
        pool = self.make_at(server.at(pool="closing"))
        begun = threading.Barrier(5)

        def work() -> None:
            pool.put("k", record())
            begun.wait(CALL_TIMEOUT)
            try:
                while True:
                    pool.put("k", record(bytes(1000)))
            except errors.StorageError:
                pass

        with ThreadPoolExecutor(4) as threads:
            working = [threads.submit(work) for _ in range(4)]
            begun.wait(CALL_TIMEOUT)
            pool.close()
            for each in working:
                each.result(CALL_TIMEOUT)
        with pytest.raises(errors.PoolClosed):
            pool.get("k")
        with self.make_at(server.at(pool="closing")) as again:
            again.empty()

    # -- damage ---------------------------------------------------------------------------------------------

    def damage(self, pool: Any) -> None:
        """Change a byte of the one entry, behind the pool's back."""
        raise NotImplementedError

    def test_damage_is_corrupt_and_names_the_entry(self, pool: Pool) -> None:
        pool.put("k", record(bytes(1000)))
        self.damage(pool)
        with pytest.raises(errors.Corrupt, match=r"entry 'k' of pool .* in the .* server"):
            pool.get("k")
        pool.put("k", record(b"new"))
        assert content(pool.get("k")) == content(record(b"new"))

    # -- secrets and settings -------------------------------------------------------------------------------

    def protected(self) -> tuple[Any, str, str]:
        """A server; an address with the right secret, and one with a wrong one in its place."""
        raise NotImplementedError

    def test_secrets_are_never_shown(self, caplog: pytest.LogCaptureFixture) -> None:
        server, right, wrong = self.protected()
        seen: list[Any] = []
        with closing(server), caplog.at_level(logging.DEBUG):
            assert self.secret in right
            seen += self.refused(wrong)
            with self.make_at(right) as pool:
                pool.put("k", record())
                seen += [pool, pool.server, pool.timeout]
                server.stop()
                with pytest.raises(errors.StorageError) as caught:
                    pool.get("k")
                seen += traceback.format_exception(caught.value)
            with pytest.raises(errors.BadConfig) as bad:
                self.make_at(right.replace("@", "@["))
            seen += traceback.format_exception(bad.value)
        text = "\n".join(f"{each} {each!r}" for each in seen) + caplog.text
        assert "127.0.0.1" in text
        assert self.secret not in text
        assert self.secret[::-1] not in text

    def refused(self, wrong: str) -> list[str]:
        with self.make_at(wrong) as pool, pytest.raises(errors.StorageError) as caught:
            pool.get("k")
        assert caught.value.reason == "EACCES", caught.value
        return traceback.format_exception(caught.value)

    @pytest.mark.parametrize(
        "option",
        ["timeout=soon", "timeout=0", "timeout=nan", "timeout=inf", "pool=", "pool=a/b", "pool=" + "x" * 64],
    )
    def test_settings_are_checked(self, server: Server, option: str) -> None:
        with pytest.raises(errors.BadConfig, match=option.partition("=")[0]):
            self.make_at(f"{server.url}{'&' if '?' in server.url else '?'}{option}")

    @pytest.mark.parametrize("address", ["", "http://127.0.0.1/", "nonsense", 7, None])
    def test_other_addresses_are_refused(self, address: Any) -> None:
        with pytest.raises(errors.BadConfig, match="address"):
            self.make_at(address)

    def test_a_missing_client_is_named_with_its_extra(
        self, server: Server, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setitem(sys.modules, self.client, None)
        with pytest.raises(
            errors.BadConfig, match=rf"needs {self.client}.*pip install 'laila-kit\[{self.extra}\]'"
        ):
            self.make_at(server.url)

    # -- clocks ---------------------------------------------------------------------------------------------

    def test_a_fast_clock_deletes_nothing(self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        assert_a_fast_clock_deletes_nothing(lambda: self.make(tmp_path), monkeypatch)

    def test_a_slow_clock_shortens_no_life(self, pool: Pool, monkeypatch: pytest.MonkeyPatch) -> None:
        shift_clock(monkeypatch, -1800)
        pool["live"], pool["expired"] = constant("live", ttl=1200), constant("expired", ttl=0.001)
        wait_until(lambda: "expired" not in pool)
        assert (pool["live"], pool["expired"]) == ("live", None)
