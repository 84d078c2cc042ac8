"""The index of a directory replica: the version of each name, read from the heads of the files that changed.

- A file counts as unchanged while its fingerprint matches. Otherwise its head is read, and its signatures are verified.
  After a restart, the fingerprints come from the saved index (saved_index.py), but the trust in each writer is checked
  again.
- A file that another process wrote is made durable before it is reported, by syncing its directory. No decision is
  therefore based on a version that a power failure could remove.
- A file does not contain its ballot. That is `first_ballot`, unless the name table has another one for its digest.
"""

from __future__ import annotations

import contextlib
import os
import stat
from collections.abc import Container, Iterable, Iterator
from dataclasses import dataclass, field, replace
from itertools import islice
from pathlib import Path
from typing import Self

from laila.artifacts import TrustSet, read_head
from laila.artifacts.layout import unpack_file_header
from laila.common.name_rules import is_name, refuse_case_clash
from laila.common.system.durable_files import sync_directory, sync_file
from laila.errors import ArtifactError, BadName, LailaError, StorageError, UntrustedSigner
from laila.stores.replicated.model.timeouts import Timeouts
from laila.stores.replicated.model.versions import Suspect, VersionInfo, first_ballot
from laila.stores.replicated.storage import saved_index
from laila.stores.replicated.storage.directory_layout import DirectoryLayout, status_of
from laila.stores.replicated.storage.known_names import KnownNames, Slot
from laila.stores.replicated.storage.name_table import Ballots, NameTable
from laila.stores.shared.store_directory import SUFFIX, Fingerprint

_ATTEMPTS = 20
MIN_CHANGES_TO_SAVE = 200
"""How many names must have changed before the index is saved again. It also takes a sixteenth of all names."""
_BATCH = 1000
"""The number of names that are read before their directories are synced."""
_MIN_FOR_LISTING = 3
"""The number of names at which one listing of the marks is cheaper than two system calls per name."""


@dataclass(frozen=True, slots=True)
class File:
    """One file, as it was when its head was read.

    `local_error` is set if only this process cannot use the file. It is the class of the error that this process must
    raise instead of touching the file.
    """

    fingerprint: Fingerprint
    found: VersionInfo | Suspect
    local_error: type[LailaError] | None = None
    certificate: bytes | None = field(default=None, compare=False)
    """The certificate of the writer's key, as stored in the file."""
    put_here: bool = field(default=False, compare=False)
    """Whether this process put the file, and so verified its digest. Otherwise only the footer claims it."""


@dataclass(frozen=True, slots=True)
class IndexEntry(Slot):
    """The state of one name: live file, tombstone and suspect mark."""

    live: File | None = None
    gone: File | None = None

    @classmethod
    def of(cls, live: File | None, gone: File | None, suspect: Suspect | None) -> Self:
        files = [file for file in (live, gone) if file is not None]
        infos = [file.found for file in files if isinstance(file.found, VersionInfo)]
        reasons = [file.found.reason for file in files if isinstance(file.found, Suspect)]
        return cls(
            max(infos, key=lambda info: info.tag, default=None),
            suspect,
            reasons[0] if reasons else "",
            any(file.local_error is not None for file in files),
            clash=bool(reasons) and any(file.local_error is BadName for file in files),
            live=live,
            gone=gone,
        )


_NOTHING = IndexEntry()


@dataclass(eq=False, repr=False)
class Index:
    """The names of one directory. Thread-safe; notices changes by other processes. Raises OSError."""

    _layout: DirectoryLayout
    _trust: TrustSet
    _known: KnownNames[IndexEntry]
    _table: NameTable
    _state: Path | None
    _timeouts: Timeouts

    def __post_init__(self) -> None:
        self._saved: dict[str, saved_index.Entry] | None = None
        """The saved index by path. It is kept only during the first scan."""
        self._changes_saved = 0

    def scanned(self) -> None:
        """Finish a scan, and save the index if many names have changed."""
        self._saved = {}
        changes, entries = self._known.changes, self._known.slots()
        if changes - self._changes_saved < max(MIN_CHANGES_TO_SAVE, len(entries) // 16):
            return
        self._changes_saved = changes
        files = [(self._layout.live_file(name), entry.live) for name, entry in entries.items()]
        files += [(self._layout.gone_file(name), entry.gone) for name, entry in entries.items()]
        saved_index.save(
            self._layout.root,
            self._state,
            (
                (path, (file.fingerprint.stat_fields, file.found, file.certificate))
                for path, file in files
                if file is not None and isinstance(file.found, VersionInfo) and not file.fingerprint.unsettled
            ),
            self._timeouts,
        )

    def changed(self) -> list[str]:
        """Return the names whose files or marks may have changed since their state was cached."""
        marked = self._layout.marked()
        entries = self._known.slots()
        live = _listed(self._layout.root, entries)
        gone = _listed(self._layout.gone, entries)
        if self._saved is None and len(live) + len(gone) >= MIN_CHANGES_TO_SAVE:
            self._saved = saved_index.load(self._layout.root, self._state)
        self._table.refresh()
        ballots = self._table.ballots
        changed = [name for name in {*live, *gone, *marked} if name not in entries]
        changed += [
            name
            for name, entry in entries.items()
            if entry.suspicion
            or entry.suspect is not None  # another mark may be there by now
            or name in marked
            or _under(entry, ballots.get(name, ())) is not entry
            or not unchanged(entry.live, live.get(name))
            or not unchanged(entry.gone, gone.get(name))
        ]
        return changed

    def stat(self, names: Iterable[str]) -> Iterator[tuple[str, IndexEntry]]:
        """Yield each name with its current state."""
        left = iter(names)
        while some := list(islice(left, _BATCH)):
            recorded = [self._table.ballots.get(name, ()) for name in some]
            entries = self._stat_files(some)
            self._table.refresh()
            for name, ballots in zip(some, recorded, strict=True):
                entry = entries[name]
                while (
                    latest := self._table.ballots.get(name, ())
                ) != ballots:  # they may be for a later file
                    ballots, entry = latest, self._stat_files([name])[name]
                    self._table.refresh()
                yield name, _under(entry, ballots)

    def _stat_files(self, names: list[str]) -> dict[str, IndexEntry]:
        now, live, gone = {}, False, False
        same = self._unchanged(names) if len(names) >= _MIN_FOR_LISTING else {}
        for name in names:
            known = same.get(name) or self._known.get(name) or _NOTHING
            entry = now[name] = known if name in same else self._stat_one(name, known)
            if entry is not known:
                live, gone = (
                    live or _other(entry.live, known.live),
                    gone or _other(entry.gone, known.gone),
                )
        if live:
            sync_directory(self._layout.root)
        if gone:
            sync_directory(self._layout.gone)
        return now

    def _unchanged(self, names: Iterable[str]) -> dict[str, IndexEntry]:
        """Return the names that still have only the live file that was last read, or none if any name has a mark.

        One listing of the marks replaces two lookups per name. It comes after the tombstones, which are marked before
        they are quarantined. The live files come last: an unchanged one was there the whole time.
        """
        layout, plain = self._layout, {}
        for name in names:
            entry = self._known.get(name)
            if entry is None or entry.gone or entry.suspect or entry.suspicion:
                continue
            if status_of(layout.gone_file(name)) is None:
                plain[name] = entry
        if not plain or layout.marked():
            return {}
        return {
            name: entry
            for name, entry in plain.items()
            if unchanged(entry.live, status_of(layout.live_file(name)))
        }

    def _stat_one(self, name: str, known: IndexEntry) -> IndexEntry:
        suspect = self._layout.mark_of(name)  # it may be cleared, or set, while the files are read
        live, gone = self._both(name, known)
        suspect = self._layout.mark_of(name) or suspect
        if live is known.live and gone is known.gone and suspect is known.suspect and not known.suspicion:
            return known
        return IndexEntry.of(live, gone, suspect)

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
                if saved := self._as_saved(path, fingerprint):
                    return saved
                file = File(fingerprint, *self._verify_head(path, name, status, known))
                if Fingerprint.of(os.lstat(path)) == fingerprint:
                    return file
            except FileNotFoundError:
                if not os.path.lexists(path):  # otherwise it has just been replaced
                    return None
        return File(fingerprint, Suspect(f"{path} keeps changing"), local_error=StorageError)

    def _as_saved(self, path: str, fingerprint: Fingerprint) -> File | None:
        """Return a file as the saved index has it, if it is unchanged and its writer is still trusted."""
        stat_fields, info, certificate = (self._saved or {}).get(path, ((), None, None))
        if info is None or stat_fields != fingerprint.stat_fields:
            return None
        if not self._trust.trusts(bytes.fromhex(info.tag.writer), certificate):
            return None
        self._changes_saved += 1
        return File(fingerprint, info, None, certificate)

    def _verify_head(
        self, path: str, name: str, status: os.stat_result, known: File | None
    ) -> tuple[VersionInfo | Suspect, type[LailaError] | None, bytes | None]:
        """Return the fields of a `File`: its version or why it is suspect, `local_error`, and `certificate`."""
        if not stat.S_ISREG(status.st_mode):
            return Suspect(f"{path} is not a regular file"), None, None
        try:
            head = read_head(path)
            info = VersionInfo.of(head, head.size, unpack_file_header(head.header).modified / 1e6)
            if known and isinstance(known.found, VersionInfo) and known.found.under(info.tag.ballot) == info:
                return known.found, None, known.certificate  # read again only because the file is so new
            head.require(self._trust)
        except UntrustedSigner as error:
            return Suspect(str(error)), UntrustedSigner, None
        except ArtifactError as error:
            return Suspect(str(error)), None, None
        if head.version is not None and head.version.name != name:
            try:
                refuse_case_clash(Path(path), name, head.version.name)
            except BadName as clash:  # the file is intact, so it must not go to quarantine
                return Suspect(str(clash)), BadName, None
            reason = f"{path} is version {head.sequence} of {head.version.name!r}, not a version of {name!r}"
            return Suspect(reason), None, None
        if head.version is None:  # written in place by a program that does not sync
            sync_file(path)
        return info, None, None if head.version is None else head.version.certificate


def ballot_of(info: VersionInfo, ballots: Ballots) -> int:
    """Return the ballot of the file with this version, given the recorded ballots of its name."""
    for digest, ballot in ballots:
        if digest == info.tag.digest:
            return ballot
    return first_ballot(info.tag.sequence)


def _under(entry: IndexEntry, ballots: Ballots) -> IndexEntry:
    """Return the state with these ballots; the same object if it already has them."""
    live, gone = (
        entry.live and _file_under(entry.live, ballots),
        entry.gone and _file_under(entry.gone, ballots),
    )
    return entry if live is entry.live and gone is entry.gone else IndexEntry.of(live, gone, entry.suspect)


def _file_under(file: File, ballots: Ballots) -> File:
    if isinstance(file.found, Suspect) or (ballot := ballot_of(file.found, ballots)) == file.found.tag.ballot:
        return file
    return replace(file, found=file.found.under(ballot))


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
    """Return whether a file, and the trust in its signer, are certainly unchanged. None means a missing file."""
    if file is None or status is None:
        return file is None and status is None
    if file.local_error is UntrustedSigner:  # the trust set may change while the file does not
        return False
    return file.fingerprint.matches(status)


def _other(file: File | None, known: File | None) -> bool:
    return file is not None and (known is None or file.fingerprint != known.fingerprint)
