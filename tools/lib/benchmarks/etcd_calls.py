"""The calls of etcd, each in its fastest form, on a channel to the leader.

A prefix is one range. A list is split into transactions of 128 operations, which is etcd's limit, and those are sent
at once. Long answers are parsed by protobuf's C code. All locks share one lease.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import AsyncIterator, Iterable, Iterator, Mapping, Sequence
from functools import cached_property
from typing import Any

import grpc
from google.protobuf import descriptor_pb2, message_factory

from .call_contender import Calls
from .etcd_replicas import (
    FIRST,
    FIRST_NUMBER,
    KEY,
    LOCK_KEY,
    MAX_OPERATIONS,
    MOD_REVISION,
    SECOND,
    SECOND_NUMBER,
    SUCCEEDED,
    TARGET_MOD,
    Etcd,
    field,
    fields,
    number,
)
from .replica_contender import Place
from .works import check

KEYS_ONLY = b"\x40\x01"  # field 8 of RangeRequest, with its value
DELETED = 2  # of DeleteRangeResponse
_LEASE = number(1)
_OPTIONS = [("grpc.max_receive_message_length", -1)]
_METHODS = {
    "put": "etcdserverpb.KV/Put",
    "range": "etcdserverpb.KV/Range",
    "delete": "etcdserverpb.KV/DeleteRange",
    "txn": "etcdserverpb.KV/Txn",
    "grant": "etcdserverpb.Lease/LeaseGrant",
    "lock": "v3lockpb.Lock/Lock",
    "unlock": "v3lockpb.Lock/Unlock",
}
# The fields of rpc.proto and kv.proto that are read. A name that ends with "s" is repeated.
_MESSAGES = {
    "KeyValue": {"key": (1, "bytes"), "mod_revision": (3, "int64"), "value": (5, "bytes")},
    "Range": {"kvs": (2, "KeyValue")},
    "Operation": {"range": (1, "Range")},
    "Txn": {"responses": (3, "Operation")},
    "Event": {"kv": (2, "KeyValue")},
    "Watch": {"events": (11, "Event")},
}


def _parsers() -> dict[str, Any]:
    file = descriptor_pb2.FileDescriptorProto(name="etcd.proto", syntax="proto3")
    for message, members in _MESSAGES.items():
        described = file.message_type.add(name=message)
        for name, (position, kind) in members.items():
            label = "LABEL_REPEATED" if name.endswith("s") else "LABEL_OPTIONAL"
            typed = {"type_name": kind} if kind in _MESSAGES else {"type": f"TYPE_{kind.upper()}"}
            described.field.add(name=name, number=position, label=label, **typed)
    return {name: kind.FromString for name, kind in message_factory.GetMessages([file]).items()}


_PARSE = _parsers()


def _key(name: str) -> bytes:
    return field(FIRST, name.encode())


def _range(prefix: str) -> bytes:
    return _key(prefix) + field(SECOND, prefix.encode() + b"\xff")


def _reversal(name: str, answer: bytes) -> bytes:
    """Return the transaction that reverses a value unless it has changed since this answer."""
    (row,) = _PARSE["Range"](answer).kvs
    compare = TARGET_MOD + field(KEY, name.encode()) + MOD_REVISION + number(row.mod_revision)
    return field(FIRST, compare) + field(SECOND, field(SECOND, _key(name) + field(SECOND, row.value[::-1])))


def _values(answer: bytes) -> list[bytes]:
    return [row.value for row in _PARSE["Range"](answer).kvs]


def _methods(channel: Any) -> dict[str, Any]:
    methods = {name: channel.unary_unary(f"/{path}") for name, path in _METHODS.items()}
    return methods | {"watch": channel.stream_stream("/etcdserverpb.Watch/Watch")}


class EtcdCalls(Calls):
    def __init__(self, place: Place) -> None:
        self._leader = f"127.0.0.1:{place.port(Etcd(place).leader())}"
        self._call = _methods(grpc.insecure_channel(self._leader, _OPTIONS))
        self._call["grant"](FIRST_NUMBER + number(3600) + SECOND_NUMBER + _LEASE)

    @cached_property
    def _async(self) -> dict[str, Any]:
        return _methods(grpc.aio.insecure_channel(self._leader, _OPTIONS))

    def _in_transactions(self, operations: Iterable[bytes]) -> list[bytes]:
        listed = [field(SECOND, operation) for operation in operations]
        starts = range(0, len(listed), MAX_OPERATIONS)
        requests = [b"".join(listed[start : start + MAX_OPERATIONS]) for start in starts]
        if len(requests) == 1:
            return [self._call["txn"](requests[0])]
        futures = list(map(self._call["txn"].future, requests))
        return [future.result() for future in futures]

    def put(self, name: str, value: bytes) -> None:
        self._call["put"](_key(name) + field(SECOND, value))

    def get(self, name: str) -> bytes:
        return _values(self._call["range"](_key(name)))[0]

    def reverse(self, name: str) -> None:
        answer = self._call["txn"](_reversal(name, self._call["range"](_key(name))))
        check(SUCCEEDED in fields(answer), "an update without competitors has failed")

    def put_many(self, values: Mapping[str, bytes]) -> None:
        self._in_transactions(
            field(SECOND, _key(name) + field(SECOND, value)) for name, value in values.items()
        )

    def get_many(self, names: Sequence[str]) -> list[bytes]:
        answers = self._in_transactions(field(FIRST, _key(name)) for name in names)
        return [one.range.kvs[0].value for answer in answers for one in _PARSE["Txn"](answer).responses]

    def names(self, prefix: str) -> list[str]:
        answer = self._call["range"](_range(prefix) + KEYS_ONLY)
        return [row.key.decode() for row in _PARSE["Range"](answer).kvs]

    def read_prefix(self, prefix: str) -> list[bytes]:
        return _values(self._call["range"](_range(prefix)))

    def remove_prefix(self, prefix: str) -> int:
        return int(fields(self._call["delete"](_range(prefix)))[DELETED])

    @contextlib.contextmanager
    def lock(self, name: str) -> Iterator[None]:
        key = fields(self._call["lock"](_key(name) + SECOND_NUMBER + _LEASE))[LOCK_KEY]
        yield
        self._call["unlock"](field(FIRST, key))

    def watch(self, name: str) -> Iterator[bytes]:
        def requests() -> Iterator[bytes]:
            yield field(FIRST, _key(name))
            threading.Event().wait()

        answers = self._call["watch"](requests())
        next(answers)  # it confirms the watch
        return (event.kv.value for answer in answers for event in _PARSE["Watch"](answer).events)

    async def put_async(self, name: str, value: bytes) -> None:
        await self._async["put"](_key(name) + field(SECOND, value))

    async def get_async(self, name: str) -> bytes:
        return _values(await self._async["range"](_key(name)))[0]

    async def reverse_async(self, name: str) -> None:
        answer = await self._async["txn"](_reversal(name, await self._async["range"](_key(name))))
        check(SUCCEEDED in fields(answer), "an update without competitors has failed")

    async def read_prefix_async(self, prefix: str) -> list[bytes]:
        return _values(await self._async["range"](_range(prefix)))

    @contextlib.asynccontextmanager
    async def lock_async(self, name: str) -> AsyncIterator[None]:
        key = fields(await self._async["lock"](_key(name) + SECOND_NUMBER + _LEASE))[LOCK_KEY]
        yield
        await self._async["unlock"](field(FIRST, key))

    async def watch_async(self, name: str) -> AsyncIterator[bytes]:
        stream = self._async["watch"]()
        await stream.write(field(FIRST, _key(name)))
        answers = aiter(stream)
        await anext(answers)
        return (event.kv.value async for answer in answers for event in _PARSE["Watch"](answer).events)

    def reader(self, name: str) -> str:
        """A program with a client library would also import its generated messages."""
        return f"""
import grpc, sys
from benchmarks.etcd_replicas import KVS, VALUE, fields
answer = grpc.insecure_channel({self._leader!r}).unary_unary("/{_METHODS["range"]}")({_key(name)!r})
sys.stdout.buffer.write(fields(fields(answer)[KVS])[VALUE])
"""
