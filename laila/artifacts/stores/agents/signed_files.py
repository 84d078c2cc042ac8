"""The files in a directory of agents: two kinds that public MAIF programs read and write, and laila's own.

    agent_states.maif                            a summary: one item per registration, for public MAIF programs
    agent_states.lock                            the lock for replacing a file here
    agents/<agent>.maif                          a registration: signed, replaced as a whole
    agents/<agent>.beat                          the agent's last heartbeat; rewritten in place
    agents/.clock/<milliseconds>                 the volume's clock
    agents/.pending/<agent>.<sequence>           registrations that the summary does not have yet
    agents/.new/                                 files that are being written
    results/<task>.maif                          the first result of a task, for public MAIF programs
    results/.by-agent/<hh>/<task>/<agent>.maif   each agent's result; hh is the low byte of the crc32 of the task
    results/.claims/<hh>/<task>/<number>.maif    the log of a claimed task (claims.py)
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

Reading: the signature of the file header is verified, which covers the Merkle root, every hash below that root, and the
hash of the whole file. So all text items are covered by the signature, and a listing of thousands of files takes an
eighth of the time of a full check. The parts whose signatures are not verified (the provenance, single blocks) are not
returned. A verified file is recognized by the SHA-256 of all its bytes and not verified again. Whether its signer is
trusted is checked every time.
"""

from __future__ import annotations

import contextlib
import hashlib
import logging
import os
import stat
import uuid
import zlib
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import TypeVar

from laila.artifacts import Signer, TrustSet, create_maif
from laila.artifacts.canonical import parse_metadata
from laila.artifacts.input_buffer import InputBuffer
from laila.artifacts.layout import Version, Versioned, footer_digest
from laila.artifacts.reading import ParsedFile, read
from laila.artifacts.signing import agent_id_of
from laila.artifacts.stores.shared.certificate_file import CertificateFile
from laila.artifacts.stores.shared.store_directory import SUFFIX, StoreDirectory
from laila.artifacts.stores.shared.store_locks import StoreLocks, WriterHold
from laila.artifacts.stores.shared.version_reader import head_of
from laila.artifacts.verification import Verification, raise_for, untrusted
from laila.errors import ArtifactCorrupt, ArtifactError, ArtifactNotFound, LockLost
from laila.pools.ids import node_id
from laila.system.closable import Closable
from laila.system.files.durable_files import (
    NO_LINKS,
    AtomicWrite,
    add_name,
    make_directory,
    refuse_links,
    reported,
    reported_unless_missing,
    sync_directory,
)
from laila.system.name_rules import check_name

log = logging.getLogger("laila.artifacts.stores.agents")
ABANDONED_AFTER = 3_600_000
"""Milliseconds by the volume's clock after which the writer of an unfinished file counts as dead."""
BEAT_SUFFIX = ".beat"
SUMMARY = "agent_states"
Record = TypeVar("Record")
MAX_FILE = 32 << 20
"""The largest registration or result, in bytes; a summary may be larger."""
MAX_SUMMARY = 1 << 30
_MAX_CACHED_FILES, _MAX_CACHED_SIZE = 20_000, 16 << 10


@dataclass(frozen=True, slots=True)
class Text:
    """A text block."""

    title: str
    text: str


@dataclass(frozen=True, slots=True)
class SignedFile(Versioned):
    """A verified file. `digest` and `signer` are in hex. `trust_reason` is empty if the signer is not trusted."""

    texts: tuple[Text, ...]
    signer: str
    version: Version | None
    root: str
    digest: str
    created: float
    """Seconds since the epoch by the signer's clock; only used to order results."""
    trust_reason: str = ""

    @property
    def node_id(self) -> str:
        return node_id(bytes.fromhex(self.signer))

    @property
    def signed_by(self) -> str:
        """A readable description of the signing node and why it is trusted."""
        return f"node {self.node_id}, {self.trust_reason or 'not trusted'}"

    def record(self, parse: Callable[[str], Record], path: Path) -> Record:
        """Parse the first text item. Raises ArtifactCorrupt when `parse` raises ValueError."""
        try:
            return parse(self.texts[0].text if self.texts else "")
        except ValueError as error:
            raise ArtifactCorrupt(
                f"{path} is signed but does not hold a valid record: {error}", path=str(path)
            ) from error


class AgentFiles(StoreDirectory):
    """The files of one directory, for a reader that trusts the keys in `trust`. Thread-safe.

    A missing directory is created, unless `create` is false. Methods that write need `enable_writing` first.
    Raises StorageError, ArtifactNotFound.
    """

    signer: Signer
    """Signs the files that this program writes."""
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
            self.by_agent = self.results / ".by-agent"
            self.claimed = self.results / ".claims"
            self.quarantine_dir = self.root / ".laila" / "set-aside"
            refuse_links(self.agents, self.clock, self.pending, self.new)
            refuse_links(self.results, self.by_agent, self.claimed, self.quarantine_dir)
        self.trust = trust.with_certificate_source(CertificateFile(self.root).read)
        self._known: dict[bytes, SignedFile] = {}

    def enable_writing(self, signer: Signer, locking: StoreLocks, now: Callable[[], int]) -> None:
        """Allow the methods that write. `now` returns milliseconds by the volume's clock."""
        self.signer, self.locking, self._now = signer, locking, now

    @property
    def own_key(self) -> str:
        """The public key with which this program signs its files, in hex."""
        return self.signer.public_key.hex()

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

    def first_result(self, task_id: str) -> Path:
        return self.results / f"{check_name('task', task_id)}{SUFFIX}"

    def task(self, task_id: str) -> Path:
        """The directory of all results of a task."""
        return self.by_agent / _shard(task_id) / task_id

    def claims(self, task_id: str) -> Path:
        """The directory of a claimed task's log."""
        return self.claimed / _shard(task_id) / task_id

    def result(self, task_id: str, agent_id: str) -> Path:
        return self.task(task_id) / f"{check_name('agent', agent_id)}{SUFFIX}"

    # -- reading -----------------------------------------------------------------------------------------

    def read(
        self, path: Path, *, max_size: int = MAX_FILE, expected: bool = False, untrusted_ok: bool = False
    ) -> SignedFile | None:
        """Read and verify the file at `path`, or return None if there is none.

        Args:
            path: The file.
            max_size: A file with more bytes than this raises ArtifactCorrupt.
            expected: The file was seen before, so retry if it is missing.
            untrusted_ok: Accept an untrusted signer, for listings. `trust_reason` is then empty.

        Raises:
            ArtifactError: The file is damaged, unsigned or untrusted.
            StorageError: It cannot be read.
        """
        attempt = partial(InputBuffer.open, path, read_up_to=max_size, max_size=max_size)
        try:
            with reported_unless_missing(f"read {path}"):
                source = self.read_current(path, attempt, expected=expected)
        except FileNotFoundError:
            return None
        known = self._verified(source)
        key, version = bytes.fromhex(known.signer), known.version
        if not untrusted_ok:
            raise_for(
                untrusted(
                    self.trust,
                    key,
                    version and version.certificate,
                    signer_label=f"node {known.node_id} with ",
                ),
                str(path),
                key,
            )
        trust_reason = self.trust.trusts(key, None if version is None else version.certificate)
        return replace(known, trust_reason=trust_reason or "")

    def _verified(self, source: InputBuffer) -> SignedFile:
        digest = hashlib.sha256(source.view(0, source.size)).digest()
        known = self._known.get(digest)
        if known is None:
            known = _verify(source)
            if source.size <= _MAX_CACHED_SIZE:
                if len(self._known) >= _MAX_CACHED_FILES:
                    self._known.clear()
                self._known[digest] = known
        return known

    # -- writing -----------------------------------------------------------------------------------------

    def encode(self, title: str, task_id: str, text: str) -> bytes:
        """Return the signed file of a task's result or claim."""
        artifact = create_maif(agent_id_of(f"{title.lower()}-{task_id}"))
        artifact.add_text(text, title=f"{title}: {task_id}")
        artifact.name_as(task_id, sequence=1)
        return artifact.to_bytes(key=self.signer)

    def lock(self, purpose: str, path: Path) -> FencedHold:
        """Acquire the lock for replacing `path`.

        Raises LockTimeout (naming the holder), LockUnavailable, StorageError.
        """
        claimed = self.locking.claim(SUMMARY, path, purpose, lambda: _fence(self, path))
        assert claimed is not None
        return FencedHold(self, claimed)

    def try_lock(self, purpose: str, path: Path) -> FencedHold | None:
        """Like `lock`, but return None instead of waiting if the lock is held."""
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
        """Remove the unfinished files of dead writers."""
        oldest = self._now() - ABANDONED_AFTER
        with contextlib.suppress(OSError):  # the next sweep tries again
            for path in self.new.iterdir():
                if path.name[:15].isdigit() and int(path.name[:15]) < oldest:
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
        """Like `replace`, with a file that has already been written."""
        self._files.require()
        self.check(path)
        check()
        with contextlib.suppress(OSError):  # other users may read the old file; or there is none
            file.path.chmod(stat.S_IMODE(file.path.stat().st_mode | path.stat().st_mode))
        with reported(f"publish {path}"):
            file.publish(path, rename=self._hold.staging.replace)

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


def _shard(task_id: str) -> str:
    return f"{zlib.crc32(check_name('task', task_id).encode()) & 0xFF:02x}"


def _verify(source: InputBuffer) -> SignedFile:
    document, path = read(source), source.path
    key, header = document.public_key, document.header
    raise_for(Verification(document).content(), path, key)
    assert key is not None  # its signature was verified
    try:
        version = document.newest()
    except ValueError as error:
        raise ArtifactCorrupt(f"{path}: its lineage cannot be read: {error}", path=path) from error
    digest, created = footer_digest(document.footer).hex(), header.created / 1e6
    return SignedFile(_texts(document), key.hex(), version, header.root.hex(), digest, created)


def _texts(document: ParsedFile) -> tuple[Text, ...]:
    """The text blocks, decoded as UTF-8. Invalid bytes become the replacement character."""
    texts = []
    for block in document.blocks:
        if block.kind == b"TEXT":
            try:
                title = parse_metadata(document.metadata(block)).get("title", "")
            except ValueError:
                title = ""
            texts.append(Text(str(title), bytes(document.data(block)).decode("utf-8", "replace")))
    return tuple(texts)


def _fence(files: AgentFiles, path: Path) -> int:
    head = head_of(files, path)
    return 0 if head is None else head.fence


def _link(path: Path, new: Path) -> bool | None:
    """`add_name`; None when the file system has no hard links. Raises StorageError."""
    with reported(f"publish {new}"):
        try:
            return add_name(path, new)
        except OSError as error:
            if error.errno in NO_LINKS:
                return None
            raise
