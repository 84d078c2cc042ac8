"""Where backups are kept: in a directory, or under a prefix in S3. A backup gets its name only once it is complete.

A restore never picks the newest backup, and `--keep` counts per store. After a loss, the schedule goes on to back up
the new, empty store.
"""

from __future__ import annotations

import contextlib
import re
import secrets
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Protocol

from laila.codec import Buffer
from laila.errors import BadConfig
from laila.system.files.durable_files import AtomicWrite, drop_cached, make_directory, reported, sweep

_GENERATED_NAME = re.compile(r"laila-\d{8}T\d{6}Z-([0-9a-f]{8})\.backup")
_PARTIAL = ".laila-partial"
_ABANDONED_AFTER = 3600.0
"""The seconds after its last write at which the file of a killed backup is removed."""


class BackupFolder(Protocol):
    """Files by name. All methods raise StorageError."""

    def location(self, name: str) -> str:
        """Return the path or address of a file, without credentials."""

    def create(
        self, name: str, verify: Callable[[IO[bytes]], object]
    ) -> contextlib.AbstractContextManager[Callable[[Buffer], object]]:
        """Yield a function that appends to a new file. It is kept if neither the block nor `verify` raises."""

    def open(self, name: str) -> contextlib.AbstractContextManager[IO[bytes]]: ...
    def names(self) -> list[str]: ...
    def delete(self, name: str) -> None: ...


@contextlib.contextmanager
def open_folder(location: str) -> Iterator[tuple[BackupFolder, str]]:
    """Yield the folder of a path or an S3 address, and the file's name there, or "" if it names only the folder."""
    if location.startswith("s3://"):
        from laila.pools.backends.s3_files import S3Files  # other backups start faster without it

        with S3Files(location) as files:
            yield files, files.named
    elif not location or "://" in location:
        raise BadConfig("the location of a backup must be a path, s3://BUCKET/KEY, or - for a pipe")
    else:
        with reported(f"open {location}"):
            path = Path(location)
            is_directory = location.endswith("/") or path.is_dir()
            if not is_directory and path.exists() and not path.is_file():
                raise BadConfig(f"{location} is not a regular file; write - for a pipe")
            path = path.resolve()
        yield (_Directory(path), "") if is_directory else (_Directory(path.parent), path.name)


def generated_name(store: str) -> str:
    """Return a name for a backup of this store that begins now. Such names sort by time."""
    return f"laila-{time.strftime('%Y%m%dT%H%M%SZ', time.gmtime())}-{store[:8]}.backup"


def is_generated(name: str) -> bool:
    return _GENERATED_NAME.fullmatch(name) is not None


def backups_in(folder: BackupFolder, store: str | None = None) -> list[str]:
    """Return the generated names in a folder, of one store or of all, newest first."""
    matches = filter(None, map(_GENERATED_NAME.fullmatch, folder.names()))
    return sorted((match[0] for match in matches if store is None or store[:8] == match[1]), reverse=True)


def prune(folder: BackupFolder, store: str, newest: str, keep: int) -> list[str]:
    """Delete a store's oldest backups until `keep` are left, and return their names.

    Those of other stores stay: after a total loss, backups of the new, empty store must not displace them.
    """
    old = [name for name in backups_in(folder, store) if name != newest][keep - 1 :]
    for name in old:
        folder.delete(name)
    return old


@dataclass(frozen=True, slots=True)
class _Directory:
    path: Path

    def location(self, name: str) -> str:
        return str(self.path / name)

    @contextlib.contextmanager
    def create(
        self, name: str, verify: Callable[[IO[bytes]], object]
    ) -> Iterator[Callable[[Buffer], object]]:
        with reported(f"write {self.location(name)}"):
            make_directory(self.path)
            with contextlib.suppress(OSError):  # they may be another user's
                sweep(self.path, _ABANDONED_AFTER, suffix=_PARTIAL)
            with AtomicWrite(self.path, name=f".{secrets.token_hex(8)}{_PARTIAL}", private=True) as new:
                yield new.write
                new.sync()
                with new.path.open("rb") as file:
                    drop_cached(file.fileno())
                    verify(file)
                new.publish(self.path / name)

    @contextlib.contextmanager
    def open(self, name: str) -> Iterator[IO[bytes]]:
        with reported(f"read {self.location(name)}"), (self.path / name).open("rb") as file:
            yield file

    def names(self) -> list[str]:
        with reported(f"list {self.path}"):
            return [path.name for path in self.path.iterdir()]

    def delete(self, name: str) -> None:
        with reported(f"delete {self.location(name)}"):
            (self.path / name).unlink(missing_ok=True)
