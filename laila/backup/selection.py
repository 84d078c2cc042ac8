"""The part of a backup that a restore writes: all of it, one application, perhaps under another name, or some names."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace

from laila.backup.archive import TASK, BackupSummary, VerifiedBackup
from laila.codec import Encoded
from laila.errors import BadConfig, NotFound
from laila.pools.entries import header_of
from laila.pools.ids import (
    MEMBERS,
    NAMED_ID,
    NAMED_VERSION,
    application_entry,
    selects,
    split_application_entry,
    split_reference,
)
from laila.system.display.formatting import first_few

_MAX_LISTED = 20


@dataclass(frozen=True, slots=True)
class Selection:
    """What to restore.

    Attributes:
        application: The only application to restore, "" for what belongs to none, or None for all.
        target: The application that it becomes in the site, or "" for the site itself.
        names: Its only artifacts, tasks and entries to restore, or none for all.
    """

    application: str | None = None
    target: str = ""
    names: frozenset[str] = frozenset()


EVERYTHING = Selection()


class SelectedBackup:
    """A `VerifiedBackup` as if it had only the selection, under its new names. Raises NotFound and BadConfig."""

    def __init__(self, backup: VerifiedBackup, selection: Selection) -> None:
        self._backup = backup
        self._selection = selection
        self._entry_ids: set[str] = set()
        self.summary = backup.summary
        self.artifact_digests = backup.artifact_digests
        if selection.application is None:
            return
        if selection.application not in backup.artifact_digests:
            raise NotFound(f"the backup has no application {selection.application!r}; {self._applications()}")
        saved = backup.artifact_digests[selection.application]
        digests = {name: digest for name, digest in saved.items() if self._has(name)}
        self.artifact_digests = {"": {}} | {selection.target: digests}
        tasks = {task_id for task_id, _ in self.rows(TASK, selection.target)}
        if lacking := selection.names - digests.keys() - tasks - self._find_entries():
            raise NotFound(self._lacks(min(lacking)))
        self.summary = self._summary(len(digests), len(tasks))

    def source_of(self, application: str) -> str | None:
        """Return the name that an application of the target has in the backup, or None if it gets nothing."""
        if self._selection.application is None:
            return application
        return self._selection.application if application == self._selection.target else None

    def artifact(self, name: str, application: str) -> memoryview:
        return self._backup.artifact(name, self.source_of(application) or "")

    def earlier(self, wanted: Callable[[str], bool], application: str) -> Iterator[tuple[str, memoryview]]:
        if (source := self.source_of(application)) is not None:
            yield from self._backup.earlier(wanted, source)

    def rows(self, kind: str, application: str) -> Iterator[tuple[str, bytes]]:
        if (source := self.source_of(application)) is not None:
            yield from (row for row in self._backup.rows(kind, source) if self._has(row[0]))

    def entries(self, wanted: Callable[[str], bool]) -> Iterator[tuple[str, Encoded]]:
        if self._selection.application is None:
            yield from self._backup.entries(wanted)
            return
        for key, record in self._backup.entries(
            lambda key: self._has_entry(key) and wanted(self._moved(key))
        ):
            yield self._moved(key), record

    def _has(self, name: str) -> bool:
        return not self._selection.names or name in self._selection.names

    def _is_of_application(self, stored: str) -> bool:
        return split_application_entry(stored)[0] == self._selection.application

    def _has_entry(self, stored: str) -> bool:
        if not self._is_of_application(stored):
            return False
        if not self._selection.names:
            return True
        key = split_application_entry(stored)[1]
        is_pin = selects(key, NAMED_ID, NAMED_VERSION)  # its manifest is not restored
        return split_reference(key)[0] in self._entry_ids and not is_pin

    def _moved(self, stored: str) -> str:
        return application_entry(self._selection.target, split_application_entry(stored)[1])

    def _find_entries(self) -> set[str]:
        """Note the ids of the selected entries, and return their names."""
        names = self._selection.names
        found: dict[str, str] = {}
        manifests = set()
        for stored, record in self._backup.entries(self._is_of_application) if names else ():
            entry_id, selector = split_reference(split_application_entry(stored)[1])
            if selector.startswith(MEMBERS):
                manifests.add(entry_id)
            elif entry_id in names:
                found[entry_id] = entry_id
            elif (nickname := header_of(record)[1]) and nickname in names:
                found[entry_id] = nickname
        if broken := manifests.intersection(found):
            raise BadConfig(
                f"{found[min(broken)]!r} is a manifest, which is of no use without its entries; restore the backup "
                "under another name, and copy it from there"
            )
        self._entry_ids = set(found)
        return set(found.values())

    def _summary(self, artifacts: int, tasks: int) -> BackupSummary:
        entries = sum(1 for _ in self._backup.entries(self._has_entry))
        # Without an origin, the clients of the backup's store do not take a part of it for the whole.
        return replace(self._backup.summary, artifacts=artifacts, tasks=tasks, entries=entries, origin="")

    def _lacks(self, name: str) -> str:
        source = self._selection.application
        lacks = f"the backup has no artifact, task or entry {name!r}"
        if source:
            return f"{lacks} in the application {source!r}"
        if self._backup.summary.applications:
            return f"{lacks} outside of its applications; {self._applications()}"
        return lacks

    def _applications(self) -> str:
        if applications := sorted(filter(None, self._backup.artifact_digests)):
            return (
                f"choose one of its applications with --application: {first_few(applications, _MAX_LISTED)}"
            )
        return "it has no applications, so the address in --store alone says where it goes"
