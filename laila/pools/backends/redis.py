"""Entries in a Redis or Valkey server, through redis-py.

Strategy: a pool is one hash, `laila/pool/<name>`: a field per key, whose value is the bytes of an entry's file
(record_format.py), with their checksum. One command reads or writes a whole batch; `swap` is a script.

Rules
- A read is sent again once, when the connection had ended; a change never is.
- A server that would forget a change at a restart takes none. Its entries can be read.
- A server that may evict keys without an expiry time would drop the whole hash. There, writes are refused, and a
  missing entry is an error. Entries that are still there can be read and deleted.
- Each write and removal publishes its keys, separated by NUL, on the channel with the name of the hash.
- A value in Redis is limited to 512 MiB: a larger entry is refused with LimitExceeded.
- redis-py holds three copies of a value while it reads it. A script that sends pieces would save one, but for 128 MiB
  it blocked the server seven times as long, and took 400 MiB more there. So only commands, whose memory
  must not depend on a value, read it that way.
"""

from __future__ import annotations

import os
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import closing
from functools import partial
from typing import Any, ClassVar

from laila.codec import Buffer, Encoded
from laila.errors import Busy, LimitExceeded, StorageError
from laila.pools.backend import (
    PoolIdentity,
    Searchable,
    Usage,
    after_change,
    decode_keys,
    encode_keys,
    encode_records,
    require_open,
)
from laila.pools.backends.server import ServerBackend, ServerOptions, system_reason
from laila.pools.base import Pool, PoolCapabilities
from laila.pools.record_format import PREFIX_BYTES, pack, unpack
from laila.pools.store_binding import ID_KEY
from laila.servers.redis_client import Command, RedisClient, RedisReply
from laila.servers.server_address import UnsuitableServerError, client_library, without_password
from laila.servers.store_argument import StoreArgument
from laila.system.memory import buffers
from laila.system.runtime.subscriptions import FEED_TURN, Feed, Notifications

MAX_VALUE = 512 << 20
"""Maximum bytes of one value, by the server's default setting."""
_KEY_SIZES = """
local keys, size = redis.call('HKEYS', KEYS[1]), 0
for _, key in ipairs(keys) do size = size + #key end
return {#keys, size}
"""
_SCAN_KEYS = """
local page, keys = redis.call('HSCAN', KEYS[1], ARGV[1], 'COUNT', 32), {}
for at = 1, #page[2], 2 do keys[#keys + 1] = page[2][at] end
return {page[1], keys}
"""
_MAX_KEYS_AT_ONCE = 2 << 20  # bytes, in a search for a peer
_GROUP = 1000  # fields per command
MAX_COMMAND_BYTES = 64 << 20  # about the maximum bytes per command
_SWAP = """
local found = redis.call('HGET', KEYS[1], ARGV[1])
if (found or '') ~= ARGV[2] then return 0 end
redis.call('HSET', KEYS[1], ARGV[1], ARGV[3])
return 1
"""
_REMOVE_IF = """
if redis.call('HGET', KEYS[1], ARGV[1]) ~= ARGV[2] then return 0 end
return redis.call('HDEL', KEYS[1], ARGV[1])
"""
_CLEAR = """
local id = redis.call('HGET', KEYS[1], ARGV[1])
redis.call('UNLINK', KEYS[1])
if id then redis.call('HSET', KEYS[1], ARGV[1], id) end
"""
_PROBE = """
redis.call('HSET', KEYS[1], ARGV[1], '')
return redis.call('HDEL', KEYS[1], ARGV[1])
"""
_NO_KEY = b"\xff"  # it is not UTF-8
_BEGINNING = """
local found = redis.call('HGET', KEYS[1], ARGV[1])
return found and string.sub(found, 1, ARGV[2])
"""
_SLICE = """
local found = redis.call('HGET', KEYS[1], ARGV[1]) or ''
return {#found, string.sub(found, 1, ARGV[2]), string.sub(found, ARGV[3] + 1, ARGV[3] + ARGV[4])}
"""
_SLICE_BYTES = 16 << 20  # the server copies the whole value for each slice
_SLICED_READS = 5  # attempts, if others keep replacing the value
_REASONS = {
    "OOM": "ENOSPC", "MISCONF": "EIO", "LOADING": "EBUSY", "BUSY": "EBUSY", "NOPERM": "EACCES", "NOAUTH": "EACCES",
    "WRONGPASS": "EACCES", "NOREPLICAS": "EROFS", "WRONGTYPE": "EEXIST",
    # redis-py has classes for these errors, and removes the server's error code from their text
    "OutOfMemoryError": "ENOSPC", "BusyLoadingError": "EBUSY", "NoPermissionError": "EACCES",
}  # fmt: skip


class RedisPool(Pool):
    """A pool in a Redis (6 or later) or Valkey server. It needs `pip install 'laila-kit[redis]'`.

    It connects on first use, and reconnects after a lost connection. Any number of processes and machines may share it.
    `put_many` is atomic for up to 64 MiB; larger batches are sent in parts of that size.

    Every request checks the server. A replica is refused with StorageError (EROFS), and so is a server with `maxmemory`
    and an `allkeys-*` eviction policy (ENOTSUP). Changes are also refused unless the server has `appendonly yes` and
    `appendfsync always`, or the address has `?unchecked=persistence`. See docs/operate/servers.md.

    Example:
        >>> from laila.pools import RedisPool
        >>> with RedisPool("redis://cache:6379/0", pool="models") as pool:  # doctest: +SKIP
        ...     pool["answer"] = 42

    Args:
        url: `redis://[user:password@]host[:port][/db]`, `rediss://…` for TLS, or `unix:///path`. Its query may contain
            `pool`, `timeout`, `unchecked`, and options of redis-py such as `ssl_ca_certs`; arguments take precedence.
            If only a nickname is given, the default is `REDIS_URL`, or else port 6379 of this machine.
        nickname: The name under which `laila.memory.extend` registers the pool by default.
        login: The user and the password, if the address has none.
        pool: The pool's name in the server. Pools with different names do not see each other's entries. The default is
            "laila", or the nickname if there is no `url`.
        timeout: How long a request may go without an answer or progress, in seconds. The default is 10.

    Raises:
        BadConfig: The address or an option is invalid, or redis-py is not installed.
    """

    capabilities: ClassVar[PoolCapabilities] = PoolCapabilities(durable=False, blocking=True, shared=True)
    kind: ClassVar[str] = "redis"
    backend: RedisBackend

    def __init__(
        self,
        url: str | None = None,
        *,
        nickname: str | None = None,
        login: tuple[str, str] | None = None,
        pool: str | None = None,
        timeout: float | None = None,
    ) -> None:
        if url is None and nickname is not None:
            url = os.environ.get("REDIS_URL") or "redis://127.0.0.1:6379"
            pool = pool or nickname
        client_library("a redis pool", "redis", "redis")
        super().__init__(RedisBackend(ServerOptions.parse(url, login, pool, timeout)), nickname)
        self.opener = partial(RedisPool, url, login=login, pool=pool, timeout=timeout)
        self.name = self.backend.name
        self.timeout = self.backend.timeout
        self.server = self.backend.server


class RedisBackend(ServerBackend, Searchable):
    durability = "depends on the server"

    def __init__(self, options: ServerOptions) -> None:
        self._client = RedisClient(options.url, options.timeout)
        super().__init__(options, self._client.server)
        self.is_bound = self._client.checks_persistence  # whoever accepts the loss of data goes on without it
        self._hash = f"laila/pool/{self.name}"
        self._eviction_checked = False
        """Whether the last reply showed a server that does not evict the hash."""
        self.where = options.pool_at(self._client.database_address)
        login = "the password in REDISCLI_AUTH" if self.server.secret else ""
        self.argument = StoreArgument(options.pool_at(without_password(options.url)), login)

    def write(self, records: Mapping[str, Encoded], *, replace: bool = True) -> None:
        batch = encode_records(self, records)
        self.give_id(records)
        for done, part in enumerate(_parts({key: _packed(key, record) for key, record in batch.items()})):
            commands: list[Command]
            if replace:
                commands = [("HSET", self._hash, *(each for pair in part.items() for each in pair))]
            else:
                commands = [("HSETNX", self._hash, *pair) for pair in part.items()]
            with after_change(self, done or len(commands) > 1):
                self._change("write", *commands, keys=part)

    def swap(self, key: str, before: Encoded | None, after: Encoded | None) -> bool:
        (encoded,) = encode_keys(self, [key])
        expected = b"" if before is None else _packed(encoded, before)
        if after is not None:
            self.give_id([key])
            swap = ("EVAL", _SWAP, 1, self._hash, encoded, expected, _packed(encoded, after))
            return bool(self._change("swap", swap, keys=[encoded])[0])
        if before is None:
            return False
        remove = ("EVAL", _REMOVE_IF, 1, self._hash, encoded, expected)
        return bool(self._execute("delete", remove, self._publish([encoded]), repeatable=False).results[0])

    def remove(self, keys: Sequence[str]) -> int:
        removed = 0
        for group in _groups(encode_keys(self, keys)):
            with after_change(self, removed):
                remove: Command = ("HDEL", self._hash, *group)
                removed += self._execute("delete", remove, self._publish(group), repeatable=False).results[0]
        return removed

    def clear(self) -> None:
        self._execute("delete", ("EVAL", _CLEAR, 1, self._hash, ID_KEY), repeatable=False)

    def keys(self) -> list[str]:
        if buffers.counting():
            buffers.foresee(self._size_of_keys())
        return self._all_keys()

    def keys_named(self, prefix: str) -> Iterable[str]:
        """Scan only if memory is limited and the keys are many, because before Redis 7.4 HSCAN copies the values."""
        if buffers.counting() and self._size_of_keys() > _MAX_KEYS_AT_ONCE:
            return self._scanned_keys()
        return self._all_keys()

    def _size_of_keys(self) -> int:
        count, size = self._execute("list", ("EVAL", _KEY_SIZES, 1, self._hash)).results[0]
        return int(size + count * buffers.NAME_OVERHEAD)

    def _all_keys(self) -> list[str]:
        return decode_keys(self, _without_id(self._summary("list", "HKEYS")))

    def _scanned_keys(self) -> Iterator[str]:
        cursor = b"0"
        while True:
            reply = self._execute("list", ("EVAL", _SCAN_KEYS, 1, self._hash, cursor))
            self._refuse_eviction("list", reply)
            cursor, keys = reply.results[0]
            yield from decode_keys(self, _without_id(keys))
            if cursor == b"0":
                return

    def measure(self, *, sizes: bool) -> Usage:
        if not sizes:
            reply = self._execute("count", ("HEXISTS", self._hash, ID_KEY), ("HLEN", self._hash))
            self._refuse_eviction("count", reply)
            has_id, fields = reply.results
            return Usage(fields - has_id)
        keys = _without_id(self._summary("count", "HKEYS"))
        return Usage(len(keys), sum(self._each("count", "HSTRLEN", keys)))

    def probe(self) -> None:
        probe = ("EVAL", _PROBE, 1, self._hash, _NO_KEY)
        self._refuse_eviction("use", self._execute("use", probe, durable=True))

    def identity(self) -> PoolIdentity:
        place = f"database {self._client.database}, pool {self.name}"
        try:
            (info,) = self._execute("identify", ("INFO", "server")).results
        except StorageError:
            self.probe()  # if that works, the user may only not run INFO
            return PoolIdentity(place)
        fields = dict(line.split(":", 1) for line in bytes(info).decode().splitlines() if ":" in line)
        return PoolIdentity(place, fields.get("run_id", ""))

    # -- reading -----------------------------------------------------------------------------------------

    def read(self, keys: Sequence[str]) -> list[Encoded | None]:
        encoded = encode_keys(self, keys)
        read_group = self._values_in_slices if buffers.spills(MAX_VALUE) else self._values
        values = (value for group in _groups(encoded) for value in read_group(group))
        return [
            None if value is None else unpack(value, key, self._describe_entry(key))
            for key, value in zip(encoded, values, strict=True)
        ]

    def _values(self, keys: list[bytes]) -> list[Buffer | None]:
        """Read one group. If large buffers are counted, memory for its large values is allocated in advance."""
        memory: dict[int, memoryview] = {}
        if buffers.counting():
            sizes = list(enumerate(self._each("read", "HSTRLEN", keys)))
            buffers.foresee(sum(size for _, size in sizes))
            memory = {at: buffers.allocate(size) for at, size in sizes if size >= buffers.MAP_FROM}
        reply = self._execute("read", ("HMGET", self._hash, *keys))
        values: list[Buffer | None] = reply.results[0]
        if None in values:
            self._refuse_eviction("read", reply)
        if any(values):
            self._note_content()
        for at, buffer in memory.items():
            value = memoryview(values[at] or b"")
            if len(value) == len(buffer):  # otherwise another program has just replaced it
                buffers.fill(buffer, value)
                values[at] = buffer
        return values

    def _values_in_slices(self, keys: list[bytes]) -> list[Buffer | None]:
        """Read one group for a command, which keeps large values in files. redis-py holds a whole reply in memory."""
        sizes = self._each("read", "HSTRLEN", keys)
        if not any(map(buffers.spills, sizes)):
            return self._values(keys)
        return [self._sliced(key) for key in keys]

    def _sliced(self, key: bytes) -> Buffer | None:
        for _ in range(_SLICED_READS):
            size, prefix, _ = self._slice(key, 0, 0)
            if not buffers.spills(size):
                return self._values([key])[0]
            whole = buffers.allocate(size)
            for at in range(0, size, _SLICE_BYTES):
                *version, piece = self._slice(key, at, _SLICE_BYTES)
                if version != [size, prefix]:
                    break
                whole[at : at + len(piece)] = piece
                del piece
            else:
                return whole
        raise Busy(f"others keep replacing {self._describe_entry(key)}; try again")

    def _slice(self, key: bytes, at: int, size: int) -> list[Any]:
        """Return a value's size, its beginning with its checksum, and a part of it."""
        command = ("EVAL", _SLICE, 1, self._hash, key, PREFIX_BYTES, at, size)
        return list(self._execute("read", command).results[0])

    def _beginnings(self, keys: list[bytes], size: int) -> list[bytes | None]:
        # One script for each key, because the server serves nobody else during a script.
        reply = self._execute("read", *(("EVAL", _BEGINNING, 1, self._hash, key, size) for key in keys))
        if None in reply.results:
            self._refuse_eviction("read", reply)
        return reply.results

    def find(self, keys: Sequence[str]) -> list[bool]:
        return list(map(bool, self._each("read", "HEXISTS", encode_keys(self, keys))))

    def _each(self, doing: str, command: str, keys: list[bytes]) -> list[int]:
        """Return the answer to a command for each field; 0 for a field that is absent."""
        answers: list[int] = []
        for group in _groups(keys):
            reply = self._execute(doing, *((command, self._hash, key) for key in group))
            if not all(reply.results):
                self._refuse_eviction(doing, reply)
            answers += reply.results
        return answers

    def _summary(self, doing: str, command: str) -> Any:
        """Return the answer to a command about the whole hash."""
        reply = self._execute(doing, (command, self._hash))
        self._refuse_eviction(doing, reply)
        return reply.results[0]

    # -- waiting for writes ------------------------------------------------------------------------------

    def fingerprint(self, key: str) -> object:
        return self._beginnings([key.encode()], PREFIX_BYTES)[0]

    def feed(self) -> Feed:
        return self._notifications

    def _notifications(self, keys: Collection[str]) -> Notifications:
        with closing(self._client.subscribe(self._hash, FEED_TURN)) as messages:
            for message in messages:
                yield keys if message is None else message.decode(errors="replace").split("\0")

    # -- the server --------------------------------------------------------------------------------------

    def _server_time(self) -> float:
        seconds, microseconds = self._execute("read the time for", ("TIME",)).results[0]
        return int(seconds) + int(microseconds) / 1e6

    def _change(self, doing: str, *commands: Command, keys: Iterable[bytes]) -> list[Any]:
        """Run commands that store entries. They succeed only in a server that keeps them."""
        if not self._eviction_checked:
            self._refuse_eviction(doing, self._execute(doing))
        reply = self._execute(doing, *commands, self._publish(keys), repeatable=False)
        self._refuse_eviction(doing, reply, unknown=True)  # the policy was set since the last request
        return reply.results

    def _publish(self, keys: Iterable[bytes]) -> Command:
        return "PUBLISH", self._hash, b"\0".join(keys)

    def _refuse_eviction(self, doing: str, reply: RedisReply, *, unknown: bool = False) -> None:
        if _evicts_hash(reply):
            problem = (
                f"with maxmemory-policy {reply.eviction} it drops the whole pool when its memory is full"
            )
            advice = "set maxmemory-policy to noeviction, or keep the pool in another server"
            raise self.request_error(doing, problem, "ENOTSUP", advice, unknown=unknown)

    def _execute(
        self, doing: str, *commands: Command, repeatable: bool = True, durable: bool = False
    ) -> RedisReply:
        """Run the commands and translate their errors. Pass `repeatable=False` for every change.

        A change, and a `durable` request, needs a server that keeps its data at a restart.
        """
        import redis

        require_open(self)
        self.require_own_store()
        try:
            reply = self._client.execute(*commands, repeatable=repeatable, durable=durable or not repeatable)
        except UnsuitableServerError as error:
            unknown = error.executed and not repeatable
            failure = self.request_error(doing, error, error.reason, error.advice, unknown=unknown)
        except redis.AuthenticationError as error:
            failure = self.request_error(doing, error, "EACCES")
        except redis.TimeoutError as error:
            failure = self.request_error(
                doing, error, "ETIMEDOUT", "check that it is running", unknown=not repeatable
            )
        except (redis.ResponseError, redis.BusyLoadingError) as error:
            code = str(error).partition(" ")[0]
            reason = _REASONS.get(code) or _REASONS.get(type(error).__name__) or code or "EIO"
            failure = self.request_error(doing, error, reason, "see its log")
        except redis.RedisError as error:
            reason = system_reason(error)
            was_sent = reason != "ECONNREFUSED"
            failure = self.request_error(doing, error, reason, unknown=was_sent and not repeatable)
        else:
            self._eviction_checked = not _evicts_hash(reply)
            return reply
        raise failure

    def close(self) -> None:
        self._client.close()


def _evicts_hash(reply: RedisReply) -> bool:
    """Whether an eviction policy may evict the pool's hash.

    The `volatile-*` policies evict only keys with an expiry time, and the pool's hash has none.
    """
    return bool(reply.eviction) and not reply.eviction.startswith("volatile-")


def _without_id(keys: list[bytes]) -> list[bytes]:
    hidden = ID_KEY.encode()
    return [key for key in keys if key != hidden]


def _groups(keys: list[bytes]) -> Iterator[list[bytes]]:
    for start in range(0, len(keys), _GROUP):
        yield keys[start : start + _GROUP]


def _packed(key: bytes, record: Encoded) -> bytes | memoryview:
    value = buffers.joined(pack(key, record))
    if len(value) > MAX_VALUE:
        raise LimitExceeded(
            f"an entry of {len(value)} bytes exceeds Redis's limit of {MAX_VALUE}; store it in another kind of pool",
            limit="redis_value", allowed=MAX_VALUE, got=len(value),
        )  # fmt: skip
    return value


def _parts(values: dict[bytes, bytes | memoryview]) -> Iterator[dict[bytes, bytes | memoryview]]:
    part: dict[bytes, bytes | memoryview] = {}
    size = 0
    for key, value in values.items():
        if part and size + len(value) > MAX_COMMAND_BYTES:
            yield part
            part = {}
            size = 0
        part[key] = value
        size += len(value)
    if part:
        yield part
