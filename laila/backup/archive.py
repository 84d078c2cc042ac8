"""The file format of a backup. It is written front to back, so it can go to a pipe.

    "laila backup 2\\n"
    for each name:   size of the name u16, size of the version u64, its digest 32s, the name, the version
    at the end:      0 u16, size of the summary u64, 32 zero bytes, the summary, its signature 64s

Numbers are little endian. The version of an artifact is its file, and its digest is the one in the footer. An entry is
named `entry:KEY`, or `entry:#sha256=HASH` if its key is long. Its digest is the SHA-256 of its version, which is:

    "LAILAENT", its revision u64, a time f64, 0 u8, the size of the name u16 and of a field to skip u16, the name, that
    field, zeros up to a multiple of 64, and the record with its key (pools/record_format.py)

An empty version withdraws the earlier one of its name. Other names that begin with `entry:#` are skipped. No artifact
has a slash in its name, and these *rows* do. Their digest is their SHA-256 too, but zero for `entries/`.

    entries/NUMBER     small entries of a snapshot: a msgpack array of keys and records, which lack key and checksum
    tasks/TASK         the signed claims, releases and results of a task, as a msgpack array
    removed/NAME       the `VersionSummary` of the last version of a removed artifact
    plain/NAME[/PART]  the ids of an artifact's earlier files without a lineage, separated by white space

A replaced version of an artifact is named `entry:#earlier/NAME/NUMBER`, so that 0.1.0 restores all but these.

The artifacts and the rows of an application have the same names, after `applications/APPLICATION/`. A backup with
another kind of row is not restored.

The summary is JSON with the SHA-256 of everything before it, so its one signature covers the entries and the list of
names too. The signed message begins with the first line, so that nothing else that a trusted key has signed, such as an
artifact, can pass for a summary.

The file is not a tar archive. That would add about a kilobyte to each entry, and tar accepts an archive that is cut
between two members.
"""

from __future__ import annotations

import hashlib
import json
import struct
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import asdict, dataclass, field, fields
from typing import IO

import msgspec

from laila.artifacts import Artifact, Signer, TrustSet, storing
from laila.artifacts.signing import verify_signature
from laila.artifacts.trust import raw_key
from laila.codec import Buffer, Encoded
from laila.errors import BadValue, Corrupt, UntrustedSigner
from laila.pools import record_format
from laila.system.memory import buffers
from laila.system.name_rules import is_application_name, is_name
from laila.system.records import later_release
from laila.version import LEVEL

OnProgress = Callable[[int, int | None, int], None]
"""Called with the number of finished names, their total if it is known, and the bytes so far."""

UNSETTLED = "this manifest kept changing, and may lack entries"
"""The reason for a missing name with which nothing is wrong in the store."""
TASK = "tasks/"
REMOVAL = "removed/"
PLAIN_FILES = "plain/"
_APPLICATIONS = "applications/"
_MAGIC = b"laila backup "
_FIRST_LINE = _MAGIC + b"2\n"
_SMALL_ENTRIES = "entries/"
_HEADER = struct.Struct("<HQ32s")
_SIZES = struct.Struct("<HQ")
_ENTRY_HEADER = struct.Struct("<8sQd?HH")
_ENTRY = "entry:"
_KINDS = (_ENTRY, _SMALL_ENTRIES, TASK, REMOVAL, PLAIN_FILES)
_RESERVED = "entry:#"
_HASHED = "entry:#sha256="
_EARLIER = "entry:#earlier/"
_MAX_PLAIN_KEY = 500
_ALIGNMENT = 64
_PIECE = 2 << 20
_BATCH = 256 << 10
"""The bytes of small versions that are hashed and written, or read and hashed, at once."""
_MAX_SUMMARY_SIZE = 64 << 20
_SIGNATURE_SIZE = 64
_TRUNCATED = "it ends before its signature"


def no_progress(done: int, total: int | None, size: int) -> None:
    """The default `OnProgress`."""


def backup_name(application: str, name: str) -> str:
    """Return the name that an artifact or a row of an application has in a backup. "" means none."""
    return f"{_APPLICATIONS}{application}/{name}" if application else name


def _split_application(name: str) -> tuple[str, str]:
    if name.startswith(_APPLICATIONS):
        application, _, rest = name.removeprefix(_APPLICATIONS).partition("/")
        if is_application_name(application):
            return application, rest
    return "", name


@dataclass(slots=True)
class BackupSummary:
    """The signed description of a backup."""

    store: str
    signer: str
    """The public key that signed the backup, in hex."""
    revision: int = 0
    started: float = field(default_factory=time.time)
    artifacts: int = 0
    tasks: int = 0
    entries: int = 0
    """The records of the pool, including its indexes."""
    bytes: int = 0
    writers: list[list[str]] = field(default_factory=list)
    """The key and the certificate, in hex, of everyone who signed an artifact or a task. All were trusted then."""
    sha256: str = ""
    certificate: str = ""
    """The certificate of `signer` in hex, if it has one."""
    missing: dict[str, str] = field(default_factory=dict)
    """The names that the store had, but that were untrusted, damaged or too large, each with the reason."""
    notes: list[str] = field(default_factory=list)
    """What else a user must know about the extent of the backup."""
    applications: list[str] = field(default_factory=list)
    """The applications that have artifacts, tasks or entries in it."""
    origin: str = ""
    """The id of the table whose running clients may move to a restore of this backup, or "" if none may."""
    level: int = 1
    """The compatibility level of its store, which a restore does not exceed."""
    earlier_versions: int = 0
    """The replaced files that the store had kept."""
    application: str = ""
    """The application of which this is the backup, or "" for a whole storage."""
    application_writers: dict[str, list[list[str]]] = field(default_factory=dict)
    """Like `writers`, for those who were trusted only in one application. "" is the backup's own."""
    credentials: list[list[str | float | None]] = field(default_factory=list)
    """The records of named credentials; see credentials.py."""

    @property
    def names(self) -> int:
        return self.artifacts + self.tasks + self.entries


class BackupWriter:
    """Writes one backup through `write`."""

    def __init__(self, write: Callable[[Buffer], object], store: str, signer: Signer) -> None:
        self._write = write
        self._signer = signer
        self._hash = hashlib.sha256()
        self._unwritten = bytearray()
        self._groups = 0
        self._writers = defaultdict[str | None, set[tuple[str, str]]](set)
        self.summary = BackupSummary(store, signer.public_key.hex(), level=LEVEL)
        self._append(_FIRST_LINE)

    def add_artifact(self, name: str, artifact: Artifact) -> None:
        """Append a verified artifact."""
        self._add(name.encode(), bytes.fromhex(artifact.digest), [storing.file_bytes(artifact)])
        self.summary.artifacts += 1

    def add_earlier(self, application: str, artifact: Artifact) -> None:
        """Append a verified file that a later version has replaced."""
        name = backup_name(application, f"{_EARLIER}{artifact.name}/{artifact.sequence}")
        self._add(name.encode(), bytes.fromhex(artifact.digest), [storing.file_bytes(artifact)])
        self.summary.earlier_versions += 1

    def add_signer(self, key: str, certificate: bytes | None, only_in: str | None) -> None:
        """List a signer who is trusted in one application, or with None everywhere."""
        self._writers[only_in].add((key, (certificate or b"").hex()))

    def add_row(self, name: str, data: Buffer) -> None:
        self._add(name.encode(), hashlib.sha256(data).digest(), [data])

    def withdraw_entry(self, key: bytes) -> None:
        self._add(_entry_name(key), hashlib.sha256().digest(), [])

    def add_entry(self, key: bytes, record: Encoded, revision: int) -> None:
        name = _entry_name(key)
        header = _ENTRY_HEADER.pack(b"LAILAENT", revision, self.summary.started, False, len(name), 0) + name
        pieces = [header + bytes(-len(header) % _ALIGNMENT), *record_format.pack(key, record)]
        digest = hashlib.sha256()
        for piece in pieces:
            digest.update(piece)
        self._add(name, digest.digest(), pieces)

    def add_small_entries(self, entries: list[tuple[bytes, bytes]]) -> None:
        """Append keys and their records as replicas store them. They cannot be withdrawn."""
        self._groups += 1
        self._add(f"{_SMALL_ENTRIES}{self._groups}".encode(), b"", [msgspec.msgpack.encode(entries)])

    def finish(self) -> BackupSummary:
        """Append the summary. Without it, every reader refuses the backup."""
        self._flush()
        for application, writers in self._writers.items():
            if application is None:
                self.summary.writers = sorted(map(list, writers))
            else:
                self.summary.application_writers[application] = sorted(map(list, writers))
        self.summary.sha256 = self._hash.hexdigest()
        self.summary.certificate = (self._signer.certificate or b"").hex()
        data = json.dumps(asdict(self.summary)).encode()
        self._write(_HEADER.pack(0, len(data), b"") + data + self._signer.sign(_FIRST_LINE + data))
        return self.summary

    def _add(self, name: bytes, digest: bytes, pieces: Sequence[Buffer]) -> None:
        views = [memoryview(piece).cast("B") for piece in pieces]
        size = sum(map(len, views))
        self._append(_HEADER.pack(len(name), size, digest) + name)
        for view in views:
            for at in range(0, len(view), _PIECE):
                self._append(view[at : at + _PIECE])
        self.summary.bytes += size

    def _append(self, data: Buffer) -> None:
        self._unwritten += data
        if len(self._unwritten) >= _BATCH:
            self._flush()

    def _flush(self) -> None:
        data, self._unwritten = self._unwritten, bytearray()
        self._hash.update(data)
        self._write(data)


def _entry_name(key: bytes) -> bytes:
    name = _ENTRY.encode() + key
    if len(key) > _MAX_PLAIN_KEY or name.startswith(_RESERVED.encode()):
        return (_HASHED + hashlib.sha256(key).hexdigest()).encode()
    return name


class BackupReader:
    """Reads a backup from a file or a pipe. `location` is for messages.

    Attributes:
        is_confined: After `verify`, whether the backup's signer is trusted only in the application that it names.
    """

    def __init__(self, file: IO[bytes], location: str) -> None:
        self.is_confined = False
        self._file = file
        self._location = location
        self._bytes_read = 0
        self._hash = hashlib.sha256()

    def verify(self, trust: TrustSet, progress: OnProgress = no_progress) -> BackupSummary:
        """Read all of the backup, and return its summary.

        Raises:
            Corrupt: The file is not a backup, or is truncated or altered.
            UntrustedSigner: It is intact, but `trust` does not include its signer.
        """
        self._check_format()
        header, rest = self._read_versions(progress)
        _, size, digest = _HEADER.unpack(header)
        if any(digest) or size > _MAX_SUMMARY_SIZE:
            raise self._damaged("its summary is missing")
        rest += self._read(max(0, size + _SIGNATURE_SIZE - len(rest)))
        return self._checked_summary(rest[:size], rest[size:], trust)

    def _read_versions(self, progress: OnProgress) -> tuple[bytes, bytes]:
        """Hash everything before the summary. Return the summary's header, and what was read beyond it."""
        count = 0
        data = b""
        at = 0  # where the next header begins, which may be far beyond `data`
        while True:
            more = self._file.read(_BATCH)
            if not more:
                raise self._damaged(_TRUNCATED)
            self._bytes_read += len(more)
            data += more
            last = len(data) - _HEADER.size
            while at <= last:
                name_size, size = _SIZES.unpack_from(data, at)
                if not name_size:
                    self._hash.update(data[:at])
                    return data[at : at + _HEADER.size], data[at + _HEADER.size :]
                at += _HEADER.size + name_size + size
                count += 1
            done = min(at, len(data))
            self._hash.update(data[:done])
            data = data[done:]
            at -= done
            progress(count, None, self._bytes_read)

    def _check_format(self) -> None:
        line = self._file.read(len(_FIRST_LINE))
        if _FIRST_LINE.startswith(line):  # a truncated one fails at the next read
            self._hash.update(line)
            return
        if line.startswith(_MAGIC):
            raise Corrupt(
                f"{self._location} has an unknown format: a newer version of laila wrote it, or a terminal altered "
                "it; upgrade laila, or use another backup"
            )
        raise Corrupt(f"{self._location} is not a backup; name a file that `laila backup create` wrote")

    def _checked_summary(self, data: bytes, end: bytes, trust: TrustSet) -> BackupSummary:
        signature = end[:_SIGNATURE_SIZE]
        try:
            stated = json.loads(data)
            summary = BackupSummary(
                **{field.name: stated[field.name] for field in fields(BackupSummary) if field.name in stated}
            )
            key = raw_key(summary.signer)
            certificate = bytes.fromhex(summary.certificate)
        except (BadValue, ValueError, TypeError, RecursionError) as error:
            raise self._damaged("its summary cannot be read") from error
        if not verify_signature(key, signature, _FIRST_LINE + data):
            raise self._damaged("its summary is not validly signed")
        if summary.sha256 != self._hash.hexdigest() or end != signature or self._file.read(1):
            raise self._damaged("its content does not match its signature")
        if len(certificate) not in (0, _SIGNATURE_SIZE):
            raise self._damaged("its signer's certificate is invalid")
        self.is_confined = trust.trusts(key, certificate or None) is None
        if self.is_confined and not _is_trusted_in(trust, summary.application, key, certificate):
            signer = key.hex()
            if not certificate:
                raise UntrustedSigner(
                    f"{self._location} was made without a secret or credential that may write. Pass --trust {signer}, "
                    "if `laila backup create` printed this signer",
                    path=self._location,
                    signer=signer,
                )
            raise UntrustedSigner(
                f"{self._location} was not signed under the current secret. Pass --trust {signer}, if `laila backup "
                "create` printed this signer. Otherwise confirm it first, on the machine that has the old secret, with "
                "`laila backup verify BACKUP --also-accept OLD_SECRET_FILE`",
                path=self._location,
                signer=signer,
            )
        return summary

    def _read(self, size: int) -> bytes:
        data = self._file.read(size)
        self._bytes_read += len(data)
        if len(data) < size:
            raise self._damaged(_TRUNCATED)
        return data

    def _damaged(self, reason: str) -> Corrupt:
        return Corrupt(
            f"{self._location} is truncated or altered: {reason}; copy it again, or use another backup"
        )


def _is_trusted_in(trust: TrustSet, application: object, key: bytes, certificate: bytes) -> bool:
    if not (isinstance(application, str) and is_application_name(application)):
        return False
    return trust.for_application(application).trusts(key, certificate or None) is not None


class VerifiedBackup(BackupReader):
    """A backup in a seekable file, with an index of its names. The constructor calls `verify`."""

    def __init__(
        self, file: IO[bytes], location: str, trust: TrustSet, progress: OnProgress = no_progress
    ) -> None:
        super().__init__(file, location)
        self._versions: dict[str, tuple[int, int, bytes]] = {}
        """The offset, size and SHA-256 of each name's version."""
        self.artifact_digests: dict[str, dict[str, bytes]] = {"": {}}
        """The digest of each artifact, by application and name. It has every application, even without artifacts."""
        self.summary = self.verify(trust, progress)
        for name in self._versions:
            own_name = _split_application(name)[1]
            if "/" in own_name and not own_name.startswith(_KINDS):
                raise later_release(f"{location}, with its row {name!r:.100},")
        for application in filter(is_application_name, self.summary.applications):
            self.artifact_digests.setdefault(application, {})

    def _read_versions(self, progress: OnProgress) -> tuple[bytes, bytes]:
        while True:
            header = self._read(_HEADER.size)
            name_size, size, digest = _HEADER.unpack(header)
            if not name_size:
                return header, b""
            encoded = self._read(name_size)
            self._hash.update(header + encoded)
            name = encoded.decode(errors="replace")
            offset = len(_FIRST_LINE) + self._bytes_read
            own_hash = hashlib.sha256()
            for _, piece in self._pieces(size):
                self._hash.update(piece)
                own_hash.update(piece)
            if not size:
                self._versions.pop(name, None)
                continue
            self._versions[name] = offset, size, own_hash.digest()
            application, own_name = _split_application(name)
            digests = self.artifact_digests.setdefault(application, {})
            if not own_name.startswith(_ENTRY) and "/" not in own_name:
                digests[own_name] = digest
            progress(len(self._versions), None, self._bytes_read)

    def earlier(
        self, wanted: Callable[[str], bool], application: str = ""
    ) -> Iterator[tuple[str, memoryview]]:
        """Read the file again, and yield each replaced file of the wanted artifacts, with its name."""
        prefix = backup_name(application, _EARLIER)
        for row in self._versions:
            if row.startswith(prefix) and wanted(name := row.removeprefix(prefix).partition("/")[0]):
                yield name, self._read_again(row)

    def artifact(self, name: str, application: str = "") -> memoryview:
        return self._read_again(backup_name(application, name))

    def rows(self, kind: str, application: str = "") -> Iterator[tuple[str, bytes]]:
        """Read the file again, and yield the rows of one kind, each with the name of its task or artifact."""
        prefix = backup_name(application, kind)
        for row in self._versions:
            # Whoever may write a table chooses its keys, and these may become paths.
            if row.startswith(prefix) and is_name(name := row.removeprefix(prefix).partition("/")[0]):
                yield name, bytes(self._read_again(row))

    def entries(self, wanted: Callable[[str], bool]) -> Iterator[tuple[str, Encoded]]:
        """Read the file again, and yield the key and the record of each entry whose key is wanted."""
        for name in self._versions:
            plain = name.startswith(_ENTRY) and not name.startswith(_RESERVED)
            if name.startswith(_SMALL_ENTRIES):
                yield from self._small_entries(name, wanted)
            elif name.startswith(_HASHED) or (plain and wanted(name.removeprefix(_ENTRY))):
                data = self._read_again(name)
                size = _ENTRY_HEADER.size + sum(_ENTRY_HEADER.unpack_from(data)[4:])
                payload = data[size + -size % _ALIGNMENT :]
                key = name.removeprefix(_ENTRY).encode() if plain else record_format.packed_key(payload, name)
                if plain or wanted(key.decode()):
                    yield key.decode(), record_format.unpack(payload, key, name)

    def _small_entries(self, name: str, wanted: Callable[[str], bool]) -> Iterator[tuple[str, Encoded]]:
        try:
            entries = msgspec.msgpack.decode(self._read_again(name), type=list[tuple[bytes, bytes]])
        except msgspec.DecodeError as error:
            raise self._damaged(f"{name!r} cannot be read") from error
        for encoded, packed in entries:
            if wanted(key := encoded.decode(errors="replace")):
                yield key, record_format.unpack(packed, b"", name, crc=False)

    def _read_again(self, name: str) -> memoryview:
        offset, size, sha256 = self._versions[name]
        self._file.seek(offset)
        data = buffers.allocate(size)
        for at, piece in self._pieces(size):
            data[at : at + len(piece)] = piece
        if hashlib.sha256(data).digest() != sha256:
            raise self._damaged(f"{name!r} has changed since the file was verified")
        return data

    def _pieces(self, size: int) -> Iterator[tuple[int, bytes]]:
        for at in range(0, size, _PIECE):
            yield at, self._read(min(_PIECE, size - at))
