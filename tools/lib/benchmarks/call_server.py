"""Runs PostgreSQL or S3 until its stdin is closed, and prints its address: `python -m benchmarks.call_server KIND`.

The test suite's servers import this checkout's laila, so they cannot run in the process of an older build.
"""

from __future__ import annotations

import sys

from .driver import last_work, say
from .processes import begin_child
from .servers import server

if __name__ == "__main__":
    begin_child()
    with last_work():
        with server(sys.argv[1]) as running:
            say({"address": running.url})
            sys.stdin.readline()
        say({"stopped": True})
