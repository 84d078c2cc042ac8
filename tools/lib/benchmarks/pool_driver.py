"""Fills one filesystem pool: `python -m benchmarks.pool_driver WORK COUNT`."""

from __future__ import annotations

import secrets
import subprocess
import sys
import tempfile
import time
from typing import Any

import laila
from laila.macros.defaults import DefaultPolicy, DefaultTCPIPProtocol
from laila.pools import FilesystemPool

from .driver import say
from .processes import Child, begin_child
from .works import Numbers, check

POOL = "files"


def node(folder: str) -> DefaultPolicy:
    """Return a node with a filesystem pool in `folder`."""
    policy = DefaultPolicy()
    policy.memory.extend(FilesystemPool(folder), POOL)
    return policy


def serve(folder: str) -> None:
    """Serve the pool to a peer until standard input is closed."""
    secret = secrets.token_hex(32)
    port = node(folder).communication.add_connection(DefaultTCPIPProtocol(peer_secret_key=secret)).port
    say({"port": port, "secret": secret})
    sys.stdin.read()


def filled(work: str, count: int) -> Numbers:
    """Measure entries per second, from the first call to the last acknowledgement."""
    # Only removed at the end of the run: after many deletions, ext4 without a journal is slow to create files.
    folder = tempfile.mkdtemp(prefix="pool-")
    if work != "from-peer":
        with node(folder) as policy:
            return timed(work, policy, count)
    with (
        Child([sys.executable, "-m", __spec__.name, "serve", folder], {}, folder) as server,
        DefaultPolicy() as guest,
    ):
        at = server.read(60)
        return timed(
            work,
            guest.peers[guest.communication.add_tcpip_peer("127.0.0.1", at["port"], at["secret"])],
            count,
        )


def timed(work: str, memory: Any, count: int) -> Numbers:
    """Memorize `count` entries of about 100 bytes, and check that they were stored."""
    values = [{"number": number, "text": "x" * 80} for number in range(count)]
    entries = [laila.constant(value) for value in values]
    subprocess.run(["sync", "--file-system", "."], check=True)  # flush the writes of earlier steps
    began = time.perf_counter()
    with laila.guarantee:
        for given in [entries] if work == "one-call" else entries:
            future = memory.memorize(given, pool_nickname=POOL)
            if work == "awaited":
                future.wait()
    took = time.perf_counter() - began
    check(memory.remember(entries, pool_nickname=POOL).data == values, "the pool returned different entries")
    return {f"{work}.rate": count / took}


if __name__ == "__main__":
    begin_child()
    try:
        serve(sys.argv[2]) if sys.argv[1] == "serve" else say(dict(filled(sys.argv[1], int(sys.argv[2]))))
    except Exception as error:  # any failure is reported
        say({"error": f"{type(error).__name__}: {error}"})
