"""Finds the error message in the output of a program that has failed."""

from __future__ import annotations

import re

_COLOUR = re.compile(r"\x1b\[[0-9;?]*[A-Za-z]")
_FRAME = re.compile(
    r"""(?x) \s+at\ | \s*\.\.\.\ \d+\ (more|common) | \s*File\ " | \s+from\ \S+:\d+ | \t | \s*goroutine\ \d+
    | \s*\#\d+\ | \S+\(.*\)$ | Traceback\ \( | \s*(raise|throw)\ | npm\ (error|ERR!) | make(\[\d+\])?:\ \*\*\*
    | During\ handling | The\ above\ exception | \(Background\ on | time="
    """
)
"""The lines of a stack trace in Python, Node, Java, Ruby, Go and PHP, and what wrappers add to any failure."""
_MESSAGE = re.compile(
    r"(?i)(error|exception)\b(:|\]| \[|$)|\b(fatal|panic|cannot|unable to|not found|no such|denied|refused)\b|^E  "
)
_MAX_LENGTH = 240


def error_lines(output: str, count: int = 3) -> list[str]:
    """Return the last lines that read like an error message, or else the last ones that are not a stack trace.

    Example:
        >>> error_lines("starting\\nError: QUEUE is not set\\n    at start (/app/server.js:1:1)\\nNode.js v20")
        ['Error: QUEUE is not set']
    """
    lines = [line for line in _COLOUR.sub("", output).splitlines() if any(map(str.isalnum, line))]
    lines = [line for line in lines if not _FRAME.match(line)] or lines
    chosen = [line for line in lines[-200:] if _MESSAGE.search(line[:1000])] or lines
    unique = list(dict.fromkeys(" ".join(line.strip(" =").split()) for line in reversed(chosen)))[:count]
    return [line if len(line) <= _MAX_LENGTH else f"{line[: _MAX_LENGTH - 1]}…" for line in reversed(unique)]
