"""What every lock service with a server behind it does, beyond the conformance suite: servers and processes that fail.

Subclasses give the class of the server; each is a real one. Nothing is timed, all waiting is bounded.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import signal
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, closing, contextmanager, suppress
from dataclasses import replace
from typing import Any, ClassVar

import pytest

from laila.errors import BadConfig, LockRefused, LockTimeout, LockUnavailable
from laila.locks import LockService, connect
from tests.locks.lock_conformance import SOON, LockConformance
from tests.locks.locker import Locker
from tests.locks.servers import PASSWORD, Server, running
from tests.support.effort import amount
from tests.support.lossy_proxy import LossyProxy
from tests.support.ports import free_port
from tests.support.waiting import wait_until

TTL = 2.0
"""Seconds of a lease that a test waits for. It is lost when its holder gets no processor for 1.2 s."""
LONG_TTL = 20.0
"""Seconds of all other leases."""
short_leases = pytest.mark.parametrize("ttl", [TTL], ids=["short"])


class ServedLock(LockConformance):
    """The module of a subclass has the fixture `server`, for all tests; `server_class` is started anew to be broken."""

    server_class: ClassVar[type[Server]]
    client: ClassVar[str]
    """The module of the client library."""
    extra: ClassVar[str]
    freed_within = TTL * 3
    expired_after = TTL + 1  # etcd looks for expired leases twice a second

    @pytest.fixture
    def ttl(self) -> float:
        return LONG_TTL

    @pytest.fixture
    def prefix(self, request: pytest.FixtureRequest) -> str:
        return f"{abs(hash(request.node.name))}/"

    @pytest.fixture
    def url(self, server: Server, ttl: float, prefix: str) -> str:
        return server.at(ttl=ttl, timeout=SOON, prefix=prefix)

    @pytest.fixture
    def short_lived(self, server: Server, prefix: str) -> Iterator[Locker]:
        with Locker(server.at(ttl=TTL, timeout=SOON, prefix=prefix)) as locker:
            yield locker

    @pytest.fixture
    def own(self) -> Iterator[Any]:
        """A server for one test, to be broken."""
        yield from running(self.server_class)

    def brief(self, server: Server) -> LockService:
        """A service that does not wait long for its server."""
        return connect(server.at(ttl=TTL, timeout=0.5))

    @contextmanager
    def patient(self, service: Any) -> Iterator[None]:
        """Lift the service's short timeout for requests that must succeed: on a busy machine one may take seconds."""
        with pytest.MonkeyPatch.context() as patch:
            self.lift_timeout(service, patch)
            yield

    def lift_timeout(self, service: Any, patch: pytest.MonkeyPatch) -> None:
        patch.setattr(service, "settings", replace(service.settings, timeout=SOON))

    def connect_apart(self, url: str, **options: Any) -> AbstractContextManager[LockService]:
        """A service that shares no connection with the others of this process."""
        return connect(url, **options)

    def waiters(self, server: Any, service: Any) -> int:
        """How many the server has in the queue of the lock "a", behind its one holder."""
        raise NotImplementedError

    # --- holders and waiters

    @short_leases
    def test_a_hold_outlives_its_lease(self, service, another):
        """A hold lasts for longer than a dead holder would block others."""
        with service.lock("a").acquire(0) as hold, another.lock("r").acquire(0, shared=True) as reader:
            assert not hold.wait_lost(TTL * amount(1.5, 2.5), grace=0)
            assert not hold.lost
            assert not reader.lost
            assert another.lock("a").try_acquire() is None
            assert service.lock("r").try_acquire() is None

    @short_leases
    def test_a_dead_waiter_blocks_nobody(self, server, service, another, short_lived):
        """A waiter that is killed loses its place in the queue."""
        hold = service.lock("a").acquire(0)
        short_lived.send("acquire", "a", SOON)
        wait_until(lambda: self.waiters(server, service) == 1)
        short_lived.kill()
        with ThreadPoolExecutor(1) as pool:
            waiting = pool.submit(another.lock("a").acquire, self.freed_within)
            time.sleep(0.1)
            hold.release()
            waiting.result(SOON).release()

    def test_waiters_are_served_in_order(self, server, service):
        """First come, first served."""
        order: list[int] = []

        def work(place: int) -> None:
            with service.lock("a").acquire(SOON):
                order.append(place)

        threads = [threading.Thread(target=work, args=(place,)) for place in range(5)]
        with service.lock("a").acquire(0):
            for count, thread in enumerate(threads, 1):
                thread.start()
                wait_until(lambda count=count: self.waiters(server, service) == count)
        for thread in threads:
            thread.join(SOON)
        assert order == [0, 1, 2, 3, 4]

    def test_readers_do_not_starve_a_writer(self, server, service, another):
        """While a writer waits, no new reader passes it; the readers behind it go in together."""
        reader = service.lock("a").acquire(0, shared=True)
        with ThreadPoolExecutor(3) as pool:
            writing = pool.submit(another.lock("a").acquire, SOON)
            wait_until(lambda: self.waiters(server, service) == 1)
            assert service.lock("b").try_acquire(shared=True) is not None
            reading = [pool.submit(service.lock("a").acquire, SOON, shared=True) for _ in range(2)]
            wait_until(lambda: self.waiters(server, service) == 3)
            assert not any(each.done() for each in [writing, *reading])
            reader.release()
            writer = writing.result(SOON)
            time.sleep(0.2)
            assert not any(each.done() for each in reading)
            writer.release()
            holds = [each.result(SOON) for each in reading]
            assert [hold.token for hold in holds] == [writer.token] * 2
            assert not any(hold.lost for hold in holds)
            for hold in holds:
                hold.release()

    def test_who_gives_up_frees_its_place(self, server):
        """After a timeout, a cancelled wait and a closed service those behind go on; here no lease ends in time."""
        url = server.at(ttl=600, timeout=SOON, prefix="giving-up/")
        with connect(url) as service, connect(url) as another, ThreadPoolExecutor(2) as pool:
            for give_up in (self.timed_out, self.cancelled, self.closed):
                # A cancelled wait may still get the lock, and releases it in the background.
                hold = service.lock("a").acquire(SOON)
                with connect(url) as theirs:
                    gone = pool.submit(give_up, theirs)
                    time.sleep(0.2)
                    behind = pool.submit(another.lock("a").acquire, SOON * 2)
                    gone.result(SOON)
                    hold.release()
                    behind.result(SOON).release()

    @staticmethod
    def timed_out(service: LockService) -> None:
        with pytest.raises(LockTimeout):
            service.lock("a").acquire(0.5)

    @staticmethod
    def cancelled(service: LockService) -> None:
        async def main() -> None:
            waiting = asyncio.create_task(service.lock("a").acquire_async())
            await asyncio.sleep(0.5)
            waiting.cancel()
            with pytest.raises(asyncio.CancelledError):
                await waiting

        asyncio.run(main())

    @staticmethod
    def closed(service: LockService) -> None:
        with ThreadPoolExecutor(1) as pool:
            waiting = pool.submit(service.lock("a").acquire)
            time.sleep(0.5)
            service.close()
            with pytest.raises(LockUnavailable, match="closed"):
                waiting.result(SOON)

    # --- servers that fail

    def at_port(self, server: Any, port: int) -> str:
        """The server's address with another port."""
        return str(server.url.replace(f":{server.port}", f":{port}"))

    def test_a_server_that_is_not_there_is_named(self):
        """LockUnavailable with host and port, from everything that needs the server."""
        port = free_port()
        with (
            closing(self.server_class()) as server,
            connect(self.at_port(server, port), timeout=1) as service,
        ):
            lock = service.lock("a")
            asks: list[Callable[[], Any]] = [
                lambda: lock.acquire(0), lambda: lock.acquire(SOON, shared=True), lock.try_acquire, lock.holder
            ]  # fmt: skip
            for ask in asks:
                with pytest.raises(LockUnavailable, match=f"127.0.0.1:{port} cannot lock now: "):
                    ask()

    def test_a_server_that_ends_takes_the_hold_with_it(self, own):
        """`lost` becomes true, waiters and newcomers get LockUnavailable, release is quiet; afterwards it goes on."""
        with self.brief(own) as service, self.brief(own) as another, ThreadPoolExecutor(1) as pool:
            with self.patient(service):
                hold = service.lock("a").acquire(0)
            waiting = pool.submit(another.lock("a").acquire)
            time.sleep(0.3)
            own.stop()
            wait_until(lambda: hold.lost)
            with pytest.raises(LockUnavailable, match=f"127.0.0.1:{own.port}"):
                waiting.result(SOON)
            with pytest.raises(LockUnavailable, match=f"127.0.0.1:{own.port}"):
                another.lock("a").acquire(SOON)
            hold.release()
            own.start()
            with self.patient(another), another.lock("a").acquire(SOON) as later:
                assert later.token > hold.token
                assert not later.lost

    def test_a_server_that_does_not_answer_takes_the_hold_with_it(self, own):
        """The same where connections stay open and nothing comes back; it is bounded by the service's timeout."""
        with self.brief(own) as service, self.brief(own) as another:
            with self.patient(service):
                hold = service.lock("a").acquire(0)
            own.signal(signal.SIGSTOP)
            wait_until(lambda: hold.lost)
            before = time.monotonic()
            with pytest.raises(LockUnavailable, match=f"127.0.0.1:{own.port}"):
                another.lock("a").acquire(SOON * 3)
            assert time.monotonic() - before < SOON
            own.signal(signal.SIGCONT)
            with self.patient(another), another.lock("a").acquire(SOON) as later:
                assert later.token > hold.token
            hold.release()

    def test_wait_lost_warns_a_holder_whose_server_is_silent(self, own):
        """The warning comes while the lease is still valid, although a request to the server would wait a minute."""
        grace = 4.0  # this thread must run again within it
        with connect(own.at(ttl=2 * grace, timeout=SOON)) as service, service.lock("a").acquire(SOON) as hold:
            own.signal(signal.SIGSTOP)
            try:
                assert hold.wait_lost(SOON / 2, grace=grace)
                assert 0 < hold.remaining <= grace
            finally:
                own.signal(signal.SIGCONT)

    def test_an_unanswered_acquire_or_release_blocks_nobody(self, own):
        """The service gives the lock back when the server answers again; here no lease ends in time."""
        with (
            connect(own.at(ttl=600, timeout=0.3)) as service,
            connect(own.at(ttl=600, timeout=SOON)) as another,
        ):
            with self.patient(service):
                service.lock("b").acquire(0).release()
            own.signal(signal.SIGSTOP)
            with pytest.raises(LockUnavailable):
                service.lock("a").acquire(0)
            own.signal(signal.SIGCONT)
            another.lock("a").acquire(SOON).release()

            with self.patient(service):
                hold = service.lock("c").acquire(0)
            own.signal(signal.SIGSTOP)
            hold.release()
            own.signal(signal.SIGCONT)
            another.lock("c").acquire(SOON).release()

    @pytest.mark.parametrize("mishap", ["lose_reply", "delay_request"])
    def test_a_message_that_is_lost_or_late_leaves_no_holder(self, server, prefix, mishap):
        """Each message of an acquisition and its release is hit in turn. Here no lease ends in time."""
        options = {"ttl": 600, "timeout": SOON, "prefix": prefix}
        with (
            LossyProxy(server.port) as proxy,
            connect(self.at_port(server, proxy.port), **options) as service,
            self.connect_apart(server.url, **options) as another,
        ):
            for skip in itertools.count():
                service.lock("a").acquire(SOON).release()  # so that there is a connection
                planned = getattr(proxy, mishap)(skip=skip)
                with suppress(LockUnavailable, LockTimeout):
                    service.lock("a").acquire(0.05).release()
                proxy.heal()
                if not planned.hit.is_set():
                    break
                planned.deliver()
                another.lock("a").acquire(SOON / 2).release()
        assert skip >= 2

    # --- secrets and settings

    refusal: ClassVar[str | None] = None
    """What is said about a wrong password."""

    def protected(self) -> tuple[Any, str, str]:
        """A server that asks for PASSWORD; an address with it, and one with a wrong password in its place."""
        raise NotImplementedError

    def test_passwords_are_never_shown(self, caplog):
        """Neither in messages, causes, representations nor logs; and a wrong one is refused with LockRefused."""
        server, right, wrong = self.protected()
        with closing(server), caplog.at_level(logging.DEBUG):
            seen: list[Any] = []
            with connect(right, node="n") as service, service.lock("a").acquire(SOON) as hold:
                seen += [
                    service,
                    service.lock("a"),
                    hold,
                    service.lock("a").holder(),
                    vars(service)["server"],
                ]
                server.stop()
                with pytest.raises(LockUnavailable) as caught:
                    service.lock("b").acquire(SOON)
                assert caught.value.retryable
            seen += traceback.format_exception(caught.value)
            server.start()
            with connect(wrong) as service, pytest.raises(LockRefused, match=self.refusal) as caught:
                service.lock("b").acquire(SOON)
            seen += traceback.format_exception(caught.value)
            with pytest.raises(BadConfig) as refused:
                connect(right.replace("127.0.0.1", "[").replace("://", "://%zz"))
            seen += traceback.format_exception(refused.value)
        text = "\n".join(f"{each} {each!r}" for each in seen) + caplog.text
        assert "127.0.0.1" in text
        assert PASSWORD not in text
        assert PASSWORD[::-1] not in text

    @pytest.mark.parametrize(
        "option",
        ["ttl=0", "ttl=soon", "ttl=nan", "timeout=-1", "timeout=inf", "prefix=%00", "prefix=" + "x" * 201],
    )
    def test_settings_are_checked(self, server, option):
        """An unusable setting is BadConfig, before anything is opened."""
        with pytest.raises(BadConfig, match=option.partition("=")[0]):
            connect(f"{server.url}{'&' if '?' in server.url else '?'}{option}")

    def test_prefixes_separate(self, server):
        """Services with different prefixes do not see each other's locks; those with the same do."""
        with connect(server.url, prefix="one/") as one, connect(server.at(prefix="two/")) as two:
            with connect(server.at(prefix="one/")) as again, one.lock("a").acquire(0):
                two.lock("a").acquire(0).release()
                assert again.lock("a").try_acquire() is None

    def test_a_missing_client_is_named_with_its_extra(self, server, monkeypatch):
        """BadConfig says what to install."""
        monkeypatch.setitem(sys.modules, self.client, None)
        with pytest.raises(BadConfig, match=rf"needs {self.client}.*pip install 'laila-kit\[{self.extra}\]'"):
            connect(server.url)


class LeasedLock(ServedLock):
    """Those whose holds end by themselves."""

    def test_a_paused_writer_or_reader_is_overtaken_and_learns_it(self, service, short_lived):
        """SIGSTOP for longer than its lease: the next one has a greater token, and the first one sees its loss."""
        token = short_lived("acquire", "a", SOON)
        short_lived("acquire", "read", SOON, True)
        short_lived.stop()
        with ThreadPoolExecutor(2) as pool:
            hold, over_reader = pool.map(
                lambda name: service.lock(name).acquire(self.freed_within), ("a", "read")
            )
        with hold, over_reader:
            assert hold.token > token
            short_lived.go_on()
            for name in ("a", "read"):
                assert "lease" in short_lived("loss", name)
                assert short_lived("release", name) == "released"
            assert not over_reader.lost
            assert not hold.lost
            assert service.lock("b").try_acquire() is not None
