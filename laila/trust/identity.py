"""A node's identity: an Ed25519 key, stored in the node's state directory or kept only for the life of the process."""

from __future__ import annotations

import errno
import hashlib
import os
import secrets
import shlex
import uuid
from collections.abc import Mapping
from pathlib import Path

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey

from laila.errors import AuthenticationFailed, BadConfig, StorageError
from laila.system.files.paths import expanded, local_path

KEY_FILE = "identity.key"
_DELEGATION = b"laila delegation, version 1\0"
_KEY_SIZE = 32


def node_id(public_key: bytes) -> str:
    """The id of the node with this Ed25519 public key, 32 raw bytes (UUID version 8)."""
    digest = bytearray(hashlib.sha256(public_key).digest()[:16])
    digest[6] = digest[6] & 0x0F | 0x80
    digest[8] = digest[8] & 0x3F | 0x80
    return str(uuid.UUID(bytes=bytes(digest)))


def principal_of(delegation: bytes, delegate: str) -> str:
    """Return the id of the key that has signed this delegation to the node `delegate`. Raises AuthenticationFailed."""
    key = delegation[:_KEY_SIZE]
    try:
        Ed25519PublicKey.from_public_bytes(key).verify(
            delegation[_KEY_SIZE:], _DELEGATION + delegate.encode()
        )
    except InvalidSignature, ValueError:
        raise AuthenticationFailed(
            f"node {delegate} claims to act for a key that has not signed that"
        ) from None
    return node_id(key)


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

    def delegation(self, delegate: str) -> bytes:
        """Return the proof that the node with the id `delegate` acts for this key.

        Two links with one id would be taken for the same node. So each process of an application connects with a key
        of its own, and shows this proof, which is useless to anyone without that key.
        """
        return self.key.public_key().public_bytes_raw() + self.key.sign(_DELEGATION + delegate.encode())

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


def state_home(environ: Mapping[str, str], advice: str) -> Path:
    """Return laila's part of the user's state directory. Raises BadConfig with the advice if the user has no home."""
    home = environ.get("XDG_STATE_HOME") or expanded("~/.local/state", advice)
    return local_path(home, "XDG_STATE_HOME") / "laila"


def client_identity(directory: str | os.PathLike[str] | None) -> Identity | None:
    """Return the key for which a client acts: that in `directory`, or else in LAILA_IDENTITY_DIR. Raises BadConfig."""
    directory = directory or os.environ.get("LAILA_IDENTITY_DIR")
    if not directory:
        return None
    key_file = local_path(directory, "the directory of an identity") / KEY_FILE
    if not os.access(key_file, os.R_OK):  # no rule would know a new key
        raise BadConfig(
            f"{directory} has no key that this user can read; create one with `laila id {shlex.quote(str(directory))}`"
        )
    return Identity.load_or_create(directory)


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
