"""An exception at any line of a call reaches the program, and leaves the connection usable."""

import asyncio
import itertools
import threading
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

import laila
from laila import constant
from laila.net.transport.link import Link
from laila.net.transport.tls import TlsStream
from laila.net.wire import messages
from laila.system import call_log
from tests.support.effort import amount
from tests.support.signals import TimeLimit, at_line, lines_of, noted, on_signal, sample, signal_at, tracing
from tests.support.waiting import wait_until

__all__ = ["on_signal"]
pytestmark = pytest.mark.real


def entries(connection):
    def work():
        before = connection.update("visits", lambda count: count + 1, default=0, timeout=30).data
        connection.memorize(constant(before, nickname="plain")).wait()
        assert connection.remember("plain").data == before

    return work


def prefixes(connection):
    def work():
        connection.memorize(constant(1, nickname="under/one")).wait()
        assert connection.remember(prefix="under/").data == [1]
        assert connection.forget(prefix="under/").data == 1

    return work


def locks(connection):
    def work():
        with connection.lock("report", timeout=8, ttl=600) as hold:  # its lease would outlast the test
            hold.check()

    return work


def artifacts(connection):
    name = uuid.uuid4().hex

    def work():
        connection.artifacts.create(name, "first")
        connection.artifacts.add(name, "second")
        assert len(connection.artifacts.load(name).texts) == 2

    return work


def tasks(connection):
    agent = connection.agent(expiry=600).start_heartbeat()
    unfinished = [uuid.uuid4().hex]

    def work():
        task = unfinished[0]
        if agent.get_result(task) is None:
            agent.release_task(task)  # the exception may have come between the two calls
            assert agent.claim_task(task) or "closed" in repr(agent)
            agent.publish_result(task, {"ok": True})
        assert agent.wait_result(task)["result"] == {"ok": True}
        unfinished[0] = uuid.uuid4().hex

    return work


def worker(connection):
    agent = connection.agent(expiry=600)
    unfinished = [uuid.uuid4().hex]

    def work():
        assert agent.run(lambda _: {"ok": True}, unfinished, retry_delay=0).finished == 1
        unfinished[0] = uuid.uuid4().hex

    return work


# For a worker, any other exception within the call of its function is the failure of a task.
CASES = [(worker, KeyboardInterrupt)]
CASES += itertools.product([entries, prefixes, locks, artifacts, tasks], [TimeLimit, KeyboardInterrupt])


@pytest.mark.parametrize(("calls", "kind"), CASES)
def test_an_exception_at_any_line_reaches_the_program_and_blocks_nothing(
    store, on_signal, calls, kind, monkeypatch
):
    def interrupt(*_):
        raise kind

    monkeypatch.setattr("laila.entries.turns.PATIENCE", 0.02)
    monkeypatch.setattr("laila.system.runtime.interrupts.RECENT", 0.0)
    on_signal(interrupt)
    interruptions = 0
    with store.connect() as connection:
        work = calls(connection)
        work()
        lines = sample(lines_of(work))
        for line in lines:
            sent = []
            try:
                at_line(line, work, sent)
            except kind:
                interruptions += 1
            else:
                assert not sent, f"the exception at {line} was swallowed"
            with noted(line):
                work()
    assert interruptions > len(lines) / 2


@pytest.mark.parametrize("store", ["node"], indirect=True)
def test_an_exception_while_a_granted_lock_is_logged_leaves_it_free(store, on_signal):
    def interrupt(*_):
        raise TimeLimit

    on_signal(interrupt)
    with store.connect() as connection:
        work = locks(connection)
        lines = [line for line in lines_of(work) if line[0] == call_log.__file__]
        assert lines
        for line in lines:
            with suppress(TimeLimit):
                at_line(line, work, [])
            with noted(line):
                work()


@pytest.mark.parametrize("store", ["node"], indirect=True)
@pytest.mark.filterwarnings(
    "ignore:coroutine .* was never awaited"
)  # the exception may come just before the `await`
def test_an_exception_at_any_line_of_async_with_leaves_the_lock_free(store, on_signal):
    def interrupt(*_):
        raise TimeLimit

    async def work():
        async with connection.lock("of a task", timeout=8, ttl=600):
            pass

    async def interrupt_each_line():
        await work()
        lines = set()
        with tracing(lines.add):
            await work()
        interruptions = 0
        for line in sorted(lines):
            try:
                with signal_at(line, []):
                    await work()
            except TimeLimit:
                interruptions += 1
            with noted(line):
                await work()
        assert interruptions > len(lines) / 2

    on_signal(interrupt)
    with store.connect() as connection:
        asyncio.run(interrupt_each_line())


def test_an_exception_while_an_answer_is_decoded_is_not_blamed_on_the_node(on_signal):
    def interrupt(*_):
        raise TimeLimit

    def decode():
        messages.unpack(b"\x01")

    on_signal(interrupt)
    lines = lines_of(decode)
    assert lines
    for line in lines:
        with pytest.raises(TimeLimit):
            at_line(line, decode, [])


@pytest.mark.parametrize("calls", [entries, locks, artifacts, tasks])
def test_a_signal_handler_can_use_the_connection_or_is_told_why_not(store, on_signal, calls):
    outcomes = []

    def use(*_):
        for call in (
            lambda: connection.memorize(constant(1, nickname="from the handler")).wait(30),
            lambda: connection.lock("of the handler").acquire(30).release(),
            lambda: connection.artifacts.exists("plan"),
        ):
            try:
                call()
                outcomes.append("done")
            except RuntimeError as error:
                outcomes.append(str(error))

    on_signal(use)
    with store.connect() as connection:
        work = calls(connection)
        work()
        for line in sample(lines_of(work)):
            with noted(line):
                at_line(line, work, [])
    assert "done" in outcomes
    assert [one for one in outcomes if one != "done" and "a signal handler cannot wait" not in one] == []


@pytest.mark.parametrize("calls", [entries, locks, artifacts, tasks])
def test_a_signal_handler_can_close_the_connection(store, on_signal, calls):
    on_signal(lambda *_: connection.close())
    with store.connect() as connection:
        work = calls(connection)
        work()
        lines = sample(lines_of(work))[: amount(6, 30)]
    for line in lines:
        with store.connect() as connection, noted(line):
            work = calls(connection)
            work()
            sent = []
            try:
                at_line(line, work, sent)
            except laila.LailaError as error:
                assert "closed" in str(error), line  # noqa: PT017  the call may also end before the connection
            if sent:
                wait_until(lambda: "closed" in repr(connection), "the connection to be closed")
    wait_until(lambda: not any(thread.name == "laila-close" for thread in threading.enumerate()), "its end")


@pytest.mark.parametrize("store", ["node"], indirect=True)
def test_a_signal_cannot_end_the_link_on_which_other_threads_write(store, monkeypatch):
    reads = []
    decrypt_into = TlsStream.decrypt_into

    def recorded(*arguments):
        reads.append(threading.current_thread())
        return decrypt_into(*arguments)

    def reads_the_link():
        reads.clear()
        for _ in range(50):
            connection.remember("read").wait()
        return threading.main_thread() in reads

    monkeypatch.setattr(TlsStream, "decrypt_into", recorded)
    with store.connect() as connection, ThreadPoolExecutor(1) as other:
        connection.memorize(constant(1, nickname="read")).wait()
        assert reads_the_link()
        other.submit(connection.update, "other", abs, default=0).result()
        assert not reads_the_link()


def test_only_a_future_that_has_failed_has_a_finalizer(store):
    """Python drops an exception that a signal handler raises there."""
    with store.connect() as connection:
        futures = [connection.exists("absent"), connection.remember("absent")]
        assert [future.exception is None for future in futures] == [True, False]
    assert not hasattr(futures[0], "__del__")


@pytest.mark.parametrize("store", ["node"], indirect=True)
def test_a_write_right_after_an_interrupted_send_is_not_left_in_doubt(store, monkeypatch):
    """The I/O thread closes the torn link a moment later. Until then the node could not decrypt what it sends."""
    interrupted = Link.interrupted
    send = TlsStream.send
    torn = []

    def close_late(link, error):
        time.sleep(0.3)
        interrupted(link, error)

    def tear_once(stream, session=None):
        if stream in torn:
            session.output()
            return True
        if not torn and threading.current_thread() is threading.main_thread():
            torn.append(stream)
            raise TimeLimit
        return send(stream, session)

    def is_torn():
        with suppress(TimeLimit):
            connection.exists("other").wait()
        return torn

    with store.connect() as connection:
        connection.memorize(constant(0, nickname="torn")).wait()
        monkeypatch.setattr(Link, "interrupted", close_late)
        monkeypatch.setattr(TlsStream, "send", tear_once)
        wait_until(is_torn, "a call that its caller sends")
        connection.memorize(constant(1, nickname="torn")).wait()
        assert connection.remember("torn").data == 1
