"""tests/mutants.toml still fits the code. `./tools/mutants` runs too rarely to tell the author of a change."""

from __future__ import annotations

import tomllib
from pathlib import Path

ROOT = Path(__file__).parents[2]
MUTANTS = tomllib.loads((ROOT / "tests/mutants.toml").read_text())


def test_each_mutant_applies_in_one_place() -> None:
    in_source = {name: mutant for name, mutant in MUTANTS.items() if "file" in mutant}
    matches = {
        name: (ROOT / mutant["file"]).read_text().count(mutant["old"]) for name, mutant in in_source.items()
    }
    assert {name: count for name, count in matches.items() if count != 1} == {}


def test_the_test_files_of_each_mutant_exist() -> None:
    selections = [selection for mutant in MUTANTS.values() for selection in mutant["caught_by"]]
    files = {selection.split()[0].partition("::")[0] for selection in selections}
    assert {file for file in files if not (ROOT / file).exists()} == set()
