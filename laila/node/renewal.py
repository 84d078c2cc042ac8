"""Renewal of key certificates for every kind of store and for agents, when the secret is rotated."""

from __future__ import annotations

import contextlib
import functools
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from laila.agents.on_pool import AGENTS, TASKS, records_in
from laila.agents.signatures import Signatures
from laila.agents.signed_files import MAX_FILE
from laila.artifacts import TrustSet
from laila.artifacts.trust import Renewed
from laila.coordination.application_table import keys_in, split_application, table_of
from laila.coordination.table import Table, space_of
from laila.errors import LailaError, MixedReplicas
from laila.replication.addresses import Location
from laila.replication.opening import await_store, open_client
from laila.replication.replica_table import ReplicaTable
from laila.replication.storage.directory import Directory
from laila.stores import rows
from laila.stores.rows import ARTIFACTS, EARLIER
from laila.stores.shared import certificate_file
from laila.trust.keyring import Keyring

if TYPE_CHECKING:
    from laila.peering.policy import Policy

_Signer = tuple[bytes, bytes | None] | None
"""The key and the certificate of a file, or None for a damaged one."""
_Signers = tuple[_Signer, ...]
_WITH_SUMMARIES = (ARTIFACTS, EARLIER)
"""The spaces whose summaries name the signer."""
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
        keys_of = defaultdict[str, list[str]](list)
        for key in (*keys_in(self._table, (*_WITH_SUMMARIES, AGENTS, TASKS)), rows.RESTORE_RECORD):
            keys_of[split_application(key)[0] or self._table.application].append(key)
        known: dict[int, _Signers] = {}
        distinct: dict[_Signers, _Signers] = {}  # most rows have the same signers, and share one tuple
        files = Counter[tuple[str, _Signer]]()
        for application, keys in keys_of.items():
            for row, signers in self._rows(keys):
                known[row] = distinct.setdefault(signers, signers)
                files.update((application, signer) for signer in signers)
        self._known = known
        return self._certify(files, secrets)

    def _certify(self, files: Counter[tuple[str, _Signer]], secrets: Sequence[str]) -> Renewed:
        """A signer that is trusted only in its application must not become trusted in the others."""
        certificates = rows.certificates(self._table)

        @functools.cache
        def trust_in(application: str) -> TrustSet:
            trust = TrustSet(secret=Keyring(secrets), application=application)
            trust.learn(certificates)
            return trust

        keys_of = defaultdict[str, set[bytes]](set)
        trusted = 0
        for (application, signer), count in files.items():
            if signer is not None and trust_in(application).trusts(*signer):
                keys_of["" if trust_in("").trusts(*signer) else application].add(signer[0])
                trusted += count
        if keys_of:
            self._table.info()  # refuses an unknown format, but would create a table in a pool that has none
        for application, keys in keys_of.items():
            rows.add_certificates(table_of(self._table.whole, application), keys, secrets)
        return Renewed(trusted, files.total() - trusted, len(set().union(*keys_of.values())))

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
        artifacts = [key for key in keys if space_of(key) in _WITH_SUMMARIES]
        for key, row in zip(artifacts, self._table.get(artifacts, values=False), strict=True):
            if row is not None:
                yield hash((key, row.version)), (rows.signer_of(row),)
        signatures = Signatures(TrustSet())
        for key, row in self._table.scan([key for key in keys if space_of(key) not in _WITH_SUMMARIES]):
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
