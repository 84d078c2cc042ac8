"""Recordings of real applications: the races of the smoke tests, each former false alarm, and each convention.

`corpus/index.toml` has the expected verdicts. `./tools/corpus` adds recordings, and writes the index again.
"""

from __future__ import annotations

import functools
import tomllib
from pathlib import Path

import pytest

from laila.finder.campaign import recordings
from laila.finder.effects.case import SUFFIX, Case
from laila.finder.effects.conventions import CONVENTIONS
from laila.finder.effects.findings import Doubt, Mistake
from laila.finder.effects.judge import judge, verdicts

CORPUS = Path(__file__).with_name("corpus")
EXPECTED = tomllib.loads((CORPUS / "index.toml").read_text())


@functools.cache
def case(name: str) -> Case:
    return recordings.load(CORPUS / f"{name}{SUFFIX}").case


def verdicts_on(name: str) -> dict[str, str]:
    return {key: doubt or "violation" for key, doubt in verdicts(judge(case(name)).findings).items()}


def test_the_index_has_every_recording() -> None:
    assert set(CORPUS.glob(f"*/*{SUFFIX}")) == {CORPUS / f"{name}{SUFFIX}" for name in EXPECTED}


@pytest.mark.parametrize("name", EXPECTED)
def test_a_recording_gets_its_verdict(name: str) -> None:
    assert verdicts_on(name) == EXPECTED[name]


@pytest.mark.parametrize("convention", CONVENTIONS, ids=lambda doubt: doubt.name)
def test_without_a_convention_there_is_a_false_alarm(
    convention: Doubt, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(CONVENTIONS, convention, lambda facts: False)
    doubted = [
        (name, key) for name in EXPECTED for key, doubt in EXPECTED[name].items() if doubt == convention.name
    ]
    assert any(verdicts_on(name).get(key) == "violation" for name, key in doubted)


@pytest.mark.parametrize(
    ("name", "mistake", "read", "write"),
    [
        ("linkding/1", Mistake.DUPLICATE_ROW, "bookmarks.py:21", "bookmarks.py:35"),
        ("linkding/2", Mistake.LOST_UPDATE, "routes.py:36", "bookmarks.py:63"),
        ("spirit/1", Mistake.UNHANDLED_CONFLICT, "views.py:16", "views.py:17"),
        ("spirit/2", Mistake.LOST_UPDATE, "views.py:61", "views.py:65"),
        ("spirit/3", Mistake.STALE_DECISION, "views.py:94", "views.py:99"),
    ],
)
def test_a_race_is_traced_to_its_lines(name: str, mistake: Mistake, read: str, write: str) -> None:
    cause = judge(case(name)).findings[0].cause
    assert (cause.mistake, Path(str(cause.read)).name, Path(str(cause.write)).name) == (mistake, read, write)


def test_the_docs_list_the_conventions() -> None:
    page = (Path(__file__).parents[3] / "docs/reference/findings.md").read_text()
    assert [doubt.name for doubt in CONVENTIONS if f"| `{doubt.name}` |" not in page] == []
