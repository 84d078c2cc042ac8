"""Signers: an Ed25519 key, the agent that uses it, and its certificate from the cluster's authority.

A program without a key of its own signs with the identity of its node (`LAILA_STATE_DIR`), or else with that of its
user, which is created on first use and then kept.
"""

from __future__ import annotations

import copy
import functools
import operator
import os
import unicodedata
from collections.abc import Callable, Iterator, Sequence
from hashlib import sha256
from typing import Any

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey

from laila.artifacts.layout import DID_PREFIX, MAX_AGENT_ID
from laila.errors import BadConfig, BadName, BadValue
from laila.system.files.paths import expanded, local_path
from laila.system.runtime.concurrency import in_parallel
from laila.trust.identity import Identity
from laila.trust.keyring import Keyring, Role, Secret, cluster_keyring, keyring_of, role_of
from laila.trust.secret import named_in

CERTIFICATE_SCHEME = b"laila signer, version 1\0"
"""To certify a key, an authority signs this text followed by the 32 raw bytes of the public key."""


class Signer:
    """A signing key, with the agent that uses it and its certificate. Pass it as `key` to `Artifact.save`.

    Example:
        >>> from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
        >>> from laila.artifacts import Artifact, Signer
        >>> signer = Signer(Ed25519PrivateKey.generate(), agent_id="reviewer")
        >>> Artifact.from_bytes(Artifact("analyst").to_bytes(key=signer)).signer_id
        'reviewer'

    Args:
        key: The private key, or an identity that holds it.
        agent_id: The agent to record as the signer. Defaults to the owner of each artifact.
        certificate: The key's certificate from the cluster's authority. `Signer.of` derives it from the secret.

    Raises:
        BadValue: `key` has the wrong type.
        BadName: `agent_id` is not valid.
    """

    _unlisted = "application for_application"
    __slots__ = ("_certificate", "_key", "_keyring", "agent_id", "application", "public_key")

    def __init__(
        self,
        key: Identity | Ed25519PrivateKey,
        *,
        agent_id: str | None = None,
        certificate: bytes | None = None,
    ) -> None:
        if isinstance(key, Identity):
            key = key.key
        if not isinstance(key, Ed25519PrivateKey):
            raise BadValue(
                f"the signing key must be an Identity or an Ed25519PrivateKey, not {type(key).__name__}"
            )
        self._key = key
        self.public_key = key.public_key().public_bytes_raw()
        self.agent_id = None if agent_id is None else check_agent_id(agent_id)
        self._certificate = certificate
        self._keyring: Keyring | None = None
        self.application = ""

    @classmethod
    def of(
        cls, key: Identity | Ed25519PrivateKey, secret: Secret | None = None, *, agent_id: str | None = None
    ) -> Signer:
        """Return a signer for `key`. The cluster's `secret` or its read-write credential certifies the key.

        A named credential certifies it only in the stores and agents of an application that it may write.
        """
        signer = cls(key, agent_id=agent_id)
        if secret is not None:
            signer._keyring = keyring_of(secret)
        return signer

    @property
    def certificate(self) -> bytes | None:
        """The key's certificate. One that comes from a secret file changes when the secret is rotated."""
        if self._keyring is None:
            return self._certificate
        return _certificate(self._keyring.own, self.application, self.public_key)

    def for_application(self, application: str) -> Signer:
        """Return this signer as it signs in one application. That matters only with a named credential."""
        duplicate = copy.copy(self)
        duplicate.application = application
        return duplicate

    def sign(self, message: Any) -> bytes:
        """Return the 64-byte signature of a buffer. The GIL is released while signing."""
        return self._key.sign(message)

    def __repr__(self) -> str:
        return (
            f"Signer({self.public_key.hex()[:16]}…, {'certified' if self.certificate else 'no certificate'})"
        )


def check_agent_id(agent_id: object) -> str:
    """Return a valid agent id. Raises BadName unless it is printable ASCII, 1 to 55 bytes."""
    if not isinstance(agent_id, str) or not agent_id or not agent_id.isascii() or not agent_id.isprintable():
        raise BadName(f"{agent_id!r} is not a valid agent id: it must be a printable ASCII string")
    if len(agent_id) > MAX_AGENT_ID:
        raise BadName(f"{agent_id[:80]!r} is not a valid agent id: the limit is {MAX_AGENT_ID} bytes")
    return agent_id


def ascii_agent_id(text: str) -> str:
    """The nearest valid agent id; a valid one is unchanged."""
    plain = unicodedata.normalize("NFKD", text).encode("ascii", "ignore").decode()
    return "".join(filter(str.isprintable, plain))[:MAX_AGENT_ID] or "unnamed"


def agent_id_of(name: str) -> str:
    """Return the agent id for an artifact that a store creates: its name, shortened with a hash if it is too long."""
    if name.isascii() and len(name) <= MAX_AGENT_ID:
        return name
    prefix = "".join(letter if letter.isascii() and letter.isprintable() else "-" for letter in name)
    return f"{prefix[: MAX_AGENT_ID - 17]}-{sha256(name.encode()).hexdigest()[:16]}"


def certify(secret: str, public_key: bytes) -> bytes:
    """Return the 64-byte certificate of a raw public key. Raises BadConfig for a read-only or named credential."""
    from laila.trust.authorities import authority_key  # few signers need it

    if named := named_in(secret):
        raise BadConfig(f"{named} certifies no signer for a whole store; give the cluster's secret")
    if role_of(secret) is Role.READ:
        raise BadConfig("a read-only credential certifies no signer; give the read-write one, or the secret")
    return authority_key(secret).sign(CERTIFICATE_SCHEME + public_key)


def certify_for(secret: str, application: str, public_key: bytes) -> bytes | None:
    """Return a certificate that counts only in one application, or None if this holder may not write there."""
    from laila.trust.authorities import application_authority  # few signers need it

    authority = application_authority(secret, application)
    return None if authority is None else authority.sign(CERTIFICATE_SCHEME + public_key)


@functools.lru_cache(maxsize=256)
def _certificate(secret: str, application: str, public_key: bytes) -> bytes | None:
    if named_in(secret):
        return certify_for(secret, application, public_key)
    return None if role_of(secret) is Role.READ else certify(secret, public_key)


def why_uncertified(secret: Keyring | None, application: str) -> str:
    """Say what a process lacks to sign for its cluster, and what it needs, in a sentence that begins with "has"."""
    named = None if secret is None else named_in(secret.own)
    if named is None:
        held = "a read-only credential" if secret else "no secret"
        return f"has {held}, and needs the secret or the read-write credential in LAILA_SECRET_FILE"
    if application:
        return f"has {named}, which may not write the application {application!r}"
    return f"has {named}, which signs only inside of its applications, and this storage names none"


def default_identity() -> Identity:
    """Return the identity of this node or user, creating it on first use.

    It is stored in LAILA_STATE_DIR if that is set, otherwise in the user's state directory. Raises StorageError or
    BadConfig if it cannot be loaded or created.
    """
    if state := os.environ.get("LAILA_STATE_DIR"):
        return _identity_at(local_path(state, "LAILA_STATE_DIR"))
    home = os.environ.get("XDG_STATE_HOME") or expanded(
        "~/.local/state", "set LAILA_STATE_DIR to a directory"
    )
    return _identity_at(local_path(home, "XDG_STATE_HOME") / "laila")


def default_signer() -> Signer:
    """Return the default identity, certified with the secret in LAILA_SECRET_FILE if that is set.

    Raises BadConfig or WeakSecret if that secret cannot be used: no other node would trust what is signed without it.
    """
    return Signer.of(default_identity(), cluster_keyring())


_identity_at = functools.lru_cache(maxsize=8)(Identity.load_or_create)
_public = functools.lru_cache(maxsize=64)(Ed25519PublicKey.from_public_bytes)

_MAX_CACHED_MESSAGE = 64 << 10
"""The largest message, in bytes, whose verification is cached: hashing it again is faster than verifying."""
_MAX_CACHED_SIGNATURES = 1 << 16
_valid: set[bytes] = set()
"""SHA-256 of key, signature and message of valid signatures. Without it, each load of a growing artifact would verify
its old blocks again. Only successful verifications are kept."""


def verify_signature(public_key: bytes, signature: bytes, message: Any) -> bool:
    """Return whether `signature` is this key's signature of `message`."""
    cache_key = b""
    if len(message) <= _MAX_CACHED_MESSAGE:
        digest = sha256(public_key + signature)  # 32 and 64 bytes
        digest.update(message)
        cache_key = digest.digest()
        if cache_key in _valid:
            return True
    try:
        _public(public_key).verify(signature, message)
    except InvalidSignature, ValueError:
        return False
    if cache_key:
        if len(_valid) >= _MAX_CACHED_SIGNATURES:
            _valid.clear()
        _valid.add(cache_key)
    return True


def did_of(agent_id: str) -> str:
    return DID_PREFIX + agent_id


# -- work that releases the GIL (hashing, signing, writing), on several cores if that is faster --

PARALLEL_THRESHOLD = 4 << 20
"""Bytes of work below which threads cost more than they save."""
SIGNATURE_COST = 64 << 10
"""Bytes that can be hashed in the time of one small signature."""
MAX_CORES = 4


def cores() -> int:
    return min(
        MAX_CORES, len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
    )


def split_by_cores[T](work: Sequence[T]) -> Iterator[Sequence[T]]:
    """Split the work into at most as many parts as there are cores."""
    size = max(1, -(-len(work) // cores()))
    for begin in range(0, len(work), size):
        yield work[begin : begin + size]


def run_jobs(jobs: Sequence[Callable[[], object]], *, cost: int) -> None:
    """Run all jobs, in parallel if their `cost` in bytes reaches `PARALLEL_THRESHOLD`. Raises the first error."""
    if cost < PARALLEL_THRESHOLD:
        for job in jobs:
            job()
    else:
        in_parallel(operator.call, jobs, max_threads=cores(), name="laila-artifact-work", fail_fast=True)
