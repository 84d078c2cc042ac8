"""An artifact: add content, save, load and verify it.

Several threads may use one artifact, but only one at a time may add to it.

A loaded artifact returns no content before it was verified. Saving with the same key keeps the old blocks byte for
byte. Another key signs everything again, after everything was verified, because a file has only one signer.
"""

from __future__ import annotations

import os
import time
import uuid
import warnings
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from types import EllipsisType
from typing import Any, TypeVar

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from laila.artifacts import layout, provenance
from laila.artifacts.contents import PendingBlock
from laila.artifacts.encryption import ItemKey, check_bool
from laila.artifacts.file_writer import FileIdentity, FileOutput, FileWriter, Saved
from laila.artifacts.input_buffer import READ_UP_TO, InputBuffer
from laila.artifacts.items import ItemList, keyword_aliases, now_us
from laila.artifacts.layout import Version, Versioned
from laila.artifacts.reading import ParsedFile, read
from laila.artifacts.signing import Signer, ascii_agent_id, check_agent_id, default_identity
from laila.artifacts.trust import TrustSet
from laila.artifacts.verification import UNSIGNED, Finding, Verification, raise_for, untrusted
from laila.errors import ArtifactCorrupt, ArtifactError, BadValue
from laila.peering.transport.identity import Identity

T = TypeVar("T")
Key = Signer | Identity | Ed25519PrivateKey
DEFAULT_AGENT = "default-agent"


class UnsignedWarning(UserWarning):
    """An artifact was saved without signatures."""


class Artifact(ItemList, Versioned):
    """Content with its provenance: a new, empty artifact of this agent (printable ASCII, at most 55 bytes).

    `enable_privacy=True` makes it private: it encrypts every item that is added without `encrypt=False`, also after it
    was loaded again. `secret`, as for `unlock`, makes it private too. Raises: BadName, BadValue, WeakSecret (also for
    `secret=None`: an unset variable must not turn encryption off).
    """

    def __init__(
        self,
        agent_id: str | FileIdentity = DEFAULT_AGENT,
        enable_privacy: bool | None = None,
        *,
        secret: str | EllipsisType = ...,
    ) -> None:
        if not isinstance(agent_id, FileIdentity):
            agent_id = FileIdentity(
                check_agent_id(agent_id), uuid.uuid4().bytes, uuid.uuid4().bytes, now_us()
            )
        super().__init__(agent_id)
        self._next_version: Version | None = None
        self._findings: list[Finding] | None = None
        self._unusual: list[Finding] = []
        self._written_valid = False
        """Whether this object made its document in memory while it was `known_valid`."""
        private = (
            secret is not ... if enable_privacy is None else check_bool("enable_privacy", enable_privacy)
        )
        if secret is not ...:
            if not private:
                raise BadValue("a secret makes the artifact private; add its open items with encrypt=False")
            self.unlock(secret)
        elif private:
            self._make_private(ItemKey(None))

    @classmethod
    def create(cls, agent_id: str) -> Artifact:
        """The same as `Artifact(agent_id)`."""
        return cls(agent_id)

    @classmethod
    @keyword_aliases(filepath="path")
    def load(
        cls, path: str | os.PathLike[str], *, trust: TrustSet | None = None, read_up_to: int = READ_UP_TO
    ) -> Artifact:
        """Load the artifact in a file. Its content is verified before any of it is returned.

        With `trust` everything is verified now, also the signer. Files over `read_up_to` bytes are mapped, not read.
        Raises: OSError unchanged (FileNotFoundError, …), NotAnArtifact, UnsupportedVersion, ArtifactCorrupt; with
        `trust` also Unsigned and UntrustedSigner.
        """
        return cls._from_buffer(InputBuffer.open(path, read_up_to=read_up_to), trust)

    @classmethod
    def from_bytes(
        cls, data: bytes | bytearray | memoryview, *, trust: TrustSet | None = None, path: str = ""
    ) -> Artifact:
        """The artifact in a buffer, which must not change while it is used. `path` is for messages."""
        return cls._from_buffer(InputBuffer(memoryview(data).toreadonly(), path), trust)

    @classmethod
    def _from_buffer(cls, source: InputBuffer, trust: TrustSet | None) -> Artifact:
        document = read(source)
        header = document.header
        did, signer = header.did.rstrip(b"\0").decode("utf-8", "replace"), document.security.get("signer_id")
        agent = did.removeprefix(layout.DID_PREFIX)
        if agent == did == document.security.get("signer_did") and type(signer) is str:
            agent = signer  # other programs write both a DID of any method and a plain name
        artifact = cls(FileIdentity(agent, header.file_id, header.creator_id, header.created))
        artifact._document = document
        if trust is not None:
            artifact.require(trust)
        return artifact

    # ---- what it is ----

    @property
    def name(self) -> str | None:
        """The name in its lineage, which a store or `name_as` gave it."""
        return super().name

    @name.setter
    def name(self, name: str) -> None:
        raise BadValue(f"a name is signed together with a version number: call name_as({name!r}, sequence=1)")

    @property
    def file_id(self) -> str:
        """The file's id, the same in all versions; 32 hex digits."""
        return self._identity.file_id.hex()

    @property
    def created(self) -> float:
        """The time of its creation, in seconds of the epoch by its author's clock."""
        return self._identity.created / 1e6

    @property
    def modified(self) -> float:
        """The time of the last save, in seconds of the epoch by its writer's clock; `created` before the first save."""
        return self.created if self._document is None else self._document.header.modified / 1e6

    @property
    def root(self) -> str:
        """The Merkle root of the version that was loaded or saved last, in hex; empty before."""
        return "" if self._document is None else self._document.header.root.hex()

    @property
    def digest(self) -> str:
        """SHA-256 of all bytes before the footer, as the footer says; hex, empty before it was saved."""
        return "" if self._document is None else layout.footer_digest(self._document.footer).hex()

    @property
    def signer(self) -> str | None:
        """The public key that signed the version that was loaded or saved last, in hex."""
        key = None if self._document is None else self._document.public_key
        return None if key is None else key.hex()

    @property
    def signer_id(self) -> str | None:
        """The signer's id, as the signer wrote it into the file."""
        if self._document is None or self.signer is None:
            return None
        return str(self._document.security.get("signer_id"))

    @property
    def version(self) -> Version | None:  # type: ignore[override]  # Versioned only reads it
        """The newest version in its lineage. Raises ArtifactCorrupt when the lineage cannot be read."""
        document = self._document
        return None if document is None else self._parsed("its lineage", document.newest)

    @property
    def history(self) -> tuple[Version, ...]:
        """The versions in its lineage, oldest first. Raises ArtifactCorrupt when verification fails."""
        if self._document is None:
            return ()
        self._require_verified()
        return tuple(version for _, version in self._parsed("a lineage block", self._document.versions))

    @property
    def provenance(self) -> list[dict[str, Any]]:
        """The signed entries that say which agent did what, as loaded or saved last. Raises ArtifactCorrupt."""
        if self._document is None:
            return []
        self._require_verified()
        return self._parsed("its provenance", partial(provenance.parse, self._document.provenance))

    @property
    def known_valid(self) -> bool:
        """Whether a signed save of it is sure to pass verification.

        False if its file was not verified yet, or if it has bytes in a mapped file, which may change meanwhile.
        """
        old = self._document
        return (
            (old is None or ((self._written_valid or self._findings == []) and not old.source.mapped))
            and all(draft.source is None for draft in self._drafts)
            and provenance.is_plain_agent_id(self.agent_id)
        )

    def __repr__(self) -> str:
        try:
            version, blocks = self.version, 0 if self._document is None else len(self._document.blocks)
        except ArtifactError:
            return f"<Artifact of {self.agent_id!r}, damaged>"
        named = f" {version.name!r} version {version.sequence}" if version is not None else ""
        changed = ", changed" if self._drafts else ""
        return f"<Artifact of {self.agent_id!r}{named}, {blocks + len(self._drafts)} blocks{changed}>"

    def _parsed(self, what: str, parse: Callable[[], T]) -> T:
        """The result of `parse`. Raises its ValueError as ArtifactCorrupt."""
        try:
            return parse()
        except ValueError as error:
            message = f"{self.path or 'the artifact'}: {what} cannot be read: {error}"
            raise ArtifactCorrupt(message, path=self.path or "") from error

    # ---- versions and copies ----

    def name_as(
        self, name: str, *, sequence: int, parent: str = "", fence: int = 0, tombstone: bool = False
    ) -> None:
        """Make the next save version `sequence` of `name`, after the version with Merkle root `parent` (hex).

        With `tombstone` the version is a tombstone: it records that the name was forgotten.
        Without this call, saving a changed artifact that has a lineage continues it. Raises: BadName, BadValue.
        """
        version = Version(name, sequence, parent, fence, tombstone=tombstone)
        with self._lock:
            self._next_version = version

    def copy(self, agent_id: str | None = None) -> Artifact:
        """A new artifact with this one's items, without its history: to continue under another name or agent.

        An agent id from another program that is not ASCII is changed to ASCII. Raises: ArtifactCorrupt, BadName.
        """
        other = Artifact(ascii_agent_id(self.agent_id) if agent_id is None else agent_id)
        other._key = self._key
        for item in self._items():
            other._drafts.append(replace(item, block_id=uuid.uuid4().bytes, timestamp=now_us()))
        return other

    def as_loaded(self) -> Artifact:
        """Another object for the file that was loaded or saved last, which is not parsed or verified again."""
        other = Artifact(self._identity)
        other._document, other._findings, other._unusual = self._document, self._findings, self._unusual
        return other

    # ---- verifying ----

    def check(self, trust: TrustSet | None = None) -> list[Finding]:
        """All errors with their places; empty when there are none. With `trust` also whether the signer is trusted.

        An artifact that was never saved has the finding that it is unsigned.
        """
        document = self._document
        if document is None:
            return [Finding(UNSIGNED, "the artifact", "was never saved, so it is not signed", 0)]
        findings = list(self._verify_once(document))
        if self._drafts:
            findings.append(
                Finding(
                    UNSIGNED, "the artifact", "has content that was added and not saved", document.source.size
                )
            )
        if any(finding.kind == UNSIGNED for finding in findings):
            return findings
        key, signer_id = document.public_key, document.security.get("signer_id")
        try:
            version = document.newest()
        except ValueError:
            version = None
        return findings + untrusted(
            trust, key, version, document.header.security_at, f"{str(signer_id)[:80]!r} with "
        )

    @property
    def unusual(self) -> list[Finding]:
        """Features that other programs write and laila does not, such as agents without did:maif.

        They are read nevertheless. `copy` makes an artifact without them.
        """
        if self._document is not None:
            self._verify_once(self._document)
        return list(self._unusual)

    def _verify_once(self, document: ParsedFile) -> list[Finding]:
        with self._lock:
            if self._findings is None:
                check = Verification(document)
                self._findings, self._unusual = check.run(), check.unusual
            return self._findings

    def verify(self, trust: TrustSet | None = None) -> bool:
        """Whether it is undamaged and signed by the key that it names; with `trust` also whether the key is trusted."""
        return not self.check(trust)

    def verify_integrity(self, trust: TrustSet | None = None) -> bool:
        """The same as `verify`: without a signature there is no proof of integrity."""
        return self.verify(trust)

    def is_tampered(self, trust: TrustSet | None = None) -> bool:
        """Whether the file that was loaded or saved last fails `verify`. An unsigned file does: it proves nothing."""
        if self._document is None:
            return False
        self._verify_once(self._document)
        return not self.as_loaded().verify(trust)  # without what was added since

    def require(self, trust: TrustSet | None = None) -> None:
        """Verify it as `check` does. Raises: ArtifactCorrupt, Unsigned, UntrustedSigner."""
        if findings := self.check(trust):
            raise_for(
                findings, self.path or "", None if self._document is None else self._document.public_key
            )

    def _require_verified(self) -> None:
        """Verify it before content is returned; an unsigned file is accepted. Raises ArtifactCorrupt."""
        assert self._document is not None
        if findings := self._verify_once(self._document):
            self._raise_for_damage(findings)

    def _raise_for_damage(self, findings: list[Finding]) -> None:
        raise_for([finding for finding in findings if finding.kind != UNSIGNED], self.path or "", None)

    # ---- saving ----

    @keyword_aliases(filepath="path")
    def save(
        self,
        path: str | os.PathLike[str],
        sign: bool = True,
        key: Key | None = None,
        *,
        durable: bool = True,
        before_publish: Callable[[], None] | None = None,
        read_up_to: int = READ_UP_TO,
    ) -> Saved:
        """Write it to `path`, atomically: readers and crashes see the old file or the new one.

        `key` signs; None is the identity of this node or user. `sign=False` writes hashes only: they detect accidental
        damage, but not a deliberate change, the author is unknown, and `verify` returns False (UnsignedWarning is
        issued). `durable=False` omits fsync: after a power cut the file may be missing or incomplete, which `verify`
        detects. `before_publish` is called right before the rename; if it raises, the old file stays. A file
        over `read_up_to` bytes is mapped afterwards, as by `load`, and not read back into memory.
        Raises: StorageError (the old version is intact), ArtifactCorrupt when the loaded file fails verification,
        BadValue.
        """
        target = Path(path)
        if not target.name or "\0" in str(target):
            raise BadValue(f"{os.fspath(path)!r} names no file; give the path of the .maif file to write")
        signer = self._signer(sign, key, stacklevel=4)  # `keyword_aliases` adds a frame
        with self._lock, FileOutput(target, read_up_to) as output:
            added, requested = len(self._drafts), self._next_version
            writer = self._make_writer(signer)
            if writer is None:
                assert self._document is not None
                output.write_at(0, [self._document.source.view(0, self._document.source.size)])
            else:
                written = read(writer.write(output))  # before it replaces the old version: it may be damaged
            output.publish(durable=durable, before=before_publish)
            if writer is not None:
                self._adopt_written(written, added, requested)
            assert self._document is not None
            size = self._document.source.size
            return Saved(os.fspath(target), self.root, self.digest, size, self.sequence)

    def to_bytes(self, sign: bool = True, key: Key | None = None) -> bytes:
        """The file that `save` would write. Afterwards the artifact is in the same state as after a save."""
        signer = self._signer(sign, key)
        with self._lock:
            added, requested = len(self._drafts), self._next_version
            writer = self._make_writer(signer)
            if writer is None:
                assert self._document is not None
                return self._document.source.read(0, self._document.source.size)
            known_valid, data = self.known_valid and signer is not None, writer.to_bytes()
            self._adopt_written(read(InputBuffer(data, self.path or "")), added, requested)
            self._written_valid = known_valid
            return data

    def _signer(self, sign: bool, key: Key | None, stacklevel: int = 3) -> Signer | None:
        if sign:
            return key if isinstance(key, Signer) else Signer(default_identity() if key is None else key)
        if key is not None:
            raise BadValue("a key was given together with sign=False; leave one of them out")
        warnings.warn(
            "saved without signatures: the author of this artifact cannot be proved, and a changed copy can have "
            "valid hashes",
            UnsignedWarning,
            stacklevel=stacklevel,
        )
        return None

    def _make_writer(self, signer: Signer | None) -> FileWriter | None:
        """The writer for the next version; None when nothing changed."""
        old = self._document
        same_signer = (
            old is not None
            and old.signed == (signer is not None)
            and old.public_key == (None if signer is None else signer.public_key)
        )
        drafts = [*self._drafts]
        version = self._version(signer)
        if old is not None:
            if same_signer and self._findings is None:  # its blocks are copied with their signatures
                self._raise_for_damage(Verification(old).content())
            else:
                self._require_verified()
            if same_signer and not drafts and version is None:
                return None
            if old.header.did.rstrip(b"\0") != (layout.DID_PREFIX + ascii_agent_id(self.agent_id)).encode():
                raise BadValue(
                    f"{self.path or 'this artifact'} belongs to {self.agent_id!r}, which another program wrote in a "
                    "form that is only read here: go on with a copy()"
                )
        if version is not None:
            drafts.append(
                PendingBlock(b"META", version.encode(), layout.LINEAGE, uuid.uuid4().bytes, now_us())
            )
        return FileWriter(self._identity, signer, drafts, old, sign_again=old is not None and not same_signer)

    def _version(self, signer: Signer | None) -> Version | None:
        version, before = self._next_version, self.version
        if version is None:
            if before is None or not self._drafts:
                return None
            version = Version(before.name, before.sequence + 1, before.root, before.fence)
        elif before is not None and (
            (version.name, version.sequence, version.parent)
            != (before.name, before.sequence + 1, before.root)
            or version.fence < before.fence
        ):
            raise BadValue(
                f"version {version.sequence} of {version.name!r} does not follow version {before.sequence} of "
                f"{before.name!r}, which this artifact is; to go on under another name, copy() it"
            )
        certificate = "" if signer is None or signer.certificate is None else signer.certificate.hex()
        fields = version.name, version.sequence, version.parent, version.fence
        return Version(*fields, time.time(), certificate, tombstone=version.tombstone)

    def _adopt_written(self, written: ParsedFile, added: int, requested: Version | None) -> None:
        """Continue from the file that was just written. It is not trusted: it is verified when it is used.

        It has the first `added` drafts, and the version `requested`. Blocks that were added during the write are kept for
        the next save.
        """
        self._document = written
        self._drafts = self._drafts[added:]
        self._next_version = None if self._next_version is requested else self._next_version
        self._findings, self._written_valid = None, False


def require_artifact(method: str, value: object) -> None:
    """Raise BadValue unless the value that was given to this method of a store is an artifact."""
    if not isinstance(value, Artifact):
        raise BadValue(f"{method} takes an artifact, such as create_maif() makes, not {type(value).__name__}")
