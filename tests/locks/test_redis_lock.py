"""Locks in a real redis-server: the suites, and what only a server that forgets can do."""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from typing import Any

import pytest
import redis

from laila.errors import BadConfig, LockRefused, LockUnavailable
from laila.locks import connect
from laila.locks.redis_lock import RedisService
from tests.locks.lock_conformance import LONG_TTL, SOON, ExpiringLeases
from tests.locks.served import ServedLock
from tests.locks.servers import PASSWORD, RedisServer, running, started
from tests.support.waiting import wait_until

pytestmark = pytest.mark.real


@pytest.fixture(scope="module")
def server() -> Iterator[Any]:
    yield from running(RedisServer)


class TestRedisLock(ExpiringLeases, ServedLock):
    server_class = RedisServer
    client = "redis"
    extra = "redis"

    @pytest.fixture
    def raw(self, server: RedisServer) -> Iterator[redis.Redis]:
        """The server as its administrator sees it."""
        with closing(redis.Redis.from_url(server.url, decode_responses=True)) as client:
            yield client

    def lift_timeout(self, service: Any, patch: pytest.MonkeyPatch) -> None:
        super().lift_timeout(service, patch)
        patch.setattr(service, "max_timeout", SOON)

    def count_waiters(self, server: Any, service: Any, name: str) -> int:
        with closing(redis.Redis.from_url(server.url)) as client:
            return int(client.zcard(f"{service.settings.prefix}{{{name}}}:q"))

    def protected(self) -> tuple[Any, str, str]:
        server = started(RedisServer, PASSWORD)
        return server, server.url, server.url.replace(PASSWORD, PASSWORD[::-1])

    @pytest.mark.parametrize("shared", [False, True])
    def test_a_server_that_forgot_gives_it_away_and_the_first_learns_it(self, own, shared):
        """After a restart without its files, the next one has a greater token all the same, and the first has lost."""
        with connect(own.at(ttl=LONG_TTL)) as service, connect(own.at(ttl=LONG_TTL)) as another:
            hold = service.lock("a").acquire(0, shared=shared)
            own.stop()
            shutil.rmtree(own.folder / "appendonlydir")
            own.start()
            with another.lock("a").acquire(0) as later:
                assert later.token > hold.token
                wait_until(lambda: hold.lost)  # each query waits only a second for the server
                assert "lost its data" in hold.loss
                hold.release()
                assert not later.lost

    def test_only_the_token_stays_behind(self, service, another, raw):
        """Holds, waits and readers leave nothing in the server but the counter, which never expires."""
        with service.lock("a").acquire(0), ThreadPoolExecutor(2) as pool:
            waits = [pool.submit(another.lock("a").acquire, 0.05, shared=each) for each in (True, False)]
            for each in waits:
                assert each.exception(SOON) is not None
        with service.lock("a").shared():
            pass
        mine = [key for key in raw.scan_iter(f"{service.settings.prefix}*")]
        assert mine == [f"{service.settings.prefix}{{a}}:t"]
        assert raw.ttl(mine[0]) == -1

    def test_who_waits_blocks_at_the_server(self, service, another, raw):
        """It runs no script between joining the queue and its turn."""

        def calls(command: str) -> int:
            return raw.info("commandstats").get(f"cmdstat_{command}", {"calls": 0})["calls"]

        with ThreadPoolExecutor(1) as pool, service.lock("a"):
            raw.config_resetstat()
            pool.submit(another.lock("a").acquire, SOON)
            wait_until(lambda: calls("blpop") >= 2)
            assert calls("eval") == 1

    def test_scripts_touch_only_the_keys_that_they_are_given(self, service, another, waiters, raw):
        """Redis's documentation demands it, and clusters, proxies and Dragonfly rely on it."""
        declared, touched = [], set()
        with raw.monitor() as monitor:
            with ThreadPoolExecutor(2) as pool:
                with service.lock("a").acquire(0):
                    reading = [pool.submit(another.lock("a").acquire, SOON, shared=True) for _ in range(2)]
                    wait_until(lambda: waiters("a") == 2)
                for each in reading:
                    each.result(SOON).release()
            raw.echo("over")
            while (event := monitor.next_command())["command"] != "ECHO over":
                words = event["command"].split()
                if event["client_type"] != "lua":
                    declared = words
                elif words[1:]:
                    assert words[1] in declared
                    touched.add(words[0])
        assert {"RPUSH", "DEL"} <= touched

    def test_many_readers_are_woken_by_each_other(self, service, another, waiters):
        """More than one release rings for."""
        with ThreadPoolExecutor(70) as pool:
            with service.lock("a").acquire(0):
                reading = [pool.submit(another.lock("a").acquire, SOON * 2, shared=True) for _ in range(70)]
                wait_until(lambda: waiters("a") == 70)
            for hold in [each.result(SOON) for each in reading]:
                hold.release()

    def test_what_the_server_does_not_understand_is_no_secret(self, own):
        """Redis repeats the arguments of a command that it does not know, such as AUTH where it was renamed."""
        own.stop()
        own.settings = ("--rename-command", "AUTH", "", "--rename-command", "HELLO", "")
        own.start()
        with connect(f"redis://me:{PASSWORD}@127.0.0.1:{own.port}/0") as service:
            with pytest.raises(LockUnavailable) as caught:
                service.lock("a").acquire(0)
        assert PASSWORD not in str(caught.value)
        assert "AUTH" in str(caught.value)
        assert caught.value.__cause__ is None

    def test_over_tls(self):
        """`rediss://` with the certificate to trust in the address; without it nothing is sent."""
        for server in running(RedisServer, PASSWORD, tls=True):
            with connect(server.url) as service, service.lock("a").acquire(0) as hold:
                assert not hold.lost
            with (
                connect(server.url.partition("?")[0]) as service,
                pytest.raises(LockRefused, match="verify"),
            ):
                service.lock("a").acquire(0)

    def test_over_a_local_socket(self, server):
        """`unix://` is another way to the same locks; messages name the path."""
        path = server.folder / "socket"
        with connect(server.url) as service, connect(f"unix://{path}?ttl=60") as local:
            assert local.server.where == str(path)
            with service.lock("local").acquire(0):
                assert local.lock("local").try_acquire() is None
            local.lock("local").acquire(0).release()

    @pytest.mark.parametrize(
        "url", ["redis://host:no/0", "redis://host/?unheard=of", "http://host", "redis://h?db=x"]
    )
    def test_addresses_that_cannot_be_used(self, url):
        """BadConfig at once."""
        with pytest.raises(BadConfig):
            RedisService(url)

    def test_records_are_readable(self, service, raw):
        """What an administrator finds in the server: who holds it."""
        with service.lock("a").acquire(0, purpose="reading"):
            found = raw.hgetall(f"{service.settings.prefix}{{a}}:x")
        assert json.loads(found["record"])[-1] == "reading"
