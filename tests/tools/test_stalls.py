"""`./tools/soak --suite` stops the processes of tests, in a way that its seed repeats (tests/support/stalls.py)."""

from __future__ import annotations

import itertools
import os
import signal
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from tests.support import forked
from tests.support.stalls import Stall, Victims, resume, stalls_of
from tests.support.waiting import wait_until

ROOT = Path(__file__).parents[2]
TEST = "test_impatient.py::test_is_never_resumed"
IMPATIENT = """
import signal, threading
def test_is_never_resumed():
    resumed = threading.Event()
    signal.signal(signal.SIGCONT, lambda *_: resumed.set())
    assert not resumed.wait(120)
"""


def first_stalls(test: str, seed: int) -> list[Stall]:
    return list(itertools.islice(stalls_of(test, seed), 5))


def test_the_stalls_depend_on_the_seed_and_the_test() -> None:
    assert first_stalls("a", 1) == first_stalls("a", 1)
    assert first_stalls("a", 2) != first_stalls("a", 1) != first_stalls("b", 1)


@pytest.mark.real
@pytest.mark.linux
def test_a_failure_lists_the_stalls_of_its_test(tmp_path: Path) -> None:
    def soon_stops_pytest(seed: int) -> bool:
        stall = next(stalls_of(TEST, seed))
        return stall.victims is Victims.PYTEST and stall.delay < 0.2

    seed = next(filter(soon_stops_pytest, itertools.count()))
    (tmp_path / "test_impatient.py").write_text(IMPATIENT)
    options = f"--disable-plugin-autoload -p tests.support.leaks -p tests.support.stalls --soak-seed {seed}"
    done = forked.run(
        [sys.executable, "-m", "pytest", "--assert=plain", *options.split()],
        imports=["pytest"],
        cwd=tmp_path,
        env=os.environ | {"PYTHONPATH": str(ROOT)},
        text=True,
        timeout=300,
    )
    assert done.returncode == pytest.ExitCode.TESTS_FAILED, done.stdout
    assert " s: pytest\n" in done.stdout.partition(f"stalls with the seed {seed}")[2]


@pytest.mark.real
@pytest.mark.linux
def test_a_process_that_a_test_pauses_during_a_stall_stays_paused() -> None:
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as child:
        try:
            process = psutil.Process(child.pid)
            process.suspend()
            wait_until(lambda: process.status() == psutil.STATUS_STOPPED, "the stall")
            child.send_signal(signal.SIGSTOP)
            resume(process)
            assert process.status() == psutil.STATUS_STOPPED
        finally:
            child.kill()
