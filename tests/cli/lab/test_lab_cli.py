"""Options of `laila lab` that mean nothing are refused before anything is started."""

from __future__ import annotations

from pathlib import Path

import pytest

from laila.cli.main import main
from laila.lab.checkers.operations import short
from laila.lab.report import operation_columns


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (("--clients", "0"), "--clients must be at least 1, not 0"),
        (("--time", "-5"), "--time must be 0 or more seconds, not -5"),
        (("--time", "nan"), "--time: 'nan' is not a duration"),
        (("--time", "inf"), "--time: 'inf' is not a duration"),
        (("--faults", ""), "--faults is empty; use --faults none"),
        (("--faults", ","), "--faults is empty; use --faults none"),
    ],
)
def test_a_trial_of_nothing_is_refused(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], words: tuple[str, ...], message: str
) -> None:
    nowhere = tmp_path / "file"  # should it be begun all the same, it ends here
    nowhere.touch()
    assert main(["lab", "check", "--driver", "process", "--out", str(nowhere), *words]) == 2
    assert message in capsys.readouterr().err


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (("inject", "pause", "--for", "nan"), "--for: 'nan' is not a duration"),
        (("inject", "pause", "--for", "1e9"), "--for must be at most"),
        (("heal", "--after", "nan"), "--after: 'nan' is not a duration"),
        (("heal", "--after", "inf"), "--after: 'inf' is not a duration"),
        (("heal", "--after=-1"), "--after must be between 0 and 86400 seconds, not -1"),
    ],
)
def test_times_that_are_none_are_refused(
    capsys: pytest.CaptureFixture[str], words: tuple[str, ...], message: str
) -> None:
    assert main(["lab", "fault", *words]) == 2
    assert message in capsys.readouterr().err


def test_different_values_look_different() -> None:
    long = [f"replica1/register/0#2.2.{turn}:{'x' * 50}" for turn in range(200)]
    values = [*long, *(f"{'x' * 50}{turn}{'x' * 50}" for turn in range(200)), 1, "1", None, "None", "", " "]
    for show in (short, operation_columns.format_value):
        assert len({show(value) for value in values}) == len(values)
        assert max(len(show(value)) for value in values) == 40
    assert short(long[17]).startswith("replica1/register/0#2.2.17:")


def test_a_value_that_cannot_be_shown_is_told_in_characters_that_can() -> None:
    assert (short("plain ✔"), short("\ud800\x1b[2J")) == ("plain ✔", r"'\ud800\x1b[2J'")
