"""Locks in a real etcd: the suites, and what members, users and leases do."""

from __future__ import annotations

import socket
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, HTTPServer
from typing import Any

import pytest

from laila.errors import BadConfig, LockUnavailable
from laila.locks import connect
from laila.locks.etcd_gateway import EtcdAddress, from_base64, to_base64
from laila.locks.etcd_lock import EtcdService
from tests.locks.lock_conformance import LONG_TTL, SOON, ExpiringLeases
from tests.locks.served import ServedLock
from tests.locks.servers import PASSWORD, EtcdServer, running, started
from tests.support.clock import SuspendableClock
from tests.support.ports import free_port
from tests.support.waiting import wait_until

pytestmark = pytest.mark.real


@pytest.fixture(scope="module")
def server() -> Iterator[Any]:
    yield from running(EtcdServer)


class TestEtcdLock(ExpiringLeases, ServedLock):
    server_class = EtcdServer
    client = "etcd3gw"
    extra = "etcd"

    def protected(self) -> tuple[Any, str, str]:
        server = started(EtcdServer)
        server.require_password()
        url = server.url.replace("://", f"://root:{PASSWORD}@")
        return server, url, url.replace(PASSWORD, PASSWORD[::-1])

    @staticmethod
    def keys(server: EtcdServer, prefix: str) -> list[str]:
        found = server.post("kv/range", {"key": to_base64(prefix), "range_end": to_base64(prefix + "\x7f")})
        return [from_base64(each["key"]) for each in found.get("kvs", [])]

    def count_waiters(self, server: Any, service: Any, name: str) -> int:
        return len(self.keys(server, f"{service.settings.prefix}{name}/queue/")) - 1

    def test_a_login_that_expired_is_renewed(self, own):
        """etcd forgets who logged in after some minutes: the service logs in again by itself."""
        own.require_password()
        with connect(own.at().replace("://", f"://root:{PASSWORD}@")) as service:
            with service.lock("a").acquire(0) as hold:
                own.forget_logins()
                assert not hold.lost
                service.lock("b").acquire(0).release()

    def test_another_member_is_asked(self, server):
        """A member that is not there is passed over."""
        url = server.at(prefix="members/").replace("://", f"://127.0.0.1:{free_port()},")
        with connect(url) as service, service.lock("a").acquire(0) as hold:
            assert not hold.lost
            assert service.lock("a").holder() is not None

    def test_a_learner_is_passed_over(self, server):
        """This is the answer of etcd's gateway to the code FailedPrecondition."""

        class Learner(BaseHTTPRequestHandler):
            def do_POST(self):
                self.rfile.read(int(self.headers["Content-Length"]))
                self.send_response_only(400)
                self.end_headers()
                self.wfile.write(b'{"code": 9, "message": "etcdserver: rpc not supported for learner"}')

        with HTTPServer(("127.0.0.1", 0), Learner) as learner:
            answering = threading.Thread(target=learner.handle_request)
            answering.start()
            url = server.at(prefix="learner/").replace("://", f"://127.0.0.1:{learner.server_port},")
            with connect(url) as service:
                assert service.lock("a").holder() is None
            answering.join()

    def test_a_frozen_member_is_passed_over(self, server):
        """So is one that does not answer. It gets half the time of a request, and the rest must outlast a pause."""
        with socket.create_server(("127.0.0.1", 0)) as frozen:
            url = server.at(timeout=8, prefix="frozen/").replace(
                "://", f"://127.0.0.1:{frozen.getsockname()[1]},"
            )
            with connect(url) as service:
                assert service.lock("a").holder() is None

    def test_a_lease_that_was_revoked_is_lost(self, server, url, another):
        """Another one gets it with a greater token; the service goes on with a new lease."""
        clock = SuspendableClock()
        with connect(url, clock=clock) as service:
            hold = service.lock("a").acquire(0)
            server.post("lease/revoke", {"ID": service.valid_lease().id})
            with another.lock("a").acquire(SOON) as later:
                assert later.token > hold.token
                assert "gone" in wait_until(
                    lambda: hold.loss
                )  # each query waits only a second for the server
            hold.release()
            clock.suspend(LONG_TTL / 2)  # so that the lease is due for its renewal
            service.lock("b").acquire(0).release()

    def test_a_place_that_was_deleted_is_taken_anew(self, server, url, service, another):
        """A waiter whose key an administrator deletes goes to the end of the queue and gets nothing before."""
        prefix = f"{service.settings.prefix}a/queue/"
        with connect(url) as last, ThreadPoolExecutor(2) as pool:
            hold = service.lock("a").acquire(0)
            first = pool.submit(another.lock("a").acquire, SOON)
            wait_until(lambda: len(self.keys(server, prefix)) == 2)
            [key] = [key for key in self.keys(server, prefix) if key != hold.key]
            second = pool.submit(last.lock("a").acquire, SOON)
            wait_until(lambda: len(self.keys(server, prefix)) == 3)
            server.post("kv/deleterange", {"key": to_base64(key)})
            hold.release()
            got = second.result(SOON)
            wait_until(lambda: len(self.keys(server, prefix)) == 2)
            assert not first.done()
            got.release()
            assert first.result(SOON).token > got.token
            first.result().release()

    def test_only_the_record_stays_behind(self, server, service, another):
        """Holds, waits and readers leave nothing but the last record; closing ends the lease."""
        with service.lock("a").acquire(0), ThreadPoolExecutor(2) as pool:
            waits = [pool.submit(another.lock("a").acquire, 0.05, shared=each) for each in (True, False)]
            for each in waits:
                assert each.exception(SOON) is not None
        with service.lock("a").shared():
            pass
        assert self.keys(server, service.settings.prefix) == [f"{service.settings.prefix}a/last"]
        lease = service.valid_lease().id
        service.close()
        assert str(lease) not in [each["ID"] for each in server.post("lease/leases", {}).get("leases", [])]

    def test_over_tls(self):
        """`etcds://` with the certificate to trust in the address; without it nothing is sent."""
        for server in running(EtcdServer, tls=True):
            with connect(server.url) as service, service.lock("a").acquire(0) as hold:
                assert not hold.lost
            with (
                connect(server.url.partition("?")[0]) as service,
                pytest.raises(LockUnavailable, match="verify"),
            ):
                service.lock("a").acquire(0)

    def test_addresses(self):
        """Hosts with and without port, several, IPv6, and a login with escapes."""
        found = EtcdAddress.of("etcd://me:p%40ss@one,two:99,[::1],[::2]:7")
        assert found.hosts == (("one", 2379), ("two", 99), ("::1", 2379), ("::2", 7))
        assert (found.user, found.password) == ("me", "p@ss")
        assert "p@ss" not in f"{found!r} {found.server()!r}"
        assert str(found.server()) == "the etcd server at one:2379,two:99,[::1]:2379,[::2]:7"

    @pytest.mark.parametrize(
        "url",
        [
            "etcd://",
            "etcd://host:no",
            "etcd://a,,b",
            "etcd://host:0",
            "etcd://h/path",
            "etcd://h?ca=/x",
            "etcd://[",
        ],
    )
    def test_addresses_that_cannot_be_used(self, url):
        """BadConfig at once."""
        with pytest.raises(BadConfig):
            EtcdService(url)


@pytest.mark.parametrize("needs", ["lease", "login"])
def test_threads_do_not_wait_for_a_silent_server_one_by_one(needs: str) -> None:
    together = threading.Barrier(30)

    def failure(number: int) -> str:
        lock = service.lock(f"lock-{number}")
        call = lock.acquire if needs == "lease" else lock.holder
        together.wait()
        with pytest.raises(LockUnavailable) as caught:
            call()
        return str(caught.value)

    login = f"root:{PASSWORD}@" if needs == "login" else ""
    with (
        socket.create_server(("127.0.0.1", 0)) as silent,
        connect(f"etcd://{login}127.0.0.1:{silent.getsockname()[1]}?timeout=0.2") as service,
        ThreadPoolExecutor(together.parties) as threads,
    ):
        failures = list(threads.map(failure, range(together.parties)))
    assert any("an earlier request" in each for each in failures)
