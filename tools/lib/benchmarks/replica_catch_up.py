"""Measures how long a node takes to catch up after it is killed and misses saves to a store with many names.

The nodes are peers and do all the work themselves: the client has closed its store by then. Timing starts when the
node's process starts. It ends when the node has every missed file, and reports the same digest of all names as the
others.
"""

from __future__ import annotations

import contextlib
import os
import signal
import sys
import time
from collections.abc import Callable

from laila.errors import LailaError

from .laila_replicas import Laila, artifact_of
from .processes import Child
from .replica_contender import SERVERS
from .replica_internals import CHUNK
from .replica_transfers import Alone, fill, name_of
from .replica_works import SIZE, Settings
from .works import Numbers, check

MISSED = 200
CATCH_UP_TIMEOUT = 900.0
VICTIM = SERVERS - 1


def catchup(contender: Laila, settings: Settings) -> Numbers:
    """Measure the seconds until the node has the missed files, and until it agrees with the others."""
    place = contender.place
    alone = Alone(contender)
    fill(contender, alone, settings.names)
    os.kill(settings.pids[VICTIM], signal.SIGKILL)
    count = min(MISSED, settings.names)
    missed = [name_of(number * settings.names // count) for number in range(count)]
    for name in missed:
        contender.store.save(name, artifact_of(os.urandom(SIZE)))
    contender.store.close()
    wanted = {name: bytes(alone.fetch(0, name).read(0, CHUNK)) for name in missed}
    digest = alone.replicas[0].branches([""])[0].digest

    def has_the_files() -> bool:
        while (
            missed and (contender.directory(VICTIM) / f"{missed[-1]}.maif").read_bytes() == wanted[missed[-1]]
        ):
            missed.pop()
        return not missed

    command = [sys.executable, "-m", "benchmarks.replica_server", "laila", str(VICTIM), place.to_json()]
    begin = time.perf_counter()
    with Child(command, {}, str(place.folder)):
        files = seconds_until(has_the_files, begin)
        agreed = seconds_until(lambda: agrees(contender, alone, digest), begin)
    return {"catchup.names": settings.names, "catchup.files": files, "catchup.seconds": agreed}


def agrees(contender: Laila, alone: Alone, digest: object) -> bool:
    """Return whether the restarted node reports this digest of all names."""
    place = contender.place
    with contextlib.suppress(LailaError):  # the client has not reconnected yet
        contender.policy.communication.add_tcpip_peer("127.0.0.1", place.port(VICTIM), place.secret)
        return alone.replicas[VICTIM].branches([""])[0].digest == digest
    return False


def seconds_until(condition: Callable[[], bool], begin: float) -> float:
    while not condition():
        check(time.perf_counter() - begin < CATCH_UP_TIMEOUT, "the node did not catch up in time")
        time.sleep(0.1)
    return time.perf_counter() - begin
