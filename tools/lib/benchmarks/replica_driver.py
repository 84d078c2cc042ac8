"""The client process: `python -m benchmarks.replica_driver NAME WORKS SECONDS NAMES PLACE PIDS`.

WORKS is `durable,concurrent`; PIDS are the servers'. Prints the numbers as one JSON line.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Any

from .driver import last_work, say
from .processes import begin_child
from .replica_contender import OWN_WORKS, Place, ReplicaContender, load
from .replica_works import WORKS, Settings
from .works import Numbers


def attempt(work: str, contender: ReplicaContender, settings: Settings) -> dict[str, object]:
    """A work's numbers, or under `failed.<work>` why there are none; the works after it are still tried."""
    try:
        return dict(find(work)(contender, settings))
    except Exception as error:  # any failure of any contender is reported
        return {f"failed.{work}": f"{type(error).__name__}: {error}"}


def find(work: str) -> Callable[[Any, Settings], Numbers]:
    """What does a work."""
    if work not in OWN_WORKS:
        return WORKS[work]
    from . import replica_catch_up, replica_quorum  # they import laila, which the others' processes need not

    return {**replica_quorum.WORKS, "catchup": replica_catch_up.catchup}[work]


def main() -> None:
    """Do the works that the arguments name, in their order."""
    begin_child()
    name, works, seconds, names, place, pids = sys.argv[1:7]
    settings = Settings(float(seconds), tuple(map(int, pids.split(","))) if pids else (), int(names))
    with last_work():
        contender = load(name)(Place.from_json(place))
        contender.connect()
        numbers: dict[str, object] = {}
        for work in works.split(","):
            numbers |= attempt(work, contender, settings)
        say(numbers)


if __name__ == "__main__":
    main()
