"""A delegation: a writer's signature of the node id under which it sends its versions. It spares a node their other
signatures.

The smallest version has seven signatures, and a node needs 1.1 ms to verify it. The link proves the sender's id, and
protects what it sends. So with a delegation the node only compares the bytes with the digest that the sender announced.
That proves what a replica must know: the file is complete, and is byte for byte what a trusted key wrote. Readers and
scrubs verify everything. A delegation is never stored, and is of no use to a peer with another id.

A writer sends one only with files that it knows to be valid (`Artifact.known_valid`). Otherwise replicas would replace
a good version by one that no reader accepts.
"""

from __future__ import annotations

from laila.artifacts.signing import verify_signature
from laila.stores.replicated.model.version_file import VersionFile

SCHEME = b"laila delegation, version 1\0"
"""The writer signs this text, followed by the sender's node id."""
SIGNATURE = 64
"""Bytes of that signature. The certificate of the writer's key follows it, if there is one."""


def sign(copy: VersionFile, sender: str) -> bytes | None:
    """Return the delegation for a copy that this node id sends; None unless this process wrote it."""
    if copy.signer is None or not sender:
        return None
    return copy.signer.sign_cached(SCHEME + sender.encode()) + (copy.certificate or b"")


def is_valid(delegation: bytes, writer: str, sender: str) -> bool:
    """Return whether this writer (a public key in hex) signed the delegation for this node id."""
    return verify_signature(bytes.fromhex(writer), delegation[:SIGNATURE], SCHEME + sender.encode())


def certificate_in(delegation: bytes) -> bytes | None:
    """Return the certificate of the writer's key. It is not verified."""
    return delegation[SIGNATURE:] or None
