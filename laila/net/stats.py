"""Counters of one node for metrics and status pages.

They are plain integers without a lock, because they change with every request: a reader may miss the last increment.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter, defaultdict
from dataclasses import dataclass, field
from enum import StrEnum
from time import perf_counter

BOUNDS = (
    0.0001,
    0.00025,
    0.0005,
    0.001,
    0.0025,
    0.005,
    0.01,
    0.025,
    0.05,
    0.1,
    0.25,
    0.5,
    1.0,
    2.5,
    5.0,
    10.0,
    30.0,
)
"""Upper bounds of the latency buckets, seconds."""


class CallKind(StrEnum):
    """What an application's request does."""

    READ = "read"
    WRITE = "write"
    TRANSACTION = "transaction"
    """A write on a condition, or the read with which an update begins."""
    LOCK = "lock"


@dataclass(slots=True)
class Histogram:
    """The number of requests in each bucket of `BOUNDS` and beyond the last, and their total time."""

    buckets: list[int] = field(default_factory=lambda: [0] * (len(BOUNDS) + 1))
    seconds: float = 0.0

    def add(self, other: Histogram) -> None:
        self.buckets = [own + more for own, more in zip(self.buckets, other.buckets, strict=True)]
        self.seconds += other.seconds


class Stats:
    """The counters of one node.

    Attributes:
        requests: The number of requests served, by operation and outcome ("ok" or "error").
        latency: The times from arrival to answer, by operation and kind. The kind is None unless the request is an
            application's call. Requests that wait on purpose, and those between replicas, are only counted.
        refused: The number of refused connections, by reason.
        errors: The number of failed requests, by error class.
    """

    def __init__(self) -> None:
        self.requests: defaultdict[tuple[str, str], int] = defaultdict(int)
        self.latency: defaultdict[tuple[str, CallKind | None], Histogram] = defaultdict(Histogram)
        self.refused: Counter[str] = Counter()
        self.errors: Counter[str] = Counter()
        self.links_opened = 0
        self.links_lost = 0
        self.bytes_in = 0
        """Bytes of closed links; live links have their own counters."""
        self.bytes_out = 0

    def count(self, op: str, error: BaseException | None, requests: int = 1) -> None:
        """Count a peer's request that was answered, or several that were answered together."""
        self.requests[op, "ok" if error is None else "error"] += requests
        if error is not None:
            self.errors[type(error).__name__] += requests

    def measure(self, op: str, kind: CallKind | None, arrived: float, requests: int = 1) -> None:
        """Record the latency of requests that are answered now. `arrived` is from `time.perf_counter`."""
        seconds = perf_counter() - arrived
        histogram = self.latency[op, kind]
        histogram.buckets[bisect_left(BOUNDS, seconds)] += requests
        histogram.seconds += seconds * requests
