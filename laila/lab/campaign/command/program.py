"""Runs the user's command."""

from __future__ import annotations

import json
import os
import shlex
import signal
import subprocess
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path

from laila.errors import BadConfig
from laila.lab.campaign.command.plugin import laila_lab_tests as plugin
from laila.lab.remote import supervisor

_MAX_OUTPUT = 1 << 16
_SHOWN_LINES = 3


@dataclass(frozen=True, slots=True)
class CommandRun:
    """One run of a command. Times are in seconds since the epoch.

    Attributes:
        code: Its exit code; None if it did not end in time.
        output: The end of both of its outputs.
        tests: When each of its tests began, with the test's id, if it has started pytest.
    """

    start: float
    end: float
    code: int | None = 0
    output: str = ""
    tests: Sequence[tuple[float, str]] = ()

    @property
    def passed(self) -> bool:
        return self.code == 0

    @property
    def outcome(self) -> str:
        """How it has ended, with its last lines."""
        ending = f"exits with code {self.code}"
        if self.code is None:
            ending = f"does not end within {self.end - self.start:.0f} s"
        lines = [line.strip(" =") for line in self.output.splitlines() if line.strip()][-_SHOWN_LINES:]
        return ending + (f" ({' | '.join(lines)[-300:]})" if lines else "")


@dataclass(slots=True)
class RunningCommand:
    """A command that has been started."""

    process: subprocess.Popen[bytes]
    directory: Path
    start: float = field(default_factory=time.time)

    def wait(self, seconds: float) -> int | None:
        """Return its exit code, or None if it is still running after this time."""
        with suppress(subprocess.TimeoutExpired):
            return self.process.wait(max(0.0, seconds))
        return None

    def finish(self, timeout: float) -> CommandRun:
        code = self.wait(timeout)
        with (self.directory / "output").open("rb") as file:
            file.seek(max(0, file.seek(0, os.SEEK_END) - _MAX_OUTPUT))
            output = file.read(_MAX_OUTPUT).decode("utf-8", "replace")
        lines = (self.directory / "tests").read_text(encoding="utf-8").split("\n")[:-1]
        return CommandRun(
            self.start, time.time(), code, output, sorted(tuple(json.loads(line)) for line in lines)
        )


@dataclass(frozen=True, slots=True)
class Command:
    """A program and its arguments. If it starts pytest, directly or not, `test` selects one test by its id."""

    argv: tuple[str, ...]
    test: str = ""

    def __str__(self) -> str:
        return self.test or shlex.join(self.argv)

    @contextmanager
    def started(self, run_id: str) -> Iterator[RunningCommand]:
        """Start the command. Whatever is left of it is killed after the block. Raises BadConfig."""
        with tempfile.TemporaryDirectory(prefix="laila-command-") as scratch:
            directory = Path(scratch)
            (directory / "tests").touch()
            environment = {
                **os.environ,
                supervisor.RUN: run_id,  # so that `laila lab gc` finds it
                plugin.LOG: str(directory / "tests"),
                plugin.SELECTION: self.test,
                **_extended("PYTEST_PLUGINS", ",", Path(plugin.__file__).stem),
                **_extended("PYTHONPATH", os.pathsep, str(Path(plugin.__file__).parent)),
            }
            try:
                with (directory / "output").open("wb") as output:
                    process = subprocess.Popen(
                        self.argv,
                        env=environment,
                        stdin=subprocess.DEVNULL,
                        stdout=output,
                        stderr=output,
                        start_new_session=True,
                    )
            except OSError as error:
                raise BadConfig(f"cannot run {self.argv[0]}: {error.strerror}") from error
            try:
                yield RunningCommand(process, directory)
            finally:
                with suppress(ProcessLookupError, PermissionError):
                    os.killpg(process.pid, signal.SIGKILL)
                process.wait()


def _extended(variable: str, separator: str, value: str) -> dict[str, str]:
    return {variable: separator.join(filter(None, (os.environ.get(variable), value)))}
