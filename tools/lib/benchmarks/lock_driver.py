"""Runs one lock workload: `python -m benchmarks.lock_driver NAME WORK SECONDS FOLDER`.

`alone` measures uncontended acquire-release cycles per second. In the other workloads this is one of several processes.
It reports that it is ready, and reads the start time from stdin. It then repeatedly acquires the lock, holds it,
releases it, and pauses for as long as it held it. While holding the lock, it increments a shared counter
non-atomically. If the counter ends up below the total number of cycles, two processes held the lock at once.
"""

from __future__ import annotations

import json
import mmap
import os
import sys
import time
from pathlib import Path

from .driver import last_work, say
from .lock_contender import LockContender, load
from .processes import begin_child
from .works import Numbers, rate

HELD = {"held20us": 20e-6, "held1ms": 1e-3}  # seconds
SPIN = 100e-6  # busy-wait up to this many seconds; longer delays sleep, like waiting for a disk


def alone(contender: LockContender, seconds: float) -> Numbers:
    """Measure uncontended cycles per second."""
    acquire = contender.acquire
    release = contender.release

    def cycle() -> None:
        acquire()
        release()

    rate(cycle, seconds / 10)
    return {"alone.cycles": rate(cycle, seconds)}


def spend(seconds: float) -> None:
    """Busy-wait or sleep for `seconds`."""
    if seconds > SPIN:
        time.sleep(seconds)
        return
    end = time.perf_counter() + seconds
    while time.perf_counter() < end:
        pass


def contend(
    contender: LockContender, held: float, begin: float, seconds: float, counter: mmap.mmap
) -> Numbers:
    """Contend for the lock, and return the number of cycles and the longest wait."""
    cycles = 0
    longest = 0.0
    time.sleep(max(0.0, begin - time.perf_counter()))
    end = begin + seconds
    while (asked := time.perf_counter()) < end:
        contender.acquire()
        longest = max(longest, time.perf_counter() - asked)
        seen = int.from_bytes(counter[:8], "little")
        spend(held)
        counter[:8] = (seen + 1).to_bytes(8, "little")
        contender.release()
        cycles += 1
        spend(held)
    return {"cycles": cycles, "longest": longest}


def shared_counter(folder: Path) -> mmap.mmap:
    """Map the counter that all processes of a run share."""
    descriptor = os.open(folder / "counter", os.O_RDWR | os.O_CREAT, 0o600)
    os.ftruncate(descriptor, mmap.PAGESIZE)
    counter = mmap.mmap(descriptor, mmap.PAGESIZE)
    os.close(descriptor)
    return counter


def main() -> None:
    """Run the workload given on the command line."""
    begin_child()
    name, work, seconds, folder = sys.argv[1:5]
    with last_work():
        contender = load(name)(Path(folder))
        if work == "alone":
            say(dict(alone(contender, float(seconds))))
        else:
            contender.acquire()
            contender.release()
            counter = shared_counter(Path(folder))
            say({"ready": True})
            begin = float(json.loads(sys.stdin.readline()))
            numbers = contend(contender, HELD[work], begin, float(seconds), counter)
            say({**numbers, "counted": int.from_bytes(counter[:8], "little")})


if __name__ == "__main__":
    main()
