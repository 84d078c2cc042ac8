"""One of several processes that want one lock: `python -m benchmarks.node_lock_worker NAME NUMBER PLACE`.

It reports its id once it has held the lock. For a line `compete SECONDS` on stdin, it then takes the lock again and
again, and prints the times of its holds. For `keep`, it waits for the lock and never releases it.
"""

from __future__ import annotations

import os
import sys
import threading
import time

from .driver import last_work, say
from .processes import begin_child
from .replica_contender import Place, load

HELD = 0.005  # seconds


def main() -> None:
    begin_child()
    name, _, place = sys.argv[1:4]
    with last_work():
        hold = load(name)(Place.from_json(place)).lock("contested")
        with hold():
            pass
        say({"pid": os.getpid()})
        for line in sys.stdin:
            if line.strip() == "keep":
                with hold():
                    threading.Event().wait()
            spans = []
            end = time.monotonic() + float(line.split()[1])
            while (asked := time.monotonic()) < end:
                with hold():
                    granted = time.monotonic()
                    time.sleep(HELD)
                    spans.append((granted, time.monotonic(), asked))
            say({"spans": spans})


if __name__ == "__main__":
    main()
