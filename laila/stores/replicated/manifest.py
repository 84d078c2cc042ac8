"""A manifest: the digests of some versions, signed by their writer. It spares a replica their other signatures.

The smallest version has seven signatures, and a replica needs 1.1 ms to verify it. With a manifest it hashes each file,
and verifies one signature for all of them. That proves what a replica must know: the file is complete, and is byte for
byte what a trusted key wrote. Readers and scrubs verify everything, as before. A manifest is never stored.

A writer signs one only for files that it knows to be valid (`Artifact.sound`). Otherwise replicas would replace a
good version by one that no reader accepts.
"""

from __future__ import annotations

from collections.abc import Sequence

from ...artifacts import TrustSet
from ...artifacts.signing import holds
from ...errors import ArtifactCorrupt
from .version_file import VersionFile

SCHEME = b"laila manifest, version 1\0"
"""The writer signs this text, followed by the 32 bytes of each version's digest."""


def sign(copies: Sequence[VersionFile]) -> bytes | None:
    """Return the signature of the manifest of these copies; None unless one signer here wrote them all."""
    first = copies[0]
    signer = first.signer
    if signer is None or any(copy.signer is not signer for copy in copies):
        return None
    message, known = _message(copies), first.manifest
    if known is None or known[0] != message:  # the same one goes to every replica
        known = first.manifest = message, signer.sign(message)
    return known[1]


def verify(copies: Sequence[VersionFile], signature: bytes | None, trust: TrustSet) -> None:
    """Verify copies by the signature of their manifest, or in full if there is none. Raises ArtifactError."""
    if signature is None:
        for copy in copies:
            copy.require(trust)
        return
    message = _message(copies)
    for writer, name in {copy.stand.tag.writer: copy.name for copy in copies}.items():
        if not holds(bytes.fromhex(writer), signature, message):
            raise ArtifactCorrupt(f"the manifest of {name!r} was not signed by its writer", path=name)
    for copy in copies:
        copy.require_digest(trust)


def _message(copies: Sequence[VersionFile]) -> bytes:
    return SCHEME + bytes.fromhex("".join([copy.stand.tag.digest for copy in copies]))
