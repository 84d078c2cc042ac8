"""The index of a directory replica: the version of each name, read from the heads of the files that changed.

- A file counts as unchanged while its fingerprint proves that. Otherwise its head is read and its signatures are
  verified.
- A file that another program wrote is made durable before it is reported: its directory is synced first. So no
  decision is based on a version that a power failure removes.
"""

from __future__ import annotations

import contextlib
import os
import stat
from collections.abc import Container, Iterable, Iterator
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from typing import Self

from ...artifacts import TrustSet, read_head
from ...artifacts.layout import unpack_file_header
from ...common.durable_files import sync_directory, sync_file
from ...common.name_rules import is_name
from ...errors import ArtifactError, LailaError, StorageError, UntrustedSigner
from ..shared.store_directory import SUFFIX, Fingerprint
from .directory_layout import DirectoryLayout
from .known_names import KnownNames, Slot
from .versions import Suspect, VersionInfo

_ATTEMPTS = 20
_BATCH = 1000
"""Names that are read before their directories are synced."""


@dataclass(frozen=True, slots=True)
class File:
    """One file as it was when its head was read. `ours`: set when only this process cannot use the file; the class of
    the error that it must raise before it touches the file.
    """

    fingerprint: Fingerprint
    found: VersionInfo | Suspect
    ours: type[LailaError] | None = None


@dataclass(frozen=True, slots=True)
class IndexEntry(Slot):
    """The state of one name: live file, tombstone and suspect mark."""

    live: File | None = None
    gone: File | None = None

    @classmethod
    def of(cls, live: File | None, gone: File | None, fear: Suspect | None) -> Self:
        files = [file for file in (live, gone) if file is not None]
        stands = [file.found for file in files if isinstance(file.found, VersionInfo)]
        reasons = [file.found.reason for file in files if isinstance(file.found, Suspect)]
        return cls(
            max(stands, key=lambda stand: stand.tag, default=None),
            fear,
            reasons[0] if reasons else "",
            any(file.ours is not None for file in files),
            live=live,
            gone=gone,
        )


@dataclass(eq=False, repr=False)
class Index:
    """The names of one directory. Safe under threads; notices changes by other processes. Raises OSError."""

    _layout: DirectoryLayout
    _trust: TrustSet
    _known: KnownNames[IndexEntry]

    def changed(self) -> list[str]:
        """Return the names whose files or marks may have changed since their state was kept."""
        fears = self._layout.marked()
        entries = self._known.slots()
        live = _listed(self._layout.root, entries)
        gone = _listed(self._layout.gone, entries)
        changed = [name for name in {*live, *gone, *fears} if name not in entries]
        changed += [
            name
            for name, entry in entries.items()
            if entry.doubt
            or entry.fear is not None  # another mark may be there by now
            or name in fears
            or not unchanged(entry.live, live.get(name))
            or not unchanged(entry.gone, gone.get(name))
        ]
        return changed

    def stat(self, names: Iterable[str]) -> Iterator[tuple[str, IndexEntry]]:
        """Yield each name with its state now."""
        left = iter(names)
        while some := list(islice(left, _BATCH)):
            before = {name: self._known.get(name) or IndexEntry() for name in some}
            now = {name: self._look(name, known) for name, known in before.items()}
            if any(_other(now[name].live, before[name].live) for name in some):
                sync_directory(self._layout.root)
            if any(_other(now[name].gone, before[name].gone) for name in some):
                sync_directory(self._layout.gone)
            yield from now.items()

    def _look(self, name: str, known: IndexEntry) -> IndexEntry:
        fear = self._layout.mark_of(name)  # it may be cleared, or set, while the files are read
        live, gone = self._both(name, known)
        return IndexEntry.of(live, gone, self._layout.mark_of(name) or fear)

    def _both(self, name: str, known: IndexEntry) -> tuple[File | None, File | None]:
        """Return the live file and the tombstone.

        The tombstone is read first: a new live version is in place before the tombstone is removed. If there is
        neither, a new tombstone may have replaced the live version in between.
        """
        live_path, gone_path = self._layout.live_file(name), self._layout.gone_file(name)
        for _ in range(_ATTEMPTS):
            gone = self._read(gone_path, name, known.gone)
            live = self._read(live_path, name, known.live)
            if gone is not None or live is not None or not os.path.lexists(gone_path):
                break
        return live, gone

    def _read(self, path: str, name: str, known: File | None) -> File | None:
        for _ in range(_ATTEMPTS):
            try:
                status = os.lstat(path)
                if unchanged(known, status):
                    return known
                fingerprint = Fingerprint.of(status)
                file = File(fingerprint, *self._judged(path, name, status, known))
                if Fingerprint.of(os.lstat(path)) == fingerprint:
                    return file
            except FileNotFoundError:
                if not os.path.lexists(path):  # else it was replaced just now
                    return None
        return File(fingerprint, Suspect(f"{path} changes all the time"), ours=StorageError)

    def _judged(
        self, path: str, name: str, status: os.stat_result, known: File | None
    ) -> tuple[VersionInfo | Suspect, type[LailaError] | None]:
        """Return a file's version or why it is suspect, and the error class if only for this process."""
        if not stat.S_ISREG(status.st_mode):
            return Suspect(f"{path} is no regular file"), None
        try:
            head = read_head(path)
            stand = VersionInfo.of(head, head.size, unpack_file_header(head.header).modified / 1e6)
            if known is not None and known.found == stand:
                return known.found, None  # read again only because the file is so new
            head.require(self._trust)
        except UntrustedSigner as error:
            return Suspect(str(error)), UntrustedSigner
        except ArtifactError as error:
            return Suspect(str(error)), None
        if head.version is not None and head.version.name != name:
            return Suspect(
                f"{path} is version {head.sequence} of {head.version.name!r}, not one of {name!r}"
            ), None
        if head.version is None:  # written in place by a program that does not sync
            sync_file(path)
        return stand, None


def _listed(directory: Path, known: Container[str]) -> dict[str, os.stat_result]:
    """The versions in a directory, by name. Names in `known` are not checked again."""
    found = {}
    with contextlib.suppress(FileNotFoundError), os.scandir(directory) as entries:
        for entry in entries:
            name = entry.name.removesuffix(SUFFIX)
            if name != entry.name and (name in known or is_name(name)):
                try:
                    found[name] = entry.stat(follow_symlinks=False)
                except FileNotFoundError:  # replaced or removed just now: `stat` will notice
                    continue
    return found


def unchanged(file: File | None, status: os.stat_result | None) -> bool:
    """Return whether a file, and the trust in its signer, are surely unchanged. None is a missing file."""
    if file is None or status is None:
        return file is None and status is None
    if file.ours is UntrustedSigner:  # the trust set may change while the file does not
        return False
    return file.fingerprint.proves(status)


def _other(file: File | None, known: File | None) -> bool:
    return file is not None and (known is None or file.fingerprint != known.fingerprint)
