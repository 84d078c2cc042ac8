"""The output of the lab's commands."""

from __future__ import annotations

import argparse
import sys
from typing import Any

from laila.cli.lab.arguments import Arguments
from laila.cli.output import show
from laila.system.display import terminal


def print_result(options: argparse.Namespace | Arguments, value: Any, text: str) -> None:
    """Print `value` as JSON with `--json`, and otherwise `text`, fitted to the terminal."""
    if options.json:
        show(value)
    else:
        terminal.write(text, sys.stdout)
