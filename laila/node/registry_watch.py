"""A node's copy of the registry of credentials in one pool. One thread keeps it current, so no request waits for it.

    0.0 s   `laila credential revoke` writes the registry
    0.6 s   the thread finds a new version; requests are refused, and the next tick of the network closes the links
    10.6 s  the thread ends the locks that the credential still has

The copy fails closed. A node that is cut off could miss a revocation, and yet serve a snapshot from its own disk. So it
serves no named credential while its copy is older than `MAX_AGE`, with an error that sends the client to another node.

The node remembers each revocation that it has seen. If the pool goes back to a state without it, as after a server's
own restore, the thread writes it again.
"""

from __future__ import annotations

import logging
import math
import threading
import time
from collections.abc import Callable
from functools import partial

from laila.coordination import revoked_locks
from laila.coordination.application_table import ApplicationTable
from laila.coordination.credential_registry import CredentialRecord, CredentialRegistry
from laila.coordination.lock_queue import REVOCATION_GRACE
from laila.coordination.table import Table
from laila.errors import CredentialRevoked, LailaError, PeerLost, Unreachable
from laila.stores import rows
from laila.system.runtime.timers import call_later
from laila.trust.grants import NamedCredential
from laila.trust.keyring import Keyring

log = logging.getLogger("laila.node.credentials")

INTERVAL = 1.0
"""Seconds between two reads of the registry's version."""
MAX_AGE = 5.0
"""Seconds for which a copy counts after its read has begun."""
MAX_WAIT = 3.0
"""Seconds for which a new link waits for a read."""
_RETRY = 0.2
_LONGEST_LEASE = 86_400.0
_ADVICE = "ask whoever runs the cluster for a new one"

type _Done = Callable[[LailaError | None], None]


class RegistryWatch:
    """The methods of `CredentialGate`, for the registry in one table."""

    def __init__(self, table: Table, keyring: Keyring) -> None:
        self._table = table
        self._registry = CredentialRegistry(table)
        self._keyring = keyring
        self._version: str | None = None
        self._records: dict[str, CredentialRecord] = {}
        self._revoked: dict[str, CredentialRecord] = {}
        self._read_at = -math.inf
        self._clock_offset = 0.0
        """The table's time less the monotonic one. The machine's own wall clock may be wrong."""
        self._problem = "it has not been read yet"
        self._waiting: dict[_Done, NamedCredential] = {}
        self._published: tuple[str | None, tuple[str, ...]] | None = None
        self._ended: set[str] = set()
        """The credentials for whose locks an end is planned."""
        self._wake = threading.Event()
        self._closed = False
        self._thread = threading.Thread(target=self._run, name="laila-credentials", daemon=True)
        self._thread.start()

    def admit(self, named: NamedCredential, done: _Done) -> None:
        """A new link waits for the next read, so a credential works, and stops working, as soon as its command ends."""
        self._waiting[done] = named
        call_later(MAX_WAIT, partial(self._give_up, done))
        self._wake.set()

    def revocation(self, named: NamedCredential) -> LailaError | None:
        if record := self._revoked.get(named.text):
            return CredentialRevoked(f"{named} was revoked at {_utc(record.revoked or 0)}; {_ADVICE}")
        if 0 < named.expires <= self._now():
            return CredentialRevoked(f"{named} expired at {_utc(named.expires)}; {_ADVICE}")
        if named.text not in self._records:
            # A client waits for a restore, as it does at any blank store.
            return Unreachable(
                f"the pool {named.pool!r} has no record of {named}: it is blank, another cluster's, or restored from "
                f"a backup that is older than the credential; restore it, or {_ADVICE}"
            )
        return None

    def require_valid(self, named: NamedCredential) -> None:
        if (refusal := self.revocation(named)) is not None:
            raise refusal
        if time.monotonic() > self._read_at + MAX_AGE:
            raise PeerLost(self._unchecked(named), executed="no")

    def close(self) -> None:
        self._closed = True
        self._wake.set()
        self._thread.join(INTERVAL)  # a read may wait for a quorum, until the pool is closed

    def _now(self) -> float:
        return time.monotonic() + self._clock_offset

    def _unchecked(self, named: NamedCredential) -> str:
        return f"this node cannot check {named} in the registry of the pool {named.pool!r}: {self._problem}"

    def _give_up(self, done: _Done) -> None:
        if (named := self._waiting.pop(done, None)) is not None:
            is_revoked = named.text in self._revoked
            done(self.revocation(named) if is_revoked else Unreachable(self._unchecked(named)))

    def _run(self) -> None:
        while not self._closed:
            self._wake.clear()
            try:
                self._step()
            except Exception as error:  # the thread must survive every error
                if str(error) != self._problem and not self._closed:
                    log.warning("could not check the credentials", extra={"reason": str(error)})
                self._problem = str(error)
                time.sleep(_RETRY)
            else:
                self._problem = "the pool does not answer"
                self._wake.wait(INTERVAL)

    def _step(self) -> None:
        waiting = self._waiting.copy()
        began = time.monotonic()
        self._read()
        self._read_at = began
        lacking = [record for text, record in self._revoked.items() if self._is_valid(text)]
        lacking += [
            CredentialRecord(named.text, self._now())
            for named in waiting.values()
            if named.is_offline and named.text not in self._records and not self._has_ended(named)
        ]
        if lacking:
            self._registry.merge(lacking)
            self._read()
        self._publish_authorities()
        for done, named in waiting.items():
            if self._waiting.pop(done, None) is not None:
                done(self.revocation(named))
        self._plan_end_of_locks()

    def _read(self) -> None:
        if self._registry.version() != self._version:
            version, records = self._registry.read()
            self._revoked |= {record.text: record for record in records if record.revoked is not None}
            self._records = {record.text: record for record in records}
            self._version = version
        self._clock_offset = self._table.clock.recent() - time.monotonic()

    def _is_valid(self, text: str) -> bool:
        """Whether the registry, as it is stored, would let a credential in. A blank store gets no write for this."""
        record = self._records.get(text)
        if record is None:
            return self._version is not None and self._revoked[text].named.is_offline
        return record.revoked is None

    def _has_ended(self, named: NamedCredential) -> bool:
        return isinstance(self.revocation(named), CredentialRevoked)

    def _publish_authorities(self) -> None:
        """Vouch for the authority of each application. The read-only credential can neither derive nor contain it."""
        secrets = self._keyring.secrets
        if self._published == (self._version, secrets):
            return
        valid = [record.named for record in self._records.values() if record.state(self._now()) == "valid"]
        for application in {application for named in valid for application in named.writable}:
            rows.add_certificates(ApplicationTable(self._table, application), (), secrets)
        self._published = self._version, secrets

    def _plan_end_of_locks(self) -> None:
        now = self._now()
        for text, record in self._records.items():
            if text in self._ended or record.state(now) == "valid":
                continue
            self._ended.add(text)
            if (record.revoked or record.named.expires) > now - _LONGEST_LEASE and record.named.writable:
                call_later(REVOCATION_GRACE, partial(self._start_ending_locks, record.named))

    def _start_ending_locks(self, named: NamedCredential) -> None:
        """Many locks take long, and the copy must stay current meanwhile."""
        threading.Thread(
            target=self._end_locks, args=(named,), name="laila-revoked-locks", daemon=True
        ).start()

    def _end_locks(self, named: NamedCredential) -> None:
        if self._closed:
            return
        try:
            revoked_locks.end_locks(self._table, named)
        except LailaError as error:
            log.warning(
                "could not end the locks of a credential",
                extra={"credential": named.name, "reason": str(error)},
            )
            call_later(REVOCATION_GRACE, partial(self._start_ending_locks, named))


def _utc(seconds: float) -> str:
    return time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(seconds))
