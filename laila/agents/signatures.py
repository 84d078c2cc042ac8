"""Signing and verifying the records of agents, wherever they are stored.

The signature of the file header is verified, which covers the Merkle root, every hash below that root, and the
hash of the whole file. So all text items are covered by the signature, and a listing of thousands of files takes an
eighth of the time of a full check. The parts whose signatures are not verified (the provenance, single blocks) are not
returned. A verified file is recognized by the SHA-256 of all its bytes and not verified again. Whether its signer is
trusted is checked every time.
"""

from __future__ import annotations

import functools
import hashlib
from binascii import unhexlify
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path

from laila.artifacts import Signer, TrustSet
from laila.artifacts.canonical import parse_metadata
from laila.artifacts.file_writer import signed_text
from laila.artifacts.input_buffer import InputBuffer
from laila.artifacts.layout import (
    FOOTER,
    SIGNED_PART,
    Version,
    Versioned,
    did_field,
    footer_digest,
    pack_footer,
)
from laila.artifacts.reading import ParsedFile, certificate_of, read
from laila.artifacts.signing import agent_id_of
from laila.artifacts.verification import Verification, raise_for, untrusted
from laila.errors import (
    ArtifactCorrupt,
    ArtifactError,
    RolledBack,
    Unsigned,
    UntrustedSigner,
)
from laila.trust.identity import node_id

_MAX_CACHED_FILES = 20_000
MAX_CACHED_TEXT = 16 << 20
"""Characters in all cached files together. A program that runs for months fills the cache with results."""
_MAX_CACHED_SIZE = 16 << 10
_KEY_FIELD = b'"public_key": "'
_CERTIFICATE_FIELD = b'"voucher": "'
_KEY_SIZE = 32
_SPOT_CHECKS = 4
"""How many keys have their first file verified by `looks_trusted`. With all, N workers would verify N * N files."""


def status_of(error: ArtifactError) -> str:
    """The status in a listing for a file that raised this error."""
    kinds = {UntrustedSigner: "untrusted", Unsigned: "unsigned", RolledBack: "rolled back"}
    return next((status for kind, status in kinds.items() if isinstance(error, kind)), "damaged")


@dataclass(frozen=True, slots=True)
class Text:
    """A text block."""

    title: str
    text: str


@dataclass(frozen=True, slots=True)
class SignedFile(Versioned):
    """A verified file. `digest` and `signer` are in hex. `trust_reason` is empty if the signer is not trusted."""

    texts: tuple[Text, ...]
    signer: str
    certificate: bytes | None
    version: Version | None
    root: str
    digest: str
    trust_reason: str = ""

    @property
    def node_id(self) -> str:
        return node_id(bytes.fromhex(self.signer))

    @property
    def signed_by(self) -> str:
        """A readable description of the signing node and why it is trusted."""
        return _signed_by(self.node_id, self.trust_reason)

    def record[Record](self, parse: Callable[[str], Record], path: Path | str) -> Record:
        """Parse the first text item. Raises ArtifactCorrupt when `parse` raises ValueError."""
        try:
            return parse(self.texts[0].text if self.texts else "")
        except ValueError as error:
            raise ArtifactCorrupt(
                f"{path} is signed but does not hold a valid record: {error}", path=str(path)
            ) from error


class Signatures:
    """Verifies files for a reader that trusts the keys in `trust`, and signs them once `signer` is set. Thread-safe."""

    signer: Signer

    def __init__(self, trust: TrustSet) -> None:
        self._trust = trust
        self._known: dict[bytes, SignedFile] = {}
        self._known_text = 0
        self._spot_checked: set[bytes] = set()

    @property
    def own_key(self) -> str:
        """The public key with which this program signs, in hex."""
        return self.signer.public_key.hex()

    @property
    def own_status_byte(self) -> int:
        """A byte other than 0 that the results of one cluster have in common, or without a secret those of one key."""
        if self.signer.certificate is None:
            return 1 + self.signer.public_key[0] % 127
        return 128 + sum(authority[0] for authority in self._trust.authorities) % 128

    def sign(self, title: str, name: str, text: str) -> bytes:
        """Return a signed file with one text."""
        return _sign(self.signer, title, name, text)

    def sign_cached(self, title: str, name: str, text: str) -> bytes:
        """Return a signed file with one text. A recent text gets the same bytes, until the secret is rotated."""
        return _sign_cached(self.signer, self.signer.certificate, title, name, text)

    def own_signer(self) -> tuple[str, str]:
        """The `signer` and `signed_by` of the files that `sign` returns."""
        key = self.signer.public_key
        return key.hex(), _signed_by(node_id(key), self._trust.trusts(key, self.signer.certificate))

    def verify(self, data: bytes, location: str, *, untrusted_ok: bool = False) -> SignedFile:
        """Verify a file. Raises ArtifactError if it is damaged, unsigned, or untrusted without `untrusted_ok`."""
        digest = hashlib.sha256(data).digest()
        signed = self._known.get(digest) or _verify(InputBuffer(data, location))
        if (reason := self._trust_reason(signed)) != signed.trust_reason:
            signed = replace(signed, trust_reason=reason)
        if len(data) <= _MAX_CACHED_SIZE:
            self._remember(digest, signed)
        if not untrusted_ok:
            self.require_trust(signed, location)
        return signed

    def _remember(self, digest: bytes, signed: SignedFile) -> None:
        if len(self._known) >= _MAX_CACHED_FILES or self._known_text >= MAX_CACHED_TEXT:
            self._known.clear()
            self._known_text = 0
        if digest not in self._known:
            self._known_text += sum(len(item.text) for item in signed.texts)
        self._known[digest] = signed

    def intact(self, data: bytes) -> SignedFile | None:
        """Verify a file, whoever has signed it. Return None if it is damaged or unsigned."""
        try:
            return self.verify(data, "", untrusted_ok=True)
        except ArtifactError:
            return None

    def require_trust(self, signed: SignedFile, location: str) -> None:
        """Raise UntrustedSigner unless the signer of a verified file is trusted."""
        if not signed.trust_reason:
            key = bytes.fromhex(signed.signer)
            label = f"node {signed.node_id} with "
            raise_for(untrusted(self._trust, key, signed.certificate, signer_label=label), location, key)

    def looks_trusted(self, data: bytes) -> bool:
        """Whether a file has a valid checksum, and names a trusted key. Only a few files are verified.

        This detects damage and strangers in a small part of the time of `verify`. It does not detect a forgery, so the
        content of the file must not be used.
        """
        if not data.endswith(pack_footer(len(data), hashlib.sha256(data[:-FOOTER]).digest())):
            return False
        key = _last_hex_field(data, _KEY_FIELD)
        certificate = _last_hex_field(data, _CERTIFICATE_FIELD)
        if key is None or len(key) != _KEY_SIZE or not self._trust.trusts(key, certificate):
            return False
        if key not in self._spot_checked and len(self._spot_checked) < _SPOT_CHECKS:
            if self.intact(data) is None:
                return False
            self._spot_checked.add(key)
        return True

    def is_certified_like_own(self, data: bytes) -> bool:
        """False for a trusted file that this key signed with another certificate than it has now, or with none."""
        signed = self.verify(data, "")
        if self.signer.certificate is None or signed.signer != self.signer.public_key.hex():
            return True
        return signed.certificate == self.signer.certificate

    def _trust_reason(self, signed: SignedFile) -> str:
        return self._trust.trusts(bytes.fromhex(signed.signer), signed.certificate) or ""


def is_labeled(data: bytes, title: str, name: str) -> bool:
    """Whether a file's header says that it was signed with this title and name. Nothing is verified."""
    return did_field(_label(title, name)) in data[:SIGNED_PART]


def _last_hex_field(data: bytes, field: bytes) -> bytes | None:
    """Return the value of a JSON field without parsing the file, or None if it is missing, empty or not in hex."""
    if (start := data.rfind(field)) < 0:
        return None
    start += len(field)
    try:
        return unhexlify(data[start : data.index(b'"', start)]) or None
    except ValueError:
        return None


def _label(title: str, name: str) -> str:
    return agent_id_of(f"{title.lower()}-{name}")


def _signed_by(node: str, trust_reason: str | None) -> str:
    return f"node {node}, {trust_reason or 'not trusted'}"


def _sign(signer: Signer, title: str, name: str, text: str) -> bytes:
    return signed_text(_label(title, name), name, f"{title}: {name}", text, signer)


@functools.lru_cache(maxsize=256)
def _sign_cached(signer: Signer, _certificate: bytes | None, title: str, name: str, text: str) -> bytes:
    return _sign(signer, title, name, text)


def _verify(source: InputBuffer) -> SignedFile:
    document = read(source)
    path = source.path
    key = document.public_key
    header = document.header
    raise_for(Verification(document).content(), path, key)
    assert key is not None  # its signature was verified
    try:
        version = document.newest()
    except ValueError as error:
        raise ArtifactCorrupt(f"{path}: its lineage cannot be read: {error}", path=path) from error
    digest = footer_digest(document.footer).hex()
    certificate = certificate_of(document.security, version)
    return SignedFile(_texts(document), key.hex(), certificate, version, header.root.hex(), digest)


def _texts(document: ParsedFile) -> tuple[Text, ...]:
    """The text blocks, decoded as UTF-8. Invalid bytes become the replacement character."""
    texts = []
    for block in document.blocks:
        if block.kind == b"TEXT":
            try:
                title = parse_metadata(document.metadata(block)).get("title", "")
            except ValueError:
                title = ""
            texts.append(Text(str(title), bytes(document.data(block)).decode("utf-8", "replace")))
    return tuple(texts)
