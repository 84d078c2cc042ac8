"""Verified private copies of shared artifacts.

A copy is named after the SHA-256 in its version's footer, so a name has only one content and no copy goes stale. The
current version is always read from the shared volume (its head: header, lineage and footer, a few small reads). A copy
counts as unchanged by its fingerprint. It is hashed again when the fingerprint proves nothing: after a change, soon
after a change, and in each new process.

    artifacts/<digest>.maif    a verified copy, mode 0400
    used/<digest>              an empty file; its mtime says when the copy was last used again
    usage                      has one byte for each 4 KiB of copies; all processes append to it
    new/…                      copies that are being written; locked while their creator is alive

Rules
- A copy gets its name by rename, when it has that hash, and each process that uses it verifies it under that name: the
  bytes that were checked are the bytes that are served.
- When the copies exceed `capacity` bytes or `MAX_COPIES`, the least recently used are removed until a tenth is free.
  Only then is the directory listed. Copies that this process has mapped stay, and so do copies that another process
  has created and not yet read: they are locked until then.
- Any part of the directory may vanish at any moment.
"""

from __future__ import annotations

import contextlib
import hashlib
import logging
import math
import os
import threading
import weakref
from collections import Counter, OrderedDict
from collections.abc import Callable, Iterator
from pathlib import Path

from laila.artifacts import Artifact, Head, TrustSet, read_head
from laila.artifacts.layout import FOOTER
from laila.errors import ArtifactCorrupt, ArtifactError, StorageError
from laila.stores.shared.store_directory import SETTLE_TIME, Fingerprint
from laila.system.files.durable_files import (
    AtomicWrite,
    closing,
    private_directory,
    remove_unlocked,
    reported,
    reported_unless_missing,
    sweep,
)
from laila.system.runtime.clock import SYSTEM
from laila.system.runtime.forks import unlocked_in_child
from laila.system.runtime.interrupts import ignoring

_CHUNK = 16 << 20


def _copy(source: int, directory: Path, stack: contextlib.ExitStack) -> tuple[Path, str]:
    """Copy an open file to a temporary one that `stack` removes. Return its path, and its hash without the footer."""
    at = 0
    end = os.fstat(source).st_size - FOOTER
    digest = hashlib.sha256()
    action = f"copy into the cache {directory.parent} (if it is short of space, choose another local_cache)"
    with reported(action):
        copy = stack.enter_context(AtomicWrite(directory, private=True))
    while piece := os.pread(source, _CHUNK, at):
        digest.update(memoryview(piece)[: max(0, end - at)])
        at += len(piece)
        with reported(action):
            copy.write(piece)
    return copy.path, digest.hexdigest()


@contextlib.contextmanager
def _unless_vanished() -> Iterator[None]:
    """End the block quietly if a part of the cache is removed while it runs."""
    try:
        yield
    except StorageError as error:
        if error.reason != "ENOENT":
            raise


log = logging.getLogger("laila.stores.shared")

_MAX_FINGERPRINTS = 4096  # copies whose fingerprints are kept in memory
_FILL_ATTEMPTS = 3  # attempts to copy a version when the copy is evicted before it is read
MAX_COPIES = 10_000  # bounds the inodes, and the time of one eviction
_KEPT_SHARE = 0.9  # of the capacity, after an eviction
_TOUCH_INTERVAL = 60.0  # seconds between two updates of a copy's last use
_MIN_FILE_SIZE = 4096  # bytes that a small file takes
_READ_UP_TO = 1 << 20  # larger copies are mapped: other users cannot truncate them here

_SETTLE_THRESHOLD = 4 << 20  # bytes; hashing more takes longer than a step of the clock of file times


class Cache:
    """Copies in one private directory, of at most `capacity` bytes (plus those that are in use).

    Safe to use from several threads and processes.
    """

    def __init__(self, directory: Path, capacity: int) -> None:
        self.directory = directory
        self.capacity = capacity
        self.counts: Counter[str] = Counter()
        """In this process: `hits` (served by fingerprint, without hashing), `checks` (verified in full), `fills`,
        `damaged` (changed copies that were found and removed), `evicted`.
        """
        self._copies, self._used, self._new = (directory / part for part in ("artifacts", "used", "new"))
        self._mutex = unlocked_in_child(threading.Lock())
        self._verified: OrderedDict[str, tuple[Head, Fingerprint]] = OrderedDict()
        self._in_use: weakref.WeakKeyDictionary[Artifact, str] = weakref.WeakKeyDictionary()
        self._touched: dict[str, float] = {}
        self._usage = directory / "usage"
        with _unless_vanished():
            self.prepare()

    def prepare(self) -> None:
        """Create the directories that are missing. Raises StorageError, and BadConfig if they are not private."""
        private_directory(self.directory.parent, self.directory.name)
        with reported(f"make the cache {self.directory}"):
            for part in (self._copies, self._used, self._new):
                with contextlib.suppress(FileExistsError):  # `exist_ok` fails if it is gone a moment later
                    part.mkdir(mode=0o700)

    def get(self, head: Head, trust: TrustSet, *, rehash: bool = False) -> Artifact | None:
        """Load this version from its copy, or return None if there is no valid copy. `rehash` forces a full check.

        The caller must have verified the head, because the trusted keys may have changed since the copy was made.
        Raises StorageError.
        """
        path = self._path(head.digest)
        with self._mutex:
            known = self._verified.get(head.digest)
        try:
            with reported_unless_missing(f"read the cached copy {path}"):
                if known is not None and known[0] == head and not rehash:
                    artifact = self._load_unchanged(path, known[1])
                    if artifact is not None:
                        return self._mark_used(head.digest, artifact, "hits")
                artifact = self._load_verified(path, head, trust)
                return None if artifact is None else self._mark_used(head.digest, artifact, "checks")
        except FileNotFoundError:
            return None
        except ArtifactError as error:
            self._discard(head.digest, str(error))
            return None

    def find(self, digest: str, trust: TrustSet) -> Artifact | None:
        """Load a version from its copy as `get` does, for a caller that knows only the version's digest."""
        with ignoring(OSError, ArtifactError):
            head = read_head(self._path(digest))
            head.require(trust)
            return self.get(head, trust) if head.digest == digest else None
        return None

    def fill(self, source: Path, check_version: Callable[[Head], None], trust: TrustSet) -> Artifact | None:
        """Copy `source` into the cache, verify the copy, and load it. `check_version` may reject the copied version.

        Returns None if the copies keep vanishing. Raises the errors of `check_version` and `Artifact.load`, OSError if
        `source` cannot be read, and StorageError if the copy cannot be written. A FileNotFoundError always refers to
        `source`, never to the copy.
        """
        for _ in range(_FILL_ATTEMPTS):
            with _unless_vanished():
                self.prepare()
                if artifact := self._fill(source, check_version, trust):
                    return artifact
        log.warning(
            "%s is read without the cache %s, which another program keeps clearing", source, self.directory
        )
        return None

    def _fill(self, source: Path, check_version: Callable[[Head], None], trust: TrustSet) -> Artifact | None:
        """One attempt of `fill`. None when another process evicted the copy before it could be read."""
        # O_NONBLOCK: opening a named pipe that another user put there would block forever.
        with (
            os.fdopen(os.open(source, os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK), "rb") as original,
            contextlib.ExitStack() as stack,
        ):
            size = os.fstat(original.fileno()).st_size
            try:
                self._free_up_space(size)
                copy, digest = _copy(original.fileno(), self._new, stack)
            except StorageError as error:
                if error.reason not in ("ENOSPC", "EDQUOT"):
                    raise
                stack.close()
                self._evict(0)
                self._free_up_space(size)
                copy, digest = _copy(original.fileno(), self._new, stack)
            with reported(f"read {copy}"):
                head = read_head(copy)
            check_version(head)
            if digest != head.digest:  # before the rename, which could replace a valid copy
                with reported(f"read {copy}"):
                    Artifact.load(copy, trust=trust)
                raise ArtifactCorrupt(
                    f"{source} was changed while being copied; load it again", path=str(source)
                )
            path = self._path(head.digest)
            try:
                with reported_unless_missing(f"keep a copy in {self.directory}"):
                    copy.chmod(0o400)
                    copy.replace(path)
                    if head.size >= _SETTLE_THRESHOLD:
                        # A settled fingerprint saves the next call from hashing the copy again.
                        SYSTEM.sleep(min(Fingerprint.of(path.lstat()).unsettled, SETTLE_TIME) * 1.1)
                # The lock keeps other processes from evicting it.
                artifact = self._load_verified(path, head, trust)
            except FileNotFoundError:
                return None
            except ArtifactError:
                path.unlink(missing_ok=True)
                raise
        if artifact is None:  # the copy had this head, so it was changed since
            raise StorageError(
                f"another program is changing {path}; use a local_cache that no other program uses"
            )
        return self._mark_used(head.digest, artifact, "fills")

    # -- serving -----------------------------------------------------------------------------------------

    def _load_unchanged(self, path: Path, known: Fingerprint) -> Artifact | None:
        """The copy, if its fingerprint is unchanged both before and after it is opened; else None."""
        if not known.matches(path.lstat()):
            return None
        artifact = Artifact.load(path, read_up_to=_READ_UP_TO)
        return artifact if known.matches(path.lstat()) else None

    def _load_verified(self, path: Path, head: Head, trust: TrustSet) -> Artifact | None:
        """The copy, verified in full; None when it is valid, but its head differs from `head`.

        Raises ArtifactError when its content does not match its name.
        """
        before = Fingerprint.of(path.lstat())
        artifact = Artifact.load(path, trust=trust)
        if artifact.digest != head.digest:
            raise ArtifactCorrupt(f"{path} does not match the digest in its name", path=str(path))
        if read_head(path) != head:
            return None
        if before.matches(path.lstat()):
            with self._mutex:
                self._verified[head.digest] = head, before
                self._verified.move_to_end(head.digest)
                if len(self._verified) > _MAX_FINGERPRINTS:
                    self._verified.popitem(last=False)
        return artifact

    def _discard(self, digest: str, why: str) -> None:
        path = self._path(digest)
        log.warning("the cached copy %s was changed and will be fetched again: %s", path, why)
        with self._mutex:
            self._verified.pop(digest, None)
            self.counts["damaged"] += 1
        with reported_unless_missing(f"remove the damaged copy {path}"):
            path.unlink(missing_ok=True)

    def _mark_used(self, digest: str, artifact: Artifact, counter: str) -> Artifact:
        now = SYSTEM.now()
        with self._mutex:
            if artifact.estimated_size > _READ_UP_TO:
                self._in_use[artifact] = digest
            self.counts[counter] += 1
            touch = now - self._touched.get(digest, -_TOUCH_INTERVAL) >= _TOUCH_INTERVAL
            if touch:
                if len(self._touched) >= MAX_COPIES:
                    self._touched.clear()
                self._touched[digest] = now
        if touch and counter != "fills":
            # If the directory has vanished or is full, the copy is only evicted sooner.
            with ignoring(OSError):
                (self._used / digest).touch(mode=0o600)
        return artifact

    def _path(self, digest: str) -> Path:
        return self._copies / f"{digest}.maif"

    # -- making space -------------------------------------------------------------------------------------

    def _charge(self, size: int) -> int:
        """The bytes that a copy counts as: whole blocks, and enough to keep the copies below `MAX_COPIES`."""
        return math.ceil(max(size, self.capacity / MAX_COPIES) / _MIN_FILE_SIZE) * _MIN_FILE_SIZE

    def _free_up_space(self, size: int) -> None:
        """Account for a copy before it is made, so that a crash leaves the usage too high rather than too low."""
        charge = self._charge(size)
        flags = os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC | os.O_NOFOLLOW
        with reported(f"write {self._usage}"), closing(os.open(self._usage, flags, 0o600)) as usage:
            used = os.fstat(usage).st_size * _MIN_FILE_SIZE
            if not used or used + charge > self.capacity:  # an empty file may have replaced one that vanished
                self._evict(int(self.capacity * _KEPT_SHARE) - charge)
            else:
                sweep(self._new, suffix="")
            os.write(usage, bytes(charge // _MIN_FILE_SIZE))

    def _evict(self, max_bytes: int) -> None:
        """Evict copies until at most `max_bytes` bytes are left, and remove unfinished copies of killed processes."""
        with reported(f"free space in the cache {self.directory}"):
            sweep(self._new, suffix="")
            copies = sorted(self._list_copies())
            total = sum(size for _, size, _ in copies)
            with self._mutex:
                in_use = set(self._in_use.values())
            for _, size, digest in copies:
                if total <= max_bytes:
                    break
                if digest in in_use:
                    continue
                try:
                    if not remove_unlocked(self._path(digest), os.O_RDONLY):
                        continue  # its creator has not read it yet
                except OSError:  # it is gone, or a symbolic link
                    self._path(digest).unlink(missing_ok=True)
                (self._used / digest).unlink(missing_ok=True)
                total -= size
                with self._mutex:
                    self._verified.pop(digest, None)
                    self._touched.pop(digest, None)
                    self.counts["evicted"] += 1
            for digest in {path.name for path in self._used.iterdir()} - {digest for _, _, digest in copies}:
                (self._used / digest).unlink(missing_ok=True)
            self._usage.touch(mode=0o600)
            os.truncate(self._usage, total // _MIN_FILE_SIZE)

    def _list_copies(self) -> list[tuple[float, int, str]]:
        """(last use, bytes, digest) of every copy."""
        copies = []
        for path in self._copies.iterdir():
            with contextlib.suppress(FileNotFoundError):  # evicted by another process meanwhile
                status = path.stat()
                digest = path.stem
                used = status.st_mtime
                with contextlib.suppress(FileNotFoundError):
                    used = (self._used / digest).stat().st_mtime
                copies.append((used, self._charge(status.st_size), digest))
        return copies
