"""Ids: random for entries, derived from the text for nicknames, derived from the key for nodes.

Nicknames use the scheme of the public LAILA library, so that existing data keeps its ids.
"""

from __future__ import annotations

import os
import uuid

NICKNAME_NAMESPACE = uuid.UUID("6c8dcd4c-d490-58bc-81a7-6afbe8d17594")
"""uuid5(NAMESPACE_DNS, "laila"), as a constant because computing it would import hashlib."""
_VARIANT = dict(zip("0123456789abcdef", "89ab" * 4, strict=True))


def nickname_id(nickname: str) -> str:
    """The id for a nickname, the same in every process: `nickname_id("remote-entry")[:8] == "f69bf63a"`."""
    return str(uuid.uuid5(NICKNAME_NAMESPACE, nickname))


def random_id() -> str:
    """A random UUID of version 4 as text, in half the time of `str(uuid.uuid4())`."""
    digits = os.urandom(16).hex()
    variant = _VARIANT[digits[16]]
    return f"{digits[:8]}-{digits[8:12]}-4{digits[13:16]}-{variant}{digits[17:20]}-{digits[20:]}"


def node_id(public_key: bytes) -> str:
    """The id of the node with this Ed25519 public key, 32 raw bytes (UUID version 8)."""
    import hashlib  # imported only for nodes, not for entries

    digest = bytearray(hashlib.sha256(public_key).digest()[:16])
    digest[6] = digest[6] & 0x0F | 0x80
    digest[8] = digest[8] & 0x3F | 0x80
    return str(uuid.UUID(bytes=bytes(digest)))
