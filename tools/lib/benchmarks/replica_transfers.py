"""Workloads with signed artifacts: small and large saves, and what a comparison and a repair transfer."""

from __future__ import annotations

import contextlib
import gc
import os
import re
import time
import urllib.request
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from dataclasses import dataclass, replace
from functools import partial
from multiprocessing import get_context
from pathlib import Path
from typing import Any
from unittest import mock

from laila.artifacts import Signer, TrustSet, default_identity
from laila.errors import DeadlineExceeded

from . import memory
from .laila_replicas import Artifacts, Laila, artifact_of
from .processes import begin_child
from .replica_contender import DIFFERING, SERVERS
from .replica_internals import MerkleNode, PeerReplica, ReplicaAddresses, VersionFile
from .replica_works import SIZE, Settings, durable, in_turns, middle, run_concurrently
from .works import MIB, Numbers, check

LARGE = 64 * MIB
ROUNDS = 3
PUTS = re.compile(r'^laila_replica_puts_total\{store="store"\} (\S+)$', re.MULTILINE)
FIRST_LOOK = 300.0  # timeout in seconds for a node's initial scan, when it is first asked for its names
LATE = 0.5  # seconds to wait for transfers that finish after a repair returns


class Alone:
    """Direct access to the individual replicas of a store, with a signer for new versions."""

    def __init__(self, contender: Laila) -> None:
        secret = contender.place.secret
        self.signer = Signer.of(default_identity(), secret)
        self.trust = TrustSet.default(secret=secret)
        locations = ReplicaAddresses(self.trust, policy=contender.policy, secret=secret, timeout=FIRST_LOOK)
        self.replicas = [locations.open(where) for where in contender.wheres]
        self.number = contender.store.view.number

    def copy(self, name: str, sequence: int, value: bytes) -> VersionFile:
        """Return a version that is encoded once for all replicas."""
        artifact = artifact_of(value)
        artifact.name_as(name, sequence=sequence)
        return VersionFile.encode(name, artifact, self.signer, self.trust)

    def put(self, number: int, copy: VersionFile) -> object:
        return self.replicas[number].put(copy, self.number)

    def fetch(self, number: int, name: str) -> VersionFile:
        copy = self.replicas[number].fetch(name, self.number)
        assert copy is not None
        return copy

    def found(self, name: str) -> list[Any]:
        """Return what each replica has under `name`."""
        return [replica.stat([name], self.number)[0] for replica in self.replicas]


def signed(contender: Laila, settings: Settings) -> Numbers:
    """Run `durable` and `concurrent` with artifacts, for half the time."""
    client, shorter = Artifacts(contender.place), replace(settings, seconds=settings.seconds / 2)
    client.connect()
    numbers = durable(client, shorter) | run_concurrently(client, shorter)
    return {f"signed.{metric}": value for metric, value in numbers.items()}


def stream(contender: Laila, settings: Settings) -> Numbers:
    """Measure the milliseconds to save 64 MiB, and the first save's peak MiB above idle."""
    alone, store = Alone(contender), contender.store
    store.save("stream", artifact_of(os.urandom(MIB)))  # warm up imports and links
    gc.collect()
    idle = {pid: memory.resident(pid) for pid in (os.getpid(), *settings.pids)}
    value = os.urandom(LARGE)

    def save(turn: int) -> None:
        store.save("stream", artifact_of(value))

    for pid in idle:
        memory.reset_peak(pid)
    save(0)
    settle(alone, "stream")
    client, *nodes = ((memory.peak(pid) - before) / MIB for pid, before in idle.items())
    times = in_turns({"save": save}, 0.0, lambda turn: settle(alone, "stream"), ROUNDS)
    return {"stream.save": middle(times["save"]) * 1000, "stream.client": client, "stream.node": max(nodes)}


def settle(alone: Alone, name: str) -> None:
    """Wait until all replicas have the same version, because a save does not wait for the last one."""
    deadline = time.monotonic() + 60
    while len(set(alone.found(name))) > 1:
        check(time.monotonic() < deadline, "a replica did not get the version that the others have")
        time.sleep(0.01)


def taken(contender: Laila) -> int:
    """Return the number of copies that the nodes have received since they started, including duplicates."""
    came = 0
    for number in range(SERVERS):
        url = f"http://127.0.0.1:{contender.place.other(number)}/metrics"
        with urllib.request.urlopen(url, timeout=10) as answer:  # our own node
            text = answer.read().decode()
        came += int(float(PUTS.search(text)[1]))  # type: ignore[index]  # a node that serves a replica has it
    return came


@dataclass(frozen=True, slots=True)
class Wire:
    """The number of requests sent on each link so far, and the total bytes in both directions."""

    questions: tuple[int, ...]
    bytes: int

    @classmethod
    def now(cls, contender: Laila) -> Wire:
        links = [peer.info() for peer in contender.peers]
        return cls(
            tuple(link.requests_out for link in links), sum(link.bytes_in + link.bytes_out for link in links)
        )


def fill(contender: Laila, alone: Alone, names: int) -> float:
    """Write the same file for each name into every replica, and return the seconds that their initial scan takes."""
    if not (contender.directory(0) / f"{name_of(names - 1)}.maif").exists():
        directories = [contender.directory(number) for number in range(len(alone.replicas))]
        workers = len(os.sched_getaffinity(0))
        shares = [range(first, names, workers) for first in range(workers)]
        with ProcessPoolExecutor(workers, get_context("spawn"), begin_child) as processes:
            list(processes.map(partial(write_files, contender.place.secret, directories), shares))
    begin = time.perf_counter()
    with ThreadPoolExecutor(SERVERS) as threads:
        while True:  # a node may answer from a scan that began before the last file was written
            try:
                trees = list(threads.map(lambda replica: replica.branches([""])[0], alone.replicas))
            except DeadlineExceeded:  # the scan outlasts the link's timeout, and continues
                trees = []
            if len({tree.digest for tree in trees}) == 1 and trees[0].count >= names:
                return time.perf_counter() - begin
            check(time.perf_counter() - begin < FIRST_LOOK, "the replicas do not agree")
            time.sleep(0.1)


def write_files(secret: str, directories: Sequence[Path], numbers: range) -> None:
    signer = Signer.of(default_identity(), secret)
    for name in map(name_of, numbers):
        artifact = artifact_of(os.urandom(SIZE))
        artifact.name_as(name, sequence=1)
        data = artifact.to_bytes(key=signer)
        for directory in directories:
            unfinished = directory.with_name(name)  # the node must not see half a file
            unfinished.write_bytes(data)
            unfinished.rename(directory / f"{name}.maif")


def name_of(number: int) -> str:
    return f"name-{number:06}"


@contextlib.contextmanager
def exchanges() -> Iterator[Counter[str]]:
    """Count the digest requests that this process sends to each replica, keyed by its address."""
    asked: Counter[str] = Counter()
    plain = PeerReplica.branches

    def counted(replica: PeerReplica, prefixes: Sequence[str]) -> list[MerkleNode]:
        asked[replica.where] += 1
        return plain(replica, prefixes)

    with mock.patch.object(PeerReplica, "branches", counted):
        yield asked


def verify(contender: Laila, settings: Settings) -> Numbers:
    """Measure a repair when all names agree: digest exchanges and requests per replica, total KB, and milliseconds."""
    contender.isolate_nodes()
    first = fill(contender, Alone(contender), settings.names)
    contender.store.exists(name_of(0))  # a store in use has already confirmed its members
    with exchanges() as asked:
        before, begin = Wire.now(contender), time.perf_counter()
        report = contender.store.repair()
        took, after = time.perf_counter() - begin, Wire.now(contender)
    check(report.ok and report.transferred == 0, f"expected nothing to repair: {report}")
    return {
        "verify.names": settings.names,
        "verify.exchanges": max(asked.values()),
        "verify.questions": max(
            now - then for now, then in zip(after.questions, before.questions, strict=True)
        ),
        "verify.wire": (after.bytes - before.bytes) / 1000,
        "verify.ms": took * 1000,
        "verify.first": first,
    }


def repair(contender: Laila, settings: Settings) -> Numbers:
    """Measure a repair when each replica is behind on a different name: copies sent, total KB, and milliseconds."""
    contender.isolate_nodes()
    alone = Alone(contender)
    fill(contender, alone, settings.names)
    differing = [name_of(number * settings.names // DIFFERING) for number in range(DIFFERING)]
    for number, name in enumerate(differing):
        with alone.copy(name, 2, b"newer") as copy:
            for each in {*range(SERVERS)} - {number % SERVERS}:
                alone.put(each, copy)
    came = taken(contender)
    before, begin = Wire.now(contender), time.perf_counter()
    report = contender.store.repair()
    took, after = time.perf_counter() - begin, Wire.now(contender)
    time.sleep(LATE)
    for name in differing:
        found = alone.found(name)
        check(len(set(found)) == 1 and found[0].sequence == 2, f"{name} was not repaired: {found}")
    return {
        "repair.transfers": taken(contender) - came,
        "repair.reported": report.transferred,
        "repair.wire": (after.bytes - before.bytes) / 1000,
        "repair.ms": took * 1000,
    }


WORKS: dict[str, Callable[[Laila, Settings], Numbers]] = {
    "signed": signed,
    "stream": stream,
    "verify": verify,
    "repair": repair,
}
