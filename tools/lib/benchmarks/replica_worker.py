"""One of several client processes: `python -m benchmarks.replica_worker NAME NUMBER PLACE`.

It reports that it is connected. For each line `OPERATION SECONDS` on stdin, it then repeats that operation, and prints
the number of calls with the times at which they began and ended.
"""

from __future__ import annotations

import itertools
import os
import sys
import time
from collections.abc import Callable
from functools import partial

from .driver import last_work, say
from .processes import begin_child
from .replica_contender import SIZE, Place, load


def count_of(value: bytes) -> int:
    return int.from_bytes(value[:8])


def incremented(value: bytes) -> bytes:
    return (count_of(value) + 1).to_bytes(8) + value[8:]


def main() -> None:
    begin_child()
    name, number, place = sys.argv[1:4]
    with last_work():
        client = load(name)(Place.from_json(place))
        value = os.urandom(SIZE)
        turns = itertools.count()
        client.connect()
        operations: dict[str, Callable[[], object]] = {
            "newkeys": lambda: client.put(f"new-{number}-{next(turns)}", value),
            "onekey": partial(client.put, "shared", value),
            "reads": partial(client.get, "name"),
        }
        for way, update in enumerate(client.updates()):
            operations[f"counter{way}"] = partial(update, "counter", incremented)
        say({"ready": True})
        for line in sys.stdin:
            operation = operations[line.split()[0]]
            seconds = float(line.split()[1])
            calls = 0
            began = time.monotonic()
            while not calls or time.monotonic() < began + seconds:
                operation()
                calls += 1
            say({"calls": calls, "began": began, "ended": time.monotonic()})


if __name__ == "__main__":
    main()
