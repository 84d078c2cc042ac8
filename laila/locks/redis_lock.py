"""Locks in a Redis server (or Valkey), by redis-py: leases that one thread renews, and a fair queue.

The Lua scripts below make all decisions in the server: each is atomic, and sending it twice does no harm. A waiter
blocks on a list of its own (BLPOP), its bell, and is woken when it has its turn. Every third of a lease it asks without
being woken, since no message comes from a holder that died.

Keys of one name, in one slot of a cluster:
  X   hash      the exclusive holder: who, token, record; exists as long as its lease
  R   sorted    shared holders -> when each lease ends
  Q   sorted    waiters -> their place in the queue
  W   sorted    waiters -> when each counts as dead
  T   string    the last exclusive token; never expires
  T:<who>       list, the bell of one waiter: it blocks on it
`who` is `x` or `r` (exclusive, shared) and a random id, new for each acquisition. All times are the server's
milliseconds.

Waiters are served in order of arrival. Readers get the lock together, but never before a writer that came first. A
client that leaves wakes those that have their turn, through their bells. A dead holder wakes no waiter; the next
attempt of the waiters finds that the lock is free.

A server that may evict keys is refused at each acquisition, since it could drop a held lock and grant it again.

Limit: a lock is as durable as the server's data. The locks are lost when a server restarts without persistence, fails
over to a replica that lags, or is flushed. Then two processes can hold a lock at once, until the first one asks
(`lost`, `check`) or renews, which happens three times in a lease. Fencing tokens still rise, as long as the server's
wall clock does. Only one server is used; there is no quorum of several.
"""

from __future__ import annotations

import json
import secrets
import time
from typing import Any

from laila.common.servers.redis_client import Command, RedisClient, RedisReply
from laila.common.servers.server_address import UnsuitableServerError, client_library
from laila.errors import LockUnavailable
from laila.locks.base import Deadline, Holder, Lock
from laila.locks.callers import told
from laila.locks.served import BEATS, LeasedHold, LeasedLockService, now

_HEAD = """
local X, R, Q, W, T = KEYS[1], KEYS[2], KEYS[3], KEYS[4], KEYS[5]
local who, ttl = ARGV[1], tonumber(ARGV[2])
local writer = string.sub(who, 1, 1) == 'x'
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

local function wake()
  if redis.call('EXISTS', X) == 1 then return end
  local readers = redis.call('ZCARD', R)
  for place, next in ipairs(redis.call('ZRANGE', Q, 0, 31)) do
    local exclusive = string.sub(next, 1, 1) == 'x'
    if exclusive and (readers > 0 or place > 1) then return end
    local bell = T .. ':' .. next
    if redis.call('EXISTS', bell) == 0 then
      redis.call('RPUSH', bell, 1)
      redis.call('PEXPIRE', bell, ttl)
    end
    if exclusive then return end
  end
end
"""
"""The beginning of every script below."""

TAKE = """
local record, queue = ARGV[3], ARGV[4] == '1'
tidy()
if writer and redis.call('HGET', X, 'who') == who then return {1, redis.call('HGET', X, 'token')} end
if not writer and redis.call('ZSCORE', R, who) then return {1, redis.call('GET', T) or '0'} end

local place = redis.call('ZRANK', Q, who)
local free = redis.call('EXISTS', X) == 0 and not (writer and redis.call('ZCARD', R) > 0)
if free and place ~= 0 then
  for _, before in ipairs(redis.call('ZRANGE', Q, 0, place and place - 1 or -1)) do
    if writer or string.sub(before, 1, 1) == 'x' then free = false; break end
  end
end

if free then
  redis.call('ZREM', Q, who)
  redis.call('ZREM', W, who)
  redis.call('DEL', T .. ':' .. who)
  local token = redis.call('GET', T) or '0'
  if writer then
    token = string.format('%.0f', math.max(tonumber(token) + 1, clock[1] * 1000000 + clock[2]))
    redis.call('SET', T, token)
    redis.call('HSET', X, 'who', who, 'token', token, 'record', record)
    redis.call('PEXPIRE', X, ttl)
  else
    redis.call('ZADD', R, now + ttl, who)
    keep(R)
    wake()
  end
  return {1, token}
end

if queue then
  if not place then
    local last = redis.call('ZREVRANGE', Q, 0, 0, 'WITHSCORES')
    redis.call('ZADD', Q, (tonumber(last[2]) or 0) + 1, who)
  end
  redis.call('ZADD', W, now + ttl, who)
  keep(Q)
  keep(W)
  wake()
end
local rest = redis.call('PTTL', X)
if rest < 0 and writer then
  local reader = redis.call('ZREVRANGE', R, 0, 0, 'WITHSCORES')
  if reader[2] then rest = tonumber(reader[2]) - now end
end
return {0, rest < 0 and ttl or rest}
"""
"""who, ttl, record, whether to queue -> {1, token} or {0, ms after which the blocking holder may be dead}.

The token also rises when the server lost its data: it is at least the server's microseconds since the epoch.
"""

RENEW = """
if writer then
  if redis.call('HGET', X, 'who') ~= who then return 0 end
  redis.call('PEXPIRE', X, ttl)
  return 1
end
local ends = redis.call('ZSCORE', R, who)
if not ends or tonumber(ends) <= now then return 0 end
redis.call('ZADD', R, now + ttl, who)
keep(R)
return 1
"""
"""who, ttl -> 1, or 0 when the lock is no longer held."""

LEAVE = """
if writer and redis.call('HGET', X, 'who') == who then redis.call('DEL', X) end
redis.call('ZREM', R, who)
redis.call('ZREM', Q, who)
redis.call('ZREM', W, who)
redis.call('DEL', T .. ':' .. who)
tidy()
wake()
return 1
"""
"""who, ttl -> 1: `who` neither holds nor waits afterwards."""

LOOK = """
local held = redis.call('HMGET', X, 'token', 'record')
return {held[1] or '', held[2] or '', redis.call('ZCOUNT', R, now, '+inf')}
"""
"""No arguments -> {token, record of the exclusive holder, number of shared holders}."""


class RedisHold(LeasedHold):
    """The requests of one `who`."""

    service: RedisService

    def __init__(self, service: RedisService, lock: Lock, shared: bool, purpose: str) -> None:
        super().__init__(service, lock, shared, purpose)
        self.keys = service.keys(lock.name)
        self.who = ("r" if shared else "x") + secrets.token_hex(12)
        self._asks_again = 0.0

    def ask(self, queue: bool) -> int | None:
        sent, self.since, self.queued = now(), time.time(), queue
        record = json.dumps(told(self.service.node, self.since, self.purpose))
        granted, number = self.service.run(TAKE, self.keys, self.who, record, "1" if queue else "0")
        if granted == 1:
            self.term.renewed(sent)
            return int(number)
        self._asks_again = now() + min(int(number) / 1000 + 0.01, self.term.ttl / BEATS)
        return None

    def doze(self, wait: Deadline) -> None:
        """Wait until the server wakes `who`, it is time to ask again, the wait is over or the service is closed."""
        service = self.service
        while not (wait.over or service.closed or now() >= self._asks_again):
            seconds = max(0.01, wait.left(min(self._asks_again - now(), service.slice)))
            if service.ask(("BLPOP", f"{self.keys[-1]}:{self.who}", seconds)).results[0] is not None:
                return

    def ask_loss(self, timeout: float) -> str:
        self.service._renew([self], timeout)
        return self.term.loss

    def remove(self, timeout: float) -> None:
        self.service.ask(self.service.script(LEAVE, self.keys, self.who), timeout=timeout)


class RedisService(LeasedLockService):
    """Locks at `redis://[user:password@]host[:port][/db]`, `rediss://` (TLS) or `unix:///path`; Redis 6 or later.

    Options, also in the address as `?ttl=5`: `ttl` seconds of a lease, `timeout` of one request, `prefix` of the keys.
    The address may contain options of redis-py, such as `ssl_ca_certs`. Raises BadConfig; connects when first used.

    The server must be a primary with `maxmemory-policy noeviction`, or without `maxmemory`; otherwise acquiring a lock
    raises LockUnavailable. See docs/operate/servers.md.
    """

    kind = "redis"
    holds = RedisHold

    def _configure(self, address: str) -> None:
        client_library("the redis lock service", "redis", "redis")
        self._url = address

    def _after_fork(self) -> None:
        super()._after_fork()
        self._milliseconds = int(self.ttl * 1000)
        self._longest = max(self.settings.timeout, self.slice * 2)
        self._client = RedisClient(self._url, self._longest)
        self.server = self._client.server

    def ask(self, *commands: Command, timeout: float | None = None) -> RedisReply:
        """Run the commands. Raises LockUnavailable, naming the server, when that fails or takes too long."""
        from redis import RedisError

        try:
            return self._client.execute(*commands, timeout=timeout or self._longest)
        except UnsuitableServerError as error:
            failure = self.server.cannot_lock(error, advice=error.advice)
        except (RedisError, OSError) as error:
            failure = self.server.cannot_lock(error)
        raise failure

    def script(self, body: str, keys: list[str], who: str = "", *others: str) -> Command:
        """Return the command that runs a script. It contains the text, so a new primary needs no preparation."""
        return ("EVAL", _HEAD + body, len(keys), *keys, who, self._milliseconds, *others)

    def run(self, body: str, keys: list[str], *arguments: str) -> Any:
        """Return the answer of a script that relies on all keys of a lock being there. Raises LockUnavailable."""
        reply = self.ask(self.script(body, keys, *arguments))
        if reply.eviction:
            raise LockUnavailable(
                f"{self.server} has maxmemory-policy {reply.eviction}, so it may evict a held lock and grant it to a "
                "second client; set maxmemory-policy to noeviction, or keep the locks in another server"
            )
        return reply.results[0]

    def keys(self, name: str) -> list[str]:
        """Return the keys of a lock in the order that the scripts need; the braces keep them in one cluster slot."""
        return [f"{self.settings.prefix}{{{name}}}:{part}" for part in "xrqwt"]

    def _look(self, lock: Lock) -> tuple[Holder | None, str]:
        token, record, readers = self.run(LOOK, self.keys(lock.name))
        holder = Holder(*[*json.loads(record), int(token)]) if record else None
        return holder, f"{readers} shared holders" if int(readers) else ""

    def _renew(self, requests: list[RedisHold], timeout: float) -> None:
        holds = [each for each in requests if each.held]
        if not holds:
            return
        renewals = [self.script(RENEW, hold.keys, hold.who) for hold in holds]
        sent = now()
        for hold, answer in zip(holds, self.ask(*renewals, timeout=timeout).results, strict=True):
            if answer == 1:
                hold.term.renewed(sent)
            else:
                hold.term.broken("its lease ended at the server, or the server lost its data")

    def _shut(self) -> None:
        super()._shut()
        self._client.close()
