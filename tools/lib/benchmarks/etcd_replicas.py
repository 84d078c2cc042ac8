"""A three-member etcd cluster, accessed with grpcio. KV requests go straight to the leader, which saves a hop.

The few messages are encoded by hand, which is less work than a client library does. The gateway that laila.locks uses
speaks JSON and base64, and takes about twice as long. A put is on the disks of a majority. A get is linearizable, which
is etcd's default: the leader confirms its leadership with a majority. An update is a get, and a transaction that
compares the key's revision; it is measured with and without a pause after a conflict. After the leader's death, a put
is repeated at a follower every 50 ms, so that no client's timeout adds to the election. All settings are etcd's
defaults. A lock is one of etcd's own Lock service.
Unlike laila's links, etcd's are not encrypted here.
"""

from __future__ import annotations

import collections
import contextlib
import json
import os
import random
import secrets
import threading
import time
import urllib.request
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from .replica_contender import LOCK_TTL, SERVERS, Place, ReplicaContender, Update

CALL_TIMEOUT = 60.0
RETRY = 0.05
MAX_PAUSE = 0.5
# https://protobuf.dev/programming-guides/encoding: a field starts with its number and wire type, then a length
FIRST = b"\x0a"  # the tag of length-delimited field 1
SECOND = b"\x12"  # the tag of length-delimited field 2
FIRST_NUMBER = b"\x08"  # the tag of varint field 1
SECOND_NUMBER = b"\x10"  # the tag of varint field 2
LOCK_KEY = 2  # LockResponse.key, of v3lock.proto
KVS = 2  # RangeResponse.kvs, of etcd's api/etcdserverpb/rpc.proto
VALUE = 5  # mvccpb.KeyValue.value
BLOB = 3  # of SnapshotResponse
MAX_OPERATIONS = 128  # in one transaction, by default
SUCCEEDED = 2  # of TxnResponse
REVISION = 3  # KeyValue.mod_revision
TARGET_MOD = b"\x10\x02"  # field 2 of Compare, with its value
KEY = b"\x1a"  # the tag of Compare's field 3
MOD_REVISION = b"\x30"  # the tag of Compare's field 6


class Etcd(ReplicaContender):
    """One channel for all threads, as grpcio advises."""

    def __init__(self, place: Place) -> None:
        super().__init__(place)
        self.call_put: Any = None
        self.call_range: Any = None
        self.call_txn: Any = None

    def serve(self, number: int) -> Sequence[str]:
        place = self.place
        members = [f"m{each}=http://127.0.0.1:{place.other(each)}" for each in range(SERVERS)]
        clients = f"http://127.0.0.1:{place.port(number)}"
        peers = f"http://127.0.0.1:{place.other(number)}"
        return [
            os.environ["BENCH_ETCD"], "--name", f"m{number}", "--data-dir", str(place.own(number) / "data"),
            "--listen-client-urls", clients, "--advertise-client-urls", clients,
            "--listen-peer-urls", peers, "--initial-advertise-peer-urls", peers,
            "--initial-cluster", ",".join(members), "--logger", "zap", "--log-level", "error",
        ]  # fmt: skip

    def connect(self) -> None:
        channel = self._channel(self.leader())
        self.call_put = channel.unary_unary("/etcdserverpb.KV/Put")
        self.call_range = channel.unary_unary("/etcdserverpb.KV/Range")
        self.call_txn = channel.unary_unary("/etcdserverpb.KV/Txn")

    def put(self, name: str, value: bytes) -> None:
        self.call_put(field(FIRST, name.encode()) + field(SECOND, value))

    def get(self, name: str) -> bytes:
        value: bytes = self._read(name)[VALUE]
        return value

    def put_many(self, values: Mapping[str, bytes]) -> None:
        puts = [
            field(SECOND, field(SECOND, field(FIRST, name.encode()) + field(SECOND, value)))
            for name, value in values.items()
        ]
        for start in range(0, len(puts), MAX_OPERATIONS):
            self.call_txn(b"".join(puts[start : start + MAX_OPERATIONS]))

    def back_up(self, file: Path) -> None:
        """Do what `etcdctl snapshot save` does, which the server's package lacks."""
        snapshot = self._channel(self.leader()).unary_stream("/etcdserverpb.Maintenance/Snapshot")
        with file.open("wb") as output:
            for answer in snapshot(b""):
                output.write(fields(answer)[BLOB])
            output.flush()
            os.fsync(output.fileno())

    def updates(self) -> Sequence[Update]:
        return [partial(self._update, max_pause=pause) for pause in (0.0, MAX_PAUSE)]

    def lock(self, name: str) -> Callable[[], contextlib.AbstractContextManager[object]]:
        channel = self._channel(self.leader())
        lease = number(secrets.randbits(62))
        channel.unary_unary("/etcdserverpb.Lease/LeaseGrant")(
            FIRST_NUMBER + number(LOCK_TTL) + SECOND_NUMBER + lease
        )
        call_lock = channel.unary_unary("/v3lockpb.Lock/Lock")
        call_unlock = channel.unary_unary("/v3lockpb.Lock/Unlock")

        def renewals() -> Iterator[bytes]:
            while True:
                time.sleep(LOCK_TTL / 3)
                yield FIRST_NUMBER + lease

        answers = channel.stream_stream("/etcdserverpb.Lease/LeaseKeepAlive")(renewals())
        threading.Thread(target=collections.deque, args=(answers, 0), daemon=True).start()

        @contextlib.contextmanager
        def hold() -> Iterator[None]:
            key = fields(call_lock(field(FIRST, name.encode()) + SECOND_NUMBER + lease))[LOCK_KEY]
            yield
            call_unlock(field(FIRST, key))

        return hold

    def watch(self, prefix: str, existing: int) -> Iterator[object]:
        def requests() -> Iterator[bytes]:
            yield field(FIRST, field(FIRST, prefix.encode()) + field(SECOND, prefix.encode() + b"\xff"))
            threading.Event().wait()

        channel = self._channel((self.leader() + 1) % SERVERS)
        changes: Iterator[object] = channel.stream_stream("/etcdserverpb.Watch/Watch")(requests())
        next(changes)  # it confirms the watch
        return changes

    def put_without(self, lost: int) -> Callable[[str, bytes], None]:
        import grpc

        call = self._channel((lost + 1) % SERVERS).unary_unary("/etcdserverpb.KV/Put")

        def put(name: str, value: bytes) -> None:
            deadline = time.monotonic() + CALL_TIMEOUT
            while True:
                try:
                    call(field(FIRST, name.encode()) + field(SECOND, value), timeout=RETRY)
                    return
                except grpc.RpcError:
                    if time.monotonic() > deadline:
                        raise

        return put

    def _update(self, name: str, function: Callable[[bytes], bytes], max_pause: float) -> None:
        pause = 0.0
        while True:
            began = time.monotonic()
            row = self._read(name)
            compare = TARGET_MOD + field(KEY, name.encode()) + MOD_REVISION + number(row[REVISION])
            put = field(SECOND, field(FIRST, name.encode()) + field(SECOND, function(row[VALUE])))
            if fields(self.call_txn(field(FIRST, compare) + field(SECOND, put))).get(SUCCEEDED):
                return
            if pause := min(2 * (pause or time.monotonic() - began), max_pause):
                time.sleep(random.SystemRandom().uniform(0, pause))

    def _read(self, name: str) -> dict[int, Any]:
        return fields(fields(self.call_range(field(FIRST, name.encode())))[KVS])

    def _channel(self, number: int) -> Any:
        import grpc

        channel = grpc.insecure_channel(f"127.0.0.1:{self.place.port(number)}")
        grpc.channel_ready_future(channel).result(timeout=CALL_TIMEOUT)
        return channel

    def leader(self) -> int:
        deadline = time.monotonic() + CALL_TIMEOUT
        while True:
            for number in range(SERVERS):
                port = self.place.port(number)
                ask = urllib.request.Request(f"http://127.0.0.1:{port}/v3/maintenance/status", b"{}")
                try:
                    with urllib.request.urlopen(ask, timeout=5) as answer:  # noqa: S310  # our own server
                        status = json.load(answer)
                except OSError:
                    continue
                if status.get("leader") == status["header"]["member_id"]:
                    return number
            if time.monotonic() > deadline:
                raise TimeoutError(f"etcd did not elect a leader within {CALL_TIMEOUT:.0f} s")
            time.sleep(0.1)


def field(head: bytes, data: bytes) -> bytes:
    """Encode a length-delimited field."""
    return head + number(len(data)) + data


def number(value: int) -> bytes:
    """Encode a varint: seven bits per byte, least significant first."""
    out = bytearray()
    while value > 0x7F:
        out.append(value & 0x7F | 0x80)
        value >>= 7
    out.append(value)
    return bytes(out)


def fields(message: bytes) -> dict[int, Any]:
    """Return a message's varints and length-delimited fields, by their numbers."""
    found: dict[int, Any] = {}
    at = 0
    while at < len(message):
        head, at = read_number(message, at)
        value, at = read_number(message, at)
        if head & 7 == 2:  # length-delimited: `value` is the length
            found[head >> 3] = message[at : at + value]
            at += value
        else:
            found[head >> 3] = value
    return found


def read_number(message: bytes, at: int) -> tuple[int, int]:
    """Decode a varint, and return it with the offset after it."""
    value = 0
    shift = 0
    while True:
        byte = message[at]
        at += 1
        value |= (byte & 0x7F) << shift
        if byte < 0x80:
            return value, at
        shift += 7
