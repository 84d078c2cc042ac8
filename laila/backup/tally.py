"""Decides what a restore does with each name of a backup, and counts the outcomes."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Literal

from laila.backup.archive import OnProgress
from laila.errors import Busy

OnConflict = Literal["fail", "keep", "overwrite"]


@dataclass(slots=True)
class RestoreReport:
    """The number of names of a backup, by what became of them.

    Attributes:
        unchanged: The target had the backup's version already.
        kept: It has another version: its former one, or one that a program wrote during the restore.
        skipped: Entries, if the target cannot take them, or they were not asked for.
        expired: Artifacts whose ttl has ended since the backup.
        unfit: The artifacts and tasks that the target cannot hold under their names, each with the reason.
        credentials: The named credentials of the backup that are valid in the target.
    """

    restored: int = 0
    unchanged: int = 0
    kept: int = 0
    overwritten: int = 0
    skipped: int = 0
    expired: int = 0
    unfit: dict[str, str] = field(default_factory=dict)
    credentials: list[str] = field(default_factory=list)


class Tally:
    """Builds the `RestoreReport`, and reports progress."""

    def __init__(self, total: int, on_conflict: OnConflict, progress: OnProgress) -> None:
        self.report = RestoreReport()
        self.on_conflict = on_conflict
        self._total = total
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

    def confirm(self, name: str, *, existed: bool, stored: bool | None) -> None:
        """Correct the count of a name that was taken, after reading it back.

        `stored` is True if the target has the backup's version, False for another program's, and None for none. The
        latter raises Busy.
        """
        if stored is None:
            raise Busy(
                f"{name} was restored, but the target does not have it: another program has removed it, or the "
                "storage has dropped the write. Stop the programs, and run the restore again"
            )
        if stored:
            return
        self.report.kept += 1
        if existed:
            self.report.overwritten -= 1
        else:
            self.report.restored -= 1
