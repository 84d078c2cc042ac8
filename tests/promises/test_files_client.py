"""What a worker does to files and artifacts, and that it does nothing outside the volume."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from laila.artifacts import TrustSet, load_maif, signing
from laila.errors import ArtifactError, Unsigned, UntrustedSigner
from laila.promises.clients.base import describe, run
from laila.promises.clients.files import FilesClient
from laila.system.json_lines import LineServer

SECRET = "9f3c61e2b7d84a05c1e96f2038ab47d5"  # noqa: S105  opens nothing
FILE = "store/doc.maif"


@pytest.fixture
def worker(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[FilesClient]:
    (tmp_path / "secret").write_text(SECRET + "\n", encoding="ascii")
    (tmp_path / "volume").mkdir()
    monkeypatch.setenv("LAILA_STATE_DIR", str(tmp_path / "state"))
    monkeypatch.setenv("LAILA_SECRET_FILE", str(tmp_path / "secret"))
    signing._identity_at.cache_clear()
    client = FilesClient({"directory": str(tmp_path / "volume")})
    yield client
    client.close()
    signing._identity_at.cache_clear()


def ask(worker: FilesClient, op: str, **words: Any) -> Any:
    answer = LineServer(worker.execute, describe).answer({"id": 1, "op": op, **words})
    assert answer["ok"], answer
    return answer["result"]


def refusal(worker: FilesClient, op: str, **words: Any) -> str:
    answer = LineServer(worker.execute, describe).answer({"id": 1, "op": op, **words})
    assert not answer["ok"], answer
    return f"{answer['error']['code']}: {answer['error']['message']}"


@pytest.mark.parametrize("path", ["../outside", "/etc/passwd", "a/../../b"])
def test_it_stays_inside_the_volume(worker: FilesClient, path: object) -> None:
    for op in ("stat", "flip", "cut", "remove", "names"):
        assert "not inside the volume" in refusal(worker, op, path=path, at=0, size=0)
    (worker.root / "file").write_bytes(b"x")
    assert "not inside the volume" in refusal(worker, "copy", path="file", to="../other")


def test_a_flipped_bit_is_one_bit_and_comes_back(worker: FilesClient) -> None:
    file = worker.root / "file"
    file.write_bytes(bytes(range(10)))
    ask(worker, "flip", path="file", at=3, bit=7)
    assert file.read_bytes()[3] == 3 | 128
    ask(worker, "flip", path="file", at=-7, bit=7)
    assert file.read_bytes() == bytes(range(10))
    for at in (10, -11):
        assert "not in a file of 10 bytes" in refusal(worker, "flip", path="file", at=at)


def test_looking_cutting_copying_and_removing(worker: FilesClient) -> None:
    (worker.root / "file").write_bytes(b"whole")
    told = {"size": 5, "digest": hashlib.sha256(b"whole").hexdigest()}
    assert ask(worker, "stat", path="file") == told
    assert ask(worker, "copy", path="file", to="kept/copy") == told
    assert ask(worker, "cut", path="file", size=2)["size"] == 2
    assert ask(worker, "copy", path="kept/copy", to="file") == told
    assert ask(worker, "names", path="kept") == {"names": ["copy"]}
    ask(worker, "remove", path="file")
    assert ask(worker, "stat", path="file") == {"size": None, "digest": ""}
    assert ask(worker, "names", path="nowhere") == {"names": []}


def test_a_volume_that_is_not_there_ends_it(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert run(FilesClient, {"directory": str(tmp_path / "nowhere")}) == 2
    assert "not a directory" in capsys.readouterr().err


def test_what_is_created_is_what_is_loaded(worker: FilesClient) -> None:
    first = ask(worker, "create", store="store", name="doc", seed=1)
    second = ask(worker, "create", store="store", name="doc", seed=1)
    assert first["print"] != second["print"], "no content twice, whatever the seed"
    assert second["path"] == FILE
    for how in ("load", "load_cached"):
        got = ask(worker, "load", store="store", name="doc", how=how)
        assert (got["print"], got["sequence"]) == (second["print"], 2)
    assert "load or load_cached" in refusal(worker, "load", store="store", name="doc", how="magic")
    assert refusal(worker, "load", store="store", name="nope", how="load").startswith("ArtifactNotFound")


@pytest.mark.parametrize(
    ("kind", "error"),
    [("stranger", UntrustedSigner), ("resigned", UntrustedSigner), ("unsigned", Unsigned), ("other", None)],
)
def test_forgeries_are_what_they_say(worker: FilesClient, kind: str, error: type[Exception] | None) -> None:
    """Well made, so that nothing but the signer, the missing signature or the name gives them away."""
    ask(worker, "create", store="store", name="doc", seed=1)
    ask(worker, "forge", path=FILE, to="aside/forged", kind=kind)
    trust, forged = TrustSet.default(secret=SECRET), worker.root / "aside/forged"
    if error is None:
        assert load_maif(forged, trust=trust).name == "doc-other"
    else:
        with pytest.raises(error):
            load_maif(forged, trust=trust)
    assert load_maif(forged).verify() == (kind != "unsigned")


def test_the_sections_of_a_file_cover_it(worker: FilesClient) -> None:
    ask(worker, "create", store="store", name="doc", seed=1)
    told = ask(worker, "sections", path=FILE)
    covered = sum(end - begin for _, begin, end in told["sections"])
    assert told["size"] - covered == 8, "all but the version (4 to 8) and four reserved bytes"
    for name, begin, end in told["sections"]:
        ask(worker, "flip", path=FILE, at=(begin + end) // 2)
        with pytest.raises(ArtifactError, match="doc.maif"):
            load_maif(worker.root / FILE, trust=TrustSet.default(secret=SECRET))
        ask(worker, "flip", path=FILE, at=(begin + end) // 2)
        assert load_maif(worker.root / FILE).verify(), name
