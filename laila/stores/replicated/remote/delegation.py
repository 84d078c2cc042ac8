"""A delegation: a writer's signature of the node id under which it sends its versions.

The smallest version has seven signatures, which take a node 1.1 ms to verify. The link already authenticates the sender
and protects what it sends, so with a delegation the node only compares the bytes with the announced digest. That proves
what a replica needs to know: the file is complete, and is byte for byte what a trusted key wrote. Readers and scrubs
still verify everything. A delegation is never stored, and is useless to a peer with another id.

A writer sends one only with files that it knows to be valid (`Artifact.known_valid`). Otherwise replicas would replace
a good version with one that no reader accepts.
"""

from __future__ import annotations

from laila.artifacts.signing import verify_signature
from laila.stores.replicated.model.version_file import VersionFile

SCHEME = b"laila delegation, version 1\0"
"""The writer signs this prefix, followed by the sender's node id."""
SIGNATURE = 64
"""The size of that signature. It is followed by the certificate of the writer's key, if there is one."""


def sign(copy: VersionFile, sender: str) -> bytes | None:
    """Return the delegation for a copy that this node id sends, or None unless this process wrote the copy."""
    if copy.signer is None or not sender:
        return None
    return copy.signer.sign_cached(SCHEME + sender.encode()) + (copy.certificate or b"")


def is_valid(delegation: bytes, writer: str, sender: str) -> bool:
    """Return whether this writer (a public key in hex) signed the delegation for this node id."""
    return verify_signature(bytes.fromhex(writer), delegation[:SIGNATURE], SCHEME + sender.encode())


def certificate_in(delegation: bytes) -> bytes | None:
    """Return the certificate of the writer's key. It is not verified."""
    return delegation[SIGNATURE:] or None
