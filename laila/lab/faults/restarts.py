"""Keeps faults in effect when their nodes restart.

A restarted container has a new network, perhaps a different address, new mounts and a new control group, and a
restarted process is neither paused nor limited. So an active fault is reapplied: immediately if this process starts the
node, and otherwise as soon as the restart is noticed. The engine has no hook between a container's new namespaces and
its first instruction, so the node runs without the fault in the meantime, and the proof reports for how long.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field

from laila.errors import LabError, LailaError
from laila.lab.drivers.base import ALIVE, Driver
from laila.lab.drivers.capabilities import Restarts, Unsupported
from laila.lab.faults.base import Fault
from laila.system.runtime.threads import in_threads

POLL_INTERVAL = 0.5
"""Seconds between two checks for restarts that this process did not cause."""


def start_ids(driver: Driver, names: Sequence[str]) -> dict[str, str]:
    """For each node, a string that changes when it restarts; empty while it is down. Raises LabError."""
    return {name: _start_id(driver, name) for name in names}


def restarted(before: Mapping[str, str], now: Mapping[str, str]) -> list[str]:
    """Return the nodes that started between two results of `start_ids` and are still up."""
    return [name for name, start in before.items() if now[name] not in ("", start)]


def _start_id(driver: Driver, name: str) -> str:
    if driver.state(name) in ALIVE:
        with suppress(LabError):  # it has just exited
            with suppress(Unsupported):
                return driver.require(Restarts).started_at(name)
            return str(driver.main_pid(name))
    return ""


@dataclass(slots=True, eq=False)
class Follower:
    """Keeps one fault in effect. Create it before the injection, so that it misses no restart."""

    fault: Fault
    starts: dict[str, str]
    """The `start_ids` to which the fault is applied."""
    checked: float = field(default_factory=time.monotonic)
    """When the start ids in `starts` were last known to be current."""
    gaps: list[tuple[str, float]] = field(default_factory=list)
    """For each restart, the node and an upper bound on the seconds for which it ran without the fault."""
    error: LailaError | None = None
    """Why the fault could not be applied after the last restart."""

    def update(self, starts: dict[str, str], read_at: float) -> None:
        """Reapply the fault if `starts`, read after the time `read_at`, show a restart.

        Errors are stored, not raised.
        """
        if starts != self.starts:
            try:
                applied = self.fault.follow(restarted(self.starts, starts))
            except LailaError as error:  # the next update tries again
                self.error = error
                return
            self.gaps += [(name, time.monotonic() - self.checked) for name in applied]
        self.starts = starts
        self.checked = read_at
        self.error = None

    def summary(self) -> str:
        """Describe the restarts after which the fault was reapplied, for its proof. Empty if there were none."""
        if not self.gaps:
            return ""
        names = ", ".join(sorted({name for name, _ in self.gaps}))
        restarts = "a restart" if len(self.gaps) == 1 else f"each of {len(self.gaps)} restarts"
        return f"applied again within {max(gap for _, gap in self.gaps):.1f} s of {restarts} of {names}"


class RestartWatch:
    """Updates the followers of all active faults. Thread-safe."""

    def __init__(self, driver: Driver, names: Sequence[str]) -> None:
        self._driver = driver
        self._names = names
        self._followers: list[Follower] = []
        self._lock = threading.RLock()

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Follow restarts during the block."""
        over = threading.Event()

        def poll() -> None:
            while not over.wait(POLL_INTERVAL):
                with suppress(LailaError):  # the last update before a fault is healed raises it
                    self.update()

        self._driver.start_hooks.append(self._starting)
        try:
            with in_threads({"restarts": poll}, over):
                yield
        finally:
            self._driver.start_hooks.remove(self._starting)

    def add(self, follower: Follower) -> None:
        with self._lock:
            self._followers.append(follower)

    def discard(self, follower: Follower) -> None:
        """Stop following a fault. Waits for any reapplication in progress, so that the fault can be healed safely."""
        with self._lock:
            self._followers = [other for other in self._followers if other is not follower]

    def update(self) -> None:
        """Reapply the faults to nodes that have restarted. Raises LabError if the nodes cannot be queried."""
        with self._lock:
            if self._followers:
                read_at = time.monotonic()
                starts = start_ids(self._driver, self._names)
                # A pause comes last, because other faults run programs on the node.
                for follower in sorted(
                    self._followers, key=lambda candidate: candidate.fault.freezes_clients
                ):
                    follower.update(starts, read_at)

    @contextmanager
    def _starting(self) -> Iterator[None]:
        """Update the faults around a node's start. Before it, the others learn to expect it at any free address."""
        with self._lock:
            with suppress(LailaError):
                self.update()
            yield
            with suppress(LailaError):
                self.update()
