"""Clock faults: the wall clock of nodes jumps, or runs fast or slow. Monotonic clocks are not changed.

The proof reads both clocks on the node at the same moment: the wall clock has moved if it gained or lost against the
monotonic one. On a node without Python, it is compared with the controller's clock instead, which is less precise.
"""

from __future__ import annotations

import time
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from laila.errors import LabError
from laila.lab.drivers.base import Driver
from laila.lab.drivers.capabilities import Clocks
from laila.lab.drivers.linux import clock_shift
from laila.lab.faults.base import (
    FaultHadNoEffect,
    NodeFault,
    Option,
)
from laila.lab.faults.probes import process_tree, shell

_MAX_JUMP = 1e9
_READ_CLOCKS = (
    "python3 -c 'from time import *; print(monotonic(), time(), monotonic())' 2>/dev/null || date +%s"
)
_MAX_DRIFT = 0.01
"""Seconds that a clock may drift during a measurement."""
_UNMEASURED_OFFSET = 1.0
"""Seconds that the clock of another machine may be off if it was not read before the fault."""


@dataclass(frozen=True, slots=True)
class ClockReading:
    """The clocks on a node."""

    wall: float
    monotonic: float | None
    """The monotonic clock; None when no program on the node can read it."""
    error: float
    """The maximum number of seconds between reading the wall clock and the monotonic clock."""
    midpoint: float
    """The middle of the whole measurement, by the controller's monotonic clock."""
    half_duration: float
    """Half of the seconds that the measurement took."""

    @classmethod
    def of(cls, driver: Driver, name: str) -> ClockReading:
        """Read the clocks on a node. Raises LabError when no program there can do it."""
        began = time.monotonic()
        output = shell(driver, name, _READ_CLOCKS)
        half_duration = (time.monotonic() - began) / 2
        try:
            if len(numbers := [float(word) for word in output.stdout.split()]) == 3:
                first, wall, last = numbers
                return cls(wall, (first + last) / 2, (last - first) / 2, began + half_duration, half_duration)
            # `date` prints whole seconds.
            return cls(numbers[0] + 0.5, None, 0.5, began + half_duration, half_duration)
        except ValueError, IndexError:
            message = (output.stdout + output.stderr).decode("utf-8", "replace").strip()[-200:]
            raise LabError(
                f"cannot read the clock of {name} with python3 or date: {message or 'no output'}"
            ) from None

    def gained(self, before: ClockReading) -> tuple[float, float, float]:
        """Return the wall clock's gain since `before`, the elapsed seconds, and the maximum error of both."""
        passed = self.midpoint - before.midpoint
        error = self.half_duration + before.half_duration
        if self.monotonic is not None and before.monotonic is not None:
            passed = self.monotonic - before.monotonic
            error = 0.0
        return self.wall - before.wall - passed, passed, error + self.error + before.error


class ClockSkew(NodeFault, kind="clock"):
    """The wall clock of nodes jumps, or runs fast or slow."""

    seconds = Option(600.0, "the size of the jump; negative values jump back", " s", -_MAX_JUMP, _MAX_JUMP)
    ppm = Option(0.0, "the drift from then on; negative values run slow", " ppm", -1e6, 1e6)
    capability = Clocks

    def _snapshot(self, name: str) -> ClockReading:
        return ClockReading.of(self.driver, name)

    def _inject_into(self, name: str) -> None:
        """Shift the clock from the time that it showed."""
        self.driver.require(Clocks).shift(
            name, clock_shift.pack(self.seconds, self.ppm, self._baseline[name].wall)
        )

    def _prove_node(self, name: str) -> str:
        """Check that the wall clock moved as asked, the monotonic clock did not, and the node's processes see it."""
        if (before := self._baseline.get(name)) is None:
            raise FaultHadNoEffect(f"{self.spec}: the clock of {name} was not changed")

        def moved() -> tuple[ClockReading, float, float] | None:
            now = ClockReading.of(self.driver, name)
            by, passed, error = now.gained(before)
            wanted = self.seconds + self.ppm / 1e6 * passed
            seen = abs(by) > error + _MAX_DRIFT and abs(by - wanted) <= 2 * error + _MAX_DRIFT
            return (now, by, error) if seen else None

        now, by, error = self.wait_for(moved, FaultHadNoEffect, f"the clock of {name} to change")
        processes = self._processes_with_library(name)
        monotonic = "its monotonic clock cannot be read without Python"
        if before.monotonic is not None and now.monotonic is not None:
            drift = now.monotonic - before.monotonic - (now.midpoint - before.midpoint)
            if abs(drift) > now.half_duration + before.half_duration + _MAX_DRIFT:
                raise FaultHadNoEffect(
                    f"{self.spec}: the monotonic clock of {name} moved too, by {drift:+.3f} s"
                )
            monotonic = (
                f"its monotonic clock by {drift:+.3f} s (± {now.half_duration + before.half_duration:.3f})"
            )
        return f"the wall clock of {name} moved by {by:+.3f} s (± {error:.3f}), {monotonic}; {processes}"

    def _processes_with_library(self, name: str) -> str:
        """Check that the node's own programs have loaded the library, without which they do not see the shift."""
        maps = [f"/proc/{process.pid}/maps" for process in process_tree(self.driver, name)]
        output = shell(self.driver, name, 'grep -l -- "$@" 2>/dev/null', clock_shift.LIBRARY, *maps)
        loaded = output.stdout.split()
        if not loaded:
            raise FaultHadNoEffect(
                f"{self.spec}: no process of {name} has loaded the library that shifts the clock; "
                "statically linked programs, such as those written in Go, cannot load it"
            )
        return f"{len(loaded)} of its {len(maps)} processes see it"

    def _prove_node_healed(self, name: str) -> str:
        """Check that the clock is where it was before."""
        now = ClockReading.of(self.driver, name)
        before = self._baseline.get(name)
        off = now.wall - time.time() + time.monotonic() - now.midpoint
        error = now.half_duration + now.error + _UNMEASURED_OFFSET
        if before is not None:
            off, _, error = now.gained(before)
        if abs(off) > error + _MAX_DRIFT:
            raise LabError(f"{self.spec}: the clock of {name} is still {off:+.3f} s off")
        return f"the wall clock of {name} is {off:+.3f} s off"

    @classmethod
    def undo(cls, driver: Driver, facts: Mapping[str, Any]) -> None:
        for name in facts.get("nodes", ()):
            driver.require(Clocks).shift(name, clock_shift.pack())
