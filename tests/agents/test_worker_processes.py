"""Workers as real processes, on a volume and on pools: busy, stopped, killed, forked and signalled."""

from __future__ import annotations

import contextlib
import os
import pickle
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from laila import DistributedAgent
from laila.connection.opening import open_pool, table_opener
from laila.pools import SqlitePool
from tests.agents.support import WAIT_TIMEOUT, mounts, task_statuses
from tests.coordination.storages import POSTGRES, REDIS, S3, opened_storage
from tests.peering.support import SECRET, node
from tests.support.forked import Forked
from tests.support.lossy_proxy import LossyProxy
from tests.support.pauses import pause
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.real, pytest.mark.linux]
Make = Callable[..., DistributedAgent]

PROLOGUE = """
import contextlib, ctypes, itertools, os, signal, sys, warnings
from laila import DistributedAgent, SharedArtifactStore
from laila.errors import Closed

warnings.simplefilter("ignore")  # about forking with threads, and about objects that are not closed
storage, secret = sys.argv[1:]
"""
HOLDS_THE_GIL = """
from laila.agents import leases
leases.MAX_EXPIRIES = LIMIT
agent = DistributedAgent("busy", storage, secret=secret, expiry=0.3).start_heartbeat()
assert agent.claim_task("task")
if os.getpid() != 1:
    with contextlib.suppress(ChildProcessError):
        sys.exit(os.waitpid(-1, os.WNOHANG))
ctypes.PyDLL(None).dprintf(1, os.readlink(b"/proc/self") + b"\\n")
ctypes.PyDLL(None).pause()
"""
FORKS_AND_EXITS = """
store = SharedArtifactStore(storage, secret=secret)
store.create("plan", "parent")
agent = DistributedAgent("worker", storage, secret=secret, expiry=3600).start_heartbeat()
assert agent.claim_task("parent")
if os.fork() == 0:
    store.add("plan", "child")
    assert agent.claim_task("child")
    signal.signal(signal.SIGALRM, lambda *_: agent.close())
    signal.setitimer(signal.ITIMER_REAL, 0.02)
    with contextlib.suppress(Closed):
        for task in map(str, itertools.count()):
            if agent.claim_task(task):
                agent.publish_result(task, {})
    sys.exit()
assert os.wait()[1] == 0
assert [task["task_id"] for task in agent.tasks() if task["status"] == "running"] == ["parent"]
assert not any(task["failures"] for task in agent.tasks()), agent.tasks()
print(agent.publish_result("parent", {})["status"], *store.load("plan").texts)
"""
STUCK = """
import asyncio, threading
from concurrent.futures import ThreadPoolExecutor

def native(task):
    mutex, library = ctypes.create_string_buffer(64), ctypes.PyDLL(None)
    library.pthread_mutex_lock(mutex)
    print(flush=True)
    library.pthread_mutex_lock(mutex)  # no signal interrupts this, and it keeps the GIL

def after_asyncio(task):
    async def handle_a_signal():
        asyncio.get_running_loop().add_signal_handler(signal.SIGUSR1, print)

    asyncio.run(handle_a_signal())
    native(task)

def threads(task):
    with ThreadPoolExecutor(1) as pool:
        pool.submit(lambda: (print(flush=True), threading.Event().wait())).result()

with DistributedAgent("worker", storage, secret=secret, expiry=3600, max_attempts=1) as worker:
    worker.run(FUNCTION, ["task"])
"""


@pytest.fixture
def storage(request: pytest.FixtureRequest, shared: Path) -> Iterator[str]:
    if request.param == "volume":
        yield str(shared)
    else:
        with opened_storage(request.param, shared.parent) as address:
            yield address


def keepers_of(pid: int) -> list[int]:
    keepers = []
    for path in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            if b"\0/proc/%d/stat\0" % pid in (path / "cmdline").read_bytes():
                keepers.append(int(path.name))
    return keepers


@pytest.mark.thorough(but=["volume-host", "nodes-host"])
@pytest.mark.parametrize("place", ["host", pytest.param("container", marks=mounts)])
@pytest.mark.parametrize("storage", ["volume", "nodes", POSTGRES, S3], indirect=True)
def test_a_worker_that_holds_the_gil_keeps_its_task(make: Make, storage: str, place: str) -> None:
    def await_status(status: str) -> None:
        wait_until(lambda: task_statuses(other) == {"task": status})

    other = make("other", storage, secret=SECRET)
    command = [sys.executable, "-c", PROLOGUE + HOLDS_THE_GIL.replace("LIMIT", "10_000"), storage, SECRET]
    if place == "host":
        busy = Forked(command, stdout=subprocess.PIPE)
    else:
        busy = subprocess.Popen(["unshare", "--pid", "--kill-child", *command], stdout=subprocess.PIPE)
    with busy, contextlib.ExitStack() as stack:
        stack.callback(busy.kill)
        pid = int(busy.stdout.readline())
        pause(pid)
        await_status("open")
        os.kill(pid, signal.SIGCONT)
        wait_until(lambda: not other.get_active_agents())
        await_status("running")
        assert keepers_of(pid)
    wait_until(lambda: not keepers_of(pid))
    await_status("open")


def test_a_worker_that_never_releases_the_gil_loses_its_task(make: Make, shared: Path) -> None:
    other = make("other", secret=SECRET).start_heartbeat()
    command = [sys.executable, "-c", PROLOGUE + HOLDS_THE_GIL.replace("LIMIT", "1"), shared, SECRET]
    with Forked(command, stdout=subprocess.PIPE) as stuck, contextlib.ExitStack() as stack:
        stack.callback(stuck.kill)
        assert stuck.stdout.readline()
        wait_until(lambda: other.claim_task("task"))


def test_a_keeper_holds_no_files_is_replaced_and_ends_at_close(make: Make) -> None:
    def own_keepers() -> set[int]:
        return set(keepers_of(os.getpid())) - earlier

    earlier = set(keepers_of(os.getpid()))
    agent = make("worker").start_heartbeat()
    assert agent.claim_task("task")
    (first,) = own_keepers()
    assert os.getsid(first) != os.getsid(0)
    assert len(list(Path(f"/proc/{first}/fd").iterdir())) == 5  # three streams, its worker's state and events
    os.kill(first, signal.SIGKILL)
    wait_until(lambda: agent.heartbeat() or agent.claim_task("task") or own_keepers() - {first})
    agent.close()
    wait_until(lambda: not own_keepers())


def test_a_worker_goes_on_without_a_keeper(
    make: Make, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(sys, "executable", "/bin/true")
    assert all(map(make("worker").start_heartbeat().claim_task, "ab"))
    assert caplog.text.count("no keeper") == 1


@pytest.mark.thorough(but=["sqlite"])
@pytest.mark.parametrize("storage", ["sqlite", "files", POSTGRES, S3, REDIS], indirect=True)
def test_a_keeper_can_open_a_pool_that_was_given_as_an_object(storage: str) -> None:
    with open_pool(storage) if isinstance(storage, str) else storage as pool:
        opener = pickle.loads(pickle.dumps(table_opener(pool, None)))  # noqa: S301  # its own data
        with opener() as table:
            assert table.info() == pool.table.info()


@pytest.mark.thorough(but=["nodes"])
@pytest.mark.parametrize("storage", ["volume", "nodes", POSTGRES], indirect=True)
def test_a_signal_closes_a_forked_worker_and_its_parent_exits_unclosed(storage: str) -> None:
    command = [sys.executable, "-c", PROLOGUE + FORKS_AND_EXITS, storage, SECRET]
    done = subprocess.run(command, capture_output=True, text=True, timeout=WAIT_TIMEOUT, check=False)
    assert (done.stderr, done.stdout, done.returncode) == ("", "ok parent child\n", 0)


@pytest.mark.thorough(but=["volume-after_asyncio", "nodes-threads"])
@pytest.mark.parametrize("function", ["native", "threads", "after_asyncio"])
@pytest.mark.parametrize("storage", ["volume", "nodes", POSTGRES, S3], indirect=True)
def test_sigterm_frees_a_task_whose_function_cannot_end(make: Make, storage: str, function: str) -> None:
    other = make("other", storage, secret=SECRET).start_heartbeat()
    command = [sys.executable, "-c", PROLOGUE + STUCK.replace("FUNCTION", function), storage, SECRET]
    with Forked(command, stdout=subprocess.PIPE) as worker, contextlib.ExitStack() as stack:
        stack.callback(worker.kill)
        assert worker.stdout.readline()
        worker.terminate()
        wait_until(lambda: task_statuses(other) == {"task": "open"})
    assert other.tasks()[0]["failures"] == []
    assert other.claim_task("task")


def test_sigterm_ends_a_worker_whose_storage_is_silent(shared: Path) -> None:
    program = """
with DistributedAgent("worker", storage, secret=secret) as worker:
    worker.run(lambda task: print(flush=True) or {"line": input()}, ["task"])
"""
    with node("node") as (policy, listener), LossyProxy(listener.port) as proxy:
        policy.memory.extend(SqlitePool(shared.parent / "pool"), "cluster")
        command = [
            sys.executable,
            "-c",
            PROLOGUE + program,
            f"laila://127.0.0.1:{proxy.port}/cluster",
            SECRET,
        ]
        with Forked(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as worker:
            assert worker.stdout.readline()
            proxy.cut()
            worker.stdin.write(b"now publish\n")
            worker.stdin.flush()
            worker.terminate()
            assert worker.wait(20) == 143  # a call would wait for 30 s
