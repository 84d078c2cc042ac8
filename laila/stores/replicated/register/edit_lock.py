"""The lock that makes the edits of an artifact take turns: an entry that its holder keeps rewriting.

A waiter takes the lock over once it has seen one version for a whole lease, on its own clock, as in Kubernetes' leader
election. The lock only avoids conflicts. Safety comes from the conditional save, which fails for an overtaken holder.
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
from laila.stores.replicated.model.timeouts import Timeouts
from laila.stores.replicated.register.entries import RESERVED, Entries
from laila.stores.replicated.register.entry_writes import is_version, payload_of, version_of

EDIT_LOCK = f"{RESERVED}edit="
"""The prefix of the names of these locks."""
_RENEWALS_PER_LEASE = 4
_random = random.SystemRandom()


class EditLock:
    """A context manager for one edit. Entering raises LockTimeout if one holder keeps the lock for `timeout` s."""

    def __init__(self, entries: Entries, artifact: str, timeout: float, timeouts: Timeouts) -> None:
        self._entries, self._artifact, self._name = entries, artifact, EDIT_LOCK + artifact
        self._timeout, self._timeouts = timeout, timeouts
        self._holder = f"pid {os.getpid()} on {gethostname()}, edit {secrets.token_hex(4)}".encode()
        self._released = threading.Event()
        self._renewer = threading.Thread(target=self._renew, name="laila-edit-lock", daemon=True)

    def __enter__(self) -> None:
        clock, lease = self._timeouts.clock, self._timeouts.edit_lease
        version, holder = self._read()
        renewed_at = held_since = clock.now()
        while True:
            free = version is None or clock.now() - renewed_at >= lease
            if free and self._entries.write(self._name, [self._holder], is_version(version)):
                self._renewer.start()
                return
            # Only a renewal counts against the timeout, so that a short one does not prevent every takeover.
            if renewed_at - held_since >= self._timeout:
                raise LockTimeout(
                    f"{self._artifact!r} has been locked for {self._timeout:g} s by "
                    f"{printable_line(holder.decode(errors='replace'))}; try again, or use a larger `timeout`"
                )
            time.sleep(_random.uniform(0, self._timeouts.poll_interval))
            last_version, last_holder = version, holder
            version, holder = self._read()
            if version != last_version:
                renewed_at = clock.now()
            if holder != last_holder:
                held_since = renewed_at

    def __exit__(self, *error: object) -> None:
        self._released.set()
        self._renewer.join()
        self._replace_own(None)

    def _read(self) -> tuple[str | None, bytes]:
        copy = self._entries.read(self._name)
        return (None, b"") if copy is None else (version_of(copy.info), bytes(payload_of(copy)))

    def _renew(self) -> None:
        while not self._released.wait(self._timeouts.edit_lease / _RENEWALS_PER_LEASE):
            self._replace_own([self._holder])

    def _replace_own(self, payload: list[bytes] | None) -> None:
        with contextlib.suppress(LailaError):  # the lease then runs out
            version, holder = self._read()
            if holder == self._holder:
                self._entries.write(self._name, payload, is_version(version))
