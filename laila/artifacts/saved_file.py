"""The half of an `Artifact` that describes its file. Nothing here knows of unsaved items."""

from __future__ import annotations

import threading
from collections.abc import Callable
from functools import partial
from typing import Any

from laila.artifacts import layout, provenance
from laila.artifacts.canonical import parse_metadata
from laila.artifacts.layout import Version, Versioned
from laila.artifacts.reading import ParsedFile, certificate_of
from laila.artifacts.verification import UNSIGNED, Finding, raise_for, verify
from laila.errors import ArtifactCorrupt


class SavedFile(Versioned):
    """The file that an artifact was last loaded from or saved to, if any. It is verified once, when that is needed."""

    def __init__(self) -> None:
        self._document: ParsedFile | None = None
        self._lock = threading.RLock()
        self._findings: list[Finding] | None = None
        self._unusual: list[Finding] = []

    @property
    def path(self) -> str | None:
        """The path that the artifact was last loaded from or saved to, or None."""
        return None if self._document is None else self._document.path or None

    @property
    def root(self) -> str:
        """The Merkle root of the version last loaded or saved, in hex. Empty before the first save."""
        return "" if self._document is None else self._document.header.root.hex()

    @property
    def digest(self) -> str:
        """The file's SHA-256 as recorded in its footer, in hex. Empty before the first save."""
        return "" if self._document is None else layout.footer_digest(self._document.footer).hex()

    @property
    def signer(self) -> str | None:
        """The public key that signed the version last loaded or saved, in hex, or None."""
        key = None if self._document is None else self._document.public_key
        return None if key is None else key.hex()

    @property
    def certificate(self) -> bytes | None:
        """The certificate that the signer had from its cluster, or None. Only a `TrustSet` verifies it."""
        if (document := self._document) is None:
            return None
        try:
            version = document.newest()
        except ValueError:  # `check` reports it
            version = None
        return certificate_of(document.security, version)

    @property
    def signer_id(self) -> str | None:
        """The id that the signer recorded in the file, or None."""
        if self._document is None or self.signer is None:
            return None
        return str(self._document.security.get("signer_id"))

    @property
    def version(self) -> Version | None:  # type: ignore[override]  # Versioned only reads it
        """The latest version in the lineage, or None. Raises ArtifactCorrupt if the lineage cannot be read."""
        document = self._document
        return None if document is None else self._parsed("its lineage", document.newest)

    @property
    def history(self) -> tuple[Version, ...]:
        """The versions in the lineage, oldest first. Raises ArtifactCorrupt if verification fails."""
        if self._document is None:
            return ()
        self._require_verified()
        return tuple(version for _, version in self._parsed("a lineage block", self._document.versions))

    @property
    def provenance(self) -> list[dict[str, Any]]:
        """The signed record of which agent did what, as last loaded or saved. Raises ArtifactCorrupt."""
        if self._document is None:
            return []
        self._require_verified()
        return self._parsed("its provenance", partial(provenance.parse, self._document.provenance))

    def _parsed[T](self, what: str, parse: Callable[[], T]) -> T:
        """Call `parse`, and convert its ValueError into ArtifactCorrupt."""
        try:
            return parse()
        except ValueError as error:
            message = f"{self.path or 'the artifact'}: {what} cannot be read: {error}"
            raise ArtifactCorrupt(message, path=self.path or "") from error

    @property
    def blocks(self) -> list[dict[str, Any]]:
        """All blocks as stored, including the lineage. Empty before the first save. Raises ArtifactCorrupt.

        Each is a dict with `index`, `type` (its four letters as a big-endian integer), `size` (in bytes), `hash` (in
        hex) and `metadata`.
        """
        if (document := self._document) is None:
            return []
        self._require_verified()
        return [
            {
                "index": index,
                "type": int.from_bytes(block.kind, "big"),
                "size": block.size,
                "hash": block.content_hash.hex(),
                "metadata": parse_metadata(document.metadata(block)),
            }
            for index, block in enumerate(document.blocks)
        ]

    def _file_bytes(self) -> memoryview:
        """Return the file last loaded or saved, with the signatures that it has."""
        assert self._document is not None
        return self._document.source.view(0, self._document.source.size)

    @property
    def unusual(self) -> list[Finding]:
        """Features of the file that other programs write but laila does not, such as agents without `did:maif`.

        They do not prevent reading it. `copy` returns an artifact without them.
        """
        if self._document is not None:
            self._verify_once(self._document)
        return list(self._unusual)

    def _verify_once(self, document: ParsedFile) -> list[Finding]:
        with self._lock:
            if self._findings is None:
                self._findings, self._unusual = verify(document)
            return self._findings

    def _require_verified(self) -> None:
        """Verify the file before content is returned; an unsigned one is accepted. Raises ArtifactCorrupt."""
        assert self._document is not None
        if findings := self._verify_once(self._document):
            self._raise_for_damage(findings)

    def _raise_for_damage(self, findings: list[Finding]) -> None:
        raise_for([finding for finding in findings if finding.kind != UNSIGNED], self.path or "", None)
