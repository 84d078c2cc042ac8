"""The lab's output fits a terminal. `lab` and `typed` also assert this for every command that other tests run."""

from __future__ import annotations

import os
import termios
from pathlib import Path

import pytest

from laila.cli.lab import COMMANDS
from laila.system.display import terminal
from tests.support import forked
from tests.support.inner_pytest import IMPORTS, PYTEST
from tests.support.labs import assert_fits, lab

WORDS = "the node did not answer " * 12


@pytest.mark.parametrize("command", ["", *COMMANDS])
def test_help_fits_even_in_a_wide_terminal(command: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "300")
    assert f"laila lab {command}" in lab(*command.split(), "--help").stdout.partition("\nexamples:\n")[2]


def test_a_usage_error_fits() -> None:
    assert "invalid choice" in lab("nonsense").stderr


@pytest.mark.parametrize("text", [WORDS, "x" * 300, '{"path":"/a"},' * 30, f"  ✘ docker     {WORDS}"])
def test_wrapping_loses_nothing(text: str) -> None:
    fitted = terminal.fit(text, 80)
    assert max(map(len, fitted.splitlines())) <= 80
    assert "".join(fitted.split()) == "".join(text.split())


@pytest.mark.parametrize(
    "whole",
    ["/long-name" * 20, "`laila lab fault heal`", "pip install 'laila-kit[lab]'", f"\nrepeat: {WORDS}"],
)
def test_paths_and_commands_stay_whole(whole: str) -> None:
    for length in range(90, 120):
        assert whole in terminal.fit(f"{WORDS[:length]} {whole}")


def test_the_prefix_of_a_key_is_hidden_but_not_the_id_of_a_run() -> None:
    run_id = "20261229-055357-853fef23"
    text = f"{terminal.key_prefix(run_id, '-2')}elements in {run_id}-campaign-1"
    assert terminal.fit(text) == terminal.abridge(text, 80) == f"elements in {run_id}-campaign-1"


@pytest.mark.parametrize(("columns", "width"), [(80, 80), (200, 120), (0, 120)])
def test_a_narrow_terminal_gets_shorter_lines(columns: int, width: int) -> None:
    controller, device = os.openpty()
    with os.fdopen(controller), os.fdopen(device, "w") as stream:
        termios.tcsetwinsize(device, (24, columns))
        assert terminal.width_of(stream) == width


@pytest.mark.real
def test_pytest_shows_errors_of_the_lab_wrapped(tmp_path: Path) -> None:
    (tmp_path / "test_app.py").write_text(
        "import pytest, laila.testing\n"
        "@pytest.mark.faults('earthquake')\n"
        "def test_setup(lab): pass\n"
        "def test_call(): laila.testing.Lab.start('replicated', driver='process', faults='earthquake')\n"
    )
    argv, environment = [*PYTEST, "-q", "--tb=short"], {**os.environ, "CI": "true"}
    output = forked.run(argv, imports=IMPORTS, cwd=tmp_path, env=environment, text=True, timeout=120).stdout
    assert "1 failed, 1 error" in output
    assert "power-loss" in output
    assert_fits(output)
