"""A new store of directories takes over the files that plain saves have left in them, as the seed's program does.

Such directories differ if a save did not reach all of them. The file that most of them have wins, and in a tie the
newest. Each replica moves a file that has lost to its quarantine. If a trusted file is newer than the winner, its save
was either interrupted, or made to fewer directories on purpose. Only the user knows which, so the store does not open.
"""

from __future__ import annotations

import logging
import os
from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path

from laila.artifacts import Artifact, storing
from laila.errors import ArtifactError, BadValue, MixedReplicas, StorageError
from laila.replication.admin import Admin
from laila.replication.batch import Batch, Value
from laila.replication.client import Client
from laila.replication.commands import FILE
from laila.replication.replica_table import ReplicaTable, name_of
from laila.stores import rows
from laila.stores.keys import StoreKeys
from laila.stores.shared.certificate_file import CertificateFile
from laila.system.memory import buffers
from laila.system.name_rules import check_name

log = logging.getLogger("laila.stores.replicated")
ADOPTED = b"a"
"""The key that records the adoption. Its value has the names that no program has trusted yet, joined by slashes."""


def adopt_files(client: Client, directories: Sequence[Path], keys: StoreKeys) -> None:
    """Store the trusted files of all members, unless that has been done. Raises like `ReplicatedStore.save`."""
    if not directories:
        return
    waiting = waiting_names(client)
    if waiting == [""]:
        return
    paths: dict[str, list[Path]] = defaultdict(list)
    members = [Path(member.address) for member in Admin(client).members()]
    for directory in dict.fromkeys([*directories, *members]):
        keys.trust.learn(CertificateFile(directory).read())
        for path in directory.glob("*.maif"):
            if waiting is None or path.stem in waiting:
                paths[path.stem].append(path)
    names = sorted(paths.keys() - set(client.scan(FILE, name_of)))
    untrusted = [name for name in names if not _adopt(client, name, paths[name], keys)]
    if untrusted != waiting:
        batch = Batch()
        batch.put(ADOPTED, Value(["/".join(untrusted).encode()]))
        client.commit(batch, frees_space=True)


def waiting_names(client: Client) -> list[str] | None:
    """Return the names that no program has trusted yet, or [""]. Before the first adoption, return None."""
    (row,) = client.get([ADOPTED])
    return None if row is None else bytes(row.value or b"").decode().split("/")


def _adopt(client: Client, name: str, paths: Sequence[Path], keys: StoreKeys) -> bool:
    """Return False if the file has to wait for a program that trusts it."""
    files = {path: artifact for path in paths if (artifact := _intact(name, path))}
    if not files:
        return True
    roots = [artifact.root for artifact in files.values()]
    # Untrusted files vote too, or a stale copy of this program would replace the newer ones of another.
    newest = max(files.values(), key=lambda file: (roots.count(file.root), _recency(file)))
    winners = [path for path, artifact in files.items() if artifact.root == newest.root]
    artifact = next((files[path] for path in winners if files[path].verify(keys.trust)), None)
    if artifact is None:
        log.warning(
            "%s is not part of the store until a program opens it that trusts the signer; if you trust the file, "
            "add it with store.save(%r, load_maif(%r))",
            winners[0],
            name,
            str(winners[0]),
        )
        return False
    newer = [
        path for path, file in files.items() if path not in winners and _recency(file) > _recency(newest)
    ]
    if trusted := [path for path in newer if files[path].verify(keys.trust)]:
        raise MixedReplicas(
            f"the replicas have different files for {name!r}: most have {winners[0]}, but {trusted[0]} is newer. Copy "
            "the one that you want over the others, or delete those"
        )
    if artifact.version and artifact.version.tombstone:
        return True
    if losers := [path for path in files if path not in winners]:
        log.warning(
            "the replicas have different files for %r: the store takes %s, and moves %s to .laila/quarantine; to use "
            "one of those instead, save a copy() of it",
            name,
            ", ".join(map(str, winners)),
            ", ".join(map(str, losers)),
        )
    if _needs_certificate(artifact, keys):
        artifact = artifact if artifact.is_writable else artifact.copy()
        data = rows.signed(artifact, keys.signer)
    else:
        data = storing.file_bytes(artifact)
    ReplicaTable(lambda: client).put(rows.key_of(name), None, data, rows.summary_of(artifact, keys.signer))
    return True


def _recency(file: Artifact) -> tuple[int, float]:
    return file.sequence or 0, file.modified


def _needs_certificate(artifact: Artifact, keys: StoreKeys) -> bool:
    """Return whether this program trusts the file for a reason that the rest of its cluster does not have."""
    key = bytes.fromhex(artifact.signer or "")
    is_certified = artifact.certificate is not None and keys.trust.certifies(key, artifact.certificate)
    return keys.signer.certificate is not None and not is_certified


def _intact(name: str, path: Path) -> Artifact | None:
    try:
        with path.open("rb") as file:
            data = buffers.read(file.fileno(), os.fstat(file.fileno()).st_size)
        artifact = rows.verified(check_name("artifact", name), data, None)
        storing.require_valid(artifact)
    except StorageError:  # the fault of a temporary file, not of this one
        raise
    except (ArtifactError, BadValue, OSError) as error:
        log.warning("%s is not part of the store: %s", path, error)
        return None
    return artifact
