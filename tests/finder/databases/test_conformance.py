"""Every `Database` reads and undoes committed rows on a real server, unnoticed by the application."""
# ruff: noqa: S608  # the tests' own statements

from __future__ import annotations

import functools
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from datetime import UTC, datetime

import bson
import pytest

from laila.finder.databases.endpoint import LoginRefused
from laila.finder.databases.gaps import TOO_MANY
from laila.finder.databases.mysql_session import MySqlSession, StatementFailed
from laila.system.runtime.concurrency import wait_until
from tests.finder.databases.applications import KINDS
from tests.locks.servers import started

pytestmark = [pytest.mark.real, pytest.mark.xdist_group("databases")]


def on(*kinds):
    slow = {"mysql": pytest.mark.thorough, "replica-set": pytest.mark.thorough}
    return pytest.mark.parametrize("kind", [pytest.param(kind, marks=slow.get(kind, ())) for kind in kinds])


everywhere, on_sql = on(*KINDS), on("postgres", "mariadb", "mysql")
on_postgres, on_mysql, on_mongodb = on("postgres"), on("mariadb", "mysql"), on("mongodb", "replica-set")


@pytest.fixture(scope="module")
def servers():
    with ExitStack() as stack:
        yield functools.cache(lambda kind: stack.enter_context(closing(started(KINDS[kind][0]))))


@pytest.fixture
def connect(servers, kind):
    with ExitStack() as stack:
        yield lambda *name: stack.enter_context(closing(KINDS[kind][1](servers(kind), *name)))


@pytest.fixture
def app(connect):
    app = connect()
    app.reset()
    app.insert(1, "a")
    app.insert(2, "b")
    return app


@pytest.fixture
def database(app):
    with closing(app.open_database()) as database:
        database.watch()
        yield database


def names(changes):
    return [tuple(row and row.values["name"] for row in (change.old, change.new)) for change in changes]


@contextmanager
def reversible(app, database, *tables):
    """Check that the block's changes can be undone and redone exactly. The yielded list then has them."""
    database.watch()
    database.changes()
    database.take_gaps()
    before, changes = app.dump(*tables), []
    yield changes
    after = app.dump(*tables)
    changes += database.changes()
    assert database.take_gaps() == []
    assert before != after
    for step, expected in ((database.undo, before), (database.redo, after), (database.undo, before)):
        step(changes)
        assert app.dump(*tables) == expected
    assert database.changes() == []


@everywhere
def test_changes_are_reported_once_and_undone_without_a_record(app, database):
    app.rename(1, "x")
    app.delete(2)
    app.insert(3, "c")
    changes = database.changes()
    assert names(changes) == [("a", "x"), ("b", None), (None, "c")]
    assert {(change.table.name, len(change.table.key)) for change in changes} == {("items", 1)}
    database.undo(changes)
    assert app.items() == {1: "a", 2: "b"}
    assert (database.changes(), database.take_gaps()) == ([], [])
    database.redo(changes)
    assert app.items() == {1: "x", 3: "c"}


@everywhere
def test_swapped_unique_values_are_restored(app, database):
    for key, name in ((1, "x"), (2, "a"), (1, "b")):
        app.rename(key, name)
    database.undo(database.changes())
    assert app.items() == {1: "a", 2: "b"}


@everywhere
def test_an_undo_tolerates_a_background_writer(app, database):
    app.rename(1, "x")
    app.insert(3, "c")
    changes = database.changes()
    app.delete(1)
    app.rename(3, "y")
    app.insert(4, "d")
    database.undo(changes)
    assert app.items() == {1: "a", 2: "b", 4: "d"}
    assert (None, "d") in names(database.changes())


@everywhere
def test_a_kill_neither_loses_nor_repeats_a_change(app, database, servers, kind):
    app.insert(3, "c")
    database.changes()
    app.insert(4, "d")
    servers(kind).stop()
    servers(kind).start()
    assert names(database.changes()) == [(None, "d")]
    assert database.take_gaps() == []


@everywhere
def test_a_wrong_password_is_refused(app):
    with pytest.raises(LoginRefused):
        app.open_database("wrong")


@on_sql
def test_commits_may_come_out_of_order(app, database, connect):
    slow = connect()
    slow.run("BEGIN")
    slow.insert(3, "c")
    app.run("BEGIN", "DELETE FROM items WHERE id = 1", "ROLLBACK")
    app.run("INSERT INTO items VALUES " + ",".join(f"({key}, '{key}')" for key in range(10, 1210)))
    quick = database.changes()
    assert (len(quick), database.changes()) == (1200, [])
    slow.run("COMMIT")
    [late] = database.changes()
    assert late.time < quick[0].time < quick[-1].time
    database.undo([*quick, late])
    assert app.items() == {1: "a", 2: "b"}


@on_sql
def test_an_update_that_changes_nothing_is_reported(app, database):
    app.rename(1, "a")
    assert names(database.changes()) == [("a", "a")]


@on_sql
def test_a_hold_stops_only_the_first_writer(app, database, connect):
    with ThreadPoolExecutor() as pool:
        for name in "xy":
            database.hold("items")
            try:
                assert not database.is_holding()
                first = pool.submit(connect().rename, 1, "held")
                assert wait_until(database.is_holding, 30)
                app.rename(2, name * 2)
                assert not database.has_waiter()
                second = pool.submit(connect().rename, 1, name)
                assert wait_until(database.has_waiter, 30)
                assert len(database.changes()) == 1
            finally:
                database.hold(None)
            first.result(), second.result()
            assert names(database.changes())[1] == ("held", name)


@on_sql
def test_a_table_without_a_key_and_with_odd_names_is_restored(app, database, kind):
    if kind != "postgres":
        app.run("SET sql_mode = 'ANSI_QUOTES'")
    table, column = '"o\'d`d ""%s"', '"a,{b} é"'
    app.run(f"CREATE TABLE {table} ({column} text, j json)")
    app.run(f"INSERT INTO {table} VALUES ('a', '[1]'), ('', NULL), (NULL, NULL), ('b', NULL), ('b', NULL)")
    with reversible(app, database, table):
        app.run(f"INSERT INTO {table} VALUES ('a', '[1]'), ('A', '[1]'), (NULL, NULL)")
        app.run(f"UPDATE {table} SET j = '2' WHERE {column} IN ('b', '')")


@on_sql
def test_cascades_are_seen(app, database):
    app.run(
        """CREATE TABLE parts (id int PRIMARY KEY, item int, parent int,
        FOREIGN KEY (item) REFERENCES items (id) ON DELETE CASCADE ON UPDATE CASCADE,
        FOREIGN KEY (parent) REFERENCES parts (id) ON DELETE CASCADE)""",
        "CREATE TABLE notes (part int, FOREIGN KEY (part) REFERENCES parts (id) ON DELETE SET NULL)",
        "INSERT INTO parts VALUES (1, 1, NULL), (2, 2, 1), (3, 2, NULL)",
        "INSERT INTO notes VALUES (2), (2), (3)",
    )
    for _ in range(2):
        with reversible(app, database, "items", "parts", "notes") as changes:
            app.run(
                "INSERT INTO parts VALUES (4, NULL, 2)",
                "DELETE FROM items WHERE id = 1",
                "UPDATE items SET id = 7",
            )
        assert len(changes) == 9


@on_sql
def test_migrations_work_under_the_triggers(app, database):
    app.run("ALTER TABLE items RENAME COLUMN name TO title", "INSERT INTO items VALUES (3, 'c')")
    app.run("ALTER TABLE items DROP COLUMN title", "INSERT INTO items VALUES (4)")
    assert app.run("UPDATE items SET id = 5 WHERE id = 4") == app.run("DELETE FROM items WHERE id = 5") == 1
    assert len(database.changes()) == 4 or "a row of items could not be read" in database.take_gaps()
    app.run("ALTER TABLE items RENAME TO former", app.ITEMS)
    with reversible(app, database, "items", "former"):
        app.run("INSERT INTO items (id) SELECT id FROM former", "DELETE FROM former")


@on("mariadb")
def test_a_table_that_is_locked_for_a_moment_is_watched(app, monkeypatch):
    run = MySqlSession.run

    def unlock_after_failure(session, *statements, **options):
        try:
            return run(session, *statements, **options)
        except StatementFailed:
            app.run("COMMIT")
            raise

    monkeypatch.setattr(MySqlSession, "run", unlock_after_failure)
    app.run("BEGIN", "SELECT * FROM items")
    with closing(app.open_database()) as database:
        database.watch()
        app.rename(1, "x")
        assert names(database.changes()) == [("a", "x")]


@on_sql
def test_watching_does_not_wait_for_an_open_transaction(app, kind):
    if kind == "postgres":
        app.run("SET session_replication_role = replica")  # hides it from an earlier test's event trigger
    app.run("CREATE TABLE busy (id int)", "BEGIN", "INSERT INTO busy VALUES (1)")
    with closing(app.open_database()) as database:
        database.watch()
        assert database.take_gaps() == ["the lab could not yet add its triggers to busy"]
        app.run("COMMIT")
        database.watch()
        app.run("DELETE FROM busy")
        assert len(database.changes()) == 1
        assert database.take_gaps() == ["busy had rows before the lab watched it"]


@on_sql
def test_a_database_can_be_created_and_dropped_while_the_lab_reads(app, database, connect, kind):
    app.run("CREATE DATABASE other")
    other = connect("other")
    other.run(app.ITEMS)
    with reversible(other, database, "items") as changes:
        other.insert(1, "a")
    assert changes[0].table.database == "other"
    if kind == "postgres":
        other.close()
    with ThreadPoolExecutor() as pool:
        dropping = pool.submit(app.run, "DROP DATABASE other")
        assert wait_until(lambda: not database.changes() and dropping.done(), 30)
        dropping.result()
    database.changes()
    assert database.take_gaps() in (["the database other was dropped"], ["items was dropped"])


@on_sql
def test_the_last_generated_id_stays_the_applications(app, database, kind):
    app.run("CREATE TABLE counted (id serial, n int)")
    database.watch()
    assert app.run("INSERT INTO counted (n) VALUES (0)") == 1
    assert app.run("DELETE FROM items") == 2
    assert app.run("SELECT lastval()" if kind == "postgres" else "SELECT LAST_INSERT_ID()") == [(1,)]


@on_sql
@pytest.mark.thorough
def test_too_much_data_is_a_gap(app, database, kind):
    app.run(f"CREATE TABLE big (v {'text' if kind == 'postgres' else 'longtext'})")
    database.watch()
    app.run(*["INSERT INTO big VALUES (repeat('x', 1000000))"] * 35)
    assert (database.changes(), database.take_gaps()) == ([], [TOO_MANY])
    app.delete(1)
    assert len(database.changes()) == 1


@on_postgres
def test_every_type_of_postgres_is_restored(app, database):
    app.run(
        "CREATE EXTENSION citext",
        """CREATE TABLE typed (id int GENERATED ALWAYS AS IDENTITY, c citext, f float8, b bytea, bits varbit, j json,
        jb jsonb, a text[], ts timestamptz, i interval, n numeric, r items, m money,
        g int GENERATED ALWAYS AS (id * 2) STORED, PRIMARY KEY (id, c))""",
        r"""INSERT INTO typed VALUES (DEFAULT, 'K', 0.1::float8 + 0.2, '\x00ff', '101', '{"a":  "\u0000"}', 'null',
        '[2:3]={"a\"\\,)",NULL}', '2020-02-03 04:05:06.7+00', '-1 day 2 s', 1.500, '(1,"x y")', 1234.5)""",
    )
    with reversible(app, database, "typed") as changes:
        app.run("SET extra_float_digits = -5; SET DateStyle = German; DELETE FROM typed; RESET ALL")
    values = changes[0].old.values
    assert (values["f"], values["b"], values["ts"]) == (0.1 + 0.2, b"\0\xff", "2020-02-03T04:05:06.7+00:00")


@on_postgres
def test_partitions_copy_and_truncate_of_an_ordinary_user_are_seen(app, database):
    app.run(
        "CREATE ROLE plain; CREATE SCHEMA own AUTHORIZATION plain; SET ROLE plain; SET search_path = own",
        "CREATE TABLE whole (id int PRIMARY KEY, name text) PARTITION BY RANGE (id)",
        "CREATE TABLE low PARTITION OF whole FOR VALUES FROM (0) TO (10)",
        "CREATE TABLE high (name text, id int NOT NULL); ALTER TABLE whole ATTACH PARTITION high DEFAULT",
        "ALTER TABLE low DISABLE TRIGGER USER; INSERT INTO whole VALUES (1, 'a'), (11, 'b')",
    )
    assert len(database.changes()) == 2
    with reversible(app, database, "whole") as changes:
        app.run("UPDATE whole SET id = 12 WHERE id = 1", "TRUNCATE whole")
        with app.connection.cursor().copy("COPY whole FROM STDIN") as copy:
            copy.write_row((2, "c"))
    assert {(change.table.schema, change.table.name) for change in changes} == {("own", "whole")}


@on_postgres
def test_a_trigger_that_updates_its_own_table_is_undone(app, database):
    app.run(
        """CREATE FUNCTION mark() RETURNS trigger LANGUAGE plpgsql AS
        $$ BEGIN UPDATE items SET name = name || '!'; RETURN NULL; END $$""",
        "CREATE TRIGGER mark AFTER INSERT ON items FOR EACH ROW EXECUTE FUNCTION mark()",
    )
    with reversible(app, database, "items"):
        app.run(
            "INSERT INTO items VALUES (3, 'c'), (4, 'd'), (1, 'e') ON CONFLICT (id) DO UPDATE SET name = 'e'"
        )


@on_postgres
def test_a_check_may_use_the_applications_search_path(app, database):
    app.run(
        "CREATE FUNCTION known(n int) RETURNS bool LANGUAGE sql AS 'SELECT n IN (SELECT id FROM items)'",
        "CREATE TABLE checked (n int CHECK (known(n)))",
    )
    with reversible(app, database, "checked"):
        app.run("INSERT INTO checked VALUES (1)")


@on_postgres
def test_serializable_writers_do_not_conflict_in_the_log(app, database, connect):
    sessions = [app, connect()]
    for key, session in enumerate(sessions, 3):
        session.run("BEGIN ISOLATION LEVEL SERIALIZABLE")
        session.insert(key, key)
    for session in sessions:
        session.run("COMMIT")
        assert len(database.changes()) == 1


@on_mysql
@pytest.mark.parametrize("key", ["PRIMARY KEY", "UNIQUE"])
@pytest.mark.parametrize("has_trigger", [False, True])
def test_every_type_of_mysql_is_restored(app, database, key, has_trigger):
    app.run(
        "SET sql_mode = 'NO_AUTO_VALUE_ON_ZERO', time_zone = '+03:00'",
        f"""CREATE TABLE typed (id bigint unsigned AUTO_INCREMENT, l varchar(9) CHARSET latin1, f float, d double,
        b blob, bits bit(64), j json, z datetime NOT NULL, e enum('2', '1'), s set('a', 'b'), y year, n decimal(40, 20),
        p point, u text CHARSET utf8mb4, ts timestamp(6) NULL ON UPDATE CURRENT_TIMESTAMP(6), tm time(3),
        g double AS (d * 2) STORED, v double AS (d * 3) VIRTUAL, {key} (id, l))""",
        """INSERT INTO typed VALUES (18446744073709551610, 'é', 1.2345678, 0.1e0 + 0.2e0, X'00ff', ~0, '{"a": [1.5]}',
        '0000-00-00', '1', 'a,b', 0, 1.00000000000000000001, POINT(1, 2), '🙂', '2020-02-03 04:05:06.7', '-100:00:00.5',
        DEFAULT, DEFAULT)""",
        "INSERT INTO typed (id, l, ts, b) VALUES (0, '', '0000-00-00', '')",
    )
    if has_trigger:
        app.run("CREATE TRIGGER bump BEFORE UPDATE ON typed FOR EACH ROW SET NEW.d = OLD.d + 1")
    with reversible(app, database, "typed", "(SELECT f * 1e0 FROM typed)") as changes:
        app.run("UPDATE typed SET f = f ORDER BY id DESC", "UPDATE typed SET f = 2")
    values = changes[0].old.values
    assert has_trigger or changes[0].new.values == values
    assert (values["d"], values["b"], values["ts"]) == (
        0.1 + 0.2,
        b"\0\xff",
        "2020-02-03T01:05:06.700000+00:00",
    )


@on_mysql
def test_the_writes_of_the_applications_triggers_are_compensated(app, database):
    app.run("CREATE TABLE total (id int PRIMARY KEY, n int)", "INSERT INTO total VALUES (1, 0)")
    app.run("CREATE TABLE audit (n int)")
    app.run("CREATE TRIGGER audited AFTER UPDATE ON total FOR EACH ROW INSERT INTO audit VALUES (NEW.n)")
    app.run("CREATE TRIGGER marked BEFORE INSERT ON items FOR EACH ROW SET NEW.name = CONCAT(NEW.name, '!')")
    for event in ("INSERT", "UPDATE", "DELETE"):
        app.run(f"CREATE TRIGGER on_{event} AFTER {event} ON items FOR EACH ROW UPDATE total SET n = n + 1")
    with reversible(app, database, "items", "total", "audit"):
        app.insert(3, "c")
        for key, name in ((1, "x"), (2, "a"), (1, "b")):
            app.rename(key, name)
    app.run("DROP TRIGGER marked", "ALTER TABLE items DROP COLUMN name", "INSERT INTO items VALUES (9)")


@on_mysql
def test_upserts_of_mysql_are_seen_and_keep_their_counts(app, database):
    upsert = "INSERT INTO items VALUES (1, 'x') ON DUPLICATE KEY UPDATE name = 'x'"
    with reversible(app, database, "items"):
        assert [app.run(upsert), app.run(upsert), app.run("REPLACE INTO items VALUES (2, 'y')")] == [2, 0, 2]
        assert app.run("INSERT IGNORE INTO items VALUES (1, 'z')") == 0
        assert app.run("UPDATE IGNORE items SET name = 'x' WHERE id = 2") == 0
        assert app.run("UPDATE IGNORE items SET id = 1 WHERE id = 2") == 0
    assert app.run("SELECT @@innodb_flush_log_at_trx_commit") == [(1,)]


@on_mysql
def test_a_connection_that_is_lost_while_fsync_is_off_does_not_leave_it_off(app, database):
    with closing(MySqlSession(database._session.endpoint)) as session:
        session.rows("SELECT 1")
        with session.without_fsync():
            session.close()
        session.commit()
    assert app.run("SELECT @@innodb_flush_log_at_trx_commit") == [(1,)]


@on_mysql
def test_the_triggers_lock_no_gap_and_begin_no_snapshot(app, database, connect):
    app.insert(10, "c")
    app.run("BEGIN", "UPDATE items SET name = 'x' WHERE id = 2", "UPDATE items SET id = 20 WHERE id = 10")
    connect().run("SET innodb_lock_wait_timeout = 1", "INSERT INTO items (id) VALUES (9), (11), (21)")
    assert app.items().keys() == {1, 2, 9, 11, 20, 21}


@on_mysql
def test_joined_updates_and_locked_tables_are_seen(app, database):
    with reversible(app, database, "items"):
        assert app.run("UPDATE items a JOIN items b ON a.id < b.id SET a.name = 'x', b.name = 'y'") == 2
        app.run("LOCK TABLES items WRITE", "UPDATE items SET id = id + 5", "UNLOCK TABLES")


@on_mysql
def test_a_truncation_in_mysql_is_a_gap(app, database):
    app.run("TRUNCATE items")
    assert (database.take_gaps(), database.take_gaps()) == (["a table was truncated"], [])


@on_mongodb
def test_documents_are_restored_exactly_and_only_postpones_the_others(app, database):
    typed = app.client.shop.typed
    moment = datetime(2020, 1, 2, tzinfo=UTC)
    typed.insert_one(
        {"_id": {"b": 1, "a": 2}, "n": bson.Int64(1), "at": [moment], "u": bson.Binary(bytes(16), 4)}
    )
    before = list(typed.find_raw_batches())
    assert database.changes(["items", "absent"]) == []
    assert database.changes()[0].new.values["at"] == [moment.isoformat()]
    typed.delete_many({})
    database.undo(database.changes(["typed"]))
    assert list(typed.find_raw_batches()) == before


@on("replica-set")
def test_a_transaction_of_mongodb_is_seen_when_it_commits(app, database):
    with app.client.start_session() as session, session.start_transaction():
        app.collection.delete_many({}, session=session)
        assert database.changes() == []
    assert names(database.changes()) == [("a", None), ("b", None)]


@on_sql
def test_the_rows_of_every_connection_are_seen_after_an_undo(app, connect, database):
    """MySQL spreads its connections over 16 caches of tables, each with its own copy of the triggers."""
    for key in range(10, 45):
        connect().insert(key, "c")
        app.run(f"DELETE FROM items WHERE id = {key}")
        inserted, deleted = database.changes()
        database.undo([deleted])
        database.undo([inserted])


@on_postgres
def test_a_sequence_that_was_restarted_is_moved_past_the_restored_rows(app, database):
    app.run("CREATE TABLE notes (id serial PRIMARY KEY)", "INSERT INTO notes DEFAULT VALUES")
    database.changes()
    app.run("TRUNCATE notes RESTART IDENTITY")
    database.undo(database.changes())
    app.run("INSERT INTO notes DEFAULT VALUES")
    assert [change.new.values["id"] for change in database.changes()] == [2]
