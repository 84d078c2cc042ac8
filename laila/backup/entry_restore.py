"""Restores the entries of a backup into a pool that may have newer ones.

An entry consists of several records, and they cannot all be copied. Suppose that the backup has versions 0 and 1 of a
variable, and the pool has gone on to version 3:

    backup      ID = v1    ID@evolution=0, 1             ID@index
    pool        ID = v3    ID@evolution=0, 1, 2, 3       ID@index
    afterwards  ID = v4    ID@evolution=0, 1, 2, 3, 4    both indexes, merged

Version 4 is the backup's version 1 with another number, so `evolution=-1` reads it too. A second restore recognises it
as the backup's value, and finds no conflict.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import NamedTuple

from laila.backup.archive import VerifiedBackup, backup_name
from laila.backup.batches import batches
from laila.backup.tally import Tally
from laila.codec import Encoded
from laila.errors import ConditionFailed
from laila.pools import manifest_index
from laila.pools.base import Pool
from laila.pools.entries import content_digest, header_of, with_evolution
from laila.pools.ids import (
    APPLICATION_ENTRY,
    EVOLUTION,
    INDEX,
    MEMBERS,
    NAMED_ID,
    NAMED_VERSION,
    application_entry,
    is_entry,
    selects,
    split_application_entry,
    split_reference,
)
from laila.system.buffers import same
from laila.system.name_rules import is_application_name


class _Owner(NamedTuple):
    """The entry to which a record belongs."""

    application: str
    id: str

    def stored_key(self, selector: str = "") -> str:
        return application_entry(self.application, self.id + selector)


class EntryRestore:
    """The restore of all entries, also those of applications. Call `compare`, and then `write`."""

    def __init__(self, pool: Pool, backup: VerifiedBackup, tally: Tally) -> None:
        self._pool = pool
        self._backup = backup
        self._tally = tally
        self._equal: dict[str, bool] = {}
        """The records that the pool has, by their keys in the whole pool, and whether they match the backup."""
        self._saved_versions: dict[_Owner, list[int]] = {}
        """The backup's versions of each of its entries that has a history in the pool."""
        self._new_digests: dict[_Owner, dict[str, str]] = {}
        """The content digests of the backup's versions that differ from the pool's."""
        self._nicknames: dict[_Owner, str] = {}

    def compare(self) -> set[str]:
        """Return the names of the entries that differ. Raises ConditionFailed if overwriting breaks a manifest."""
        if not self._pool.count():
            return set()
        with_history = {_owner_of(key) for key in self._pool.backend.keys() if selects(_split(key)[1], INDEX)}  # noqa: SIM118
        for batch in self._batches():
            stored_records = self._pool.backend.read([key for key, _ in batch])
            for (key, record), stored in zip(batch, stored_records, strict=True):
                self._compare_record(key, record, stored, _owner_of(key) in with_history)
        self._compare_histories()
        if self._tally.on_conflict == "overwrite":
            self._require_intact_manifests()
        return set(map(self._name_of, self._differing()))

    def _compare_record(self, key: str, record: Encoded, stored: Encoded | None, has_history: bool) -> None:
        owner = _owner_of(key)
        selector = split_reference(_split(key)[1])[1]
        if stored is not None:
            self._equal[key] = same(stored, record)
        differs = self._equal.get(key) is False
        if (differs or has_history) and (nickname := header_of(record)[1]):
            self._nicknames[owner] = nickname
        if has_history and not selector:
            self._saved_versions.setdefault(owner, [])
        if has_history and selector.startswith(EVOLUTION):
            self._saved_versions.setdefault(owner, []).append(_evolution_of(selector))
            if differs:
                self._new_digests.setdefault(owner, {})[owner.id + selector] = content_digest(record)

    def _compare_histories(self) -> None:
        """Compare indexes by their latest version. Their bytes differ after any merge."""
        latest_versions: dict[_Owner, str] = {}
        for owner, saved in self._saved_versions.items():
            if self._equal.get(owner.stored_key(INDEX)):
                continue
            latest = self._part(owner.application).index.latest(owner.id)
            matches = latest is None or _evolution_of(latest) == max(saved, default=None)
            self._equal[owner.stored_key(INDEX)] = matches
            if latest is not None and saved and not matches:
                latest_versions[owner] = latest
        for owner, value in self._saved_values(latest_versions):
            latest = latest_versions[owner]
            head, version = self._part(owner.application).backend.read([owner.id, latest])
            renumbered = with_evolution(value, _evolution_of(latest))
            has_head = owner.stored_key() in self._equal
            if same(version, renumbered) and (not has_head or same(head, renumbered)):
                self._equal[owner.stored_key(INDEX)] = True
                if has_head:
                    self._equal[owner.stored_key()] = True

    def _saved_values(self, owners: dict[_Owner, str]) -> Iterator[tuple[_Owner, Encoded]]:
        """Yield the backup's record of each of these variables. One that only manifests stored has only versions."""
        keys = set()
        for owner in owners:
            if owner.stored_key() in self._equal:
                keys.add(owner.stored_key())
            else:
                keys.add(owner.stored_key(f"{EVOLUTION}{max(self._saved_versions[owner])}"))
        if keys:
            for key, record in self._backup.entries(keys.__contains__):
                yield _owner_of(key), record

    def _require_intact_manifests(self) -> None:
        changes: dict[str, dict[str, str | None]] = {}
        for owner in self._differing() & self._saved_versions.keys():
            digests = changes.setdefault(owner.application, {})
            digests.update(self._new_digests.get(owner, {}))
            if not self._saved_versions[owner]:  # its history will be removed
                digests.update(dict.fromkeys(self._part(owner.application).index.listed_keys([owner.id])))
        for application, digests in changes.items():
            pool = self._part(application)
            for manifest_id, version in manifest_index.broken_by(pool, digests):
                manifest = _Owner(application, manifest_id)
                if self._equal.get(manifest.stored_key(MEMBERS)) is False:  # the backup replaces it
                    continue
                if (blueprint := pool.backend.read([manifest_id])[0]) and (name := header_of(blueprint)[1]):
                    self._nicknames[manifest] = name
                variable = _Owner(application, split_reference(version)[0])
                raise ConditionFailed(
                    f"nothing was restored: the manifest {self._name_of(manifest)} names version "
                    f"{_evolution_of(version)} of {self._name_of(variable)}, which --overwrite would change or "
                    "remove. Forget that manifest first, or pass --keep-existing instead"
                )

    def write(self) -> None:
        overwritten = self._differing() if self._tally.on_conflict == "overwrite" else set()
        ids: dict[str, list[str]] = {}
        for owner in overwritten:
            ids.setdefault(owner.application, []).append(owner.id)
        with contextlib.ExitStack() as stack:
            for application, names in ids.items():
                stack.enter_context(manifest_index.replacing(self._part(application), names))
            # Pins come first, so that an expired entry which a manifest keeps is not removed on arrival.
            for pins in (True, False):
                for batch in self._batches(pins=pins):
                    self._write_batch(batch)
        for owner in overwritten & self._saved_versions.keys():
            _make_latest(self._part(owner.application), owner.id, self._saved_versions[owner])

    def _write_batch(self, batch: list[tuple[str, Encoded]]) -> None:
        groups: dict[str, list[tuple[str, Encoded]]] = {}
        for stored, record in batch:
            if self._tally.takes(self._equal.get(stored), record.nbytes):
                application, key = _split(stored)
                groups.setdefault(application, []).append((key, record))
        for application, items in groups.items():
            self._write_items(application, items)

    def _write_items(self, application: str, items: list[tuple[str, Encoded]]) -> None:
        """Write the entries of one application through its own pool, which keeps their indexes and their expiry."""

        def exists(key: str) -> bool:
            return application_entry(application, key) in self._equal

        pool = self._part(application)
        # Keeping or replacing an index would hide the other side's versions, so both are merged.
        pool.index.include([key for key, _ in items if exists(split_reference(key)[0] + INDEX)])
        pool.put_many([item for item in items if not exists(item[0])], replace=False)
        pool.put_many([item for item in items if exists(item[0]) and not item[0].endswith(INDEX)])

    def _differing(self) -> set[_Owner]:
        return {_owner_of(key) for key, equal in self._equal.items() if not equal}

    def _name_of(self, owner: _Owner) -> str:
        return backup_name(owner.application, self._nicknames.get(owner, owner.id))

    def _part(self, application: str) -> Pool:
        return self._pool.application(application) if application else self._pool

    def _batches(self, *, pins: bool | None = None) -> Iterator[list[tuple[str, Encoded]]]:
        def wanted(key: str) -> bool:
            is_pin = selects(key.removesuffix(APPLICATION_ENTRY), NAMED_ID, NAMED_VERSION)
            return is_entry(key) and pins in (None, is_pin)

        return batches((item, item[1].nbytes) for item in self._backup.entries(wanted))


def _split(stored: str) -> tuple[str, str]:
    """Return the application of a key in the whole pool, and the key as that application knows it."""
    application, key = split_application_entry(stored)
    if application and not is_application_name(application):  # no address leads to such a record
        return "", stored
    return application, key


def _owner_of(stored: str) -> _Owner:
    application, key = _split(stored)
    return _Owner(application, split_reference(key)[0])


def _make_latest(pool: Pool, entry_id: str, restored: list[int]) -> None:
    """Make an overwritten entry the highest version of its history, and the `restored` versions the most recent."""
    if (highest := pool.index.latest(entry_id)) is None:
        return
    if not restored:  # it had no history at the time of the backup
        pool.index.prune(entry_id)
        return
    head, version = pool.backend.read([entry_id, f"{entry_id}{EVOLUTION}{max(restored)}"])
    record = version if head is None else head  # a manifest stores only the version
    if record is None:
        return
    with pool.index.storing({f"{entry_id}{EVOLUTION}{number}": record for number in restored}):
        pass
    if _evolution_of(highest) not in restored:
        evolution = _evolution_of(highest) + 1
        keys = [f"{entry_id}{EVOLUTION}{evolution}"]
        if head is not None:
            keys.append(entry_id)
        manifest_index.store(pool, keys, [with_evolution(record, evolution)] * len(keys))


def _evolution_of(key: str) -> int:
    return int(key.rpartition("=")[2])
