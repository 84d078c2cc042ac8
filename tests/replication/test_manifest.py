"""A manifest spares a node the signatures of versions, and lets nothing in that their writer did not write."""

from __future__ import annotations

import hashlib
import threading
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from laila.artifacts import Artifact, Signer, TrustSet, contents, create_maif, signing
from laila.artifacts.input_buffer import InputBuffer
from laila.errors import ArtifactCorrupt, BadValue, UntrustedSigner
from laila.peering.transport.identity import Identity
from laila.stores.replicated import manifest
from laila.stores.replicated.directory_replica import DirectoryReplica
from laila.stores.replicated.replica import ReplicaIdentity
from laila.stores.replicated.replica_service import ReplicaService
from laila.stores.replicated.version_file import CHUNK, VersionFile
from tests.replication.served_replica import ME, STORE, TRUST, bytes_of
from tests.replication.test_replica_service import ask, begun

SIGNER, OTHER = Signer(ME), Signer(Identity.ephemeral())


@pytest.fixture
def service(tmp_path: Path) -> Iterator[ReplicaService]:
    trust = TRUST.with_keys(OTHER)
    replica = DirectoryReplica(tmp_path / "replica", trust)
    replica.mark(ReplicaIdentity(STORE, "one"))
    found = ReplicaService(replica, trust)
    yield found
    found.close()
    replica.close()


def written(name: str, signer: Signer = SIGNER, size: int = 500) -> VersionFile:
    artifact = create_maif("writer")
    artifact.add_text("x" * size)
    artifact.name_as(name, sequence=1)
    return VersionFile.encode(name, artifact, signer, TrustSet([signer]))


def forged(copy: VersionFile) -> VersionFile:
    """Other content under the same signatures, with a footer that fits."""
    data = bytes_of(copy).replace(b"xxxx", b"yyyy")
    return VersionFile.of_bytes(copy.name, data[:-36] + hashlib.sha256(data[:-48]).digest() + data[-4:], None)


def puts(
    service: ReplicaService, copies: Sequence[VersionFile], signature: bytes | None, **other: Any
) -> Any:
    data = other.pop("data", b"".join(map(bytes_of, copies)))
    words = {"names": [copy.name for copy in copies], "stands": [copy.stand.words() for copy in copies]}
    return ask(service, "puts", data, number=0, manifest=signature, **words | other)["stands"]


def test_a_node_verifies_one_signature_and_a_reader_all(
    service: ReplicaService, monkeypatch: pytest.MonkeyPatch
) -> None:
    copies = [written(name) for name in "abc"]
    checked, public, me = [], signing._public, threading.get_ident()
    monkeypatch.setattr(signing, "_public", lambda key: checked.append(threading.get_ident()) or public(key))
    assert puts(service, copies, manifest.sign(copies)) == [copy.stand.words() for copy in copies]
    fetched = service.replica.fetch("a", 0)
    assert checked.count(me) == 1
    assert fetched is not None
    fetched.require(service.trust)
    assert checked.count(me) == 8
    assert service.counts["puts"] == 3


def test_nothing_is_taken_that_the_writer_has_not_listed(service: ReplicaService) -> None:
    good = [written(name) for name in "ab"]
    signature, bad = manifest.sign(good), [good[0], forged(good[1])]
    data = b"".join(map(bytes_of, good))
    for copies, proof, changes in (
        (bad, signature, {}),
        (bad, None, {}),
        (bad, OTHER.sign(manifest._message(bad)), {}),
        (good, signature, {"data": data.replace(b"xxxx", b"xyxx", 1)}),
        (good, signature, {"data": data[:-1] + b"\1"}),
        ([good[0], forged(written("b", OTHER))], "by the first writer", {}),
    ):
        signed = SIGNER.sign(manifest._message(copies)) if isinstance(proof, str) else proof
        with pytest.raises(ArtifactCorrupt):
            puts(service, copies, signed, **changes)
    strange = [written("a", Signer(Identity.ephemeral()))]
    with pytest.raises(UntrustedSigner):
        puts(service, strange, manifest.sign(strange))
    assert service.replica.stat("ab", 0) == [None, None]


def test_every_piece_of_a_large_copy_is_covered(service: ReplicaService) -> None:
    with written("a", size=2 * CHUNK + 99) as copy:

        def upload(wrong: int) -> Any:
            token = begun(service, copy)
            for at, piece in copy.chunks():
                data = bytes(piece).replace(b"xxxx", b"xyxx", at == wrong)
                ask(service, "piece", data, upload=token, at=at)
            return ask(service, "end", upload=token, number=0, manifest=manifest.sign([copy]))

        for at in (0, CHUNK, 2 * CHUNK):
            with pytest.raises(ArtifactCorrupt):
                upload(at)
        assert upload(-1) == {"stand": copy.stand.words()}


def test_names_versions_and_bytes_must_belong_together(service: ReplicaService) -> None:
    copies = [written(name) for name in "ab"]
    for changes in (
        {"names": ["a"]},
        {"data": bytes_of(copies[0])},
        {"names": [], "stands": [], "data": b""},
    ):
        with pytest.raises(BadValue, match="do not belong together"):
            puts(service, copies, None, **changes)


def test_a_writer_signs_only_for_files_that_it_knows_to_be_valid(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def signs(artifact: Artifact) -> bool:
        artifact.add_text("more")
        return manifest.sign([VersionFile.encode("a", artifact, SIGNER, TRUST)]) is not None

    data = bytes_of(written("a"))
    assert signs(Artifact.from_bytes(data, trust=TRUST))
    assert not signs(Artifact.from_bytes(data)), "the signatures of its blocks were not verified"
    assert manifest.sign([VersionFile.of_bytes("a", data, TRUST)]) is None
    assert manifest.sign([written("a"), written("b", OTHER)]) is None
    (tmp_path / "file").write_bytes(data)
    assert not signs(Artifact.load(tmp_path / "file", trust=TRUST, read_up_to=0))
    monkeypatch.setattr(contents, "binary_data", lambda path: InputBuffer.open(path, read_up_to=0))
    artifact = create_maif("writer")
    artifact.add_binary(tmp_path / "file")
    assert not signs(artifact), "the mapped file may change while it is signed"


def test_metadata_that_no_reader_would_accept_is_refused() -> None:
    with pytest.raises(BadValue, match="twice"):
        create_maif("writer").add_text("x", metadata={"\U0001f600": 1, "\ud83d\ude00": 2})


PRINTABLE = st.characters(min_codepoint=32, max_codepoint=126)


@settings(max_examples=30, deadline=None)
@given(
    agent=st.text(PRINTABLE, min_size=1, max_size=55), metadata=st.dictionaries(st.text(), st.floats(0, 1))
)
@example(agent="{" * 55, metadata={})
def test_what_a_sound_artifact_writes_is_valid(agent: str, metadata: dict[str, float]) -> None:
    artifact = create_maif(agent)
    artifact.add_text("text", metadata=metadata)
    artifact.name_as("a", sequence=1)
    if artifact.sound:
        assert Artifact.from_bytes(artifact.to_bytes(key=SIGNER)).check(TRUST) == []
