"""The user's command ends with the lab, however that ends."""

import os
import select
import signal
import subprocess
import sys
from contextlib import suppress

import pytest

from laila.lab.remote import proc, supervisor
from laila.system.runtime.concurrency import wait_until
from tests.support.forked import pidfd_of

pytestmark = [pytest.mark.real, pytest.mark.linux]
RUNNER = """
import os, subprocess
worker = subprocess.Popen(["sleep", "300"])
detached = subprocess.Popen(["sleep", "300"], start_new_session=True)
keeper = subprocess.Popen(["sleep", "300"], start_new_session=True, env={"LAILA_LAB_KEEPER": "{}"})
with open("pids", "w") as pipe:
    print(keeper.pid, os.getpid(), worker.pid, detached.pid, file=pipe)
worker.wait()
"""


def has_watchdog(lab):
    return any(b"laila-watchdog" in proc.read(pid, "cmdline") for pid in supervisor.family_of(lab))


def has_ended(process, seconds):
    return bool(select.select([process], [], [], seconds)[0])


@pytest.mark.parametrize("name", ["SIGKILL", "SIGTERM", "SIGHUP"])
@pytest.mark.parametrize("send", [os.killpg, os.kill])
@pytest.mark.thorough(but=["killpg-SIGKILL"])
def test_only_a_keeper_outlives_the_lab(tmp_path, send, name):
    os.mkfifo(tmp_path / "pids")
    command = sys.executable, "-m", "laila.cli.main", "lab", "races", "--", sys.executable, "-Sc", RUNNER
    with subprocess.Popen(command, cwd=tmp_path, start_new_session=True) as lab:
        pids = list(map(int, (tmp_path / "pids").read_text().split()))
        keeper, *tests = map(pidfd_of, pids)
        try:
            assert wait_until(lambda: has_watchdog(lab.pid), 30), "it starts just after the command"
            send(lab.pid, signal.Signals[name])
            assert all(has_ended(process, 30) for process in tests)
            assert not has_ended(keeper, 0.1)
        finally:
            for pid, process in zip(pids, (keeper, *tests), strict=True):
                with suppress(ProcessLookupError):
                    if not has_ended(process, 0):
                        os.kill(pid, signal.SIGKILL)
                os.close(process)
