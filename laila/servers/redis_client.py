"""Requests to Redis or Valkey through redis-py, for locks and pools.

A server's role and its settings can change at any time, and it tells no client. So every request starts with two INFO
commands in the same round trip, which cost about 50 µs. A request that must survive a restart also has CONFIG GET,
because INFO does not show `appendfsync`. A server that forbids either is refused, unless the option `unchecked` of its
address waives the check: `persistence` that by CONFIG GET, and `all` also those by INFO.

After a failover, the address leads to the new primary, but open connections still lead to the old one. So all
connections are replaced when one of them fails or reaches a replica.
"""

from __future__ import annotations

import functools
import re
from collections.abc import Generator, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple
from urllib.parse import urlsplit

from laila.errors import BadConfig
from laila.servers.server_address import ServerAddress, UnsuitableServerError, split

if TYPE_CHECKING:
    import redis

Command = Sequence[str | bytes | memoryview | int | float]

MAX_CONNECTIONS = 2**31
"""The limit on connections that redis-py is given.

Each thread that waits for a lock needs a connection, and redis-py 8 allows only 100 by default. The limit that remains
is the server's `maxclients`.
"""
_SEND_BYTES = 256 << 10
_INFO = (("INFO", "replication"), ("INFO", "memory"))
_CONFIG = ("CONFIG", "GET", "*append*")  # Redis 6 takes only one pattern
_DURABLE = {"appendonly": "yes", "appendfsync": "always", "no-appendfsync-on-rewrite": "no"}
"""The settings with which the server answers a change only once it is on disk."""
_ACCEPT_LOSS = "add ?unchecked=persistence to the address"
_POLICY = re.compile(rb"\nmaxmemory_policy:([\w-]+)")
# Redis 6 puts READONLY into the middle of a script's error; UNBLOCKED ends a blocking command when the role changes.
_DEMOTED = re.compile(r"-READONLY |^UNBLOCKED .*state changed")


class RedisReply(NamedTuple):
    """The result of each command, and the eviction policy: "" if the server evicts nothing or does not say."""

    results: list[Any]
    eviction: str


class RedisClient:
    """The connections to one address, opened when they are needed. Thread-safe.

    `timeout` is the default for requests, in seconds. Raises BadConfig for an address that cannot be used.
    """

    def __init__(self, url: str, timeout: float) -> None:
        own_options, url = split("a Redis server", url, ("unchecked",), {})
        unchecked = own_options.get("unchecked")
        if unchecked not in (None, "persistence", "all"):
            raise BadConfig("the option unchecked of a Redis address must be persistence or all")
        self._checks_info = unchecked != "all"
        self.checks_persistence = unchecked is None
        self._was_durable = False
        """Whether the server had the `_DURABLE` settings when it was last asked."""
        self._url = url
        self._timeout = timeout
        self._closed = False
        self.unanswered = 0
        """The number of requests that failed, and may have been sent again."""
        self._publish_allowed = True
        self._clients = {timeout: _new_client(url, timeout)}  # redis-py has one timeout per client
        options = self._clients[timeout].connection_pool.connection_kwargs
        where = options.get("path") or f"{options.get('host', 'localhost')}:{options.get('port', 6379)}"
        if not options.get("path") and not re.fullmatch(r"/*\d*/*", urlsplit(url).path):
            # redis-py would use database 0, and other clients the one that was meant.
            raise BadConfig("the database in a Redis address must be a number, as in redis://host:6379/0")
        self.database = int(options.get("db") or 0)
        self.database_address = f"redis://{where}/{self.database}"
        """The address without a login, and without the options of a connection."""
        if options.get("path"):
            self.database_address = f"unix://{where}?db={self.database}"
        self.server = ServerAddress("Redis", where, options.get("password") or "")

    def execute(
        self, *commands: Command, repeatable: bool = True, durable: bool = False, timeout: float | None = None
    ) -> RedisReply:
        """Run the commands on the primary, in one round trip. Raises RedisError and UnsuitableServerError.

        The request is sent once more, on a new connection, if a replica refused it. A `repeatable` one is also sent
        again if its connection ended or a replica answered it. One that timed out is never sent again.

        A PUBLISH at the end is optional: it has no result, and is left out from now on if the server forbids it.

        A `durable` request is refused by a server that would forget it at a restart. It has run nevertheless only if
        the settings have changed since the previous one.
        """
        timeout = timeout or self._timeout
        if not durable or not self.checks_persistence:
            return self._request(commands, repeatable, timeout)
        if not self._was_durable:
            self._check_beforehand(timeout)
        reply = self._request([_CONFIG, *commands], repeatable, timeout)
        self._require_durable(reply.results.pop(0))
        return reply

    def _check_beforehand(self, timeout: float) -> None:
        try:
            self._require_durable(self._request([_CONFIG], repeatable=True, timeout=timeout).results[0])
        except UnsuitableServerError as error:
            error.executed = False  # the caller's commands have not been sent
            raise

    def _require_durable(self, answer: list[bytes] | Exception) -> None:
        self._was_durable = False
        words = [] if isinstance(answer, Exception) else [word.decode(errors="replace") for word in answer]
        settings = dict(zip(words[::2], words[1::2], strict=False))
        if not settings.keys() >= _DURABLE.keys():
            raise UnsuitableServerError(
                "it does not show its settings to CONFIG GET, so it may forget locks and entries at a restart",
                f"allow this user +config|get; or if you know that it keeps them, or accept their loss, {_ACCEPT_LOSS}",
                executed=True,
            )
        wrong = [name for name, value in _DURABLE.items() if settings[name] != value]
        if wrong:
            found = " and ".join(f"{name} {settings[name]}" for name in wrong)
            needed = " and ".join(f"{name} {_DURABLE[name]}" for name in wrong)
            raise UnsuitableServerError(
                f"it runs with {found}, so a crash or a power cut would make it forget locks and entries",
                f"set {needed} in its configuration; or to accept that, {_ACCEPT_LOSS}",
                executed=True,
            )
        self._was_durable = True

    def _request(self, commands: Sequence[Command], repeatable: bool, timeout: float) -> RedisReply:
        import redis

        try:
            return self._attempt(commands, timeout)
        except UnsuitableServerError as error:
            if error.executed and not repeatable:
                raise
        except redis.ConnectionError:
            if not repeatable:
                raise
        return self._attempt(commands, timeout)

    def _attempt(self, commands: Sequence[Command], timeout: float) -> RedisReply:
        import redis

        clients = self._clients
        client = clients.get(timeout) or clients.setdefault(timeout, _new_client(self._url, timeout))
        try:
            return self._send(client, commands)
        except UnsuitableServerError, redis.ConnectionError, redis.TimeoutError:
            self.unanswered += 1
            if self._clients is clients:
                self._clients = {}
            raise
        finally:
            if self._closed or self._clients is not clients:
                _disconnect(clients)

    def _send(self, client: redis.Redis, commands: Sequence[Command]) -> RedisReply:
        checks = _INFO if self._checks_info else ()
        required = len(commands) - (bool(commands) and commands[-1][0] == "PUBLISH")
        if not self._publish_allowed:
            commands = commands[:required]
        with client.pipeline(transaction=False) as pipeline:
            for command in (*checks, *commands):
                pipeline.execute_command(*command)  # type: ignore[no-untyped-call]  # in redis-py
            answers = pipeline.execute(raise_on_error=False)
        info = answers[: len(checks)]
        results = answers[len(checks) :]
        if len(results) > required and _is_forbidden(results.pop()):
            self._publish_allowed = False
        for command, result in zip(commands, results, strict=False):
            if isinstance(result, Exception) and not (command is _CONFIG and _is_forbidden(result)):
                raise _translated(result)
        text = _joined_info(info)
        if b"\nrole:slave" in text:
            raise _replica(executed=True)
        policy = _POLICY.search(text)
        if policy is None or policy[1] == b"noeviction" or b"\nmaxmemory:0\r" in text:
            return RedisReply(results, "")
        return RedisReply(results, policy[1].decode())

    def subscribe(self, channel: str, turn: float) -> Generator[bytes | None]:
        """Yield None once subscribed, and then each message, or b"" after `turn` seconds. Raises RedisError.

        It ends when the other connections are replaced, because a subscriber cannot ask for the server's role.
        """
        clients = self._clients
        connection: Any = _new_client(self._url, self._timeout).connection_pool.make_connection()
        try:
            connection.send_command("SUBSCRIBE", channel)
            connection.read_response()
            yield None
            while self._clients is clients:
                yield connection.read_response()[2] if connection.can_read(turn) else b""
        finally:
            connection.disconnect()

    def close(self) -> None:
        """Close the connections; one that is in use is closed when its request ends."""
        self._closed = True
        _disconnect(self._clients)


def _joined_info(answers: list[Any]) -> bytes:
    """Join the answers to INFO. Raises the error of one, and UnsuitableServerError if INFO is forbidden."""
    for answer in answers:
        if _is_forbidden(answer):
            raise UnsuitableServerError(
                "it refuses INFO, so it may be a replica, or evict locks and entries",
                "allow this user +info and +config|get; or if you know that it is a primary that keeps its data, add "
                "?unchecked=all to the address",
                executed=True,
            )
        if isinstance(answer, Exception):
            raise answer
    return b"".join(answers)


def _is_forbidden(answer: object) -> bool:
    """Whether an answer says that the command is denied to this user, or disabled."""
    if not isinstance(answer, Exception):
        return False
    from redis.exceptions import NoPermissionError

    return isinstance(answer, NoPermissionError) or "command" in str(answer)


def _translated(error: Exception) -> Exception:
    """Return the exception to raise for a command's error."""
    from redis import exceptions

    if isinstance(error, exceptions.ReadOnlyError | exceptions.MasterDownError) or _DEMOTED.search(
        str(error)
    ):
        return _replica(executed=False)
    if isinstance(error, exceptions.AskError):  # MOVED too
        return UnsuitableServerError(
            "it is one node of a Redis Cluster, and another node has this key",
            "use a server without cluster mode",
        )
    return error


def _replica(*, executed: bool) -> UnsuitableServerError:
    advice = "use an address that leads to the primary, or try again when the failover is complete"
    return UnsuitableServerError("it is a replica", advice, "EROFS", executed=executed)


def _disconnect(clients: dict[float, redis.Redis]) -> None:
    for client in list(clients.values()):
        client.connection_pool.disconnect(inuse_connections=False)


def _new_client(url: str, timeout: float) -> redis.Redis:
    """Return a client that relies on none of redis-py's defaults, which changed in versions 6 and 8."""
    import redis
    from redis.backoff import NoBackoff
    from redis.retry import Retry

    try:
        client: redis.Redis = redis.Redis.from_url(
            url,
            socket_timeout=timeout,
            socket_connect_timeout=timeout,
            **({} if url.startswith("unix:") else {"socket_keepalive": True}),
            max_connections=MAX_CONNECTIONS,
            protocol=2,
            retry=Retry(NoBackoff(), 0),
        )
        pool = client.connection_pool
        pool.connection_class = _sending_in_blocks(pool.connection_class)
        pool.connection_kwargs["decode_responses"] = False  # also in an address that other programs share
        pool.connection_class(**pool.connection_kwargs)  # opens no connection; raises for unknown options
    except ValueError, TypeError, AttributeError:
        raise BadConfig(
            "the Redis address cannot be used; write it as redis://user:password@host:6379/0"
        ) from None
    client.set_response_callback("INFO", _unparsed)  # parsing all fields takes longer than the request
    return client


@functools.cache
def _sending_in_blocks(base: Any) -> Any:
    """Return a connection class whose timeout limits a pause in an upload, not its whole time, as `sendall` would."""

    class Connection(base):  # type: ignore[misc]  # the address chooses TCP, TLS or a Unix socket
        def send_packed_command(
            self, command: Sequence[bytes | memoryview], check_health: bool = True
        ) -> None:
            blocks = [
                memoryview(part)[start : start + _SEND_BYTES]
                for part in command
                for start in range(0, len(part), _SEND_BYTES)
            ]
            super().send_packed_command(blocks, check_health)

    return Connection


def _unparsed(response: bytes, **options: object) -> bytes:
    return response
