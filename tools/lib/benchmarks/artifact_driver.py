"""Runs one artifact workload: `python -m benchmarks.artifact_driver NAME WORK SECONDS FOLDER`."""

from __future__ import annotations

import sys
from pathlib import Path

from .artifact_contender import load
from .artifact_works import WORKS
from .driver import last_work, say
from .processes import begin_child


def main() -> None:
    """Run the workload given on the command line, and print its results as one JSON line."""
    begin_child()
    name, work, seconds, folder = sys.argv[1:5]
    with last_work():
        say(dict(WORKS[work](load(name)(), Path(folder), float(seconds))))


if __name__ == "__main__":
    main()
