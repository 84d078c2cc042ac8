"""Entries in a Redis server (or Valkey), by redis-py.

Strategy: a pool is one hash, `laila/pool/<name>`: a field per key, whose value is the bytes of an entry's file
(record_format.py), with their checksum. One command reads or writes a whole batch; `swap` is a script.

Rules
- An idempotent command is sent again once, when the connection had ended; a swap never is.
- A value in Redis is limited to 512 MiB: a larger entry is refused with LimitExceeded.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Any, ClassVar, cast

from laila.codec import Buffer, Encoded
from laila.common import buffers
from laila.common.server_address import ServerAddress, redis_client, redis_server
from laila.errors import LimitExceeded
from laila.pools.base import PoolCapabilities
from laila.pools.record_format import pack, unpack
from laila.pools.server import ServerPool, system_reason

MAX_VALUE = 512 << 20
"""Maximum bytes of one value, by the server's default setting."""
_GROUP = 1000  # fields per command
_GROUP_BYTES = 64 << 20  # about the maximum bytes per command
_SWAP = """
local found = redis.call('HGET', KEYS[1], ARGV[1])
if (found or '') ~= ARGV[2] then return 0 end
redis.call('HSET', KEYS[1], ARGV[1], ARGV[3])
return 1
"""
_REASONS = {
    "OOM": "ENOSPC", "READONLY": "EROFS", "MISCONF": "EIO", "LOADING": "EBUSY", "BUSY": "EBUSY", "NOPERM": "EACCES",
    "NOAUTH": "EACCES", "WRONGPASS": "EACCES", "MASTERDOWN": "EROFS", "NOREPLICAS": "EROFS", "WRONGTYPE": "EEXIST",
    # redis-py has classes for these errors, and removes the server's error code from their text
    "OutOfMemoryError": "ENOSPC", "ReadOnlyError": "EROFS", "BusyLoadingError": "EBUSY", "NoPermissionError": "EACCES",
}  # fmt: skip


class RedisPool(ServerPool):
    """Entries at `redis://[user:password@]host[:port][/db]`, `rediss://` (TLS) or `unix:///path`; Redis 6 or later.

    Options, also in the address as `?pool=kept`: `pool`, its name in the server, and `timeout` of one request. The
    address may contain options of redis-py, such as `ssl_ca_certs`. Connects when first used, and again after a lost
    connection. With only a nickname it takes `REDIS_URL`, else port 6379 of this machine.

    Not durable: Redis keeps data in memory only, unless it is configured with `appendonly yes` and `appendfsync
    always`. Any number of processes and machines may use the pool at once. `put_many` is all or nothing for up to 64
    MiB; larger batches are sent in parts of that size.

    Raises BadConfig for an address that cannot be used, and when redis-py is not installed.
    """

    capabilities: ClassVar[PoolCapabilities] = PoolCapabilities(durable=False, blocking=True, shared=True)
    kind: ClassVar[str] = "redis"
    client: ClassVar[str] = "redis"
    usual: ClassVar[tuple[str, str]] = ("REDIS_URL", "redis://127.0.0.1:6379")

    def _connect(self, url: str, said: dict[str, Any]) -> ServerAddress:
        self._hash = f"laila/pool/{self.name}"
        self._again = redis_client(url, self.timeout, text=False)
        self._once = redis_client(url, self.timeout, text=False, retries=0)
        self._exchange = self._once.register_script(_SWAP)
        return redis_server(self._again)

    def _store(self, batch: dict[bytes, Encoded], *, replace: bool) -> None:
        with self._asking("write"):
            if replace:
                for part in _parts({key: _packed(key, record) for key, record in batch.items()}):
                    self._again.hset(self._hash, items=[each for pair in part.items() for each in pair])
            else:
                for key, record in batch.items():
                    self._again.hsetnx(self._hash, key, _packed(key, record))

    def _swap(self, key: bytes, before: Encoded | None, after: Encoded) -> bool:
        expected = b"" if before is None else _packed(key, before)
        with self._asking("swap", once=True):
            return bool(self._exchange(keys=[self._hash], args=[key, expected, _packed(key, after)]))

    def _remove(self, keys: list[bytes]) -> int:
        with self._asking("delete"):
            return sum(
                int(self._once.hdel(self._hash, *keys[start : start + _GROUP]))
                for start in range(0, len(keys), _GROUP)
            )

    def empty(self) -> None:
        with self._asking("delete"):
            self._again.unlink(self._hash)

    def _all_keys(self) -> Iterator[str]:
        with self._asking("list"):
            return self._decoded(self._fields())

    def count(self) -> int:
        with self._asking("count"):
            return int(self._again.hlen(self._hash))

    def nbytes(self) -> int:
        with self._asking("count"):
            return sum(self._each("hstrlen", self._fields()))

    # -- reading -----------------------------------------------------------------------------------------

    def _read(self, keys: list[bytes]) -> list[Encoded | None]:
        found: list[Buffer | None] = []
        with self._asking("read"):
            for start in range(0, len(keys), _GROUP):
                found += self._values(keys[start : start + _GROUP])
        return [
            None if value is None else unpack(value, key, self._place(key))
            for key, value in zip(keys, found, strict=True)
        ]

    def _values(self, keys: list[bytes]) -> list[Buffer | None]:
        """Read one group. If large buffers are counted, memory for its large values is allocated before."""
        memory: dict[int, memoryview] = {}
        if buffers.counting():
            sizes = enumerate(self._each("hstrlen", keys))
            memory = {at: buffers.allocate(size) for at, size in sizes if size >= buffers.MAP_FROM}
        found = cast("list[Buffer | None]", self._again.hmget(self._hash, keys))
        for at, room in memory.items():
            value = memoryview(found[at] or b"")
            if len(value) == len(room):  # else another program has just replaced it
                buffers.fill(room, value)
                found[at] = room
        return found

    def _find(self, keys: list[bytes]) -> list[bool]:
        with self._asking("read"):
            return list(map(bool, self._each("hexists", keys)))

    def _each(self, command: str, keys: list[bytes]) -> list[int]:
        """Return the answer to a command for each field."""
        found: list[int] = []
        for start in range(0, len(keys), _GROUP):
            with self._again.pipeline(transaction=False) as pipeline:
                for key in keys[start : start + _GROUP]:
                    getattr(pipeline, command)(self._hash, key)
                found += pipeline.execute()
        return found

    def _fields(self) -> list[bytes]:
        return cast("list[bytes]", self._again.hkeys(self._hash))

    # -- the server --------------------------------------------------------------------------------------

    @contextlib.contextmanager
    def _asking(self, doing: str, *, once: bool = False) -> Iterator[None]:
        """Translate the errors of redis-py. `once`: the request makes a change that must not be made twice."""
        import redis

        self._check_open()
        try:
            yield
        except redis.AuthenticationError as error:
            failure = self._failed(doing, error, "EACCES")
        except redis.TimeoutError as error:
            failure = self._failed(doing, error, "ETIMEDOUT", "see that it runs", unknown=once)
        except (redis.ResponseError, redis.BusyLoadingError) as error:
            word = str(error).partition(" ")[0]
            reason = _REASONS.get(word) or _REASONS.get(type(error).__name__) or word or "EIO"
            failure = self._failed(doing, error, reason, "see its log")
        except redis.RedisError as error:
            failure = self._failed(doing, error, system_reason(error), unknown=once)
        else:
            return
        finally:
            if self._closed:  # the pool was closed during the request
                self._close()
        raise failure

    def _close(self) -> None:
        for connected in (self._again, self._once):
            connected.connection_pool.disconnect(inuse_connections=False)


def _packed(key: bytes, record: Encoded) -> bytes:
    value = b"".join(pack(key, record))
    if len(value) > MAX_VALUE:
        raise LimitExceeded(
            f"an entry of {len(value)} bytes is longer than a value in Redis may be, {MAX_VALUE}; keep it elsewhere",
            limit="redis_value", allowed=MAX_VALUE, got=len(value),
        )  # fmt: skip
    return value


def _parts(values: dict[bytes, bytes]) -> Iterator[dict[bytes, bytes]]:
    part: dict[bytes, bytes] = {}
    size = 0
    for key, value in values.items():
        if part and size + len(value) > _GROUP_BYTES:
            yield part
            part, size = {}, 0
        part[key] = value
        size += len(value)
    if part:
        yield part
