"""The library leaves the global state of its program alone, also while a node is down."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.running_nodes import Nodes, environment

ROOT = Path(__file__).parents[2]
PROGRAM = """
import ctypes, gc, logging, os, random, resource, signal, sys, threading, warnings

def action(number):
    buffer = ctypes.create_string_buffer(256)
    ctypes.CDLL(None).sigaction(number, None, buffer)
    return buffer[:16], buffer[136:140]  # the handler, the mask and the flags on Linux

def state():
    return {
        "random": random.getstate(),
        "signals": [(signal.getsignal(number), action(number)) for number in sorted(signal.valid_signals())],
        "blocked signals": signal.pthread_sigmask(signal.SIG_BLOCK, []),
        "logging": (logging.root.level, logging.root.handlers[:], logging.root.manager.disable),
        "warnings": warnings.filters[:],
        "gc": (gc.isenabled(), gc.get_threshold(), gc.get_freeze_count()),
        "open files": resource.getrlimit(resource.RLIMIT_NOFILE),
        "environment": (dict(os.environ), os.getcwd()),
        "hooks": (sys.excepthook, threading.excepthook),
    }

threading.Thread().start()  # with its first thread, glibc installs handlers of its own
signal.siginterrupt(signal.SIGINT, False)
before = state()

import laila
from laila.locks import connect
from laila.maif import create_maif

address, pid, folder = sys.argv[1], int(sys.argv[2]), sys.argv[3]
with laila.ReplicatedPool(address) as pool, laila.ReplicatedStore(address) as store:
    laila.memorize(laila.constant(bytes(1 << 20), nickname="large"), pool=pool).wait()
    os.kill(pid, signal.SIGKILL)
    laila.update("count", lambda count: count + 1, default=0, pool=pool)
    assert not pool.admin.status()["ok"]
    store.save("artifact", create_maif("agent"))
    laila.remember("large", pool=pool).wait()

with connect(folder) as first, connect(folder) as second:
    threading.Timer(0.1, first.lock("a").acquire().release).start()
    second.lock("a").acquire().release()

after = state()
print(*[name for name in before if before[name] != after[name]], sep=", ")
"""


@pytest.mark.real
def test_the_state_of_the_program_is_unchanged_although_a_node_dies(tmp_path: Path) -> None:
    nodes = Nodes(tmp_path)
    try:
        members = [nodes.node(name, "--replicas", f"store={tmp_path / name}").start() for name in "abc"]
        for member in members:
            member.ready()
        assert members[-1].process is not None
        address = f"laila://{','.join(member.address for member in members)}/store"
        variables = {"LAILA_SECRET_FILE": str(nodes.secret_file), "LAILA_STATE_DIR": str(tmp_path / "state")}
        done = subprocess.run(
            [sys.executable, "-c", PROGRAM, address, str(members[-1].process.pid), tmp_path / "locks"],
            env=environment(variables),
            capture_output=True,
            text=True,
            timeout=300,
        )
    finally:
        nodes.close()
    assert (done.returncode, done.stdout) == (0, "\n"), done.stderr


@pytest.mark.real
def test_the_linter_refuses_calls_that_change_global_state() -> None:
    pytest.importorskip("ruff")
    calls = [
        "random.uniform(0, 1)",
        "signal.signal(2, None)",
        "logging.basicConfig()",
        "warnings.simplefilter('ignore')",
    ]
    source = "import logging, random, signal, warnings\n" + "\n".join(calls)
    command = [sys.executable, "-m", "ruff", "check", "--no-cache", "--output-format=json"]
    done = subprocess.run(
        [*command, "--stdin-filename=laila/net/dialer.py"],
        input=source,
        cwd=ROOT,
        capture_output=True,
        text=True,
        timeout=120,
    )
    banned = [
        problem["location"]["row"] for problem in json.loads(done.stdout) if problem["code"] == "TID251"
    ]
    assert banned == [2, 3, 4, 5]
