"""The relay reads each protocol between real clients and servers, and answers with errors that they understand."""

from __future__ import annotations

import gzip
import http.client
import http.server
import itertools
import json
import ssl
import struct
import subprocess
import threading
import zlib
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import bson
import h2.config
import h2.connection
import h2.events
import psycopg
import pytest
import redis
from hypothesis import given, settings
from hypothesis import strategies as st
from pamqp import body, commands, frame, header

from laila.lab.remote import protocols
from laila.lab.remote.calls import Control, Outcome, Protocol, Write
from laila.lab.remote.protocols import redis_commands
from laila.lab.remote.protocols.base import REPLY, REQUEST, OpenCall, UnreadableError, is_named
from laila.lab.remote.protocols.redis import command_name
from laila.lab.remote.protocols.sql import describe
from tests.lab.remote.proxy import Peer, Proxy
from tests.locks.servers import PostgresServer, RedisServer, running
from tests.support.effort import amount

JSON = {"Content-Type": "application/json"}

# -- HTTP/1.1


class Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_POST(self) -> None:
        self.server.handled.append(self.rfile.read(int(self.headers["Content-Length"])))
        self.wfile.write(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n4\r\ndone\r\n0\r\n\r\n")

    def log_message(self, *arguments: object) -> None: ...


@pytest.fixture
def web() -> Iterator[Any]:
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        server.handled, server.handle_error = [], lambda *_: None
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        yield server
        server.shutdown()
        thread.join()


def post(client: http.client.HTTPConnection, path: str, content: bytes = b"x") -> int:
    client.request("POST", path, content)
    with client.getresponse() as response:
        response.read()
        return response.status


@pytest.mark.parametrize(("side", "status", "handled"), [(REQUEST, 429, 2), (REPLY, 503, 3)])
def test_an_http_route_gets_an_error_on_a_connection_that_goes_on(
    proxy: Proxy, web: Any, side: str, status: int, handled: int
) -> None:
    proxy.arm("fail", side, call="POST_/charge/*", status=status)
    with closing(
        http.client.HTTPConnection("127.0.0.1", proxy.before(web.server_port), timeout=30)
    ) as client:
        paths = "/charge/7/refund", "/charge/7?token=sesame", "/charge/8"
        assert [post(client, path, bytes(300_000)) for path in paths] == [200, status, 200]
    assert web.handled == [bytes(300_000)] * handled
    assert proxy.recorded("name", "status") == [
        ("POST /charge/*/refund", "200"),
        ("POST /charge/*", str(status)),
        ("POST /charge/*", "200"),
    ]


def test_a_response_that_ends_with_its_connection_has_fields(proxy: Proxy) -> None:
    proxy.call("record", everything=True)
    client, server = proxy.connect()
    client.sendall(b"GET / HTTP/1.0\r\n\r\n")
    server.recv(1000)
    server.sendall(b'HTTP/1.0 200 OK\r\n\r\n{"likes": 1}')
    server.close()
    while client.recv(1000):
        pass
    assert list(*proxy.recorded("fields")) == ["likes"]


CONFLICT = {"data": [0] * 3000, "errors": [{"extensions": {"code": "CONFLICT"}}]}


@pytest.mark.parametrize(("coding", "window"), [(b"gzip", 31), (b"deflate", 15), (b"deflate", -15)])
@pytest.mark.parametrize(
    ("document", "outcome"),
    [
        (CONFLICT, Outcome.CONFLICT),
        ([{"result": 1}, {"error": {"code": -1}}], Outcome.REJECTED),
        ({"status": "failed", "errors": [], "job": {"error": "late"}}, Outcome.OK),
    ],
)
def test_an_error_is_found_at_the_top_of_a_compressed_reply(
    proxy: Proxy, coding: bytes, window: int, document: Any, outcome: Outcome
) -> None:
    proxy.call("record", everything=True)
    client, server = proxy.connect()
    client.sendall(b"POST / HTTP/1.1\r\nHost: a\r\nAccept-Encoding: br, gzip, deflate, zstd\r\n\r\n")
    assert server.recv(1000).endswith(b"Accept-Encoding: gzip, deflate\r\n\r\n")
    chunks = b"".join(
        b"1\r\n%c\r\n" % byte for byte in zlib.compress(json.dumps(document).encode(), wbits=window)
    )
    head = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\nContent-Encoding: %b\r\n\r\n" % coding
    server.sendall(head + chunks + b"0\r\n\r\n")
    server.close()
    while client.recv(1000):
        pass
    assert proxy.recorded("outcome", "error_in_body") == [(outcome, outcome is not Outcome.OK)]


def test_a_post_with_an_idempotency_key_may_be_repeated(proxy: Proxy, web: Any) -> None:
    with closing(
        http.client.HTTPConnection("127.0.0.1", proxy.before(web.server_port), timeout=30)
    ) as client:
        for headers in ({}, {"Idempotency-Key": "k"}):
            client.request("POST", "/charge", b"x", headers)
            client.getresponse().read()
    assert proxy.recorded("write") == [Write.SUBMISSION, Write.KEYED]


@pytest.mark.parametrize(
    ("headers", "content", "name", "writes"),
    [
        (JSON, {"query": "query Notes { notes { id } }"}, "Notes", False),
        (JSON, {"query": "{ all: notes { id } }"}, "notes", False),
        (JSON, {"query": "# query\nmutation($t: String!) { addNote(text: $t) { id } }"}, "addNote", True),
        (JSON, {"query": "query A { a } mutation B { b }", "operationName": "B"}, "B", True),
        (
            JSON,
            [{"jsonrpc": "2.0", "method": "note.get"}, {"jsonrpc": "2.0", "method": "note.add"}],
            "note.add",
            True,
        ),
        (JSON, {"jsonrpc": "2.0", "method": "eth_getBalance"}, "eth_getBalance", False),
        (JSON | {"X-Amz-Target": "DynamoDB_20120810.BatchGetItem"}, {}, "BatchGetItem", False),
        (
            {"Content-Type": "application/x-www-form-urlencoded"},
            "Action=SendMessage&Version=1",
            "SendMessage",
            True,
        ),
        (JSON, {"query": "green tea"}, "", True),
        (JSON, "[" * 5000, "", True),
    ],
    ids=itertools.count(),
)
def test_a_post_is_named_by_its_operation(
    proxy: Proxy, web: Any, headers: dict[str, str], content: Any, name: str, writes: bool
) -> None:
    data = (content if isinstance(content, str) else json.dumps(content)).encode()
    with closing(
        http.client.HTTPConnection("127.0.0.1", proxy.before(web.server_port), timeout=30)
    ) as client:
        client.request("POST", "/", iter([data[:1], data[1:]]), headers | {"Content-Length": str(len(data))})
        client.getresponse().read()
    assert proxy.recorded("name", "write") == [(f"POST / {name}".strip(), Write.SUBMISSION if writes else "")]


@pytest.mark.real
@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
def test_tls_is_read_with_the_servers_key(
    proxy: Proxy, web: Any, tmp_path: Path, version: ssl.TLSVersion
) -> None:
    command = "openssl req -x509 -newkey ed25519 -nodes -subj /CN=localhost -keyout key -out certificate"
    subprocess.run(command.split(), cwd=tmp_path, check=True, capture_output=True)
    files = tmp_path / "certificate", tmp_path / "key"
    serving, dialing = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), ssl.create_default_context(cafile=files[0])
    serving.load_cert_chain(*files)
    serving.maximum_version = dialing.maximum_version = version
    serving.set_alpn_protocols(["http/1.1"])
    dialing.set_alpn_protocols(["h2", "http/1.1"])
    accept = web.get_request
    web.get_request = lambda: (serving.wrap_socket(accept()[0], server_side=True), ("", 0))
    proxy.call("identity", pem="".join(file.read_text() for file in files))
    proxy.arm("drop", REPLY, call="POST_/charge")
    port = proxy.before(web.server_port)
    with closing(http.client.HTTPSConnection("localhost", port, timeout=30, context=dialing)) as client:
        assert post(client, "/quote", bytes(300_000)) == 200
        assert client.sock.selected_alpn_protocol() == "http/1.1"
        with pytest.raises(OSError):  # noqa: PT011  it depends on the version of OpenSSL
            post(client, "/charge")
    assert web.handled == [bytes(300_000), b"x"]


# -- HTTP/2


def peers(proxy: Proxy) -> tuple[Peer, Peer]:
    near, far = proxy.connect()
    return Peer(near, is_client=True), Peer(far, is_client=False)


@pytest.mark.parametrize("side", [REQUEST, REPLY])
def test_a_grpc_method_is_unavailable_once_and_the_channel_stays_in_step(proxy: Proxy, side: str) -> None:
    proxy.arm("fail", side, call="*/Charge")
    client, server = peers(proxy)
    for method, fails in (("Quote", False), ("Charge", True), ("Charge", False), ("Quote", False)):
        client.call(method)
        if not (fails and side == REQUEST):
            assert server.answer() == method
        assert client.outcome() == (("14", None) if fails else ("0", method))
    assert client.h2.outbound_flow_control_window == server.h2.inbound_flow_control_window
    assert proxy.recorded("status") == ["OK", "UNAVAILABLE", "OK", "OK"]


def test_only_the_reply_of_a_grpc_call_counts_as_one(proxy: Proxy) -> None:
    proxy.arm("drop", REPLY, fragments=[b"Charge".hex()])
    client, server = peers(proxy)
    stream = client.call("Charge")
    server.until(h2.events.StreamEnded)
    server.h2.send_headers(stream, [(":status", "200")])
    server.h2.ping(bytes(8))
    server.flush()
    client.until(h2.events.PingReceived)
    assert proxy.status()["hits"] == {}
    server.h2.send_data(stream, b"charged")
    server.flush()
    with pytest.raises(ConnectionResetError):
        client.until(h2.events.DataReceived)
    assert proxy.status()["evidence"].startswith("pay.Ledger/Charge from api to db: it was delivered")


def test_a_compressed_reply_is_read_in_http2(proxy: Proxy) -> None:
    proxy.call("record", everything=True)
    client, server = peers(proxy)
    headers = {":method": "POST", ":scheme": "http", ":authority": "db", ":path": "/"}
    for stream in (1, 3):
        client.h2.send_headers(stream, [*headers.items(), ("accept-encoding", "gzip, br")], end_stream=True)
        client.flush()
        (request,) = (event for event in server.until(h2.events.StreamEnded) if hasattr(event, "headers"))
        assert dict(request.headers) == headers | {"accept-encoding": "gzip"}
        server.h2.send_headers(stream, [(":status", "200"), ("content-encoding", "gzip")])
        server.h2.send_data(
            stream, gzip.compress(json.dumps(CONFLICT).encode()), end_stream=True, pad_length=5
        )
        server.flush()
        client.until(h2.events.StreamEnded)
    assert proxy.recorded("outcome", "lengths") == [(Outcome.CONFLICT, {"data": 3000, "errors": 1})] * 2


# -- PostgreSQL


@pytest.fixture(scope="module")
def postgres() -> Iterator[PostgresServer]:
    yield from running(PostgresServer)


@pytest.fixture
def database(proxy: Proxy, postgres: PostgresServer) -> Iterator[psycopg.Connection]:
    with psycopg.connect(postgres.url, autocommit=True) as direct:
        direct.execute("drop table if exists a, b; create table a (n int); create table b (n int)")
    with closing(
        psycopg.connect(postgres.url, port=proxy.before(postgres.port), prepare_threshold=0)
    ) as relayed:
        yield relayed


def rows(postgres: PostgresServer) -> list[int]:
    with psycopg.connect(postgres.url) as direct:
        return [n for (n,) in direct.execute("select n from a union all select n from b order by 1")]


@pytest.mark.real
def test_prepared_statements_and_their_commits_are_told_apart(
    proxy: Proxy, database: psycopg.Connection
) -> None:
    for table in "abab":
        database.execute(f"insert into {table} values (%s)", [7])  # noqa: S608
        database.commit()
    a, b = (describe(f"insert into {table} values (1)").name for table in "ab")  # noqa: S608
    assert proxy.recorded("name", "context", "write", "uncommitted") == [
        call
        for insert in (a, b, a, b)
        for call in (
            ("BEGIN", "", "", True),
            (insert, "", Write.STATEMENT, True),
            ("COMMIT", insert, "", False),
        )
    ]


@pytest.mark.real
@pytest.mark.parametrize("selector", [{"call": "INSERT_b*"}, {"call": "COMMIT", "after": "INSERT_b*"}])
def test_a_transaction_with_a_serialization_failure_is_aborted(
    proxy: Proxy, postgres: PostgresServer, database: psycopg.Connection, selector: dict[str, str]
) -> None:
    def insert(number: int) -> None:
        with database.transaction():
            for table in "ab":
                database.execute(f"insert into {table} values (%s)", [number])  # noqa: S608

    proxy.arm("fail", REQUEST, call="SELECT*")
    database.execute("select pg_try_advisory_lock(1)")  # no server could report a conflict for this
    database.commit()
    proxy.arm("fail", REQUEST, **selector)
    with pytest.raises(psycopg.errors.SerializationFailure):
        insert(1)
    insert(2)
    assert rows(postgres) == [2, 2]


@pytest.mark.real
def test_a_commit_that_took_effect_can_only_end_in_a_shutdown(
    proxy: Proxy, postgres: PostgresServer, database: psycopg.Connection
) -> None:
    proxy.arm("fail", REPLY, call="COMMIT")
    database.execute("insert into a values (1)")
    with pytest.raises(psycopg.errors.AdminShutdown):
        database.commit()
    assert rows(postgres) == [1]


@pytest.mark.real
def test_a_commit_is_known_by_its_writes(proxy: Proxy, database: psycopg.Connection) -> None:
    for statements in (
        ["insert into a values (1)"],
        ["insert into a values (1)", "select * from b"],
        ["select 1/0"],
    ):
        with suppress(psycopg.DataError):
            for statement in statements:
                database.execute(statement)
        database.commit()
    warm, cold, failed = (call for call in proxy.calls() if call.verb == "COMMIT")
    assert warm.context == cold.context != failed.context
    assert (cold.control, failed.control) == (Control.COMMIT, Control.ROLLBACK)


@pytest.mark.real
def test_statements_after_a_flush_are_calls_of_their_own(proxy: Proxy, database: psycopg.Connection) -> None:
    database.autocommit = True
    with database.pipeline():
        database.execute("select count(*) from a").fetchall()
        database.execute("insert into a values (1), (2) returning n").fetchall()
        database.execute("update a set n = 3 where n = 1")
    assert [(str(call), call.rows, call.uncommitted, call.succeeded) for call in proxy.calls()] == [
        ("SELECT a", None, True, True),
        ("INSERT a", 2, True, True),
        ("UPDATE a", 1, False, True),
    ]


@pytest.mark.parametrize("split", range(1, 10))
def test_any_startup_message_is_recognized(proxy: Proxy, split: int) -> None:
    client, server = proxy.connect()
    parameters = b"\0\x03\0\x02TimeZone\0UTC\0user\0app\0\0"
    startup = struct.pack(">I", len(parameters) + 4) + parameters
    parts = (startup[:split], startup[split:]) if split < 9 else (startup,)
    for data in (*parts, b"Q\0\0\0\x0bCOMMIT\0"):
        client.sendall(data)
        assert server.recv(100) == data
    assert proxy.recorded("protocol", "name") == [(Protocol.POSTGRES, "COMMIT")]


@pytest.mark.parametrize(
    ("sql", "label", "tables", "writes"),
    [
        ("INSERT INTO b2b_orders(n) VALUES ('from x')", "INSERT b2b_orders", "b2b_orders", True),
        ('UPDATE ONLY "shop"."Log_2031" SET a = 1, b = 2 FROM c', "UPDATE Log_2031", "Log_2031 c", True),
        ("INSERT INTO a SELECT * FROM b ON DUPLICATE KEY UPDATE x = 1, y = 2", "INSERT a", "a b", True),
        ("DELETE FROM a USING b WHERE x IS DISTINCT FROM y", "DELETE a", "a b", True),
        ("WITH r AS (INSERT INTO a VALUES (1) RETURNING *) SELECT * FROM r", "INSERT a", "a", True),
        ("START TRANSACTION; INSERT INTO a VALUES (1); COMMIT", "INSERT a", "a", True),
        ("WITH r AS (DELETE FROM a) INSERT INTO b VALUES (1)", "WITH a", "a b", True),
        ("COPY a (n) FROM STDIN", "COPY a", "a", True),
        ("CALL lend(1)", "CALL lend", "", True),
        ("SELECT * FROM shop.lend($1)", "SELECT lend", "", False),
        ("/* from x */ SELECT EXTRACT(YEAR FROM created) FROM Orders", "SELECT orders", "orders", False),
        ("SELECT count(*) FROM (SELECT x, y FROM posts) p", "SELECT posts", "posts", False),
        ("SELECT (SELECT 1 FROM a) FROM b x JOIN c USING (k), d ORDER BY e, f", "SELECT b", "a b c d", False),
        ("SELECT (replace(x, 'a', 'b')) FROM a FOR UPDATE OF a", "SELECT a", "a", False),
        ("CREATE TABLE IF NOT EXISTS a (n int REFERENCES a ON DELETE CASCADE)", "CREATE a", "a", False),
    ],
)
def test_a_statement_has_its_tables(sql: str, label: str, tables: str, writes: bool) -> None:
    found = describe(sql)
    assert (f"{found.verb} {found.subject}", " ".join(found.tables), found.writes) == (label, tables, writes)


def test_a_statement_is_named_without_its_literals() -> None:
    statements = (
        "SELECT * FROM t WHERE k IN (1, 2) AND p = 'sesame' -- x",
        "select * from t where k in ($1) and p = $2",
    )
    assert len(set(map(describe, statements))) == 1
    assert describe(statements[0]).name.startswith("SELECT t ")
    assert describe("select a from t").name != describe("select b from t").name


# -- Redis


@pytest.fixture(scope="module")
def redis_server() -> Iterator[RedisServer]:
    yield from running(RedisServer)


@pytest.fixture(params=[2, 3])
def cache(proxy: Proxy, redis_server: RedisServer, request: pytest.FixtureRequest) -> Iterator[redis.Redis]:
    url = redis_server.url.replace(str(redis_server.port), str(proxy.before(redis_server.port)))
    with redis.Redis.from_url(url, protocol=request.param, retry=None) as client:
        client.flushall()
        proxy.recorded("name")
        yield client


@pytest.mark.real
def test_one_command_of_a_pipeline_is_refused(proxy: Proxy, cache: redis.Redis) -> None:
    proxy.arm("fail", REQUEST, call="SET_b")
    results = cache.pipeline(False).set("a", 1).set("b", 1).mget("a", "b").execute(raise_on_error=False)
    assert (results[0], type(results[1]), results[2]) == (True, redis.ReadOnlyError, [b"1", None])


@pytest.mark.real
def test_writes_are_told_apart_by_what_a_second_one_would_do(proxy: Proxy, cache: redis.Redis) -> None:
    commands = cache.pipeline(False).set("a", "x").set("b", "ex", ex=60).incr("a").get("a").delete("a")
    commands.execute(raise_on_error=False)
    cache.pipeline().set("job", 1).lpush("queue", 1).execute()
    assert proxy.recorded("write") == [
        Write.IDEMPOTENT,
        Write.EXPIRING,
        Write.ADDITIVE,
        "",
        Write.REMOVAL,
        Write.SUBMISSION,
    ]


@pytest.mark.real
def test_a_refused_transaction_is_discarded(proxy: Proxy, cache: redis.Redis) -> None:
    proxy.arm("fail", REQUEST, call="MULTI*")
    with pytest.raises(redis.exceptions.ExecAbortError):
        cache.pipeline().set("job:17", 1).lpush("queue", 17).execute()
    assert cache.exists("job:17", "queue") == 0
    assert proxy.recorded("name", "status")[0] == ("MULTI SET job:* LPUSH", "EXECABORT")


@pytest.mark.real
def test_a_poll_is_hit_when_it_carries_work(proxy: Proxy, cache: redis.Redis) -> None:
    proxy.arm("drop", REPLY, call="RPOP*", empty=False)
    assert cache.rpop("queue") is None
    cache.lpush("queue", "job")
    with pytest.raises(redis.ConnectionError):
        cache.rpop("queue")
    assert cache.llen("queue") == 0


@pytest.mark.real
def test_a_subscription_is_forwarded(cache: redis.Redis) -> None:
    with cache.pubsub() as subscription:
        subscription.subscribe("news")
        assert subscription.get_message(timeout=30)["type"] == "subscribe"
        cache.publish("news", "hello")
        assert subscription.get_message(timeout=30)["data"] == b"hello"


@pytest.mark.real
def test_the_table_of_commands_agrees_with_the_server(redis_server: RedisServer) -> None:
    with redis.Redis.from_url(redis_server.url, protocol=2) as client:
        flags = {name.upper(): command["flags"] for name, command in client.command().items()}
    assert {name for name in redis_commands.KNOWN if "write" in flags[name]} == redis_commands.WRITING


@pytest.mark.real
def test_rare_writes_count_and_deliveries_do_not(proxy: Proxy, cache: redis.Redis) -> None:
    cache.pipeline(False).getset("a", 1).rename("a", "b").expire("b", 60).rpoplpush("q", "r").sort(
        "q"
    ).execute()
    writes = [(call.write, call.subject) for call in proxy.calls() if call.write]
    assert writes == [(Write.IDEMPOTENT, "a"), (Write.IDEMPOTENT, "a"), (Write.EXPIRING, "b")]


@pytest.mark.real
def test_the_server_is_asked_about_unknown_commands(
    proxy: Proxy, cache: redis.Redis, monkeypatch: pytest.MonkeyPatch
) -> None:
    for table in ("KNOWN", "WRITING"):
        monkeypatch.setattr(f"laila.lab.remote.protocols.redis.{table}", {"MULTI"})
    proxy.call("record", everything=True)
    for old in (None, b"1"):
        assert cache.pipeline(False).getset("a", 1).strlen("a").execute() == [old, 1]
    assert proxy.recorded("write") == [Write.IDEMPOTENT, Write.NONE] * 2


@pytest.mark.real
def test_an_aborted_exec_is_a_conflict(proxy: Proxy, cache: redis.Redis) -> None:
    with cache.pipeline() as transaction:
        transaction.watch("a")
        cache.set("a", 1)
        transaction.multi()
        with pytest.raises(redis.WatchError):
            transaction.incr("a").execute()
    assert [call.outcome for call in proxy.calls() if call.verb == "MULTI"] == [Outcome.CONFLICT]


def test_scripts_are_told_apart_by_their_hashes_and_actions() -> None:
    calls = [
        [b"EVALSHA", sha * 40, b"1", b"app", action] for sha in (b"a", b"b") for action in (b"fetch", b"ack")
    ]
    assert len(set(map(command_name, calls))) == 4


# -- readers without sockets


class Wire:
    """Observes a reader, and lets the calls with a name fail."""

    def __init__(self, failing: str = "", side: str = "") -> None:
        self.sent = {REQUEST: b"", REPLY: b""}
        self.calls: list[OpenCall] = []
        self._failing, self._side = failing, side

    def began(self, call: OpenCall) -> None:
        self.calls.append(call)
        call.fails_at = self._side if call.name == self._failing else ""

    def forward(self, side: str, data: bytes, call: OpenCall | None) -> None:
        self.sent[side] += data

    def ended(self, call: OpenCall) -> None: ...


def amqp(*frames: Any) -> bytes:
    return b"".join(frame.marshal(part, 1) for part in frames)


def publish(queue: str) -> bytes:
    return amqp(
        commands.Basic.Publish(routing_key=queue), header.ContentHeader(0, 3), body.ContentBody(b"job")
    )


AMQP_OPENING = b"AMQP\0\0\x09\x01" + amqp(commands.Confirm.Select())


@pytest.mark.parametrize(("side", "routed"), [(REQUEST, "laila-lab.refused"), (REPLY, "b")])
def test_one_of_several_publishes_gets_a_negative_confirmation(side: str, routed: str) -> None:
    reader = protocols.reader_for(AMQP_OPENING, wire := Wire("basic.publish b", side))
    reader.feed(REQUEST, AMQP_OPENING + publish("a") + publish("b") + publish("c"))
    reader.feed(REPLY, amqp(commands.Basic.Ack(3, multiple=True)))
    assert wire.sent[REQUEST] == AMQP_OPENING + publish("a") + publish(routed) + publish("c")
    assert wire.sent[REPLY] == amqp(commands.Basic.Ack(1), commands.Basic.Nack(2), commands.Basic.Ack(3))


def h2_conversation() -> tuple[bytes, bytes]:
    client, server = (h2.connection.H2Connection(h2.config.H2Configuration(side)) for side in (True, False))
    for end in (client, server):
        end.initiate_connection()
    client.send_headers(
        1, [(":method", "GET"), (":scheme", "http"), (":authority", "a"), (":path", "/a/1")], True
    )
    server.receive_data(request := client.data_to_send())
    server.send_headers(1, [(":status", "200")], end_stream=True)
    return request, server.data_to_send()


def mongodb(id: int, response_to: int, document: dict[str, Any]) -> bytes:
    content = bytes(5) + bson.encode(document)
    return struct.pack("<iiii", 16 + len(content), id, response_to, 2013) + content


CONVERSATIONS = {
    "PUT /a/*": (
        b"PUT /a/1 HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nab\r\n0\r\n\r\n",
        b"HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok",
    ),
    "GET /a/*": h2_conversation(),
    "COMMIT": (
        b"\0\0\0\x1b\0\x03\0\0user\0application\0\0\0Q\0\0\0\x0bCOMMIT\0",
        b"Z\0\0\0\x05IC\0\0\0\x0bCOMMIT\0Z\0\0\0\x05I",
    ),
    "GET a:*": (
        b"*2\r\n$4\r\nAUTH\r\n$6\r\nsesame\r\n*2\r\n$3\r\nGET\r\n$3\r\na:1\r\n",
        b"+OK\r\n$2\r\nok\r\n",
    ),
    "INSERT a": (mongodb(1, 0, {"insert": "a"}), mongodb(2, 1, {"n": 1, "ok": 1.0})),
    "basic.publish a": (AMQP_OPENING + publish("a"), amqp(commands.Basic.Ack(1))),
}


@pytest.mark.parametrize("name", CONVERSATIONS)
@pytest.mark.parametrize("size", [1, 7, 1000])
def test_bytes_pass_unchanged_however_they_are_split(name: str, size: int) -> None:
    reader = protocols.reader_for(CONVERSATIONS[name][0], wire := Wire())
    for side, data in zip(wire.sent, CONVERSATIONS[name], strict=True):
        for at in range(0, len(data), size):
            reader.feed(side, data[at : at + size])
    assert tuple(wire.sent.values()) == CONVERSATIONS[name]
    assert [(is_named(call.name, f"{name}*"), call.done, call.outcome) for call in wire.calls] == [
        (True, True, Outcome.OK)
    ]


@settings(max_examples=amount(150, 20_000))
@given(st.sampled_from(list(CONVERSATIONS)), st.booleans(), st.integers(0, 120), st.binary(max_size=6))
def test_damaged_bytes_are_neither_lost_nor_changed(
    name: str, in_reply: bool, at: int, damage: bytes
) -> None:
    streams = list(CONVERSATIONS[name])
    reader = protocols.reader_for(streams[0], wire := Wire())
    streams[in_reply] = streams[in_reply][:at] + damage + streams[in_reply][at + 1 :]
    for side, data in zip(wire.sent, streams, strict=True):
        try:
            reader.feed(side, data)
        except UnreadableError:
            assert wire.sent[side] + reader.unread[side] == data
            return
        assert wire.sent[side] + reader.unread[side] == data


GREETING = b"\x0a9.6.0\0" + bytes(13) + b"\xff\xf7\0\0\0\xff\x01" + bytes(24)
DIALOGUES = {
    "MySQL": [
        (side, len(payload).to_bytes(3, "little") + bytes([number]) + payload)
        for side, number, payload in [
            (REPLY, 0, GREETING),
            (REQUEST, 1, b"\0\x02" + bytes(30) + b"app\0\0"),
            (REPLY, 2, bytes(7)),
            (REQUEST, 0, b"\x03COMMIT"),
            (REPLY, 1, bytes(7)),
        ]
    ],
    "SMTP": list(
        zip(
            itertools.cycle((REQUEST, REPLY)),
            [
                b"EHLO a\r\n",
                b"250-b\r\n250 SIZE\r\n",
                b"DATA\r\n",
                b"354 go\r\n",
                b"a\r\n.\r\n",
                b"250 OK\r\n",
            ],
        )
    ),
}


@settings(max_examples=amount(150, 20_000))
@given(st.sampled_from(list(DIALOGUES)), st.integers(1, 9), st.integers(-50, 120), st.binary(max_size=6))
def test_a_dialogue_passes_unchanged_however_it_is_split_or_damaged(
    name: str, size: int, at: int, damage: bytes
) -> None:
    wire, (_, opening) = Wire(), DIALOGUES[name][0]
    reader = protocols.reader_for_greeting(opening, wire) or protocols.reader_for(opening, wire)
    fed, is_damaged = dict.fromkeys(wire.sent, b""), False
    with suppress(UnreadableError):
        for side, data in DIALOGUES[name]:
            if 0 <= at < len(data):
                data, is_damaged = data[:at] + damage + data[at + 1 :], True
            at -= len(data) if at >= len(data) else 1000
            for start in range(0, len(data), size):
                fed[side] += data[start : start + size]
                reader.feed(side, data[start : start + size])
    assert {side: wire.sent[side] + reader.unread[side] for side in fed} == fed
    assert is_damaged or [(reader.protocol, call.done) for call in wire.calls] == [(name, True)]


def test_a_connection_goes_on_after_a_malformed_message(proxy: Proxy) -> None:
    client, server = proxy.connect()
    for data in (b"*1\r\n$4\r\nPING\r\n", b"?what\r\n", b"*1\r\n$4\r\nPI"):
        client.sendall(data)
        assert server.recv(100) == data


def test_a_star_stays_within_a_segment_of_a_route() -> None:
    assert [is_named("GET /a/*/b", pattern) for pattern in ("GET_/a/*", "get_/a/*/b", "GET*")] == [
        False,
        True,
        True,
    ]
