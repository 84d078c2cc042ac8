"""The artifact workloads. Each runs in its own process, checks the contents, and returns its results by metric."""

from __future__ import annotations

import functools
import gc
import os
import shutil
import statistics
import time
import zlib
from collections.abc import Callable
from pathlib import Path
from typing import Any

from . import memory
from .artifact_contender import ArtifactContender, CachingContender
from .laila_artifacts import AGENT, Laila
from .works import MIB, SLOW_ROUNDS, Numbers, check, rate

LARGE = 64 * MIB
PIECES = 16
ROUNDS = 4
APPENDS = 1000
BLOCKS = 1000
COPIES = 1500
MISSES = 300
KIB = 1024
VECTORS = (5000, 768)


def record(number: int, size: int) -> str:
    """Return a string of `size` characters that is unique to `number`."""
    return f"{number:08d} ".ljust(size, "x")


def large(contender: ArtifactContender, folder: Path, seconds: float) -> Numbers:
    """64 MiB in one block."""
    return bulk(contender, folder, "large", 1)


def pieces(contender: ArtifactContender, folder: Path, seconds: float) -> Numbers:
    """64 MiB in PIECES blocks."""
    return bulk(contender, folder, "pieces", PIECES)


def bulk(contender: ArtifactContender, folder: Path, work: str, count: int) -> Numbers:
    """Measure MB/s and peak memory for saving 64 MiB (create, sign, no fsync), and for loading and verifying it.

    Memory is measured in the first round, relative to the resident size before the data was created, in multiples of
    the data size. The caller's copy counts as 1, and so do the pages of a mapped file. Speed is the median of the
    remaining rounds.
    """
    path = folder / "bulk.maif"
    contender.save(path, [bytes(KIB)])
    contender.verify(path)
    gc.collect()
    idle = memory.resident(os.getpid())
    peaks: Numbers = {}
    rates: dict[str, list[float]] = {"save": [], "verify": []}

    def timed(name: str, operation: Callable[[], object]) -> None:
        gc.collect()
        memory.reset_peak(os.getpid())
        begin = time.perf_counter()
        operation()
        rates[name].append(LARGE / 1e6 / (time.perf_counter() - begin))
        peaks.setdefault(f"{work}.{name}.peak", (memory.peak(os.getpid()) - idle) / LARGE)

    begin = time.perf_counter()
    for _ in range(ROUNDS):
        path.unlink()  # before it is written back, so that the disk is not measured
        data = [os.urandom(LARGE // count) for _ in range(count)]
        checksums = [zlib.crc32(block) for block in data]
        timed("save", functools.partial(contender.save, path, data))
        data.clear()
        timed("verify", functools.partial(contender.verify, path))
        check([zlib.crc32(block) for block in contender.contents(path)] == checksums, "64 MiB")
        if time.perf_counter() - begin > SLOW_ROUNDS:
            break
    return {f"{work}.{name}": statistics.median(each[1:] or each) for name, each in rates.items()} | peaks


def small(contender: ArtifactContender, folder: Path, seconds: float) -> Numbers:
    """Measure milliseconds to create, sign and durably save 1 KiB of text, overwriting the previous file."""
    path = folder / "small.maif"
    text = record(0, KIB)
    contender.save_durably(path, text)
    check(contender.contents(path) == [text.encode()], "1 KiB of text")
    contender.verify(path)
    rate(lambda: contender.save_durably(path, text), seconds / 5)
    return {"small.ms": 1000 / rate(lambda: contender.save_durably(path, text), 2 * seconds)}


def appends(contender: ArtifactContender, folder: Path, seconds: float) -> Numbers:
    """Measure seconds for 1,000 cycles of loading, appending 200 characters, and saving durably."""
    path = folder / "appends.maif"
    texts = [record(number, 200) for number in range(APPENDS)]
    begin = time.perf_counter()
    for text in texts:
        contender.append(path, text)
    took = time.perf_counter() - begin
    contender.verify(path)
    check(contender.contents(path) == [text.encode() for text in texts], "1,000 appends")
    return {"appends.seconds": took}


def embeddings(contender: Laila, folder: Path, seconds: float) -> Numbers:
    """Measure MB per second of processor time for adding 15 MB of vectors: as an array, its rows, and lists."""
    import numpy as np

    array = np.random.default_rng(1).random(VECTORS, dtype="float32")
    numbers: Numbers = {}
    for form, vectors in (("array", array), ("rows", list(array)), ("lists", array.tolist())):
        times = []
        for _ in range(ROUNDS):
            artifact = contender.library.create_maif(AGENT)
            begin = time.process_time()
            artifact.add_embeddings(vectors)
            times.append(time.process_time() - begin)
            check(np.array_equal(artifact.get_content_list()[0]["content"], array), "15 MB of vectors")
        numbers[f"embeddings.{form}"] = array.nbytes / 1e6 / statistics.median(times)
    return numbers


def blocks(contender: ArtifactContender, folder: Path, seconds: float) -> Numbers:
    """Measure blocks per second for 1,000 blocks of 1 KiB: saving them, loading and verifying them, and both."""
    path = folder / "blocks.maif"
    data = [record(number, KIB).encode() for number in range(BLOCKS)]
    contender.save(path, data)
    check(contender.contents(path) == data, "1,000 blocks")
    times: list[tuple[float, float]] = []
    begin = time.perf_counter()
    while len(times) < ROUNDS and time.perf_counter() - begin < SLOW_ROUNDS:
        path.unlink()
        started = time.perf_counter()
        contender.save(path, data)
        saved = time.perf_counter()
        contender.verify(path)
        times.append((saved - started, time.perf_counter() - saved))
    save, verify = (statistics.median(column) for column in zip(*times, strict=True))
    return {
        "blocks.both": BLOCKS / statistics.median(sum(each) for each in times),
        "blocks.save": BLOCKS / save,
        "blocks.verify": BLOCKS / verify,
    }


def cached(contender: CachingContender, folder: Path, seconds: float) -> Numbers:
    """Measure milliseconds to load an unchanged 64 MiB artifact from the cache, then test a corrupted cache."""
    shared = folder / "shared"
    cache = folder / "cache"
    for each in (shared, cache):
        each.mkdir()
    text = os.urandom(LARGE // 2).hex()
    contender.publish(shared, cache, text)
    check(contender.cached_text() == text, "64 MiB from the cache")
    number = {"cached.ms": 1000 / rate(contender.load_cached, seconds)}
    damage(cache)
    check(contender.cached_text() == text, "64 MiB from a cache with one corrupted byte")
    shutil.rmtree(shared)
    return number


def misses(contender: Laila, folder: Path, seconds: float) -> Numbers:
    """Measure the mean processor time of a miss, in an empty cache and in a full one, whose evictions count too."""
    from laila import SharedArtifactStore

    times = []
    with SharedArtifactStore(folder / "shared", folder / "cache", cache_bytes=COPIES * 4 * KIB) as store:
        for number in range(COPIES + MISSES):
            store.create("status", str(number))
            begin = time.process_time()
            loaded = store.load_cached("status")
            times.append(1000 * (time.process_time() - begin))
            check(loaded.texts == [str(number)], "the latest version through the cache")
    empty = statistics.mean(times[:MISSES])
    full = statistics.mean(times[-MISSES:])
    return {"misses.empty": empty, "misses.full": full, "misses.growth": full / empty}


def damage(cache: Path) -> None:
    """Flip a bit in the middle of the large file in `cache`, keeping its size and timestamps."""
    found = [path for path in cache.rglob("*") if path.is_file() and path.stat().st_size >= LARGE]
    check(len(found) >= 1, "the cache holds no file of 64 MiB")
    for path in found:
        status = path.stat()
        path.chmod(0o600)
        with path.open("r+b") as file:
            file.seek(LARGE // 2)
            before = file.read(1)
            file.seek(LARGE // 2)
            file.write(bytes([before[0] ^ 1]))
        path.chmod(status.st_mode)
        os.utime(path, ns=(status.st_atime_ns, status.st_mtime_ns))


WORKS: dict[str, Callable[[Any, Path, float], Numbers]] = {
    "large": large,
    "pieces": pieces,
    "small": small,
    "appends": appends,
    "blocks": blocks,
    "cached": cached,
    "misses": misses,
    "embeddings": embeddings,
}
