"""The options of a campaign."""

from __future__ import annotations

import math
import re
import shlex
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from pathlib import Path

from laila.errors import BadConfig
from laila.lab.remote.protocols.base import fingerprint, is_named

SHRINK_SECONDS = 120.0
"""The default time for shrinking."""


@dataclass(frozen=True, slots=True)
class CampaignOptions:
    """How long a campaign runs, and how its work is divided. A trial that has begun is always finished.

    Args:
        seconds: The time for the search. Random faults get any of it that the systematic ones leave. By default the
            search ends with the last systematic fault.
        shrink: The seconds for shrinking all failures.
        allow_incomplete: Whether a campaign may pass although it has not tried every systematic fault.
        shard: `K/N`, to try only the Kth of N parts of the systematic faults.
        copies: How many copies of the system run trials at once. With None, that depends on the machine.
        only_changed: Whether to skip the faults that have passed in the last complete campaign.
        only_races: Whether to try a command's races, and no faults.
        only_damage: Whether only the findings that damage data fail the campaign.

    Raises:
        BadConfig: An option is out of range.
    """

    seconds: float = math.inf
    shrink: float = SHRINK_SECONDS
    allow_incomplete: bool = False
    shard: str = "1/1"
    copies: int | None = 1
    only_changed: bool = False
    only_races: bool = False
    only_damage: bool = False

    def __post_init__(self) -> None:
        if not self.seconds > 0:
            raise BadConfig(
                f"the time of a campaign must be a positive number of seconds, not {self.seconds:g}"
            )
        if not 0 <= self.shrink < math.inf:
            raise BadConfig(f"the time for shrinking must be 0 or more seconds, not {self.shrink:g}")
        if not re.fullmatch(r"[1-9]\d{0,3}/[1-9]\d{0,3}", self.shard) or self.part[0] > self.part[1]:
            raise BadConfig(f"write a shard as K/N with K from 1 to N, such as 2/4, not {self.shard!r}")
        if self.copies is not None and not 1 <= self.copies <= 32:
            raise BadConfig(f"a campaign runs on 1 to 32 copies of the system, not {self.copies}")

    @property
    def part(self) -> tuple[int, int]:
        number, count = map(int, self.shard.split("/"))
        return number, count


@dataclass(frozen=True, slots=True)
class Scope:
    """A test command, and the options that only its campaigns have.

    Attributes:
        source: The file of the topology, if there is one.
        requests: If any are given, only the races among requests with these names are tried.
        test: If given, only the requests of this test are raced.
        strict: The keys of the suspicions that count as violations.
        shows_values: Whether findings and saved recordings have the values of rows.
    """

    argv: Sequence[str]
    source: str
    requests: Sequence[str] = ()
    test: str = ""
    strict: tuple[str, ...] = ()
    shows_values: bool = False

    def selects(self, request: str, test: str | None) -> bool:
        is_wanted = not self.requests or any(is_named(request, name) for name in self.requests)
        return is_wanted and self.test in ("", test)

    def mismatch(self, sent: Collection[str], noun: str = "request") -> str:
        """Say which of `requests` matches none of the names that the tests send; empty if all match one."""
        for wanted in self.requests:
            if not any(is_named(name, wanted) for name in sent):
                return f"the tests send no {noun} {wanted}; they send {', '.join(sorted(sent)) or 'none'}"
        return ""

    def names(self, system: str) -> tuple[str, Sequence[str]]:
        """Return `Harness.names`, without absolute paths, because those may differ in another job in CI."""
        words = (Path(word).name if word.startswith("/") else word for word in self.argv)
        stem = "-".join(filter(None, (system, self.test and fingerprint(self.test), *self.requests)))
        return stem, [" ".join(words)]

    def command_line(self, action: str, options: Sequence[str]) -> str:
        """Return the command that repeats a finding."""
        strict = [word for key in self.strict for word in ("--strict", key)]
        source = [self.source] if self.source else []
        return shlex.join(["laila", "lab", action, *source, *options, *strict, "--", *self.argv])
