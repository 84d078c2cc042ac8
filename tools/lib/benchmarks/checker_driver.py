"""Runs a checker: `python -m benchmarks.checker_driver NAME WORK COUNT FILE`. NAME `make` only writes FILE."""

from __future__ import annotations

import sys
from pathlib import Path

from . import checker_works
from .driver import last_work, say
from .processes import begin_child

SWAPS = 0.5


def main() -> None:
    """Run the workload given on the command line."""
    begin_child()
    name, work, count, file = sys.argv[1:5]
    with last_work():
        if name == "make":
            checker_works.write_lines(Path(file), int(count), "register" if work == "file" else work)
            say({"made": True})
        elif work in ("file", "transactions"):
            say(dict(checker_works.judged_file(work, Path(file), int(count))))
        elif work == "wrong":
            say(dict(checker_works.judged_wrong(work, int(count))))
        elif work == "locks":
            say(dict(checker_works.judged_locks(work, int(count))))
        elif work == "anomalies":
            say(dict(checker_works.judged_anomalies(work, int(count))))
        else:
            judge = checker_works.zones if name == "laila" else checker_works.search
            share = SWAPS if work == "swaps" else 0.0
            say(dict(checker_works.judged(work, judge, int(count), share)))


if __name__ == "__main__":
    main()
