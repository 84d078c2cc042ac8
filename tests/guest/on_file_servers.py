"""Tests that run in the guest, on two clients of a real server. test_guest.py starts them.

The functions without `test_` run on a client, where `KEPT` holds their objects between calls.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import multiprocessing
import os
import shlex
import subprocess
import sys
import threading
import time
import urllib.request
from collections.abc import Callable, Iterator
from concurrent.futures import FIRST_COMPLETED, ThreadPoolExecutor, wait
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from laila import ReplicatedStore
from laila.agents import DistributedAgent
from laila.codec import decode, encode
from laila.errors import LailaError, LockTimeout, UnsafeVolume
from laila.locks import connect
from laila.locks.writer_heartbeat import STALLED_AFTER
from laila.maif import create_maif, load_maif
from laila.pools import FilesystemPool, SqlitePool
from laila.promises.file_server.session import SERVER_KINDS
from laila.stores.shared import SharedArtifactStore
from laila.system.files.mounts import mount_of
from laila.system.files.revalidation import list_current, read_current, revalidate
from laila.system.runtime.concurrency import wait_until
from tests.guest.machines import TIMEOUT, Client, Machines

SECRET = "0123456789abcdef" * 4
ADDED = [f"added{number}" for number in range(8)]
NAMES = ["removed", "replaced", *ADDED]
NOBODY = 65534
LAILA = Path(sys.executable).with_name("laila")
KEPT: dict[Any, Any] = {}


@pytest.fixture(scope="module", params=SERVER_KINDS)
def machines(request: pytest.FixtureRequest) -> Iterator[Machines]:
    with Machines(request.param) as started:
        yield started


@pytest.fixture(scope="module")
def clients(machines: Machines) -> tuple[Client, Client]:
    return machines.client(), machines.client()


@pytest.fixture
def place(machines: Machines, request: pytest.FixtureRequest) -> Path:
    return machines.mount / request.node.originalname


def kept(kind: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
    if (kind, arguments) not in KEPT:
        KEPT[kind, arguments] = kind(*arguments, **options)
    return KEPT[kind, arguments]


# -- locks


def acquire(place: Path, timeout: float | None, shared: bool = False) -> int:
    KEPT["hold"] = kept(connect, str(place)).lock("job").acquire(timeout, shared=shared)
    return KEPT["hold"].token


def release() -> None:
    KEPT.pop("hold").release()


def remove_all(place: Path) -> None:
    for path in place.iterdir():
        path.unlink()


def test_waiters_get_the_lock_in_turn(clients: tuple[Client, Client], place: Path) -> None:
    holder, waiter = clients
    last = holder(acquire, place, TIMEOUT)
    with pytest.raises(LockTimeout, match="still held"):
        waiter(acquire, place, 0.3)
    for shared in (False, False, True):
        waiting = waiter.begin(acquire, place, TIMEOUT, shared)
        time.sleep(1.2)  # so that the ceiling must be raised while there is a waiter
        assert not waiting.done()
        holder(release)
        token = waiting.result(TIMEOUT)
        assert token == last if shared else token > last
        last, holder, waiter = token, waiter, holder
    holder(release)


def test_two_waiters_on_one_kernel_do_not_both_get_the_lock(
    machines: Machines, clients: tuple[Client, Client], place: Path
) -> None:
    """New clients number their requests alike, and the clients of one kernel share its list of blocked requests."""
    holder = clients[0]
    holder(acquire, place, TIMEOUT)
    waiters = {}
    for client in (machines.client(), machines.client()):
        waiters[client.begin(acquire, place, TIMEOUT)] = client
    time.sleep(3)  # until both wait
    holder(release)
    (first,) = wait(waiters, TIMEOUT, FIRST_COMPLETED).done
    first_holder = waiters.pop(first)
    ((second, second_holder),) = waiters.items()
    assert not wait([second], 1).done
    first_holder(release)
    assert second.result(TIMEOUT) > first.result()
    second_holder(release)


def test_a_new_reader_waits_for_an_earlier_writer(
    machines: Machines, clients: tuple[Client, Client], place: Path
) -> None:
    (reader, writer), latecomer = clients, machines.client()
    reader(acquire, place, TIMEOUT, True)
    writing = writer.begin(acquire, place, None)
    wait_until(
        lambda: latecomer(is_refused_as_reader, place, 0), TIMEOUT, interval=0.2, what="a waiting writer"
    )
    assert latecomer(is_refused_as_reader, place, 3 * STALLED_AFTER)
    assert writer.beside()(is_refused_as_reader, place, 2 * STALLED_AFTER)
    assert latecomer(is_refused_as_reader, place, 1)
    reader(release)
    writing.result(TIMEOUT)
    writer(release)
    assert not latecomer(is_refused_as_reader, place, TIMEOUT)


def is_refused_as_reader(place: Path, timeout: float) -> bool:
    with (
        connect(str(place)) as service,
        contextlib.suppress(LockTimeout),
        service.lock("job").shared(timeout),
    ):
        return False
    return True


def ask_beside_the_holder(place: Path, shared: bool) -> None:
    """Use the lock from another service of this process, and from another process on this machine."""

    def ask() -> None:
        with connect(str(place)) as service:
            service.lock("job").holder()
            with contextlib.suppress(LockTimeout):
                service.lock("job").acquire(0.2, shared=shared).release()

    for kind in (threading.Thread, multiprocessing.get_context("fork").Process):
        other = kind(target=ask)
        other.start()
        other.join()


def test_others_on_the_holders_machine_do_not_end_its_lock(
    clients: tuple[Client, Client], place: Path
) -> None:
    first, second = clients
    for shared in (False, True):
        first(acquire, place, TIMEOUT, shared)
        first(ask_beside_the_holder, place, shared)
        with pytest.raises(LockTimeout):
            second(acquire, place, 0.3)
        first(release)
        second(acquire, place, TIMEOUT)
        second(release)


def test_idle_lock_files_may_be_removed_elsewhere(
    machines: Machines, clients: tuple[Client, Client], place: Path
) -> None:
    first, second = clients
    first(acquire, place, TIMEOUT)
    first(release)
    time.sleep(1.2)
    second(remove_all, place)
    first(acquire, place, TIMEOUT)
    with pytest.raises(LockTimeout):
        second(acquire, place, 0.3)
    first(release)


def test_a_timeout_holds_in_a_partition(clients: tuple[Client, Client], place: Path) -> None:
    first, second = clients
    first(acquire, place, TIMEOUT)
    first(release)
    first.cut()
    try:
        with pytest.raises(LockTimeout, match="does not respond"):
            first(acquire, place, 2)
    finally:
        first.heal()
    for client in (first, second):
        client(acquire, place, TIMEOUT / 2)
        client(release)


def is_lost() -> bool:
    return KEPT["hold"].lost


def test_a_holder_learns_of_its_loss_and_can_lock_again(
    machines: Machines, clients: tuple[Client, Client], place: Path
) -> None:
    first, second = clients
    first(acquire, place, TIMEOUT)
    first.cut()
    if not SERVER_KINDS[machines.kind].has_lease:
        machines.do("restart", machines.kind)
    second(acquire, place, TIMEOUT)
    first.heal()
    assert first(is_lost)
    first(release)
    waiting = first.begin(acquire, place, 30)
    time.sleep(1)
    assert not waiting.done()
    second(release)
    waiting.result(TIMEOUT)
    first(release)


# -- names


def fill(place: Path, others: int) -> None:
    place.mkdir()
    for number in range(others):
        os.close(os.open(place / f"{number:0200}", os.O_CREAT))
    for name in ("replaced", "removed"):
        (place / name).write_text("old")
        os.link(place / name, place / f"{name}.kept")  # so that its handle does not become stale


def change(place: Path) -> None:
    for name in (*ADDED, "new"):
        (place / name).write_text("new")
    (place / "new").replace(place / "replaced")
    (place / "removed").unlink()


def look(place: Path) -> None:
    """Cache the names. After this first access, Linux asks for a delegation together with the attributes."""
    assert [(place / name).exists() for name in NAMES] == [True, True, *[False] * len(ADDED)]


def read_all(place: Path) -> list[str | None]:
    found: list[str | None] = []
    for name in NAMES:
        revalidate(place / name, mount_of(place).fstype)
        found.append((place / name).read_text() if (place / name).exists() else None)
    return found


def as_user(user: int, function: Callable[[Path], Any], place: Path) -> Any:
    os.seteuid(user)
    try:
        return function(place)
    finally:
        os.seteuid(0)


def test_names_are_current_after_revalidation(
    machines: Machines, clients: tuple[Client, Client], place: Path
) -> None:
    if machines.kind == "smb":
        pytest.skip("an SMB client caches names for a second only")
    first, second = clients
    machines.directory.chmod(0o755)
    for others, user in itertools.product((0, 600), (0, NOBODY)):  # a long listing does not refresh all names
        directory = place.with_name(f"names-{others}-{user}")
        second(fill, directory, others)
        first(as_user, user, look, directory)
        second(change, directory)
        assert first(as_user, user, read_all, directory) == [None, "new", *["new"] * len(ADDED)], (
            directory.name
        )


def look_now(path: Path) -> tuple[bool, bool]:
    exists = read_current(path, mount_of(path.parents[2]).fstype, path.exists)
    return exists, path.name in list_current(path.parent)


def test_a_name_is_found_that_was_created_in_the_tick_of_the_last_change(
    clients: tuple[Client, Client], place: Path
) -> None:
    first, second = clients
    for number in range(150):
        path = place / str(number) / "name"
        second(os.makedirs, path.parent)
        first(look_now, path)
        second(os.mkdir, path.with_name("other"))
        assert first(look_now, path) == (False, False)
        second(os.mkdir, path)
        assert first(look_now, path) == (True, True), number


# -- pools and stores


def increment(place: Path, times: int) -> None:
    pool = kept(FilesystemPool, place)
    while times:
        before = pool.get("counter")
        times -= pool.swap("counter", before, encode(decode(before) + 1 if before else 1))


def read_counter(place: Path, times: int = 1) -> list[int]:
    pool = kept(FilesystemPool, place)
    return [decode(found) if (found := pool.get("counter")) else 0 for _ in range(times)]


def test_reads_beside_a_writer_never_fail_or_go_back(clients: tuple[Client, Client], place: Path) -> None:
    writer, reader = clients
    assert reader(read_counter, place) == [0]
    writer(increment, place, 1)
    writing, seen = writer.begin(increment, place, 100), []
    while not writing.done():
        seen += reader(read_counter, place, 50)
    writing.result()
    assert seen == sorted(seen)
    assert seen[0] >= 1


def increment_in_threads(place: Path) -> None:
    kept(FilesystemPool, place)
    with ThreadPoolExecutor() as threads:
        list(threads.map(increment, [place] * 2, [10] * 2))


def test_concurrent_swaps_lose_nothing(clients: tuple[Client, Client], place: Path) -> None:
    for running in [client.begin(increment_in_threads, place) for client in clients]:
        running.result(TIMEOUT)
    clients[0](increment, place, 1)
    assert clients[0](read_counter, place) == [41]


def add(place: Path, text: str) -> list[str]:
    store = kept(SharedArtifactStore, place, secret=SECRET)
    with store.edit("doc", create=True) as artifact:
        artifact.add_text(text)
    return store.load("doc").texts


def keep_open(path: Path, seconds: float) -> None:
    """Leave another process behind that has the file open."""
    with path.open("rb") as file:
        KEPT["reader"] = subprocess.Popen(["sleep", str(seconds)], stdin=file)


def test_a_file_that_is_open_elsewhere_is_replaced_and_not_built_upon(
    clients: tuple[Client, Client], place: Path
) -> None:
    first, second = clients
    first(add, place, "one")
    first(keep_open, place / "doc.maif", 4)
    second(add, place, "two")
    assert first(add, place, "three") == ["one", "two", "three"]


def die_while_replacing(place: Path) -> None:
    if not (pid := os.fork()):
        sys.addaudithook(
            lambda event, args: event == "os.rename" and str(args[1]).endswith("/doc.maif") and os._exit(9)
        )
        add(place, "never")
        os._exit(0)
    assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 9


def load(place: Path) -> list[str]:
    return kept(SharedArtifactStore, place, secret=SECRET).load("doc").texts


def test_a_writer_that_dies_before_its_rename_leaves_the_old_version(
    clients: tuple[Client, Client], place: Path
) -> None:
    first, second = clients
    first(add, place, "one")
    first(die_while_replacing, place)
    assert second(load, place) == ["one"]


def test_sqlite_is_refused(clients: tuple[Client, Client], place: Path) -> None:
    with pytest.raises(UnsafeVolume, match="network volume"):
        clients[0](SqlitePool, place / "entries.sqlite")


# -- agents and replicas


def agent(place: Path, name: str, method: str, *arguments: Any, **options: Any) -> Any:
    kept_agent = kept(DistributedAgent, name, place, secret=SECRET, expiry=600)
    return getattr(kept_agent, method)(*arguments, **options)


def add_in_locked_block(place: Path, text: str) -> list[str]:
    store = kept(SharedArtifactStore, place, secret=SECRET)
    with store.locked_artifact("plan", "w") as path:
        plan = load_maif(path) if Path(path).exists() else create_maif("plan")
        plan.add_text(text)
        plan.save(path)
    return store.load_cached("plan").texts


def test_saves_in_locked_blocks_follow_each_other(clients: tuple[Client, Client], place: Path) -> None:
    for client, text in zip(clients * 2, "abcd", strict=True):
        texts = client(add_in_locked_block, place, text)
    assert texts == list("abcd")


def test_agents_see_what_they_have_looked_for(clients: tuple[Client, Client], place: Path) -> None:
    first, second = clients
    first(agent, place, "a", "register")
    assert len(first(agent, place, "a", "get_active_agents")) == 1
    assert first(agent, place, "a", "get_result", "task") is None
    second(agent, place, "b", "register")
    assert len(first(agent, place, "a", "get_active_agents")) == 2
    assert second(agent, place, "b", "claim_task", "task")
    assert not first(agent, place, "a", "claim_task", "task")
    second(agent, place, "b", "publish_result", "task", {"done": True})
    assert first(agent, place, "a", "get_result", "task") is not None
    assert first(partial(agent, older_than=0), place, "a", "remove_tasks", "finished") == ["task"]
    assert second(agent, place, "b", "pending_tasks", ["task"]) == ["task"]
    assert second(agent, place, "b", "claim_task", "task")
    second(agent, place, "b", "deregister")
    assert first(agent, place, "a", "claim_task", "task")
    assert len(first(agent, place, "a", "get_active_agents")) == 1


def add_to_replica(place: Path, text: str) -> list[str]:
    with ReplicatedStore([place], secret=SECRET) as store:
        with store.edit("doc", create=True) as artifact:
            artifact.add_text(text)
        return store.load("doc").texts


def test_a_replica_belongs_to_one_machine(
    machines: Machines, clients: tuple[Client, Client], place: Path
) -> None:
    first, second = clients
    if machines.kind == "smb":
        with pytest.raises(LailaError, match="SMB"):
            first(add_to_replica, place, "never")
        return
    first(add_to_replica, place, "one")
    with pytest.raises(LailaError, match="only one host may use a replica"):
        second(add_to_replica, place, "never")
    first(add_to_replica, place, "two")
    second(os.unlink, place / ".laila/host")
    assert second(add_to_replica, place, "three") == ["one", "two", "three"]


def test_a_replica_finds_the_log_that_it_has_just_written(
    machines: Machines, clients: tuple[Client, Client], place: Path
) -> None:
    """A new segment may not change the time of its directory, whose cached listing then lacks it."""
    for number in range(0 if machines.kind == "smb" else 15):  # on NFS-Ganesha, every third one lost its log
        clients[0](os.makedirs, replica := place / str(number))
        clients[0](add_to_replica, replica, "one")
        assert clients[0](add_to_replica, replica, "two") == ["one", "two"]
        assert clients[0](list_current, replica / ".laila/quarantine") == []


# -- nodes


def start_node(place: Path) -> None:
    place.mkdir()
    secret = Path(os.environ["LAILA_STATE_DIR"], "secret")
    secret.touch(0o600)
    secret.write_text(SECRET)
    settings = {
        "LAILA_SECRET_FILE": str(secret),
        "LAILA_VOLUMES": str(place),
        "LAILA_STATUS": "127.0.0.1:7480",
    }
    settings["LAILA_POOLS"] = f"files=filesystem:{place}/pool"
    argv = [sys.executable, "-m", "laila.cli.main", "node", "--name", "n1"]
    KEPT["node"] = subprocess.Popen(argv, env=os.environ | settings)


def status() -> dict[str, Any]:
    with (
        contextlib.suppress(OSError),
        urllib.request.urlopen("http://127.0.0.1:7480/status.json", timeout=60) as page,
    ):
        return json.load(page)
    return {"ready": False, "reasons": []}


def stop_node() -> None:
    KEPT["node"].kill()


def test_a_node_says_that_its_volume_does_not_respond(clients: tuple[Client, Client], place: Path) -> None:
    client = clients[0]
    client(start_node, place)
    try:
        wait_until(lambda: client(status)["ready"], TIMEOUT, interval=0.5, what="the node")
        client.cut()
        assert f"the volume of {place} does not respond" in "".join(client(status)["reasons"])
        client.heal()
        wait_until(lambda: client(status)["ready"], TIMEOUT, interval=0.5, what="the node to recover")
    finally:
        client(stop_node)


# -- mount options that keep locks on the machine

AZURE_FILES = "dir_mode=0777,file_mode=0777,mfsymlinks,cache=strict,actimeo=30,nobrl"
"""The options of the example storage class of the Azure Files CSI driver."""
LOCAL_LOCKS = {"nfs3": ["nolock", "local_lock=flock"], "smb": [AZURE_FILES, f"{AZURE_FILES},nolease"]}


def open_and_close(kind: Callable[[str], Any], place: Path) -> None:
    kind(str(place)).close()


def store_with(place: Path, locks: str) -> SharedArtifactStore:
    return kept(SharedArtifactStore, place, secret=SECRET, locks=locks, timeout=TIMEOUT)


def add_texts(place: Path, locks: str, texts: list[str]) -> set[str]:
    """Return those that were acknowledged."""
    store, acknowledged = store_with(place, locks), set()
    for text in texts:
        with contextlib.suppress(LailaError):
            (store.create if text == "first" else store.add)("doc", text)
            acknowledged.add(text)
    return acknowledged


def stored_texts(place: Path, locks: str) -> set[str]:
    return {content["text"] for content in store_with(place, locks).load("doc").get_content_list()}


@pytest.fixture
def lock_service(machines: Machines) -> Iterator[str]:
    socket = machines.directory / "redis.socket"
    command = ["redis-server", "--port", "0", "--unixsocket", str(socket), "--save", ""]
    command += ["--dir", str(machines.directory), "--appendonly", "yes", "--appendfsync", "always"]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as server:
        wait_until(socket.exists, TIMEOUT, interval=0.2, what="Redis")
        yield f"unix://{socket}?ttl=120&timeout=60"
        server.terminate()


def test_local_locks_are_refused_and_a_lock_service_replaces_them(
    machines: Machines, place: Path, lock_service: str
) -> None:
    if machines.kind not in LOCAL_LOCKS:
        machines.client("nolock")(open_and_close, connect, place)  # NFSv4 drops the option
        return
    for number, options in enumerate(LOCAL_LOCKS[machines.kind]):
        pair, directory = [machines.client(options) for _ in range(2)], place / str(number)
        for kind in (connect, SharedArtifactStore, FilesystemPool):
            with pytest.raises(UnsafeVolume, match="its locks do not reach other machines"):
                pair[0](open_and_close, kind, directory)
        pair[0](add_texts, directory, lock_service, ["first"])
        texts = {client: [f"{client.number} {turn}" for turn in range(25)] for client in pair}
        writers = [client.begin(add_texts, directory, lock_service, texts[client]) for client in pair]
        acknowledged = set().union(*(writer.result(TIMEOUT) for writer in writers))
        print(f"{options}: {len(acknowledged)} of 50 writes succeeded")
        for client in pair:
            assert client(stored_texts, directory, lock_service) >= acknowledged
        if options == AZURE_FILES:
            continue  # without nolease, renames fail under newer kernels
        assert len(acknowledged) == 50

        first, second = (machines.command("enter", client.number, LAILA, "volume") for client in pair)
        check = [*first, "check", str(directory), "--time", "2", "--with", f"exec:{shlex.join(second)} probe"]
        assert subprocess.run(check, timeout=TIMEOUT, check=False).returncode == 1
        assert pair[1].beside()(add_texts, directory, lock_service, ["after the check"])
