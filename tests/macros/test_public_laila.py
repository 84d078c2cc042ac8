"""The modules, pools and settings under the names of the public LAILA library, and its tutorials themselves."""

from __future__ import annotations

import importlib
import json
import re
import subprocess
from dataclasses import dataclass
from pathlib import Path

import pytest

import laila
from laila import codec, data, errors
from laila.macros import arguments, modules
from laila.pools import FilesystemPool, SqlitePool

ROOT = Path(__file__).parents[2]


@pytest.mark.real
@pytest.mark.thorough
def test_the_tutorials_run_verbatim_and_the_page_has_their_table() -> None:
    pytest.importorskip("torch")
    done = subprocess.run(
        [ROOT / "tools/release/notebooks", "--json"], capture_output=True, text=True, check=False
    )
    rows = json.loads(done.stdout)
    assert [row["output"] for row in rows if row["required"] and row["error"]] == []
    page = (ROOT / "docs/reference/coming-from.md").read_text()
    listed = page.partition("laila lacks:")[2].partition("The other")[0]
    assert set(re.findall(r"\b\d+[a-z]?\b", listed)) == {row["number"] for row in rows if row["error"]}
    assert f"The other {sum(not row['error'] for row in rows)} run" in page


@pytest.mark.parametrize("name", modules._MODULES)
def test_each_deep_module_has_its_names(name: str) -> None:
    module = importlib.import_module(f"laila.{name}")
    assert all(callable(getattr(module, one)) for one in modules._MODULES[name])


@pytest.mark.parametrize(
    ("code", "message"),
    [
        ("from laila.entry.constitution import SimpleConstitution", "runs no code"),
        ("laila.variable(constitution='def f(): pass')", "runs no code"),
        ("laila.build", "runs no code"),
        ("laila.command", "runs no tasks"),
        ("laila.active_policy.central.command.submit", "runs no tasks"),
        ("from laila.entry import transformation_base64", "never by pickle"),
        ("from laila.macros.defaults import DefaultUDPProtocol", "use DefaultTCPProtocol"),
        ("from laila.data import MultiBuffer", "history=False"),
        ("import laila.policy.unknown", "coming-from.md"),
        ("laila.data.MongoPool(nickname='m')", "PostgresPool"),
        ("laila.data.HDF5Pool(file_path='old.h5')", "cannot open its files"),
        ("laila.data.S3Pool(nickname='s')", "bucket_name="),
        ("laila.data.S3Pool(bucket_name='b', access_key_id='k')", "both"),
        ("laila.data.FilesystemPool(nickname='../x')", "needs a path, or a nickname"),
        ("laila.constant(1, nickname='a', global_id='a')", "only the nickname"),
        ("laila.constant(1, global_id='a@evolution=1')", "without a version"),
    ],
)
def test_a_difference_says_why_and_what_to_do(code: str, message: str) -> None:
    with pytest.raises((ImportError, AttributeError, errors.BadValue), match=message):
        exec(code, {"laila": laila})  # noqa: S102


def test_a_pool_with_only_a_nickname_is_in_the_data_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path))
    for public, ours, name in (
        (data.HDF5Pool, FilesystemPool, "kept"),
        (data.DuckDBPool, SqlitePool, "kept.sqlite"),
    ):
        with pytest.warns(UserWarning, match=f"{ours.__name__} does its job") as warned:
            entry = public(nickname="kept")
        with entry, ours(nickname="kept") as again:
            entry["k"] = 1
            assert (again["k"], again.path, warned[0].filename) == (
                1,
                tmp_path / "laila/pools" / name,
                __file__,
            )


def test_pools_in_servers_take_the_public_arguments(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("REDIS_URL", "redis://cache:1234")
    login = {"access_key_id": "k", "secret_access_key": "a/b+c"}
    with (
        data.RedisPool(nickname="hot") as redis,
        data.S3Pool(bucket_name="b", endpoint_url="http://s3:9", region_name="r", **login) as s3,
    ):
        assert ("cache:1234" in redis.place, redis.name) == (True, "hot")
        assert (s3.bucket, s3.backend.objects._login, s3.backend.objects._options) == (
            "b",
            ("k", "a/b+c"),
            {"endpoint": "http://s3:9", "region": "r"},
        )


def test_settings_are_merged_and_never_shown(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(arguments, "args", args := arguments.Settings())
    (tmp_path / "a.toml").write_text('KEY = "hidden"\n[table]\none = 1\n')
    (tmp_path / "b.json").write_text('{"table": {"two": 2}}')
    laila.read_args(tmp_path / "a.toml")
    laila.read_args(str(tmp_path / "b.json"))
    assert (args.KEY, args.table.one, args.table.two, repr(args)) == (
        "hidden",
        1,
        2,
        "<laila.args KEY, table>",
    )
    with pytest.raises(AttributeError, match="has read: KEY, table"):
        _ = args.OTHER
    for name, message in (("missing.toml", "cannot be read"), ("a.xml", "toml or a .json")):
        with pytest.raises(errors.BadConfig, match=message):
            laila.read_args(tmp_path / name)


def test_a_transformation_decides_the_stored_form() -> None:
    from laila.entry.compdata.taxonomy.compdata import ComputationalData, register_cdtype
    from laila.entry.compdata.transformation.base import _data_transformation

    @dataclass
    class Word:
        text: str

    class Reversed(_data_transformation):
        name = "reversed"

        def forward(self, data: Word) -> bytes:
            return data.text[::-1].encode()

        def backward(self, data: bytes) -> Word:
            return Word(data.decode()[::-1])

    register_cdtype(Word)(ComputationalData)
    try:
        entry = laila.constant(Word("stressed"))
        assert (b"desserts" in entry.record.head, entry.data) == (True, Word("stressed"))
    finally:
        codec.unregister(Word)
