"""The files in a directory of agents: two kinds that public MAIF programs read and write, and laila's own.

    agent_states.maif                            a summary: one item per registration, for public MAIF programs
    agent_states.lock                            the lock for replacing a file here
    agents/<agent>.maif                          a registration: signed, replaced as a whole
    agents/<agent>.beat                          the agent's last heartbeat; rewritten in place
    agents/.clock/<milliseconds>                 the volume's clock
    agents/.pending/<agent>.<sequence>           registrations that the summary does not have yet
    agents/.new/                                 files that are being written, or are linked into many logs
    results/<task>.maif                          the first result of a task, for public MAIF programs
    results/.logs/<hh>/<task>.<number>.maif      a task's claims and results (task_logs.py); hh is from its crc32
    results/.leases/<agent>.<instance>.<lease>   the last heartbeat of a process that claims tasks (leases.py)
    results/.leases/recent-results               the tasks that were finished last (recent_results.py)
    .laila/format                                the format of the directory, as in a shared store
    .laila/vouchers                              key certificates that were renewed
    .laila/staging/                              a directory for each holder of the lock
    .laila/set-aside/                            quarantine: files that failed verification

Rules
- Names are checked before they become paths. Names that begin with a dot are laila's own: no agent or task has one.
- When the directory is not the one that was opened (its volume was unmounted), StorageError is raised: it does not
  count as empty.

Writing: new files need no lock, existing ones are replaced under it. The bytes are written to a file in `agents/.new`
and fsynced. Then either a hard link gives the file a new name (`add`: exactly one of any number of writers succeeds),
or a rename replaces an existing file (`FencedHold.replace`). A crash leaves only an unfinished file. These are named
after the volume's clock, so that those of dead writers can be found without comparing the clocks of two machines. Locks
and fencing tokens are those of shared stores.
"""

from __future__ import annotations

import contextlib
import logging
import os
import stat
import uuid
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from laila.agents.signatures import Signatures
from laila.artifacts import Signer, TrustSet
from laila.artifacts.input_buffer import regular_file_size
from laila.errors import ArtifactError, ArtifactNotFound, LockLost, UntrustedSigner
from laila.stores.shared.certificate_file import CertificateFile
from laila.stores.shared.store_directory import SUFFIX, StoreDirectory
from laila.stores.shared.store_locks import StoreLocks, WriterHold
from laila.stores.shared.version_reader import head_of
from laila.system.closable import Closable
from laila.system.files.durable_files import (
    NO_LINKS,
    AtomicWrite,
    add_name,
    make_directory,
    refuse_links,
    reported,
    storage_error,
    sync_directory,
)
from laila.system.name_rules import check_name
from laila.system.runtime.interrupts import ignoring

log = logging.getLogger("laila.agents")
ABANDONED_AFTER = 3_600_000
"""Milliseconds by the volume's clock after which the writer of an unfinished file counts as dead."""
BEAT_SUFFIX = ".beat"
REUSED_SUFFIX = ".reused"
SUMMARY = "agent_states"
MAX_FILE = 32 << 20
"""The largest registration or result, in bytes; a summary may be larger."""
MAX_SUMMARY = 1 << 30


class AgentFiles(StoreDirectory):
    """The files of one directory, for a reader that trusts the keys in `trust`. Thread-safe.

    A missing directory is created, unless `create` is false. Methods that write need `enable_writing` first.
    Raises StorageError, ArtifactNotFound.
    """

    locking: StoreLocks

    def __init__(self, shared_path: str | os.PathLike[str], trust: TrustSet, *, create: bool = True) -> None:
        if not create and not Path(shared_path).is_dir():
            raise ArtifactNotFound(
                f"{os.fspath(shared_path)} is not a directory; use the one that the agents share"
            )
        with reported(f"use {os.fspath(shared_path)} as a directory of agents"):
            super().__init__(shared_path)
            self.summary = self.artifact(SUMMARY)
            self.agents = self.root / "agents"
            self.clock = self.agents / ".clock"
            self.pending = self.agents / ".pending"
            self.new = self.agents / ".new"
            self.results = self.root / "results"
            self.logs = self.results / ".logs"
            self.leases = self.results / ".leases"
            self.recent_results = self.leases / "recent-results"
            self.quarantine_dir = self.root / ".laila" / "set-aside"
            refuse_links(self.agents, self.clock, self.pending, self.new)
            refuse_links(self.results, self.logs, self.leases, self.quarantine_dir)
        self.signatures = Signatures(
            trust.with_certificate_source(CertificateFile(self.root).read, self.argument)
        )

    def enable_writing(self, signer: Signer, locking: StoreLocks, now: Callable[[], int]) -> None:
        """Allow the methods that write. `now` returns milliseconds by the volume's clock."""
        self.signatures.signer = signer
        self.locking = locking
        self._now = now

    def make_directory(self, directory: Path) -> None:
        """Create a directory durably. Raises StorageError."""
        self.require()
        self.format.write()
        with reported(f"make {directory}"):
            make_directory(directory, below=self.root)

    def registration(self, agent_id: str) -> Path:
        return self.agents / f"{check_name('agent', agent_id)}{SUFFIX}"

    def beat(self, agent_id: str) -> Path:
        return self.agents / f"{check_name('agent', agent_id)}{BEAT_SUFFIX}"

    # -- reading -----------------------------------------------------------------------------------------

    def read_bytes(self, path: str, *, max_size: int = MAX_FILE, expected: bool = False) -> bytes | None:
        """Return the bytes of the file at `path` without verifying them, or None if there is none."""
        try:
            if self.mount.one_kernel:
                return _read_bytes(path, max_size)
            return self.read_current(Path(path), partial(_read_bytes, path, max_size), expected=expected)
        except FileNotFoundError:
            return None
        except OSError as error:
            raise storage_error(f"read {path}", error) from error

    def lacks_secret_for(self, path: Path, error: ArtifactError) -> bool:
        """Whether reading a file raised `error` because its signer belongs to a cluster, and this agent to none."""
        if not isinstance(error, UntrustedSigner) or self.signatures.signer.certificate is not None:
            return False
        head = head_of(self, path)
        return head is not None and head.certificate is not None

    # -- writing -----------------------------------------------------------------------------------------

    def lock(self, purpose: str, path: Path) -> FencedHold:
        """Acquire the lock for replacing `path`.

        Raises LockTimeout (naming the holder), LockUnavailable, StorageError.
        """
        claimed = self.locking.claim(SUMMARY, path, purpose, lambda: _fence(self, path))
        assert claimed is not None
        return FencedHold(self, claimed)

    def try_lock(self, purpose: str, path: Path) -> FencedHold | None:
        """Acquire the lock for replacing `path`, or return None if it is held."""
        claimed = self.locking.claim(SUMMARY, path, purpose, lambda: _fence(self, path), wait=False)
        return None if claimed is None else FencedHold(self, claimed)

    def add(self, path: Path, data: bytes, hold: FencedHold | None = None) -> bool:
        """Publish a new file. Return False when there is one at `path`. The caller syncs the directory.

        On a file system without hard links this needs the lock: `hold`, if the caller holds it. Raises StorageError,
        and the errors of the lock.
        """
        with self.new_file(data) as file:
            if (linked := _link(file.path, path)) is not None:
                return linked
            with contextlib.nullcontext(hold) if hold else self.lock("a new file", path) as held:
                if self.exists(path):
                    return False
                held.publish(file, path)
            return True

    def add_name(self, path: Path, new: Path) -> bool:
        """Give a file a second name, or a copy where there are no hard links. Otherwise like `add`."""
        if (linked := _link(path, new)) is not None:
            return linked
        with reported(f"copy {path}"):
            data = b"" if self.exists(new) else path.read_bytes()
        return bool(data) and self.add(new, data)

    @contextlib.contextmanager
    def new_file(self, data: bytes) -> Iterator[AtomicWrite]:
        """Write these bytes durably to a file that does not have its final name yet. Raises StorageError."""
        with contextlib.ExitStack() as stack:
            with reported(f"write in {self.new}"):
                make_directory(self.new, below=self.root)
                name = f"{self._now():015d}-{uuid.uuid4().hex}"
                file = stack.enter_context(AtomicWrite(self.new, name=name))
                file.write(data)
                file.sync()
            yield file

    def sweep(self) -> None:
        """Remove the unfinished files of dead writers, and the reused ones, which are written again on demand."""
        oldest = self._now() - ABANDONED_AFTER
        with ignoring(OSError):  # the next sweep tries again
            for path in self.new.iterdir():
                is_abandoned = path.name[:15].isdigit() and int(path.name[:15]) < oldest
                if is_abandoned or path.suffix == REUSED_SUFFIX:
                    path.unlink(missing_ok=True)


@dataclass(eq=False)
class FencedHold(Closable):
    """One hold of the lock, and its fencing token. Leaving the context releases it."""

    _files: AgentFiles
    _hold: WriterHold

    @property
    def fence(self) -> int:
        return self._hold.fence

    def close(self) -> None:
        self._hold.close()

    def check(self, path: Path) -> None:
        """Raise LockLost when the lock was lost, or a holder with a greater fencing token has replaced `path`."""
        self._hold.check()
        if (fence := _fence(self._files, path)) > self.fence:
            raise LockLost(
                f"{path} was replaced under fence {fence}, which is newer than this holder's {self.fence}; try again"
            )

    def replace(self, path: Path, data: bytes, check: Callable[[], None] = lambda: None) -> None:
        """Replace a file durably. `check` is called last, and may raise. Raises LockLost, StorageError."""
        with self._files.new_file(data) as file:
            self.publish(file, path, check)

    def publish(self, file: AtomicWrite, path: Path, check: Callable[[], None] = lambda: None) -> None:
        """Durably replace a file with one that has already been written. Raises like `replace`."""
        self._files.require()
        self.check(path)
        check()
        with ignoring(OSError):  # other users may read the old file; or there is none
            file.path.chmod(stat.S_IMODE(file.path.stat().st_mode | path.stat().st_mode))
        with reported(f"publish {path}"):
            file.publish(path, rename=self._hold.staging.replace)

    def remove(self, path: Path) -> None:
        """Remove a file if it exists. The caller syncs the directory. Raises LockLost, StorageError."""
        self._files.revalidate(path)
        with reported(f"remove {path}"):
            self._hold.staging.remove(path)

    def quarantine(self, path: Path, why: ArtifactError) -> None:
        """Move a file that failed verification to quarantine, durably. Raises LockLost, StorageError."""
        self.check(path)
        target = self._files.quarantine_dir / f"{path.name}.{uuid.uuid4().hex[:8]}"
        with reported(f"set {path} aside"):
            make_directory(target.parent, below=self._files.root)
            if self._hold.staging.move(path, target):
                sync_directory(target.parent)
                sync_directory(path.parent)
                log.warning("%s failed verification and was moved to %s: %s", path, target, why)


def _read_bytes(path: str, max_size: int) -> bytes:
    descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK)
    try:
        size = regular_file_size(descriptor, path, max_size)
        data = os.read(descriptor, size)
        while len(data) < size and (more := os.read(descriptor, size - len(data))):
            data += more
        return data
    finally:
        os.close(descriptor)


def _fence(files: AgentFiles, path: Path) -> int:
    head = head_of(files, path)
    return 0 if head is None else head.fence


def _link(path: Path, new: Path) -> bool | None:
    """Give a file a second name, and return whether that was free; None without hard links. Raises StorageError."""
    with reported(f"publish {new}"):
        try:
            return add_name(path, new)
        except OSError as error:
            if error.errno in NO_LINKS:
                return None
            raise
