"""A delegation spares a node the signatures of versions, and lets nothing in that their writer did not send."""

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
from laila.common.secret import new_secret
from laila.errors import ArtifactCorrupt, BadValue, UntrustedSigner
from laila.peering.services import Caller
from laila.peering.transport.identity import Identity
from laila.stores.replicated.model.replica import ReplicaIdentity
from laila.stores.replicated.model.version_file import CHUNK, VersionFile
from laila.stores.replicated.remote import delegation
from laila.stores.replicated.remote.replica_service import ReplicaService
from laila.stores.replicated.storage.directory_replica import DirectoryReplica
from tests.stores.replicated.served_replica import ME, STORE, TRUST, bytes_of
from tests.stores.replicated.test_replica_service import PEER, ask, pending

SIGNER, OTHER = Signer(ME), Signer(Identity.ephemeral())
SECRET = new_secret()


@pytest.fixture
def service(tmp_path: Path) -> Iterator[ReplicaService]:
    trust = TrustSet([ME, OTHER], secret=SECRET)
    replica = DirectoryReplica(tmp_path / "replica", trust)
    replica.set_identity(ReplicaIdentity(STORE, "one"))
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


def signed(copy: VersionFile) -> bytes | None:
    return delegation.sign(copy, PEER.node_id)


def puts(service: ReplicaService, copies: Sequence[VersionFile], caller: Caller = PEER, **other: Any) -> Any:
    data = other.pop("data", b"".join(map(bytes_of, copies)))
    fields = {"do": "puts", "number": 0, "names": [copy.name for copy in copies]}
    fields |= {"infos": [copy.info.encode() for copy in copies], "delegations": list(map(signed, copies))}
    return service(caller, fields | other, [data]).fields["infos"]


@pytest.mark.parametrize("certified", [False, True])
def test_a_node_verifies_one_signature_for_all_puts_and_a_reader_all(
    service: ReplicaService, monkeypatch: pytest.MonkeyPatch, certified: bool
) -> None:
    signer = Signer.of(Identity.ephemeral(), SECRET) if certified else SIGNER
    copies = [written(name, signer) for name in "abc"]
    checked, public, me = [], signing._public, threading.get_ident()
    monkeypatch.setattr(signing, "_valid", set())
    monkeypatch.setattr(signing, "_public", lambda key: checked.append(threading.get_ident()) or public(key))
    for some in copies[:2], copies[2:]:
        assert puts(service, some) == [copy.info.encode() for copy in some]
    fetched = service.replica.fetch("a", 0)
    assert checked.count(me) == 1 + certified
    assert fetched is not None
    fetched.require(service.trust)
    assert checked.count(me) == 8 + certified
    assert service.counts["puts"] == 3


def test_nothing_is_taken_that_the_writer_has_not_sent(service: ReplicaService) -> None:
    good = [written(name) for name in "ab"]
    bad, data, proofs = [good[0], forged(good[1])], b"".join(map(bytes_of, good)), list(map(signed, good))
    for copies, changes in (
        (bad, {}),
        (bad, {"delegations": None}),
        (bad, {"delegations": [signed(written("b", OTHER))] * 2}),
        (bad, {"delegations": proofs, "caller": Caller("another-id", PEER.name)}),
        (bad, {"delegations": proofs, "caller": Caller(PEER.node_id, PEER.name, ("relayed-id", "x"))}),
        (good, {"data": data.replace(b"xxxx", b"xyxx", 1)}),
        (good, {"data": data[:-1] + b"\1"}),
    ):
        with pytest.raises(ArtifactCorrupt):
            puts(service, copies, **changes)
    for stranger in Signer(Identity.ephemeral()), Signer.of(Identity.ephemeral(), new_secret()):
        with pytest.raises(UntrustedSigner):
            puts(service, [written("a", stranger)])
    assert service.replica.stat("ab", 0) == [None, None]


def test_every_piece_of_a_large_copy_is_covered(service: ReplicaService) -> None:
    with written("a", size=2 * CHUNK + 99) as copy:

        def upload(wrong: int) -> Any:
            token = pending(service, copy)
            for at, piece in copy.chunks():
                data = bytes(piece).replace(b"xxxx", b"xyxx", at == wrong)
                ask(service, "piece", data, upload=token, at=at)
            return ask(service, "end", upload=token, number=0, delegation=signed(copy))

        for at in (0, CHUNK, 2 * CHUNK):
            with pytest.raises(ArtifactCorrupt):
                upload(at)
        assert upload(-1) == {"info": copy.info.encode()}


def test_names_versions_and_bytes_must_belong_together(service: ReplicaService) -> None:
    copies = [written(name) for name in "ab"]
    for changes in (
        {"names": ["a"]},
        {"delegations": [None]},
        {"data": bytes_of(copies[0])},
        {"names": [], "infos": [], "data": b""},
    ):
        with pytest.raises(BadValue, match="do not match"):
            puts(service, copies, **changes)


def test_a_writer_signs_only_for_files_that_it_knows_to_be_valid(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def signs(artifact: Artifact) -> bool:
        artifact.add_text("more")
        return signed(VersionFile.encode("a", artifact, SIGNER, TRUST)) is not None

    data = bytes_of(written("a"))
    verified, loaded = Artifact.from_bytes(data, trust=TRUST), Artifact.from_bytes(data)
    for _ in range(2):
        assert signs(verified)
        assert not signs(loaded), "the signatures of its blocks were not verified"
    assert signed(VersionFile.of_bytes("a", data, TRUST)) is None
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
    if artifact.known_valid:
        assert Artifact.from_bytes(artifact.to_bytes(key=SIGNER)).check(TRUST) == []
