"""A lock that makes writers take turns: a row that expires unless its holder keeps rewriting it.

It only avoids conflicts. Safety comes from the conditional save, which fails for a holder that was overtaken.
"""

from __future__ import annotations

import contextlib
import os
import random
import secrets
import threading
import time
from socket import gethostname

from laila.errors import LailaError, LockTimeout
from laila.locks.callers import printable_line
from laila.replication import timeouts
from laila.replication.client import Batch, Client, Value
from laila.replication.commands import ABSENT

RENEWALS = 4
_random = random.SystemRandom()


def await_free(client: Client, key: bytes) -> None:
    """Wait until a lease has no holder. Raises LockTimeout if one holder keeps it for the client's timeout."""
    first, since, last, renewed = None, 0.0, None, 0.0
    while (row := client.get([key])[0]) is not None:
        if row != last:
            last, renewed = row, time.monotonic()
        elif time.monotonic() - renewed > 2 * timeouts.LEASE:  # a member's wrong clock can delay its expiry
            batch = Batch()
            batch.require(key, row.revision)
            batch.delete(key)
            client.commit(batch, frees_space=True)
        if first is None or row.value != first.value:
            first, since = row, time.monotonic()
        elif row.revision != first.revision and time.monotonic() - since >= client.timeout:
            # Only a holder that renews counts, so that a short timeout does not prevent every takeover.
            raise LockTimeout(
                f"{key[1:].decode()!r} has been locked for {client.timeout:g} s by "
                f"{printable_line(bytes(row.value or b'').decode(errors='replace'))}; try again, or use a larger "
                "`timeout`"
            )
        time.sleep(_random.uniform(0, timeouts.TICK / 2))


class Lease:
    """A context manager for one hold of the lock with this key. Entering raises like `await_free`."""

    def __init__(self, client: Client, key: bytes) -> None:
        self._client, self._key = client, key
        self._holder = Value([f"pid {os.getpid()} on {gethostname()}, hold {secrets.token_hex(4)}".encode()])
        self._revision = ABSENT
        self._released = threading.Event()
        self._renewer = threading.Thread(target=self._renew, name="laila-lease", daemon=True)

    def __enter__(self) -> None:
        while not self._write(keep=True):
            await_free(self._client, self._key)
        self._renewer.start()

    def __exit__(self, *error: object) -> None:
        self._released.set()
        self._renewer.join()
        with contextlib.suppress(LailaError):  # it then expires
            self._write(keep=False)

    def _renew(self) -> None:
        while not self._released.wait(timeouts.LEASE / RENEWALS):
            with contextlib.suppress(LailaError):
                self._write(keep=True)

    def _write(self, *, keep: bool) -> bool:
        batch = Batch()
        batch.require(self._key, self._revision)
        if keep:
            batch.put(self._key, self._holder, ttl=timeouts.LEASE)
        else:
            batch.delete(self._key)
        if result := self._client.commit(batch, frees_space=True):
            self._revision = result.revision
        return result is not None
