"""The certificate authorities of a cluster, and the credentials that hand out their keys.

Each private key is derived by itself, so none reveals the secret or a key beside it:

    the secret ┬ NODE           nodes and their signatures
               ├ WRITE          the read-write credential, whose signatures count everywhere
               │  └ shop, …     one for each application; its signatures count only there
               ├ READ           the read-only credential
               ├ named          all named credentials; it only gets them through TLS, which must know its issuers
               └ reporting, …   one for each named credential, from the text of its name and grants

With an authority for each role, TLS itself proves the role, and a signer's certificate stays one signature. Besides its
private keys, a credential has the public keys with which it verifies nodes and signers. Nothing here needs a signature,
because the Helm chart derives the same credentials in `_credentials.tpl`, and cannot make one.
"""

from __future__ import annotations

import functools
import hmac
from collections.abc import Mapping

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from laila.errors import BadConfig
from laila.trust.grants import NamedCredential
from laila.trust.keyring import Role, role_of
from laila.trust.secret import NAMED_PREFIX, named_in, with_checksum

SCHEME = b"laila peering authority, version 1"
_INFO = {Role.NODE: b"ed25519 seed", Role.WRITE: b"write seed", Role.READ: b"read seed"}
_NAMED_ISSUER = b"named seed"

type Holder = Role | NamedCredential
"""Whom a secret or a credential is for."""


def holder_of(secret: str) -> Holder:
    return named_in(secret) or role_of(secret)


def authority_key(secret: str) -> Ed25519PrivateKey:
    """Return the key with which the holder of this secret or credential proves itself."""
    if role_of(secret) is Role.NODE:
        return _derived_key(secret, _INFO[Role.NODE])
    return Ed25519PrivateKey.from_private_bytes(_keys_in(secret)[3 if named_in(secret) else 2])


def issuer_key(secret: str) -> Ed25519PrivateKey:
    """Return the key with which the holder of this secret or credential issues its TLS certificates."""
    if named_in(secret):
        return Ed25519PrivateKey.from_private_bytes(_keys_in(secret)[2])
    return authority_key(secret)


@functools.lru_cache(maxsize=64)
def named_issuer(secret: str) -> bytes:
    """Return the public key of the `issuer_key` of all named credentials, given the cluster's secret."""
    return _public(_derived_key(secret, _NAMED_ISSUER))


@functools.lru_cache(maxsize=64)
def public_keys(secret: str) -> Mapping[Role, bytes]:
    """Return the public keys of the authorities. A credential lacks that of READ, which only listeners verify."""
    if role_of(secret) is Role.NODE:
        return {role: _public(_derived_key(secret, _INFO[role])) for role in Role}
    node, write, *_ = _keys_in(secret)
    return {Role.NODE: node, Role.WRITE: write}


def application_authority(secret: str, application: str) -> Ed25519PrivateKey | None:
    """Return the key that certifies signers for one application, or None if this holder may not write there."""
    if named := named_in(secret):
        if application not in named.writable:
            return None
        return Ed25519PrivateKey.from_private_bytes(_granted_key(secret, named, application))
    role = role_of(secret)
    if role is Role.READ:
        return None
    write = _derived_key(secret, _INFO[Role.WRITE]) if role is Role.NODE else authority_key(secret)
    seed = hmac.digest(write.private_bytes_raw(), f"application {application}".encode(), "sha256")
    return Ed25519PrivateKey.from_private_bytes(seed)


@functools.lru_cache(maxsize=256)
def application_public_key(secret: str, application: str) -> bytes | None:
    """Return the public key of an `application_authority`, or None if this holder neither has nor can derive it."""
    if (key := application_authority(secret, application)) is not None:
        return _public(key)
    named = named_in(secret)
    if named is None or application not in named.applications:
        return None
    return _granted_key(secret, named, application)


def credential(secret: str, holder: Holder) -> str:
    """Return the credential for a holder; that of NODE is the secret itself. Raises BadConfig for a credential."""
    if role_of(secret) is not Role.NODE:
        raise BadConfig(
            "a credential cannot be derived from another one; name the file of the cluster's secret"
        )
    if holder is Role.NODE:
        return secret
    public = public_keys(secret)
    keys = [public[Role.NODE], public[Role.WRITE]]
    own = _derived_key(secret, _info(holder)).private_bytes_raw()
    if isinstance(holder, Role):
        return ".".join([f"laila-{holder.name.lower()}", *(key.hex() for key in (*keys, own))])
    keys += [_derived_key(secret, _NAMED_ISSUER).private_bytes_raw(), own]
    for application in holder.applications:
        authority = application_authority(secret, application)
        assert authority is not None
        keys.append(authority.private_bytes_raw() if application in holder.writable else _public(authority))
    return with_checksum(".".join([NAMED_PREFIX + holder.text, *(key.hex() for key in keys)]))


@functools.lru_cache(maxsize=4096)
def signed_by(secret: str, holder: Holder, signature: bytes, message: bytes) -> bool:
    """Return whether this holder's `authority_key` signed the message. For a named one, that takes the secret."""
    key = _public_key_of(secret, holder)
    if key is None:
        return False
    try:
        Ed25519PublicKey.from_public_bytes(key).verify(signature, message)
    except InvalidSignature:
        return False
    return True


def _public_key_of(secret: str, holder: Holder) -> bytes | None:
    if isinstance(holder, Role):
        return public_keys(secret).get(holder)
    return _public(_derived_key(secret, _info(holder)))


def _info(holder: Holder) -> bytes:
    return _INFO[holder] if isinstance(holder, Role) else f"credential {holder.text}".encode()


def _derived_key(secret: str, info: bytes) -> Ed25519PrivateKey:
    seed = HKDF(algorithm=hashes.SHA256(), length=32, salt=SCHEME, info=info).derive(secret.encode())
    return Ed25519PrivateKey.from_private_bytes(seed)


def _public(key: Ed25519PrivateKey) -> bytes:
    return key.public_key().public_bytes_raw()


def _keys_in(credential: str) -> list[bytes]:
    named = named_in(credential)
    keys = credential.removeprefix(NAMED_PREFIX + named.text).rpartition(".")[0] if named else credential
    return list(map(bytes.fromhex, keys.split(".")[1:]))


def _granted_key(credential: str, named: NamedCredential, application: str) -> bytes:
    """Return the application's key in a named credential: the private one for a writer, or else the public one."""
    return _keys_in(credential)[4 + named.applications.index(application)]
