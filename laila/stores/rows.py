"""Artifacts as the rows of a `Table`, and the certificates that keep their signers trusted.

A row's summary describes the version, so that a save and a rotation of the secret need not read the file. Whoever may
write the table can put anything there, so `version()` relies on it only if a trusted key has signed it.
"""

from __future__ import annotations

import contextlib
import re
import tempfile
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import NamedTuple

import msgspec

from laila.artifacts import Artifact, Signer, TrustSet, Version, storing
from laila.artifacts.input_buffer import InputBuffer
from laila.artifacts.signing import verify_signature
from laila.artifacts.trust import KEY_SIZE, CertifiedKey, renewed_certificates, unpack_certificates
from laila.codec import Buffer
from laila.coordination.table import ANY_VERSION, FILE_SPACE, StoredRow, Table
from laila.errors import ArtifactCorrupt, RolledBack
from laila.stores import lineage
from laila.stores.keys import SAMPLE, StoreKeys
from laila.system.files.durable_files import reported
from laila.system.files.maps import map_file
from laila.system.memory import buffers
from laila.system.memory.scratch import temporary_map
from laila.system.name_rules import MAX_BYTES
from laila.system.records import later_release
from laila.trust.identity import Identity
from laila.trust.keyring import Secret

ARTIFACTS = FILE_SPACE
REMOVALS = "removed"
"""The space that has the summary of each removed artifact's last version."""
KEPT = "kept"
EARLIER = "earlier"
"""The spaces of replaced versions: their index, and their files (kept_rows.py)."""
EXPIRING = "expiring"
"""The space that marks the artifacts with a ttl (expiry_rows.py)."""
PAGE = 1000
"""The names whose summaries are read in one request."""
IN_MEMORY = 16 << 20
"""The size up to which a version is kept in memory. A larger one is in an anonymous file in TMPDIR."""
CERTIFICATES = "certificates"
RESTORES = "restores"
RESTORE_RECORD = f"{RESTORES}/latest"
_IN_NO_NAME = re.compile("[\0/\ud800-\udfff]")
"""Characters that a server would refuse in a prefix."""
_ATTESTED = b"laila version summary 1\n"
"""Begins the signed message, so that nothing else that a key has signed can pass for it."""


class Attestation(NamedTuple):
    """The rest of a `Version`, and a signature over that and its summary.

    `key` and `certificate` are those of whoever wrote the row, if that is not the artifact's signer, as in a restore.
    """

    parent: bytes
    fence: int
    at: float
    signature: bytes = b""
    key: bytes = b""
    certificate: bytes | None = None


class VersionSummary(NamedTuple):
    """What a row says about its artifact. `digest` is the one in the file's footer."""

    sequence: int
    root: str
    digest: str
    signer: str
    certificate: bytes | None
    plain_files: tuple[str, ...] = ()
    attestation: Attestation | None = None

    @classmethod
    def of(cls, artifact: Artifact) -> VersionSummary:
        return cls(
            artifact.sequence,
            artifact.root,
            artifact.digest,
            artifact.signer or "",
            artifact.certificate,
            lineage.plain_files(artifact),
        )

    @classmethod
    def parse(cls, name: str, data: bytes | None) -> VersionSummary:
        """Parse a row's summary. Raises UpgradeRequired, or ArtifactCorrupt: a writer can put anything there."""
        try:
            summary: VersionSummary = msgspec.msgpack.decode(data or b"", type=cls)
            bytes.fromhex(summary.signer)
            bytes.fromhex(summary.digest)
            Version("any", summary.sequence + 1, summary.root)  # or the name could never be written again
        except (msgspec.DecodeError, ValueError) as error:
            if cls._has_further_fields(data or b""):
                raise later_release(f"the artifact {name!r}") from None
            raise ArtifactCorrupt(
                f"it is damaged, or was not saved as an artifact ({error}); remove it", path=name
            ) from None
        return summary

    @classmethod
    def _has_further_fields(cls, data: bytes) -> bool:
        try:
            return len(msgspec.msgpack.decode(data, type=list[msgspec.Raw])) > len(cls._fields)
        except msgspec.DecodeError:
            return False

    def packed(self) -> bytes:
        return msgspec.msgpack.encode(self)

    def attested_version(self, name: str, trust: TrustSet) -> Version | None:
        """Return the version, if trusted keys have signed both the artifact and this summary of it."""
        if (attestation := self.attestation) is None:
            return None
        writer = bytes.fromhex(self.signer), self.certificate
        witness = (attestation.key, attestation.certificate) if attestation.key else writer
        if not all(
            len(key) == KEY_SIZE and trust.trusts(key, certificate) for key, certificate in {writer, witness}
        ):
            return None
        if not verify_signature(witness[0], attestation.signature, self._message(name, attestation)):
            return None
        return self._version(name, attestation)

    def _version(self, name: str, attestation: Attestation) -> Version:
        return Version(
            name,
            self.sequence,
            attestation.parent.hex(),
            attestation.fence,
            attestation.at,
            (self.certificate or b"").hex(),
            self.root,
            plain_files=self.plain_files,
        )

    def _message(self, name: str, attestation: Attestation) -> bytes:
        unsigned = self._replace(attestation=attestation._replace(signature=b""))
        return _ATTESTED + msgspec.msgpack.encode([name, unsigned])

    def attested(self, version: Version | None, signer: Signer) -> VersionSummary:
        """Return the summary with a signature, unless it cannot describe its artifact's `version` completely."""
        if version is None:
            return self
        attestation = Attestation(bytes.fromhex(version.parent), version.fence, float(version.at))
        if self._version(version.name, attestation) != version:
            return self
        if signer.public_key.hex() != self.signer:
            attestation = attestation._replace(key=signer.public_key, certificate=signer.certificate)
        signature = signer.sign(self._message(version.name, attestation))
        return self._replace(attestation=attestation._replace(signature=signature))


def summary_of(artifact: Artifact, signer: Signer) -> bytes:
    """Return the summary for the row of a verified artifact."""
    return VersionSummary.of(artifact).attested(artifact.version, signer).packed()


def key_of(name: str) -> str:
    return f"{ARTIFACTS}/{name}"


def pages_of_names(table: Table, space: str, prefix: str) -> Iterator[list[str]]:
    """Yield the names in a space that begin with a prefix, as the table returns them."""
    after = ""
    more = len(prefix) <= MAX_BYTES and not _IN_NO_NAME.search(prefix)
    while more:
        names, more = table.names_from(space, prefix, after)
        yield names
        after = names[-1] if names else after


def signed(artifact: Artifact, signer: Signer) -> Buffer:
    """Sign an artifact, and return its file. Raises StorageError and ArtifactCorrupt."""
    if artifact.estimated_size <= IN_MEMORY:
        return artifact.to_bytes(key=signer)
    with (
        reported("write a temporary file (TMPDIR)"),
        tempfile.TemporaryDirectory(prefix="laila-") as directory,
    ):
        path = Path(directory) / "version"
        artifact.save(path, key=signer, durable=False, read_up_to=IN_MEMORY)
        with path.open("rb") as file:
            return memoryview(map_file(file.fileno(), path.stat().st_size)).toreadonly()


def allocate(size: int) -> memoryview:
    """Return writable memory for a version. Raises StorageError."""
    if size <= IN_MEMORY:
        return memoryview(bytearray(size))
    return buffers.allocate(size) if buffers.spills(size) else memoryview(temporary_map(size))


def verified(name: str, data: Buffer, trust: TrustSet | None) -> Artifact:
    """Return the artifact in a file. Raises ArtifactError unless it is a trusted version of this name.

    Writable `data` is verified in place, without a copy of each block, so no other thread may use it meanwhile.
    """
    if not len(data):
        raise ArtifactCorrupt("its row is damaged; remove it, and restore a backup", path=name)
    source = InputBuffer(memoryview(data), name)
    artifact = storing.from_buffer(source, trust)
    if len(data) > IN_MEMORY:
        artifact.check()  # it keeps the findings, and a later check would need a copy of each block
    source.make_readonly()  # a forked child would share a mapped file
    if (version := artifact.version) is not None and version.name != name:
        raise RolledBack(
            f"this is version {version.sequence} of {version.name!r}, not a version of {name!r}", path=name
        )
    return artifact


def store_keys(
    table: Table, identity: Identity | None, trust: TrustSet | None, secret: Secret | None
) -> StoreKeys:
    return StoreKeys(
        identity,
        trust,
        secret,
        partial(certificates, table),
        lambda: filter(None, signers(table, SAMPLE)),
        table.argument,
        table.application,
    )


def certificates(table: Table) -> list[CertifiedKey]:
    """Return the certificates that were issued after their keys had signed. They are not verified."""
    pairs = []
    for name in table.names(CERTIFICATES):
        with contextlib.suppress(ValueError):
            pairs += unpack_certificates(bytes.fromhex(name))
    return pairs


def add_certificates(table: Table, keys: Iterable[bytes], secrets: Sequence[str]) -> None:
    """Certify these keys under each secret: for a whole table, or only for the application whose part this is."""
    wanted = renewed_certificates(keys, secrets, table.application)
    for key, certificate in wanted.difference(certificates(table)):
        table.put(f"{CERTIFICATES}/{(key + certificate).hex()}", ANY_VERSION)


def signers(table: Table, limit: int | None = None) -> list[tuple[bytes, bytes | None] | None]:
    """Return the `signer_of` each artifact."""
    keys = list(map(key_of, table.names(ARTIFACTS, limit)))
    return [signer_of(row) for row in table.get(keys, values=False) if row]


def signer_of(row: StoredRow) -> tuple[bytes, bytes | None] | None:
    """Return the key and the certificate in a summary. An invalid row must not stop the revocation of its writer."""
    with contextlib.suppress(ArtifactCorrupt):
        summary = VersionSummary.parse("", row.summary)
        if len(key := bytes.fromhex(summary.signer)) == KEY_SIZE:
            return key, summary.certificate
    return None
