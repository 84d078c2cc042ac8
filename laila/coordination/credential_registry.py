"""The named credentials of a pool, and which of them are revoked. It has no keys, only what each credential says.

All of them are in one row, so that a node learns of any change by asking for one version. A record only ever changes
from valid to revoked. Two states of the registry can therefore be merged, as when a backup is restored, and no
revocation is undone by that.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Literal

import msgspec

from laila.codec import Buffer
from laila.coordination.table import Table
from laila.errors import BadConfig, Busy, ConditionFailed, Corrupt, LimitExceeded
from laila.system.records import later_release
from laila.trust import grants
from laila.trust.grants import NamedCredential

CREDENTIALS = "credentials"
KEY = f"{CREDENTIALS}/registry"
MAX_CREDENTIALS = 10_000
"""The most credentials of one pool, including the revoked ones."""
KEEP_EXPIRED = 30 * 86_400
"""Seconds for which an expired credential is still listed. Its own text says that it has expired."""
_FORMAT = 1
_MAX_CONFLICTS = 1000


class CredentialRecord(msgspec.Struct, array_like=True, frozen=True):
    """One credential, with the Unix times at which it was recorded and revoked, by the table's clock."""

    text: str
    created: float
    revoked: float | None = None

    @property
    def named(self) -> NamedCredential:
        return grants.parse(self.text)

    def state(self, now: float) -> Literal["valid", "revoked", "expired"]:
        if self.revoked is not None:
            return "revoked"
        return "expired" if 0 < self.named.expires <= now else "valid"


class _Registry(msgspec.Struct):
    format: int
    records: msgspec.Raw


def encode(records: Iterable[CredentialRecord]) -> bytes:
    return msgspec.msgpack.encode({"format": _FORMAT, "records": list(records)})


def decode(data: Buffer) -> list[CredentialRecord]:
    """Parse the registry's row. Raises Corrupt and UpgradeRequired."""
    try:
        registry = msgspec.msgpack.decode(data, type=_Registry)
        if registry.format != _FORMAT:
            raise later_release("the registry of credentials")
        records = msgspec.msgpack.decode(registry.records, type=list[CredentialRecord])
        for record in records:
            grants.parse(record.text)
    except (msgspec.DecodeError, UnicodeError, BadConfig) as error:
        raise Corrupt(f"the registry of credentials is damaged ({error}); restore a backup") from None
    return records


class CredentialRegistry:
    """The registry in a pool's whole table. All methods raise the errors of the table, Corrupt and UpgradeRequired."""

    def __init__(self, table: Table) -> None:
        self._table = table

    def version(self) -> str | None:
        return self._table.versions([KEY])[0]

    def read(self) -> tuple[str | None, list[CredentialRecord]]:
        """Return the version of the row, and its records in the order of their creation."""
        (row,) = self._table.get([KEY])
        return (None, []) if row is None else (row.version, decode(row.value))

    def create(self, named: NamedCredential, *, additional: bool = False) -> None:
        """Record a new credential. Raises LimitExceeded, and ConditionFailed for a name in use unless `additional`."""
        now = self._table.time()
        for _ in range(_MAX_CONFLICTS):
            version, records = self.read()
            others = [record for record in records if record.text != named.text]
            in_use = any(
                record.named.name == named.name and record.state(now) == "valid" for record in others
            )
            if in_use and not additional:
                raise ConditionFailed(
                    f"{named} exists already; choose another name, or to replace it without an outage, pass "
                    "--additional and then revoke the old one by its id"
                )
            if self._write(version, _merged(records, [CredentialRecord(named.text, now)]), records):
                return
        raise self._busy()

    def merge(
        self, new: Iterable[CredentialRecord], *, replace_damaged: bool = False
    ) -> list[CredentialRecord]:
        """Add the records and the revocations that the registry lacks, and return all records. Raises LimitExceeded."""
        new = list(new)
        for _ in range(_MAX_CONFLICTS):
            try:
                version, records = self.read()
            except Corrupt:
                if not replace_damaged:
                    raise
                version = self.version()
                records = []
            merged = _merged(records, new)
            if merged == records or self._write(version, merged, records):
                return merged
        raise self._busy()

    def _write(
        self, version: str | None, records: list[CredentialRecord], before: list[CredentialRecord]
    ) -> bool:
        long_ago = self._table.time() - KEEP_EXPIRED
        kept = [record for record in records if not 0 < record.named.expires < long_ago]
        adds_valid = any(record.revoked is None for record in records[len(before) :])
        if len(kept) > MAX_CREDENTIALS and adds_valid:  # a revocation must always succeed
            raise LimitExceeded(
                f"a pool has at most {MAX_CREDENTIALS:,} credentials, including the revoked ones; give new ones an "
                "expiry, after which they are forgotten",
                limit="max_credentials",
                allowed=MAX_CREDENTIALS,
                got=len(kept),
            )
        self._table.info()  # refuses an unknown format
        return self._table.put(KEY, version, encode(kept)) is not None

    def _busy(self) -> Busy:
        return Busy(f"others keep changing the credentials in {self._table.location}; try again")


def _merged(records: Iterable[CredentialRecord], new: Iterable[CredentialRecord]) -> list[CredentialRecord]:
    merged = {record.text: record for record in records}
    for record in new:
        known = merged.setdefault(record.text, record)
        if known.revoked is None and record.revoked is not None:
            merged[record.text] = msgspec.structs.replace(known, revoked=record.revoked)
    return list(merged.values())
