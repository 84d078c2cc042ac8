"""Detect broken clients, so that a trial fails within a second instead of waiting a minute for their first operation.

An action is either starting a client or one kind of operation of a workload. It has a defect if it has never succeeded
and keeps failing in a way that no state of the system explains: the program does not start, its reply is invalid, or
its code raises an error such as AttributeError.
"""

from __future__ import annotations

import threading
import time
from dataclasses import dataclass, field

from laila.errors import LabError

GRACE = 1.0
"""Seconds after its first failure during which an action may still succeed."""
TRIES = 3
"""The minimum number of failures that count as a defect."""

Action = tuple[str, str]
"""A workload and a kind of operation, or a client's name and an empty string for its start."""


@dataclass(slots=True)
class _Failures:
    text: str
    since: float
    count: int = 0


@dataclass(slots=True)
class Defects:
    """The actions that have only failed so far. Shared by all clients of a trial; thread-safe."""

    _worked: set[Action] = field(default_factory=set)
    _failing: dict[Action, _Failures] = field(default_factory=dict)
    _lock: threading.Lock = field(default_factory=threading.Lock)

    def worked(self, action: Action) -> None:
        """Record a success. Later failures of this action may be caused by faults."""
        if action not in self._worked:
            with self._lock:
                self._worked.add(action)
                self._failing.pop(action, None)

    def failed(self, action: Action, text: str) -> None:
        """Record a failure that the client itself caused."""
        with self._lock:
            if action not in self._worked:
                self._failing.setdefault(action, _Failures(text, time.monotonic())).count += 1

    def check(self, wait: bool = True) -> None:
        """Raise LabError if an action has a defect. With `wait`, first let every grace period run out."""
        while True:
            with self._lock:
                failing = list(self._failing.values())
            now = time.monotonic()
            for defect in failing:
                if defect.count >= TRIES and now >= defect.since + GRACE:
                    raise LabError(f"the client does not work: {defect.text}")
            if not wait or all(now >= defect.since + GRACE for defect in failing):
                return
            time.sleep(0.05)
