"""A lab whose whole process group gets SIGKILL while its faults are active."""

from __future__ import annotations

import signal
import subprocess
import sys
from pathlib import Path

from laila.lab.drivers import run_registry
from laila.system.runtime.concurrency import wait_until

_PROGRAM = """
import contextlib, os, signal, sys
from laila.testing import Lab
with Lab.start(sys.argv[1]) as lab, contextlib.ExitStack() as faults:
    for spec in sys.argv[2:]:
        faults.enter_context(lab.fault(spec))
    print(lab.driver.run.run_id, flush=True)
    os.killpg(0, signal.SIGKILL)
"""


def kill_lab(topology: Path, *faults: str) -> str:
    """Return the id of its run."""
    argv = [sys.executable, "-c", _PROGRAM, topology, *faults]
    done = subprocess.run(
        argv, cwd=topology.parent, stdout=subprocess.PIPE, text=True, start_new_session=True
    )
    assert done.returncode == -signal.SIGKILL
    return done.stdout.split()[-1]


def wait_for_watchdog(run_id: str) -> None:
    record = run_registry.home() / run_id
    wait_until(lambda: not record.exists(), 300, interval=1, what="the watchdog to remove the run")
