"""A large save: the uploads of a write quorum go first, and the artifact's bytes are not read back."""

from __future__ import annotations

import itertools
import os
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from laila.artifacts import Signer, create_maif
from laila.common import buffers
from laila.common.system.mounts import mount_of
from laila.stores.replicated.model import upload_order, version_file
from laila.stores.replicated.model.timeouts import DEFAULT_TIMEOUTS, Timeouts
from laila.stores.replicated.model.upload_order import FAST_RATE, Piece, UploadOrder
from laila.stores.replicated.model.version_file import SMALL, VersionFile
from laila.stores.replicated.store import ReplicatedStore
from tests.stores.replicated.served_replica import ME, TRUST, bytes_of, served, version
from tests.support.clock import ManualClock

SIZE = 1000
PIECES = [(at, bytes(SIZE)) for at in range(0, 4 * SIZE, SIZE)]


class Uploads(threading.Condition):
    """Three uploads in one thread, of which two are needed. A pause passes on the clock, unless `meanwhile` is set."""

    def __init__(self, stack: ExitStack, deadline: float = 30.0, **durations: Any) -> None:
        super().__init__()
        self.clock = ManualClock(0.0)
        self.meanwhile: list[Callable[[], object]] = []
        order = UploadOrder(2, deadline, Timeouts(clock=self.clock, **durations))
        order._ended = self
        self.blocks = [stack.enter_context(ExitStack()) for _ in range(3)]
        self.pieces = [block.enter_context(order.upload(PIECES)) for block in self.blocks]

    def wait(self, timeout: float) -> None:
        if self.meanwhile:
            self.meanwhile.pop(0)()
        else:
            self.clock.seconds += timeout

    def send(self, *numbers: int) -> None:
        for number in numbers:
            next(self.pieces[number])

    def fail(self, number: int) -> None:
        with suppress(OSError), self.blocks[number]:
            raise OSError


@pytest.fixture
def uploads() -> Iterator[Uploads]:
    with ExitStack() as stack:
        yield Uploads(stack)


def test_the_last_upload_goes_on_when_a_quorum_has_the_copy(uploads: Uploads) -> None:
    uploads.send(0, 0, 1, 1, 0, 1)
    uploads.meanwhile = [uploads.blocks[0].close, uploads.blocks[1].close]
    uploads.send(2)
    assert uploads.meanwhile == []
    uploads.send(2, 2, 2)
    assert uploads.clock.seconds == 0


def test_an_upload_pauses_only_while_the_slowest_of_the_quorum_is_fast(uploads: Uploads) -> None:
    uploads.send(0, 0, 0, 0, 1, 1, 2, 2, 2, 2)
    assert uploads.clock.seconds == 2 * SIZE / FAST_RATE


def test_a_failed_upload_is_not_waited_for(uploads: Uploads) -> None:
    uploads.send(0, 0, 1, 1)
    uploads.meanwhile = [lambda: uploads.fail(1)]
    uploads.send(2, 2, 2)
    assert (uploads.meanwhile, uploads.clock.seconds) == ([], 0)


def test_a_quick_start_does_not_excuse_an_upload_that_hangs(
    uploads: Uploads, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(upload_order, "FAST_RATE", 1.0)
    uploads.send(0, 0, 0, 0, 1, 1, 1, 1)
    uploads.blocks[0].close()
    uploads.send(2, 2, 2, 2)
    assert uploads.clock.seconds == DEFAULT_TIMEOUTS.upload_stall


@pytest.mark.parametrize(
    ("deadline", "pause"), [(30.0, DEFAULT_TIMEOUTS.upload_max_pause), (2.0, 0.2), (-1.0, 0.0)]
)
def test_no_upload_pauses_for_long(deadline: float, pause: float, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(upload_order, "FAST_RATE", 1.0)
    with ExitStack() as stack:
        uploads = Uploads(stack, deadline, upload_stall=1000.0)
        uploads.send(0, 0, 0, 1, 1, 1, 2, 2, 2)
    assert uploads.clock.seconds == pause


def test_a_save_succeeds_while_one_of_the_first_nodes_hangs_at_the_end(tmp_path: Path) -> None:
    hanging, over, artifact = itertools.count(), threading.Event(), create_maif("writer")
    artifact.add_binary(bytes(SMALL))
    with ExitStack() as stack:
        peers = []
        for name in "abc":
            link = stack.enter_context(served(tmp_path / name, blank=True))
            link.before("end", lambda count: next(hanging) == 0 and over.wait(150))
            peers.append(replace(link.peer, where=f"laila://{name}/store"))
        store = stack.enter_context(ReplicatedStore(peers, identity=ME, trust=TRUST, timeout=150))
        stack.callback(over.set)
        assert store.save("a", artifact).sequence == 1


def test_the_end_of_the_quorum_wakes_the_last_upload(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(upload_order, "FAST_RATE", 1.0)
    asked, sent = threading.Semaphore(0), list[Piece]()
    clock: Any = SimpleNamespace(now=lambda: asked.release() or 0.0)
    order = UploadOrder(1, 1e6, Timeouts(clock=clock, upload_max_pause=1000.0, upload_stall=1000.0))
    with ExitStack() as first, order.upload(PIECES) as second:
        list(first.enter_context(order.upload(PIECES)))
        thread = threading.Thread(target=sent.extend, args=(second,), daemon=True)
        while asked.acquire(blocking=False):
            pass
        thread.start()
        assert all(asked.acquire(timeout=60) for _ in range(2)), "its beginning, and its pause"
        first.close()
        thread.join(60)
    assert sent == PIECES


def test_a_large_save_orders_its_uploads(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    copies, artifact = list[VersionFile](), create_maif("writer")
    artifact.add_binary(bytes(SMALL))
    with ReplicatedStore([tmp_path / name for name in "abc"]) as store:
        monkeypatch.setattr(store._register, "accept", lambda copy, deadline: copies.append(copy))
        store.save("a", artifact)
    assert copies[0].order._needed == 2
    with served(tmp_path / "served") as link, version("a", size=SMALL) as copy:
        copy.order = UploadOrder(2, 0.0)
        link.peer.put(copy, 0)
        assert (copy.order._stored, copy.order._running) == (1, {})


def test_a_large_artifact_is_not_read_back_and_outlives_its_copy(monkeypatch: pytest.MonkeyPatch) -> None:
    if not mount_of(version_file.tempfile.gettempdir()).one_kernel:
        pytest.skip("files on a network volume are never mapped")
    monkeypatch.setattr(version_file, "READ_BACK", SMALL)
    monkeypatch.setattr(buffers, "read", None)
    value, artifact = os.urandom(SMALL), create_maif("writer")
    artifact.add_binary(value)
    artifact.name_as("a", sequence=1)
    for texts in ([], ["more"]):
        for text in texts:
            artifact.add_text(text)
        with VersionFile.encode("a", artifact, Signer(ME), TRUST) as copy:
            data = bytes_of(copy)
            artifact.require(TRUST)
            assert bytes_of(copy) == data, "verifying in place does not change the file"
        assert artifact.to_bytes(key=ME) == data
        assert [item["content"] for item in artifact.get_content_list()] == [value, *texts]
