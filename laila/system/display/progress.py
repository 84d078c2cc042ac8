"""The progress of long transfers, for a person who waits at a terminal or in a notebook.

The waiting thread draws, and only the main thread does: no thread or timer exists while nobody waits. All calls that it
waits for share one line, which is cleared at the end. `LAILA_PROGRESS=0` in the environment turns it off.

The progress bars are not tqdm's. With tqdm 4.70, the notebook bar raises ImportError without ipywidgets, a bar starts a
monitor thread and a `multiprocessing` lock, and nothing stops a background job from drawing over the shell's prompt.
Working around that would keep most of our code and add a dependency. The bars of transfers and of `laila replicas`
share their drawing code.
"""

from __future__ import annotations

import contextlib
import os
import sys
import threading
import time
from collections.abc import Callable
from importlib import import_module
from typing import Any, NamedTuple, Protocol

from laila.system.display.formatting import size, span
from laila.system.runtime.forks import in_child

DELAY = 1.0
"""Seconds of a wait before its progress is shown."""
EVERY = 0.2
"""Seconds between two updates."""
_BAR_WIDTH = 12


class Transfer(NamedTuple):
    """The number of bytes transferred over a link, and the total."""

    done: int
    total: int

    def __str__(self) -> str:
        return f"{size(self.done)} of {size(self.total)}"


class Call(Protocol):
    """A future, or a group of them."""

    @property
    def what(self) -> str: ...
    @property
    def done(self) -> bool: ...
    @property
    def progress(self) -> Transfer | None: ...


def on_terminal() -> bool:
    """Whether standard error is a terminal that can rewrite a line."""
    try:
        return sys.stderr.isatty() and os.environ.get("TERM") != "dumb"
    except AttributeError, ValueError:  # there is none, or it is closed
        return False


def is_turned_off() -> bool:
    """Whether the user wants no progress from the library. It is on by default, so any other word means no."""
    return os.environ.get("LAILA_PROGRESS", "").strip().lower() not in ("", "1", "true", "yes", "on")


def in_notebook() -> bool:
    """Whether this process is the kernel of a notebook."""
    ipython = sys.modules.get("IPython")
    return hasattr(ipython, "get_ipython") and hasattr(sys.modules["IPython"].get_ipython(), "kernel")


VISIBLE = on_terminal() or in_notebook()
"""Whether anyone could see the progress. If not, waits do not report it."""


class TerminalLine:
    """A progress bar on one line of standard error, which rich redraws in place. A background job writes nothing."""

    def __init__(self) -> None:
        from rich.console import Console
        from rich.live import Live

        # The streams belong to the program, and only the thread that waits may draw.
        self._live = Live(
            console=Console(file=sys.stderr, force_jupyter=False),
            auto_refresh=False,
            transient=True,
            redirect_stdout=False,
            redirect_stderr=False,
        )

    def draw(self, label: str, share: float | None, text: str) -> None:
        """Draw a bar that is filled to a fraction from 0 to 1. With None there is no bar."""
        from rich.progress_bar import ProgressBar
        from rich.table import Table
        from rich.text import Text

        if not _has_line():
            return
        bar = () if share is None else (ProgressBar(1.0, share, _BAR_WIDTH), f"{share:4.0%}")
        row = Table.grid(padding=(0, 2))
        row.add_row(Text(label, no_wrap=True), *bar, Text(text, no_wrap=True))
        self._live.update(row)
        with contextlib.suppress(OSError, ValueError):  # a terminal that is gone must not end the program
            if not self._live.is_started:
                self._live.start()
                self._live.console.show_cursor()  # otherwise a program that is killed would leave it hidden
            self._live.refresh()

    def clear(self) -> None:
        self._live.console.quiet = not _has_line()
        with contextlib.suppress(OSError, ValueError):
            self._live.stop()


def _has_line() -> bool:
    """Whether the terminal is still there, and its line is not that of the shell's prompt or another program."""
    try:
        return on_terminal() and os.tcgetpgrp(sys.stderr.fileno()) == os.getpgrp()
    except OSError:  # it is not the controlling terminal of this process
        return True


class _NotebookLine:
    """One output of a cell that is replaced in place."""

    def __init__(self) -> None:
        self._handle: Any = None

    def draw(self, label: str, share: float, text: str) -> None:
        from laila.system.display.html_view import progress_line

        forms = {
            "text/plain": f"{label}  {share:4.0%}  {text}",
            "text/html": progress_line(label, share, text),
        }
        if self._handle is None:
            self._handle = import_module("IPython.display").display(forms, raw=True, display_id=True)
        else:
            self._handle.update(forms, raw=True)

    def clear(self) -> None:
        if self._handle is not None:
            self._handle.update({"text/plain": "", "text/html": ""}, raw=True)


class _Display:
    """The sum of the transfers that the main thread waits for."""

    def __init__(self) -> None:
        self._reset()

    def _reset(self) -> None:
        self._seen: dict[Call, Transfer] = {}
        self._line: TerminalLine | _NotebookLine | None = None
        self._done = 0
        self._total = 0
        self._moved = 0
        """Bytes transferred since `_began`, for the rate."""
        self._began = 0.0
        self._drawn = 0.0

    def show(self, call: Call) -> None:
        """Add or update the transfer of this call, if it has one, and draw the line if that is due."""
        if not _in_main_thread() or is_turned_off() or not self._count(call):
            return
        now = time.monotonic()
        if self._line is None:
            self._line = _NotebookLine() if in_notebook() else TerminalLine() if on_terminal() else None
            self._began = now
        elif now - self._drawn < EVERY / 2:
            return
        self._drawn = now
        verbs = {task.what.partition(" ")[0] for task in self._seen}
        with contextlib.suppress(OSError, ValueError):  # a terminal that is gone must not end the wait
            if self._line is not None:
                label = verbs.pop() if len(verbs) == 1 else "calls"
                self._line.draw(label, self._done / self._total, self._text(now - self._began))

    def hide(self, call: Call) -> None:
        """End the wait for this call. After the last one the line is cleared."""
        if call not in self._seen or not _in_main_thread():
            return
        self._count(call)
        last = self._seen.pop(call)
        self._total -= last.total - last.done
        # An event loop that was stopped never ends the waits of its tasks.
        if all(other.done for other in self._seen):
            line = self._line
            self._reset()
            with contextlib.suppress(OSError, ValueError):  # as above
                if line is not None:
                    line.clear()

    def _count(self, call: Call) -> bool:
        now = call.progress
        before = self._seen.get(call)
        if now is None:
            return False
        self._seen[call] = now
        self._moved += 0 if before is None else max(0, now.done - before.done)
        done, total = before or (0, 0)
        self._done += now.done - done
        self._total += now.total - total
        return True

    def _text(self, seconds: float) -> str:
        parts = [str(Transfer(self._done, self._total))]
        if self._done == self._total:
            parts.append("waiting for the answer")
        elif self._moved and seconds:
            rate = self._moved / seconds
            parts += [f"{size(rate)}/s", f"{span((self._total - self._done) / rate)} left"]
        return "  ".join(parts)


def _in_main_thread() -> bool:
    return threading.current_thread() is threading.main_thread()


display = _Display()


def _forked() -> None:
    """Show no progress in a forked child: its terminal line or notebook cell belongs to the parent."""
    global VISIBLE
    VISIBLE = False
    display._reset()


in_child(_forked)


def wait(call: Call, wait_until: Callable[[float | None], bool], deadline: float | None) -> None:
    """Wait for a call until the monotonic deadline, in steps, and show its progress between them.

    `wait_until(time)` waits at most until then, and returns whether the call has ended.
    """
    step = time.monotonic() + DELAY
    try:
        while deadline is None or step < deadline:
            if wait_until(step):
                return
            if not _in_main_thread():
                break
            display.show(call)
            step = time.monotonic() + EVERY
        wait_until(deadline)
    finally:
        display.hide(call)
