"""A node's identity: an Ed25519 key, stored in the node's state directory or kept only for the life of the process."""

from __future__ import annotations

import errno
import hashlib
import os
import secrets
import uuid
from pathlib import Path

from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from laila.errors import BadConfig, StorageError
from laila.system.files.paths import local_path

KEY_FILE = "identity.key"


def node_id(public_key: bytes) -> str:
    """The id of the node with this Ed25519 public key, 32 raw bytes (UUID version 8)."""
    digest = bytearray(hashlib.sha256(public_key).digest()[:16])
    digest[6] = digest[6] & 0x0F | 0x80
    digest[8] = digest[8] & 0x3F | 0x80
    return str(uuid.UUID(bytes=bytes(digest)))


class Identity:
    """An identity key, and the node id that is derived from it."""

    def __init__(self, key: Ed25519PrivateKey) -> None:
        self.key = key
        self.node_id = node_id(key.public_key().public_bytes_raw())

    def __repr__(self) -> str:
        return f"Identity({self.node_id})"

    def pem(self, password: bytes = b"") -> bytes:
        """Return the private key, which is unencrypted unless a password is given."""
        cipher = serialization.BestAvailableEncryption(password) if password else serialization.NoEncryption()
        return self.key.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, cipher)

    @classmethod
    def ephemeral(cls) -> Identity:
        return cls(Ed25519PrivateKey.generate())

    @classmethod
    def load_or_create(cls, directory: str | os.PathLike[str]) -> Identity:
        """Load the identity in `directory`. The first start creates it there and fsyncs it.

        Raises: StorageError when the directory cannot be written or read, BadConfig when the file holds no key.
        """
        path = local_path(directory, "the directory of an identity") / KEY_FILE
        try:
            if not path.exists():
                _create(path)
            pem = path.read_bytes()
        except OSError as error:
            raise StorageError(
                f"the node's identity {path} cannot be kept there: {error.strerror}; "
                "give a state directory that this user can write",
                reason=errno.errorcode.get(error.errno or 0, ""),
            ) from error
        try:
            key = serialization.load_pem_private_key(pem, password=None)
        except (ValueError, TypeError) as error:
            raise BadConfig(
                f"{path} holds no private key; restore it, or remove it to start as a new node"
            ) from error
        if not isinstance(key, Ed25519PrivateKey):
            raise BadConfig(f"{path} holds a key that is not an Ed25519 key")
        return cls(key)


def _create(path: Path) -> None:
    from laila.system.files.durable_files import (  # only the first start needs them
        AtomicWrite,
        add_name,
        sync_directory,
    )

    path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
    with AtomicWrite(path.parent, name=f".{KEY_FILE}.{secrets.token_hex(8)}", private=True) as file:
        file.write(Identity.ephemeral().pem())
        file.sync()
        add_name(file.path, path)  # when another process created the file first, its key is used
    sync_directory(path.parent)
