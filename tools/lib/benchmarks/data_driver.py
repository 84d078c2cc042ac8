"""Runs the `data` workloads: `python -m benchmarks.data_driver NAME WORKS BYTES [ADDRESS]`."""

from __future__ import annotations

import ctypes
import gc
import json
import os
import pickle
import statistics
import sys
import time
import zlib
from collections import OrderedDict, defaultdict
from collections.abc import Callable
from typing import Any

import numpy as np

import laila

from . import data_values, memory
from .contender import load
from .data_group import CONTENDERS, LARGE
from .driver import last_work, say
from .processes import begin_child
from .works import Numbers, check

ROUNDS = 3


class Laila:
    """Creates an entry and reads its `data`. `receive` returns the record in writable buffers, as a link does."""

    write = staticmethod(laila.constant)

    def size(self, entry: Any) -> int:
        return entry.record.nbytes

    def read(self, entry: Any) -> Any:
        return entry.data

    def receive(self, entry: Any) -> Any:
        # NumPy copies, because `--against` runs this driver on builds with other internal modules.
        copies = (np.frombuffer(buffer, np.uint8).copy().data for buffer in entry.record.buffers)
        return entry.record.head, tuple(copies)

    def read_received(self, record: Any) -> Any:
        return laila.codec.decode(record)[-1]


class Pickle:
    """Uses `dumps` and `loads`. Out-of-band buffers are not used, because they would alias the original value."""

    size = staticmethod(len)
    read = staticmethod(pickle.loads)
    read_received = read
    receive = staticmethod(bytes)

    def write(self, value: Any) -> bytes:
        return pickle.dumps(value, 5)


class Safetensors(Pickle):
    """`save` and `load` of safetensors.torch, in memory."""

    def __init__(self) -> None:
        import safetensors.torch

        self.torch = safetensors.torch

    def write(self, value: Any) -> bytes:
        self.single = not isinstance(value, dict)
        return self.torch.save({"": value} if self.single else value)

    def read(self, data: bytes) -> Any:
        tensors = self.torch.load(data)
        return tensors[""] if self.single else tensors

    read_received = read


def timed(call: Callable[..., Any], *arguments: Any) -> tuple[Any, float, int]:
    """Call a function, and return its result, the seconds taken, and the peak increase of resident memory in bytes."""
    gc.collect()
    ctypes.CDLL(None).malloc_trim(0)
    memory.reset_peak(os.getpid())
    before = memory.resident(os.getpid())
    began = time.perf_counter()
    result = call(*arguments)
    getattr(type(result), "block_until_ready", id)(result)  # JAX copies in another thread
    return result, time.perf_counter() - began, memory.peak(os.getpid()) - before


def one_type(way: Any, work: str, size: int) -> Numbers:
    """Measure one data type after a small warm-up round: the median times, and the largest memory increase."""
    make, same = data_values.TYPES[work]
    way.read(way.write(make(4096)))
    value, _, _ = timed(make, size)
    gc.freeze()
    times = defaultdict(list)
    rises = defaultdict(list)

    def step(name: str, call: Callable[[Any], Any], argument: Any) -> Any:
        result, seconds, rise = timed(call, argument)
        times[name].append(1000 * seconds)
        rises[name].append(rise)
        return result

    for _ in range(ROUNDS):
        stored = step("write", way.write, value)
        check(same(step("read", way.read, stored), value), work)
        check(same(step("received", way.read_received, way.receive(stored)), value), work)
    nbytes = way.size(stored)
    copies = {f"{work}.{name}.copies": max(each) / nbytes for name, each in rises.items() if work in LARGE}
    return {
        f"{work}.bytes": nbytes,
        **{f"{work}.{n}": statistics.median(t) for n, t in times.items()},
        **copies,
    }


def link(name: str, size: int, address: dict[str, Any]) -> Numbers:
    """Measure MB/s to a peer's memory and back. Raw TLS sends the same number of bytes as one array.

    Raw TLS also copies the array first, but that is not timed. On a virtual machine, memory that was just freed is much
    cheaper to use than other memory, so both contenders must allocate and free the same amounts in the same order.
    """
    client = load(name)()
    client.connect(address)
    value: Any = data_values.state(size) if name == "laila" else data_values.numbers(size // 8)

    def checksums(one: Any) -> list[int]:
        parts = [np.from_dlpack(t) for t in one.values()] if isinstance(one, OrderedDict) else [one]
        return list(map(zlib.crc32, parts))

    expected = checksums(value)
    seconds = defaultdict(list)
    gc.freeze()
    for _ in range(ROUNDS):
        prepared, copying, _ = timed(laila.constant if name == "laila" else np.copy, value)
        copying *= name == "laila"
        key, putting, _ = timed(client.put_array, prepared)
        del prepared
        got, getting, _ = timed(client.get_array, key)
        check(checksums(got) == expected, "the state dict")
        del got
        client.forget(key)
        for metric, took in (("put", putting), ("whole", copying + putting), ("get", getting)):
            seconds[metric].append(took)
    return {f"link.{metric}": size / 1e6 / statistics.median(each) for metric, each in seconds.items()}


if __name__ == "__main__":
    begin_child()
    name = sys.argv[1]
    works = sys.argv[2].split(",")
    size = int(sys.argv[3])
    with last_work():
        if works == ["link"]:
            say(dict(link(name, size, json.loads(sys.argv[4]))))
        else:
            way = CONTENDERS[name].load()()
            say({metric: number for work in works for metric, number in one_type(way, work, size).items()})
