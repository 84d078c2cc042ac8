"""Renewal of key certificates for every kind of store that a directory can hold, when the secret is rotated."""

from __future__ import annotations

import contextlib
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from laila.artifacts import TrustSet
from laila.artifacts.stores import rows
from laila.artifacts.stores.shared import certificate_file
from laila.artifacts.trust import Renewed
from laila.errors import LailaError, MixedReplicas
from laila.replication.addresses import Location
from laila.replication.opening import await_store, open_client
from laila.replication.replica_table import ReplicaTable
from laila.replication.storage.directory import Directory
from laila.system.keyring import Keyring

if TYPE_CHECKING:
    from laila.peering.policy import Policy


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
        renewed = rows.renew_certificates(table, TrustSet(secret=keyring), secrets)
        for replica in replicas:
            if isinstance(
                replica, Path
            ):  # for `laila artifact verify`, and for files that wait for their adoption
                file = certificate_file.CertificateFile(replica)
                file.write({*file.read(), *rows.certificates(table)})
                certificate_file.renew(replica, secrets)
        return renewed
