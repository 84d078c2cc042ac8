"""Programs of a run are found by their environment at every moment, also while they execute another program."""

from __future__ import annotations

import os
import subprocess
import sys
import uuid

import pytest

from laila.lab.remote.supervisor import RUN, environment_of, marked

AGAIN = """
import os, sys
left = int(sys.argv[1])
if left:
    os.execv(sys.executable, [sys.executable, "-ISc", sys.argv[2], str(left - 1), sys.argv[2]])
"""

pytestmark = pytest.mark.real


def test_a_process_that_becomes_another_program_is_found() -> None:
    run = uuid.uuid4().hex  # `marked` sees the whole machine, and so the programs of other tests
    environment = {"PATH": os.environ["PATH"], RUN: run}
    with subprocess.Popen([sys.executable, "-ISc", AGAIN, "60", AGAIN], env=environment) as process:
        looks = 0
        while process.poll() is None:
            try:
                environment_now = environment_of(process.pid)
            except OSError:
                break  # it has ended
            assert f"{RUN}={run}".encode() in environment_now or process.wait() == 0
            looks += 1
        assert looks > 100
    assert marked((RUN, run)) == []


def test_an_exited_process_has_no_environment() -> None:
    with subprocess.Popen(["true"]) as process:
        process.wait()
    with pytest.raises(OSError, match="No such"):
        environment_of(process.pid)
