"""Ctrl-C ends a program whose server is silent. Every timeout is far longer than the tests wait."""

from __future__ import annotations

import contextlib
import re
import signal
import subprocess
import sys
import threading
from pathlib import Path

import pytest

from laila.pools import SqlitePool
from laila.system.runtime import interrupts
from tests.coordination.storages import opened_storage
from tests.locks.servers import WAIT_TIMEOUT, RedisServer, advisory, started
from tests.peering.support import SECRET
from tests.support.lossy_proxy import LossyProxy

PREAMBLE = """
import asyncio, signal, sys, time
import laila
from laila.cli.main import main
from laila.locks import connect
from laila.pools import PostgresPool, RedisPool
from laila.system.runtime import interrupts
from laila.connection import retrying_table

interrupts.PATIENCE = 0.1
retrying_table.MAX_OUTAGE = 600
signal.signal(signal.SIGINT, signal.default_int_handler)
storage, locks = sys.argv[1:]
if storage.startswith("redis"):
    storage = RedisPool(storage)

def await_silence():
    print("ready", flush=True)
    input()

def await_ctrl_c():
    print("waiting", flush=True)
    while True:  # a signal that comes just before a sleep does not end it
        time.sleep(0.1)
"""
PROGRAMS = {
    "worker": """
with (
    laila.DistributedAgent("worker", storage, timeout=600) as agent,
    laila.SharedArtifactStore(storage) as store,
    store.edit("plan", create=True),
    connect(locks) as service,
    service.lock("name"),
):
    agent.start_heartbeat().claim_task("task")
    await_silence()
    await_ctrl_c()
""",
    "verbs": """
laila.memory.extend(PostgresPool(storage), "pool")
laila.memorize(laila.constant(1), pool_nickname="pool").wait()
await_silence()
future = laila.memorize(laila.constant(2), pool_nickname="pool")
await_ctrl_c()
""",
    "coroutine": """
async def work():
    with connect(locks) as service:
        async with service.lock("name"):
            await_silence()
            print("waiting", flush=True)
            await asyncio.sleep(600)

asyncio.run(work())
""",
    "command": """
script = "echo ready; read line; echo waiting; exec sleep 600"
sys.exit(main(["lock", "--locks", locks, "name", "--", "sh", "-c", script]))
""",
}


@pytest.mark.real
@pytest.mark.xdist_group("s3")
@pytest.mark.thorough(but=["worker-postgres", "worker-nodes", "verbs", "command"])
@pytest.mark.parametrize(
    "case",
    [
        *(f"worker-{kind}" for kind in ("postgres", "nodes", "redis", "s3")),
        *(f"{program}-postgres" for program in ("verbs", "coroutine", "command")),
    ],
)
def test_ctrl_c_ends_a_program(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, case: str) -> None:
    program, kind = case.split("-")
    (tmp_path / "secret").write_text(SECRET)
    monkeypatch.setenv("LAILA_SECRET_FILE", str(tmp_path / "secret"))
    with contextlib.ExitStack() as stack:
        if kind == "redis":
            address = stack.enter_context(contextlib.closing(started(RedisServer))).url
        else:
            address = stack.enter_context(opened_storage(kind, tmp_path))
        (port,) = re.findall(r"127\.0\.0\.1:(\d+)", address)
        proxy = stack.enter_context(LossyProxy(int(port)))
        address = address.replace(f":{port}", f":{proxy.port}")
        storage = address if kind == "nodes" else f"{address}{'&' if '?' in address else '?'}timeout=600"
        if kind == "postgres":
            address = advisory(address.partition("?")[0])
        locks = f"{address}{'&' if '?' in address else '?'}timeout=600&ttl=600&prefix={program}"
        words = [sys.executable, "-c", PREAMBLE + PROGRAMS[program], storage, locks]
        # Not forked, because the interpreter's own exit is tested.
        with subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as child:
            try:
                assert child.stdout.readline() == "ready\n"
                proxy.cut()
                print(file=child.stdin, flush=True)
                assert child.stdout.readline() == "waiting\n"
                child.send_signal(signal.SIGINT)
                child.wait(WAIT_TIMEOUT)
            finally:
                child.kill()


def test_an_abandoned_clean_up_is_finished_if_the_program_lives_on(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(interrupts, "PATIENCE", 0.01)
    answers = threading.Event()
    finished = threading.Event()
    try:
        raise KeyboardInterrupt
    except KeyboardInterrupt:
        interrupts.clean_up(lambda: answers.wait(WAIT_TIMEOUT) and finished.set())
    assert not finished.is_set()
    answers.set()
    assert finished.wait(WAIT_TIMEOUT)


@pytest.mark.real
@pytest.mark.parametrize("when", ["local", "after"])
def test_a_slow_write_is_finished_if_it_is_local_or_follows_ctrl_c(tmp_path: Path, when: str) -> None:
    program = """
import sys, time
import laila
from laila.pools.backend import Served
from laila.pools.backends.sqlite import SqliteBackend
from laila.system.runtime import interrupts

interrupts.PATIENCE = 0.01
write = SqliteBackend.write
SqliteBackend.write = lambda *arguments, **options: time.sleep(0.5) or write(*arguments, **options)
laila.memory.extend(laila.pools.SqlitePool(sys.argv[1]), "pool")
try:
    if sys.argv[2] == "after":
        Served.register(SqliteBackend)
        raise KeyboardInterrupt
finally:
    laila.memorize(laila.constant(1), pool_nickname="pool")
raise KeyboardInterrupt
"""
    subprocess.run(
        [sys.executable, "-c", program, tmp_path / "pool", when], check=False, timeout=WAIT_TIMEOUT
    )
    with SqlitePool(tmp_path / "pool") as pool:
        assert len(pool.keys()) == 1
