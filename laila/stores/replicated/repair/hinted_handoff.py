"""Hinted handoff: the names whose newest version a replica missed.

Each replica has a directory with one empty file per name. This needs no lock, no write can be partial, several
processes may share the directory, and it outlives them. Beyond `MAX_HINTS` names, one file stands for all names,
because comparing the Merkle trees is cheaper then. That file also stands for any entry: a file for each would cost more
than the write that it records.

- A hint is claimed before it is delivered, by renaming its file. A hint that is recorded in the meantime is a new file,
  and remains when the first one is delivered. A hint that a killed process had claimed still exists under its new name.
- The files are not fsynced, so a power failure may lose the hints of the last few seconds. Comparing the replicas finds
  those names.
- Recording never fails, because the write that it belongs to has succeeded. If a hint cannot be stored on disk, this
  process remembers that the whole replica needs a comparison.
"""

from __future__ import annotations

import os
import re
import secrets
import shutil
from dataclasses import dataclass
from pathlib import Path

from laila.common.name_rules import check_name
from laila.common.system.durable_files import reported
from laila.errors import StorageError
from laila.stores.replicated.model.versions import is_entry
from laila.stores.shared.store_directory import names_in

MAX_HINTS = 100_000
"""The maximum number of hints for one replica. Beyond it, one hint stands for all names."""
EVERYTHING = ".all"
"""The name in a hint for all names; no artifact name begins with a dot."""
_TAKEN = re.compile(r"\.([0-9a-f]{8})\.(.+)", re.ASCII | re.DOTALL)


@dataclass(frozen=True, slots=True)
class Hint:
    """One name that was claimed for delivery. `name` is EVERYTHING for a full comparison."""

    replica: str
    name: str
    file: str
    """Its file until it is delivered, or "" if it exists only in memory."""


class Hints:
    """The hints in `directory`, which is created with the first hint. Safe for threads and processes."""

    def __init__(self, directory: str | os.PathLike[str], *, limit: int = MAX_HINTS) -> None:
        self.directory = Path(directory)
        self._limit = limit
        self._counts: dict[str, int] = {}
        self._unsaved: set[str] = set()

    def record_hint(self, replica: str, name: str) -> None:
        """Record that this replica lacks the newest version of `name`. Raises BadName."""
        check_name("replica", replica)
        name = EVERYTHING if is_entry(name) else check_name("artifact", name)
        try:
            with reported(f"store a hint in {self.directory}"):
                self._record_hint(replica, name)
        except StorageError:
            self._unsaved.add(replica)

    def pending(self) -> dict[str, list[str]]:
        """Return the sorted names by replica; `[EVERYTHING]` asks for a full comparison. Raises StorageError."""
        pending = {
            replica: sorted({name for name, _ in self._files(replica)})
            for replica in names_in(self.directory)
        }
        pending |= {replica: [EVERYTHING] for replica in list(self._unsaved)}
        return {
            replica: [EVERYTHING] if EVERYTHING in names else names
            for replica, names in sorted(pending.items())
            if names
        }

    def take(self, replica: str, count: int = 256) -> list[Hint]:
        """Claim up to `count` hints for delivery, or all of them if a full comparison is due. Raises StorageError."""
        try:
            self._unsaved.remove(replica)  # in one step: another thread may add it at any time
            unsaved = True
        except KeyError:
            unsaved = False
        files = sorted(self._files(replica))
        if unsaved or any(name == EVERYTHING for name, _ in files):
            # This covers the single names too: a comparison that begins after they were claimed finds them.
            count = len(files)
        batch = [Hint(replica, EVERYTHING, "")] if unsaved else []
        for name, file in files[:count]:
            taken = f".{secrets.token_hex(4)}.{name}"
            with reported(f"claim {name!r} from the hints in {self.directory}"):
                try:
                    (self.directory / replica / file).rename(self.directory / replica / taken)
                except FileNotFoundError:  # another process delivers it
                    continue
            batch.append(Hint(replica, name, taken))
        self._counts.pop(replica, None)
        return batch

    def hint_delivered(self, hint: Hint) -> None:
        """Remove a hint, because the replica got the newest version after the hint was claimed. Raises StorageError."""
        if hint.file:
            with reported(f"remove the hint {hint.name!r} from {self.directory}"):
                (self.directory / hint.replica / hint.file).unlink(missing_ok=True)

    def hint_failed(self, hint: Hint) -> None:
        """Keep a hint that was not delivered. A hint on disk is still there; one in memory is recorded again."""
        if not hint.file:
            self._unsaved.add(hint.replica)

    def drop(self, replica: str) -> None:
        """Remove all hints of a replica that is no longer a member."""
        self._unsaved.discard(replica)
        self._counts.pop(replica, None)
        shutil.rmtree(self.directory / check_name("replica", replica), ignore_errors=True)

    def _record_hint(self, replica: str, name: str) -> None:
        if any(os.access(f"{self.directory}/{replica}/{file}", os.F_OK) for file in (name, EVERYTHING)):
            # If it is claimed in the meantime, its delivery begins later than now, and includes this version.
            return
        directory, count = self.directory / replica, self._counts.get(replica)
        if count is None:
            count = len(self._files(replica))
        covered = []
        if count >= self._limit:
            covered, name = self._files(replica), EVERYTHING
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        (directory / name).touch(mode=0o600)
        for other, file in covered:
            if other == file:  # the process that took a hint removes it
                (directory / file).unlink(missing_ok=True)
        self._counts[replica] = 1 if name == EVERYTHING else count + 1

    def _files(self, replica: str) -> list[tuple[str, str]]:
        """Return the name and the file of each hint of a replica."""
        files = names_in(self.directory / replica, checked=False)
        taken = ((_TAKEN.fullmatch(file), file) for file in files)
        return [(match[2] if match else file, file) for match, file in taken]
