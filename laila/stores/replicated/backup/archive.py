"""The file format of a backup. It is written front to back, so it can go to a pipe.

    "laila backup 1\\n"
    for each name:   size of the name u16, size of the version u64, the digest in its tag 32s, the name, the version
    at the end:      0 u16, size of the summary u64, 32 zero bytes, the summary, its signature 64s

Numbers are little endian. A version has the same bytes as on the replicas. The summary is JSON with the SHA-256 of
everything before it, so its one signature covers the entries and the list of names too. The signed message begins with
the first line, so that nothing else that a trusted key has signed, such as an artifact, can pass for a summary.
"""

from __future__ import annotations

import hashlib
import json
import struct
import threading
import time
from collections.abc import Callable, Container, Iterator, Sequence
from dataclasses import asdict, dataclass, field
from typing import IO

from laila.artifacts import Signer, TrustSet
from laila.artifacts.signing import verify_signature
from laila.artifacts.trust import raw_key
from laila.codec import Buffer
from laila.errors import BadValue, Corrupt, UntrustedSigner
from laila.stores.replicated.model.version_file import CHUNK, IncomingVersion, VersionFile
from laila.stores.replicated.model.versions import is_entry

OnProgress = Callable[[int, int | None, int], None]
"""Called with the number of finished names, their total if it is known, and the bytes so far."""

_MAGIC = b"laila backup "
_FIRST_LINE = _MAGIC + b"1\n"
_HEADER = struct.Struct("<HQ32s")
_MAX_SUMMARY_SIZE = 64 << 20
_SIGNATURE_SIZE = 64


def no_progress(done: int, total: int | None, size: int) -> None:
    """The default `OnProgress`."""


@dataclass(slots=True)
class BackupSummary:
    """The signed description of a backup."""

    store: str
    signer: str
    """The public key that signed the backup, in hex."""
    started: float = field(default_factory=time.time)
    artifacts: int = 0
    entries: int = 0
    """The records of the pool, including its indexes."""
    bytes: int = 0
    incomplete_manifests: list[str] = field(default_factory=list)
    """The ids of manifests that were replaced faster than they could be read, and may lack entries."""
    writers: list[list[str]] = field(default_factory=list)
    """The key and the certificate, in hex, of everyone who signed an artifact. All were trusted at the time."""
    sha256: str = ""
    certificate: str = ""
    """The certificate of `signer` in hex, if it has one."""


class BackupWriter:
    """Writes one backup through `write`. Only `add` is thread-safe."""

    def __init__(self, write: Callable[[Buffer], object], store: str, signer: Signer) -> None:
        self._write, self._signer = write, signer
        self._hash = hashlib.sha256()
        self._mutex = threading.Lock()
        self._writers = set[tuple[str, str]]()
        self.names = set[str]()
        self.summary = BackupSummary(store, signer.public_key.hex())
        self._append(_FIRST_LINE)

    def add(self, copy: VersionFile) -> None:
        """Append a verified version of a name that has not been added yet."""
        name, tag = copy.name.encode(), copy.info.tag
        with self._mutex:
            self._append(_HEADER.pack(len(name), copy.size, bytes.fromhex(tag.digest)) + name)
            for _, piece in copy.chunks():
                self._append(piece)
            self.names.add(copy.name)
            self.summary.bytes += copy.size
            if is_entry(copy.name):
                self.summary.entries += 1
            else:
                self.summary.artifacts += 1
                version = copy.artifact().version
                certificate = None if version is None else version.certificate
                self._writers.add((tag.writer, (certificate or b"").hex()))

    def finish(self, incomplete_manifests: Sequence[str]) -> BackupSummary:
        """Append the summary. Without it, every reader refuses the backup."""
        self.summary.incomplete_manifests = list(incomplete_manifests)
        self.summary.writers = sorted(map(list, self._writers))
        self.summary.sha256 = self._hash.hexdigest()
        self.summary.certificate = (self._signer.certificate or b"").hex()
        data = json.dumps(asdict(self.summary)).encode()
        self._write(_HEADER.pack(0, len(data), b"") + data + self._signer.sign(_FIRST_LINE + data))
        return self.summary

    def _append(self, data: Buffer) -> None:
        self._hash.update(data)
        self._write(data)


class VerifiedBackup:
    """A backup in a file. The constructor reads and verifies all of it; `location` is for messages.

    Raises:
        Corrupt: The file is not a backup, or is truncated or altered.
        UntrustedSigner: It is intact, but `trust` does not include its signer.
    """

    def __init__(
        self, file: IO[bytes], location: str, trust: TrustSet, progress: OnProgress = no_progress
    ) -> None:
        self._file, self._location = file, location
        self._bytes_read = 0
        self.digests: dict[str, bytes] = {}
        """The digest of each name's version, in the order of the file."""
        self._check_format()
        hash = hashlib.sha256(_FIRST_LINE)
        while True:
            header = self._read(_HEADER.size)
            name_size, size, digest = _HEADER.unpack(header)
            if not name_size:
                break
            name = self._read(name_size)
            hash.update(header + name)
            for _, piece in self._pieces(size):
                hash.update(piece)
            self.digests[name.decode(errors="replace")] = digest
            progress(len(self.digests), None, self._bytes_read)
        if any(digest) or size > _MAX_SUMMARY_SIZE:
            raise self._damaged("its summary is missing")
        self.summary = self._read_summary(size, hash.hexdigest(), trust)

    def versions(self, names: Container[str], trust: TrustSet) -> Iterator[VersionFile]:
        """Read a seekable file again, and yield the versions of these names, verified. Raises Corrupt."""
        self._file.seek(len(_FIRST_LINE))
        for name, digest in self.digests.items():
            name_size, size, _ = _HEADER.unpack(self._read(_HEADER.size))
            self._read(name_size)
            if name not in names:
                self._file.seek(size, 1)
                continue
            incoming = IncomingVersion(name, size)
            for at, piece in self._pieces(size):
                incoming.write(at, piece)
            copy = incoming.seal(trust)
            if copy.info.tag.digest != digest.hex():
                raise self._damaged(f"{name!r} has changed since the file was verified")
            yield copy

    def _check_format(self) -> None:
        line = self._file.read(len(_FIRST_LINE))
        if _FIRST_LINE.startswith(line):  # a truncated one fails at the next read
            return
        if line.startswith(_MAGIC):
            raise Corrupt(
                f"{self._location} has an unknown format: a newer version of laila wrote it, or a terminal altered "
                "it; upgrade laila, or use another backup"
            )
        raise Corrupt(f"{self._location} is not a backup; name a file that `laila replicas backup` wrote")

    def _read_summary(self, size: int, sha256: str, trust: TrustSet) -> BackupSummary:
        data, signature = self._read(size), self._read(_SIGNATURE_SIZE)
        try:
            summary = BackupSummary(**json.loads(data))
            key, certificate = raw_key(summary.signer), bytes.fromhex(summary.certificate)
        except (BadValue, ValueError, TypeError, RecursionError) as error:
            raise self._damaged("its summary cannot be read") from error
        if not verify_signature(key, signature, _FIRST_LINE + data):
            raise self._damaged("its summary is not validly signed")
        if summary.sha256 != sha256 or self._file.read(1):
            raise self._damaged("its content does not match its signature")
        if len(certificate) not in (0, _SIGNATURE_SIZE):
            raise self._damaged("its signer's certificate is invalid")
        if trust.trusts(key, certificate or None) is None:
            signer = key.hex()
            raise UntrustedSigner(
                f"{self._location} was not signed under the current secret. Pass the secret that the cluster had at "
                "the time with --also-accept FILE. Or, if `laila replicas backup` printed this signer, or nobody else "
                f"could write to the backup, pass --trust {signer}",
                path=self._location,
                signer=signer,
            )
        return summary

    def _pieces(self, size: int) -> Iterator[tuple[int, bytes]]:
        for at in range(0, size, CHUNK):
            yield at, self._read(min(CHUNK, size - at))

    def _read(self, size: int) -> bytes:
        data = self._file.read(size)
        self._bytes_read += len(data)
        if len(data) < size:
            raise self._damaged("it ends before its signature")
        return data

    def _damaged(self, reason: str) -> Corrupt:
        return Corrupt(
            f"{self._location} is truncated or altered: {reason}; copy it again, or use another backup"
        )
