"""Verify a file in full, before its content is used.

The check covers structure, hashes, chain, Merkle root, every signature, provenance and lineage, and with a trust set
also the signer. All errors are listed with their offsets; the check ends early only when the rest cannot be read.
Features that other programs write and laila does not (agents without did:maif, block types that the format does not
name) are reported as unusual, not as errors. Of a long history, only the part that is new to this process is checked
block by block; see verified_prefix.py.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import pairwise
from typing import Any

from laila.artifacts import layout, provenance
from laila.artifacts.canonical import content_hash, parse_metadata
from laila.artifacts.input_buffer import JOINED_UP_TO
from laila.artifacts.layout import FILE_HEADER, FOOTER, SIGNED_PART, TYPES
from laila.artifacts.reading import ParsedFile
from laila.artifacts.signing import SIGNATURE_COST, did_of, run_jobs, split_by_cores, verify_signature
from laila.artifacts.trust import TrustSet
from laila.artifacts.verified_prefix import EMPTY, MAX_BODY, MIN_VERSIONS, PrefixCache, VerifiedPrefix
from laila.errors import ArtifactCorrupt, Unsigned, UntrustedSigner

# Kinds of findings about the signer, not about damage.
UNSIGNED = "unsigned"
UNTRUSTED = "untrusted"

UNUSUAL = "unusual"
"""The kind of findings that are not errors."""
verified_prefixes = PrefixCache()


@dataclass(frozen=True, slots=True)
class Finding:
    """One problem or unusual feature found by `Artifact.check`. `str()` gives a readable sentence.

    Example:
        >>> from laila.artifacts import Artifact
        >>> [finding.kind for finding in Artifact("analyst").check()]
        ['unsigned']

    Attributes:
        kind: One of structure, footer, index, hash, chain, root, signature, provenance, lineage, unsigned, untrusted,
            unusual.
        where: The part of the file, such as "block 3".
        what: What is wrong with it.
        offset: Its position, in bytes from the start of the file.
    """

    kind: str
    where: str
    what: str
    offset: int

    def __str__(self) -> str:
        return f"{self.where} {self.what} (offset {self.offset})"


def verify(document: ParsedFile) -> tuple[list[Finding], list[Finding]]:
    """Return the findings and the unusual features of a document."""
    if (prefix := verified_prefixes.find(document)) is not None:
        check = Verification(document, prefix)
        if not check.run():
            return [], check.unusual
    # Findings always come from a full check, so they do not depend on what this process has seen before.
    check = Verification(document)
    return check.run(), check.unusual


class Verification:
    """One check of one document, after `prefix`. Do not run two checks of the same document at the same time."""

    def __init__(self, document: ParsedFile, prefix: VerifiedPrefix = EMPTY) -> None:
        self._doc = document
        self._prefix = prefix
        self._blocks = list(enumerate(document.blocks[prefix.blocks.count :], prefix.blocks.count))
        """The blocks to check, with their numbers."""
        self._summary = prefix.blocks
        self._last_entry = prefix.last_entry
        self._findings: list[Finding] = []
        self.unusual: list[Finding] = []
        """Unusual features that were found and accepted."""
        self._key = document.public_key
        self._signed = document.signed

    def run(self) -> list[Finding]:
        """All findings, in the order of their offsets."""
        doc = self._doc
        self._check_header()
        self._check_index()
        self._check_chain()
        self._check_lineage()
        jobs, cost = self._jobs()
        with doc.source.trimming():
            run_jobs(jobs, cost=cost)
        if not self._findings and not self.unusual:
            self._remember()
        return sorted(self._findings, key=lambda finding: (finding.offset, finding.where))

    def _remember(self) -> None:
        doc = self._doc
        doc.verified = self._summary
        if len(self._summary.versions) < MIN_VERSIONS or doc.header.provenance_at > MAX_BODY:
            return
        if (prefix := self._prefix.extended(doc, self._summary, self._last_entry)) is not None:
            verified_prefixes.keep(doc, prefix)

    def content(self) -> list[Finding]:
        """Only the checks that are needed before a new version is signed over the content.

        They are: the header's signature, which covers the Merkle root, every content hash, the chain and the root of
        these, the footer, and that the signed end of the provenance names this root.
        """
        self._check_header()
        self._check_chain()
        with self._doc.source.trimming():
            run_jobs([self._check_footer, self._check_hashes], cost=2 * self._doc.source.size)
        self._check_end()
        return self._findings

    def _check_hashes(self) -> None:
        doc = self._doc
        for number, block in self._blocks:
            if content_hash(doc.data(block), doc.metadata(block)) != block.content_hash:
                self._report("hash", f"block {number}", "does not match its hash", block.data_at)

    def _check_end(self) -> None:
        doc = self._doc
        try:
            last = provenance.last_entry(doc.provenance)
            valid = provenance.finalizes(last, doc.header.root.hex())
            valid = valid and provenance.entry_hash(last) == last["entry_hash"]
        except ValueError:
            valid = False
            last = {}
        if not valid or not self._entry_signed(last):
            self._report(
                "provenance", "the provenance", "does not end with this version", doc.header.provenance_at
            )

    def _jobs(self) -> tuple[list[Callable[[], object]], int]:
        """The expensive checks, the most expensive first, and their weight in bytes of work."""
        blocks = self._blocks
        jobs: list[Callable[[], object]] = []
        large = [n for n, block in blocks if block.body_size > JOINED_UP_TO]
        if self._signed and self._key is not None:
            jobs += [partial(self._check_signatures, [number]) for number in large]
        jobs += [self._check_footer, self._check_contents]
        entries = self._check_provenance()
        jobs += [partial(self._check_entries, part) for part in split_by_cores(entries)]
        if self._signed and self._key is not None:
            small = [n for n, block in blocks if block.body_size <= JOINED_UP_TO]
            jobs += [partial(self._check_signatures, part) for part in split_by_cores(small)]
        unchecked = self._doc.source.size - self._prefix.body_size - self._prefix.provenance_size
        return jobs, 2 * unchecked + SIGNATURE_COST * (len(entries) + len(blocks))

    # ---- structure ----

    def _check_header(self) -> None:
        doc = self._doc
        header = self._doc.header
        if any(doc.header_raw[FILE_HEADER - 4 : FILE_HEADER]):
            self._report("structure", "the file header", "has non-zero reserved bytes", FILE_HEADER - 4)
        expected = layout.FILE_FINAL | layout.FILE_PROVENANCE | (layout.FILE_SIGNED if self._signed else 0)
        if header.flags != expected:
            self._report(
                "structure", "the file header", f"has flags {header.flags:#x} instead of {expected:#x}", 8
            )
        did = header.did.rstrip(b"\0")
        did_text = did.decode("utf-8", "replace")
        if not did:
            self._report("structure", "the file header", "names no agent", 60)
        elif not (did_text.startswith(layout.DID_PREFIX) and did_text.isascii() and did_text.isprintable()):
            self._report(UNUSUAL, "the file header", f"names its agent {did_text!r}", 60)
        if header.modified < header.created:
            self._report("structure", "the file header", "was modified before it was created", 20)
        field = doc.header_raw[SIGNED_PART : SIGNED_PART + layout.SIGNATURE_FIELD]
        if not self._signed:
            self._report(UNSIGNED, "the file", "is not signed: anyone could have written or changed it", 8)
            if field != layout.NO_SIGNATURE:
                self._report("signature", "the file header", "is unsigned but holds a signature", SIGNED_PART)
            if doc.security.get("public_key") != "" or doc.security.get("key_algorithm") != "none":
                self._report(
                    "signature", "the security section", "names a key in an unsigned file", header.security_at
                )
            return
        self._check_security()
        self._check_signature("the file header", field, doc.header_raw[:SIGNED_PART], SIGNED_PART)

    def _check_signature(self, where: str, field: bytes, message: bytes | memoryview, at: int) -> None:
        raw = layout.raw_signature(field)
        if raw is None:
            self._report("signature", where, "has a malformed signature field", at)
        elif self._key is not None and not verify_signature(self._key, raw, message):
            self._report("signature", where, "was not signed by the key that the file names", at)

    def _check_security(self) -> None:
        at = self._doc.header.security_at
        security = self._doc.security
        if self._key is None:
            self._report("signature", "the security section", "names no Ed25519 key", at)
        for name in ("key_algorithm", "signature_algorithm"):
            if security.get(name) != "Ed25519":
                self._report("signature", "the security section", f"has a {name} other than Ed25519", at)
        signer = security.get("signer_id")
        did = security.get("signer_did")
        if type(signer) is not str or type(did) is not str:
            self._report("signature", "the security section", "does not name its signer", at)
        elif did != did_of(signer):
            self._report(UNUSUAL, "the security section", f"names its signer {signer!r} and {did!r}", at)
        if type(security.get("signed_at")) is not int:
            self._report("signature", "the security section", "does not say when it was signed", at)

    def _check_index(self) -> None:
        doc = self._doc
        expected = self._prefix.index + b"".join(block.index_entry for _, block in self._blocks)
        if doc.index != expected:
            position = next(i for i in range(len(expected)) if doc.index[i] != expected[i])
            number = position // layout.INDEX_ENTRY
            self._report(
                "index", f"index entry {number}", "does not match the block", doc.header.index_at + position
            )

    def _check_chain(self) -> None:
        previous = self._prefix.blocks.last_hash
        tree = self._prefix.blocks.tree.copy()
        for number, block in self._blocks:
            where = f"block {number}"
            if block.previous != previous:
                self._report("chain", where, "does not follow the block before it", block.offset + 40)
            previous = block.content_hash
            tree.add(previous)
            if block.kind not in TYPES:
                self._report(
                    UNUSUAL,
                    where,
                    f"is of type {block.kind!r}, which the format does not define",
                    block.offset + 4,
                )
            if block.version != 1 or any(block.reserved):
                self._report(
                    "structure", where, "has an unknown version or non-zero reserved bytes", block.offset
                )
            expected = layout.BLOCK_IMMUTABLE | (layout.BLOCK_SIGNED if self._signed else 0)
            if block.flags != expected:
                what = f"has flags {block.flags:#x} instead of {expected:#x}"
                self._report("structure", where, what, block.offset + 8)
            if not self._signed and block.signature != layout.NO_SIGNATURE:
                self._report("signature", where, "is unsigned but holds a signature", block.offset + 104)
        if tree.root != self._doc.header.root:
            self._report("root", "the file header", "has a Merkle root that does not match the blocks", 152)

    def _check_lineage(self) -> None:
        doc = self._doc
        try:
            self._summary = doc.summarize(self._prefix.blocks)
        except ValueError as error:
            self._report("lineage", "a lineage block", f"cannot be read: {error}", FILE_HEADER)
            return
        last_known = max(len(self._prefix.blocks.versions) - 1, 0)
        versions = self._summary.versions[last_known:]
        for (_, before), (number, version) in pairwise(versions):
            linked = version.parent == before.root and version.fence >= before.fence
            if not linked or (version.name, version.sequence) != (before.name, before.sequence + 1):
                what = f"claims version {version.sequence} of {version.name!r}, which does not follow the one before it"
                self._report("lineage", f"block {number}", what, doc.blocks[number].offset)
        if versions and versions[-1][0] != len(doc.blocks) - 1:
            at = doc.blocks[versions[-1][0] + 1].offset
            self._report("lineage", "the file", "has blocks that belong to no version", at)

    # ---- bytes ----

    def _check_footer(self) -> None:
        doc = self._doc
        named = layout.footer_digest(self._doc.footer)
        at = doc.source.size - FOOTER
        if doc.footer != layout.pack_footer(doc.source.size, named):
            self._report("footer", "the footer", "does not end a file of this size", at)
        if named != digest(doc):
            self._report(
                "footer", "the footer", "has a hash that does not match the bytes before it", at + 12
            )

    def _check_contents(self) -> None:
        doc = self._doc
        for number, block in self._blocks:
            at = block.offset + block.size - block.metadata_size
            constants = set[str]()
            try:
                parse_metadata(doc.metadata(block), constant=constants.add)
            except ValueError as error:
                self._report("structure", f"block {number}", f"has metadata that cannot be read: {error}", at)
            if constants:
                self._report(
                    UNUSUAL, f"block {number}", f"has {' and '.join(sorted(constants))} in its metadata", at
                )
        self._check_hashes()

    def _check_signatures(self, numbers: Sequence[int]) -> None:
        for number in numbers:
            block = self._doc.blocks[number]
            where = f"block {number}"
            at = block.offset + layout.BLOCK_SIGNATURE_OFFSET
            with self._doc.source.message(block.signed_header, block.data_at, block.body_size) as message:
                self._check_signature(where, block.signature, message, at)

    def _check_provenance(self) -> list[dict[str, Any]]:
        """Check the provenance except for the signatures of its entries. Return the entries."""
        doc = self._doc
        at = self._doc.header.provenance_at
        try:
            entries = provenance.parse_after(doc.provenance, self._prefix.provenance_size)
        except ValueError as error:
            self._report("provenance", "the provenance", f"cannot be read: {error}", at)
            return []
        for position, message in provenance.chain_errors(entries, doc, self._prefix):
            self._report("provenance", f"provenance entry {position}", message, at)
        signer = [doc.security.get(name) for name in ("signer_id", "signer_did")]
        last = entries[-1] if entries else self._prefix.last_entry
        self._last_entry = last
        if last is not None and self._signed and [last["agent_id"], last["agent_did"]] != signer:
            self._report("provenance", "the last provenance entry", "was not made by the signer", at)
        return entries

    def _check_entries(self, entries: Sequence[dict[str, Any]]) -> None:
        for entry in entries:
            if not self._entry_signed(entry):
                where = f"provenance entry {entry['chain_position']}"
                self._report("provenance", where, "has no valid signature", self._doc.header.provenance_at)

    def _entry_signed(self, entry: dict[str, Any]) -> bool:
        if not self._signed:
            return not entry["signature"]
        return self._key is not None and provenance.signed_by(entry, self._key)

    def _report(self, kind: str, where: str, what: str, offset: int) -> None:
        (self.unusual if kind == UNUSUAL else self._findings).append(Finding(kind, where, what, offset))


def digest(doc: ParsedFile) -> bytes:
    """SHA-256 of every byte before the footer.

    Block headers are taken from the parsed copies: another thread that verifies a large block in place may be
    overwriting them in memory.
    """
    source = doc.source
    end = doc.source.size - FOOTER
    sha = hashlib.sha256(doc.header_raw)
    if all(block.size <= JOINED_UP_TO for block in doc.blocks):
        sha.update(source.view(FILE_HEADER, end - FILE_HEADER))
        return sha.digest()
    for block in doc.blocks:
        sha.update(block.header)
        sha.update(source.view(block.data_at, block.body_size))
    sha.update(source.view(doc.header.provenance_at, end - doc.header.provenance_at))
    return sha.digest()


def untrusted(
    trust: TrustSet | None,
    key: bytes | None,
    certificate: bytes | None,
    offset: int = 0,
    signer_label: str = "",
) -> list[Finding]:
    """Return a finding if `trust` is given and does not trust the key with this certificate."""
    if trust is None or (key is not None and trust.trusts(key, certificate)):
        return []
    name = "no key" if key is None else f"{signer_label}key {key.hex()[:16]}…"
    what = f"was signed by {name}, which this reader does not trust: {trust.advice(certificate)}"
    return [Finding(UNTRUSTED, "the file", what, offset)]


def raise_for(findings: Sequence[Finding], path: str, public_key: bytes | None) -> None:
    """Raise the error for the worst finding, if there is one: ArtifactCorrupt, Unsigned or UntrustedSigner."""
    if not findings:
        return
    name = path or "the artifact"
    damage = [finding for finding in findings if finding.kind not in (UNSIGNED, UNTRUSTED)]
    if damage:
        more = f" and {len(damage) - 1} more" if len(damage) > 1 else ""
        message = f"{name} must not be used: {damage[0]}{more}; restore it from a replica or a copy"
        raise ArtifactCorrupt(message, path=path, findings=tuple(map(str, damage[:20])))
    if any(finding.kind == UNSIGNED for finding in findings):
        raise Unsigned(
            f"{name} is not signed, so anyone could have changed it; have its author sign it", path=path
        )
    signer = "" if public_key is None else public_key.hex()
    raise UntrustedSigner(f"{name}: {findings[0].what}", path=path, signer=signer)
