"""Versions for tests: authors with fixed keys, which other processes can have as well, and what they write."""

from __future__ import annotations

import random

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from laila.artifacts import Signer, TrustSet
from laila.artifacts import create_maif as new_artifact
from laila.common.secret import new_secret
from laila.stores.replicated.model.configuration import Configuration, Member, encode
from laila.stores.replicated.model.replica import Replica, ReplicaIdentity
from laila.stores.replicated.model.version_file import VersionFile
from laila.stores.replicated.model.versions import Suspect, Tag, VersionInfo

ME, ANOTHER, STRANGER = b"m" * 32, b"a" * 32, b"s" * 32
"""Seeds of keys."""
STORE, REPLICA = "5" * 32, "6" * 32
IDENTITY = ReplicaIdentity(STORE, REPLICA)


def signer_of(seed: bytes) -> Signer:
    return Signer(Ed25519PrivateKey.from_private_bytes(seed))


OLD_SECRET, NEW_SECRET = new_secret(), new_secret()
"""Of a cluster that changes from one to the other."""


def trust_of(*seeds: bytes) -> TrustSet:
    return TrustSet([signer_of(seed) for seed in seeds])


class Author:
    """A signer with the key of a seed."""

    def __init__(self, seed: bytes, trust: TrustSet) -> None:
        self.signer = signer_of(seed)
        self.trust = trust

    @property
    def key(self) -> str:
        """The public key, hex."""
        return self.signer.public_key.hex()

    def version(
        self, name: str, sequence: int, text: str = "", *, gone: bool = False, size: int = 0
    ) -> VersionFile:
        """A version that says `text`, or a tombstone, or one with `size` bytes of content that do not repeat."""
        artifact = new_artifact("tester")
        if size:
            artifact.add_binary(random.Random(size).randbytes(size))  # noqa: S311  repeatable on purpose
        elif not gone:
            artifact.add_text(text or f"version {sequence} of {name}")
        artifact.name_as(name, sequence=sequence, tombstone=gone)
        return VersionFile.encode(name, artifact, self.signer, self.trust)

    def unnamed(self, text: str = "by the seed's program") -> bytes:
        """The file that a program writes which knows nothing of versions."""
        artifact = new_artifact("tester")
        artifact.add_text(text)
        return artifact.to_bytes(key=self.signer)

    def membership(self, number: int, store: str = STORE) -> bytes:
        """A membership document."""
        view = Configuration(store, number, (Member(REPLICA, "/the/replica"),))
        return encode(view, self.signer, trust_of(ME, ANOTHER, STRANGER), by="a test")


def bytes_of(copy: VersionFile) -> bytes:
    return b"".join(bytes(piece) for _, piece in copy.chunks())


def text_of(copy: VersionFile) -> str:
    (item,) = copy.artifact().get_content_list()
    return str(item["text"])


def put(replica: Replica, copy: VersionFile, number: int = 0) -> VersionInfo:
    """Put and close it."""
    with copy:
        return replica.put(copy, number)


def clear_suspect(replica: Replica, tag: Tag | None, name: str = "doc", number: int = 0) -> None:
    """With the mark that it tells now."""
    (found,) = replica.stat([name], number)
    replica.clear_suspect(name, tag, found.mark if isinstance(found, Suspect) else "")


def tampered(copy: VersionFile, at: int = 700) -> VersionFile:
    """The same with one bit of its bytes turned."""
    data = bytearray(bytes_of(copy))
    data[at] ^= 1
    return VersionFile(copy.name, copy.info, data)
