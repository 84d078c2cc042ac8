"""Annotations at the source lines of findings, which GitHub shows in a pull request.

The format is that of "Workflow commands for GitHub Actions". The runner reads them from either output.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator

from laila.lab.report.result import Record, RunResult

_IN_MESSAGE = str.maketrans({"%": "%25", "\r": "%0D", "\n": "%0A"})
_IN_PROPERTY = _IN_MESSAGE | str.maketrans({":": "%3A", ",": "%2C"})


def annotate(result: RunResult) -> None:
    """In GitHub Actions, print an error at the write of each new finding, and a notice at its read."""
    if os.environ.get("GITHUB_ACTIONS") == "true":
        sys.stderr.writelines(_annotations(result))


def facts(finding: Record) -> list[str]:
    """Return the lines that explain a finding where the report is not at hand."""
    places = {
        name: f"{finding[name]['file']}:{finding[name]['line']}"
        for name in ("read", "write")
        if finding[name]
    }
    texts = {
        **places,
        "rows": finding["rows"],
        "test": finding["test"],
        "fix": finding["remedy"],
        "repeat": finding["command"],
    }
    return [f"{name}: {text}" for name, text in texts.items() if text]


def _annotations(result: RunResult) -> Iterator[str]:
    for finding in result.findings:
        if finding["write"] and not finding["accepted"]:
            message = "\n".join([finding["headline"], *facts(finding)])
            yield _command("error", finding["write"], "Race condition", message)
            if finding["read"] not in (None, finding["write"]):
                yield _command("notice", finding["read"], "This read is out of date at the write", message)


def _command(level: str, source: Record, title: str, message: str) -> str:
    file = os.path.relpath(source["file"], os.environ.get("GITHUB_WORKSPACE") or os.curdir).translate(
        _IN_PROPERTY
    )
    return f"::{level} file={file},line={source['line']},title={title}::{message.translate(_IN_MESSAGE)}\n"
