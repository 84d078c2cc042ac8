"""Values beyond `max_body` pass through a node's disk, which may be full, hung or faulty."""

from __future__ import annotations

import errno
import gc
import os
import shutil
import threading
import time
import tracemalloc
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from laila import Policy, constant
from laila.coordination.table import StoredRow
from laila.entries.table_operations import TABLE_SERVICE, TableRequest
from laila.entries.versioned_operations import READ, SERVICE, VersionedRequest
from laila.errors import AccessDenied, BadValue, Corrupt, LimitExceeded, StorageError
from laila.net.limits import MIB
from laila.net.transport.link import Link
from laila.net.transport.spooling import WINDOW
from laila.net.wire import frames as wire
from laila.net.wire.envelopes import Streamed
from laila.net.wire.messages import Opcode, pack, pack_call, unpack_error
from laila.node.renewal import TableRenewal
from laila.peering.peer import Peer
from laila.pools import FilesystemPool
from laila.pools.backends import filesystem
from laila.system.files import mounts
from laila.system.files.extents import BLOCK, Extent
from laila.system.files.reserve import kept_free
from laila.system.memory.spool import BlockFile, Spool, link_file
from laila.system.runtime.activity import Activity, checkpoint
from laila.trust.authorities import credential
from laila.trust.keyring import Role
from tests.peering.hand_moved import QUIET, HandMovedPeer, hand_moved
from tests.peering.support import SECRET, node
from tests.support.waiting import wait_until

LIMITS = replace(QUIET, max_body=MIB, body_budget=4 * WINDOW, workers=1)
LARGE = os.urandom(3 * MIB + 5)
PUT = pack_call(Opcode.MEMORIZE, None, (["key"], [b""], [1]))
GET = pack_call(Opcode.REMEMBER, None, ["key"])


class WatchedSpool(Spool):
    """Keeps its files referred to, so that only an explicit `close` frees them."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory, LIMITS.max_body)
        self.files: list[BlockFile] = []

    def adopt(self, descriptor: int, size: int) -> BlockFile:
        self.files.append(super().adopt(descriptor, size))
        return self.files[-1]

    def await_empty(self) -> None:
        wait_until(lambda: all(file.closed for file in self.files), "all files to be closed")

    @contextmanager
    def hung(self) -> Iterator[None]:
        over = threading.Event()
        self.submit(over.wait)
        try:
            yield
        finally:
            over.set()


class Site(NamedTuple):
    server: Policy
    port: int
    spool: WatchedSpool
    peer: Peer

    def put(self, value: Any) -> None:
        self.peer.memorize(constant(value, global_id="key")).wait(60)

    def get(self) -> Any:
        return self.peer.remember("key").wait(60).data

    def link_to(self, peer: HandMovedPeer) -> Link:
        return wait_until(lambda: self.server.peers[peer.node_id].link, "the link")

    def require_unchanged(self) -> None:
        self.spool.await_empty()
        assert self.get() == "old"
        assert not list(self.spool.directory.glob(".tmp/*.tmp.*"))


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    with node("near", limits=LIMITS) as (server, listener), Policy(limits=QUIET) as client:
        pool = server.memory.alpha_pool = FilesystemPool(tmp_path)
        spool = pool.backend.spool = server.communication.relay_spool = WatchedSpool(tmp_path)
        pool["key"] = "old"
        yield Site(
            server, listener.port, spool, client.peers[client.add_peer(f"127.0.0.1:{listener.port}", SECRET)]
        )
    spool.files.clear()  # the finalizer of each file refers to the spool


def leave_free(monkeypatch: pytest.MonkeyPatch, free_bytes: int) -> None:
    usage = shutil.disk_usage("/")
    monkeypatch.setattr(
        shutil, "disk_usage", lambda _: usage._replace(free=kept_free(usage.total) + free_bytes)
    )


@contextmanager
def held_reads(monkeypatch: pytest.MonkeyPatch) -> Iterator[threading.Event]:
    """Hold up every read of a block. The event is set when one has begun."""
    reading = threading.Event()
    over = threading.Event()
    pread = os.pread

    def slow_read(*arguments: int) -> bytes:
        reading.set()
        over.wait()
        return pread(*arguments)

    monkeypatch.setattr(os, "pread", slow_read)
    try:
        yield reading
    finally:
        over.set()


def await_credit(sender: HandMovedPeer) -> None:
    while not sender.session.sending:
        sender.meet()


def send_until(sender: HandMovedPeer, kind: type) -> Any:
    while True:
        sender.send()
        data = sender.socket.recv(65536)
        assert data, "the node closed the link"
        for event in sender.session.feed(data):
            assert type(event) in (kind, wire.ProgressReport)
            if type(event) is kind:
                return event


@pytest.mark.parametrize("size", [MIB + 1, 3 * BLOCK, WINDOW + BLOCK + 1])
def test_a_value_beyond_max_body_is_stored_as_any_other(site: Site, size: int) -> None:
    site.put(LARGE[:size])
    assert site.get() == LARGE[:size]
    site.spool.await_empty()
    with FilesystemPool(site.spool.directory) as plain:
        assert plain["key"] == LARGE[:size]


def test_the_layers_of_a_checkpoint_are_allocated_as_they_arrive() -> None:
    body = wire.IncomingBody(1, b"", [100_000] * 200, size=20_000_000)
    tracemalloc.start()
    try:
        body.accept()
        assert tracemalloc.get_traced_memory()[1] < body.size // 2
    finally:
        tracemalloc.stop()


def test_a_pool_without_a_spool_refuses_it(site: Site) -> None:
    with pytest.raises(LimitExceeded, match="replicated or filesystem pool"):
        site.peer.memorize(constant(LARGE), pool="store").wait(60)


def test_a_disk_needs_space_for_two_copies_beside_the_reserve(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    leave_free(monkeypatch, 2 * len(LARGE) - 1)
    with pytest.raises(StorageError, match="twice its size") as refusal:
        site.put(LARGE)
    assert (refusal.value.reason, refusal.value.executed) == ("ENOSPC", "no")
    site.require_unchanged()
    leave_free(monkeypatch, 2 * len(LARGE))
    site.put(LARGE)
    leave_free(monkeypatch, 0)
    assert site.get() == LARGE


def test_transfers_share_the_space_of_their_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    leave_free(monkeypatch, 3 * MIB)
    first = Spool(tmp_path, MIB).create(MIB)
    with pytest.raises(StorageError, match="fewer values at once"):
        Spool(tmp_path, MIB).create(MIB)
    first.close()
    Spool(tmp_path, MIB).create(MIB).close()


def test_an_idle_node_closes_a_file_in_a_cycle(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("laila.system.memory.spool.COLLECT_INTERVAL", 0.01)
    spool = Spool(tmp_path, MIB)
    gc.disable()
    try:
        cycle: list[object] = [spool.create(MIB)]
        cycle.append(cycle)
        del cycle
        wait_until(lambda: not spool.descriptors, "the file to be closed")
    finally:
        gc.enable()


def test_a_disk_that_fills_up_meanwhile_fails_only_that_call(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    with hand_moved(site.port) as sender:
        sender.session.request(PUT, [LARGE])
        await_credit(sender)
        leave_free(monkeypatch, 0)
        error = unpack_error(send_until(sender, wire.Failure).envelope)
        assert (error.reason, error.executed) == ("ENOSPC", "no")
        sender.meet()
        assert not site.link_to(sender).session.receiving
    site.require_unchanged()


@pytest.mark.parametrize("end", ["cancel", "disconnect"])
def test_a_broken_transfer_leaves_nothing(site: Site, end: str) -> None:
    with hand_moved(site.port) as sender:
        request_id = sender.session.request(PUT, [LARGE])
        await_credit(sender)
        sender.send()
        assert not list(site.spool.directory.glob(".spool*"))
        if end == "cancel":
            sender.session.cancel(request_id)
            sender.send()
            site.require_unchanged()
    site.require_unchanged()


def test_a_hung_disk_takes_one_window_and_stops_no_link(site: Site) -> None:
    with hand_moved(site.port) as sender:
        sender.session.request(PUT, [LARGE])
        await_credit(sender)
        with site.spool.hung():
            sender.send()
            sender.meet()
            assert sender.session.unsent == len(LARGE) - WINDOW
            for timeouts in 2, 4:
                site.link_to(sender).progress.check(time.monotonic() + timeouts * LIMITS.request_timeout)
            sender.session.request(GET)
            assert send_until(sender, wire.Reply).request_id == 2
        assert send_until(sender, wire.Reply).request_id == 1


def test_a_sender_may_not_exceed_its_credit(site: Site) -> None:
    with hand_moved(site.port) as sender:
        sender.session.request(PUT, [LARGE])
        await_credit(sender)
        with site.spool.hung():
            sender.session.sending[0].credit += 1
            assert "0 were due" in send_until(sender, wire.Goodbye).text
    site.require_unchanged()


def test_a_read_from_a_hung_disk_fails_and_its_link_stays(site: Site) -> None:
    site.put(LARGE)
    (link,) = (peer.link for peer in site.server.peers.values())
    with site.spool.hung():
        read = site.peer.remember("key")

        def has_ended() -> bool:
            link.progress.check(time.monotonic() + 0.6 * LIMITS.request_timeout)
            return read.done

        wait_until(has_ended, "the read to fail")
    assert "has not answered" in str(read.exception)
    assert site.get() == LARGE


@pytest.mark.parametrize("verb", ["put", "get"])
def test_a_long_call_reports_progress_and_takes_no_worker(
    site: Site, monkeypatch: pytest.MonkeyPatch, verb: str
) -> None:
    site.put(LARGE)
    (link,) = (peer.link for peer in site.server.peers.values())
    with held_reads(monkeypatch) as reading:
        call = site.peer.memorize(constant(LARGE)) if verb == "put" else site.peer.remember("key")
        assert reading.wait(60)
        assert [activity.progressed_at > 0 for activity in link.activities.values()] == [True]
        site.peer.memorize(constant("small")).wait(30)
    call.wait(60)


def reported(site: Site, peer: HandMovedPeer, *, advancing: bool) -> set[int]:
    """Return the requests whose progress the node reports, after another transfer has advanced or not."""
    link = site.link_to(peer)
    peer.meet()
    link.progress.check(time.monotonic())
    peer.meet()
    if advancing:
        site.spool.copy([b"block"], 5).close()
    link.progress.check(time.monotonic())
    peer.session.ping(b"")
    peer.send_piece()
    events: list[Any] = []
    while wire.Pong not in map(type, events):
        events += peer.session.feed(peer.socket.recv(65536))
    return {event.request_id for event in events if type(event) is wire.ProgressReport} - {0}


def test_queued_calls_wait_as_long_as_the_large_values_of_their_pool_advance(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    site.put(LARGE)
    with hand_moved(site.port) as rank, held_reads(monkeypatch) as reading:
        running = site.peer.remember("key")
        assert reading.wait(60)
        rank.session.request(PUT, [LARGE[: MIB + 1]])
        while rank.session.unsent:
            await_credit(rank)
            rank.send()
        rank.session.request(GET)
        rank.session.request(
            pack_call(Opcode.INVOKE, SERVICE, VersionedRequest(READ, "key").to_wire(None)[0])
        )
        rank.session.request(pack_call(Opcode.MEMORIZE, None, (["key"], [b""], None)))
        assert reported(site, rank, advancing=False) == set()
        assert reported(site, rank, advancing=True) == {1, 2, 3, 4}
    running.wait(60)


def test_a_call_advances_its_pool_also_after_it_has_read_its_file(tmp_path: Path) -> None:
    spool = Spool(tmp_path, MIB)
    call = Activity()
    call.run(bytes, spool.copy([os.urandom(16)], 16).content)
    since = time.monotonic()
    call.run(checkpoint)
    assert spool.transfers.has_advanced(since)


def test_further_transfers_wait_for_their_turn_and_leave_memory_for_other_calls(site: Site) -> None:
    with hand_moved(site.port) as sender:
        for _ in range(4):
            sender.session.request(PUT, [LARGE])
        await_credit(sender)
        assert reported(site, sender, advancing=False) == set()
        assert reported(site, sender, advancing=True) == {2, 3, 4}
        site.put(LARGE)
        site.put(LARGE[: MIB // 2])


def test_an_exiting_program_sees_that_its_large_write_advances(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    with held_reads(monkeypatch) as reading:
        call = site.peer.memorize(constant(LARGE))
        assert reading.wait(60)
        link = site.peer.link
        before = link.unfinished({})
        link.handle(wire.ProgressReport(link.session.newest))
        assert link.unfinished({}) != before
    call.wait(60)


def ask_for_one_byte(reader: HandMovedPeer) -> None:
    reader.session.request(GET)
    offer = send_until(reader, wire.BodyOffered)
    reader.session.accept_body(offer.kind, offer.request_id)
    reader.session.output()
    reader.socket.sendall(wire.frame(wire.FrameKind.REPLY_CREDIT, offer.request_id, wire.CREDIT.pack(1)))
    reader.meet()


def test_slow_readers_fail_neither_another_read_nor_a_relayed_write(site: Site) -> None:
    site.put(LARGE[: MIB + 1])
    with hand_moved(site.port) as first, hand_moved(site.port) as second, hand_moved(site.port) as last:
        for reader in [first] * 6 + [second]:  # they take all the memory for reading ahead
            ask_for_one_byte(reader)
            while reader.session.body_bytes_in < reader.session.newest:
                reader.meet()
        ask_for_one_byte(last)
        with node("far", limits=QUIET) as (far, _):
            far.add_peer(f"127.0.0.1:{site.port}", SECRET)
            site.peer.at("far").memorize(constant(LARGE)).wait(30)
        for reader, left in (last, 1), (second, 0):
            for timeouts in 2, 4:
                site.link_to(reader).progress.check(time.monotonic() + timeouts * LIMITS.request_timeout)
            assert len(site.link_to(reader).unsent_answers()) == left


def test_a_large_task_does_not_stop_the_rotation_of_a_secret(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    table = site.server.memory.alpha_pool.table
    table.put("tasks/large", None, LARGE)
    assert TableRenewal(table).renew([SECRET]).signers == 0
    never_read = StoredRow("1", b"", Extent(site.spool.create(1), 0, 2 << 30))
    monkeypatch.setattr(table, "scan", lambda keys: [(key, never_read) for key in keys])
    assert TableRenewal(table).renew([SECRET]).signers == 0


@pytest.mark.parametrize("old", [None, "old"])
def test_the_loser_of_a_swap_does_not_read_the_winner_under_the_lock(
    site: Site, monkeypatch: pytest.MonkeyPatch, old: str | None
) -> None:
    def overtaken(*arguments: Any, **options: Any) -> None:
        monkeypatch.undo()
        filesystem.write_records(*arguments, **options)
        pool[key] = LARGE

    pool = site.server.memory.alpha_pool
    key = "key" if old else "absent"
    pool["source"] = LARGE[1:]
    before, after = pool.get_many([key, "source"])
    monkeypatch.setattr(filesystem, "write_records", overtaken)
    assert not pool.swap(key, before, after)
    assert len(site.spool.files) == 1


def move_to_network(site: Site, monkeypatch: pytest.MonkeyPatch, fstype: str) -> FilesystemPool:
    mount = replace(mounts.mount_of(site.spool.directory), fstype=fstype)
    monkeypatch.setattr(mounts, "mount_of", lambda path: mount)
    pool = FilesystemPool(site.spool.directory / "volume")
    pool.backend.spool = site.spool
    site.server.memory.alpha_pool = pool
    return pool


@pytest.mark.linux
@pytest.mark.parametrize("fstype", ["nfs4", "cifs"])
def test_an_answer_outlasts_its_file_on_a_network_volume(
    site: Site, monkeypatch: pytest.MonkeyPatch, fstype: str
) -> None:
    pool = move_to_network(site, monkeypatch, fstype)
    site.peer.memorize(constant(LARGE[1:], global_id="key"), if_absent=True).wait(60)
    site.peer.update("key", lambda value: LARGE[:1] + value)
    with hand_moved(site.port) as reader:
        reader.session.request(GET)
        offer = send_until(reader, wire.BodyOffered)
        next(pool.path.glob("*/key.rec")).write_bytes(b"")
        reader.session.accept_body(offer.kind, offer.request_id)
        reader.send()
        assert bytes(reader.read_until(wire.Reply).buffers[0]) == LARGE


@pytest.mark.linux
def test_a_swap_does_not_trust_a_replaced_file_that_smb_still_serves(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    pool = move_to_network(site, monkeypatch, "cifs")
    pool["key"] = "newer"
    (path,) = pool.path.glob("*/key.rec")
    on_server = path.read_bytes()
    pool["key"] = LARGE
    monkeypatch.setattr(filesystem, "await_current", lambda *_: path.write_bytes(on_server))
    assert not pool.swap("key", pool.get("key"), constant("stale").record)
    assert pool["key"] == "newer"


def test_a_value_that_the_disk_has_changed_is_not_stored(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "pread", lambda _, size, offset: bytes(size))
    with pytest.raises(StorageError, match="has changed on the disk"):
        site.put(LARGE)
    site.require_unchanged()


def damage(site: Site) -> None:
    (path,) = site.spool.directory.glob("*/key.rec")
    with path.open("r+b") as file:
        file.seek(2 * MIB)
        file.write(bytes(100))


def test_a_damaged_file_is_not_sent(site: Site) -> None:
    site.put(LARGE)
    damage(site)
    with pytest.raises(Corrupt):
        site.get()


@pytest.mark.parametrize("change", ["replaced", "damaged"])
def test_an_answer_has_the_bytes_that_were_verified(site: Site, change: str) -> None:
    site.put(LARGE)
    with hand_moved(site.port) as reader:
        reader.session.request(GET)
        offer = send_until(reader, wire.BodyOffered)
        site.put("new") if change == "replaced" else damage(site)
        reader.session.accept_body(offer.kind, offer.request_id)
        reader.send()
        if change == "replaced":
            assert bytes(reader.read_until(wire.Reply).buffers[0]) == LARGE
        else:
            assert unpack_error(reader.read_until(wire.Failure).envelope).reason == "EIO"
    site.spool.await_empty()


@pytest.mark.parametrize("call", ["write", "pread"])
@pytest.mark.parametrize("verb", ["put", "get"])
def test_a_relay_reports_the_error_of_its_disk(
    site: Site, monkeypatch: pytest.MonkeyPatch, verb: str, call: str
) -> None:
    real = getattr(os, call)

    def failing(*arguments: Any) -> Any:
        if threading.current_thread().name == "laila-spool" and os.fstat(arguments[0]).st_size > BLOCK:
            raise OSError(errno.EIO, "a bad block")
        return real(*arguments)

    with node("far", limits=QUIET) as (far, _):
        far.add_peer(f"127.0.0.1:{site.port}", SECRET)
        relayed = site._replace(peer=site.peer.at("far"))
        relayed.put(LARGE)
        with monkeypatch.context() as patch:
            patch.setattr(os, call, failing)
            with pytest.raises(StorageError, match="a bad block"):
                relayed.put(LARGE[1:]) if verb == "put" else relayed.get()
        assert relayed.get() == LARGE
        site.spool.await_empty()


@pytest.mark.parametrize("target", ["alpha", "service:relay"])
def test_a_caller_that_may_not_write_gets_no_file(site: Site, target: str) -> None:
    site.server.communication.access.add(f"deny * write {target}")
    with pytest.raises(AccessDenied):
        (site.peer if target == "alpha" else site.peer.at("far")).memorize(constant(LARGE)).wait(60)
    assert site.spool.files == []


def test_a_read_only_credential_gets_no_file(site: Site) -> None:
    with Policy() as reader:
        peer = reader.peers[reader.add_peer(f"127.0.0.1:{site.port}", credential(SECRET, Role.READ))]
        with pytest.raises(AccessDenied):
            peer.memorize(constant(LARGE)).wait(60)
    assert site.spool.files == []


def test_a_false_preview_gets_no_file_into_another_pool(site: Site) -> None:
    envelope = pack_call(Opcode.MEMORIZE, "store", (["key"], [bytes(40_000)], [1]))
    with hand_moved(site.port) as sender:
        sender.session.request(Streamed(len(envelope), [envelope], beginning=PUT), [LARGE])
        await_credit(sender)
        sender.session.sending[0].credit = 50_000
        assert "preview" in send_until(sender, wire.Goodbye).text


def test_a_repeated_field_gets_no_file_into_another_pool(site: Site) -> None:
    fields = TableRequest("put", "alpha", ["rows/one"])._asdict() | {"twin": "store"}
    envelope = pack_call(Opcode.INVOKE, TABLE_SERVICE, fields).replace(pack("twin"), pack("pool"))
    with hand_moved(site.port) as sender:
        sender.session.request(envelope, [LARGE])
        assert isinstance(unpack_error(send_until(sender, wire.Failure).envelope), BadValue)


@pytest.mark.linux
def test_a_lasting_file_gets_one_name_and_only_for_the_layout_that_it_has(tmp_path: Path) -> None:
    file = Spool(tmp_path, MIB, is_lasting=True).create(BLOCK + 5)
    file.lay_out([3, BLOCK + 2], [4, 9])
    file.append(memoryview(LARGE[:BLOCK]))
    file.end_with(memoryview(LARGE[BLOCK : BLOCK + 5]))
    first, second = file.content[:3], file.content[3:]
    path = tmp_path / "value"
    for pieces in (
        [b"head", first, b"-", second],
        [b"head", first, b"--", second[:-1]],
        [b"head", file.content],
    ):
        assert not link_file(path, pieces)
    assert link_file(path, [b"head", first, b"--", second])
    assert not link_file(tmp_path / "other", [b"HEAD", first, b"++", second])
    assert path.read_bytes() == b"head" + LARGE[:3] + b"--" + LARGE[3 : BLOCK + 5]
    assert bytes(file.content) == LARGE[: BLOCK + 5]


def test_a_slow_disk_gets_little_of_a_lasting_file_at_once_and_is_known_to_work(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    spool = Spool(tmp_path, MIB, is_lasting=True)
    file = spool.create(4 * BLOCK)
    synced_after = []
    spool.on_sync = lambda: synced_after.append(file.written // BLOCK)
    monkeypatch.setattr(os, "fdatasync", lambda _: time.sleep(0.45), raising=False)
    for _ in range(4):
        file.append(memoryview(LARGE[:BLOCK]))
    file.close()
    assert synced_after == [1, 2, 3]


def test_a_value_that_fits_into_memory_leaves_the_last_space_of_a_replica_to_others(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    size = 1024 * MIB
    spool = Spool(tmp_path, size, is_lasting=True)
    leave_free(monkeypatch, 4 * size)
    with pytest.raises(StorageError):
        spool.create(size, fits_memory=True)
    spool.create(size).close()
    leave_free(monkeypatch, 20 * size)
    spool.create(size, fits_memory=True).close()
