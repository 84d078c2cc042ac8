"""Decides what a restore does with each name of a backup, and counts the outcomes."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Literal

from laila.backup.archive import OnProgress, VerifiedBackup

OnConflict = Literal["fail", "keep", "overwrite"]


@dataclass(slots=True)
class RestoreReport:
    """The number of names of a backup, by what became of them.

    Attributes:
        unchanged: The target had the backup's version already.
        kept: It had another version, and still has.
        skipped: Entries, if the target cannot take them, or they were not asked for.
        unfit: The artifacts and tasks that the target cannot hold under their names, each with the reason.
    """

    restored: int = 0
    unchanged: int = 0
    kept: int = 0
    overwritten: int = 0
    skipped: int = 0
    unfit: dict[str, str] = field(default_factory=dict)


class Tally:
    """Builds the `RestoreReport`, and reports progress."""

    def __init__(self, backup: VerifiedBackup, on_conflict: OnConflict, progress: OnProgress) -> None:
        self.report = RestoreReport()
        self.on_conflict = on_conflict
        self._total = backup.summary.names
        self._progress = progress
        self._done = 0
        self._bytes = 0

    def takes(self, equal: bool | None, size: int) -> bool:
        """Count a name, and return whether to write it. `equal` is None if the target does not have it."""
        self._done += 1
        self._bytes += size
        self._progress(self._done, self._total, self._bytes)
        if equal is None:
            self.report.restored += 1
            return True
        if equal:
            self.report.unchanged += 1
            return False
        if self.on_conflict == "keep":
            self.report.kept += 1
            return False
        self.report.overwritten += 1
        return True
