"""A process that has verified the beginning of a history does less work, and reaches the same verdicts."""

from __future__ import annotations

import itertools
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from laila.artifacts import Artifact, Signer, TrustSet, Version, layout, verification, verified_prefix
from laila.artifacts.file_writer import FileWriter
from laila.artifacts.input_buffer import InputBuffer
from laila.artifacts.items.contents import PendingBlock
from laila.artifacts.reading import read
from laila.artifacts.verification import Verification
from laila.artifacts.verified_prefix import MIN_VERSIONS, PrefixCache
from laila.errors import ArtifactError, UntrustedSigner
from laila.trust.identity import Identity
from tests.artifacts.forgery import sealed
from tests.support.effort import amount


def grown(data: bytes, signer: Signer) -> bytes:
    artifact = Artifact.from_bytes(data)
    artifact.add_text("addition")
    return artifact.to_bytes(key=signer)


def long_history(signer: Signer) -> bytes:
    artifact = Artifact()
    artifact.name_as("journal", sequence=1)
    data = artifact.to_bytes(key=signer)
    for _ in range(MIN_VERSIONS):
        data = grown(data, signer)
    return data


@pytest.fixture
def known(signer: Signer) -> bytes:
    """A file that this process has verified."""
    data = long_history(signer)
    assert Artifact.from_bytes(data).verify()
    return data


def blocks_checked(data: bytes) -> int:
    with mock.patch.object(verification, "content_hash", wraps=verification.content_hash) as counted:
        assert Artifact.from_bytes(data).verify()
    return counted.call_count


def test_only_new_blocks_are_checked_again(known: bytes, signer: Signer) -> None:
    assert blocks_checked(known) == 0
    newer = grown(known, signer)
    assert blocks_checked(newer) == 2
    newest = grown(grown(newer, signer), signer)
    assert blocks_checked(newest) == 4
    assert Artifact.from_bytes(newest).history == tuple(
        version for _, version in read(InputBuffer(newest)).versions()
    )


def test_forks_and_older_versions_have_their_own_history(known: bytes, signer: Signer) -> None:
    for data in (grown(known, signer), grown(known, signer), known):
        artifact = Artifact.from_bytes(data)
        assert artifact.history[-1] == artifact.version


def test_a_changed_byte_gets_the_findings_of_a_full_check(known: bytes, signer: Signer) -> None:
    newer, older = grown(known, signer), read(InputBuffer(known))
    seam = read(InputBuffer(newer)).header.provenance_at + 4 + len(older.provenance)
    for place in itertools.chain(range(0, len(newer), amount(173, 7)), range(seam - 3, seam + 3)):
        data = bytearray(newer)
        data[place] ^= 1 << place % 8
        try:
            document = read(InputBuffer(sealed(bytes(data))))
        except ArtifactError:
            continue
        assert Artifact.from_bytes(known).verify()
        assert verification.verify(document)[0] == Verification(document).run(), place


def test_trust_is_checked_every_time(known: bytes, stranger: Identity) -> None:
    with pytest.raises(UntrustedSigner):
        Artifact.from_bytes(known, trust=TrustSet([stranger]))


@pytest.mark.parametrize("wrong", [None, "signature", "lineage", "provenance"])
def test_a_signed_continuation_must_fit(
    known: bytes, signer: Signer, stranger: Identity, wrong: str | None
) -> None:
    old = Artifact.from_bytes(known)
    version = Version("journal", old.sequence + (2 if wrong == "lineage" else 1), old.root)
    identity = replace(old._identity, creator_id=bytes(16)) if wrong == "provenance" else old._identity
    block = PendingBlock(b"META", version.encode(), layout.LINEAGE, bytes(16), 1)
    key = Signer(stranger) if wrong == "signature" else signer
    data = FileWriter(identity, key, [block], read(InputBuffer(known))).to_bytes()
    for _ in range(2):
        kinds = {finding.kind for finding in Artifact.from_bytes(data).check()}
        assert wrong in kinds if wrong else not kinds


def test_a_mapped_file_that_changes_after_its_check_is_not_remembered(
    signer: Signer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    data, path = long_history(signer), tmp_path / "journal.maif"
    changed, run_jobs = sealed(data.replace(b"addition", b"ADDITION")), verification.run_jobs
    path.write_bytes(data)

    def change_afterwards(*jobs: Any, **options: Any) -> None:
        run_jobs(*jobs, **options)
        with path.open("r+b") as file:
            file.write(changed)

    monkeypatch.setattr(verification, "run_jobs", change_afterwards)
    assert Artifact.load(path, read_up_to=0).verify()
    assert not Artifact.from_bytes(changed).verify()


def test_the_oldest_prefix_is_evicted(signer: Signer, monkeypatch: pytest.MonkeyPatch) -> None:
    blocks = 2 * MIN_VERSIONS + 1
    monkeypatch.setattr(verification, "verified_prefixes", PrefixCache())
    monkeypatch.setattr(verified_prefix, "MAX_BLOCKS", 2 * blocks)
    a, b, c = (long_history(signer) for _ in range(3))
    assert [blocks_checked(data) for data in (a, b, a, c, a, b)] == [blocks, blocks, 0, blocks, 0, blocks]
