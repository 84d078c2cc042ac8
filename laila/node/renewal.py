"""Renewal of key certificates for every kind of store and for agents, when the secret is rotated."""

from __future__ import annotations

import contextlib
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from laila.agents.on_pool import AGENTS, TASKS, records_in
from laila.agents.signatures import Signatures
from laila.agents.signed_files import MAX_FILE
from laila.artifacts import TrustSet
from laila.artifacts.trust import Renewed
from laila.coordination.application_table import keys_in
from laila.coordination.table import Table, space_of
from laila.errors import LailaError, MixedReplicas
from laila.replication.addresses import Location
from laila.replication.opening import await_store, open_client
from laila.replication.replica_table import ReplicaTable
from laila.replication.storage.directory import Directory
from laila.stores import rows
from laila.stores.rows import ARTIFACTS
from laila.stores.shared import certificate_file
from laila.trust.keyring import Keyring

if TYPE_CHECKING:
    from laila.peering.policy import Policy

_Signers = tuple[tuple[bytes, bytes | None] | None, ...]
"""The key and the certificate of each file in a row, or None for a damaged one."""
_PAGE = 1000
_MAX_ROW = 4 * MAX_FILE
"""A larger row of a task counts as damaged. Otherwise a writer could exhaust the memory of the node that revokes it."""


class TableRenewal:
    """Certifies the signers of all applications in one table. A later pass reads only the rows that have changed."""

    def __init__(self, table: Table) -> None:
        self._table = table
        self._known: dict[int, _Signers] = {}
        """The signers of the rows that were read, by the hash of a row's key and version."""

    def renew(self, secrets: Sequence[str]) -> Renewed:
        """Certify each signer that one of the secrets makes trusted under all of them. Raises like the table."""
        keys = keys_in(self._table, (ARTIFACTS, AGENTS, TASKS))
        distinct: dict[_Signers, _Signers] = {}  # most rows have the same signers, and share one tuple
        self._known = {
            row: distinct.setdefault(signers, signers)
            for row, signers in self._rows([*keys, rows.RESTORE_RECORD])
        }
        files = Counter(signer for signers in self._known.values() for signer in signers)
        trust = TrustSet(secret=Keyring(secrets))
        trust.learn(rows.certificates(self._table))
        trusted = [signer for signer in files if signer and trust.trusts(*signer)]
        if public_keys := {key for key, _ in trusted}:
            self._table.info()  # refuses an unknown format, but would create a table in a pool that has none
            rows.add_certificates(self._table, public_keys, secrets)
        count = sum(files[signer] for signer in trusted)
        return Renewed(count, files.total() - count, len(public_keys))

    def _rows(self, keys: Sequence[str]) -> Iterator[tuple[int, _Signers]]:
        for start in range(0, len(keys), _PAGE):
            page = keys[start : start + _PAGE]
            changed = []
            for key, version in zip(page, self._table.versions(page), strict=True):
                if (row := hash((key, version))) in self._known:
                    yield row, self._known[row]
                else:
                    changed.append(key)
            yield from self._read(changed)

    def _read(self, keys: Sequence[str]) -> Iterator[tuple[int, _Signers]]:
        artifacts = [key for key in keys if space_of(key) == ARTIFACTS]
        for key, row in zip(artifacts, self._table.get(artifacts, values=False), strict=True):
            if row is not None:
                yield hash((key, row.version)), (rows.signer_of(row),)
        signatures = Signatures(TrustSet())
        for key, row in self._table.scan([key for key in keys if space_of(key) != ARTIFACTS]):
            files = map(signatures.intact, records_in(row)) if len(row.value) <= _MAX_ROW else [None]
            signers = tuple(
                (bytes.fromhex(file.signer), file.certificate) if file else None for file in files
            )
            yield hash((key, row.version)), signers


def renew_directories(
    directories: Iterable[Path],
    secrets: Sequence[str],
    on_error: Callable[[Exception], object],
    *,
    skip_foreign: bool = False,
) -> dict[Path, Renewed]:
    """Certify the trusted signers in each store's directory under every secret, and return the results.

    The replica of a node can be changed only through that node. It is an error, as is the copy of a replica,
    unless `skip_foreign` is true.
    """
    results = {}
    replicas: dict[tuple[str, bool], list[Path]] = defaultdict(list)
    for directory in directories:
        try:
            member = Directory(directory).stored_identity()
            if member is None or not member.store:
                results[directory] = certificate_file.renew(directory, secrets)
            elif Path(member.place).is_absolute() or not skip_foreign:
                is_copy = member.was_copied_to(directory) and member.place != str(directory.resolve())
                replicas[member.store, is_copy].append(directory)
        except (LailaError, OSError) as error:
            on_error(error)
    for members in replicas.values():
        try:
            results |= dict.fromkeys(members, renew_replicas(members, secrets))
        except LailaError as error:
            if not (skip_foreign and isinstance(error, MixedReplicas)):
                on_error(error)
    return results


def renew_replicas(
    replicas: Sequence[Location], secrets: Sequence[str], policy: Policy | None = None
) -> Renewed:
    """Certify the trusted signers of a replicated store, through its log. Raises like `ReplicatedStore`."""
    keyring = Keyring(secrets)
    client = open_client(replicas, secret=keyring, policy=policy)
    with contextlib.closing(client.transport):
        await_store(client, create=False)
        table = ReplicaTable(lambda: client)
        renewed = TableRenewal(table).renew(secrets)
        for replica in replicas:
            # For `laila artifact verify`, and for files that wait for their adoption.
            if isinstance(replica, Path):
                file = certificate_file.CertificateFile(replica)
                file.write({*file.read(), *rows.certificates(table)})
                certificate_file.renew(replica, secrets)
        return renewed
