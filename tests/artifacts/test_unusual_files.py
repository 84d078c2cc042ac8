"""What public MAIF programs write and laila does not: it is read, named as unusual, and taken over by a copy.

The files in `unusual/` were written by the public library, whose own reader verifies them.
"""

from __future__ import annotations

import hashlib
import math
import struct
import uuid
from pathlib import Path
from typing import Any

import pytest

from laila.artifacts import create_maif, layout, load_maif
from laila.artifacts.artifact import Artifact
from laila.artifacts.file_writer import FileIdentity
from laila.artifacts.items import contents
from laila.cli.main import main
from laila.errors import BadValue

HERE = Path(__file__).parent / "unusual"


def test_an_agent_of_another_did_method(tmp_path: Path) -> None:
    artifact = load_maif(HERE / "did.maif")
    assert artifact.check() == []
    assert artifact.agent_id == artifact.signer_id == "reporter"
    (item,) = artifact.get_content_list()
    assert math.isnan(item["metadata"]["score"])
    assert item["metadata"]["most"] == math.inf
    output = " ".join(map(str, artifact.unusual))
    assert "did:key:z6Mk" in output
    assert "Infinity and NaN" in output
    taken_over(artifact, "reporter", tmp_path)


def test_an_agent_and_a_block_type_beyond_the_format(tmp_path: Path) -> None:
    artifact = load_maif(HERE / "agent.maif")
    assert artifact.check() == []
    assert artifact.agent_id == "Zoë's café"
    items = artifact.get_content_list()
    assert [(item["type"], item["title"]) for item in items] == [("text", "x"), ("unknown", "model")]
    assert items[1]["content"] == b"\1\2"
    assert "MODL" in " ".join(map(str, artifact.unusual))
    taken_over(artifact, "Zoe's cafe", tmp_path)


def taken_over(artifact: Artifact, agent_id: str, tmp_path: Path) -> None:
    """By a copy, and only by one: a new version would name the agent in another way than its first one."""
    items = artifact.copy()
    items.save(tmp_path / "copy.maif")
    copy = load_maif(tmp_path / "copy.maif")
    assert copy.verify()
    assert copy.agent_id == agent_id
    assert len(copy.get_content_list()) == len(artifact.get_content_list())
    artifact.add_text("more")
    with pytest.raises(BadValue, match=r"copy\(\)"):
        artifact.save(tmp_path / "changed.maif")
    assert not (tmp_path / "changed.maif").exists()


def test_much_metadata(monkeypatch: pytest.MonkeyPatch) -> None:
    """Public programs know no limit; what laila writes stays under its own."""
    artifact = create_maif("reporter")
    with monkeypatch.context() as patched:
        patched.setattr(contents, "MAX_METADATA", 8 << 20)
        artifact.add_text("one", metadata={"words": "w" * 5_000_000})
    loaded = Artifact.from_bytes(artifact.to_bytes())
    assert loaded.verify()
    assert len(loaded.get_content_list()[0]["metadata"]["words"]) == 5_000_000


def test_a_usual_file_has_nothing_unusual() -> None:
    artifact = create_maif("reporter")
    artifact.add_text("one")
    assert Artifact.from_bytes(artifact.to_bytes()).unusual == []


def test_the_signer_cannot_be_renamed() -> None:
    """The section that names the signer is not signed: what counts is that the signed provenance names the same."""
    data = bytearray((HERE / "did.maif").read_bytes())
    at = data.rindex(b'"signer_id": "reporter"')
    data[at : at + 23] = b'"signer_id": "somebody"'
    data[-36:-4] = hashlib.sha256(data[:-48]).digest()
    assert struct.unpack(">Q", data[-44:-36]) == (len(data),)
    findings = Artifact.from_bytes(data).check()
    assert ["not made by the signer" in finding.what for finding in findings] == [True]


def test_the_command_says_what_is_unusual(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["artifact", "verify", str(HERE / "did.maif")]) == 0
    output = capsys.readouterr().out
    assert output.startswith("GOOD")
    assert "unusual, but readable:" in output


@pytest.mark.parametrize(
    "name", ["\N{WOMAN}\u200d\N{PERSONAL COMPUTER} coder", "Zoë\u00a0K.", "山田\u3000太郎", "a\nb"]
)
def test_agents_with_characters_that_are_not_printable(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(layout, "did_field", lambda agent: f"did:maif:{agent}".encode()[:64].ljust(64, b"\0"))
    made = Artifact(FileIdentity(name, uuid.uuid4().bytes, uuid.uuid4().bytes, 1))
    made.add_text("text")
    artifact = Artifact.from_bytes(made.to_bytes())
    assert artifact.check() == []
    assert artifact.agent_id == name
    assert artifact.unusual
    monkeypatch.undo()
    assert Artifact.from_bytes(artifact.copy().to_bytes()).verify()


def test_metadata_that_could_not_be_read_again_is_not_written() -> None:
    deep: dict[str, Any] = {}
    for _ in range(70):
        deep = {"a": [deep]}
    with pytest.raises(BadValue, match="nested"):
        create_maif("reporter").add_text("text", metadata=deep)
