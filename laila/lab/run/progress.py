"""Progress displays for a run: a live table on a terminal, plain lines everywhere else."""

from __future__ import annotations

import os
import time
from dataclasses import dataclass
from typing import IO, Any

MARKS = {"waiting": "·", "working": "▸", "ok": "✔", "failed": "✘", "error": "!", "skipped": "-"}
_STYLES = {
    "waiting": "dim",
    "working": "bold cyan",
    "ok": "green",
    "failed": "bold red",
    "error": "bold yellow",
}


@dataclass(slots=True)
class Row:
    """The displayed state of one step."""

    title: str
    state: str = "waiting"
    detail: str = ""
    began: float = 0.0
    seconds: float = 0.0


class ProgressDisplay:
    """Tracks the steps of a run by key. This base class displays nothing."""

    def __init__(self) -> None:
        self.rows: dict[str, Row] = {}
        self._running = Row("")

    def plan(self, steps: dict[str, str]) -> None:
        """Announce all steps, as a mapping from key to title, before the first one begins."""
        self.rows = {key: Row(title) for key, title in steps.items()}

    def add(self, key: str, title: str) -> None:
        """Announce a step that was not planned, and that runs next."""
        finished = {other: row for other, row in self.rows.items() if row.state != "waiting"}
        self.rows = finished | {key: Row(title)} | self.rows

    def begin(self, key: str) -> None:
        self._running = self.rows[key]
        self._running.state, self._running.began = "working", time.monotonic()

    def set_status(self, detail: str) -> None:
        """Set the status of the running step. Only a live display shows it."""
        self._running.detail = detail

    def end(self, key: str, state: str, detail: str) -> None:
        row = self.rows[key]
        row.state, row.detail = state, detail
        row.seconds = time.monotonic() - row.began if row.began else 0.0

    def print(self, text: str) -> None:
        """Print a line outside the table."""

    def close(self) -> None:
        """Stop the display."""


class LineProgress(ProgressDisplay):
    """Prints one line when a step ends. For CI, files and pipes."""

    def __init__(self, stream: IO[str]) -> None:
        super().__init__()
        self._stream = stream

    def print(self, text: str) -> None:
        print(text, file=self._stream, flush=True)

    def end(self, key: str, state: str, detail: str) -> None:
        super().end(key, state, detail)
        row = self.rows[key]
        self.print(f"{state:7}  {row.seconds:6.1f} s  {row.title}{': ' if detail else ''}{detail}")


class Live(ProgressDisplay):
    """A table that rich redraws in place."""

    def __init__(self, stream: IO[str], title: str) -> None:
        from rich import console, live

        super().__init__()
        self._console = console.Console(file=stream, highlight=False)
        self._title = title
        self._live = live.Live(get_renderable=self._table, console=self._console, refresh_per_second=8)
        self._live.start()

    def print(self, text: str) -> None:
        self._console.print(text, markup=False)

    def close(self) -> None:
        self._live.stop()

    def _table(self) -> Any:
        from rich.table import Table
        from rich.text import Text

        table = Table(title=self._title, title_justify="left", box=None, pad_edge=False)
        table.add_column("", width=1)
        table.add_column("step", no_wrap=True)
        table.add_column("time", justify="right", width=8)
        table.add_column("result", overflow="fold")
        for row in self.rows.values():
            seconds = time.monotonic() - row.began if row.state == "working" else row.seconds
            style = _STYLES.get(row.state, "dim")
            shown = f"{seconds:.1f} s" if row.began else ""
            table.add_row(Text(MARKS[row.state], style), Text(row.title, style), shown, Text(row.detail))
        return table


def for_stream(stream: IO[str], title: str) -> ProgressDisplay:
    """Return a live display if the stream is a terminal outside CI and rich is installed, otherwise a line display."""
    if stream.isatty() and not os.environ.get("CI"):
        try:
            return Live(stream, title)
        except ImportError:
            pass  # rich is not installed: use lines
    lines = LineProgress(stream)
    lines.print(title)
    return lines
