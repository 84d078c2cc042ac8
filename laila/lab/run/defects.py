"""Clients that cannot work: a trial ends after a second, and does not wait a minute for their first operation.

A step is the start of a client, or one kind of operation of a workload. It has a defect when it has never succeeded,
and fails again and again in a way that no state of the system explains: the program does not start, its answer is
invalid, or its code raises an error such as AttributeError.
"""

from __future__ import annotations

import threading
import time
from dataclasses import dataclass, field

from laila.errors import LabError

GRACE = 1.0
"""Seconds from the first failure of a step in which it may still succeed."""
TRIES = 3
"""The failures that are needed, however long they take."""

Step = tuple[str, str]
"""A workload and a kind of operation, or the name of a client and an empty text for its start."""


@dataclass(slots=True)
class _Failures:
    text: str
    since: float
    count: int = 0


@dataclass(slots=True)
class Defects:
    """The steps that have only failed so far. All clients of a trial share it. Thread-safe."""

    _worked: set[Step] = field(default_factory=set)
    _failing: dict[Step, _Failures] = field(default_factory=dict)
    _lock: threading.Lock = field(default_factory=threading.Lock)

    def worked(self, step: Step) -> None:
        """Record a success. Later failures of this step may come from faults."""
        if step not in self._worked:
            with self._lock:
                self._worked.add(step)
                self._failing.pop(step, None)

    def failed(self, step: Step, text: str) -> None:
        """Record a failure that the client itself caused."""
        with self._lock:
            if step not in self._worked:
                self._failing.setdefault(step, _Failures(text, time.monotonic())).count += 1

    def check(self, wait: bool = True) -> None:
        """Raise LabError when a step has a defect. `wait`: until the GRACE of every failing step is over."""
        while True:
            with self._lock:
                failing = list(self._failing.values())
            now = time.monotonic()
            for one in failing:
                if one.count >= TRIES and now >= one.since + GRACE:
                    raise LabError(f"the client does not work: {one.text}")
            if not wait or all(now >= one.since + GRACE for one in failing):
                return
            time.sleep(0.05)
