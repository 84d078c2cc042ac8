"""A connection as the global of an ordinary program, with many threads, many locks, and an exit."""

import asyncio
import os
import signal
import socket
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from itertools import islice

import psutil
import pytest

import laila
from laila import constant
from laila.entries.versioned_calls import VersionedFuture
from laila.entries.versioned_operations import READ, WAIT, VersionedRequest
from laila.errors import Closed, LimitExceeded, LockReentered, LockTimeout, LockUnavailable
from laila.locks import connect
from laila.locks.base import MAX_ASYNC_WAITERS
from laila.locks.lock_server import ActiveRequests
from laila.locks.table_lock import TableHold
from laila.net.link_future import log_unread_failures
from laila.replication.pool import ReplicatedBackend
from tests.support.lossy_proxy import LossyProxy
from tests.support.pauses import pause
from tests.support.waiting import wait_until

pytestmark = pytest.mark.real


@contextmanager
def start_program(store, text, tmp_path):
    (tmp_path / "secret").touch(0o600)
    (tmp_path / "secret").write_text(store.secret)
    variables = {"LAILA_STORE": store.address, "LAILA_SECRET_FILE": str(tmp_path / "secret")}
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    argv = [sys.executable, "-c", text]
    with subprocess.Popen(argv, env=os.environ | variables, text=True, process_group=0, **pipes) as program:
        try:
            yield program
        except BaseException:  # or the test would wait for ever for a program that hangs
            with suppress(ProcessLookupError):
                os.killpg(program.pid, signal.SIGKILL)
            raise


def test_the_threads_of_a_process_update_without_conflicts(store, monkeypatch):
    monkeypatch.setattr("laila.entries.turns.PATIENCE", 60.0)
    attempts = []

    def add(count):
        attempts.append(count)
        return count + 1

    with store.connect() as connection, ThreadPoolExecutor(16) as threads:
        list(threads.map(lambda _: connection.update("visits", add, default=0), range(96)))
    assert attempts == list(range(96))


def test_an_update_within_an_update_waits_only_briefly(store):
    def outer(count):
        if count == 0:
            connection.update("nested", lambda _: 10, default=0)
        return count + 1

    with store.connect() as connection:
        assert connection.update("nested", outer, default=0).data == 11


def test_keys_shows_the_earlier_writes_of_the_program(store):
    with store.connect() as connection:
        for number in range(50):
            connection.memorize(constant(number, nickname=f"listed/{number}"))
        assert len(connection.keys(prefix="listed/").data) == 50


def test_a_lock_is_the_same_whatever_its_ttl(store):
    with store.connect() as connection, connection.lock("job", ttl=20) as hold:
        assert connection.lock("job", ttl=40).held is hold
        with pytest.raises(LockReentered):
            connection.lock("job", ttl=40).acquire(5)


def test_an_address_with_the_options_of_laila_lock_names_the_same_locks(store):
    address = f"{store.address}{'&' if '?' in store.address else '?'}ttl=40&prefix=team/"
    with (
        laila.connect(address, secret=store.secret) as connection,
        laila.Policy() as policy,
        laila.using(policy),
        connect(address, **({"secret": store.secret} if address.startswith("laila:") else {})) as service,
        connection.lock("nightly") as hold,
    ):
        assert connection.exists("entries work too").data is False
        assert 20 < hold.remaining <= 40
        assert service.lock("nightly").try_acquire() is None


def test_locks_with_many_ttls_take_few_connections_and_threads(store):
    process = psutil.Process()
    with store.connect() as connection:
        connection.lock("sized").acquire().release()
        descriptors, threads = process.num_fds(), threading.active_count()
        for ttl in range(600, 680):
            with connection.lock("sized", ttl=ttl) as hold:
                assert ttl / 2 < hold.remaining <= ttl
        assert process.num_fds() < descriptors + 20
        wait_until(lambda: threading.active_count() < threads + 30, "the idle threads to end")


def test_a_closed_connection_says_so_to_its_waits(store):
    with ThreadPoolExecutor(1) as thread, store.connect() as connection:
        waiting = thread.submit(connection.wait_for, "never")
        wait_until(lambda: connection._dispatcher()._calls, "the wait to begin")
    with pytest.raises(Closed, match="connection .*was closed"):
        waiting.result()


def test_a_program_with_a_watch_in_a_daemon_thread_exits_quietly_after_its_last_write(store, tmp_path):
    text = """
import threading, laila
cluster = laila.connect()
seen = threading.Event()
def follow():
    for _ in cluster.watch(prefix="quiet/"):
        seen.set()
threading.Thread(target=follow, daemon=True).start()
cluster.memorize(laila.constant(1, nickname="quiet/first")).wait()
seen.wait()
cluster.memorize(laila.constant(2, nickname="last"))
"""
    with start_program(store, text, tmp_path) as program:
        assert (program.communicate(timeout=120), program.returncode) == (("", ""), 0)
    with store.connect() as connection:
        assert connection.remember("last").data == 2


def test_a_wait_that_the_exit_has_ended_is_no_unread_failure(caplog):
    wait, read = (VersionedFuture(VersionedRequest(do, do, None)) for do in (WAIT, READ))
    wait.reject(Closed("the wait was ended"))
    log_unread_failures()
    read.reject(Closed("the read was ended"))
    log_unread_failures()
    assert ("the wait was ended" in caplog.text, "the read was ended" in caplog.text) == (False, True)


def test_a_sigterm_that_misses_the_main_threads_sleep_ends_the_worker(store, tmp_path):
    text = """
import signal, threading, time, laila
def work(task):
    threading.Timer(0.2, lambda: signal.pthread_kill(threading.get_ident(), signal.SIGTERM)).start()
    time.sleep(30)
began = time.monotonic()
try:
    laila.connect().agent().run(work, ["asleep"])
finally:
    assert time.monotonic() < began + 30
"""
    with start_program(store, text, tmp_path) as program:
        assert (program.communicate(timeout=120), program.returncode) == (("", ""), 143)


@pytest.mark.parametrize("taking", ["with lock:", "if lock.acquire():"])
def test_a_worker_that_ends_on_sigterm_releases_the_locks_of_its_function(store, tmp_path, taking):
    text = f"""
import time, laila
cluster = laila.connect()
lock = cluster.lock("of the function", ttl=600)
def work(task):
    {taking}
        print("working", flush=True)
        time.sleep(600)
cluster.agent().run(work, ["interrupted"])
"""
    with start_program(store, text, tmp_path) as program, store.connect() as connection:
        assert program.stdout.readline() == "working\n"
        program.terminate()
        assert (program.communicate(timeout=120), program.returncode) == (("", ""), 143)
        connection.lock("of the function").acquire(20).release()


def test_a_thread_may_connect_after_the_main_thread_has_returned(store, tmp_path):
    text = """
import os, threading, laila
def work():
    threading.main_thread().join()
    cluster = laila.connect(os.environ["LAILA_STORE"].replace("127.0.0.1", "localhost"))
    with cluster.lock("late"):
        cluster.artifacts.create("late", "text")
        print(cluster.update("late", lambda count: count + 1, default=0).data)
threading.Thread(target=work).start()
"""
    with start_program(store, text, tmp_path) as program:
        assert (program.communicate(timeout=120), program.returncode) == (("1\n", ""), 0)


def test_a_program_exits_quietly_while_daemon_threads_make_calls(store, tmp_path):
    text = """
import atexit, itertools, threading, time
atexit.register(time.sleep, 0.5)  # it runs last, and gives the threads time to fail
import laila
cluster = laila.connect()
has_written = threading.Event()
def write():
    for number in itertools.count():
        cluster.memorize(laila.constant(number, nickname="daemon")).wait(600)
        has_written.set()
calls = write, lambda: cluster.agent().wait_result("never", 600), lambda: list(cluster.artifacts.watch("never"))
for call in calls:
    threading.Thread(target=call, daemon=True).start()
has_written.wait()
cluster.artifacts.exists("never")
"""
    with start_program(store, text, tmp_path) as program:
        assert (program.communicate(timeout=120), program.returncode) == (("", ""), 0)


def test_the_lock_of_a_daemon_thread_stays_held_at_the_exit(store, tmp_path):
    text = """
import threading, time, laila
cluster = laila.connect()
has_it = threading.Event()
def work():
    with cluster.lock("of the daemon", ttl=600):
        has_it.set()
        time.sleep(600)
threading.Thread(target=work, daemon=True).start()
has_it.wait()
"""
    with start_program(store, text, tmp_path) as program, store.connect() as connection:
        assert (program.communicate(timeout=120), program.returncode) == (("", ""), 0)
        assert connection.lock("of the daemon").holder().pid == program.pid


OPENERS = ["laila.connect", "laila.locks.connect"]


def program_with_lock(store, opener, name, rest):
    """The text of a program with the lock `report`. Its lease would outlast the test."""
    address = f"{store.address}{'&' if '?' in store.address else '?'}ttl=600"
    return f"""
import asyncio, atexit, signal, sys, laila, laila.locks
from laila.system.runtime import interrupts
interrupts.PATIENCE = 60.0  # a busy machine may need more than a second for an answer
service = {opener}({address!r})
report = service.lock({name!r}, timeout=None)
{rest}
"""


@pytest.mark.parametrize("opener", OPENERS)
def test_the_exit_releases_a_lock_after_the_programs_own_exit_handlers(store, opener, tmp_path):
    handler = (
        "import atexit\natexit.register(lambda: print(hold.lost, report.holder().token == hold.token))\n"
    )
    text = handler + program_with_lock(store, opener, tmp_path.name, handler + "hold = report.acquire()")
    with start_program(store, text, tmp_path) as program:
        assert (program.communicate(timeout=120), program.returncode) == (("False True\n" * 2, ""), 0)
    with store.connect() as connection:
        assert connection.lock(tmp_path.name).holder() is None


@pytest.mark.parametrize("opener", OPENERS)
def test_a_child_of_multiprocessing_releases_its_own_locks_only(store, opener, tmp_path):
    rest = f"""
import multiprocessing, os, warnings
from laila.system.runtime.exits import at_exit_once
warnings.simplefilter("ignore", DeprecationWarning)  # of a fork in a process with threads
os.register_at_fork(after_in_child=lambda: at_exit_once(int))  # as when a call of the parent was under way
own = service.lock({"parent-" + tmp_path.name!r})
with own as hold:
    child = multiprocessing.get_context("fork").Process(target=lambda: print(report.acquire().lost))
    child.start()
    child.join()
    print(report.holder(), own.holder().token == hold.token)
"""
    with start_program(store, program_with_lock(store, opener, tmp_path.name, rest), tmp_path) as program:
        assert (program.communicate(timeout=120), program.returncode) == (("False\nNone True\n", ""), 0)


WAITERS = {
    "sys.exit": "signal.signal(signal.SIGTERM, lambda *_: sys.exit())\nreport.acquire()",
    "cancelled": """
async def main():
    waiting = asyncio.create_task(report.acquire_async())
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, waiting.cancel)
    await asyncio.wait([waiting])
asyncio.run(main())
""",
}
SAYS_WHEN_QUEUED = """
import time
from laila.locks.table_lock import TableHold
remove = TableHold.remove
TableHold.remove = lambda *arguments: (time.sleep(0.3), remove(*arguments))  # slower than the exit
ask = TableHold._ask_for_lock
def ask_and_say(hold, queue, wait):
    if not hold.queued:
        ask(hold, queue, 0.0)
        print(hold.queued, flush=True)
    return ask(hold, queue, wait)
TableHold._ask_for_lock = ask_and_say
"""


@pytest.mark.parametrize("opener", OPENERS)
@pytest.mark.parametrize("waiter", WAITERS)
def test_a_waiter_that_gives_up_and_exits_does_not_get_the_lock(store, opener, waiter, tmp_path):
    text = program_with_lock(store, opener, tmp_path.name, SAYS_WHEN_QUEUED + WAITERS[waiter])
    with store.connect() as connection:
        lock = connection.lock(tmp_path.name)
        with lock, start_program(store, text, tmp_path) as program:
            assert program.stdout.readline() == "True\n"
            program.terminate()
            assert (program.communicate(timeout=120), program.returncode) == (("", ""), 0)
        hold = lock.try_acquire()
        assert hold is not None, f"it has passed to {lock.holder()}"


@pytest.mark.parametrize("store", ["replicas"], indirect=True)
def test_a_write_wakes_only_the_watcher_of_its_prefix(store, monkeypatch):
    reads = []
    changes_named = ReplicatedBackend.changes_named

    def counted(backend, prefix, *arguments, **options):
        reads.append(prefix)
        return changes_named(backend, prefix, *arguments, **options)

    async def main():
        watches = [connection.watch_async(prefix=f"user-{number}/") for number in range(200)]
        waiting = [asyncio.ensure_future(anext(watch)) for watch in watches]
        while len(set(reads)) < 200:
            await asyncio.sleep(0.01)
        for number in range(50):
            await connection.memorize(constant(number, nickname="unrelated"))
        for number in (0, 150, 199):
            await connection.memorize(constant(number, nickname=f"user-{number}/cart"))
            assert (await asyncio.wait_for(waiting[number], 10)).data == number
        await connection.forget("user-199/cart")
        assert (await asyncio.wait_for(anext(watches[199]), 10)).removed

    monkeypatch.setattr(ReplicatedBackend, "changes_named", counted)
    with store.connect() as connection:
        asyncio.run(main())
    assert len(reads) < 200 * 8  # each reads when it begins, and again after 20 s


@pytest.mark.parametrize("store", ["replicas"], indirect=True)
def test_a_long_listing_shows_what_changes_while_it_is_read(store):
    names = [f"jobs/{number:04}" for number in range(6000)]
    with store.connect() as connection:
        for start in range(0, len(names), 1500):
            connection.memorize([constant(0, nickname=name) for name in names[start : start + 1500]]).wait()
        watch = connection.watch(prefix="jobs/", timeout=60)
        seen = [next(watch)]
        connection.memorize(constant(1, nickname=names[3000])).wait()
        connection.forget(names[4000]).wait()
        seen += islice(watch, 6001)
    assert sorted(entry.nickname for entry in seen[:6000]) == names
    assert (seen[6000].nickname, seen[6000].data, seen[6001].removed) == (names[3000], 1, True)


@pytest.mark.parametrize("store", ["node"], indirect=True)
def test_waits_beyond_the_limit_of_a_link_are_refused(store):
    with ThreadPoolExecutor(1) as thread, store.connect() as connection:
        connection.exists("ready").wait()
        waits = [connection._waiting("wait", f"idle-{n}", None, None, None, {})(None) for n in range(512)]
        for wait in waits:
            next(wait)
        refusal = thread.submit(connection.wait_for, "one more").exception(60)
        assert isinstance(refusal, LimitExceeded)
        waits.pop().close()
        connection.memorize(constant(1, nickname="one more")).wait()
        assert connection.wait_for("one more").data == 1


@pytest.mark.parametrize("store", ["node"], indirect=True)
def test_a_program_that_was_frozen_does_not_write_on_a_dead_link(store, tmp_path):
    text = """
import laila
cluster = laila.connect(timeout=100)
for _ in range(2):
    print(cluster.memorize(laila.constant(1)).exception, flush=True)
    input()
"""
    node, pool = store.address.removeprefix("laila://").split("/", 1)
    with LossyProxy(int(node.split(":")[1])) as gateway:
        behind = type(store)(f"laila://127.0.0.1:{gateway.port}/{pool}", store.secret, store.pids)
        with start_program(behind, text, tmp_path) as program, laila.Policy() as observer:
            assert program.stdout.readline() == "None\n"
            peer = observer.peers[observer.add_peer(node, store.secret)]
            name = f"laila-client-{socket.gethostname()}-{program.pid}"
            pause(program.pid)
            gateway.cut()
            wait_until(lambda: all(link["state"] != "up" for link in peer.peers if link["peer_name"] == name))
            gateway.heal()
            program.stdin.write("\n\n")
            program.stdin.flush()
            program.send_signal(signal.SIGCONT)
            assert program.communicate(timeout=120)[0] == "None\n"


@pytest.mark.parametrize("before", ["pass", "work()"])
def test_a_child_that_patches_threads_after_its_fork_can_lock_and_wait(store, tmp_path, before):
    """A worker of `gunicorn -k gevent --preload` does that."""
    pytest.importorskip("gevent")
    if store.address.startswith("s3:") and before != "pass":
        pytest.skip("botocore cannot be imported before the patch")
    text = f"""
import os, warnings, laila
warnings.simplefilter("ignore")
cluster = laila.connect()
def work():
    with cluster.lock("green"):
        cluster.update("green", lambda count: count + 1, default=0)
    cluster.wait_for("green")
    cluster.artifacts.create(os.urandom(8).hex(), "text")
{before}
if os.fork() == 0:
    import gevent.monkey
    gevent.monkey.patch_all()
    gevent.joinall([gevent.spawn(work) for _ in range(4)], raise_error=True)
    print("done", flush=True)
    os._exit(0)
os.wait()
"""
    with start_program(store, text, tmp_path) as program:
        assert program.communicate(timeout=120) == ("done\n", "")


def test_many_tasks_wait_for_a_lock_in_a_few_threads(store):
    async def take():
        async with connection.lock("crowded", timeout=None):
            return sum(thread.name == "laila-lock" for thread in threading.enumerate())

    async def main():
        with holder.lock("crowded"):
            tasks = [asyncio.ensure_future(take()) for _ in range(3 * MAX_ASYNC_WAITERS)]
            await asyncio.sleep(0)
            with pytest.raises(LockTimeout, match="other tasks"):
                await connection.lock("crowded").acquire_async(0.2)
        return await asyncio.gather(*tasks)

    with store.connect() as holder, store.connect() as connection:
        assert max(asyncio.run(main())) < 2 * MAX_ASYNC_WAITERS


def test_a_fork_waits_for_the_import_of_another_threads_first_call():
    text = """
import faulthandler, os, sys, threading, time, warnings, laila
warnings.simplefilter("ignore")
cluster = laila.connect("laila://127.0.0.1:1/cluster", secret=os.urandom(32).hex())
is_importing = threading.Event()
class Slow:
    def find_spec(self, name, *_):
        if name == "laila.stores.shared":
            is_importing.set()
            time.sleep(0.5)
sys.meta_path.insert(0, Slow())
threading.Thread(target=lambda: cluster.artifacts).start()
is_importing.wait()
if os.fork() == 0:
    faulthandler.dump_traceback_later(30, exit=True)
    cluster.artifacts
    os._exit(0)
sys.exit(os.wait()[1] != 0)
"""
    subprocess.run([sys.executable, "-c", text], check=True, timeout=120)


def test_a_fork_without_hooks_is_noticed_at_the_first_call():
    """uWSGI forks in C."""
    text = """
import ctypes, os, sys, laila
from laila.system.runtime.forks import in_child
cluster = laila.connect("laila://127.0.0.1:1/cluster", secret=os.urandom(32).hex())
noticed = []
in_child(lambda: noticed.append(os.getpid()))
if ctypes.PyDLL(None).fork() == 0:
    cluster.lock("first"), cluster.lock("second")
    os._exit(noticed != [os.getpid()])
sys.exit(os.wait()[1] != 0 or noticed != [])
"""
    subprocess.run([sys.executable, "-c", text], check=True, timeout=120)


def test_a_lock_is_not_asked_for_once_its_service_has_closed(store, monkeypatch):
    """Nothing would be left to release it."""
    add = ActiveRequests.add
    asked = []

    def close_first(requests, request):
        request.service.close()
        add(requests, request)

    with store.connect() as connection:
        monkeypatch.setattr(ActiveRequests, "add", close_first)
        monkeypatch.setattr(TableHold, "try_acquire", lambda *_, queue: asked.append(queue))
        with pytest.raises(LockUnavailable, match="closed"):
            connection.lock("closing").acquire(5)
    assert asked == []
