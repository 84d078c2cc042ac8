"""Futures in `concurrent.futures`, asyncio and anyio; and futures and entries that are taken for their values."""

from __future__ import annotations

import asyncio
import concurrent.futures as standard
import operator
import threading
from collections.abc import Callable, Iterator
from typing import Any

import anyio
import numpy as np
import pytest

import laila
from laila.errors import BadValue, EntryNotFound, UnsupportedType
from laila.macros.defaults import DefaultPolicy
from laila.net.futures import Future, FutureGroup
from laila.peering.peer import Peer
from tests.peering.support import SECRET, node

BACKENDS = pytest.mark.parametrize("backend", ["asyncio", "trio"])


@pytest.fixture(scope="module")
def peer() -> Iterator[Peer]:
    """A peer that has the numbers from 0 to 19 under their own names."""
    with node("a") as (a, _), node("b") as (b, port):
        b.memorize([laila.constant(n, nickname=str(n)) for n in range(20)]).wait(60)
        yield a.peers[a.communication.add_tcpip_peer("127.0.0.1", port.port, SECRET)]


def ended(value: object = None, error: Exception | None = None) -> Future:
    future = Future()
    future.resolve(value) if error is None else future.reject(error)
    return future


def soon(call: Callable[..., object], *arguments: object) -> None:
    threading.Timer(0.02, call, arguments).start()


# ---- concurrent.futures ----


def test_wait_and_as_completed_take_calls_over_a_link(peer: Peer) -> None:
    calls = [peer.remember(nickname=str(n)) for n in range(20)]
    assert standard.wait(calls, 60) == (set(calls), set())
    assert all(call.done for call in calls)
    calls = [peer.remember(nickname=str(n)) for n in range(20)]
    assert sorted(call.data for call in standard.as_completed(calls, 60)) == list(range(20))


@pytest.mark.parametrize("when", [standard.FIRST_COMPLETED, standard.FIRST_EXCEPTION, standard.ALL_COMPLETED])
def test_wait_without_time_sorts_the_futures_and_leaves_nothing_behind(when: str) -> None:
    good, bad, pending = ended(1), ended(error=EntryNotFound("gone")), Future()
    assert standard.wait([good, bad, pending], 0, when) == ({good, bad}, {pending})
    assert not pending._callbacks
    assert not bad._observed


def test_wait_returns_at_the_first_error_and_not_before() -> None:
    good, bad, pending = ended(1), Future(), Future()
    soon(bad.reject, EntryNotFound("gone"))
    assert standard.wait([good, bad, pending], None, standard.FIRST_EXCEPTION) == ({good, bad}, {pending})


def test_wait_takes_standard_futures_and_groups_too() -> None:
    first, second = Future(), Future()
    group = FutureGroup([first, ended(), second])
    with standard.ThreadPoolExecutor(1) as executor:
        assert standard.wait([group], 0).not_done == {group}
        other = executor.submit(first.resolve, 1)
        assert standard.wait([group, other], 60, standard.FIRST_COMPLETED).done == {other}
        soon(second.resolve, 2)
        assert standard.wait([group, other], 60).done == {group, other}


def test_as_completed_follows_the_order_of_the_ends() -> None:
    futures = [Future() for _ in range(3)]
    futures[2].resolve(2)
    order = standard.as_completed(futures, 60)
    for number in (2, 0, 1):
        if not futures[number].done:
            soon(futures[number].resolve, number)
        assert next(order) is futures[number]
    with pytest.raises(TimeoutError):
        next(standard.as_completed([Future()], 0.01))


def test_every_kind_of_wait_hands_the_link_to_the_io_thread_even_in_trio() -> None:
    """Else a request stays in its batch, and its answer unread, until the next patrol."""

    class Link:
        def drive(self, future: Future, deadline: float | None) -> None:
            assert deadline == 0.0
            future.resolve(1)

    async def awaited(future: Any) -> None:
        with anyio.fail_after(30):
            await future

    for wait in (
        lambda future: standard.wait([future], 0),
        lambda future: standard.wait([FutureGroup([future])], 0),
        lambda future: anyio.run(awaited, future),
        lambda future: anyio.run(awaited, future, backend="trio"),
    ):
        future = Future()
        future.driver = Link()
        wait(future)
        assert future.done


# ---- asyncio ----


def test_asyncio_runs_calls_as_tasks(peer: Peer) -> None:
    def calls() -> list[Any]:
        return [peer.remember(nickname=str(n)) for n in range(3)]

    async def main() -> None:
        for start in (asyncio.create_task, asyncio.ensure_future, asyncio.shield):
            assert [(await task).data for task in list(map(start, calls()))] == [0, 1, 2]
        assert [entry.data for entry in await asyncio.gather(*calls())] == [0, 1, 2]
        assert (await asyncio.wait_for(calls()[1], 60)).data == 1
        assert {(await one).data for one in asyncio.as_completed(calls())} == {0, 1, 2}
        done, _ = await asyncio.wait(map(asyncio.create_task, calls()))
        assert {task.result().data for task in done} == {0, 1, 2}
        async with asyncio.TaskGroup() as group:
            task = group.create_task(FutureGroup(calls()))
            assert "FutureGroup" in repr(task)
        assert [entry.data for entry in task.result()] == [0, 1, 2]
        with pytest.raises(EntryNotFound):
            await asyncio.create_task(peer.remember("nothing"))
        with pytest.raises(TypeError, match="use tasks explicitly"):
            await asyncio.wait(calls())

    asyncio.run(main(), debug=True)
    assert asyncio.run(calls()[2]).data == 2


@pytest.mark.parametrize("started", [False, True])
def test_a_cancelled_task_leaves_the_future_to_other_tasks(started: bool) -> None:
    async def main() -> None:
        future: Any = Future()
        cancelled, other = asyncio.create_task(future), asyncio.create_task(future)
        if started:
            await asyncio.sleep(0)
        cancelled.cancel()
        with pytest.raises(asyncio.CancelledError):
            await cancelled
        assert len(future._callbacks) == 1
        soon(future.resolve, (1, 2))
        assert await other == await future == (1, 2)

    asyncio.run(main())


# ---- anyio ----


@BACKENDS
def test_anyio_awaits_calls_groups_and_guarantees(peer: Peer, backend: str) -> None:
    async def main() -> None:
        assert (await peer.remember(nickname="3")).data == 3
        assert await FutureGroup([peer.exists(nickname="3"), peer.exists("nothing")]) == [True, False]
        async with anyio.create_task_group() as group:
            group.start_soon(peer.memorize, laila.constant(backend, nickname="backend"))
        async with laila.guarantee_async:
            call = peer.remember(nickname="backend")
        assert call.done
        assert call.data == backend
        with pytest.raises(EntryNotFound):
            async with laila.guarantee_async:
                peer.remember("nothing")

    anyio.run(main, backend=backend)


@BACKENDS
def test_a_cancel_scope_ends_the_wait_and_not_the_call(backend: str) -> None:
    future, late = Future(), Future()

    async def main() -> None:
        for waited in (future, late, FutureGroup([Future()])):
            with anyio.move_on_after(0.01) as scope:
                await waited
            assert scope.cancelled_caught
        await anyio.sleep(0)
        assert not future._callbacks
        soon(future.resolve, 5)
        assert await future == 5

    anyio.run(main, backend=backend)
    late.resolve(1)  # after the end of the loop


def test_a_guarantee_does_not_take_the_result_of_a_call() -> None:
    """Taking it would cost `data` a copy of each large value."""

    async def main() -> None:
        async with laila.guarantee_async:
            laila.memorize(laila.constant(np.ones(10_000), nickname="ones"))
            assert laila.remember(nickname="ones").data.sum() == 10_000

    with DefaultPolicy() as policy, laila.using(policy):
        asyncio.run(main())


# ---- taken for the value ----

MISTAKES: dict[str, Callable[[Any], object]] = {
    "index": lambda x: x["a"],
    "assign": lambda x: operator.setitem(x, 0, 1),
    "iterate": lambda x: list(x),
    "contains": lambda x: 1 in x,
    "join": lambda x: ",".join(x),
    "dict": dict,
    "add": lambda x: x + 1,
    "multiply": lambda x: 2.0 * x,
    "negate": operator.neg,
    "compare": lambda x: x > 1,
    "int": int,
    "float": float,
    "range": range,
    "format": lambda x: f"{x:.2f}",
    "asarray": np.asarray,
    "ufunc": lambda x: np.ones(2) @ x,
    "mean": np.mean,
    "shape": lambda x: x.shape,
    "items": lambda x: x.items(),
    "constant": laila.constant,
    "nested": lambda x: laila.variable({"a": [x]}),
}


@pytest.mark.parametrize("mistake", MISTAKES)
def test_a_future_or_an_entry_used_as_a_value_names_data(mistake: str) -> None:
    with DefaultPolicy() as policy:
        entry = laila.constant(1)
        for wrong in (policy.memorize(entry), entry):
            with pytest.raises((TypeError, AttributeError), match=r"its `\.data`"):
                MISTAKES[mistake](wrong)


def test_the_verbs_say_what_to_do_with_a_future() -> None:
    with DefaultPolicy() as policy:
        call = policy.memorize(laila.constant(1))
        for verb in (policy.memorize, policy.remember, policy.forget):
            for given in (call, [call]):
                with pytest.raises(BadValue, match=r"\.data"):
                    verb(given)
        with pytest.raises(TypeError, match=r"`\.data` has the answer"):
            bool(policy.exists("nothing"))
        with pytest.raises(UnsupportedType, match=r"value\['a'\] is a laila CallFuture"):
            laila.constant({"a": call})


def test_futures_and_entries_stay_ordinary_objects() -> None:
    with DefaultPolicy() as policy:
        entries = [laila.constant(1), laila.constant(2)]
        call = policy.memorize(entries)
        assert len(call) == 2
        for one in (call, entries[0]):
            assert one
            assert f"{one}" == repr(one)
            assert not hasattr(one, "shape")
            assert one in {one}
        assert np.array(entries, dtype=object)[1] is entries[1]
        assert not FutureGroup([])


def test_a_list_is_extended_by_a_group_or_a_manifest() -> None:
    future, found = Future(), []
    found += FutureGroup([future])
    found += laila.manifest({"a": "id"})
    assert found == [future, "id"]
