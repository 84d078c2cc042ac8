"""The three certificate authorities of a cluster, one for each role, and the credentials that hand one out.

Each private key is derived from the secret by itself, so none reveals the secret or another one. A credential has the
private key of its role, and the public keys with which it verifies nodes and signers. The Helm chart derives the same
credentials in `_credentials.tpl`.

With an authority for each role, TLS itself proves the role, and a signer's certificate stays one signature.
"""

from __future__ import annotations

import functools
from collections.abc import Mapping

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from laila.errors import BadConfig
from laila.trust.keyring import Role, role_of

SCHEME = b"laila peering authority, version 1"
_INFO = {Role.NODE: b"ed25519 seed", Role.WRITE: b"write seed", Role.READ: b"read seed"}


def authority_key(secret: str) -> Ed25519PrivateKey:
    """Return the key with which the holder of this secret or credential certifies."""
    if role_of(secret) is Role.NODE:
        return _derived_key(secret, Role.NODE)
    return Ed25519PrivateKey.from_private_bytes(bytes.fromhex(secret.rpartition(".")[2]))


@functools.lru_cache(maxsize=64)
def public_keys(secret: str) -> Mapping[Role, bytes]:
    """Return the public keys of the authorities. A credential lacks that of READ, which only listeners verify."""
    if role_of(secret) is Role.NODE:
        return {role: _derived_key(secret, role).public_key().public_bytes_raw() for role in Role}
    _, node, write, _ = secret.split(".")
    return {Role.NODE: bytes.fromhex(node), Role.WRITE: bytes.fromhex(write)}


def credential(secret: str, role: Role) -> str:
    """Return the credential for a role; that of NODE is the secret itself. Raises BadConfig for a credential."""
    if role_of(secret) is not Role.NODE:
        raise BadConfig(
            "a credential cannot be derived from another one; name the file of the cluster's secret"
        )
    if role is Role.NODE:
        return secret
    public = public_keys(secret)
    keys = public[Role.NODE], public[Role.WRITE], _derived_key(secret, role).private_bytes_raw()
    return ".".join([f"laila-{role.name.lower()}", *(key.hex() for key in keys)])


@functools.lru_cache(maxsize=4096)
def signed_by(secret: str, role: Role, signature: bytes, message: bytes) -> bool:
    """Return whether the authority for this role signed the message."""
    key = public_keys(secret).get(role)
    if key is None:
        return False
    try:
        Ed25519PublicKey.from_public_bytes(key).verify(signature, message)
    except InvalidSignature:
        return False
    return True


def _derived_key(secret: str, role: Role) -> Ed25519PrivateKey:
    seed = HKDF(algorithm=hashes.SHA256(), length=32, salt=SCHEME, info=_INFO[role]).derive(secret.encode())
    return Ed25519PrivateKey.from_private_bytes(seed)
