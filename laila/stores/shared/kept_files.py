"""The files in which a directory keeps replaced artifacts, and marks those that expire. retention.py has the rules.

    <shared>/.laila/earlier/<name>.kept/<removal>-<number>.maif    a kept file, which any MAIF program can read
    <shared>/.laila/expiring/<name>.marker                         an empty file, if the current version has a ttl

A file is kept by a hard link, so nothing is copied. `<removal>` is the number of the name's tombstone, or 0. Only the
holder of the name's lock changes these files, through its staging directory.
"""

from __future__ import annotations

import contextlib
import os
import re
import sys
from collections.abc import Collection, Iterator, Sequence
from pathlib import Path

from laila.artifacts import Artifact, TrustSet, Version, read_head, storing
from laila.codec import Buffer
from laila.errors import ArtifactNotFound, LockLost
from laila.stores import retention
from laila.stores.shared.store_directory import METADATA_DIR, SUFFIX, StoreDirectory, names_in
from laila.stores.shared.store_locks import WriterHold
from laila.stores.shared.version_reader import head_of
from laila.system.files.durable_files import (
    AtomicWrite,
    make_directory,
    open_shared,
    refuse_links,
    reported,
    reported_unless_missing,
    sync_directory,
)
from laila.system.files.revalidation import SMB
from laila.system.runtime.clock import SYSTEM
from laila.system.runtime.interrupts import ignoring, raise_if_interrupt

_KEPT = ".kept"
_MARKER = ".marker"
_STEM = re.compile(r"([0-9]{1,19})-([0-9]{1,19})")
_PIECE = 8 << 20


class KeptOnVolume:
    """The `KeptFiles` of a directory. `keep` is the store's `keep_versions`. All methods raise StorageError."""

    def __init__(self, directory: StoreDirectory, trust: TrustSet, keep: int | None = None) -> None:
        self._directory = directory
        self._trust = trust
        self._keep = keep
        self._root = directory.root / METADATA_DIR / "earlier"

    def names(self) -> list[str]:
        """Return the artifacts that have kept files, or have had them."""
        return names_in(self._root, _KEPT)

    def sequences(self, name: str) -> list[int]:
        files = self._files(name)
        return _sequences(files, self._removal(name)) if files else []

    def load(self, name: str, sequence: int) -> Artifact:
        with self._reading(name, sequence) as path:
            # A mapped file would kill this process if it were truncated.
            file = self._directory.read_current(path, lambda: Artifact.load(path, read_up_to=sys.maxsize))
        storing.require_valid(file, self._trust)
        return retention.require_version(file, name, sequence)

    def version(self, name: str, sequence: int) -> Version:
        with self._reading(name, sequence) as path:
            head = self._directory.read_current(path, lambda: read_head(path))
        head.require(self._trust)
        version = retention.require_version(head, name, sequence).version
        assert version is not None
        return version

    def keep(self, name: str, sequence: int, hold: WriterHold, file: Buffer | None = None) -> None:
        """Keep the current version durably, and drop the oldest. `file` replaces what is at its path."""
        files = self._files(name)
        removal = self._removal(name)
        wanted = retention.to_keep(_sequences(files, removal), sequence, self._keep)
        # A spare copy of this version goes too: a rename between two links to one file would do nothing.
        staying = {(removal, number) for number in wanted if number != sequence}
        self._delete(name, set(files) - staying, hold)
        if wanted:
            self._add(name, self._path(name, removal, sequence), hold, file)

    def add(self, name: str, sequence: int, hold: WriterHold, file: Buffer) -> None:
        """Keep a file from a backup, and drop none."""
        self._add(name, self._path(name, self._removal(name), sequence), hold, file)

    def delete_all(self, name: str, hold: WriterHold) -> None:
        """Delete the kept files of a name durably."""
        self._directory.revalidate(self._folder(name))
        if not os.path.lexists(self._folder(name)):
            return
        self._delete(name, self._files(name), hold)
        with ignoring(OSError):  # there is none, or it has other people's files
            self._folder(name).rmdir()
            sync_directory(self._root)

    def removed_files(self, name: str) -> list[tuple[int, int]]:
        """Return the files that a program of 0.1.0 has left when it removed the artifact."""
        removal = self._removal(name)
        return [file for file in self._files(name) if file[0] != removal]

    def delete_removed(self, name: str, hold: WriterHold) -> None:
        self._delete(name, self.removed_files(name), hold)

    def _add(self, name: str, target: Path, hold: WriterHold, file: Buffer | None) -> None:
        root = self._directory.root
        current = self._directory.artifact(name)
        # Under this name, the store removes the file of a writer that was killed.
        temporary = root / f".{current.name}.{os.urandom(6).hex()}.tmp"
        with reported(f"write {target}"):
            refuse_links(self._root, target.parent)
            if not target.parent.is_dir():
                make_directory(target.parent, below=root)
            if file is None and self._link(current, temporary):
                try:
                    hold.staging.replace(temporary, target)
                except BaseException:
                    temporary.unlink(missing_ok=True)
                    raise
                sync_directory(target.parent)
                return
            with AtomicWrite(root, name=temporary.name) as copy:
                for piece in _pieces(current) if file is None else [file]:
                    copy.write(piece)
                copy.sync()
                _inherit_mode(copy.path, current)
                copy.publish(target, rename=hold.staging.replace)

    def _link(self, path: Path, new: Path) -> bool:
        """Return False if the volume has no hard links, or does not allow this one."""
        if self._directory.mount.fstype in SMB:  # a file that is open under one name blocks the others
            return False
        try:
            os.link(path, new, follow_symlinks=True)
        except OSError as error:
            new.unlink(missing_ok=True)  # NFS may have made it, and lost the answer
            raise_if_interrupt(error)
            return False
        return True

    def _delete(self, name: str, files: Collection[tuple[int, int]], hold: WriterHold) -> None:
        if not files:
            return
        with reported(f"remove files from {self._folder(name)}"):
            refuse_links(self._root, self._folder(name))
            for removal, sequence in sorted(files):
                hold.staging.remove(self._path(name, removal, sequence))

    @contextlib.contextmanager
    def _reading(self, name: str, sequence: int) -> Iterator[Path]:
        path = self._path(name, self._removal(name), sequence)
        try:
            with reported_unless_missing(f"read {path}"):
                yield path
        except FileNotFoundError:
            raise ArtifactNotFound(f"version {sequence} of {name!r} is no longer kept") from None

    def _files(self, name: str) -> list[tuple[int, int]]:
        """Return the removal and the last version of each file."""
        folder = self._folder(name)
        self._directory.revalidate(folder)
        stems = map(_STEM.fullmatch, names_in(folder, SUFFIX, checked=False))
        return [(int(stem[1]), int(stem[2])) for stem in stems if stem]

    def _removal(self, name: str) -> int:
        tombstone = head_of(self._directory, self._directory.removed(name))
        return 0 if tombstone is None else tombstone.sequence

    def _folder(self, name: str) -> Path:
        return self._root / f"{name}{_KEPT}"

    def _path(self, name: str, removal: int, sequence: int) -> Path:
        return self._folder(name) / f"{removal}-{sequence}{SUFFIX}"


class ExpiryMarkers:
    """The markers of a directory's artifacts. They expire by this machine's clock. All methods raise StorageError."""

    def __init__(self, directory: StoreDirectory) -> None:
        self._directory = directory
        self._root = directory.root / METADATA_DIR / "expiring"

    def names(self) -> list[str]:
        self._directory.revalidate(self._root)
        return names_in(self._root, _MARKER)

    def has_expired(self, name: str) -> bool:
        """Return whether the time of an artifact is up, without verifying it."""
        with reported(f"read {self._path(name)}"):
            if not self._directory.exists(self._path(name)):
                return False
        head = head_of(self._directory, self._directory.artifact(name))
        return head is not None and retention.is_expired(head.version, SYSTEM.wall)

    def add(self, name: str) -> None:
        with reported(f"write {self._path(name)}"):
            refuse_links(self._root)
            make_directory(self._root, below=self._directory.root)
            os.close(open_shared(self._path(name), os.O_RDONLY | os.O_NOFOLLOW))
            sync_directory(self._root)

    def remove(self, name: str, hold: WriterHold) -> None:
        """Remove the marker of a version that has gone. One that stays only costs a read, so no error is raised."""
        with ignoring(OSError, LockLost):
            if os.path.lexists(self._path(name)):
                refuse_links(self._root)
                hold.staging.remove(self._path(name))

    def _path(self, name: str) -> Path:
        return self._root / f"{name}{_MARKER}"


def _sequences(files: Sequence[tuple[int, int]], removal: int) -> list[int]:
    return sorted(sequence for kept_after, sequence in files if kept_after == removal)


def _pieces(path: Path) -> Iterator[bytes]:
    with path.open("rb") as file:
        while piece := file.read(_PIECE):
            yield piece


def _inherit_mode(copy: Path, current: Path) -> None:
    """An earlier version is as private as the current one."""
    with contextlib.suppress(FileNotFoundError, PermissionError):  # some volumes have no modes
        copy.chmod(current.stat().st_mode & 0o777)
