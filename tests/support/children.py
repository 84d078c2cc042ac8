"""Runs a function in a forked child of the test."""

from __future__ import annotations

import os
import signal
import traceback
from collections.abc import Callable


def in_child(check: Callable[[], object]) -> None:
    """Run `check` in a forked child. The test fails if it raises or hangs."""
    if not (pid := os.fork()):
        try:
            signal.signal(signal.SIGALRM, signal.SIG_DFL)
            signal.alarm(30)
            check()
            os._exit(0)
        except BaseException:
            traceback.print_exc()
        finally:
            os._exit(1)
    assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 0
