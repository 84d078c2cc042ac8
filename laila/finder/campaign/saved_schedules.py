"""The schedules that have failed in earlier campaigns: a text file with one on each line, the newest first.

A tab and the id of a test follow the schedule of a command.
"""

from __future__ import annotations

from pathlib import Path

from laila.errors import LabError
from laila.lab.topology.passwords import Passwords
from laila.system.files.durable_files import replace_durably
from laila.system.files.text_files import open_text

DIRECTORY = "failing-schedules"
MAX_SAVED = 20
_MAX_FILE_BYTES = 16 << 20


class SavedSchedules:
    """The file of one topology and its workloads, below the output directory."""

    def __init__(self, out: str | Path, name: str, passwords: Passwords | None = None) -> None:
        self._passwords = passwords or Passwords()
        self.path = Path(out, DIRECTORY, f"{name}.txt")

    def load(self) -> list[str]:
        """Return the schedules, which may no longer be valid. Raises LabError and BadConfig."""
        try:
            with open_text(self.path, "remove it", _MAX_FILE_BYTES, "replace") as lines:
                return [line.strip() for line in lines if line.strip()]
        except FileNotFoundError:
            return []
        except OSError as error:
            raise LabError(f"cannot read {self.path}: {error.strerror}") from error

    def add(self, schedule: str, replacing: str = "") -> None:
        """Put a schedule first. It stays after its bug is fixed, as a regression test."""
        schedule = self._hidden(schedule)
        replacing = self._hidden(replacing)
        others = [saved for saved in self.load() if saved not in (schedule, replacing)]
        self.path.parent.mkdir(parents=True, exist_ok=True)
        replace_durably(self.path, "".join(f"{line}\n" for line in [schedule, *others][:MAX_SAVED]).encode())

    def _hidden(self, line: str) -> str:
        """CI uploads the file. In the name of a call, `***` still matches, and an unknown test stands for any."""
        return "\t".join(map(self._passwords.hide, line.split("\t")))
