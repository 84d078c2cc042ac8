"""The watchdog expires after its last feeding, with the kernel's timer and without."""

from __future__ import annotations

import subprocess
import sys

import pytest

PROGRAM = """
import os, queue, resource, sys, threading, time
from laila.system.runtime import timers
timers.LINGER = 0.01
from laila.system.runtime.watchdog import Watchdog
descriptors = len(os.listdir("/dev/fd"))
limits = resource.getrlimit(resource.RLIMIT_NOFILE)
{setup}
expiries = queue.SimpleQueue()
watchdog = Watchdog(0.003, lambda: expiries.put(time.monotonic()))
for feedings in (1, 1000, 1):
    for _ in range(feedings):
        fed_at = time.monotonic()
        watchdog.feed()
    while expiries.get(timeout=30) < fed_at:
        pass
    while threading.active_count() > 1:
        time.sleep(0.01)
resource.setrlimit(resource.RLIMIT_NOFILE, limits)
assert len(os.listdir("/dev/fd")) == descriptors
"""
SETUPS = {
    "as it is": "",
    "macOS": "sys.platform = 'darwin'",
    "no descriptor": "import ctypes; resource.setrlimit(resource.RLIMIT_NOFILE, (3, limits[1]))",
}


@pytest.mark.parametrize("setup", SETUPS)
@pytest.mark.real
def test_it_expires_after_the_last_feeding_and_leaves_nothing_behind(setup: str) -> None:
    subprocess.run([sys.executable, "-c", PROGRAM.format(setup=SETUPS[setup])], check=True, timeout=60)
