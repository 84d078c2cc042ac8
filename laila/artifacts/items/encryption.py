"""Encrypted items: AES-256-GCM over a block's type, metadata and data. docs/internals/maif.md describes the bytes.

An encrypted item is stored as a BINA block, and signed like any other. So every MAIF reader verifies the file without
the key, and none mistakes the ciphertext for text. The format's flag "encrypted" is not set: it names no cipher and no
key, and laila refuses a file that has it.

The key comes from the writer's identity, or from a secret that the caller gives. The cluster's secret would not do,
because the items would become unreadable when it is rotated.
"""

from __future__ import annotations

import os
import re
from dataclasses import replace
from pathlib import Path

from laila.artifacts.canonical import MAX_METADATA, canonical, parse_metadata
from laila.artifacts.items.contents import PendingBlock
from laila.artifacts.signing import default_identity
from laila.errors import ArtifactCorrupt, BadConfig, BadValue, Denied, UnsupportedType
from laila.system.files.mounts import mount_of

CIPHER = "AES-256-GCM"
PRIVATE = canonical({"type": "laila.private"})
"""The metadata of the first block of a private artifact. The block's data is the id of the key."""
MAX_ENCRYPTED = (1 << 31) - 64
"""Maximum size of one item in bytes; `cryptography` accepts less than 2 GiB in one call."""
_SCHEME = b"laila items, version 1"
_TEMPORARY = "/tmp"  # noqa: S108  # nothing is written there
_NONCE = 12
_TAG = 16
_HEADER = 8
_METADATA = b'{"cipher": "AES-256-GCM", "key_id": "%b", "type": "laila.encrypted"}'
_ENCRYPTED = re.compile(_METADATA % b"([0-9a-f]{16})")


def key_id_of(block: PendingBlock) -> bytes | None:
    """The id of the key that encrypted this block, 16 hex digits; None for a block that is not encrypted."""
    match = _ENCRYPTED.fullmatch(block.metadata) if block.kind == b"BINA" else None
    return None if match is None else match[1]


def check_bool(name: str, value: object) -> bool:
    """Validate a bool. Raises UnsupportedType, since a secret passed here would silently select the identity's key."""
    if not isinstance(value, bool):
        raise UnsupportedType(
            f"{name} must be True or False, not {type(value).__name__}; pass a secret to create_maif(secret=) or "
            "unlock()"
        )
    return value


def _require_lasting_identity() -> None:
    """Raise BadConfig if the identity ends with its container, as in the applications of the compose files."""
    state = Path(os.environ.get("LAILA_STATE_DIR", ""))
    if not state.is_relative_to(_TEMPORARY):
        return
    mount = mount_of(state)
    if mount.is_in_memory or mount.fstype == "overlay" or mount.point == _TEMPORARY:
        raise BadConfig(
            f"nothing was encrypted: the key would be lost with {state}, and the items with it; pass "
            "create_maif(secret=), or set LAILA_STATE_DIR to a volume"
        )


class ItemKey:
    """The key that is derived from `secret`, or without one from the identity of this node or user.

    Raises StorageError and BadConfig when the identity cannot be loaded.
    """

    def __init__(self, secret: str | None) -> None:
        # Most programs encrypt nothing, and should not pay for these imports.
        from cryptography.hazmat.primitives.ciphers.aead import AESGCM
        from cryptography.hazmat.primitives.hashes import SHA256
        from cryptography.hazmat.primitives.kdf.hkdf import HKDF

        if secret is None:
            self.origin = "identity"
            source = default_identity().key.private_bytes_raw()
        else:
            self.origin = "secret"
            source = secret.encode()
        derived = HKDF(SHA256(), 40, _SCHEME, self.origin.encode()).derive(source)
        self._cipher = AESGCM(derived[:32])
        self.id = derived[32:].hex().encode()

    def require(self, key_id: bytes, path: str) -> None:
        """Raise Denied unless this key has that id."""
        if key_id != self.id:
            raise Denied(
                f"{path or 'the artifact'} is not encrypted with the key of this program's {self.origin}: "
                "call unlock(secret) with its writer's secret; if the writer used none, run as that user or node "
                "(its identity.key, LAILA_STATE_DIR). get_content_list(decrypt=False) needs no key"
            )

    def encrypt(self, block: PendingBlock) -> PendingBlock:
        """Return a BINA block that contains this block, encrypted. Raises BadValue above `MAX_ENCRYPTED` bytes."""
        if self.origin == "identity":
            _require_lasting_identity()
        if (size := len(block.data) + len(block.metadata)) > MAX_ENCRYPTED:
            raise BadValue(f"an encrypted item must be under 2 GiB, not {size} bytes; split the data")
        nonce = os.urandom(_NONCE)
        plain = b"".join((block.kind, len(block.metadata).to_bytes(4, "big"), block.metadata, block.data))
        data = nonce + self._cipher.encrypt(nonce, plain, _SCHEME)
        return replace(block, kind=b"BINA", data=data, metadata=_METADATA % self.id, source=None)

    def decrypt(self, block: PendingBlock, path: str) -> PendingBlock:
        """Return the original block that was passed to `encrypt`. Raises ArtifactCorrupt."""
        from cryptography.exceptions import InvalidTag

        try:
            if not _NONCE + _HEADER + _TAG <= len(block.data) < 1 << 31:
                raise ValueError("its size is impossible for an encrypted item")
            plain = memoryview(self._cipher.decrypt(block.data[:_NONCE], block.data[_NONCE:], _SCHEME))
            end = _HEADER + int.from_bytes(plain[4:_HEADER], "big")
            metadata = bytes(plain[_HEADER : min(end, _HEADER + MAX_METADATA)])
            parse_metadata(metadata)
        except (InvalidTag, ValueError) as error:
            raise ArtifactCorrupt(
                f"{path or 'the artifact'} has an item that was changed after it was encrypted, or that uses a second "
                "key; restore it from a replica or a copy",
                path=path,
            ) from error
        return replace(block, kind=bytes(plain[:4]), data=plain[end:], metadata=metadata, source=None)
