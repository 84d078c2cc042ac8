"""Restoring a backup: one conditional write for each name, so it works for any members, and can be repeated.

A name that the store never had gets the very bytes of the backup, with their version number and signatures. A name that
it has is never rolled back: to overwrite it, the backup's content becomes its next version.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import Literal

from laila.artifacts import TrustSet
from laila.artifacts.signing import certify
from laila.common.concurrency import in_parallel
from laila.common.ids import INDEX, split_reference
from laila.common.keyring import Keyring, Secret, keyring_of
from laila.errors import ConditionFailed, UntrustedSigner
from laila.stores.replicated.backup.archive import OnProgress, VerifiedBackup, no_progress
from laila.stores.replicated.backup.dump import NOTICE, batches_of
from laila.stores.replicated.model import entry_format
from laila.stores.replicated.model.replica import MAX_BATCH
from laila.stores.replicated.model.version_file import CHUNK, IncomingVersion, VersionFile
from laila.stores.replicated.model.versions import ENTRY, VersionInfo, is_entry
from laila.stores.replicated.pool import ReplicatedPool
from laila.stores.replicated.register.entry_writes import EntryWrite, WriterId
from laila.stores.replicated.register.proposer import Write
from laila.stores.replicated.store import ReplicatedStore

OnConflict = Literal["fail", "keep", "overwrite"]

_BATCH_NAMES = 512
_BATCH_BYTES = 8 << 20
_PARALLEL_ARTIFACTS = 8
"""Each artifact costs a replica a signature check and a file. On busy nodes, more would time out in the queue."""


@dataclass(slots=True)
class RestoreReport:
    """The names of a backup, by what became of them."""

    restored: list[str] = field(default_factory=list)
    unchanged: list[str] = field(default_factory=list)
    """The store already had the backup's version."""
    kept: list[str] = field(default_factory=list)
    """The store had another version, or had forgotten the name, and that remains so."""
    overwritten: list[str] = field(default_factory=list)
    contested: list[str] = field(default_factory=list)
    """A program wrote the name during the restore, and either version may have won."""


def restore_backup(
    store: ReplicatedStore,
    backup: VerifiedBackup,
    secret: Secret | None,
    on_conflict: OnConflict = "fail",
    progress: OnProgress = no_progress,
) -> RestoreReport:
    """Write a backup into a store whose cluster has this `secret`.

    Raises:
        ConditionFailed: The store has other versions of some names, and `on_conflict` is "fail". Nothing was written.
        UntrustedSigner: There is no secret, and the store does not trust the signers of the artifacts.
        QuorumLost: Too few replicas answered. Repeat the call to continue.
    """
    report, missing, conflicts = RestoreReport(), set[str](), set[str]()
    for name, digest in _current_digests(store, list(backup.digests)):
        if digest is None:
            missing.add(name)
        elif digest == backup.digests[name] or name == NOTICE:  # any notice of expiry serves
            report.unchanged.append(name)
        else:
            conflicts.add(name)
    if conflicts and on_conflict == "fail":
        raise ConditionFailed(
            f"nothing was restored: the store has changed or forgotten {len(conflicts):,} of the backup's names, such "
            f"as {', '.join(sorted(conflicts)[:3])}. Pass --keep-existing to restore only the others, or --overwrite "
            "to replace these too"
        )
    indexes = {name for name in conflicts if is_entry(name) and name.endswith(INDEX)}
    if on_conflict == "keep":
        report.kept, conflicts = sorted(conflicts), set()
    _certify_writers(store, backup.summary.writers, secret)
    _merge_histories(store, indexes, missing | conflicts)

    def write(copy: VersionFile) -> None:
        if copy.name in conflicts:
            if copy.name not in indexes:
                _overwrite(store, copy)
            report.overwritten.append(copy.name)
        elif _create(store, copy) or copy.name == NOTICE:
            report.restored.append(copy.name)
        else:
            report.contested.append(copy.name)

    wanted, done, size = missing | conflicts, 0, 0
    for batch in _batches(backup.versions(wanted, store._trust)):
        entries = [copy for copy in batch if is_entry(copy.name)]
        artifacts = [copy for copy in batch if not is_entry(copy.name)]
        for copies, threads in (entries, MAX_BATCH), (artifacts, _PARALLEL_ARTIFACTS):
            in_parallel(write, copies, max_threads=threads, name="laila-restore", fail_fast=True)
        done, size = done + len(batch), size + sum(copy.size for copy in batch)
        progress(done, len(wanted), size)
    return report


def _current_digests(store: ReplicatedStore, names: list[str]) -> Iterator[tuple[str, bytes | None]]:
    """Yield each name with the digest of its version or tombstone, or None if the store never had it."""
    for batch in batches_of(names):
        with store._call() as limit:
            found = store._register.read_batch(batch, limit)
        infos = {name: None if copy is None else copy.info for name, copy in found.items()}
        for name in batch:
            with store._call() as limit:
                info = infos[name] if name in infos else store._register.agreed(name, limit)
            yield name, None if info is None else bytes.fromhex(info.tag.digest)


def _certify_writers(store: ReplicatedStore, writers: list[list[str]], secret: Secret | None) -> None:
    """Make the artifacts' signers trusted under the current secret, as a rotation does."""
    secrets = () if secret is None else keyring_of(secret).secrets
    trust = TrustSet(secret=Keyring(secrets[:1])) if secrets else store._trust
    keys = {
        bytes.fromhex(key)
        for key, certificate in writers
        if trust.trusts(bytes.fromhex(key), bytes.fromhex(certificate) or None) is None
    }
    if secret is not None:
        store._trust.learn((key, certify(one, key)) for key in keys for one in secrets)
        store._members.expire_identities()  # each member then gets the certificates before its next request
    elif keys:
        options = " ".join(f"--trust {key.hex()}" for key in sorted(keys))
        raise UntrustedSigner(
            f"nothing was restored: others have signed artifacts in this backup; pass --secret-file, or {options}"
        )


def _merge_histories(store: ReplicatedStore, indexes: set[str], names: Iterable[str]) -> None:
    """Add the versions among `names` to these indexes of variables.

    Keeping or overwriting an index would hide the other side's versions, and `forget` would leave them behind.
    """
    keys: dict[str, list[str]] = {}
    for name in names if indexes else ():
        if (index := split_reference(name)[0] + INDEX) in indexes:
            keys.setdefault(index, []).append(name.removeprefix(ENTRY))
    if keys:
        with ReplicatedPool(store) as pool:
            for versions in keys.values():
                pool.index.include(versions)


def _batches(copies: Iterable[VersionFile]) -> Iterator[list[VersionFile]]:
    batch, size = list[VersionFile](), 0
    for copy in copies:
        batch.append(copy)
        size += copy.size
        if len(batch) == _BATCH_NAMES or size >= _BATCH_BYTES:
            yield batch
            batch, size = [], 0
    if batch:
        yield batch


def _create(store: ReplicatedStore, copy: VersionFile) -> bool:
    """Write the first version of a name. Return False if another write came first, or may have been replaced."""
    write = _FirstVersion(copy)
    with store._call() as limit:
        if store._proposer.write(copy.name, write, limit) is None:
            return False
    # A competitor may have won one of the numbers that this version skips, and replicas keep the highest number.
    return not (write.preempted and copy.info.sequence > 1)


def _overwrite(store: ReplicatedStore, copy: VersionFile) -> None:
    if is_entry(copy.name):
        with store._call() as limit:
            store._proposer.write(copy.name, _SamePayload(copy), limit)
    else:
        store.save(copy.name, copy.artifact().copy())


@dataclass(eq=False, repr=False)
class _FirstVersion(Write):
    copy: VersionFile

    def applies(self, current: VersionInfo | None) -> bool:
        return current is None

    def successor(self, current: VersionInfo | None) -> VersionFile:
        return self.copy

    def took_effect(self, proposal: VersionInfo, later: VersionInfo) -> bool:
        return False  # the name is contested in either case


class _SamePayload(EntryWrite):
    """Writes an old version's payload again, piece by piece, because it may not fit in memory."""

    def __init__(self, old: VersionFile) -> None:
        super().__init__(old.name, [], None, WriterId())
        self._old = old

    def successor(self, current: VersionInfo | None) -> VersionFile:
        old, header = self._old, super().successor(current)
        start = len(entry_format.header_of(old.name, old.info))
        incoming = IncomingVersion(old.name, header.size + old.size - start)
        incoming.write(0, header.read(0, header.size))
        for at in range(0, old.size - start, CHUNK):
            incoming.write(header.size + at, old.read(start + at, CHUNK))
        return incoming.seal(None)
