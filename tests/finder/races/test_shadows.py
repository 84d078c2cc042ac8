"""A shadow has the schema and the exact rows of a test's open transaction, and returns to them after each change."""
# ruff: noqa: S608  # the tests' own statements

from __future__ import annotations

import functools
import sqlite3
from contextlib import ExitStack, closing

import psycopg
import pymysql
import pytest

from laila.errors import LabError
from laila.finder.races.shadows.base import MAX_ROWS, QueryError
from laila.finder.races.shadows.shadow import DIALECTS, Shadow, new_name
from tests.finder.databases.applications import KINDS
from tests.locks.servers import PASSWORD, started
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.real, pytest.mark.xdist_group("shadows")]
COMMON = r"""
CREATE TABLE teams (id int PRIMARY KEY, captain int);
CREATE TABLE players (id int PRIMARY KEY, team int, FOREIGN KEY (team) REFERENCES teams (id) ON DELETE CASCADE);
CREATE TABLE notes (team int);
CREATE UNIQUE INDEX one_team ON teams (captain);
CREATE VIEW a_view AS SELECT id FROM teams;
"""
ROWS = """INSERT INTO teams VALUES (0, NULL), (2, NULL);
INSERT INTO players VALUES (1, 0), (2, 2);
UPDATE teams SET captain = 2 WHERE id = 2"""
TRIGGER = (
    "CREATE TRIGGER note AFTER INSERT ON teams FOR EACH ROW BEGIN INSERT INTO notes VALUES (NEW.id); END;\n"
)
SCHEMAS = {
    "PostgreSQL": r"""
CREATE EXTENSION citext;
CREATE SCHEMA "Other";
CREATE TYPE mood AS ENUM ('sad', 'it''s ok');
CREATE TYPE pair AS (mood mood, n int);
CREATE DOMAIN positive AS int DEFAULT 1 CHECK (VALUE > 0);
ALTER TABLE teams ADD FOREIGN KEY (captain) REFERENCES players DEFERRABLE INITIALLY DEFERRED;
CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN INSERT INTO notes VALUES (NEW.id); RETURN NEW; END';
CREATE FUNCTION all_teams() RETURNS SETOF teams LANGUAGE sql AS 'TABLE teams';
CREATE TRIGGER note AFTER INSERT ON teams FOR EACH ROW EXECUTE FUNCTION note();
CREATE TABLE "Other".parts (n int PRIMARY KEY, team int REFERENCES teams) PARTITION BY RANGE (n);
CREATE TABLE "Other".a_part PARTITION OF "Other".parts FOR VALUES FROM (0) TO (9);
CREATE INDEX ON "Other".parts (team);
INSERT INTO "Other".parts VALUES (1, NULL);
CREATE TABLE odd (id int GENERATED ALWAYS AS IDENTITY, s serial, twice int GENERATED ALWAYS AS (2 * id) STORED,
    p pair, d positive, j jsonb, b bytea, a text[], "t%" citext, f float8, at timestamptz DEFAULT now());
INSERT INTO odd (p, j, b, a, "t%", f) VALUES ('(sad,1)', 'null', '\x00ff', '{a,NULL}', '\''%s', 'NaN');
CREATE MATERIALIZED VIEW frozen AS SELECT id FROM odd;
""",
    "MySQL": TRIGGER
    + r"""CREATE TABLE odd (id int AUTO_INCREMENT PRIMARY KEY, twice int AS (2 * d), d decimal(30, 9), j json, b blob,
    flags bit(3), `t%` text, at datetime(6) DEFAULT CURRENT_TIMESTAMP(6));
INSERT INTO odd (d, j, b, flags, `t%`) VALUES (0.000000001, 'null', X'00ff', 5, '\\''%s');
""",
    "SQLite": TRIGGER
    + r"""CREATE VIRTUAL TABLE search USING fts5(body);
INSERT INTO search VALUES ('found');
CREATE TABLE odd (id integer PRIMARY KEY AUTOINCREMENT, twice AS (2 * id), "t%");
INSERT INTO odd ("t%") VALUES (X'00ff'), (0.1), ('\''%s'), ('1'), (1), (NULL);
""",
}


def query(connection, statements):
    results = []
    for statement in statements:
        with closing(connection.cursor()) as cursor:
            try:
                cursor.execute(statement)
            except (psycopg.Error, pymysql.Error, sqlite3.Error) as error:
                raise QueryError(str(error), getattr(error, "sqlstate", "")) from error
            rows = cursor.fetchall() if cursor.description else ()
            results.append([tuple(cell if cell is None else str(cell) for cell in row) for row in rows])
    return results


class ShadowOwner:
    def __init__(self, connect, directory):
        self._connect, self.directory = functools.cache(connect), directory

    def query(self, database, statements):
        return query(self._connect(database), statements)

    def query_once(self, database, statements):
        return query(self._connect.__wrapped__(database), statements)

    def at_exit(self, database, statements):
        """The whole server is removed."""


@pytest.fixture(params=["postgres", "mariadb", pytest.param("mysql", marks=pytest.mark.thorough), "sqlite"])
def server(request, tmp_path, monkeypatch):
    """Yield its protocol, and a function that connects to one of its databases."""
    monkeypatch.chdir(tmp_path)
    with ExitStack() as stack:
        if request.param == "sqlite":
            yield (
                "SQLite",
                lambda name: stack.enter_context(closing(sqlite3.connect(name, isolation_level=None))),
            )
            return
        process = stack.enter_context(closing(started(KINDS[request.param][0])))
        if request.param == "postgres":
            connect = functools.partial(psycopg.connect, process.url, autocommit=True)
            with connect() as administrator:
                query(administrator, ["CREATE ROLE app CREATEDB", "CREATE DATABASE shop OWNER app"])
            yield (
                "PostgreSQL",
                lambda name: stack.enter_context(closing(connect(dbname=name, options="-c role=app"))),
            )
        else:
            connect = functools.partial(
                pymysql.connect, unix_socket=f"{process.folder}/socket", autocommit=True
            )
            yield "MySQL", lambda name: stack.enter_context(connect(database=name))


def test_a_shadow(server, tmp_path):
    protocol, connect = server
    in_test = functools.partial(query, connect("shop"))
    in_test(["BEGIN", *(COMMON + SCHEMAS[protocol] + ROWS).split(";\n")])
    reader = DIALECTS[protocol]()
    snapshot = reader.snapshot(in_test)
    shadow = Shadow(ShadowOwner(connect, tmp_path), protocol, new_name())
    shadow.create(snapshot.schema)
    shadow.load(snapshot)
    in_copy = functools.partial(query, connect(shadow.name))
    dump = [f"SELECT * FROM {table} ORDER BY 1" for table in ("odd", "teams", "players", "notes", "a_view")]
    dump += {
        "PostgreSQL": ['TABLE "Other".parts', "TABLE frozen"],
        "SQLite": ["SELECT * FROM search('found')"],
    }.get(protocol, [])
    assert in_copy(dump) == in_test(dump)
    with pytest.raises(QueryError):
        in_copy(["INSERT INTO teams VALUES (9, 2)"])

    in_copy(["PRAGMA foreign_keys = ON"] if protocol == "SQLite" else [])
    for _ in range(2):
        in_copy(
            [
                "DELETE FROM teams WHERE id = 0",
                "INSERT INTO teams VALUES (3, NULL)",
                "UPDATE teams SET captain = NULL",
            ]
        )
        changes = [
            (table.name, *(row and tuple(row.values()) for row in rows))
            for table, *rows in shadow.changes(["teams"])
        ]
        assert set(changes) == {
            ("teams", (0, None), None),
            ("players", (1, 0), None),
            ("teams", None, (3, None)),
            ("notes", None, (3,)),
            ("teams", (2, 2), (2, None)),
        }
        shadow.restore()
        assert in_copy(dump) == in_test(dump)
    insert = [
        "INSERT INTO odd VALUES ()" if protocol == "MySQL" else "INSERT INTO odd DEFAULT VALUES",
        "SELECT max(id) FROM odd",
    ]
    assert in_copy(insert) == in_test(insert)

    in_test(["ALTER TABLE notes ADD extra int"])
    assert reader.snapshot(in_test).schema.checksum != snapshot.schema.checksum
    in_test(["INSERT INTO notes SELECT * FROM notes"] * MAX_ROWS.bit_length())
    with pytest.raises(LabError, match="notes has more than 20,000 rows"):
        reader.snapshot(in_test)
    assert in_test(["SELECT count(*) FROM teams"]) == [[("2",)]], "its transaction goes on"

    if protocol == "MySQL":
        in_test(["DELETE FROM notes", "SET autocommit = 0"])
        reader.snapshot(in_test)
        query(connect("shop"), ["INSERT INTO notes VALUES ()"])
        assert in_test(["SELECT count(*) FROM notes"]) == [[("1",)]], "its transaction has no snapshot yet"

        in_test(["COMMIT", "SET TRANSACTION ISOLATION LEVEL READ COMMITTED"])
        reader.snapshot(in_test)
        in_test(["SELECT * FROM notes"])
        query(connect("shop"), ["INSERT INTO notes VALUES ()"])
        assert in_test(["SELECT count(*) FROM notes"]) == [[("2",)]], "it has not used up the isolation level"


def test_a_shadow_is_dropped_beside_a_session_and_an_autovacuum_worker():
    name = new_name()
    with ExitStack() as stack:
        process = stack.enter_context(closing(started(KINDS["postgres"][0])))

        def session(**options):
            connection = psycopg.connect(process.url, autocommit=True, **options)
            return functools.partial(query, stack.enter_context(closing(connection)))

        as_administrator = session()
        as_administrator(
            [f"CREATE ROLE app LOGIN PASSWORD '{PASSWORD}'", f"CREATE DATABASE {name} OWNER app"]
        )
        as_administrator(["ALTER SYSTEM SET autovacuum_naptime = 1", "SELECT pg_reload_conf()"])
        slowly = "autovacuum_vacuum_cost_delay = 100, autovacuum_vacuum_cost_limit = 1"
        in_shadow = session(user="app", password=PASSWORD, dbname=name)
        in_shadow([f"CREATE TABLE numbers WITH ({slowly}) AS SELECT generate_series(1, 200000)"])
        vacuums = (
            f"SELECT 1 FROM pg_stat_activity WHERE datname = '{name}' AND query LIKE 'autovacuum: %numbers%'"
        )
        wait_until(lambda: as_administrator([vacuums])[0], "a worker of autovacuum")
        session(user="app", password=PASSWORD)(DIALECTS["PostgreSQL"]().drop(name))
        assert as_administrator([f"SELECT 1 FROM pg_database WHERE datname = '{name}'"]) == [[]]
