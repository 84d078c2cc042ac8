"""Artifacts as rows of the replicated table, and the certificates that keep their signers trusted.

The key of an artifact is that of the published file `NAME.maif`. The row's summary describes the version, so that a
save and a rotation of the secret need not read the file.
"""

from __future__ import annotations

import contextlib
import mmap
import tempfile
from collections import Counter
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import NamedTuple

import msgspec

from laila.artifacts import Artifact, Signer, TrustSet
from laila.artifacts.signing import certify
from laila.artifacts.stores import lineage
from laila.artifacts.trust import KEY_SIZE, CertifiedKey, Renewed, unpack_certificates
from laila.codec import Buffer
from laila.errors import ArtifactCorrupt, RolledBack
from laila.replication.client import Batch, Client, Value
from laila.replication.commands import FILE, Row, pack
from laila.system.files.durable_files import reported

IN_MEMORY = 16 << 20
"""The size up to which a version is kept in memory. A larger one is in an anonymous file in TMPDIR."""
_SUFFIX = ".maif"
_CERTIFICATE = b"c"
_FORGOTTEN = b"g"
"""Begins the key that keeps the `plain_files` of a forgotten artifact, for the next one with its name."""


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
    def in_row(cls, row: Row) -> VersionSummary:
        """Raises ArtifactCorrupt, since whoever may write can put anything there."""
        try:
            summary: VersionSummary = msgspec.msgpack.decode(row.summary or b"", type=cls)
            bytes.fromhex(summary.signer)
        except (msgspec.DecodeError, ValueError) as error:
            raise ArtifactCorrupt(
                f"it was not saved as an artifact ({error}); forget it", path=name_of(row.key)
            ) from None
        return summary


def key_of(name: str) -> bytes:
    return FILE + f"{name}{_SUFFIX}".encode()


def name_of(key: bytes) -> str:
    return key.removeprefix(FILE).decode().removesuffix(_SUFFIX)


def put_artifact(batch: Batch, name: str, artifact: Artifact, data: Buffer, *, replace: bool = True) -> None:
    """Add a version to a transaction. `data` is the artifact's file."""
    summary = VersionSummary.of(artifact)
    fields = summary if summary.plain_files else summary[:-1]  # the last one is optional, and rarely needed
    batch.put(key_of(name), Value([data]), summary=pack(fields), replace=replace)


def delete_artifact(client: Client, batch: Batch, name: str) -> None:
    """Add the deletion of an artifact to a transaction."""
    (row,) = client.get([key_of(name)], values=False)
    batch.delete(key_of(name))
    with contextlib.suppress(ArtifactCorrupt):
        if row is not None and (plain_files := VersionSummary.in_row(row).plain_files):
            batch.put(forgotten_key(name), Value([]), summary=" ".join(plain_files).encode())


def forgotten_key(name: str) -> bytes:
    return _FORGOTTEN + name.encode()


def forgotten_files(row: Row | None) -> tuple[str, ...]:
    """Return the `plain_files` in the row of a `forgotten_key`."""
    return () if row is None else tuple((row.summary or b"").decode(errors="replace").split())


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
    """Return the artifact in a file. Raises ArtifactError unless it is a trusted version of this name."""
    artifact = Artifact.from_bytes(memoryview(data).toreadonly(), trust=trust, path=name)
    if (version := artifact.version) is not None and version.name != name:
        raise RolledBack(
            f"this is version {version.sequence} of {version.name!r}, not a version of {name!r}", path=name
        )
    return artifact


def certificates(client: Client) -> list[CertifiedKey]:
    """Return the certificates that were issued after their keys had signed."""
    return [
        pair
        for data in client.scan(_CERTIFICATE, lambda row: row.summary)
        for pair in unpack_certificates(data or b"")
    ]


def add_certificates(client: Client, keys: Iterable[bytes], secrets: Sequence[str]) -> None:
    """Certify these keys under each secret."""
    batch, known = Batch(), set(certificates(client))
    missing = [
        pair for key in keys for secret in secrets if (pair := (key, certify(secret, key))) not in known
    ]
    for key, certificate in missing:
        batch.put(_CERTIFICATE + (key + certificate).hex().encode(), Value([]), summary=key + certificate)
    if missing:
        client.commit(batch, frees_space=True)


def renew_certificates(client: Client, trust: TrustSet, secrets: Sequence[str]) -> Renewed:
    """Certify the trusted signers of all artifacts under each secret."""
    trust.learn(certificates(client))
    artifacts = Counter(client.scan(FILE, _signer_of))
    trusted = [signer for signer in artifacts if signer and trust.trusts(*signer)]
    keys = {key for key, _ in trusted}
    add_certificates(client, keys, secrets)
    files = sum(artifacts[signer] for signer in trusted)
    return Renewed(files, artifacts.total() - files, len(keys))


def is_of_cluster(client: Client) -> bool:
    """Return whether any artifact has a certificate."""
    return any(signer and signer[1] for signer in client.scan(FILE, _signer_of))


def _signer_of(row: Row) -> tuple[bytes, bytes | None] | None:
    """A writer whose credential is about to be revoked must not be able to stop that with an invalid row."""
    with contextlib.suppress(ArtifactCorrupt):
        summary = VersionSummary.in_row(row)
        if len(key := bytes.fromhex(summary.signer)) == KEY_SIZE:
            return key, summary.certificate
    return None
