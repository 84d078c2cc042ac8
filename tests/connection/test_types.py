"""What a type checker knows about a connection."""

from __future__ import annotations

import inspect
import subprocess
import sys
from pathlib import Path

import pytest

import laila
from laila.client import AgentOptions

ROOT = Path(__file__).parents[2]
# In strict mode, an `ignore` whose error does not occur is an error itself.
PROGRAM = """
from datetime import datetime
from typing import assert_type

import laila


async def use(shop: laila.Connection, prefix: str | None) -> None:
    assert_type(shop.keys().data, list[str])
    assert_type(laila.keys("alpha", policy="node1").wait(), list[str])
    assert_type(shop.keys(prefix="a/").data[0].expires, datetime | None)
    assert_type(shop.keys(limit=5).data[0].size, int | None)
    assert_type((await shop.keys(after="a"))[0].nickname, str | None)
    assert_type(shop.keys(prefix=prefix).data[0].upper(), str)
    assert_type(shop.exists("a").data, bool)
    assert_type(await laila.exists(nickname="a"), bool)
    assert_type(shop.exists(["a", "b"]).data, list[bool])
    assert_type(shop.exists(nickname=["a"]).result, list[bool])
    assert_type(shop.exists(entry_ids="a").data, list[bool])
    laila.FutureGroup([shop.keys(), shop.exists("a")])
    shop.agent("worker", expiry=5, capabilities=["gpu"])
    shop.agent(expirey=5)  # type: ignore[call-arg]
    shop.agent(expiry="5")  # type: ignore[arg-type]
    shop.keys(prefx="a/")  # type: ignore[call-overload]
    laila.keys(polcy="node1")  # type: ignore[call-overload]
"""


@pytest.mark.real
def test_results_have_types_and_misspelled_keywords_fail(tmp_path: Path) -> None:
    (tmp_path / "program.py").write_text(PROGRAM)
    # With the project's settings and cache, mypy checks only what has changed since it last ran.
    command = [sys.executable, "-m", "mypy", tmp_path / "program.py"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False, timeout=900)
    assert done.returncode == 0, done.stdout + done.stderr


def test_the_options_of_agent_are_those_of_its_class() -> None:
    parameters = inspect.signature(laila.DistributedAgent).parameters.values()
    keywords = {one.name: one.annotation for one in parameters if one.kind is one.KEYWORD_ONLY}
    del keywords["locks"]  # only a shared directory has a lock service
    assert {name: hint.__forward_arg__ for name, hint in AgentOptions.__annotations__.items()} == keywords
