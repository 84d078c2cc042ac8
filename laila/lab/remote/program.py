"""Where this package runs from, and the command that starts it again."""

from __future__ import annotations

import sys
from pathlib import Path

ARCHIVE = "laila-lab.pyz"
"""The name of this package as a zip file, on a machine that does not have laila."""
OPTIONS = "-BIS"
"""Python's options for this program: no bytecode files, nothing of the environment, and no site packages."""

# The entry points. The first argument names one.
SUPERVISOR = "supervisor"
FAULT_AGENT = "fault-agent"
PROCESS_AGENT = "process-agent"


_archive = getattr(__spec__.loader, "archive", "")
FILE = Path(_archive or __file__).absolute()
"""The zip file that this program runs from; this module, if it runs from an installed laila."""


def command(entry_point: str, archive: Path | None = None) -> list[str]:
    """Return the command of an entry point in this zip file, or else in the place that this program runs from."""
    if archive is None and not _archive:
        return [sys.executable, "-Pm", __spec__.parent or "", entry_point]
    return [sys.executable, OPTIONS, str(archive or FILE), entry_point]
