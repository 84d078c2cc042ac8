"""The bytes of one version of one name, called a copy. They are the same on every replica.

They are a signed artifact or an entry (entry_format.py), depending on the name. Only this module tells them apart when
it verifies them; the register, the log and repairs treat both as opaque.

Small copies are kept in memory. Large ones are kept in an anonymous file, from which each replica is served at its own
speed, so sending to many replicas takes no more memory than sending to one.
"""

from __future__ import annotations

import os
import tempfile
import threading
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Self

from laila.artifacts import Artifact, Signer, TrustSet
from laila.artifacts.input_buffer import READ_UP_TO
from laila.artifacts.layout import FOOTER, pack_footer
from laila.codec import Buffer
from laila.common.activity import checkpoint
from laila.common.closable import Closable
from laila.common.system.durable_files import start_writing
from laila.common.system.macos import IS_MACOS
from laila.errors import ArtifactCorrupt, RolledBack, Unsigned, UntrustedSigner
from laila.stores.replicated.model import entry_format
from laila.stores.replicated.model.upload_order import UploadOrder
from laila.stores.replicated.model.versions import VersionInfo, check_version_name, is_entry

CHUNK = 2 << 20
"""The size of the pieces in which a large copy is sent."""
SMALL = 4 << 20
"""The maximum size of a copy that is kept in memory."""
READ_BACK = 16 << 20
"""The maximum size of a saved artifact that keeps its bytes in memory. A larger one maps the copy's file."""
_DESCRIPTORS = "/dev/fd" if IS_MACOS else "/proc/self/fd"


@dataclass(eq=False, repr=False)
class VersionFile(Closable):
    """The bytes of one version.

    The file is closed by `close`, or when the last reference disappears, so background calls to replicas can outlive
    the caller.
    """

    name: str
    info: VersionInfo
    _data: bytes | memoryview | None = None
    descriptor: int = -1
    """The descriptor of its file; -1 when it is in memory."""
    _verified_by: TrustSet | None = None
    _parsed: Artifact | None = None
    """The parsed artifact. For a file it is handed over to the first caller, because it may be large."""
    home: Path | None = None
    """The directory of its file, if the file is still anonymous and may be linked there."""
    order: UploadOrder | None = None
    """The order of its uploads, if a save waits for them."""
    certificate: bytes | None = None
    """The certificate of the writer's key, as stored in the file."""
    intact_for: TrustSet | None = None
    """The trust set with which it passed `require_digest`."""
    signer: Signer | None = None
    """The signer that wrote it in this process, if it may send a delegation with it."""

    def __post_init__(self) -> None:
        self._mutex = threading.Lock()
        self._data = None if self._data is None else memoryview(self._data).cast("B").toreadonly()

    @classmethod
    def of_bytes(cls, name: str, data: Buffer, trust: TrustSet | None) -> Self:
        """Create a copy, verified if `trust` is given. Raises ArtifactError unless it is a version of `name`."""
        view = memoryview(data).cast("B").toreadonly()
        if is_entry(name):
            info = entry_format.describe(name, lambda at, count: view[at : at + count], len(view))
            return cls(name, info, view, _verified_by=trust, intact_for=trust)
        artifact = Artifact.from_bytes(view, trust=trust, path=name)
        return cls._of(name, artifact, len(view), _data=view, _verified_by=trust, _parsed=artifact)

    @classmethod
    def of_descriptor(cls, name: str, descriptor: int, trust: TrustSet | None) -> Self:
        """Like `of_bytes`, for an open file. The copy owns the descriptor, which is closed even if this raises."""
        try:
            size = os.fstat(descriptor).st_size
            if is_entry(name):
                info = entry_format.describe(name, lambda at, count: os.pread(descriptor, count, at), size)
                return cls(name, info, descriptor=descriptor, _verified_by=trust, intact_for=trust)
            artifact = _load(descriptor, trust)
            return cls._of(name, artifact, size, descriptor=descriptor, _verified_by=trust, _parsed=artifact)
        except BaseException:
            os.close(descriptor)
            raise

    @classmethod
    def _of(cls, name: str, artifact: Artifact, size: int, **more: Any) -> Self:
        info, version = info_of(artifact, size, name), artifact.version
        return cls(name, info, certificate=None if version is None else version.certificate, **more)

    @classmethod
    def encode(cls, name: str, artifact: Artifact, signer: Signer, trust: TrustSet) -> Self:
        """Sign an artifact that has already been named as its new version. All replicas get the same bytes.

        Raises UntrustedSigner if `trust` does not include `signer`. Also raises StorageError, ArtifactCorrupt and
        BadValue.
        """
        if trust.trusts(signer.public_key, signer.certificate) is None:
            raise UntrustedSigner(
                f"this process signs with key {signer.public_key.hex()[:16]}…, which is not in its own trust set, so "
                "it would not trust its own versions: add the key to the trust set, or pass `identity`",
                path=name,
                signer=signer.public_key.hex(),
            )
        delegating = signer if artifact.known_valid else None
        if artifact.estimated_size <= SMALL:
            data = artifact.to_bytes(key=signer)
            return cls._of(name, artifact, len(data), _data=data, _verified_by=trust, signer=delegating)
        descriptor = _spool(artifact, signer)
        size = os.fstat(descriptor).st_size
        return cls._of(name, artifact, size, descriptor=descriptor, _verified_by=trust, signer=delegating)

    def under(self, ballot: int) -> VersionFile:
        """Return the same bytes as a proposal in this ballot."""
        return self.described_by(self.info.under(ballot))

    def described_by(self, info: VersionInfo) -> VersionFile:
        """Return this copy, or another one of the same bytes, with an `info` that differs only in ballot or vote."""
        if info is self.info:
            return self
        return replace(self, info=info, descriptor=-1 if self.descriptor < 0 else os.dup(self.descriptor))

    @property
    def hashed_size(self) -> int:
        """The number of bytes that the digest in the tag covers."""
        return self.size if is_entry(self.name) else self.size - FOOTER

    @property
    def size(self) -> int:
        return self.info.size

    @property
    def private(self) -> bool:
        """Whether its bytes are safe from other processes: they are in memory, or in an anonymous file."""
        return self._data is not None or os.fstat(self.descriptor).st_nlink == 0

    def read(self, at: int, count: int) -> Buffer:
        """Return up to `count` bytes from offset `at`."""
        if self._data is not None:
            return self._data[at : at + count]
        return os.pread(self.descriptor, count, at)

    def chunks(self, size: int = CHUNK) -> Iterator[tuple[int, Buffer]]:
        """Yield the offset and the bytes of each piece, in order."""
        at = 0
        while at < self.size:
            if at:
                checkpoint()
            piece = self.read(at, size)
            if not len(piece):
                raise ArtifactCorrupt(
                    f"the copy of {self.name!r} was truncated while it was being read", path=self.name
                )
            yield at, piece
            at += len(piece)

    def require(self, trust: TrustSet) -> None:
        """Verify every byte, unless it was verified with this trust set before. Raises ArtifactError."""
        if self._verified_by is trust:
            return
        if is_entry(self.name):
            self.require_digest(trust)
        else:
            self._parsed = self.artifact(trust)
        self._verified_by = trust

    def require_digest(self, trust: TrustSet) -> None:
        """Verify that the bytes match the tag's digest, and that the writer is trusted. Raises ArtifactError.

        This is enough to store or send a copy whose digest is known to come from its writer (delegation.py), but not to
        read an artifact.
        """
        tag, covered, signed = self.info.tag, max(0, self.hashed_size), not is_entry(self.name)
        if signed:
            at, frame = covered, pack_footer(self.size, bytes.fromhex(tag.digest))
        else:
            at, frame = 0, entry_format.header_of(self.name, self.info)
        if (
            signed != bool(tag.writer)
            or bytes(self.read(at, len(frame))) != frame
            or entry_format.digest_of(self.read, covered) != tag.digest
        ):
            raise ArtifactCorrupt(f"the bytes of {self.name!r} do not match version {tag}", path=self.name)
        if signed and trust.trusts(bytes.fromhex(tag.writer), self.certificate) is None:
            self.require(trust)  # raises the reason why the writer is not trusted
        self.intact_for = trust

    def artifact(self, trust: TrustSet | None = None) -> Artifact:
        """Return the artifact, verified if `trust` is given. It outlives the copy. Raises ArtifactError."""
        data = self._data
        with self._mutex:
            parsed, self._parsed = self._parsed, None if data is None else self._parsed
        if parsed is not None:
            artifact = parsed.as_loaded()
            if trust is not None:
                artifact.require(trust)
            return artifact
        artifact = _load(self.descriptor) if data is None else Artifact.from_bytes(data, path=self.name)
        if trust is not None and trust is not self._verified_by:
            artifact.require(trust)
        if info_of(artifact, self.size, self.name).under(self.info.tag.ballot) != self.info:
            raise ArtifactCorrupt(
                f"the received copy of {self.name!r} is not version {self.info.tag}", path=self.name
            )
        return artifact

    def close(self) -> None:
        """Close the file. Idempotent."""
        with self._mutex:
            descriptor, self.descriptor = self.descriptor, -1
        if descriptor >= 0:
            os.close(descriptor)

    def __del__(self) -> None:
        self.close()

    def __repr__(self) -> str:
        return f"<VersionFile of {self.name!r} version {self.info.tag}, {self.size} bytes>"


class IncomingVersion:
    """A copy that is being received in pieces, in any order. Thread-safe.

    A small one is kept in memory, a large one in an anonymous file. `home` is the directory for that file, if it is
    going to stay there.
    """

    _descriptor = -1

    def __init__(self, name: str, size: int, home: Path | None = None) -> None:
        self.name = check_version_name(name)
        self.size = size
        self._home = home
        self._memory = bytearray(size) if size <= SMALL else None
        if self._memory is None:
            self._descriptor = _unnamed(home)
            os.ftruncate(self._descriptor, size)
        self._received_bytes = 0
        self._mutex = threading.Lock()

    def write(self, at: int, piece: Buffer) -> None:
        """Write a piece. Raises ArtifactCorrupt if it is out of bounds."""
        view = memoryview(piece).cast("B")
        if at < 0 or at + len(view) > self.size:
            raise ArtifactCorrupt(
                f"a piece of {self.name!r} lies outside its {self.size} bytes", path=self.name
            )
        with self._mutex:
            if self._memory is not None:
                self._memory[at : at + len(view)] = view
            else:
                done = 0
                while done < len(view):
                    done += os.pwrite(self._descriptor, view[done:], at + done)
                if self._home is not None:  # it will be synced
                    start_writing(self._descriptor, at, done)
            self._received_bytes += len(view)

    def seal(self, trust: TrustSet | None) -> VersionFile:
        """Return the complete copy, verified if `trust` is given. Raises ArtifactError."""
        if self._received_bytes != self.size:
            raise ArtifactCorrupt(
                f"only {self._received_bytes} of the {self.size} bytes of {self.name!r} arrived; request it again",
                path=self.name,
            )
        if self._memory is not None:
            return VersionFile.of_bytes(self.name, self._memory, trust)
        descriptor, self._descriptor = self._descriptor, -1
        copy = VersionFile.of_descriptor(self.name, descriptor, trust)
        copy.home = self._home
        return copy

    def __del__(self) -> None:
        if self._descriptor >= 0:
            os.close(self._descriptor)


def info_of(artifact: Artifact, size: int, name: str) -> VersionInfo:
    """Describe an artifact as a version of `name`. Raises ArtifactError if it is not one."""
    version = artifact.version
    if artifact.signer is None:
        raise Unsigned(f"{name!r}: it is not signed, so it cannot be a version", path=name)
    if version is not None and version.name != name:
        raise RolledBack(
            f"this is version {version.sequence} of {version.name!r}, not a version of {name!r}: files were moved; "
            "put it back where it belongs",
            path=name,
        )
    return VersionInfo.of(artifact, size, artifact.modified)


def _spool(artifact: Artifact, signer: Signer) -> int:
    with tempfile.TemporaryDirectory(prefix="laila-") as directory:
        path = Path(directory) / "copy"
        artifact.save(path, key=signer, durable=False, read_up_to=READ_BACK)
        return os.open(path, os.O_RDONLY | os.O_CLOEXEC)


def _load(descriptor: int, trust: TrustSet | None = None) -> Artifact:
    """Load an artifact. A large file is mapped if no other process can truncate it, which saves memory."""
    private = os.fstat(descriptor).st_nlink == 0
    # A reader may add to the artifact, and can send a delegation with the next version only if it is not mapped.
    in_memory = SMALL if trust is None else READ_BACK
    limit = in_memory if private else READ_UP_TO
    return Artifact.load(f"{_DESCRIPTORS}/{descriptor}", trust=trust, read_up_to=limit)


def _unnamed(home: Path | None) -> int:
    """Open a new anonymous file. Unlike a `TemporaryFile`, it can be linked later where O_TMPFILE is supported."""
    try:
        return os.open(home or tempfile.gettempdir(), os.O_TMPFILE | os.O_RDWR | os.O_CLOEXEC, 0o666)
    except (OSError, AttributeError):  # only Linux has O_TMPFILE, and not on every file system
        with tempfile.TemporaryFile(prefix="laila-", dir=home) as file:
            return os.dup(file.fileno())
