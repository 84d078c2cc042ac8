"""Clock faults: the wall clock of nodes jumps, or runs fast or slow. Monotonic clocks are not changed.

The proof reads both clocks beside the node at the same moment: the wall clock has moved when it gained or lost against
the monotonic one. Without Python there, it is compared with the controller's clock. Then a slow reading is less exact.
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
    NotHealed,
    Option,
)
from laila.lab.faults.probes import family, shell

_DECADES = 1e9
_ASK = "python3 -c 'from time import *; print(monotonic(), time(), monotonic())' 2>/dev/null || date +%s"
_CREEP = 0.01
"""Seconds that a clock may drift during a measurement."""
_UNKNOWN = 1.0
"""Seconds that the clock of another machine may be off if it was not read before the fault."""


@dataclass(frozen=True, slots=True)
class ClockReading:
    """The clocks beside a node."""

    wall: float
    steady: float | None
    """The monotonic clock; None when no program beside the node can read it."""
    error: float
    """The most seconds between the two readings."""
    asked: float
    """The middle of the whole measurement, by the controller's monotonic clock."""
    half: float
    """Half of the seconds that it took."""

    @classmethod
    def of(cls, driver: Driver, name: str) -> ClockReading:
        """Read the clocks beside a node. Raises LabError when no program there can do it."""
        began = time.monotonic()
        told = shell(driver, name, _ASK)
        half = (time.monotonic() - began) / 2
        try:
            if len(numbers := [float(word) for word in told.stdout.split()]) == 3:
                first, wall, last = numbers
                return cls(wall, (first + last) / 2, (last - first) / 2, began + half, half)
            return cls(numbers[0] + 0.5, None, 0.5, began + half, half)  # `date` tells whole seconds
        except (ValueError, IndexError):
            said = (told.stdout + told.stderr).decode("utf-8", "replace").strip()[-200:]
            raise LabError(
                f"nothing beside {name} tells the time, neither python3 nor date: {said or 'no output'}"
            ) from None

    def gained(self, before: ClockReading) -> tuple[float, float, float]:
        """How much the wall clock gained since then, the seconds that passed, and the most by which both are wrong."""
        passed, error = self.asked - before.asked, self.half + before.half
        if self.steady is not None and before.steady is not None:
            passed, error = self.steady - before.steady, 0.0
        return self.wall - before.wall - passed, passed, error + self.error + before.error


class ClockSkew(NodeFault, kind="clock"):
    """The wall clock of nodes jumps, or runs fast or slow."""

    seconds = Option(600.0, "how far it jumps; negative: back", " s", -_DECADES, _DECADES)
    ppm = Option(
        0.0, "by how many parts per million it runs fast from then on; negative: slow", " ppm", -1e6, 1e6
    )
    capability = Clocks

    def _measure_before(self, name: str) -> ClockReading:
        return ClockReading.of(self.driver, name)

    def _inject_into(self, name: str) -> None:
        """Shift the clock from the time that it showed."""
        self.driver.require(Clocks).shift(
            name, clock_shift.pack(self.seconds, self.ppm, self._before[name].wall)
        )

    def _proof(self, name: str) -> str:
        """Check that the wall clock moved as asked, the monotonic clock did not, and the node's programs see it."""
        if (before := self._before.get(name)) is None:
            raise FaultHadNoEffect(f"{self.spec}: the clock of {name} was not touched")

        def moved() -> tuple[ClockReading, float, float] | None:
            now = ClockReading.of(self.driver, name)
            by, passed, error = now.gained(before)
            wanted = self.seconds + self.ppm / 1e6 * passed
            seen = abs(by) > error + _CREEP and abs(by - wanted) <= 2 * error + _CREEP
            return (now, by, error) if seen else None

        now, by, error = self.until(moved, FaultHadNoEffect, f"the clock of {name} to show it")
        followers = self._followers(name)
        steady = "there is no Python beside it that could tell the monotonic clock"
        if before.steady is not None and now.steady is not None:
            crept = now.steady - before.steady - (now.asked - before.asked)
            if abs(crept) > now.half + before.half + _CREEP:
                raise FaultHadNoEffect(
                    f"{self.spec}: the monotonic clock of {name} moved too, by {crept:+.3f} s"
                )
            steady = f"its monotonic clock by {crept:+.3f} s (± {now.half + before.half:.3f})"
        return f"the wall clock of {name} moved by {by:+.3f} s (± {error:.3f}), {steady}; {followers}"

    def _followers(self, name: str) -> str:
        """Check that the node's own programs have loaded the library; else only programs beside it see the shift."""
        maps = [f"/proc/{process.pid}/maps" for process in family(self.driver, name)]
        told = shell(self.driver, name, 'grep -l -- "$@" 2>/dev/null', clock_shift.LIBRARY, *maps)
        have = told.stdout.split()
        if not have:
            raise FaultHadNoEffect(
                f"{self.spec}: no program of {name} has loaded the library, so none sees it; a program that is linked "
                f"statically, as those in Go are, cannot"
            )
        return f"{len(have)} of its {len(maps)} programs see it"

    def _proof_of_healing(self, name: str) -> str:
        """Check that the clock is where it was before."""
        now, before = ClockReading.of(self.driver, name), self._before.get(name)
        off, error = now.wall - time.time() + time.monotonic() - now.asked, now.half + now.error + _UNKNOWN
        if before is not None:
            off, _, error = now.gained(before)
        if abs(off) > error + _CREEP:
            raise NotHealed(f"{self.spec}: the clock of {name} is still {off:+.3f} s off")
        return f"the wall clock of {name} is {off:+.3f} s off"

    @classmethod
    def undo(cls, driver: Driver, facts: Mapping[str, Any]) -> None:
        for name in facts.get("nodes", ()):
            driver.require(Clocks).shift(name, clock_shift.pack())
