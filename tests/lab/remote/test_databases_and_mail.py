"""The relay reads MySQL, MariaDB, MongoDB and SMTP between real clients and servers."""

from __future__ import annotations

import smtplib
import ssl
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import mysql.connector
import pymongo
import pymysql
import pytest
from aiosmtpd.controller import Controller

from laila.lab.remote.calls import Control, Outcome, Protocol, Write
from laila.lab.remote.gate import Gate, GateStop
from laila.lab.remote.protocols.base import REPLY, REQUEST
from laila.system.runtime.concurrency import wait_until
from tests.lab.remote.proxy import Proxy
from tests.lab.remote.servers import MariaDbServer, MongoDbServer, MySqlServer
from tests.locks.servers import certify, running
from tests.support.ports import free_port

pytestmark = pytest.mark.real
LOGIN = {"host": "127.0.0.1", "user": "app", "password": "sesame", "database": "shop"}


# -- MySQL and MariaDB


@pytest.fixture(scope="module", params=[MariaDbServer, pytest.param(MySqlServer, marks=pytest.mark.thorough)])
def sql_server(request: pytest.FixtureRequest) -> Iterator[MariaDbServer]:
    yield from running(request.param)


@pytest.fixture
def direct(sql_server: MariaDbServer) -> Iterator[Any]:
    """A cursor that bypasses the relay, on an empty table."""
    with pymysql.connect(port=sql_server.port, autocommit=True, **LOGIN) as connection:
        connection.query("DROP TABLE IF EXISTS orders")
        connection.query("CREATE TABLE orders (id int PRIMARY KEY, note text, total int DEFAULT 0)")
        yield connection.cursor()


@pytest.fixture(params=["pymysql", "connector", "prepared"])
def sql_client(
    request: pytest.FixtureRequest, proxy: Proxy, sql_server: MariaDbServer, direct: Any
) -> Iterator[Any]:
    """A connection and its cursor. The relay has the key of a server that offers TLS."""
    if keys := sorted((sql_server.folder / "data").glob("server-*.pem")):
        proxy.call("identity", pem="".join(map(Path.read_text, keys)))
    port = proxy.before(sql_server.port)
    if request.param == "pymysql":
        connection = pymysql.connect(port=port, read_timeout=30, **LOGIN)
        cursor = connection.cursor()
    else:
        connection = mysql.connector.connect(port=port, **LOGIN)
        cursor = connection.cursor(prepared=request.param == "prepared")
    proxy.call("record")
    yield connection, cursor
    with suppress(pymysql.Error, mysql.connector.Error):
        connection.close()


def test_sql_has_names_and_counted_rows(proxy: Proxy, sql_client: Any) -> None:
    connection, cursor = sql_client
    cursor.execute("INSERT INTO `orders` (id, note) VALUES (%s, %s), (%s, %s)", (1, "it's from x", 2, "\\"))
    connection.cursor().execute("SAVEPOINT `s1`")
    cursor.execute("DELETE FROM orders")
    connection.cursor().execute("ROLLBACK TO SAVEPOINT `s1`")
    with pytest.raises((pymysql.IntegrityError, mysql.connector.IntegrityError)):
        cursor.execute("INSERT INTO orders (id) VALUES (%s)", (1,))
    cursor.execute("INSERT INTO orders (id) VALUES (%s) ON DUPLICATE KEY UPDATE note = 'again'", (1,))
    cursor.execute("SELECT * FROM orders WHERE id > %s", (0,))
    assert len(cursor.fetchall()) == 2
    connection.commit()
    cursor.execute("UPDATE orders SET total = total + 1")
    connection.rollback()
    calls = proxy.calls()
    assert [(str(call), call.status, call.write) for call in calls[-6:]] == [
        ("INSERT orders", "ERROR 23000", Write.STATEMENT),
        ("INSERT orders", "INSERT 1", Write.STATEMENT),
        ("SELECT orders", "SELECT 2", ""),
        ("COMMIT", "COMMIT", ""),
        ("UPDATE orders", "UPDATE 2", Write.STATEMENT),
        ("ROLLBACK", "ROLLBACK", ""),
    ]
    assert [call.rows for call in calls if call.write] == [2, 2, None, 1, 2]
    assert [call.outcome for call in calls if not call.succeeded] == [Outcome.CONFLICT]
    assert [call.verb for call in calls if call.control is Control.SAVEPOINT] == ["SAVEPOINT", "ROLLBACK TO"]


@pytest.mark.parametrize(
    ("side", "call", "code", "stored"),
    [(REQUEST, "UPDATE*", 1213, 0), (REQUEST, "COMMIT", 1213, 0), (REPLY, "COMMIT", 1053, 1)],
)
def test_the_servers_state_agrees_with_its_error(
    proxy: Proxy, sql_client: Any, direct: Any, side: str, call: str, code: int, stored: int
) -> None:
    connection, cursor = sql_client
    proxy.arm("fail", side, call=call)
    cursor.execute("INSERT INTO orders (id) VALUES (%s)", (1,))
    with pytest.raises(Exception, match=str(code)):
        cursor.execute("UPDATE orders SET total = %s", (5,))
        connection.commit()
    if side == REQUEST:
        connection.commit()
    assert direct.execute("SELECT * FROM orders") == stored
    assert [seen.outcome for seen in proxy.calls() if seen.hit] == [Outcome.UNAVAILABLE]


def test_tls_and_compression_pass_unread(proxy: Proxy, sql_server: MariaDbServer, direct: Any) -> None:
    for options in ({}, {"ssl_disabled": True, "compress": True}):
        with closing(
            mysql.connector.connect(port=proxy.before(sql_server.port), **LOGIN, **options)
        ) as connection:
            cursor = connection.cursor()
            cursor.execute("SELECT REPEAT('x', 100000)")
            assert len(cursor.fetchone()[0]) == 100_000
        last = proxy.calls()[-1]
        is_encrypted = isinstance(sql_server, MySqlServer) and not options
        assert (last.protocol, bool(last.name)) == (
            Protocol.UNKNOWN if options else Protocol.MYSQL if is_encrypted else Protocol.MARIADB,
            not (options or is_encrypted),
        )


# -- MongoDB


@pytest.fixture(scope="module")
def mongod() -> Iterator[MongoDbServer]:
    yield from running(MongoDbServer)


@pytest.fixture
def orders(request: pytest.FixtureRequest, proxy: Proxy, mongod: MongoDbServer) -> Iterator[Any]:
    options = getattr(request, "param", {})
    with pymongo.MongoClient(
        "127.0.0.1", proxy.before(mongod.port), directConnection=True, **options
    ) as client:
        client.shop.drop_collection("orders")
        collection = client.shop.create_collection("orders")
        proxy.call("record")
        yield collection


@pytest.mark.parametrize("orders", [{}, {"compressors": "zlib"}], indirect=True)
def test_commands_are_named_like_statements(proxy: Proxy, orders: Any) -> None:
    orders.insert_many([{"_id": 1}, {"_id": 2}])
    with pytest.raises(pymongo.errors.DuplicateKeyError):
        orders.insert_one({"_id": 1})
    orders.update_many({}, {"$inc": {"total": 1}})
    orders.update_one({"_id": 1}, {"$set": {"lastLogin": 5}})
    orders.find_one_and_delete({"_id": 2})
    orders.find_one({"_id": 2})
    orders.find_one({"_id": "another"})
    calls = proxy.calls()
    assert [(str(call), call.status, call.write, call.rows) for call in calls[:-1]] == [
        ("INSERT orders", "INSERT 2", Write.STATEMENT, 2),
        ("INSERT orders", "ERROR DuplicateKey", Write.STATEMENT, 0),
        ("UPDATE orders", "UPDATE 2", Write.STATEMENT, 2),
        ("UPDATE orders", "UPDATE 1", Write.STATEMENT, 1),
        ("DELETE orders", "DELETE 1", Write.STATEMENT, 1),
        ("FIND orders", "FIND 0", "", None),
    ]
    assert calls[-1].name == calls[-2].name
    assert [call.outcome for call in calls if not call.succeeded] == [Outcome.CONFLICT]


@pytest.mark.parametrize("fault", ["drop", "fail"])
@pytest.mark.parametrize("side", [REQUEST, REPLY])
def test_a_retryable_write_is_no_repetition(proxy: Proxy, orders: Any, fault: str, side: str) -> None:
    proxy.arm(fault, side, call="INSERT*")
    orders.insert_one({"book": "Emma"})
    assert proxy.status()["hits"]
    first, retry = proxy.calls()
    assert first.operation == retry.operation != 0
    assert (retry.rows, orders.count_documents({})) == (1, 1)


@pytest.mark.parametrize(("fault", "side"), [("drop", REQUEST), ("drop", REPLY), ("fail", REQUEST)])
@pytest.mark.parametrize("call", ["UPDATE*", "COMMIT"])
def test_a_transaction_follows_its_session(
    proxy: Proxy, orders: Any, fault: str, side: str, call: str
) -> None:
    def work(session: Any) -> None:
        orders.insert_one({"total": 0}, session=session)
        orders.update_many({}, {"$inc": {"total": 1}}, session=session)

    proxy.arm(fault, side, call=call)
    with orders.database.client.start_session() as session:
        session.with_transaction(work)
    assert proxy.status()["hits"]
    *calls, commit = proxy.calls()
    assert (commit.control, commit.outcome) == (Control.COMMIT, Outcome.OK)
    assert [seen.verb for seen in calls if seen.write and seen.operation == commit.operation] == [
        "INSERT",
        "UPDATE",
    ]
    assert [order["total"] for order in orders.find()] == [1]


def test_a_gate_stops_each_write_and_names_the_collections(proxy: Proxy, orders: Any) -> None:
    proxy.call("set_gate", mode=Gate.WRITES)
    with ThreadPoolExecutor(1) as thread:
        for stored, written in enumerate([(), ("orders",)]):
            insertion = thread.submit(orders.insert_one, {})
            assert GateStop(**proxy.call("wait_at_gate", seconds=30)) == GateStop(written)
            assert orders.count_documents({}) == stored
            proxy.call("admit")
            insertion.result()


# -- SMTP


class MailServer(Controller):
    """Controller.stop leaves the sockets of unfinished sessions to the garbage collector."""

    sessions: tuple[Any, ...] = ()

    def factory(self) -> Any:
        self.sessions += (super().factory(),)
        return self.sessions[-1]

    def close(self) -> None:
        wait_until(lambda: not any(session.transport for session in self.sessions), 30)
        self.stop()


class Mailbox(list[bytes]):
    async def handle_DATA(self, server: Any, session: Any, envelope: Any) -> str:
        self.append(envelope.content)
        return "250 OK"


@pytest.mark.parametrize("uses_tls", [False, True])
@pytest.mark.parametrize(("side", "delivered"), [(REQUEST, 2), (REPLY, 3)])
def test_a_mail_is_a_call(proxy: Proxy, tmp_path: Path, side: str, delivered: int, uses_tls: bool) -> None:
    context, files = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), certify(tmp_path)
    context.load_cert_chain(*files)
    proxy.call("identity", pem="".join(map(Path.read_text, files)))
    server = MailServer(mailbox := Mailbox(), "127.0.0.1", free_port(), tls_context=context)
    server.start()
    text = b"Subject: a\r\n\r\n.\r\nDATA\r\n" + b"a line\r\n" * 20_000
    proxy.arm("fail", side, nth=2)
    with closing(smtplib.SMTP("127.0.0.1", proxy.before(server.port), "test", 30)) as client:
        if uses_tls:
            client.starttls()
        for _ in range(3):
            with suppress(smtplib.SMTPDataError):
                client.sendmail("a@example.org", "b@example.org", text)
    server.close()
    assert mailbox == [text] * delivered
    calls = proxy.calls()
    assert [(call.name, call.status) for call in calls] == [
        ("MAIL", "250"),
        ("MAIL", "ERROR 451"),
        ("MAIL", "250"),
    ]
    assert [call.outcome for call in calls] == [Outcome.OK, Outcome.UNAVAILABLE, Outcome.OK]
