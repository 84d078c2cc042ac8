"""What this release does with the messages and the data of a later one."""

from __future__ import annotations

import zlib
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import msgpack
import pytest

from laila import ReplicatedPool, SharedArtifactStore
from laila.agents.liveness import Heartbeat
from laila.backup.dump import Dump
from laila.entries.table_operations import TABLE_SERVICE, TableRequest
from laila.entries.versioned_operations import SERVICE, VersionedRequest
from laila.errors import InvalidRequest, LockRefused, LockTimeout, QuorumLost, UpgradeRequired
from laila.locks.lock_server import ServerSettings
from laila.locks.table_lock import TableService
from laila.net.link_future import LinkFuture
from laila.net.wire.messages import (
    FORGET,
    INVOKE,
    KEYS,
    MEMORIZE,
    pack_error,
    unpack_call,
    unpack_error,
    unpack_preview,
)
from laila.peering.peer import Peer
from laila.pools import MemoryPool
from laila.replication import protocol
from laila.replication.batch import Batch, Value
from laila.replication.client import Client
from laila.replication.commands import Adjust, Result, Status, pack
from laila.replication.raft.messages import AppendRequest, LogEntry
from laila.replication.replica_table import replica_key
from laila.replication.storage.directory import Directory
from laila.version import LEVEL, full_version
from tests.peering.support import SECRET, connect, misstate, node
from tests.stores.machines import command

UNKNOWN_REQUESTS = {
    "operation": (99, None, None),
    "argument of a write": (MEMORIZE, None, [[], [], None, "condition"]),
    "argument of a removal": (FORGET, None, [[], False, "condition"]),
    "argument of a listing": (KEYS, None, ["prefix", "limit"]),
    "service": (INVOKE, "laila/later", {}),
    "operation on a table": (INVOKE, TABLE_SERVICE, TableRequest("later", "store").to_wire()),
    "field for a table": (INVOKE, TABLE_SERVICE, TableRequest("time", "store").to_wire() | {"later": 1}),
    "field for a version": (INVOKE, SERVICE, VersionedRequest("read", "key").to_wire(None)[0] | {"later": 1}),
}
UNKNOWN_ENTRIES = {"a new kind": pack([99]), "a higher level": pack(Adjust(level=LEVEL + 1))}


class RawCall(LinkFuture):
    def answered(self, envelope: bytes, buffers: Any) -> None:
        self.resolve(envelope)


def call(peer: Any, op: int, name: str | None, arguments: Any) -> None:
    future = RawCall("invoke")
    peer.enqueue(future, op, name, arguments, ())
    future.wait(60)


@pytest.fixture
def older_peer(monkeypatch: pytest.MonkeyPatch) -> Iterator[Peer]:
    """A link to the node `old`. This side takes itself for a later release."""
    monkeypatch.setattr("laila.net.wire.messages.LEVEL", LEVEL + 1)
    misstate(monkeypatch, "old", software="0.0.7")
    with node("new") as (client, _), node("old") as (server, _):
        yield connect(client, server)


@pytest.mark.parametrize("unknown", UNKNOWN_REQUESTS)
def test_an_unknown_request_names_both_versions_and_keeps_the_link(older_peer: Peer, unknown: str) -> None:
    link = older_peer.link
    with pytest.raises(UpgradeRequired, match="^old runs laila 0.0.7, .*; upgrade old$") as caught:
        call(older_peer, *UNKNOWN_REQUESTS[unknown])
    assert f"laila {full_version()}" in str(caught.value)
    assert "valid" not in str(caught.value)
    assert older_peer.exists("key").data is False
    assert older_peer.link is link


def test_a_relay_passes_on_which_node_is_too_old(monkeypatch: pytest.MonkeyPatch) -> None:
    misstate(monkeypatch, "old", software="0.0.7", level=LEVEL + 1)  # as if this program were the older one
    with node("client") as (client, _), node("relay") as (relay, _), node("old") as (target, _):
        connect(relay, target)
        with pytest.raises(
            UpgradeRequired, match="^old runs laila 0.0.7, .*; upgrade the program that runs laila"
        ):
            call(connect(client, relay).at(target.global_id), *UNKNOWN_REQUESTS["field for a table"])


def test_between_equal_levels_an_unknown_request_is_invalid() -> None:
    with (
        node() as (client, _),
        node() as (server, _),
        pytest.raises(InvalidRequest, match="not a valid request"),
    ):
        call(connect(client, server), *UNKNOWN_REQUESTS["operation"])


@pytest.mark.parametrize("read", [unpack_call, unpack_preview])
def test_a_further_field_of_the_envelope_does_not_close_the_link(read: Callable[[bytes], object]) -> None:
    with pytest.raises(InvalidRequest, match="5 fields"):
        read(msgpack.packb([KEYS, None, None, None, "deadline"]))


def test_a_write_with_an_unknown_status_is_not_acknowledged(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with ReplicatedPool([tmp_path]) as pool:
        monkeypatch.setattr(Client, "request", lambda *_, **__: Result(max(Status) + 1, 0))
        with pytest.raises(UpgradeRequired, match="nothing was written"):
            pool["key"] = "value"


def test_a_lock_of_a_later_format_is_not_taken_from_its_holder() -> None:
    with MemoryPool() as pool, TableService(pool.table, ServerSettings()) as locks:
        key = "locks/laila/locks/report"
        version = pool.table.put(key, None, msgpack.packb({"requests": [], "format": 2}))
        with pytest.raises(LockRefused, match="later release"):
            locks.lock("report").acquire(60)
        assert pool.table.versions([key]) == [version]


def test_an_agent_with_a_later_heartbeat_does_not_count_as_dead() -> None:
    line = b"laila beat 2 something new"
    assert Heartbeat.parse(line + b" 00000000\n") is None, "that one is torn"
    with pytest.raises(UpgradeRequired, match="heartbeat"):
        Heartbeat.parse(line + b" %08x\n" % zlib.crc32(line))


def test_an_artifact_with_a_later_summary_is_not_called_damaged() -> None:
    with MemoryPool() as pool, SharedArtifactStore(pool, secret=SECRET) as store:
        store.create("plan", "text")
        (row,) = pool.table.get(["artifacts/plan"])
        summary = msgpack.packb([*msgpack.unpackb(row.summary), "later"])
        pool.table.put("artifacts/plan", row.version, row.value, summary)
        with pytest.raises(UpgradeRequired, match="'plan'"), store.edit("plan") as artifact:
            artifact.add_text("more")


@pytest.mark.parametrize("key", [replica_key("later/name"), b"zname"])
def test_a_backup_is_incomplete_without_rows_of_a_later_kind(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], key: bytes
) -> None:
    with ReplicatedPool([tmp_path / "replica"]) as pool:
        batch = Batch()
        batch.put(key, Value([b"value"]))
        pool.backend.client.commit(batch)
    assert command("backup", "create", tmp_path / "backup", "--store", tmp_path / "replica") == 1
    assert "is of a later release" in capsys.readouterr().out


def test_a_backup_with_rows_of_a_later_kind_is_not_restored(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Dump, "add_small_entries", lambda dump, _: dump.add_row("later/name", b"value"))
    ReplicatedPool([tmp_path / "replica"]).close()
    assert command("backup", "create", tmp_path / "backup", "--store", tmp_path / "replica") == 0
    assert command("backup", "restore", tmp_path / "backup", "--store", f"sqlite:{tmp_path}/new") != 0
    assert "'later/name', is of a later release" in capsys.readouterr().err


def test_a_later_error_is_raised_as_its_nearest_known_class() -> None:
    class LaterTimeout(LockTimeout):
        def __init__(self) -> None:
            super().__init__("text", holder="ann")
            self.position = 3

    error = unpack_error(pack_error(LaterTimeout()))
    assert (type(error), str(error), vars(error)["holder"]) == (LockTimeout, "text", "ann")


def test_a_request_leaves_out_its_last_fields_while_they_have_their_defaults() -> None:
    assert msgpack.unpackb(protocol.encoded(protocol.Scan("store", b"a", b"b"))) == [
        "scan",
        "store",
        b"a",
        b"b",
    ]
    assert TableRequest("time", "pool").to_wire() == {"do": "time", "pool": "pool"}


@pytest.mark.parametrize("unknown", UNKNOWN_ENTRIES)
def test_a_member_does_not_accept_an_unknown_entry(unknown: str) -> None:
    sender = protocol.Sender("store", 0, "id", "address", "", "", 0, 0.0, 0, 0, 0, 0, False, False, LEVEL + 1)
    append = AppendRequest(1, 0, 0, [LogEntry(1, UNKNOWN_ENTRIES[unknown])], 1, False)
    with pytest.raises(InvalidRequest):
        protocol.validated(protocol.Deliver("", sender, "to", [append]))


@pytest.mark.parametrize("unknown", UNKNOWN_ENTRIES)
def test_a_member_with_an_unknown_entry_in_its_log_neither_skips_it_nor_is_rebuilt(
    tmp_path, unknown: str
) -> None:
    with ReplicatedPool([tmp_path]) as pool:
        pool["key"] = "value"
    directory = Directory(tmp_path)
    assert directory.lock()
    storage = directory.open(str(tmp_path))
    entry = LogEntry(storage.state.term, UNKNOWN_ENTRIES[unknown])
    storage.wal.append(storage.state, storage.log.commit, storage.log.last + 1, [entry])
    storage.wal.close()
    storage.table.close()
    directory.unlock()
    with pytest.raises(
        (QuorumLost, UpgradeRequired), match="needs a later release .* its log has an unknown entry"
    ):
        ReplicatedPool([tmp_path], timeout=1)
    assert directory.stored_identity() == directory.identity
    assert not any(directory.quarantine.iterdir())
