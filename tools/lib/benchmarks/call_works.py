"""How each call of the group `calls` is timed. Every workload checks what it gets.

A workload fills the store, and then yields its call again and again. What it does between two of them is not timed.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import os
import queue
import statistics
import subprocess
import sys
import threading
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from .call_contender import Calls
from .works import check

Timed = Iterator[Callable[[], object]]
MIN_CALLS = 3
LISTED_SIZE = 100  # bytes of each value in a list or under a prefix
_FILL_BATCH = 1000
_MAX_VERSIONS = 11  # the current one, and those that a store keeps by default
_MAX_CREDENTIAL_NAME = 40
_TIMEOUT = 60.0
_numbers = itertools.count()
_loop = asyncio.Runner()


def milliseconds(workloads: Sequence[Timed], seconds: float) -> list[float]:
    """Return the median time of each workload's calls. They take turns, so that noise slows all of them alike.

    A first call is left out, unless it has taken all the time.
    """
    times: list[list[float]] = [[] for _ in workloads]
    turns = list(zip(workloads, times, strict=True))
    began = time.perf_counter()
    while len(times[0]) <= MIN_CALLS or time.perf_counter() < began + seconds:
        for calls, taken in turns:
            call = next(calls)
            called = time.perf_counter()
            call()
            taken.append(time.perf_counter() - called)
        turns.reverse()
        if len(times[0]) == 1:
            if times[0][0] > 10 * seconds:
                return [1000 * taken[0] for taken in times]
            began = time.perf_counter()
    return [1000 * statistics.median(taken[1:]) for taken in times]


def _name(length: int = 0) -> str:
    return f"n{next(_numbers)}-".ljust(length, "x")


def _values(count: int) -> dict[str, bytes]:
    prefix = _name()
    return {f"{prefix}/{number:06}": os.urandom(LISTED_SIZE) for number in range(count)}


def _stored(client: Calls, size: int) -> tuple[str, bytes]:
    name = _name()
    value = os.urandom(size)
    client.put(name, value)
    return name, value


def _filled(client: Calls, count: int) -> tuple[str, dict[str, bytes]]:
    """Store values, and return them with their prefix."""
    values = _values(count)
    items = list(values.items())
    for start in range(0, count, _FILL_BATCH):
        client.put_many(dict(items[start : start + _FILL_BATCH]))
    return f"{items[0][0].partition('/')[0]}/", values


def _expecting(expected: object, call: Callable[..., object], *arguments: object) -> Callable[[], None]:
    return lambda: check(call(*arguments) == expected, "a call gave a wrong answer")


def _awaited(call: Callable[..., Awaitable[Any]], *arguments: object) -> Any:
    return _loop.get_loop().run_until_complete(call(*arguments))


def put(client: Calls, size: int) -> Timed:
    while True:
        yield partial(client.put, _name(), os.urandom(size))


def get(client: Calls, size: int) -> Timed:
    name, value = _stored(client, size)
    return itertools.repeat(_expecting(value, client.get, name))


def update(client: Calls, size: int) -> Timed:
    name, value = _stored(client, size)
    client.reverse(name)
    check(client.get(name) == value[::-1], "the update was lost")
    return itertools.repeat(partial(client.reverse, name))


def put_list(client: Calls, count: int) -> Timed:
    while True:
        yield partial(client.put_many, _values(count))


def get_list(client: Calls, count: int) -> Timed:
    _, values = _filled(client, count)
    return itertools.repeat(_expecting(list(values.values()), client.get_many, list(values)))


def list_prefix(client: Calls, count: int) -> Timed:
    prefix, values = _filled(client, count)
    return itertools.repeat(_expecting(list(values), client.names, prefix))


def read_prefix(client: Calls, count: int) -> Timed:
    prefix, values = _filled(client, count)
    return itertools.repeat(_expecting(list(values.values()), client.read_prefix, prefix))


def remove_prefix(client: Calls, count: int) -> Timed:
    while True:
        yield _expecting(count, client.remove_prefix, _filled(client, count)[0])


def lock(client: Calls, length: int) -> Timed:
    def cycle() -> None:
        with client.lock(_name(length)):
            pass

    return itertools.repeat(cycle)


def watch(client: Calls, size: int) -> Timed:
    """From the beginning of a write until a thread that watches has the value."""
    name, _ = _stored(client, size)
    changes = client.watch(name)
    seen = queue.SimpleQueue[bytes]()

    def follow() -> None:
        for value in changes:
            seen.put(value)

    def write(value: bytes) -> bytes:
        client.put(name, value)
        return seen.get(timeout=_TIMEOUT)

    threading.Thread(target=follow, daemon=True).start()
    while True:
        time.sleep(0.005)  # the watcher is waiting by then
        value = os.urandom(size)
        yield _expecting(value, write, value)


def artifact(client: Calls, size: int) -> Timed:
    while True:
        text = os.urandom(size // 2).hex()
        yield _expecting(text, client.create_artifact, _name(), text)


def task(client: Calls, size: int) -> Timed:
    while True:
        yield partial(client.run_tasks, [_name()], "x" * size)


def async_put(client: Calls, count: int) -> Timed:
    async def at_once(values: dict[str, bytes]) -> None:
        await asyncio.gather(*itertools.starmap(client.put_async, values.items()))

    while True:
        yield partial(_awaited, at_once, _values(count))


def async_get(client: Calls, count: int) -> Timed:
    async def at_once() -> list[bytes]:
        return await asyncio.gather(*map(client.get_async, values))

    _, values = _filled(client, count)
    return itertools.repeat(_expecting(list(values.values()), _awaited, at_once))


def async_update(client: Calls, size: int) -> Timed:
    return itertools.repeat(partial(_awaited, client.reverse_async, _stored(client, size)[0]))


def async_prefix(client: Calls, count: int) -> Timed:
    prefix, values = _filled(client, count)
    return itertools.repeat(_expecting(list(values.values()), _awaited, client.read_prefix_async, prefix))


def async_lock(client: Calls, length: int) -> Timed:
    async def cycle() -> None:
        async with client.lock_async(_name(length)):
            pass

    return itertools.repeat(partial(_awaited, cycle))


def async_watch(client: Calls, size: int) -> Timed:
    async def write(value: bytes, change: Awaitable[bytes]) -> bytes:
        await client.put_async(name, value)
        return await change

    name, _ = _stored(client, size)
    changes = _awaited(client.watch_async, name)
    while True:
        change = asyncio.ensure_future(anext(changes), loop=_loop.get_loop())
        _awaited(asyncio.sleep, 0.005)
        value = os.urandom(size)
        yield _expecting(value, _awaited, write, value, change)


def async_artifact(client: Calls, size: int) -> Timed:
    while True:
        text = os.urandom(size // 2).hex()
        yield _expecting(text, _awaited, client.create_artifact_async, _name(), text)


def async_result(client: Calls, size: int) -> Timed:
    name = _name()
    client.run_tasks([name], "x" * size)
    return itertools.repeat(_expecting("x" * size, _awaited, client.result_async, name))


def program(client: Calls, size: int) -> Timed:
    name, value = _stored(client, size)
    command = [sys.executable, "-c", client.reader(name)]
    return itertools.repeat(_expecting(value, subprocess.check_output, command))


def command_put(client: Calls, size: int) -> Timed:
    file = Path(_name())
    file.write_bytes(os.urandom(size))
    while True:
        yield partial(client.command, "memorize", "--bytes", f"--file={file}", f"--nickname={_name()}")


def command_get(client: Calls, size: int) -> Timed:
    name, value = _stored(client, size)
    return itertools.repeat(_expecting(value, client.command, "remember", "--bytes", f"--nickname={name}"))


def command_list(client: Calls, count: int) -> Timed:
    client.command("version")  # one without commands need not fill its store
    prefix, _ = _filled(client, count)
    return itertools.repeat(_expecting(count + 1, lambda: client.command("ls", prefix).count(b"\n")))


def command_lock(client: Calls, length: int) -> Timed:
    while True:
        yield _expecting(b"held\n", client.command, "lock", _name(length), "--", "echo", "held")


def command_results(client: Calls, count: int) -> Timed:
    names = [_name() for _ in range(count)]
    client.run_tasks(names, "")
    return itertools.repeat(_expecting(True, lambda: names[-1].encode() in client.command("results")))


def command_backup(client: Calls, count: int) -> Timed:
    client.command("version")
    _filled(client, count)
    while True:
        yield partial(client.command, "backup", "create", _name())


def _replaced(client: Calls, size: int, versions: int = 2) -> tuple[str, str]:
    """Save versions of an artifact, and return its name and the text of the first."""
    client.require_repairs()
    name = _name()
    texts = [client.create_artifact(name, os.urandom(size // 2).hex()) for _ in range(versions)]
    return name, texts[0]


def _artifacts(client: Calls, count: int) -> tuple[str, list[str]]:
    """Save artifacts, and return their prefix and their names."""
    client.require_repairs()
    prefix = _name()
    names = [f"{prefix}{number:06}" for number in range(count)]
    for name in names:
        client.create_artifact(name, name)
    return prefix, names


def _finished(client: Calls, size: int) -> str:
    client.require_repairs()
    name = _name()
    client.run_tasks([name], "x" * size)
    return name


def earlier_version(client: Calls, size: int) -> Timed:
    name, text = _replaced(client, size)
    return itertools.repeat(_expecting(text, client.load_version, name, 1))


def async_earlier_version(client: Calls, size: int) -> Timed:
    name, text = _replaced(client, size)
    return itertools.repeat(_expecting(text, _awaited, client.load_version_async, name, 1))


def history(client: Calls, versions: int) -> Timed:
    name, _ = _replaced(client, LISTED_SIZE, versions)
    return itertools.repeat(_expecting(min(versions, _MAX_VERSIONS), client.count_versions, name))


def revert(client: Calls, size: int) -> Timed:
    name, _ = _replaced(client, size)
    for current in itertools.count(2):
        yield _expecting(current + 1, client.revert, name, current - 1)


def artifact_names(client: Calls, count: int) -> Timed:
    prefix, names = _artifacts(client, count)
    return itertools.repeat(_expecting(names, client.artifact_names, prefix))


def rerun_task(client: Calls, size: int) -> Timed:
    while True:
        yield _expecting(True, client.rerun_task, _finished(client, size))


def remove_task(client: Calls, size: int) -> Timed:
    while True:
        yield _expecting(True, client.remove_task, _finished(client, size))


def embedded_put(client: Calls, size: int) -> Timed:
    client.require_repairs()
    return put(client.embedded(_name()), size)


def embedded_get(client: Calls, size: int) -> Timed:
    client.require_repairs()
    return get(client.embedded(_name()), size)


def command_applications(client: Calls, count: int) -> Timed:
    client.require_repairs()
    _filled(client, count)
    return itertools.repeat(_expecting(True, lambda: b"\nbench " in client.command("applications")))


def command_largest(client: Calls, count: int) -> Timed:
    client.require_repairs()
    _filled(client, count)
    return itertools.repeat(_expecting(21, lambda: client.command("largest").count(b"\n")))


def command_locks(client: Calls, count: int) -> Timed:
    client.require_repairs()
    prefix = _name()
    with contextlib.ExitStack() as holds:
        for number in range(count):
            holds.enter_context(client.lock(f"{prefix}{number}"))
        while True:
            yield _expecting(count, lambda: client.command("locks").count(prefix.encode()))


def command_artifacts(client: Calls, count: int) -> Timed:
    prefix, _ = _artifacts(client, count)
    return itertools.repeat(
        _expecting(count + 1, lambda: client.command("artifact", "ls", prefix).count(b"\n"))
    )


def command_credential(client: Calls, length: int) -> Timed:
    """Create a credential and revoke it."""

    def cycle(name: str) -> None:
        client.issue_credential(name)
        check(b"revoked" in client.command("credential", "revoke", name), "it was not revoked")

    client.require_repairs()
    while True:
        yield partial(cycle, _name(min(length, _MAX_CREDENTIAL_NAME)))


WORKS: dict[str, Callable[[Calls, int], Timed]] = {
    work.__name__: work
    for work in (
        put, get, update, put_list, get_list, list_prefix, read_prefix, remove_prefix, lock, watch, artifact, task,
        async_put, async_get, async_update, async_prefix, async_lock, async_watch, async_artifact, async_result,
        program, command_put, command_get, command_list, command_lock, command_results, command_backup,
        earlier_version, async_earlier_version, history, revert, artifact_names, rerun_task, remove_task, embedded_put,
        embedded_get, command_applications, command_largest, command_locks, command_artifacts, command_credential,
    )
}  # fmt: skip
