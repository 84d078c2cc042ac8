"""A lock that makes writers take turns: a row that expires unless its holder keeps rewriting it.

It only avoids conflicts. Safety comes from a conditional write, which fails for a holder that was overtaken.
"""

from __future__ import annotations

import contextlib
import os
import random
import threading
import time
from typing import NamedTuple, Self

import msgspec

from laila.errors import LailaError, LockLost, LockTimeout
from laila.locks.callers import Holder, holder_record, node_name, printable_line
from laila.pools.table import StoredRow, Table
from laila.replication import timeouts
from laila.tables.retrying_table import Overwritten

RENEWALS = 4
_random = random.SystemRandom()


class _Record(NamedTuple):
    hold: bytes = b""
    expires: float = 0.0
    """When the lease expires, by the server's clock."""
    holder: tuple[str, str, int, float, str] = ("", "", 0, 0.0, "")

    @classmethod
    def of(cls, row: StoredRow) -> _Record:
        try:
            return msgspec.msgpack.decode(row.value, type=cls)
        except (msgspec.DecodeError, UnicodeError):
            return cls()


def holder_of(table: Table, key: str) -> Holder | None:
    """Return the holder of a lease, unless it is free or has expired."""
    (row,) = table.get([key])
    record = row and _Record.of(row)
    return Holder(*record.holder, 0) if record and record.expires > table.clock.recent() else None


def await_free(table: Table, key: str, timeout: float | None) -> str | None:
    """Wait until a lease is free, and return None, or has expired, and return its version.

    Raises LockTimeout if one holder keeps it for `timeout` seconds.
    """
    hold = None
    version = None
    held_since = 0.0
    renewed_at = 0.0
    while (row := table.get([key])[0]) is not None:
        record = _Record.of(row)
        now = time.monotonic()
        if record.hold != hold:
            hold = record.hold
            held_since = now
        if row.version != version:
            version = row.version
            renewed_at = now
        # A server whose clock was set back would delay the expiry.
        if record.expires <= table.clock.recent() or now - renewed_at > 2 * timeouts.LEASE:
            return version
        is_overdue = record.expires > table.clock.recent() + 2 * timeouts.LEASE and renewed_at == held_since
        if timeout is not None and now - held_since >= timeout and not is_overdue:
            node, host, pid, since, purpose = record.holder
            holder = str(
                Holder(printable_line(node), printable_line(host), pid, since, printable_line(purpose), 0)
            )
            raise LockTimeout(
                f"{key.partition('/')[2]!r} has been locked for {timeout:g} s by {holder}; try again, or use a larger "
                "`timeout`",
                holder=holder,
            )
        time.sleep(_random.uniform(0, min(timeouts.TICK / 2 + (now - held_since) / 10, 1.0)))
    return None


class Lease:
    """A context manager for one hold of the lock with this key. Entering raises like `await_free`.

    Attributes:
        took_over: Whether the previous holder has not released it, and so may still be running.
    """

    def __init__(self, table: Table, key: str, timeout: float | None, purpose: str, node: str = "") -> None:
        self.took_over = False
        self._table = table
        self._key = key
        self._timeout = timeout
        self._record = _Record(os.urandom(8), 0.0, holder_record(node_name(node), time.time(), purpose))
        self._pid = os.getpid()
        self._version: str | None = None
        self._mutex = threading.Lock()
        self._released = threading.Event()
        self._renewer = threading.Thread(target=self._keep, name="laila-lease", daemon=True)

    def __enter__(self) -> Self:
        expired = None
        while not self._write(expired):
            expired = await_free(self._table, self._key, self._timeout)
        self.took_over = expired is not None
        self._renewer.start()
        return self

    def __exit__(self, *error: object) -> None:
        if self._pid != os.getpid():
            return
        self._released.set()
        self._renewer.join()
        with contextlib.suppress(LailaError):  # it then expires
            self._table.delete(self._key, self._version or "")

    def check(self) -> None:
        """Renew the lease. Raises LockLost if it is no longer this holder's."""
        if self._pid == os.getpid():
            with self._mutex:
                if self._write(self._version):
                    return
                (row,) = self._table.get([self._key])  # an earlier renewal may have lost only its answer
                if row and _Record.of(row).hold == self._record.hold and self._write(row.version):
                    return
        raise LockLost(
            f"lock {self._key.partition('/')[2]!r} has passed to another process, because this one was paused, cut off "
            "or forked; load the artifact again and redo the work"
        )

    def _keep(self) -> None:
        while not self._released.wait(timeouts.LEASE / RENEWALS):
            with contextlib.suppress(LailaError):  # the holder's own check reports it
                self.check()

    def _write(self, version: str | None) -> bool:
        record = self._record._replace(expires=self._table.clock.recent() + timeouts.LEASE)
        with contextlib.suppress(Overwritten):
            if written := self._table.put(self._key, version, msgspec.msgpack.encode(record)):
                self._version = written
                return True
        return False
