"""`add_value`: values of the codec in signed artifacts."""

from __future__ import annotations

import datetime
from decimal import Decimal
from pathlib import Path

import numpy as np
import pytest

import laila
from laila.artifacts import Artifact
from laila.artifacts.items.contents import CONTENT_TYPE, VALUE
from laila.cli.main import main
from laila.errors import Corrupt, Denied, UnsupportedType


def reloaded(artifact: Artifact) -> Artifact:
    return Artifact.from_bytes(artifact.to_bytes())


@pytest.mark.parametrize(
    "value", [None, b"", "text", {1: (2, {3})}, Decimal("1.50"), datetime.date(2020, 2, 29)]
)
def test_a_value_keeps_its_type(value: object) -> None:
    artifact = Artifact()
    artifact.add_binary(b"not a value")
    item_id = artifact.add_value(value, "Title", {"step": 1})
    loaded = reloaded(artifact)
    assert repr(artifact.values) == repr(loaded.values) == repr([value])
    (item,) = loaded.search("title")
    assert (item["type"], item["id"], item["content"], item["metadata"]["step"]) == (
        "value",
        item_id,
        value,
        1,
    )


def test_an_array_shares_no_memory_with_the_artifact() -> None:
    artifact, array = Artifact(), np.ones(200_000)
    artifact.add_text("odd")
    artifact.add_value(array)
    array[:] = 2
    loaded = reloaded(artifact)
    (first,) = loaded.values
    assert first.flags.aligned
    first[:] = 3
    assert (loaded.values[0] == 1).all()


def test_encryption_hides_the_value_and_its_type() -> None:
    secret = laila.new_secret()
    artifact = Artifact(secret=secret)
    artifact.add_value(frozenset({"confidential"}))
    data = artifact.to_bytes()
    assert b"confidential" not in data
    assert b"frozenset" not in data
    with pytest.raises(Denied):
        _ = Artifact.from_bytes(data).values
    assert Artifact.from_bytes(data).unlock(secret).values == [{"confidential"}]


def test_an_unsupported_value_adds_nothing() -> None:
    artifact = Artifact()
    with pytest.raises(UnsupportedType, match="model"):
        artifact.add_value({"model": object()})
    assert not artifact.changed


def test_listings_decode_nothing(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    artifact = Artifact()
    artifact.add_text("readable")
    artifact.add_value(np.ones(3), title="Weights")
    artifact.add_binary(b"junk", metadata={CONTENT_TYPE: VALUE})
    saved = artifact.save(tmp_path / "a.maif")
    with pytest.raises(Corrupt, match="item 2"):
        artifact.get_content_list()
    assert artifact.texts == [artifact.search("readable")[0]["text"]] == ["readable"]
    assert "2 value" in artifact.summary()
    assert artifact.file_info["text_count"] == 1
    assert main(["artifact", "show", saved.path]) == 0
    (row,) = (line.split() for line in capsys.readouterr().out.splitlines() if "Weights" in line)
    assert (row[1], row[-1]) == ("value", "ndarray")


def test_both_stores_keep_values(tmp_path: Path) -> None:
    artifact, array = Artifact(), np.arange(50_000, dtype="int32").reshape(5, -1)
    artifact.add_value(array)
    with (
        laila.SharedArtifactStore(tmp_path / "shared") as shared,
        laila.ReplicatedStore([tmp_path / name for name in "abc"]) as replicated,
    ):
        shared.save("weights", artifact.copy())
        replicated.save("weights", artifact.copy())
        for store in (shared, replicated):
            np.testing.assert_array_equal(store.load("weights").values[0], array, strict=True)
