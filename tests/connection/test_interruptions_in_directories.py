"""An exception at any line of a call on a directory leaves its locks free. No lease ends them there."""

import fcntl
import gc
import os
import signal
import weakref
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest

import laila
from laila.locks import connect
from laila.locks.waiters import WaiterThread
from laila.maif import create_maif
from laila.system.files import staging
from tests.support.signals import BLOCKS, at_line, at_place, lines_of, noted, on_signal, places_in, sample
from tests.support.waiting import wait_until

__all__ = ["on_signal"]
pytestmark = [pytest.mark.real, pytest.mark.linux]


def assert_free(path):
    with path.open("rb") as file:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)


@contextmanager
def lock(directory):
    def work():
        with service.lock("report", timeout=5) as hold:
            hold.check()
            holds.append(hold)

    holds = []  # as a program's variable keeps the last one
    with connect(str(directory)) as service:
        yield work, lambda: assert_free(directory / "report.lock")


@contextmanager
def edit(directory):
    def work():
        with store.edit("plan"):
            pass

    with laila.SharedArtifactStore(directory, timeout=5) as store:
        store.create("plan", "first")
        yield work, lambda: assert_free(directory / "plan.lock")


@contextmanager
def save(directory):
    def work():
        artifact = create_maif("planner")
        artifact.add_text("Ship on Friday")
        store.save("plan", artifact)

    with laila.SharedArtifactStore(directory, timeout=5) as store:
        yield work, lambda: assert_free(directory / "plan.lock")


@contextmanager
def embedded(directory):
    def work():
        connection.update("visits", lambda count: count + 1, default=0, timeout=30)

    def check():
        other.submit(work).result()
        (path,) = directory.rglob(".laila/lock")
        assert_free(path)

    with laila.connect(f"{directory}/data?application=shop") as connection, ThreadPoolExecutor(1) as other:
        yield work, check


@pytest.fixture
def directory(tmp_path):
    """An exception between `os.open` and the next line loses a descriptor. Python cannot prevent that."""
    yield tmp_path
    gc.collect()
    for descriptor in Path("/proc/self/fd").iterdir():
        if descriptor.resolve().is_relative_to(tmp_path):
            os.close(int(descriptor.name))


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")  # the member was about to start it
@pytest.mark.parametrize("kind", [KeyboardInterrupt, TimeoutError])
@pytest.mark.parametrize("calls", [lock, edit, save, embedded])
def test_an_exception_at_any_line_reaches_the_program_and_leaves_the_locks_free(
    directory, on_signal, calls, kind, monkeypatch
):
    def interrupt(*_):
        raise kind

    monkeypatch.setattr("laila.system.runtime.interrupts.RECENT", 0.0)
    on_signal(interrupt)
    interruptions = 0
    with calls(directory) as (work, check):
        work()
        lines = sample(lines_of(work))
        for line in lines:
            sent = []
            try:
                at_line(line, work, sent)
            except kind:
                interruptions += 1
                with noted(line):
                    check()  # while the traceback lives, as it does in a notebook
            else:
                assert not sent, f"the exception at {line} was swallowed"
            with noted(line):
                work()
    assert interruptions > len(lines) / 2


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")  # as above
@pytest.mark.parametrize("calls", [edit, save, embedded])
def test_an_exception_as_a_block_begins_or_ends_leaves_the_locks_free(
    directory, on_signal, calls, monkeypatch
):
    def interrupt(*_):
        raise KeyboardInterrupt

    monkeypatch.setattr("laila.system.runtime.interrupts.RECENT", 0.0)
    on_signal(interrupt)
    interruptions = 0
    with calls(directory) as (work, check):
        work()
        places = places_in(BLOCKS, work)
        for place in places:
            with noted(place):
                try:
                    at_place(BLOCKS, place, work)
                except KeyboardInterrupt:
                    interruptions += 1
                    check()
                    work()  # as the clean-up of a program would
                work()
                assert staging._guards == []  # one that stayed would catch later saves to its path
    assert interruptions > len(places) / 2


def test_nothing_but_the_service_keeps_a_released_lock_file(tmp_path, monkeypatch):
    """If an interrupt comes just after the file is locked again, it is unlocked by being dropped."""
    monkeypatch.setattr("laila.locks.waiters.IDLE_TIMEOUT", 600)
    monkeypatch.setattr("laila.locks.lock_file_state.RETRY_INTERVAL", 600)
    with connect(str(tmp_path)) as first, connect(str(tmp_path)) as second, ThreadPoolExecutor(1) as other:
        lock = second.lock("report")
        with first.lock("report"):
            waiting = other.submit(lock.acquire, 600)
            wait_until(lambda: lock.state._waiter_thread._requests, "the waiter's request")
        hold = waiting.result()
        file = weakref.ref(hold.file)
        hold.release()
        lock.state._idle.clear()
        wait_until(lambda: file() is None, "the file to be dropped")


def test_the_timeout_error_of_a_signal_handler_ends_the_wait_for_a_lock(tmp_path, on_signal, monkeypatch):
    def interrupt(*_):
        raise TimeoutError("the job's time is up")

    def result(*_):
        signal.raise_signal(signal.SIGUSR1)

    def submit(_thread, request, _shared):
        request.result = result

    monkeypatch.setattr(WaiterThread, "submit", submit)
    on_signal(interrupt)
    with connect(str(tmp_path)) as holder, connect(str(tmp_path)) as waiter, holder.lock("report"):
        with pytest.raises(TimeoutError, match="the job's time is up"):
            waiter.lock("report").acquire(1)
