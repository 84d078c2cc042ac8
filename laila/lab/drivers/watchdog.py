"""Runs a command if this process dies, even from SIGKILL."""

from __future__ import annotations

import subprocess
from collections.abc import Mapping, Sequence


class Watchdog:
    """A shell that runs `argv` if this process ends before it has called `close`.

    It notices because its input is closed. It has its own session, so a signal to the process group spares it.
    """

    def __init__(self, argv: Sequence[str], environment: Mapping[str, str] | None = None) -> None:
        self._shell = subprocess.Popen(
            ["/bin/sh", "-c", 'read -r _ || exec "$@"', "laila-watchdog", *argv],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            env=environment,
            start_new_session=True,
        )

    def close(self) -> None:
        """End the watchdog without running the command. Idempotent."""
        if self._shell.returncode is None:
            self._shell.communicate(b"\n")
