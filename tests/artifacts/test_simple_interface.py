"""`laila.maif` takes the arguments of the MAIF documentation and of the module `maif_api`, and ignores none of them."""

from __future__ import annotations

import io
import struct
import sys
import unicodedata
import zlib
from pathlib import Path
from typing import Any

import pytest

from laila import maif
from laila.artifacts.input_buffer import InputBuffer
from laila.artifacts.items import contents
from laila.errors import ArtifactCorrupt, BadConfig, BadValue, UnsupportedType
from laila.maif import (
    MAIF,
    TrustSet,
    UnsignedWarning,
    create_maif,
    load_maif,
    quick_multimodal_maif,
    quick_text_maif,
)
from laila.trust.identity import Identity
from tests.artifacts import independent

HERE = Path(__file__).parent
MEDIA = HERE / "media"
PNG, MP4 = MEDIA / "image.png", MEDIA / "video.mp4"


@pytest.fixture(autouse=True)
def in_own_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def stored(artifact: MAIF) -> list[dict[str, Any]]:
    """The items after a round trip through a file that the independent reader accepts."""
    data = artifact.to_bytes()
    independent.verify(data)
    return MAIF.from_bytes(data).get_content_list()


def test_arguments_have_the_names_and_places_of_both_versions() -> None:
    artifact = MAIF()
    artifact.add_text(content="a", metadata={"title": "A"})
    artifact.add_text("b", {"title": "B"})
    artifact.add_binary(b"c", name="C")
    artifact.add_image(path=str(PNG), title="D")
    artifact.add_image(image_path=str(PNG), metadata={"title": "E"})
    artifact.add_video(video_path=str(MP4), title="F")
    artifact.add_embeddings(embeddings=[[1.0]], title="G", model_name="mine")
    artifact.add_embeddings([[1.0]], {"title": "H"})
    saved = artifact.save(filepath="a.maif")
    assert f"{saved}" == "a.maif"
    loaded = MAIF.load(filepath=saved)
    items = loaded.get_content_list()
    assert "".join(item["title"] for item in items) == "ABCDEFGH"
    assert items[6]["metadata"]["model"] == "mine"
    assert (loaded.agent_id, loaded.texts) == ("default-agent", ["a", "b"])


def test_what_is_refused_says_what_to_do_and_adds_nothing() -> None:
    artifact = create_maif()
    for call, advice in (
        (lambda: artifact.add_text("x", anonymize=True), "remove personal data"),
        (lambda: artifact.add_multimodal({"text": "x"}, use_acam=True), "omit it"),
        (lambda: artifact.add_text(text="x", content="y"), "only one of them"),
        (lambda: artifact.add_text("x", "title", True), "options by keyword"),
        (lambda: artifact.add_text("x", {"a": 1}, {"b": 2}), "a title must be a string"),
        (lambda: artifact.add_multimodal("x"), "takes a mapping"),
        (lambda: artifact.add_image(b"no image", extract_metadata=True), "omit extract_metadata"),
        (lambda: setattr(artifact, "name", "x"), r"name_as\('x'"),
        (lambda: quick_text_maif("x", "a.maif", "who"), "title= or agent_id="),
        (lambda: create_maif("a.maif", texts="x"), "in a list"),
    ):
        with pytest.raises(BadValue, match=advice):
            call()
    assert not artifact.changed
    assert list(Path().iterdir()) == []
    artifact.add_text("x", anonymize=False, encrypt=False)
    assert artifact.texts == ["x"]


def test_create_maif_makes_an_artifact_or_writes_a_file() -> None:
    assert create_maif("x.maif").agent_id == "x.maif"
    assert create_maif(agent_id="x", enable_privacy=False).agent_id == "x"
    assert create_maif("x", True).get_privacy_report()["privacy_enabled"]
    assert list(Path().iterdir()) == []
    paths = [
        create_maif("a", ["one"], [[1, 2]], "me"),
        create_maif(output_path="b", texts=["one"], embeddings=[[1, 2]], agent_id="me"),
        quick_multimodal_maif(["one"], [[1, 2]], "c", "me"),
        quick_multimodal_maif(texts=["one"], embeddings=[[1, 2]], output_path="d", agent_id="me"),
        quick_multimodal_maif({"text": "one", "embeddings": [1, 2]}, "e", agent_id="me"),
    ]
    assert paths == list("abcde")
    for loaded in map(load_maif, paths):
        text, vectors = loaded.get_content_list()
        assert (loaded.verify(), loaded.agent_id) == (True, "me")
        assert (text["text"], vectors["content"].tolist()) == ("one", [[1, 2]])
    assert load_maif(create_maif("f", ["one"])).texts == ["one"]
    assert load_maif(create_maif("g", agent_id="me")).agent_id == "me"
    assert load_maif(create_maif(Path("h"))).texts == []
    for path in (quick_text_maif("x", "i", title="T"), quick_multimodal_maif({"text": "x"}, "j", "T")):
        assert [(item["title"], item["text"]) for item in load_maif(path).get_content_list()] == [("T", "x")]


def test_the_warning_about_an_unsigned_save_names_the_caller() -> None:
    for save in (lambda: MAIF().save("a.maif", sign=False), lambda: MAIF().to_bytes(sign=False)):
        with pytest.warns(UnsignedWarning) as warned:
            save()
        assert [warning.filename for warning in warned] == [__file__]


# The files in media/ were written by Pillow and FFmpeg: 48 by 32 pixels, the video 2 s long.
@pytest.mark.parametrize(
    ("kind", "name", "facts"),
    [
        ("image", "image.png", {"format": "PNG", "mime_type": "image/png"}),
        ("image", "baseline.jpg", {"format": "JPEG", "mime_type": "image/jpeg"}),
        ("video", "video.mp4", {"codec": "mpeg4", "duration": 2.0}),
    ],
)
def test_media_are_stored_whole_with_their_facts(kind: str, name: str, facts: dict[str, Any]) -> None:
    artifact, data = MAIF(), (MEDIA / name).read_bytes()
    for given in (str(MEDIA / name), data):
        getattr(artifact, f"add_{kind}")(given, extract_metadata=True)
    by_path, by_bytes = stored(artifact)
    assert (by_path["type"], by_path["content"]) == (kind, data)
    assert by_bytes["metadata"] == facts | {"width": 48, "height": 32}
    assert by_path["metadata"] == by_bytes["metadata"] | {"filename": name}


def test_extraction_is_off_by_default_and_can_be_overruled() -> None:
    artifact = MAIF()
    artifact.add_image(PNG)
    artifact.add_image(PNG.read_bytes(), metadata={"width": 1}, extract_metadata=True)
    off, overruled = (item["metadata"] for item in artifact.get_content_list())
    assert off == {"filename": "image.png"}
    assert overruled == {"format": "PNG", "mime_type": "image/png", "width": 1, "height": 32}
    with pytest.raises(FileNotFoundError):
        artifact.add_video("absent.mp4")
    with pytest.raises(BadValue, match="not a regular file"):
        artifact.add_video(str(MEDIA))


def test_extraction_refuses_other_formats_and_names_its_extra(monkeypatch: pytest.MonkeyPatch) -> None:
    from PIL import Image

    artifact, other = MAIF(), io.BytesIO()
    Image.new("RGB", (2, 2)).save(other, "PPM")  # both libraries could read it
    for add, module in ((artifact.add_image, "PIL.Image"), (artifact.add_video, "av")):
        for data in (other.getvalue(), b"", MP4.read_bytes()[:40]):
            with pytest.raises(BadValue, match="omit extract_metadata"):
                add(data, extract_metadata=True)
        monkeypatch.setitem(sys.modules, module, None)
        with pytest.raises(BadConfig, match=r"laila-kit\[media\]"):
            add(PNG, extract_metadata=True)
        add(PNG)
    assert len(stored(artifact)) == 2


def test_several_kinds_at_once_lose_no_key() -> None:
    artifact = MAIF()
    content = {"price": 3, "text": "Kettle", "image_path": str(PNG), "video_path": MP4, "embeddings": [1, 2]}
    first = artifact.add_multimodal(content | {"metadata": {"shop": 1}}, "Offer", {"year": 2})
    artifact.add_multimodal({"only": "data"})
    *items, other = stored(artifact)
    assert [item["type"] for item in items] == ["text", "image", "video", "embeddings", "json"]
    assert (items[0]["id"], items[0]["text"], items[4]["content"]) == (first, "Kettle", {"price": 3})
    assert items[3]["content"].tolist() == [[1, 2]]
    assert {(item["title"], item["metadata"]["shop"], item["metadata"]["year"]) for item in items} == {
        ("Offer", 1, 2)
    }
    assert len({item["metadata"]["multimodal"] for item in items}) == 1
    assert other["metadata"]["multimodal"] != items[0]["metadata"]["multimodal"]
    assert other["content"] == {"only": "data"}


def test_several_kinds_are_added_all_or_none() -> None:
    artifact = MAIF()
    artifact.add_text("before")
    with pytest.raises(FileNotFoundError):
        artifact.add_multimodal({"text": "x", "image_path": "absent.png"})
    assert artifact.texts == ["before"]


def test_embeddings_are_compressed_without_loss() -> None:
    import numpy as np

    usual = np.random.default_rng(1).normal(size=(50, 384)).astype(np.float32)
    for vectors, most in ((usual, 0.87), (np.zeros((200, 384), np.float16), 0.14)):
        artifact = MAIF()
        artifact.add_embeddings(vectors, compress=True)
        (item,) = stored(artifact)
        assert item["type"] == "embeddings"
        assert np.array_equal(item["content"], vectors)
        ((kind, data),) = independent.verify(artifact.to_bytes())
        assert kind == b"BINA", "other readers would take an EMBD block for float32"
        assert len(data) < most * 4 * vectors.size
        assert np.frombuffer(zlib.decompress(data), np.uint8).reshape(4, -1).T.tobytes() == bytes(
            item["content"]
        )


def test_embeddings_are_decompressed_only_when_they_are_returned(monkeypatch: pytest.MonkeyPatch) -> None:
    artifact = MAIF()
    artifact.add_embeddings([[0] * 999], title="vectors", compress=True)
    artifact.add_text("words")
    assert artifact.search("vectors")[0]["content"].shape == (1, 999)
    monkeypatch.delattr(zlib, "decompressobj")
    assert (artifact.texts, artifact.values, len(artifact.search("words"))) == (["words"], [], 1)


def test_embeddings_that_do_not_get_smaller_stay_as_they_are() -> None:
    artifact = MAIF()
    artifact.add_embeddings([[1, 2]], compress=True)
    assert independent.verify(artifact.to_bytes()) == [(b"EMBD", struct.pack("<2f", 1, 2))]


def test_bytes_that_only_claim_to_be_compressed_embeddings_stay_bytes() -> None:
    wrong = [
        b"",
        b"no zlib",
        zlib.compress(b"odd"),
        zlib.compress(b"four")[:-2],
        zlib.compress(bytes(40_000)),
    ]
    artifact = MAIF()
    for data in wrong:
        artifact.add_binary(data, metadata={"content_type": contents.COMPRESSED, "dimensions": 1})
    assert [(item["type"], item["content"]) for item in stored(artifact)] == [
        ("binary", data) for data in wrong
    ]


def found(texts: list[str], query: str, top_k: int = 5) -> list[int]:
    artifact = MAIF()
    for text in texts:
        artifact.add_text(text)
    return [item["index"] for item in artifact.search(query, top_k=top_k)]


def test_search_prefers_rare_words_repeats_and_short_texts() -> None:
    assert found(["the cat", "the dog", "a fox", "the owl"], "the fox") == [2, 0, 1, 3]
    assert found(["fox owl", "fox fox"], "fox") == [1, 0]
    assert found(["fox in a long sentence", "fox", "owl"], "fox") == [1, 0]
    assert found(["fox in a long sentence", "fox"], "fox", top_k=1) == [1]
    assert found(["fox"], "owl") == found(["fox"], "") == found([], "fox") == found(["fox"], "fox", 0) == []


def test_the_score_is_bm25() -> None:
    artifact = MAIF()
    artifact.add_text("fox fox owl")
    artifact.add_text("cat")
    # ln(1 + 1.5 / 1.5) * 2 * 2.2 / (2 + 1.2 * (0.25 + 0.75 * 3 / 2))
    assert [item["score"] for item in artifact.search("fox")] == [pytest.approx(0.83557, abs=1e-5)]


def test_search_ignores_case_and_plurals_only() -> None:
    same = "policy POLICIES, key keys, cache caches, batch batches, movie movies, class classes"
    same += ", Straße STRASSE, 東京 東京都"
    for one, other in map(str.split, same.split(", ")):
        assert found([one], other) == found([other], one) == [0], one
    assert found(["not", "car", "catalog", "i"], "notes care cat is") == []
    assert found(["कुत्ता बड़ा है।", "यह किताब।"], "किताब") == [1]


def test_search_normalizes_a_long_text_in_pieces(monkeypatch: pytest.MonkeyPatch) -> None:
    sizes, normalize = [], unicodedata.normalize
    monkeypatch.setattr(
        unicodedata, "normalize", lambda form, text: sizes.append(len(text)) or normalize(form, text)
    )
    assert found(["a " * 126 + "cafe\u0301", "ü" * 1000], "café " + "ü" * 1000) == [1, 0]
    assert max(sizes) == 256


def test_search_covers_titles_and_json_before_and_after_a_save() -> None:
    artifact = MAIF()
    artifact.add_image(PNG, title="Harbour")
    artifact.add_json({"tags": ["one\nharbour", None], "count": 42})
    artifact.add_binary(b"harbour")
    for searched in (artifact, MAIF.from_bytes(artifact.to_bytes())):
        assert [item["type"] for item in searched.search("harbour")] == ["image", "json"]
        assert [item["index"] for item in searched.search("42")] == [1]
    with pytest.raises(UnsupportedType, match="vectors"):
        artifact.search([0.1, 0.2])
    with pytest.raises(BadValue, match="top_k"):
        artifact.search("x", top_k=-1)


def test_a_public_file_is_described() -> None:
    loaded = load_maif(HERE / "samples" / "sample_multimodal.maif")
    info, blocks = loaded.file_info, loaded.blocks
    counts = [info[f"{name}_count"] for name in ("text", "embedding", "binary", "block")]
    assert counts == [1, 1, 3, 5]
    assert (info["version"], info["is_signed"], info["is_finalized"]) == ("2.1", True, True)
    assert (info["agent_did"], info["merkle_root"]) == ("did:maif:sample-multimodal-agent", loaded.root)
    assert (blocks[0]["type"], blocks[0]["metadata"]["language"]) == (0x54455854, "en")
    assert [block["hash"] for block in blocks] == [entry["block_hash"] for entry in loaded.provenance[1:-1]]
    assert loaded.summary().endswith(", signed\nItems: 1 text, 1 audio, 1 video, 1 image, 1 embeddings")
    assert (MAIF().blocks, MAIF("x").summary()) == ([], "Agent: x\nItems: none")


def test_bytes_of_embeddings_without_dimensions_are_not_counted_as_vectors() -> None:
    artifact = MAIF()
    artifact._add(b"EMBD", InputBuffer(bytes(400)), b"{}")  # as another program may write it
    artifact.add_embeddings([[1], [2]])
    assert artifact.file_info["embedding_count"] == 2


def test_a_changed_unsigned_or_foreign_file_fails_verification(stranger: Identity) -> None:
    artifact = MAIF()
    artifact.add_text("honest")
    data = artifact.to_bytes()
    assert artifact.verify()
    artifact.add_text("not saved yet")
    assert not MAIF.from_bytes(data).verify(TrustSet([stranger]))
    changed = MAIF.from_bytes(data.replace(b"honest", b"forged"))
    assert not changed.verify()
    for read in (lambda: changed.texts, lambda: changed.blocks, lambda: changed.search("x"), changed.summary):
        with pytest.raises(ArtifactCorrupt):
            read()
    with pytest.warns(UnsignedWarning):
        assert not MAIF.from_bytes(artifact.to_bytes(sign=False)).verify()


def test_the_page_names_every_function() -> None:
    page = (HERE.parents[1] / "docs/reference/coming-from.md").read_text(encoding="utf-8")
    assert [name for name in maif.__all__ if name not in page] == []
