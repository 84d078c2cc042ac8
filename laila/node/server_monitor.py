"""What a node knows about a pool in a server. Threads ask the server, so that the status pages need not wait for it."""

from __future__ import annotations

import logging
import threading
import time
from contextlib import suppress

from laila.errors import LailaError
from laila.pools.backends.server import ServerBackend
from laila.pools.base import Pool
from laila.system.files.bounded_calls import BoundedCalls, NoResponse
from laila.system.runtime.clock import CachedGauge

log = logging.getLogger("laila.node")

INTERVAL = 2.0
"""Seconds between two probes."""
SERVER_PROBE_TIMEOUT = 5.0
"""Seconds after which a probe that is still running counts as failed."""
COUNT_WAIT = 0.25
"""Seconds in which a server that works must count the pool. Otherwise a page shows the last count."""


class ServerMonitor:
    """Probes one pool from now until `close`. Thread-safe."""

    def __init__(self, pool: Pool) -> None:
        assert isinstance(pool.backend.whole, ServerBackend)
        self._pool = pool
        self._backend = pool.backend.whole
        self._server = f"the {pool.kind} server ({pool.backend.where})"
        self._problem: str | None = f"{self._server} has not answered yet"
        self._probing_since: float | None = None
        self._usage: tuple[int | None, int | None] = (None, None)
        self._gauge = CachedGauge()
        self._counting = BoundedCalls("laila-server-count")
        self._closed = threading.Event()
        self.probed = threading.Event()
        """Set when the first probe has ended."""
        threading.Thread(target=self._run, name="laila-server-probe", daemon=True).start()

    def problem(self) -> str | None:
        """Return why the pool cannot be used, or None."""
        since = self._probing_since
        if self._problem is None and since is not None and time.monotonic() - since > SERVER_PROBE_TIMEOUT:
            return f"{self._server} has not completed a write in {SERVER_PROBE_TIMEOUT:g} s; check it, and the network"
        return self._problem

    def usage(self) -> tuple[int | None, int | None]:
        """Return the latest count of the pool's records and bytes; None if there is none."""
        with suppress(NoResponse):
            self._counting.run(self._count, COUNT_WAIT)
        return self._usage

    def close(self) -> None:
        self._closed.set()

    def _count(self) -> None:
        try:
            self._usage = self._gauge.take("", lambda: self._pool.backend.measure(sizes=True))
        except LailaError, OSError:
            self._usage = (None, None)

    def _run(self) -> None:
        has_id = False
        while not self._closed.is_set():
            self._probing_since = time.monotonic()
            try:
                self._pool.probe()
                # Data of 0.1.0 may lack an id. An empty pool has nothing to lose, and stays untouched.
                if not has_id and self._pool.count():
                    self._backend.give_id()
                    has_id = True
            except (LailaError, OSError) as error:
                self._problem = str(error)
            except Exception:  # if this thread ended, the node would never be ready again
                log.exception("a probe failed", extra={"server": self._server})
                self._problem = f"the probe of {self._server} failed; see the node's log"
            else:
                self._problem = None
            self._probing_since = None
            self.probed.set()
            self._closed.wait(INTERVAL)
