"""The pool of an embedded store, and its table."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from functools import partial

from laila.connection.embedded.address import EmbeddedAddress
from laila.connection.embedded.clock import ExactClock, StoreClock, clock_in
from laila.connection.embedded.directory import StoreDirectory
from laila.connection.embedded.transport import EmbeddedTransport
from laila.net.owners import NetworkOwner
from laila.pools.base import Pool
from laila.replication import timeouts
from laila.replication.client import Client, SnapshotReader
from laila.replication.opening import ForkSafeClient, await_store
from laila.replication.pool import ReplicatedBackend, ReplicatedPool
from laila.replication.replica_table import ReplicaTable
from laila.servers.store_argument import StoreArgument
from laila.system.runtime.blocks import holding
from laila.system.runtime.clock import Clock

_ADVANCE_POLL = 0.05
"""Seconds after which a wait in a test's store notices an advance of the clock."""


def open_embedded(address: EmbeddedAddress, timeout: float = timeouts.NO_PROGRESS) -> Pool:
    """Return the pool of an existing store, or of the address's application in it. Raises like `EmbeddedPool`."""
    pool = EmbeddedPool(StoreDirectory(address.root), timeout)
    return pool.only_application(address.application) if address.application else pool


class EmbeddedPool(ReplicatedPool):
    """The entries of all applications in an embedded store. A call waits `timeout` seconds for other processes.

    Raises:
        NotFound: The directory is not an embedded store.
        StorageError: It cannot be opened, or has the format of a later release.
        BadConfig: Its secret is missing.
    """

    kind = "embedded"

    def __init__(self, directory: StoreDirectory, timeout: float = timeouts.NO_PROGRESS) -> None:
        self.keyring = directory.open(timeout)
        self.clock = clock_in(directory.clock)
        backend = ReplicatedBackend(_ForkSafeClient(directory, self.keyring.own, self.clock, timeout))
        backend.where = str(directory.root)
        backend.argument = StoreArgument(backend.where)
        backend.clock = ExactClock(self.clock)
        Pool.__init__(self, backend)  # ReplicatedPool would open a list of replicas
        self.opener = partial(EmbeddedPool, directory, timeout)

    @property
    def place(self) -> str:
        return self.backend.where

    @property
    def table(self) -> ReplicaTable:
        return _EmbeddedTable(self)


class _EmbeddedTable(ReplicaTable):
    def __init__(self, pool: EmbeddedPool) -> None:
        super().__init__(lambda: pool.backend.client)
        self.location = pool.place
        self.argument = pool.backend.argument
        self.clock = ExactClock(pool.clock)
        self._store_clock = pool.clock
        self._ahead_at_start = pool.clock.ahead() if isinstance(pool.clock, StoreClock) else 0.0
        self._advances_seen: dict[str, float] = {}

    @property
    def local_clock(self) -> Clock:
        return self._store_clock

    def time(self) -> float:
        return self._store_clock.wall()

    def time_bounds(self) -> tuple[float, float]:
        now = self.time()
        return now, now

    def wait(self, key: str, version: str | None, timeout: float, *, patient: bool = False) -> bool:
        clock = self._store_clock
        if not isinstance(clock, StoreClock):
            return super().wait(key, version, timeout, patient=patient)
        # Whoever waits for a lock or a task also waits for a lease to end. An advance makes them look again.
        deadline = clock.now() + timeout
        while (ahead := clock.ahead()) == self._advances_seen.get(key, self._ahead_at_start):
            left = deadline - clock.now()
            if super().wait(key, version, min(left, _ADVANCE_POLL), patient=patient):
                return True
            if left <= _ADVANCE_POLL:
                return False
        self._advances_seen[key] = ahead
        return True


class _Client(Client):
    """A client whose snapshots are read from a copy. In the store itself, a backup would stop all other programs."""

    transport: EmbeddedTransport

    def __init__(self, directory: StoreDirectory, secret: str, clock: Clock, timeout: float) -> None:
        super().__init__(EmbeddedTransport(directory.replica, secret, clock, timeout), timeout)
        self._directory = directory
        self._open_copy = partial(EmbeddedTransport, secret=secret, clock=clock, timeout=timeout)

    @holding
    def snapshot(self) -> Iterator[SnapshotReader]:
        with self._directory.scratch() as replica:
            self.transport.copy_to(replica)
            with (
                contextlib.closing(self._open_copy(replica)) as transport,
                Client(transport, self.timeout).snapshot() as reader,
            ):
                yield reader


class _ForkSafeClient(ForkSafeClient):
    """A forked child needs a session of its own, or the store would take its writes for repetitions."""

    def __init__(self, directory: StoreDirectory, secret: str, clock: Clock, timeout: float) -> None:
        self._new_client = partial(_Client, directory, secret, clock, timeout)
        super().__init__([directory.replica], None, None, timeout)

    def _open(self, policy: NetworkOwner | None, *, create: bool, store: str = "") -> None:
        client = self._new_client()
        try:
            with client.transport.exclusive():  # programs that start together create one store
                await_store(client, create=create)
        except BaseException:
            client.transport.close()
            raise
        self._client = client
        self._pid = os.getpid()
