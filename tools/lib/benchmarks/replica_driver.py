"""The client process: `python -m benchmarks.replica_driver NAME WORKS SECONDS NAMES PLACE PIDS SIZES`.

WORKS is, for example, `durable,concurrent`, and PIDS lists the servers' pids. The results are printed as one JSON line.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Callable
from typing import Any

from .driver import last_work, say
from .processes import begin_child
from .replica_contender import OWN_WORKS, Place, ReplicaContender, Sizes, load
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
    # Lazily: they import laila, and other contenders do not.
    from . import replica_catch_up, replica_history, replica_scale, replica_transfers

    single = {"catchup": replica_catch_up.catchup, "history": replica_history.history}
    return {**replica_transfers.WORKS, **replica_scale.WORKS, **single}[work]


def main() -> None:
    """Run the workloads given on the command line, in order."""
    begin_child()
    name, works, seconds, names, place, pids, sizes = sys.argv[1:8]
    settings = Settings(
        float(seconds), tuple(map(int, pids.split(","))), int(names), Sizes(*json.loads(sizes))
    )
    with last_work():
        contender = load(name)(Place.from_json(place))
        contender.connect()
        numbers: dict[str, object] = {}
        for work in works.split(","):
            numbers |= attempt(work, contender, settings)
        say(numbers)


if __name__ == "__main__":
    main()
