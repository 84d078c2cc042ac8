"""Other processes that use a store or agents: pieces of Python that run as `python -c`, and are talked to by lines."""

from __future__ import annotations

import contextlib
import subprocess
import sys
import threading
from collections.abc import Sequence
from pathlib import Path
from types import TracebackType
from typing import Self

from tests.support.effort import amount
from tests.support.forked import Forked

ROOT = Path(__file__).parents[3]
WAIT_TIMEOUT = 60.0


class Child:
    """A program in its own process. `say` gives it a line on stdin, `hear` takes one from its stdout."""

    def __init__(self, code: str, *arguments: object) -> None:
        self.process = Forked(
            [sys.executable, "-c", code, *map(str, arguments)],
            cwd=ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True,
        )  # fmt: skip

    def hear(self) -> str:
        assert self.process.stdout is not None
        too_late = threading.Timer(3 * WAIT_TIMEOUT, self.process.kill)
        too_late.start()
        line = self.process.stdout.readline()
        too_late.cancel()
        if not line:
            self.process.wait(WAIT_TIMEOUT)
            assert self.process.stderr is not None
            raise AssertionError(f"it ended instead: {self.process.stderr.read()[-3000:]}")
        return line.strip()

    def say(self, line: str = "") -> None:
        assert self.process.stdin is not None
        self.process.stdin.write(f"{line}\n")
        self.process.stdin.flush()

    def end(self) -> str:
        """Let it come to its end; what it still prints. Raises AssertionError when it fails or does not end."""
        out, err = self.process.communicate(timeout=amount(2, 20) * WAIT_TIMEOUT)
        assert self.process.returncode == 0, f"{self.process.returncode}: {err[-3000:]}"
        return out

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.process.kill()
        self.process.communicate(timeout=WAIT_TIMEOUT)


def run(code: str, *arguments: object, before: str = "") -> str:
    """What it prints. Raises AssertionError with what it says when it fails. `before` is code that runs first."""
    with Child(before + code, *arguments) as child:
        return child.end()


def at_once(code: str, *arguments: Sequence[object]) -> list[str]:
    """Run it once with each of the arguments, all together: each prints "ready" and waits for a line.

    What each prints afterwards.
    """
    with contextlib.ExitStack() as stack:
        children = [stack.enter_context(Child(code, *each)) for each in arguments]
        for child in children:
            assert child.hear() == "ready"
        for child in children:
            child.say()
        return [child.end() for child in children]
