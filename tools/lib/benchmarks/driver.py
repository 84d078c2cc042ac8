"""The client process: `python -m benchmarks.driver NAME WORKS SECONDS ADDRESS`.

WORKS is, for example, `seq,batch` or `clients:16`. The results are printed as one JSON line. With `clients:N`, this is
one of several processes: it connects N clients, each in its own thread, reports that it is ready, and waits for a line
on stdin. All threads then run gets for SECONDS.
"""

from __future__ import annotations

import contextlib
import json
import os
import sys
import threading
import time
from collections.abc import Iterator

from .contender import SMALL, Address, Contender, load
from .processes import begin_child
from .works import WORKS, Settings


def say(message: dict[str, object]) -> None:
    """Send one JSON line to the harness."""
    print(json.dumps(message), flush=True)


def run_concurrently(kind: type[Contender], address: Address, size: int, seconds: float) -> dict[str, object]:
    """Run `size` clients concurrently, and return the number of gets and the elapsed time."""
    barrier = threading.Barrier(size + 1)
    go = threading.Event()
    done: list[int] = []
    errors: list[Exception] = []
    ends: list[float] = []

    def one() -> None:
        try:
            client = kind()
            client.connect(address)
            key = client.put(SMALL)
            barrier.wait(60)
            go.wait()
            operations = 0
            end = time.perf_counter() + seconds
            while time.perf_counter() < end:
                client.get(key)
                operations += 1
            ends.append(time.perf_counter())
            done.append(operations)
        except Exception as error:  # any failure of any contender is reported, and stops the others
            errors.append(error)
            barrier.abort()

    threads = [threading.Thread(target=one, daemon=True) for _ in range(size)]
    for thread in threads:
        thread.start()
    try:
        barrier.wait(60)
    except threading.BrokenBarrierError:
        raise errors[0] if errors else TimeoutError("the clients did not connect within 60 s") from None
    say({"ready": size})
    sys.stdin.readline()
    begin = time.perf_counter()
    go.set()
    for thread in threads:
        thread.join(seconds + 60)
    if errors or len(done) < size:
        raise errors[0] if errors else TimeoutError(f"{size - len(done)} of {size} clients hung")
    return {"operations": sum(done), "seconds": max(ends) - begin}


def attempt(work: str, client: Contender, settings: Settings) -> dict[str, object]:
    """Run a workload and return its results, or the error under `failed.<work>` so that later workloads still run."""
    try:
        return dict(WORKS[work](client, settings))
    except Exception as error:  # any failure of any contender is reported
        return {f"failed.{work}": f"{type(error).__name__}: {error}"}


@contextlib.contextmanager
def last_work() -> Iterator[None]:
    """Report any error in the block to the harness, then exit the process."""
    try:
        yield
    except Exception as error:
        say({"error": f"{type(error).__name__}: {error}"})
    sys.stdout.flush()
    os._exit(0)  # do not wait for the contender's threads


def main() -> None:
    """Run the workloads given on the command line, in order."""
    begin_child()
    name, works, seconds, encoded = sys.argv[1:5]
    address: Address = json.loads(encoded)
    kind = load(name)
    with last_work():
        if works.startswith("clients:"):
            say(run_concurrently(kind, address, int(works.partition(":")[2]), float(seconds)))
        else:
            client = kind()
            client.connect(address)
            settings = Settings(seconds=float(seconds), server_pid=int(address["pid"]))
            numbers: dict[str, object] = {}
            for work in works.split(","):
                numbers |= attempt(work, client, settings)
            say(numbers)


if __name__ == "__main__":
    main()
