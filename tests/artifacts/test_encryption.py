"""Encrypted items: nothing of them is in the file, every reader verifies it, and only the key reads them."""

from __future__ import annotations

import json
import tempfile
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from laila import SharedArtifactStore
from laila.artifacts import Artifact, create_maif, default_identity, load_maif
from laila.artifacts.items import encryption
from laila.cli.main import main
from laila.errors import ArtifactCorrupt, BadConfig, BadValue, Denied, WeakSecret
from laila.system.files.mounts import Mount
from laila.trust.secret import new_secret
from tests.artifacts import independent

PNG = Path(__file__).parent / "media" / "image.png"


def test_every_kind_is_hidden_with_its_title_and_metadata() -> None:
    artifact = create_maif("agent")
    artifact.add_text("hidden text", "hidden title", {"hidden key": 1}, encrypt=True)
    artifact.add_json(["hidden json"], encrypt=True)
    artifact.add_binary(b"hidden bytes", encrypt=True)
    artifact.add_image(PNG, encrypt=True)
    artifact.add_video(b"hidden video", encrypt=True)
    artifact.add_embeddings([[1.0] * 99], model_name="hidden model", compress=True, encrypt=True)
    artifact.add_multimodal({"text": "hidden part", "hidden": 1}, encrypt=True)
    artifact.add_text("open text")
    data = artifact.to_bytes()
    assert [word for word in (b"hidden", b"image", b"IHDR", b"open text") if word in data] == [b"open text"]
    assert [kind for kind, _ in independent.verify(data)] == [b"BINA"] * 8 + [b"TEXT"]
    loaded = Artifact.from_bytes(data)
    items = loaded.get_content_list()
    assert (
        " ".join(item["type"] for item in items) == "text json binary image video embeddings text json text"
    )
    assert items[0]["metadata"] == {"hidden key": 1, "title": "hidden title"}
    assert (items[3]["content"], items[5]["content"].tolist()) == (PNG.read_bytes(), [[1.0] * 99])
    assert [item["text"] for item in loaded.search("title")] == ["hidden text"]
    report = {"privacy_enabled": False, "total_blocks": 9, "encrypted_blocks": 8, "cipher": "AES-256-GCM"}
    assert loaded.get_privacy_report() == report


@pytest.mark.parametrize("origin", ["secret", "identity"])
def test_the_bytes_are_those_of_the_page(origin: str) -> None:
    """Decrypted with nothing but docs/internals/maif.md. A change here makes existing files unreadable."""
    secret = new_secret() if origin == "secret" else None
    artifact = create_maif("agent", secret=secret) if secret else create_maif("agent", True)
    artifact.add_text("same", "T")
    artifact.add_text("same", "T")
    mark, (_, one), (_, two) = independent.verify(artifact.to_bytes())
    source = secret.encode() if secret else default_identity().key.private_bytes_raw()
    derived = HKDF(SHA256(), 40, b"laila items, version 1", origin.encode()).derive(source)
    assert mark == (b"META", derived[32:].hex().encode())
    assert one[:12] != two[:12]
    plain = AESGCM(derived[:32]).decrypt(one[:12], one[12:], b"laila items, version 1")
    assert plain == b'TEXT\0\0\0\x0e{"title": "T"}same'
    assert [block["metadata"] for block in artifact.blocks[:2]] == [
        {"type": "laila.private"},
        {"cipher": "AES-256-GCM", "key_id": derived[32:].hex(), "type": "laila.encrypted"},
    ]


def test_a_private_artifact_stays_private_when_it_is_loaded_or_copied() -> None:
    secret = new_secret()
    empty = create_maif("agent", secret=secret).to_bytes()
    for artifact in (
        Artifact.from_bytes(empty).unlock(secret),
        Artifact.from_bytes(empty).unlock(secret).copy(),
    ):
        artifact.add_text("hidden")
        artifact.add_text("open", encrypt=False)
        data = artifact.to_bytes()
        assert (b"hidden" in data, b"open" in data, secret.encode() in data) == (False, True, False)
        assert [(item["index"], item["text"]) for item in artifact.get_content_list()] == [
            (0, "hidden"),
            (1, "open"),
        ]
        assert artifact.get_privacy_report()["privacy_enabled"]


def test_nothing_is_stored_in_the_open_after_a_secret_was_given(tmp_path: Path) -> None:
    secret, plain = new_secret(), create_maif("agent")
    plain.add_text("open")
    with SharedArtifactStore(str(tmp_path / "shared"), str(tmp_path / "cache")) as store:
        store.save("replaced", plain)  # as when another writer replaces a private artifact
        for name, texts in (("new", ["hidden"]), ("replaced", ["open", "hidden"])):
            with store.edit(name, create=True) as edited:
                edited.unlock(secret).add_text("hidden")
            assert b"hidden" not in (tmp_path / "shared" / f"{name}.maif").read_bytes()
            assert store.load(name).unlock(secret).texts == texts
        with pytest.raises(Denied):
            store.add("new", "would be open")


def test_a_secret_never_selects_the_key_of_the_identity() -> None:
    secret = new_secret()
    for call in (
        lambda: Artifact("agent", secret),
        lambda: create_maif("agent").add_text("x", encrypt=secret),
        lambda: create_maif("agent", False, secret=secret),  # the file would not name its key
    ):
        with pytest.raises(BadValue, match="a secret") as refused:
            call()
        assert secret not in str(refused.value)
    artifact = create_maif("agent", enable_privacy=True).unlock(secret)
    artifact.add_text("hidden")
    assert Artifact.from_bytes(artifact.to_bytes()).unlock(secret).texts == ["hidden"]


@pytest.mark.parametrize("private", [True, False])
def test_another_user_verifies_but_neither_reads_nor_adds_a_second_key(
    private: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    artifact = create_maif("agent", private)
    artifact.add_text("hidden", encrypt=True)
    artifact.save(tmp_path / "a.maif")
    with monkeypatch.context() as other:
        other.setenv("LAILA_STATE_DIR", str(tmp_path / "other"))
        loaded = load_maif(tmp_path / "a.maif")
        assert loaded.verify()
        for call in (
            loaded.get_content_list,
            lambda: loaded.search("hidden"),
            lambda: loaded.add_text("more", encrypt=None if private else True),
            lambda: loaded.unlock(new_secret()),
        ):
            with pytest.raises(Denied, match=r"a\.maif is not encrypted with the key.*unlock\(secret\)"):
                call()
        assert [(item["type"], item["text"]) for item in loaded.get_content_list(decrypt=False)] == [
            ("encrypted", "")
        ]
        loaded.add_text("open", encrypt=False)
        loaded.save(tmp_path / "a.maif")
    assert load_maif(tmp_path / "a.maif").texts == ["hidden", "open"]


def test_a_weak_secret_is_refused() -> None:
    for secret in ("", "password", None):  # an unset variable must not turn encryption off
        with pytest.raises(WeakSecret):
            create_maif("agent", secret=secret)
    with pytest.raises(WeakSecret):
        create_maif("agent").unlock(None)  # an unset variable must not select the identity


def test_a_changed_ciphertext_is_found_also_under_a_new_signature() -> None:
    artifact = create_maif("agent")
    artifact.add_text("hidden", encrypt=True)
    (item,) = artifact.get_content_list(decrypt=False)
    data = item["content"]
    flipped = [data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :] for at in range(len(data))]
    for changed in (b"", data[:20], data[:-1], *flipped):
        forged = create_maif("agent")
        forged.add_binary(changed, metadata=item["metadata"])
        with pytest.raises(ArtifactCorrupt, match="changed after it was encrypted"):
            forged.get_content_list()


def test_an_item_over_the_limit_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(encryption, "MAX_ENCRYPTED", 100)
    with pytest.raises(BadValue, match="split the data"):
        create_maif("agent", True).add_binary(bytes(101))


def test_a_store_keeps_a_private_artifact_without_its_key(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    secret = new_secret()
    artifact = create_maif("agent", secret=secret)
    artifact.add_text("one", title="hidden")
    with SharedArtifactStore(str(tmp_path / "shared"), str(tmp_path / "cache")) as store:
        store.save("doc", artifact)
        path = f"{store.shared_path}/doc.maif"
        with pytest.raises(Denied):
            store.add("doc", "would be open")
        with store.edit("doc") as edited:
            edited.unlock(secret).add_text("two")
        assert store.load("doc").unlock(secret).texts == ["one", "two"]
    assert main(["artifact", "show", path, "--json"]) == 0
    assert [(item["type"], item["title"]) for item in json.loads(capsys.readouterr().out)["items"]] == [
        ("encrypted", "")
    ] * 2


def test_privacy_is_not_switched_on_by_an_assignment() -> None:
    """A plain attribute would take the value, and the items would stay open."""
    artifact = create_maif("agent")
    with pytest.raises(BadValue, match="enable_privacy=True"):
        artifact.enable_privacy = True
    assert (artifact.enable_privacy, create_maif("agent", True).enable_privacy) == (False, True)


@pytest.mark.parametrize(("fstype", "point"), [("tmpfs", "/tmp"), ("overlay", "/"), ("ext4", "/tmp")])  # noqa: S108
def test_nothing_is_encrypted_with_a_key_that_ends_with_its_container(fstype, point, monkeypatch) -> None:
    with tempfile.TemporaryDirectory(dir="/tmp") as state:
        monkeypatch.setenv("LAILA_STATE_DIR", state)
        mount = Mount(fstype, "source", (), "0:1", point=point)
        monkeypatch.setattr("laila.artifacts.items.encryption.mount_of", lambda path: mount)
        with pytest.raises(BadConfig, match="the key would be lost"):
            create_maif("clinic").add_text("private", encrypt=True)
        with_secret = create_maif("clinic", secret=new_secret())
        with_secret.add_text("private")
        assert with_secret.texts == ["private"]
