"""Locks in a Redis server (or Valkey), using redis-py: leases that one thread renews, and a fair queue.

The Lua scripts below make all decisions in the server: each is atomic, and sending it twice does no harm. A waiter
blocks on its own signal list (BLPOP), and is woken when it has its turn. It also polls three times per lease, since a
dead holder sends no signal.

Keys of one name, in one slot of a cluster:
  X   hash      the exclusive holder: who (its request id), token, record; exists as long as its lease
  R   sorted    shared holders -> when each lease ends
  Q   sorted    waiters -> their place in the queue
  W   sorted    waiters -> when each counts as dead
  T   string    the last exclusive token; never expires
  T:<id>        the signal list on which one waiter blocks
  T:<id>:ended  the tombstone of a request whose message may still arrive
A request id is `x` or `r` (exclusive, shared) and a random suffix, new for each acquisition. All times are the server's
milliseconds.

Waiters are served in order of arrival. Readers get the lock together, but never before a writer that came first. A
client that leaves wakes those that have their turn, through their signal lists. That takes a second script, because a
script may touch only the keys that it is given. A dead holder wakes no waiter; the next attempt of the waiters
finds that the lock is free.

A server that may evict keys, or forget them at a restart, is refused at each acquisition, since it could drop a held
lock and grant it again. A renewal that it may forget does not count either, so that hold ends with its lease.

Limit: a lock is as durable as the server's data. The locks are lost when a server restarts without its files, fails
over to a replica that lags, or is flushed. Then two processes can hold a lock at once, until the first one asks
(`lost`, `check`) or renews, which happens three times per lease. Fencing tokens still increase, as long as the server's
wall clock does. Only one server is used; there is no quorum of several.
"""

from __future__ import annotations

import contextlib
import json
import secrets
from typing import Any, ClassVar

from laila.errors import LockRefused, LockUnavailable
from laila.locks.base import Deadline, Holder, Lock, LockService
from laila.locks.callers import holder_record
from laila.locks.leases import LEASED, RENEWALS_PER_LEASE, LeasedHold, LeasedRequests
from laila.locks.lock_server import ServerSettings
from laila.servers.redis_client import Command, RedisClient, RedisReply
from laila.servers.server_address import UnsuitableServerError, client_library
from laila.system.runtime.clock import SYSTEM, Clock

TOMBSTONE_SECONDS = 1000
"""How long a tombstone is kept: longer than Linux retransmits a TCP segment by default (tcp_retries2: 925 s)."""

_HEAD = """
local X, R, Q, W, T = KEYS[1], KEYS[2], KEYS[3], KEYS[4], KEYS[5]
local id, ttl = ARGV[1], tonumber(ARGV[2])
local writer = string.sub(id, 1, 1) == 'x'
local clock = redis.call('TIME')
local now = clock[1] * 1000 + math.floor(clock[2] / 1000)

local function keep(key)
  if redis.call('PTTL', key) < ttl then redis.call('PEXPIRE', key, ttl) end
end

local function tidy()
  redis.call('ZREMRANGEBYSCORE', R, '-inf', now)
  for _, dead in ipairs(redis.call('ZRANGEBYSCORE', W, '-inf', now)) do
    redis.call('ZREM', Q, dead)
    redis.call('ZREM', W, dead)
  end
end

local function with_due(answer)
  if redis.call('EXISTS', X) == 1 then return answer end
  local readers = redis.call('ZCARD', R)
  for place, next in ipairs(redis.call('ZRANGE', Q, 0, 31)) do
    local exclusive = string.sub(next, 1, 1) == 'x'
    if exclusive and (readers > 0 or place > 1) then break end
    table.insert(answer, next)
    if exclusive then break end
  end
  return answer
end
"""
"""The beginning of every script below. `with_due` appends the waiters that have their turn to an answer.

The script of a request also gets its signal list and its tombstone as keys.
"""

ACQUIRE = """
local record, queue = ARGV[3], ARGV[4] == '1'
if redis.call('EXISTS', KEYS[7]) == 1 then return {0, ttl} end
tidy()
if writer and redis.call('HGET', X, 'who') == id then return {1, redis.call('HGET', X, 'token')} end
if not writer and redis.call('ZSCORE', R, id) then return {1, redis.call('GET', T) or '0'} end

local place = redis.call('ZRANK', Q, id)
local free = redis.call('EXISTS', X) == 0 and not (writer and redis.call('ZCARD', R) > 0)
if free and place ~= 0 then
  for _, before in ipairs(redis.call('ZRANGE', Q, 0, place and place - 1 or -1)) do
    if writer or string.sub(before, 1, 1) == 'x' then free = false; break end
  end
end

if free then
  redis.call('ZREM', Q, id)
  redis.call('ZREM', W, id)
  redis.call('DEL', KEYS[6])
  local token = redis.call('GET', T) or '0'
  if writer then
    token = string.format('%.0f', math.max(tonumber(token) + 1, clock[1] * 1000000 + clock[2]))
    redis.call('SET', T, token)
    redis.call('HSET', X, 'who', id, 'token', token, 'record', record)
    redis.call('PEXPIRE', X, ttl)
  else
    redis.call('ZADD', R, now + ttl, id)
    keep(R)
  end
  return with_due({1, token})
end

if queue then
  if not place then
    local last = redis.call('ZREVRANGE', Q, 0, 0, 'WITHSCORES')
    redis.call('ZADD', Q, (tonumber(last[2]) or 0) + 1, id)
  end
  redis.call('ZADD', W, now + ttl, id)
  keep(Q)
  keep(W)
end
local rest = redis.call('PTTL', X)
if rest < 0 and writer then
  local reader = redis.call('ZREVRANGE', R, 0, 0, 'WITHSCORES')
  if reader[2] then rest = tonumber(reader[2]) - now end
end
return with_due({0, rest < 0 and ttl or rest})
"""
"""id, ttl, record, whether to queue -> {1, token} or {0, ms after which the blocking holder may be dead}.

Who is due follows. The token also rises when the server lost its data: it is at least the server's microseconds
since the epoch.
"""

RENEW = """
if writer then
  if redis.call('HGET', X, 'who') ~= id then return 0 end
  redis.call('PEXPIRE', X, ttl)
  return 1
end
local ends = redis.call('ZSCORE', R, id)
if not ends or tonumber(ends) <= now then return 0 end
redis.call('ZADD', R, now + ttl, id)
keep(R)
return 1
"""
"""id, ttl -> 1, or 0 when the lock is no longer held."""

RELEASE = """
if writer and redis.call('HGET', X, 'who') == id then redis.call('DEL', X) end
redis.call('ZREM', R, id)
redis.call('ZREM', Q, id)
redis.call('ZREM', W, id)
redis.call('DEL', KEYS[6])
if ARGV[3] then redis.call('SET', KEYS[7], 1, 'EX', ARGV[3]) end
tidy()
return with_due({})
"""
"""id, ttl, optionally the seconds to keep a tombstone -> who is due. The request neither holds nor waits afterwards."""

WAKE = """
local signals = {}
for index = 6, #KEYS do signals[ARGV[index - 3]] = KEYS[index] end
for _, next in ipairs(with_due({})) do
  local signal = signals[next]
  if signal and redis.call('EXISTS', signal) == 0 then
    redis.call('RPUSH', signal, 1)
    redis.call('PEXPIRE', signal, ttl)
  end
end
return 1
"""
"""The ids of waiters, whose signal lists are further keys -> 1. Only those that are still due get a signal."""

INSPECT = """
local held = redis.call('HMGET', X, 'token', 'record')
return {held[1] or '', held[2] or '', redis.call('ZCOUNT', R, now, '+inf')}
"""
"""No arguments -> {token, record of the exclusive holder, number of shared holders}."""


class RedisHold(LeasedHold):
    """One lock request, known to the server by `request_id`."""

    service: RedisService

    def __init__(self, service: RedisService, lock: Lock, shared: bool, purpose: str) -> None:
        super().__init__(service, lock, shared, purpose)
        self.request_id = ("r" if shared else "x") + secrets.token_hex(12)
        self._lock_keys = service.keys(lock.name)
        self._signal = self._signal_of(self.request_id)
        self.keys = [*self._lock_keys, self._signal, f"{self._signal}:ended"]
        self._retry_at = 0.0

    def _signal_of(self, request_id: str) -> str:
        return f"{self._lock_keys[-1]}:{request_id}"

    def _wake(self, due: list[bytes], timeout: float | None = None) -> None:
        if ids := [request_id.decode() for request_id in due]:
            wake = self.service.script(WAKE, [*self._lock_keys, *map(self._signal_of, ids)], "", *ids)
            with contextlib.suppress(
                LockUnavailable
            ):  # this request has its answer, and the waiters also poll
                self.service.execute(wake, timeout=timeout)

    def try_acquire(self, queue: bool) -> int | None:
        clock = self.service.clock
        sent = clock.boot()
        self.since = clock.wall()
        self.queued = queue
        record = json.dumps(holder_record(self.service.node, self.since, self.purpose))
        with self.asking(self.service.client):
            granted, number, *due = self.service.run(
                ACQUIRE, self.keys, self.request_id, record, "1" if queue else "0"
            )
        self._wake(due)
        if granted == 1:
            self.lease.renewed(sent)
            return int(number)
        self._retry_at = clock.boot() + min(int(number) / 1000 + 0.01, self.lease.ttl / RENEWALS_PER_LEASE)
        return None

    def wait_for_turn(self, deadline: Deadline) -> None:
        """Block until the server signals, a retry is due, the deadline expires or the service is closed."""
        service = self.service
        while (left := self._retry_at - service.clock.boot()) > 0 and not (
            deadline.expired or service.closed
        ):
            seconds = max(0.01, deadline.remaining(min(left, service.poll_interval)))
            if service.execute(("BLPOP", self._signal, seconds)).results[0] is not None:
                return

    def query_loss(self, timeout: float) -> str:
        self.service.renew([self], timeout)
        return self.lease.loss

    def remove(self, timeout: float) -> None:
        tombstone = [str(TOMBSTONE_SECONDS)] if self.in_doubt else []
        release = self.service.script(RELEASE, self.keys, self.request_id, *tombstone)
        self._wake(self.service.execute(release, timeout=timeout).results[0], timeout)


class RedisService(LockService):
    """Locks in Redis 6 or later. Create it with `connect`, which describes the options. It connects on first use.

    The URL is `redis://[user:password@]host[:port][/db]`, `rediss://...` for TLS, or `unix:///path`. It may contain
    redis-py options such as `ssl_ca_certs`. Raises BadConfig.

    The server must be a primary, with `appendonly yes` and `appendfsync always`, and with `maxmemory-policy noeviction`
    or no `maxmemory`. Otherwise acquiring a lock raises LockUnavailable. See docs/operate/servers.md.
    """

    kind = "redis"
    capabilities = LEASED
    poll_interval: ClassVar[float] = 0.5

    def __init__(
        self, url: str, *, node: str = "", clock: Clock = SYSTEM, **options: float | str | None
    ) -> None:
        self.settings, address = ServerSettings.parse(url, options)
        super().__init__(node, clock)
        client_library("the redis lock service", "redis", "redis")
        self._url = address
        self._after_fork()

    def _after_fork(self) -> None:
        self.leases = LeasedRequests(self)
        self._milliseconds = int(self.ttl * 1000)
        self.max_timeout = max(self.settings.timeout, self.poll_interval * 2)
        self.client = RedisClient(self._url, self.max_timeout)
        self.server = self.client.server
        self._where = self.server.where

    @property
    def ttl(self) -> float:
        return self.settings.ttl

    def execute(self, *commands: Command, durable: bool = False, timeout: float | None = None) -> RedisReply:
        """Run the commands. Raises LockUnavailable, naming the server, when that fails or takes too long."""
        from redis.exceptions import AuthenticationError, NoPermissionError, RedisError

        try:
            return self.client.execute(*commands, durable=durable, timeout=timeout or self.max_timeout)
        except UnsuitableServerError as error:
            failure = self.server.cannot_lock(error, advice=error.advice, refused=error.is_permanent)
        except (AuthenticationError, NoPermissionError) as error:
            failure = self.server.cannot_lock(error, refused=True)
        except (RedisError, OSError) as error:
            failure = self.server.cannot_lock(error)
        raise failure

    def script(self, body: str, keys: list[str], request_id: str = "", *others: str) -> Command:
        """Return the command that runs a script. It contains the text, so a new primary needs no preparation."""
        return ("EVAL", _HEAD + body, len(keys), *keys, request_id, self._milliseconds, *others)

    def run(self, body: str, keys: list[str], *arguments: str) -> Any:
        """Return the answer of a script that relies on all keys of a lock being there. Raises LockUnavailable."""
        reply = self.execute(self.script(body, keys, *arguments), durable=True)
        if reply.eviction:
            raise LockRefused(
                f"{self.server} has maxmemory-policy {reply.eviction}, so it may evict a held lock and grant it to a "
                "second client; set maxmemory-policy to noeviction, or keep the locks in another server"
            )
        return reply.results[0]

    def keys(self, name: str) -> list[str]:
        """Return the keys of a lock in the order that the scripts need; the braces keep them in one cluster slot."""
        return [f"{self.settings.prefix}{{{name}}}:{part}" for part in "xrqwt"]

    def _acquire(self, lock: Lock, deadline: Deadline, shared: bool, purpose: str) -> LeasedHold | None:
        return self.leases.acquire(RedisHold(self, lock, shared, purpose), deadline)

    def _inspect(self, lock: Lock) -> tuple[Holder | None, str]:
        token, record, readers = self.run(INSPECT, self.keys(lock.name))
        holder = None
        if record:
            node, host, pid, since, purpose = json.loads(record)
            holder = Holder(node, host, pid, since, purpose, int(token))
        return holder, f"{readers} shared holders" if int(readers) else ""

    def renew(self, requests: list[RedisHold], timeout: float) -> None:
        holds = [request for request in requests if request.held]
        if not holds:
            return
        renewals = [self.script(RENEW, hold.keys, hold.request_id) for hold in holds]
        sent = self.clock.boot()
        answers = self.execute(*renewals, durable=True, timeout=timeout).results
        for hold, answer in zip(holds, answers, strict=True):
            if answer == 1:
                hold.lease.renewed(sent)
            else:
                hold.lease.invalidate("its lease ended at the server, or the server lost its data")

    def _disconnect(self) -> None:
        self.leases.close()
        self.client.close()
