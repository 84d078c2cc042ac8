"""Counters of one node for metrics and status pages.

They are plain integers without a lock, because they change with every request: a reader may miss the last increment.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter, defaultdict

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


class Stats:
    """The counters of one node.

    Attributes:
        requests: The number of requests served, by operation and outcome ("ok" or "error").
        latency: For each operation, the number of requests in each bucket of `BOUNDS`.
        seconds: For each operation, the total time spent.
        refused: The number of refused connections, by reason.
        errors: The number of failed requests, by error class.
    """

    def __init__(self) -> None:
        self.requests: defaultdict[tuple[str, str], int] = defaultdict(int)
        self.latency: defaultdict[str, list[int]] = defaultdict(lambda: [0] * (len(BOUNDS) + 1))
        self.seconds: defaultdict[str, float] = defaultdict(float)
        self.refused: Counter[str] = Counter()
        self.errors: Counter[str] = Counter()
        self.links_opened = 0
        self.links_lost = 0
        self.bytes_in = 0
        """Bytes of closed links; live links have their own counters."""
        self.bytes_out = 0

    def served(self, op: str, seconds: float, error: BaseException | None, count: int = 1) -> None:
        """Count a peer's request that was answered, or several that were answered together."""
        self.latency[op][bisect_left(BOUNDS, seconds)] += count
        self.seconds[op] += seconds * count
        self.requests[op, "ok" if error is None else "error"] += count
        if error is not None:
            self.errors[type(error).__name__] += count
