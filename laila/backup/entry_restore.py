"""Restores the entries of a backup into a pool that may have newer ones.

An entry consists of several records, and they cannot all be copied. Suppose that the backup has versions 0 and 1 of a
variable, and the pool has gone on to version 3:

    backup      ID = v1    ID@evolution=0, 1             ID@index
    pool        ID = v3    ID@evolution=0, 1, 2, 3       ID@index
    afterwards  ID = v4    ID@evolution=0, 1, 2, 3, 4    both indexes, merged

Version 4 is the backup's version 1 with another number, so `evolution=-1` reads it too. A second restore recognises it
as the backup's value, and finds no conflict. A manifest stores only a version, so the record under the plain id, the
*head*, may be older than the highest version, or be missing. Both are restored to what they were.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from laila.backup.archive import backup_name
from laila.backup.batches import batches
from laila.backup.selection import SelectedBackup
from laila.backup.tally import Tally
from laila.codec import Encoded
from laila.errors import ConditionFailed
from laila.pools import manifest_index
from laila.pools.base import Pool
from laila.pools.entries import content_digest, deadline_of, header_of, with_evolution
from laila.pools.ids import (
    APPLICATION_ENTRY,
    EVOLUTION,
    INDEX,
    MEMBERS,
    NAMED_ID,
    NAMED_VERSION,
    application_entry,
    is_entry,
    pin_key,
    selects,
    split_application_entry,
    split_reference,
)
from laila.system.memory.buffers import same
from laila.system.name_rules import is_application_name


class _Owner(NamedTuple):
    """The entry to which a record belongs."""

    application: str
    id: str

    def stored_key(self, selector: str = "") -> str:
        return application_entry(self.application, self.id + selector)

    def stored_version(self, evolution: int) -> str:
        return self.stored_key(f"{EVOLUTION}{evolution}")


class EntryRestore:
    """The restore of all entries, also those of applications. Call `compare`, and then `write`."""

    def __init__(self, pool: Pool, backup: SelectedBackup, tally: Tally) -> None:
        self._pool = pool
        self._backup = backup
        self._tally = tally
        self._equal: dict[str, bool] = {}
        """The records that the pool has, by their keys in the whole pool, and whether they match the backup."""
        self._stored_keys: set[str] = set()
        self._saved_versions: dict[_Owner, list[int]] = {}
        """The backup's versions of each of its entries that has a history on either side."""
        self._new_digests: dict[str, str] = {}
        """The content digests of the backup's heads and versions that differ from the pool's."""
        self._extra_heads: set[_Owner] = set()
        """The variables of which the backup has only versions, but the pool a head."""
        self._skipped: set[str] = set()
        """The records that the pool lacks, but which would change an entry that is to be kept."""
        self._nicknames: dict[_Owner, str] = {}

    def compare(self) -> set[str]:
        """Return the names of the entries that differ. Raises ConditionFailed if the restore breaks a manifest."""
        self._stored_keys = set(self._pool.backend.keys())
        if not self._stored_keys:
            return set()
        for batch in self._batches():
            stored_records = self._pool.backend.read([key for key, _ in batch])
            for (key, record), stored in zip(batch, stored_records, strict=True):
                self._compare_record(key, record, stored)
        self._compare_histories()
        if self._tally.on_conflict == "overwrite":
            self._require_intact_manifests()
        elif self._tally.on_conflict == "keep":
            self._skip_later_records()
            self._require_restorable_manifests()
        return set(map(self._name_of, self._differing()))

    def _compare_record(self, key: str, record: Encoded, stored: Encoded | None) -> None:
        owner = _owner_of(key)
        selector = split_reference(_split(key)[1])[1]
        is_version = selector.startswith(EVOLUTION)
        if stored is not None:
            self._equal[key] = same(stored, record)
        differs = self._equal.get(key) is False
        has_history = is_version or owner.stored_key(INDEX) in self._stored_keys
        if (differs or has_history) and (nickname := header_of(record)[1]):
            self._nicknames[owner] = nickname
        if has_history and not selector:
            self._saved_versions.setdefault(owner, [])
        if is_version:
            self._saved_versions.setdefault(owner, []).append(_evolution_of(selector))
        if differs and (is_version or (has_history and not selector)):
            self._new_digests[key] = content_digest(record)

    def _compare_histories(self) -> None:
        """Compare variables by what reads return. The bytes of their indexes differ after any merge."""
        highest_versions = set()
        for owner, saved in self._saved_versions.items():
            head = owner.stored_key()
            index = owner.stored_key(INDEX)
            if index in self._stored_keys and not self._equal.get(index):
                self._equal[index] = self._latest_of(owner) in (None, max(saved, default=None))
            if saved and head in self._stored_keys and head not in self._equal:
                self._extra_heads.add(owner)
                self._equal[head] = False
            if saved and False in (self._equal.get(head), self._equal.get(index)):
                highest_versions.add(owner.stored_version(max(saved)))
        if highest_versions:
            for key, record in self._backup.entries(highest_versions.__contains__):
                self._recognise_renumbered(_owner_of(key), record)

    def _recognise_renumbered(self, owner: _Owner, highest: Encoded) -> None:
        """Count the index and the head as equal if they are what `_make_latest` makes of the `highest` version."""
        if (latest := self._latest_of(owner)) is None:
            return
        renumbered = content_digest(with_evolution(highest, latest))
        head, version = self._pool.backend.read([owner.stored_key(), owner.stored_version(latest)])
        if version is not None and content_digest(version) == renumbered:
            self._equal[owner.stored_key(INDEX)] = True
        saved_head = self._new_digests.get(owner.stored_key())
        follows = saved_head is None or saved_head == content_digest(highest)
        if head is not None and follows and content_digest(head) == renumbered:
            self._equal[owner.stored_key()] = True

    def _require_intact_manifests(self) -> None:
        """Raise if an overwrite would change or remove a version that a manifest of the pool names."""
        changes: dict[str, dict[str, str | None]] = {}
        for key, digest in self._new_digests.items():
            application, version = _split(key)
            if selects(version, EVOLUTION):
                changes.setdefault(application, {})[version] = digest
        for owner in self._differing() & self._saved_versions.keys():
            if not self._saved_versions[owner]:  # its history will be removed
                versions = self._part(owner.application).index.listed_keys([owner.id])
                changes.setdefault(owner.application, {}).update(dict.fromkeys(versions))
        replaced = self._replaced_lists()
        for application, digests in changes.items():
            pool = self._part(application)
            for list_key, version in manifest_index.broken_by(pool, digests):
                if list_key in replaced.get(application, ()):
                    continue
                manifest = _Owner(application, split_reference(list_key)[0])
                if (blueprint := pool.backend.read([manifest.id])[0]) and (name := header_of(blueprint)[1]):
                    self._nicknames[manifest] = name
                variable = _Owner(application, split_reference(version)[0])
                raise ConditionFailed(
                    f"nothing was restored: the manifest {self._name_of(manifest)} names version "
                    f"{_evolution_of(version)} of {self._name_of(variable)}, which --overwrite would change or "
                    "remove. Forget that manifest first, or pass --keep-existing instead"
                )

    def _replaced_lists(self) -> dict[str, list[str]]:
        """Return, by application, the lists and pointers of the pool's manifests whose ids the backup has too."""
        lists: dict[str, list[str]] = {}
        for stored in self._stored_keys:
            if (
                MEMBERS in stored
                and stored not in self._equal
                and _owner_of(stored).stored_key() in self._equal
            ):
                application, key = _split(stored)
                if selects(key, MEMBERS):
                    lists.setdefault(application, []).append(key)
        return lists

    def _skip_later_records(self) -> None:
        """Of a variable that is kept, take only the versions that are lower than the pool's highest."""
        for owner in self._differing() & self._saved_versions.keys():
            latest = self._latest_of(owner)
            later = [number for number in self._saved_versions[owner] if latest is None or number > latest]
            self._skipped.update(
                [owner.stored_key(), owner.stored_key(INDEX), *map(owner.stored_version, later)]
            )

    def _require_restorable_manifests(self) -> None:
        """Raise if a manifest of the backup would be restored without a version that it names by its number."""
        pins = {}
        for stored in self._skipped | self._new_digests.keys():
            application, key = _split(stored)
            if selects(key, EVOLUTION):
                pins[application, pin_key(key)] = key
        if not pins:
            return
        kept = self._differing()
        for stored, record in self._backup.entries(lambda key: selects(_split(key)[1], f"{MEMBERS}=")):
            manifest = _owner_of(stored)
            if manifest in kept or stored in self._equal:
                continue
            for item in manifest_index.read_list(stored, record):
                if version := pins.get((manifest.application, item)):
                    name = self._name_of(_Owner(manifest.application, split_reference(version)[0]))
                    raise ConditionFailed(
                        f"nothing was restored: a manifest of the backup names version {_evolution_of(version)} of "
                        f"{name}, and --keep-existing would keep another {name}. Forget that one first, or pass "
                        "--overwrite instead"
                    )

    def write(self) -> None:
        # Pins come first, so that an expired entry which a manifest keeps is not removed on arrival.
        for pins in (True, False):
            for batch in self._batches(pins=pins):
                self._write_batch(batch)
        if self._tally.on_conflict != "overwrite":
            return
        for application, keys in self._replaced_lists().items():
            manifest_index.release_replaced(self._part(application), keys)
        for owner in self._differing() & self._saved_versions.keys():
            self._make_latest(owner)

    def _make_latest(self, owner: _Owner) -> None:
        """Make the backup's highest version the pool's highest, and the restored versions the most recent."""
        pool = self._part(owner.application)
        restored = self._saved_versions[owner]
        if (latest := self._latest_of(owner)) is None:
            return
        head = pool.get(owner.id)
        version = pool.get(f"{owner.id}{EVOLUTION}{max(restored)}") if restored else None
        versions = [f"{owner.id}{EVOLUTION}{number}" for number in restored]
        if version is None:  # it had no history at the time of the backup, or has expired since
            pool.index.prune(owner.id, keep=set(versions))
            return
        with pool.index.storing(dict.fromkeys(versions, version)):
            pass
        keys = []
        if latest not in restored:
            latest += 1
            keys.append(f"{owner.id}{EVOLUTION}{latest}")
        if head is not None and (
            owner in self._extra_heads or content_digest(head) == content_digest(version)
        ):
            keys.append(owner.id)
        items = dict.fromkeys(keys, with_evolution(version, latest))
        with pool.index.storing(items):  # unlike a `memorize`, it may follow the versions of any run
            pool.put_many(list(items.items()))

    def _latest_of(self, owner: _Owner) -> int | None:
        """Return the number of the pool's highest version."""
        latest = self._part(owner.application).index.latest(owner.id)
        return None if latest is None else _evolution_of(latest)

    def _write_batch(self, batch: list[tuple[str, Encoded]]) -> None:
        groups: dict[str, list[tuple[str, Encoded]]] = {}
        for stored, record in batch:
            equal = self._equal.get(stored, False if stored in self._skipped else None)
            if self._tally.takes(equal, record.nbytes):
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
        self._confirm(application, items)

    def _confirm(self, application: str, items: list[tuple[str, Encoded]]) -> None:
        """Read records back, because a write that must not replace anything does not tell what it has stored."""
        found = self._part(application).backend.read([key for key, _ in items])
        for (key, record), stored in zip(items, found, strict=True):
            if stored is None:
                if deadline_of(record) is not None:  # it may have expired on arrival
                    continue
                is_stored = None
            elif key.endswith(INDEX) or same(stored, record):  # indexes are merged
                continue
            else:
                is_stored = content_digest(stored) == content_digest(record)
            existed = application_entry(application, key) in self._equal
            name = backup_name(application, header_of(record)[1] or key)
            self._tally.confirm(name, existed=existed, stored=is_stored)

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


def _evolution_of(key: str) -> int:
    return int(key.rpartition("=")[2])
