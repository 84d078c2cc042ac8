"""A timer may be the first thing that a worker of uWSGI uses, when two of its threads update one entry."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.real

PROGRAM = """
import ctypes, os, threading
from laila.system.runtime import forks
from laila.system.runtime.timers import call_later

if ctypes.PyDLL(None).fork() == 0:  # runs none of Python's hooks
    fired = threading.Event()
    call_later(0.5, fired.set)
    forks.notice_fork()  # as the other thread's call does
    os._exit(0 if fired.wait(20) else 1)
raise SystemExit(os.waitstatus_to_exitcode(os.wait()[1]))
"""


def test_a_timer_from_before_a_fork_was_noticed_fires():
    assert subprocess.run([sys.executable, "-c", PROGRAM], timeout=60, check=False).returncode == 0
