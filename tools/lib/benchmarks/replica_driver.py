"""The client process: `python -m benchmarks.replica_driver NAME WORKS SECONDS NAMES PLACE PIDS`.

WORKS is, for example, `durable,concurrent`, and PIDS lists the servers' pids. The results are printed as one JSON line.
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
    """Run a workload and return its results, or the error under `failed.<work>` so that later workloads still run."""
    try:
        return dict(find(work)(contender, settings))
    except Exception as error:  # any failure of any contender is reported
        return {f"failed.{work}": f"{type(error).__name__}: {error}"}


def find(work: str) -> Callable[[Any, Settings], Numbers]:
    """Return the function that runs a workload."""
    if work not in OWN_WORKS:
        return WORKS[work]
    from . import replica_catch_up, replica_quorum  # lazily: they import laila, and other contenders do not

    return {**replica_quorum.WORKS, "catchup": replica_catch_up.catchup}[work]


def main() -> None:
    """Run the workloads given on the command line, in order."""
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
