"""Trusted keys: pinned keys, keys of known peers, and keys that the cluster's authority certified.

The key in a file shows which key signed it, but not whether to trust it.

Renewed key certificates preserve trust in signatures made under an earlier cluster secret. A certificate is the
authority's signature for a signer's public key, and is stored in the signed file. Changing the secret changes the
authority. Existing files cannot be signed again, as their writers may be gone, and a copy with a new signature would
win over a save in flight. So a program that knows the new secret certifies the keys that are trusted under the old one,
and stores the new certificates beside the signed files. Each certificate can be verified by itself, so they may come
from any source. The old secret can certify no further keys.

A named credential certifies with the authority of an application, which only the readers of that application trust.
The read-only credential does not know that authority's key. It learns it in the same way as a renewed certificate: from
a stored pair of the key and of the cluster's signature, which names the application.
"""

from __future__ import annotations

import copy
import functools
import os
import threading
from collections.abc import Callable, Container, Iterable, Sequence
from dataclasses import dataclass
from typing import Any

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

from laila.artifacts.signing import (
    CERTIFICATE_SCHEME,
    Signer,
    certify,
    certify_for,
    default_identity,
    verify_signature,
)
from laila.errors import BadConfig, BadValue
from laila.servers.store_argument import StoreArgument
from laila.system.name_rules import check_application_name
from laila.system.runtime.forks import unlocked_in_child
from laila.trust.identity import Identity, node_id
from laila.trust.keyring import Keyring, Role, Secret, cluster_keyring, keyring_of, role_of
from laila.trust.secret import named_in

Key = str | bytes | Ed25519PublicKey | Identity | Signer
NodeIds = Container[str] | Callable[[], Container[str]]
KEY_SIZE = 32
CERTIFIED_KEY_SIZE = KEY_SIZE + 64
"""Bytes of a public key and its certificate."""
MAX_CERTIFICATES = 1 << 16
"""Maximum number of certificates in one collection."""
CertifiedKey = tuple[bytes, bytes]
"""A public key, 32 bytes, and its certificate, 64 bytes."""
_APPLICATION_SCHEME = b"laila application authority, version 1\0"


_node_id = functools.lru_cache(maxsize=256)(node_id)


class KeyCertificates:
    """A collection of certificates by public key. Thread-safe."""

    def __init__(self) -> None:
        self._lock = unlocked_in_child(threading.Lock())
        self._pairs: dict[bytes, tuple[bytes, ...]] = {}
        self._count = 0
        self._authorities: tuple[bytes, ...] = ()

    def __len__(self) -> int:
        return self._count

    def __contains__(self, pair: CertifiedKey) -> bool:
        return pair[1] in self._pairs.get(pair[0], ())

    def add(self, pairs: Iterable[CertifiedKey]) -> None:
        """Add certificates, up to `MAX_CERTIFICATES` in all."""
        for key, certificate in pairs:
            with self._lock:
                known = self._pairs.get(key, ())
                if certificate not in known and self._count < MAX_CERTIFICATES:
                    self._pairs[key] = (*known, certificate)
                    self._count += 1

    def restrict(self, authorities: tuple[bytes, ...]) -> None:
        """Drop the certificates that none of these authorities issued. Cheap while they stay the same."""
        if authorities == self._authorities:
            return
        with self._lock:
            if not set(self._authorities) <= set(authorities):
                self._pairs = {
                    key: kept
                    for key, known in self._pairs.items()
                    if (
                        kept := tuple(
                            certificate for certificate in known if _issued(authorities, key, certificate)
                        )
                    )
                }
                self._count = sum(map(len, self._pairs.values()))
            self._authorities = authorities

    def of(self, key: bytes) -> tuple[bytes, ...]:
        """The certificates of a key."""
        return self._pairs.get(key, ())

    def pairs(self) -> list[CertifiedKey]:
        """All keys with their certificates, sorted."""
        with self._lock:
            return sorted((key, certificate) for key, known in self._pairs.items() for certificate in known)


@dataclass(frozen=True, slots=True)
class Renewed:
    """The result of a renewal of certificates: counts of a store's artifacts and of their signers."""

    files: int
    """Artifacts whose signer is trusted. Each kept earlier version counts as one."""
    untrusted: int
    """Artifacts that are damaged, unsigned, or signed by a key that no secret makes trusted."""
    signers: int
    """Keys that are certified under every secret now."""

    def __str__(self) -> str:
        others = (
            f"; {self.untrusted} others have no trusted signature, or are damaged" if self.untrusted else ""
        )
        return f"{self.signers} signers of {self.files} artifacts are certified under every secret{others}"


def pack_certificates(pairs: Iterable[CertifiedKey]) -> bytes:
    """Serialize the pairs, using 96 bytes for each."""
    return b"".join(key + certificate for key, certificate in pairs)


def unpack_certificates(data: bytes) -> list[CertifiedKey]:
    """Split the output of `pack_certificates`, dropping an incomplete last pair. Nothing is verified."""
    whole = len(data) - len(data) % CERTIFIED_KEY_SIZE
    return [
        (data[at : at + KEY_SIZE], data[at + KEY_SIZE : at + CERTIFIED_KEY_SIZE])
        for at in range(0, whole, CERTIFIED_KEY_SIZE)
    ]


class TrustSet:
    """The keys whose signatures a reader accepts.

    A valid signature proves only that a file is unchanged since some key signed it. A trust set says which keys count.

    Example:
        >>> from laila.artifacts import Artifact, TrustSet, default_identity
        >>> artifact = Artifact.from_bytes(Artifact("analyst").to_bytes())
        >>> artifact.verify(TrustSet([default_identity()])), artifact.verify(TrustSet())
        (True, False)

    Args:
        keys: Pinned public keys, each as 64 hex digits, 32 raw bytes, an `Ed25519PublicKey`, an `Identity` or a
            `Signer`.
        node_ids: The ids of trusted nodes, which are hashes of their keys. Either a collection, which may change later
            as `policy.peers` does, or a function that returns one.
        secret: The cluster's secret or a credential, or the `Path` of its file. Every key that was certified with the
            secret or with the read-write credential is trusted.
        also_accept: Additional secrets, for use while the cluster rotates its secret.
        application: Also trust the keys that were certified with a named credential which may write this application.
            The stores and agents of an application do so by themselves.

    Raises:
        BadValue: A key is not valid.
        WeakSecret: A secret is too weak.
    """

    _unlisted = (
        "advice application authorities certifies for_application learn learned with_certificate_source"
    )

    def __init__(
        self,
        keys: Iterable[Key] = (),
        *,
        node_ids: NodeIds = (),
        secret: Secret | None = None,
        also_accept: Sequence[str] = (),
        application: str = "",
    ) -> None:
        if isinstance(keys, str | bytes):
            raise BadValue("a trust set takes a list of keys; wrap a single key in a list")
        self._keys = frozenset(raw_key(key) for key in keys)
        self._node_ids = node_ids
        if isinstance(node_ids, str | bytes):
            raise BadValue("node_ids must be a collection of ids; wrap a single id in a list")
        given = [*([] if secret is None else [secret]), *also_accept]
        self._keyring = keyring_of(given[0], also_accept) if given else None
        self._learned = KeyCertificates()
        self.application = application and check_application_name(application)
        self._vouched: frozenset[CertifiedKey] = frozenset()
        """The authorities of the application that were learned, each with the cluster's signature."""
        self._source: Callable[[], Iterable[CertifiedKey]] | None = None
        self._store = StoreArgument("STORE")
        self._issued = functools.lru_cache(maxsize=4096)(_issued)

    @property
    def authorities(self) -> tuple[bytes, ...]:
        """The public keys of the cluster's authorities that are trusted now. They change when the secret is rotated."""
        return () if self._keyring is None else _authorities_of(self._keyring.secrets)

    @property
    def _issuers(self) -> tuple[bytes, ...]:
        """The `authorities`, and those of the application."""
        if self._keyring is None:
            return ()
        return _issuers_of(self._keyring.secrets, self.application, self._vouched)

    @property
    def learned(self) -> KeyCertificates:
        """The certificates that `learn` added, without those of authorities that are no longer trusted."""
        self._learned.restrict(self._issuers)
        return self._learned

    @classmethod
    def default(cls, identity: Identity | None = None, secret: Secret | None = None) -> TrustSet:
        """Return a set that trusts this process's own key and, if the secret is known, the whole cluster.

        `secret` defaults to the content of the file named by LAILA_SECRET_FILE. Additional secrets are read from the
        files named by LAILA_ALSO_ACCEPT.
        """
        return cls([identity or default_identity()], secret=cluster_keyring(secret))

    def trusts(self, public_key: bytes, certificate: bytes | None = None) -> str | None:
        """Return why the key is trusted, or None if it is not. `certificate` is the one that came with the key."""
        if public_key in self._keys:
            return "a pinned key"
        ids = self._node_ids() if callable(self._node_ids) else self._node_ids
        if (node := _node_id(public_key)) in ids:
            return f"the key of peer {node}"
        if certificate is not None and self.certifies(public_key, certificate):
            return "a key that the cluster's authority certified"
        if self._source is not None and not self._renewed(public_key):
            self.learn(self._source())
            if certificate is not None and self.certifies(public_key, certificate):
                return "a key that the cluster's authority certified"
        if self._renewed(public_key):
            return "a key that the cluster's authority certified again"
        return None

    def _renewed(self, public_key: bytes) -> bool:
        return any(self.certifies(public_key, renewed) for renewed in self.learned.of(public_key))

    def advice(self, certificate: bytes | None) -> str:
        """Explain why a signer with this certificate is not trusted, and what to do about it."""
        if certificate is None:
            if self.authorities:
                return (
                    "it was signed without the cluster's secret: give its writer the secret (LAILA_SECRET_FILE) and "
                    "save it again, or add the key to the trust set"
                )
            return (
                f"neither its signer nor this program has the secret of a cluster{self._missing_file_hint()}: name "
                "the same secret's file in LAILA_SECRET_FILE for both and save it again, or add the key to the "
                "trust set"
            )
        if self.authorities:
            renew = self._store.command("secret renew", "--also-accept", "OLD_SECRET_FILE")
            return (
                "unless it was signed with a credential for another application, its signer and this program use "
                "different secrets: give both the same one; while a cluster rotates its secret, name the file of the "
                f"old one in LAILA_ALSO_ACCEPT. If the secret has been replaced, repair the store with {renew}"
            )
        return (
            f"its signer belongs to a cluster, and this program does not have its secret{self._missing_file_hint()}: "
            "name the secret's file in LAILA_SECRET_FILE, or add the key to the trust set"
        )

    @staticmethod
    def _missing_file_hint() -> str:
        named = os.environ.get("LAILA_SECRET_FILE")
        return f" (LAILA_SECRET_FILE names {named}, which is missing or empty)" if named else ""

    def learn(self, certificates: Iterable[CertifiedKey]) -> None:
        """Add renewed certificates from any source. Those not issued by an authority of this set are ignored."""
        certificates = list(certificates)
        if (
            self.application
            and self._keyring is not None
            and _lacks_authority(self._keyring, self.application)
        ):
            authorities = self.authorities
            self._vouched |= {pair for pair in certificates if _vouches(authorities, self.application, pair)}
        self.learned.add(pair for pair in certificates if pair not in self.learned and self.certifies(*pair))

    def with_keys(self, *keys: Key) -> TrustSet:
        """Return a copy that also trusts these keys."""
        duplicate = copy.copy(self)
        duplicate._keys = self._keys | {raw_key(key) for key in keys}
        return duplicate

    def for_application(self, application: str) -> TrustSet:
        """Return a copy for the data of one application; with "", for what belongs to none."""
        duplicate = copy.copy(self)
        if application != self.application:
            duplicate.application = application
            duplicate._learned = KeyCertificates()
            duplicate._vouched = frozenset()
            duplicate.learn(self._learned.pairs())
        return duplicate

    def with_certificate_source(
        self, source: Callable[[], Iterable[CertifiedKey]], store: StoreArgument | None = None
    ) -> TrustSet:
        """A copy that calls `source` for the renewed certificates of `store` before it rejects a key."""
        duplicate = copy.copy(self)
        duplicate._source = source
        duplicate._store = store or self._store
        return duplicate

    def certifies(self, public_key: bytes, certificate: bytes) -> bool:
        """Whether an authority of this set issued this certificate for this key."""
        return self._issued(self._issuers, public_key, certificate)

    def __repr__(self) -> str:
        parts = [f"{len(self._keys)} pinned", "the cluster's authority" if self.authorities else ""]
        return f"TrustSet({', '.join(part for part in parts if part)})"


def renewed_certificates(
    keys: Iterable[bytes], secrets: Sequence[str], application: str = ""
) -> set[CertifiedKey]:
    """Return the certificates that make keys trusted under each secret: everywhere, or only in one application.

    Raises BadConfig unless each secret is the cluster's, or the read-write credential.
    """
    from laila.trust.authorities import application_public_key, authority_key  # few readers need them

    keys = list(keys)
    if not application:
        return {(key, certify(secret, key)) for key in keys for secret in secrets}
    pairs = set()
    for secret in secrets:
        if named_in(secret) or role_of(secret) is Role.READ:
            raise BadConfig("this credential cannot certify the signers of others; give the cluster's secret")
        authority = application_public_key(secret, application)
        assert authority is not None
        pairs.add((authority, authority_key(secret).sign(_vouching(application, authority))))
        pairs.update((key, certify_for(secret, application, key) or b"") for key in keys)
    return pairs


def raw_key(key: Any) -> bytes:
    """The 32 raw bytes of a public key in any accepted form. Raises BadValue."""
    if isinstance(key, Identity):
        return key.key.public_key().public_bytes_raw()
    if isinstance(key, Signer):
        return key.public_key
    if isinstance(key, Ed25519PublicKey):
        return key.public_bytes_raw()
    if isinstance(key, str):
        try:
            key = bytes.fromhex(key)
        except ValueError:
            raise BadValue(f"{key[:80]!r} is not a public key: expected 64 hex digits") from None
    if isinstance(key, bytes) and len(key) == 32:
        return key
    raise BadValue("a public key must be 64 hex digits, 32 bytes, an Ed25519PublicKey or an Identity")


def _issued(authorities: Iterable[bytes], public_key: bytes, certificate: bytes) -> bool:
    message = CERTIFICATE_SCHEME + public_key
    return any(verify_signature(authority, certificate, message) for authority in authorities)


@functools.lru_cache(maxsize=16)
def _authorities_of(secrets: tuple[str, ...]) -> tuple[bytes, ...]:
    from laila.trust.authorities import public_keys  # few readers need it

    return tuple(
        sorted({public_keys(secret)[role] for secret in secrets for role in (Role.NODE, Role.WRITE)})
    )


@functools.lru_cache(maxsize=256)
def _issuers_of(
    secrets: tuple[str, ...], application: str, vouched: frozenset[CertifiedKey]
) -> tuple[bytes, ...]:
    from laila.trust.authorities import application_public_key

    authorities = _authorities_of(secrets)
    if not application:
        return authorities
    own = {application_public_key(secret, application) for secret in secrets}
    own.update(pair[0] for pair in vouched if _vouches(authorities, application, pair))
    return (*sorted(filter(None, own)), *authorities)


def _lacks_authority(keyring: Keyring, application: str) -> bool:
    from laila.trust.authorities import application_public_key

    return any(application_public_key(secret, application) is None for secret in keyring.secrets)


def _vouching(application: str, authority: bytes) -> bytes:
    return _APPLICATION_SCHEME + authority + application.encode()


@functools.lru_cache(maxsize=4096)
def _vouches(authorities: tuple[bytes, ...], application: str, pair: CertifiedKey) -> bool:
    """Whether one of the cluster's authorities has signed that a key is the authority of this application."""
    return any(
        verify_signature(authority, pair[1], _vouching(application, pair[0])) for authority in authorities
    )
