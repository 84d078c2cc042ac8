"""The directory of an embedded store.

    .laila/format   its format, where shared stores and replicas look for theirs, so that they refuse the directory
    .format         the same for a filesystem pool
    .gitignore      keeps all of it out of a repository
    secret          stands for a cluster's secret, so that all programs that can read it trust each other's signatures
    replica/        the one member (laila/replication/storage/directory.py)
    clock           only in a store of a test: the seconds by which its time is ahead
    snapshots/      the copies of the member that backups are reading

The format is written first. From then on the directory is a store, and whoever opens it finishes its creation.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path

from laila.errors import BadConfig, NotFound, StorageError
from laila.system.files import durable_files
from laila.system.files.durable_files import make_directory, replace_durably, reported, try_flock
from laila.system.files.format_file import EMBEDDED, FormatFile
from laila.system.files.mounts import require_mounted
from laila.system.runtime.blocks import holding
from laila.system.runtime.clock import SYSTEM
from laila.trust.keyring import Keyring
from laila.trust.secret import new_secret, read_secret

_METADATA = ".laila"
_FORMAT = f"{_METADATA}/format"
_POOL_FORMAT = ".format"
_NO_CONTENT = ("lost+found", ".DS_Store", ".gitkeep", ".laila-lab-*")
_PAUSE = 0.005
_SCRATCH_TIMEOUT = 30.0


def has_store(root: Path) -> bool:
    """Return whether a directory is an embedded store, of this release or another."""
    return _stated_kind(root / _FORMAT) == EMBEDDED.split()[0]


class StoreDirectory:
    """The paths in an embedded store. Its methods raise StorageError."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.replica = root / "replica"
        self.clock = root / "clock"
        self.snapshots = root / "snapshots"
        self._secret = root / "secret"
        self._format = FormatFile(root, root / _FORMAT, EMBEDDED)

    def create(self, timeout: float) -> None:
        """Make a missing or empty directory a store. Raises BadConfig, and changes nothing, if it is anything else."""
        if has_store(self.root):
            return
        with reported(f"create an embedded store in {self.root}"):
            if not self.root.parent.is_dir():
                raise BadConfig(
                    f"there is no directory {self.root.parent}; correct the address, or create that directory first"
                )
            if has_store(self.root.parent):
                raise BadConfig(
                    f"{self.root.parent} is an embedded store; for an application in it, write "
                    f"{self.root.parent}?application={self.root.name}"
                )
            if not self.root.exists():
                require_mounted(self.root)
                make_directory(self.root, private=True)
            if not self.root.is_dir():
                raise BadConfig(f"{self.root} is a file; an embedded store needs a new or empty directory")
            with self._locked(timeout):
                if not has_store(self.root):
                    self._require_blank()
                    make_directory(self.root / _METADATA)
                    replace_durably(self.root / _FORMAT, f"{EMBEDDED}\n".encode())

    def open(self, timeout: float) -> Keyring:
        """Finish the store's creation if that is needed, and return its secret. Raises NotFound if there is none."""
        if not has_store(self.root):
            raise no_store(self.root)
        self._format.check(now=True)
        with reported(f"open the embedded store in {self.root}"):
            if not self.replica.exists():
                with self._locked(timeout):
                    self._complete()
        return self.keyring()

    def keyring(self) -> Keyring:
        """Return the secret of a store that has been opened before. Raises BadConfig."""
        if not os.path.lexists(self._secret):
            raise BadConfig(
                f"{self._secret} is missing, and the store's artifacts and results are signed under it; put it back"
            )
        return Keyring([read_secret(self._secret)])

    @contextlib.contextmanager
    def scratch(self) -> Iterator[Path]:
        """Yield an empty directory on the store's disk, and remove it. Those of killed processes are removed too."""
        with contextlib.ExitStack() as stack:
            with reported(f"write in {self.snapshots}"), self._locked(_SCRATCH_TIMEOUT):
                make_directory(self.snapshots, private=True)
                for old in self.snapshots.iterdir():
                    _remove_unless_locked(old)
                path = Path(tempfile.mkdtemp(dir=self.snapshots))
                descriptor = stack.enter_context(_opened(path))
                stack.callback(shutil.rmtree, path, ignore_errors=True)  # or else the next call does it
                fcntl.flock(descriptor, fcntl.LOCK_EX)
                make_directory(path / "content")
            yield path / "content"

    def _complete(self) -> None:
        replace_durably(self.root / _POOL_FORMAT, f"{EMBEDDED}\n".encode())
        replace_durably(self.root / ".gitignore", b"*\n")
        if not self._secret.exists():
            replace_durably(self._secret, f"{new_secret()}\n".encode(), 0o600)
        make_directory(self.replica, private=True)

    def _require_blank(self) -> None:
        found = sorted(path.name for path in self.root.iterdir() if not any(map(path.match, _NO_CONTENT)))
        if not found:
            return
        metadata = self.root / _METADATA
        if found == [_METADATA] and all(
            path.name.endswith(durable_files.TEMPORARY) for path in metadata.iterdir()
        ):
            return  # a creation was interrupted
        kind = _stated_kind(self.root / _FORMAT) or _stated_kind(self.root / _POOL_FORMAT)
        content = {
            "shared": "is a shared store, which SharedArtifactStore and DistributedAgent open",
            "replica": "is a replica, which ReplicatedPool and ReplicatedStore open",
            "pool": "is a FilesystemPool",
        }.get(kind, f"has other files, such as {found[-1]!r}")
        raise BadConfig(
            f"{self.root} {content}; nothing was changed. An embedded store needs a new or empty directory"
        )

    @holding
    def _locked(self, timeout: float) -> Iterator[None]:
        """Keep out the programs that start at the same time."""
        deadline = SYSTEM.now() + timeout
        with _opened(self.root) as descriptor:
            while not try_flock(descriptor, fcntl.LOCK_EX):
                if SYSTEM.now() > deadline:
                    raise StorageError(
                        f"another process has kept {self.root} locked for {timeout:g} s; is it paused?",
                        reason="EBUSY",
                        executed="no",
                    )
                SYSTEM.sleep(_PAUSE)
            try:
                yield
            finally:
                fcntl.flock(descriptor, fcntl.LOCK_UN)  # a forked child may have the descriptor too


def no_store(root: Path) -> NotFound:
    return NotFound(
        f"there is no embedded store in {root}; name the one that your programs use. laila.connect creates a new one"
    )


def _opened(directory: Path) -> contextlib.AbstractContextManager[int]:
    return durable_files.closing(os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW))


def _remove_unless_locked(directory: Path) -> None:
    with contextlib.suppress(FileNotFoundError, NotADirectoryError), _opened(directory) as descriptor:
        if try_flock(descriptor, fcntl.LOCK_EX):
            shutil.rmtree(directory)


def _stated_kind(format_file: Path) -> str:
    """Return the first word of a format file, or "" if it cannot be read. Whoever opens it then reports why."""
    try:
        flags = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK
        with durable_files.closing(os.open(format_file, flags)) as descriptor:
            return os.read(descriptor, 100).decode(errors="replace").partition(" ")[0]
    except OSError, ValueError:
        return ""
