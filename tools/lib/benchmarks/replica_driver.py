"""Starts the servers and measures them: `python -m benchmarks.replica_driver NAME WORKS SECONDS NAMES PLACE SIZES`.

WORKS is, for example, `newkeys,reads`. The results are printed as one JSON line.
"""

from __future__ import annotations

import contextlib
import json
import sys

from . import node_lock_works
from .driver import last_work, say
from .processes import begin_child
from .replica_cluster import Cluster
from .replica_contender import Place, Sizes
from .replica_works import WORKS


def attempt(work: str, cluster: Cluster) -> dict[str, object]:
    """Run a workload and return its results, or the error under `failed.<work>` so that later workloads still run."""
    try:
        if work in WORKS:
            return dict(WORKS[work](cluster))
        if work in node_lock_works.WORKS:
            return dict(node_lock_works.WORKS[work](cluster))
        from . import replica_scale  # it imports laila, and other contenders do not

        return dict(replica_scale.WORKS[work](cluster))
    except Exception as error:  # any failure of any contender is reported
        return {f"failed.{work}": f"{type(error).__name__}: {error}"}


def main() -> None:
    """Run the workloads given on the command line, in order."""
    begin_child()
    name, works, seconds, names, place, sizes = sys.argv[1:7]
    cluster = Cluster(name, Place.from_json(place), float(seconds), int(names), Sizes(*json.loads(sizes)))
    with last_work():
        numbers: dict[str, object] = {}
        with contextlib.closing(cluster):
            cluster.start()
            cluster.client.put("ready", b"")
            for work in works.split(","):
                numbers |= attempt(work, cluster)
        say(numbers)


if __name__ == "__main__":
    main()
