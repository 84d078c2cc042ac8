"""Artifacts as the rows of a `Table`, and the certificates that keep their signers trusted.

A row's summary describes the version, so that a save and a rotation of the secret need not read the file.
"""

from __future__ import annotations

import contextlib
import mmap
import tempfile
from collections.abc import Iterable, Sequence
from functools import partial
from pathlib import Path
from typing import NamedTuple

import msgspec

from laila.artifacts import Artifact, Signer, TrustSet, Version
from laila.artifacts.input_buffer import InputBuffer
from laila.artifacts.signing import certify
from laila.artifacts.trust import KEY_SIZE, CertifiedKey, unpack_certificates
from laila.codec import Buffer
from laila.errors import ArtifactCorrupt, RolledBack
from laila.pools.table import ANY_VERSION, ARTIFACTS, StoredRow, Table
from laila.stores import lineage
from laila.stores.keys import SAMPLE, StoreKeys
from laila.system.files.durable_files import reported
from laila.system.identity import Identity
from laila.system.keyring import Secret

IN_MEMORY = 16 << 20
"""The size up to which a version is kept in memory. A larger one is in an anonymous file in TMPDIR."""
CERTIFICATES = "certificates"
RESTORE_RECORD = "restores/latest"


class VersionSummary(NamedTuple):
    """What a row says about its artifact. `digest` is the one in the file's footer."""

    sequence: int
    root: str
    digest: str
    signer: str
    certificate: bytes | None
    plain_files: tuple[str, ...] = ()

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
        """Parse a row's summary. Raises ArtifactCorrupt, since whoever may write can put anything there."""
        try:
            summary: VersionSummary = msgspec.msgpack.decode(data or b"", type=cls)
            bytes.fromhex(summary.signer)
            bytes.fromhex(summary.digest)
            Version("any", summary.sequence + 1, summary.root)  # or the name could never be written again
        except (msgspec.DecodeError, ValueError) as error:
            raise ArtifactCorrupt(
                f"it is damaged, or was not saved as an artifact ({error}); remove it", path=name
            ) from None
        return summary

    def packed(self) -> bytes:
        fields = self if self.plain_files else self[:-1]  # the last one is optional, and rarely needed
        return msgspec.msgpack.encode(fields)


def key_of(name: str) -> str:
    return f"{ARTIFACTS}/{name}"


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
            return memoryview(mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ))


def allocate(size: int) -> memoryview:
    """Return writable memory for a version. Raises StorageError."""
    if size <= IN_MEMORY:
        return memoryview(bytearray(size))
    with reported("write a temporary file (TMPDIR)"), tempfile.TemporaryFile(prefix="laila-") as file:
        for _ in range(0, size, IN_MEMORY):  # writing to a hole of a mapped file on a full disk raises SIGBUS
            file.write(bytes(min(IN_MEMORY, size - file.tell())))
        file.flush()
        return memoryview(mmap.mmap(file.fileno(), size))


def verified(name: str, data: Buffer, trust: TrustSet | None) -> Artifact:
    """Return the artifact in a file. Raises ArtifactError unless it is a trusted version of this name.

    Writable `data` is verified in place, without a copy of each block, so no other thread may use it meanwhile.
    """
    if not len(data):
        raise ArtifactCorrupt("its row is damaged; remove it, and restore a backup", path=name)
    source = InputBuffer(memoryview(data), name)
    artifact = Artifact._from_buffer(source, trust)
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
    )


def certificates(table: Table) -> list[CertifiedKey]:
    """Return the certificates that were issued after their keys had signed. They are not verified."""
    pairs = []
    for name in table.names(CERTIFICATES):
        with contextlib.suppress(ValueError):
            pairs += unpack_certificates(bytes.fromhex(name))
    return pairs


def add_certificates(table: Table, keys: Iterable[bytes], secrets: Sequence[str]) -> None:
    """Certify these keys under each secret."""
    wanted = {(key, certify(secret, key)) for key in keys for secret in secrets}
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
