"""laila in programs whose threads are the greenlets of gevent or eventlet."""

from __future__ import annotations

import importlib.util
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.real

GEVENT = "import gevent.monkey; gevent.monkey.patch_all()\n"
EVENTLET = "import eventlet; eventlet.monkey_patch()\n"
IMPORTS = """
import os, sys, threading, time
import laila, laila.peering.communication, laila.stores.replicated.store
from laila.errors import BadConfig, LockTimeout
from laila.locks import connect
from laila.macros.defaults import DefaultPolicy, DefaultTCPIPProtocol
from laila.maif import create_maif

def together(work, count=3):
    results = []
    threads = [threading.Thread(target=lambda n=n: results.append(work(n))) for n in range(count)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    return sorted(results)
"""
LOCKS = """
def work(number):
    with service.lock("x").hold(timeout=None if number % 2 else 60):
        inside.append(number)
        time.sleep(0.05)
        return inside.pop() == number and not inside

def too_late(number):
    try:
        service.lock("x").acquire(timeout=0.1)
    except LockTimeout:
        return "timeout"

inside = []
with connect(sys.argv[1]) as service:
    print(together(work))
    with service.lock("x").hold():
        print(together(too_late, 1))
"""
LINKS = """
def call(number):
    peer = here.peers[here.communication.add_peer(listener.advertise, listener.peer_secret_key)]
    peer.memorize(laila.constant(bytes(1_000_000 + number), nickname=str(number))).wait(60)
    return len(peer.remember(nickname=str(number)).data)

def save(number):
    artifact = create_maif("writer")
    artifact.add_text(str(number))
    store.save(f"name{number}", artifact)
    return store.load(f"name{number}").get_content_list()[0]["text"]

with DefaultPolicy() as here, DefaultPolicy() as there:
    listener = there.communication.add_connection(DefaultTCPIPProtocol())
    print(together(call))
    if not (child := os.fork()):
        time.sleep(0.1)
        os._exit(0)
    print(os.waitpid(child, 0)[1], together(call, 1))
with laila.ReplicatedStore([f"{sys.argv[1]}/{name}" for name in "abc"]) as store:
    print(together(save))
"""
DEADLINES = """
from laila.system.runtime.timers import call_later

def schedule(seconds):
    laila.memorize(laila.constant(1, ttl=seconds)).wait()
    call_later(seconds, lambda: None)

schedule(0.3)
time.sleep(0.01)
if not (child := os.fork()):
    schedule(60)
    time.sleep(0.5)
    os._exit(0)
print(os.waitpid(child, 0)[1])
"""


def run(program: str, directory: Path) -> list[str]:
    done = subprocess.run(
        [sys.executable, "-W", "ignore", "-c", program, directory],
        capture_output=True,
        text=True,
        timeout=120,
    )
    assert done.returncode == 0, done.stderr
    # `threading` itself prints errors: docs/evidence/gevent-threads-survive-fork.sh.
    assert "/laila/" not in done.stderr
    return done.stdout.splitlines()


@pytest.mark.parametrize("library", ["gevent", pytest.param("eventlet", marks=pytest.mark.thorough)])
def test_greenlets_take_a_file_lock_in_turn(library: str, tmp_path: Path) -> None:
    require(library)
    patch = GEVENT if library == "gevent" else EVENTLET
    assert run(patch + IMPORTS + LOCKS, tmp_path) == ["[True, True, True]", "['timeout']"]


@pytest.mark.parametrize(
    "start",
    [IMPORTS + GEVENT, pytest.param(GEVENT + IMPORTS, marks=pytest.mark.thorough)],
    ids=["patched after the import, as by gunicorn --preload", "patched first"],
)
def test_links_and_replicas_work_under_gevent(start: str, tmp_path: Path) -> None:
    require("gevent")
    assert run(start + LINKS, tmp_path) == ["[1000000, 1000001, 1000002]", "0 [1000000]", "['0', '1', '2']"]


def test_inherited_greenlets_leave_the_deadlines_of_a_forked_child_alone(tmp_path: Path) -> None:
    require("gevent")
    assert run(GEVENT + IMPORTS + DEADLINES, tmp_path) == ["0"]


@pytest.mark.thorough
def test_a_link_under_eventlet_is_refused_with_the_cause(tmp_path: Path) -> None:
    require("eventlet")
    program = (
        "try: laila.add_peer('127.0.0.1:1', laila.new_secret())\nexcept BadConfig as error: print(error)"
    )
    [message] = run(EVENTLET + IMPORTS + program, tmp_path)
    assert "which eventlet's monkey_patch() removes" in message


def require(library: str) -> None:
    """Skip the test without this package. It is not imported here: eventlet warns then."""
    if importlib.util.find_spec(library) is None:
        pytest.skip(f"{library} is not installed")
