"""A command that breaks something and is killed with -9 just then, and its fault agents with it: what is broken stays
so until `laila lab gc`.
"""

from __future__ import annotations

import json
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from laila.lab.drivers import run_registry
from laila.lab.drivers.base import Driver
from laila.lab.drivers.capabilities import Packets
from laila.lab.faults import fault_journal
from laila.lab.remote.proc import process_info
from tests.support import forked
from tests.support.fault_conformance import kill_agents_of
from tests.support.labs import lab
from tests.support.waiting import wait_until

DIAL = """
import socket, sys
try:
    socket.create_connection((sys.argv[1], int(sys.argv[2])), 0.7).close()
except TimeoutError:
    print("silence")
except ConnectionRefusedError:
    print("reached, and refused")
else:
    print("reached")
"""
UNFINISHED = """
import time
from laila.cli.main import program
from laila.lab.faults.fault_journal import JournalEntry
JournalEntry.hand_over = lambda *_: time.sleep(600)
program()
"""
"""`laila`, whose `fault inject` waits before its last step. Else it ends as soon as the fault is proven."""


def silent(driver: Driver, name: str, other: str, port: int = 7400) -> bool:
    """Whether nothing comes back when `name` dials `other`, as a program beside it sees it."""
    told = driver.exec(name, ["python3", "-c", DIAL, driver.require(Packets).ips(other)[0], str(port)])
    assert told.code == 0, told.stderr
    return told.stdout == b"silence\n"


@contextmanager
def breaking(*words: str) -> Iterator[subprocess.Popen[str]]:
    """`laila lab …`, which will not live to its end."""
    with forked.Forked(
        [sys.executable, "-c", UNFINISHED, "lab", *words],
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        imports=["laila.cli.lab.persistent"],
    ) as controller:
        try:
            yield controller
        finally:
            controller.kill()


def run_of(controller: subprocess.Popen[str]) -> run_registry.Run:
    """The run that it registers."""
    wait_until(
        lambda: [one for one in run_registry.runs() if one.controller.pid == controller.pid], "its run", 60
    )
    return next(one for one in run_registry.runs() if one.controller.pid == controller.pid)


def kill_when(
    controller: subprocess.Popen[str],
    run: run_registry.Run,
    faults: int,
    broken: Callable[[], bool],
    *,
    watched: bool = False,
) -> None:
    """-9 in the very moment in which so many faults are in the ledger and all is `broken`: it stands still while that
    is looked at. A run that is `watched` has a watchdog, which begins to heal at once.
    """
    deadline = time.monotonic() + 120
    while True:
        if controller.poll() is not None:
            raise AssertionError(f"it ended by itself: {controller.communicate()[0]}")
        assert time.monotonic() < deadline, "it broke nothing"
        if len(fault_journal.open_entries(run)) >= faults:
            controller.send_signal(signal.SIGSTOP)
            # The signal takes effect later, and until then it may heal.
            wait_until(
                lambda: not (process := process_info(controller.pid)) or process.state == "T",
                "it to stop or exit",
            )
            if len(fault_journal.open_entries(run)) >= faults and broken():
                break
            controller.send_signal(signal.SIGCONT)
        time.sleep(0.1)
    kill_agents_of(run.run_id)
    controller.kill()
    controller.communicate()
    assert controller.returncode == -signal.SIGKILL
    if not watched:
        assert len(fault_journal.open_entries(run)) >= faults
        assert broken(), "it was undone without gc"


def collected(*words: str) -> list[dict[str, object]]:
    """What `laila lab gc` says that it did."""
    done = lab("gc", "--json", *words)
    assert done.returncode == 0, done.stdout + done.stderr
    found: list[dict[str, object]] = json.loads(done.stdout)
    return found
