"""Helpers shared by the commands: human-readable output, `--json` output, and the address and trust options."""

from __future__ import annotations

import argparse
import json
import os
import re
import sys
import time
from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING, Any
lazy from pathlib import Path

from laila.errors import BadConfig, BadValue
from laila.system.closable import Closable
from laila.system.display.formatting import plain, size, span
from laila.system.host_port import ListenAddress
lazy from laila.system.display.progress import TerminalLine, on_terminal

if TYPE_CHECKING:
    from laila.artifacts import TrustSet
    from laila.trust.keyring import Secret

REDRAW_INTERVAL = 0.1
"""Minimum interval between updates of a progress bar, in seconds."""
_CONTROLS = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f]")
"""The characters that a terminal takes as commands, other than tabs and line breaks."""


def show(value: Any) -> None:
    """Print one JSON value on stdout."""
    text = json.dumps(value, ensure_ascii=False, default=str)
    try:
        text.encode(sys.stdout.encoding or "utf-8")
        is_safe = text.isprintable()  # JSON escapes only some of the control characters
    except UnicodeEncodeError:  # a lone surrogate, or a terminal without these characters
        is_safe = False
    print(text if is_safe else json.dumps(value, default=str))


def for_stdout(text: str) -> str:
    """Return a stored text with its control characters escaped if it goes to a terminal, and otherwise unchanged."""
    if not sys.stdout.isatty():
        return text
    return _CONTROLS.sub(lambda control: plain(control[0]), text)


def print_result(
    arguments: argparse.Namespace, value: Any, text: str | Callable[[Any], Iterable[str]]
) -> None:
    """Print `value` as JSON with `--json`. Otherwise print `text`, or the lines that it returns for the value."""
    if arguments.json:
        show(value)
    else:
        print(for_stdout(text if isinstance(text, str) else "\n".join(text(value))))


def from_config_file(key: str) -> str | None:
    """Return a setting of the node in LAILA_CONFIG, if that is set and has it. Raises BadConfig."""
    if not os.environ.get("LAILA_CONFIG"):
        return None
    from laila.node.config import from_file  # `laila health` must start quickly

    value = from_file(key, os.environ)
    return None if value is None else str(value)


def address_of(name: str, flag: str | None, variables: Sequence[str], default: str) -> ListenAddress:
    """Return the address from the `--name` flag, or else the first environment variable set, or else the default.

    The last variable is a setting of the node, which may also be in LAILA_CONFIG. Raises BadConfig, naming the source.
    """
    given = [(f"--{name}", flag), *((variable, os.environ.get(variable)) for variable in variables)]
    source, text = next(((source, text) for source, text in given if text), ("default", ""))
    if not text:
        text = from_config_file(variables[-1].removeprefix("LAILA_").lower()) or default
    try:
        return ListenAddress.parse(text, example=default.replace("127.0.0.1", "node1"))
    except ValueError as error:
        raise BadConfig(f"{name} ({source}): {error}") from error


def trust_set(arguments: argparse.Namespace, secret: Secret | None = None) -> TrustSet | None:
    """Return the signers trusted through `--trust` and the secret, or None if neither is given. Raises BadConfig.

    If `secret` is omitted, it is read from `--secret-file`.
    """
    from laila.artifacts import TrustSet

    if secret is None and arguments.secret_file:
        secret = Path(arguments.secret_file)
    try:
        return TrustSet(arguments.trust, secret=secret) if arguments.trust or secret else None
    except BadValue as error:
        raise BadConfig(f"--trust: {error}") from error


def when(seconds: float) -> str:
    """Format a Unix timestamp as local time, or as `-` if it is out of range."""
    try:
        return time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(seconds))
    except OverflowError, ValueError, OSError:
        return "-"


class ProgressBar(Closable):
    """Draws the progress of a task on one line of standard error; draws nothing if that is not a terminal.

    A context manager, which clears the line at the end.
    """

    def __init__(self, what: str) -> None:
        self._what = what
        self._output = TerminalLine() if on_terminal() else None
        self._began = time.monotonic()
        self._drawn = 0.0

    def close(self) -> None:
        if self._output and self._drawn:
            self._output.clear()

    def update(self, done: int, of: int | None, moved: int = 0) -> None:
        """Show that `done` of `of` names are finished (None: the total is unknown) and `moved` bytes were
        transferred.
        """
        now = time.monotonic()
        if not self._output or (now - self._drawn < REDRAW_INTERVAL and done != of):
            return
        self._drawn = now
        seconds = max(0.001, now - self._began)
        self._output.draw(self._what, done / of if of else None, self._text(done, of, moved, seconds))

    def _text(self, done: int, of: int | None, moved: int, seconds: float) -> str:
        parts = [f"{done:,}" + (f" of {of:,} names" if of is not None else " names")]
        if moved:
            parts.append(f"{size(moved)}, {size(moved / seconds)}/s")
        if of and 0 < done < of and seconds > 1:
            parts.append(f"{span(seconds / done * (of - done))} left")
        return "  ".join(parts)
