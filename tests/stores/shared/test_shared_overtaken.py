"""A holder that was stopped, and overtaken meanwhile, cannot publish; what its successor published stays."""

from __future__ import annotations

import contextlib
import os
import signal
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from redis import Redis

from laila.artifacts import Artifact
from laila.errors import LockError, LockLost, LockTimeout, NotAnArtifact
from laila.maif import create_maif, load_maif
from laila.stores.shared import SharedArtifactStore
from tests.locks.servers import RedisServer, running
from tests.stores.shared.child import Child
from tests.support.pauses import pause

pytestmark = pytest.mark.real

Open = Callable[..., SharedArtifactStore]
WAIT_TIMEOUT = 60.0

EDITING = """
import sys
from laila.errors import LailaError
from laila.stores.shared import SharedArtifactStore
with SharedArtifactStore(sys.argv[1], sys.argv[2], locks=sys.argv[3] or None) as store:
    try:
        with store.edit("doc") as artifact:
            artifact.add_text("by the one who was stopped")
            print("holding", flush=True)
            input()
    except LailaError as error:
        print(type(error).__name__, error, flush=True)
    else:
        print("published", flush=True)
"""

STOPPED_AT_THE_RENAME = """
import sys
def stop_before(event, arguments):
    if event == "os.rename" and str(arguments[1]).endswith("doc.maif"):
        print("about to rename", flush=True)
        input()
sys.addaudithook(stop_before)
"""


@pytest.fixture(scope="module")
def server() -> Iterator[RedisServer]:
    yield from running(RedisServer)


@pytest.fixture
def redis(server: RedisServer, request: pytest.FixtureRequest) -> str:
    """Leases that end only by `end_lease`."""
    return f"{server.url}?ttl=3600&prefix={abs(hash(request.node.nodeid))}/"


@contextlib.contextmanager
def stopped(child: Child) -> Iterator[None]:
    pause(child.process.pid)
    try:
        yield
    finally:
        child.process.send_signal(signal.SIGCONT)


def end_lease(server: RedisServer) -> None:
    """Do what the server does when the lease of the one holder expires. tests/locks waits for a real one."""
    with Redis(port=server.port) as admin:
        (holder,) = admin.scan_iter(_type="hash")
        admin.delete(holder)


def texts(store: SharedArtifactStore) -> list[str]:
    return [item["text"] for item in store.load("doc").get_content_list()]


# -- flock ---------------------------------------------------------------------------------------------


@pytest.mark.linux
def test_a_stopped_holder_of_flock_keeps_its_lock(
    store: SharedArtifactStore, open_store: Open, tmp_path: Path
) -> None:
    store.create("doc", "first")
    quick = open_store(timeout=0)
    with Child(EDITING, store.shared_path, tmp_path / "cache", "") as child:
        assert child.hear() == "holding"
        with stopped(child):
            with pytest.raises(LockTimeout, match=str(child.process.pid)):
                quick.add("doc", "by another")
            assert texts(quick) == ["first"], "readers wait for nobody"
        child.say()
        assert child.hear() == "published"
    store.add("doc", "by another")
    assert texts(store) == ["first", "by the one who was stopped", "by another"]


def test_a_holder_whose_lock_file_was_replaced_cannot_publish(
    store: SharedArtifactStore, shared: Path, tmp_path: Path
) -> None:
    store.create("doc", "first")
    with Child(EDITING, shared, tmp_path / "cache", "") as child:
        assert child.hear() == "holding"
        (shared / "doc.lock").unlink()
        store.add("doc", "by the successor")
        child.say()
        assert child.hear().startswith("LockLost")
    assert texts(store) == ["first", "by the successor"]


def test_it_cannot_before_its_successor_has_published_either(
    store: SharedArtifactStore, shared: Path, tmp_path: Path
) -> None:
    store.create("doc", "first")
    with Child(EDITING, shared, tmp_path / "cache", "") as child:
        assert child.hear() == "holding"
        (shared / "doc.lock").unlink()
        with store.edit("doc") as artifact:
            child.say()
            assert child.hear().startswith("LockLost")
            artifact.add_text("by the successor")
    assert texts(store) == ["first", "by the successor"]


def test_the_last_check_is_after_everything_was_written(
    store: SharedArtifactStore, shared: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Overtaken while the new version is on its way to the disk, by one that has not published yet."""
    store.create("doc", "first")
    real = os.fsync

    def overtaken(descriptor: int) -> None:
        real(descriptor)
        (shared / "doc.lock").unlink(missing_ok=True)

    monkeypatch.setattr(os, "fsync", overtaken)
    with pytest.raises(LockLost):
        store.add("doc", "mine")
    monkeypatch.undo()
    assert texts(store) == ["first"]
    assert not [path for path in shared.iterdir() if path.name.endswith(".tmp")]


@pytest.mark.parametrize("made", ["anew", "from the version before"])
def test_a_locked_block_says_that_it_was_overtaken(
    store: SharedArtifactStore, shared: Path, made: str
) -> None:
    """Even if its successor has not written yet."""
    store.create("doc", "first")
    with pytest.raises(LockLost), store.locked_artifact("doc", "w") as path:
        (shared / "doc.lock").unlink()
        artifact = create_maif("doc") if made == "anew" else load_maif(path)
        artifact.add_text("mine")
        artifact.save(path)


def test_a_version_that_somebody_writes_without_the_lock_is_not_overwritten(
    store: SharedArtifactStore, another: SharedArtifactStore, shared: Path
) -> None:
    store.create("doc", "first")
    with pytest.raises(LockLost, match="without the lock"), store.edit("doc") as artifact:
        artifact.add_text("mine")
        other = load_maif(shared / "doc.maif")
        other.add_text("by somebody")
        (shared / "doc.maif").write_bytes(other.to_bytes())
    assert texts(another) == ["first", "by somebody"]


def test_a_version_that_comes_in_while_an_edit_begins_is_not_mixed_up(
    store: SharedArtifactStore, shared: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Between the look at the head and the loading, by somebody without the lock."""
    store.create("doc", "first")
    load = store._engine._reader.load_once

    def late(name: str) -> Artifact:
        other = load_maif(shared / "doc.maif")
        other.add_text("by somebody")
        other.save(shared / "doc.maif")
        return load(name)

    monkeypatch.setattr(store._engine._reader, "load_once", late)
    with pytest.raises(LockLost, match="without the lock"), store.edit("doc"):
        pass


# -- leases --------------------------------------------------------------------------------------------


def test_a_stopped_holder_of_a_lease_is_overtaken_and_cannot_publish(
    open_store: Open, server: RedisServer, redis: str, tmp_path: Path
) -> None:
    store = open_store(locks=redis, timeout=WAIT_TIMEOUT)
    store.create("doc", "first")
    with Child(EDITING, store.shared_path, tmp_path / "cache", redis) as child:
        assert child.hear() == "holding"
        end_lease(server)
        store.add("doc", "by the successor")
        child.say()
        assert child.hear().startswith("LockLost")
    assert texts(store) == ["first", "by the successor"]


def test_one_stopped_between_its_last_check_and_the_rename_is_refused_by_the_file_system(
    open_store: Open, server: RedisServer, redis: str, tmp_path: Path
) -> None:
    store = open_store(locks=redis, timeout=WAIT_TIMEOUT)
    store.create("doc", "first")
    with Child(STOPPED_AT_THE_RENAME + EDITING, store.shared_path, tmp_path / "cache", redis) as child:
        assert child.hear() == "holding"
        child.say()
        assert child.hear() == "about to rename"
        end_lease(server)
        store.add("doc", "by the successor")
        child.say()
        assert child.hear().startswith("LockLost")
    assert texts(store) == ["first", "by the successor"]


def test_a_lock_service_that_is_away(
    open_store: Open, server: RedisServer, redis: str, tmp_path: Path
) -> None:
    store = open_store(locks=redis, timeout=WAIT_TIMEOUT)
    store.create("doc", "first")
    server.signal(signal.SIGSTOP)
    try:
        impatient = open_store(locks=f"{redis}&timeout=0.1", timeout=0)
        with pytest.raises(LockError):
            impatient.create("doc", "second")
        assert texts(impatient) == ["first"], "reading needs no lock service"
        (tmp_path / "shared" / "bad.maif").write_bytes(b"rubbish")
        with pytest.raises(NotAnArtifact):
            impatient.load("bad")
    finally:
        server.signal(signal.SIGCONT)
    store.create("doc", "second")
    assert texts(store) == ["second"]


def test_a_lock_service_that_was_given_stays_open(open_store: Open, redis: str) -> None:
    from laila.locks import connect

    with connect(redis) as service:
        first = open_store(locks=service)
        first.create("doc", "first")
        with SharedArtifactStore(first.shared_path, locks=service) as store:
            store.create("doc", "second")
        assert not service.closed
        with service.lock("doc"):
            assert texts(first) == ["second"]
