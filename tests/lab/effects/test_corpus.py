"""Recordings of real applications: the races of the smoke tests, each former false alarm, and each convention.

`corpus/index.toml` has the expected verdicts. `./tools/corpus` adds recordings, and writes the index again.
"""

from __future__ import annotations

import functools
import tomllib
from pathlib import Path

import pytest

from laila.lab.effects.case import SUFFIX, Case
from laila.lab.effects.conventions import CONVENTIONS
from laila.lab.effects.findings import Doubt
from laila.lab.effects.judge import judge, verdicts
from laila.lab.report import recordings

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


def test_the_docs_list_the_conventions() -> None:
    page = (Path(__file__).parents[3] / "docs/lab/findings.md").read_text()
    assert [doubt.name for doubt in CONVENTIONS if f"| `{doubt.name}` |" not in page] == []
