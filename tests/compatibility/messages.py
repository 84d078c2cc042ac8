"""One sample of every kind of message, and of every record that is stored, as this build encodes it.

The samples of typed records are derived from their types, so a new request or field cannot be forgotten here.
"""

from __future__ import annotations

import json
import typing
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple
from unittest import mock

import msgspec
from msgspec import inspect as types

import laila
from laila.agents.liveness import Heartbeat
from laila.codec import Encoded
from laila.coordination.lock_queue import LockCall, LockQueue
from laila.coordination.table import TableInfo
from laila.entries import versioned_operations as versions
from laila.entries.prefix_watch import PageAnswer
from laila.entries.table_operations import OPERATIONS, TABLE_SERVICE, PoolOffer, TableRequest
from laila.entries.versioned_operations import VersionedAnswer, VersionedRequest
from laila.errors import EntryNotFound
from laila.locks import connect
from laila.locks.kubernetes_queue import QueueEntry, QueueState, object_name
from laila.locks.postgres_lock import lock_key
from laila.locks.volumecheck.nodes import SERVICE as VOLUME_SERVICE
from laila.net.callers import REPLICA_SERVICE
from laila.net.wire import frames, messages
from laila.net.wire.messages import Hello, Opcode
from laila.pools import record_format
from laila.pools.backend import ChangePage, NamedChange
from laila.pools.entries import record_header
from laila.replication import commands, protocol
from laila.replication.commands import Change, LabelChange
from laila.replication.links import to_wire
from laila.replication.protocol import Missing, Pieces
from laila.replication.raft.core import HardState
from laila.replication.raft.messages import LogEntry, Message
from laila.replication.storage.table import Header
from laila.stores.expiry_rows import Marker
from laila.stores.kept_rows import Index
from laila.stores.rows import VersionSummary
from laila.system.files.mounts import Mount
from laila.system.files.volume_verdict import Evidence, VolumeVerdict
from laila.system.records import without_defaults
from laila.trust.keyring import Role

_RECORD = Encoded(b"head", (b"buffer",))


class Sample(NamedTuple):
    name: str
    data: bytes
    decode: Callable[[bytes], object]


RECORDS: dict[str, tuple[type, ...]] = {
    "replica request": protocol.REQUESTS,
    "raft message": typing.get_args(Message),
    "answer": (protocol.Delivered, commands.Row, commands.Result, Change, LabelChange, PoolOffer, TableInfo),
    "table request": (LockCall,),
    "stored in the log": (
        *typing.get_args(commands.Command),
        *typing.get_args(commands.Operation),
        LogEntry,
        HardState,
    ),
    "stored in a row": (LockQueue, VersionSummary, Index, Marker),
}


def samples() -> Iterator[Sample]:
    yield from _frames()
    yield from _services()
    yield from _lock_servers()
    yield from _stored_by_applications()
    request_decoder = msgspec.msgpack.Decoder(typing.Union[protocol.REQUESTS]).decode  # noqa: UP007
    for group, kinds in RECORDS.items():
        for kind in kinds:
            if group == "replica request":
                yield from _typed(group, kind, protocol.encoded, request_decoder)
            elif group == "table request":
                yield from _typed(group, kind, lambda call: commands.pack(without_defaults(call)))
            else:
                yield from _typed(group, kind)
    yield Sample(
        "stored header of a replica's table", Header(offset=1, hash=2, session_floor=3).pack(), Header.unpack
    )
    yield Sample(
        "stored record of a pool",
        b"".join(record_format.pack(b"key", _RECORD)),
        lambda data: record_format.unpack(data, b"key", "a sample"),
    )


def is_frozen(name: str) -> bool:
    """Whether a sample must have the same bytes in every release.

    Optional fields may be added to requests, and any field to the hello, to errors and to a member's `Sender`. A stored
    record changes one release after its new format can be read.
    """
    may_grow = ("hello", "error", "replica request Deliver", "answer Delivered", "page of a watch", "stored ")
    return not (name.startswith(may_grow) or name.endswith("with all fields"))


def _frames() -> Iterator[Sample]:
    for kind in frames.FrameKind:
        yield Sample(f"frame {kind.name}", frames.frame(kind, 1), lambda data: frames.FrameKind(data[4]))
    for flag in frames.Flag:
        yield Sample(f"flag {flag.name}", bytes([flag]), lambda data: frames.Flag(data[0]))
    for member in (*commands.Status, *Role):
        kind = type(member)
        yield Sample(f"{kind.__name__} {member.name}", bytes([member]), lambda data, kind=kind: kind(data[0]))
    for op in Opcode:
        yield Sample(
            f"call {op.name}", messages.pack_call(op, "pool", None, ["to", "peer"]), messages.unpack_call
        )
    hello = Hello("id", "name", "instance", "host:1", "version", delegation=b"proof")
    yield Sample("hello", messages.pack_hello(hello), messages.unpack_hello)
    yield Sample("goodbye", messages.pack_goodbye("closing", "text"), messages.unpack_goodbye)
    yield Sample("error", messages.pack_error(EntryNotFound("text", missing=("id",))), messages.unpack_error)


def _lock_servers() -> Iterator[Sample]:
    """Two releases exclude each other only if they give a lock the same keys."""
    with connect("redis://host") as redis, connect("etcd://host") as etcd:
        yield _text("keys of a lock in Redis", redis.keys("report"))
        yield _text("keys of a lock in etcd", vars(etcd.queue(etcd.lock("report"))))
    yield _text("key of a lock in PostgreSQL", lock_key("laila/locks/report"))
    yield _text("name of a lock in Kubernetes", object_name("laila/locks/report"))
    entry = QueueEntry("id", False, 1, 2, 3, "node", "host", 4, 5.0, "purpose", 6.0, 7)
    yield Sample(
        "queue of a lock in Kubernetes",
        QueueState(8, 9, (entry,)).text().encode(),
        lambda data: QueueState.of(data.decode()),
    )


def _stored_by_applications() -> Iterator[Sample]:
    def parse_heartbeat(data: bytes) -> None:
        assert Heartbeat.parse(data) is not None

    beat = Heartbeat("0" * 32, 1, 2, frozenset({3}), 4, 5)
    yield Sample("stored heartbeat", beat.encode(), parse_heartbeat)
    # The further decimals of a timestamp are no change of the format; tests/pools/test_variable_histories.py has them.
    with (
        mock.patch("laila.pools.entries.SYSTEM", wall=lambda: 1.8e9),
        mock.patch("laila.pools.entries.stamped", lambda timestamp, lineage: timestamp),
    ):
        entries = {
            "constant": laila.constant(1, nickname="name"),
            "variable": laila.variable(1, nickname="name", history=2, ttl=3),
        }
    for name, entry in entries.items():
        yield Sample(f"stored {name}", bytes(entry.record.head), lambda data: record_header(Encoded(data)))
    mount = Mount("nfs4", "server:/", ("noac",), "0:1")
    verdict = VolumeVerdict("UNSAFE", "reason", (Evidence("flock", "bad", "text"),), mount)
    yield Sample(
        "stored verdict on a volume",
        json.dumps(verdict.to_dict()).encode(),
        lambda data: VolumeVerdict.from_dict(json.loads(data)),
    )


def _text(name: str, value: object) -> Sample:
    return Sample(name, json.dumps(value).encode(), json.loads)


def _services() -> Iterator[Sample]:
    yield _text("names of services", [REPLICA_SERVICE, TABLE_SERVICE, versions.SERVICE, VOLUME_SERVICE])
    for name, value in (("call", protocol.Barrier("store", ())), ("pieces", Pieces([b"a", *Missing]))):
        yield Sample(f"fields of a replica's {name}", messages.pack(to_wire(value)[0]), messages.unpack)
    page = PageAnswer(
        ChangePage(b"cursor", [NamedChange("key", "version", nickname="name")], True, exact=True)
    )
    yield Sample(
        "page of a watch",
        messages.pack(page.to_wire().fields),
        lambda data: PageAnswer.from_wire(messages.unpack(data), ()),
    )
    for do, key_count in OPERATIONS.items():
        request = TableRequest(do, "pool", ["space/name"] * (1 if key_count is None else key_count))
        yield Sample(
            f"table request {do}",
            messages.pack(request.to_wire()),
            lambda data: TableRequest.from_wire(messages.unpack(data), ()),
        )
    full = TableRequest("locks", "pool", (), "version", b"summary", 1, 1.0, [[]], True, True)
    yield Sample("table request with all fields", commands.pack(full._asdict()), messages.unpack)
    requests = [
        *(
            VersionedRequest(do, "key", "version", 1.0, values=False)
            for do in (versions.READ, *versions.WAITS)
        ),
        VersionedRequest.write({"key": "version"}, [("key", Encoded(b"head"))]),
        VersionedRequest.forget({"key": "version"}, ["key"], missing_ok=True),
        VersionedRequest(versions.LIST, "prefix", limit=1),
        VersionedRequest(versions.FORGET_PREFIX, "prefix"),
    ]
    for versioned in requests:
        yield Sample(
            f"versioned request {versioned.do}",
            messages.pack(versioned.to_wire("pool")[0]),
            lambda data: VersionedRequest.from_wire(messages.unpack(data), ()),
        )
    answers = {
        "read": VersionedAnswer("key", "version", _RECORD),
        "forget": VersionedAnswer("key", forgotten=1),
    }
    for do, answer in answers.items():
        yield Sample(
            f"versioned answer {do}",
            messages.pack(answer.to_wire().fields),
            lambda data, do=do: VersionedAnswer.from_wire(do, messages.unpack(data), ()),
        )


def _typed(
    group: str,
    kind: type,
    encode: Callable[[Any], bytes] = commands.pack,
    decode: Callable[[bytes], object] | None = None,
) -> Iterator[Sample]:
    """Yield a record in which only the required fields are set, and one in which all are."""
    info = types.type_info(kind)
    decode = decode or msgspec.msgpack.Decoder(kind).decode
    least, most = (encode(_value(info, optional=optional)) for optional in (False, True))
    yield Sample(f"{group} {kind.__name__}", least, decode)
    if most != least:
        yield Sample(f"{group} {kind.__name__} with all fields", most, decode)


def _value(info: types.Type, *, optional: bool, name: str = "") -> Any:
    """Return a value of a type. Each field gets another one, so that exchanging two fields changes the bytes."""
    number = sum(name.encode()) % 97 + 2
    match info:
        case types.StructType() | types.NamedTupleType() | types.DataclassType():
            chosen = [field for field in info.fields if field.required or optional]
            values = {field.name: _value(field.type, optional=optional, name=field.name) for field in chosen}
            return info.cls(**values)
        case types.UnionType():
            return _value(info.types[0], optional=optional, name=name)
        case types.ListType() | types.VarTupleType():
            item = _value(info.item_type, optional=optional, name=name)
            return [item] if isinstance(info, types.ListType) else (item,)
        case types.TupleType():
            return tuple(_value(item, optional=optional, name=name) for item in info.item_types)
        case types.DictType():
            return {
                _value(info.key_type, optional=optional): _value(
                    info.value_type, optional=optional, name=name
                )
            }
        case types.LiteralType():
            return sorted(info.values)[0]
        case types.StrType():
            return "locks/name" if info.pattern else name[:4]
        case types.BytesType() | types.MemoryViewType():
            return bytes([number]) * (info.min_length or 1)
        case types.BoolType():
            return True
        case types.IntType():
            return number
        case types.FloatType():
            return number / 2
    raise AssertionError(f"messages.py makes no sample of {info}; add a case for it")
