"""The summary for GitHub's job page, as a CommonMark renderer shows it."""

from __future__ import annotations

import re
from dataclasses import replace
from pathlib import Path

import pytest
from markdown_it import MarkdownIt

from laila.lab.report import job_summary
from laila.lab.report.result import StepResult
from tests.support.labs import lab
from tests.support.reports import campaign
from tests.support.tiny_labs import tiny_toml


@pytest.fixture
def summary(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv(job_summary.VARIABLE, str(tmp_path / "summary.md"))
    return tmp_path / "summary.md"


def test_the_evidence_of_a_failure_is_not_folded_away(tmp_path: Path, summary: Path) -> None:
    summary.write_text("earlier\n\n")
    job_summary.write(campaign(tmp_path, "failed"), "shop")
    visible, _, folded = summary.read_text().partition("<details>")
    assert visible.startswith("earlier\n\n<h3>❌ FAILED: shop</h3>")
    for text in (
        "pytest.mark.faults",
        "100 trials",
        "Faults: drop-reply 100 times",
        "report.html",
        "--seed 7",
    ):
        assert text in visible
    assert "api-db: 12 exchanges" in folded


def test_text_from_the_system_does_not_become_markup(tmp_path: Path) -> None:
    text = "</pre><b>bold</b>\n\n# heading\r\r[link](page) *stress*"
    step = StepResult("trial", text, "failed", text, evidence=(text, "", text))
    result = replace(campaign(tmp_path, "ok"), steps=(step,), command=text)
    page = MarkdownIt().render(job_summary.section(result, text))
    assert "# heading" in page
    assert not {"b", "h1", "a", "em"} & set(re.findall(r"<(\w+)", page))


def test_the_summary_stays_below_the_limit(summary: Path) -> None:
    job_summary.append(["é" * 200_000])
    job_summary.append(["é" * 200_000] * 3)
    assert 800_000 < summary.stat().st_size < 1 << 20
    assert "do not fit into this summary: 2." in summary.read_text()


def test_a_file_that_cannot_be_written_is_reported(summary: Path, capsys: pytest.CaptureFixture[str]) -> None:
    summary.mkdir()
    job_summary.append(["text"])
    assert "check GITHUB_STEP_SUMMARY" in capsys.readouterr().err


@pytest.mark.real
def test_the_command_writes_a_summary(tmp_path: Path, summary: Path) -> None:
    (tmp_path / "tiny.toml").write_text(tiny_toml())
    done = lab("check", str(tmp_path / "tiny.toml"), "--faults=none", f"--out={tmp_path}")
    assert done.returncode == 0, done.stdout + done.stderr
    assert re.findall("<h3>(.*)</h3>", summary.read_text()) == [
        f"✅ OK: laila lab check {tmp_path}/tiny.toml"
    ]
