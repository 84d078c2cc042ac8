"""`laila lab races` on unit tests that call the application in their own process, with real servers and drivers."""

from __future__ import annotations

import functools
import json
import os
import secrets
import shlex
import shutil
import signal
import sqlite3
import subprocess
import sys
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from xml.etree import ElementTree

import psycopg
import pymongo
import pymysql
import pytest
import redis
from aiosmtpd.controller import Controller

from laila.cli.main import main
from laila.finder.command.program import error_in
from laila.finder.recheck import recheck_recordings
from laila.system.runtime.concurrency import wait_until
from tests.finder.databases.applications import KINDS
from tests.locks.servers import PASSWORD, PostgresServer, RedisServer, started
from tests.pools.proxies import PgBouncer
from tests.support.compose_projects import ROOT, need_engine
from tests.support.conda_forge import conda_program
from tests.support.ports import free_port

pytestmark = [pytest.mark.real, pytest.mark.linux, pytest.mark.xdist_group("in-process races")]
NODE = pytest.mark.xdist_group("in-process races in Node")
CLUB = ROOT / "tests/finder/applications/club"
UNITTEST = sys.executable, "-m", "unittest"
PYTEST = sys.executable, "-m", "pytest", "--disable-plugin-autoload"
DJANGO = sys.executable, "manage.py", "test", "--noinput"
PLAIN = *UNITTEST, "plain_tests"
LOST_POINT = "race-value:plain.score:members@db"
RACES_OF_ALCHEMY = {
    "race-error:alchemy.join:members@db",
    "race-more:alchemy.award:badges@db",
    "race-value:alchemy.score:members@db",
}
RACES_OF_DJANGO = {
    "race-error:club.views.Join:club_member@db": "IntegrityError",
    "race-more:club.models.Member.award:club_badge@db": "UniqueConstraint",
    "race-value:club.views.score:club_member@db": "F()",
    "race-more:club.views.welcome:MAIL@mail": "select_for_update",
    "race-more:club.views.rename:club_member@db": "cannot be deleted",
}


def unavailable(reason):
    (pytest.fail if os.environ.get("CI") else pytest.skip)(reason)


def from_conda(package, version, program):
    found = conda_program(package + version.replace(".", ""), f"{package}={version}", program)
    return found or unavailable(f"{package} {version} cannot be installed from conda-forge")


class OldestPostgres(PostgresServer):
    @classmethod
    def program(cls):
        return from_conda("postgresql", "13", "postgres")

    def initial_password(self):
        return PASSWORD  # its initdb cuts off a verifier


@pytest.fixture(scope="module")
def servers():
    classes = {"redis": RedisServer, **{kind: server for kind, (server, _) in KINDS.items()}}
    classes["postgres13"] = OldestPostgres
    with ExitStack() as stack:
        yield functools.cache(lambda kind: stack.enter_context(closing(started(classes[kind]))))


class Database:
    """A new database, whose owner may create others but is no administrator."""

    def __init__(self, server, kind):
        self.server, self.kind, self.name = server, kind, f"club_{secrets.token_hex(4)}"
        self.address = f"{self.name}:sesame@127.0.0.1:{server.port}/{self.name}"
        if kind == "postgres":
            self.execute(f"CREATE ROLE {self.name} LOGIN CREATEDB PASSWORD 'sesame'")
            self.execute(f"CREATE DATABASE {self.name} OWNER {self.name}")
        elif kind == "mongodb":
            self.address = self.address.partition("@")[2]
        else:
            self.execute(f"CREATE DATABASE {self.name}")
            self.execute(f"CREATE USER {self.name} IDENTIFIED BY 'sesame'")
            for pattern in (f"%{self.name}", r"laila\_shadow\_%"):
                self.execute(f"GRANT ALL ON `{pattern}`.* TO {self.name}")

    def execute(self, sql, **options):
        if self.kind == "postgres":
            connection = psycopg.connect(self.server.url, autocommit=True, **options)
        else:
            connection = pymysql.connect(
                unix_socket=str(self.server.folder / "socket"), autocommit=True, **options
            )
        with connection, connection.cursor() as cursor:
            cursor.execute(sql)
            return [row[0] for row in cursor.fetchall()] if cursor.description else None

    def shadows(self):
        if self.kind == "mongodb":
            with pymongo.MongoClient("127.0.0.1", self.server.port) as client:
                names = client.list_database_names()
        else:
            names = self.execute(
                "SELECT datname FROM pg_database" if self.kind == "postgres" else "SHOW DATABASES"
            )
        return [name for name in names if "laila" in name]


@pytest.fixture
def use(servers, tmp_path, monkeypatch):
    """Return a function that gives a copy of the club a database. No shadow may be left afterwards."""
    monkeypatch.chdir(shutil.copytree(CLUB, tmp_path / "club"))
    databases = []

    def use(scheme, kind=None):
        kind = kind or ("mariadb" if "mysql" in scheme else "mongodb" if scheme == "mongodb" else "postgres")
        if scheme.startswith("sqlite"):
            return monkeypatch.setenv("DATABASE_URL", f"{scheme}:///:memory:")
        databases.append(database := Database(servers(kind), kind.removesuffix("13")))
        monkeypatch.setenv("DATABASE_URL", f"{scheme}://{database.address}")
        return database

    yield use
    assert [name for database in databases for name in database.shadows()] == []


@pytest.fixture
def races(capsys):
    def races(*arguments, tests_pass=True):
        code = main(["lab", "races", "--json", *arguments])
        output = capsys.readouterr()
        result = json.loads(output.out)
        details = result["summary"]["details"]["campaign"]
        log = Path(result["folder"], "logs/command.log").read_text()
        assert (
            all(step["state"] == "ok" for step in result["steps"] if step["key"] == "tests") == tests_pass
        ), log
        found = {
            without_scope(failure["key"]): failure
            for failure in details["failures"]
            if not failure["accepted"]
        }
        reasons = {name: why for why, names in details["routes"].get("reasons", {}).items() for name in names}
        return {**result, **details, "code": code, "found": found, "reasons": reasons, "stderr": output.err}

    return races


def without_scope(key):
    return ":".join(key.split(":")[:3])


def keys_in(findings):
    return {key for finding in findings for key in (finding["key"], *finding["other_keys"])}


def line_with(file, text):
    lines = enumerate(Path(file).read_text().splitlines(), 1)
    return next(f"{file}:{number}" for number, line in lines if text in line)


def edit(file, old, new):
    text = Path(file).read_text()
    assert old in text
    Path(file).write_text(text.replace(old, new))


# -- applications, drivers and databases


@pytest.mark.parametrize(("scheme", "kind"), [("postgresql", None), ("mysql", "mariadb"), ("mysql", "mysql")])
@pytest.mark.thorough(but=["postgresql"])
def test_django_races_name_their_lines_and_their_remedies_fix_them(use, races, monkeypatch, scheme, kind):
    use(scheme, kind)
    monkeypatch.chdir("django_club")
    result = races("--", *DJANGO)
    assert (result["reasons"], result["found"].keys(), result["code"]) == ({}, RACES_OF_DJANGO.keys(), 1)
    assert all(word in result["found"][key]["remedy"] for key, word in RACES_OF_DJANGO.items())
    _, badge, point, _, revival = map(result["found"].get, RACES_OF_DJANGO)
    assert point["read"]["text"] == "member = await Member.objects.aget(id=id)"
    assert (point["write"]["file"], point["write"]["text"]) == (
        "club/views.py",
        'await member.asave(update_fields=["points"])',
    )
    assert point["test"] == "club.tests.Club.test_score"
    assert "points=1→2" in point["rows"]
    assert len(badge["other_requests"]) == 1, "two routes share one cause"
    assert "POST /members/*/name/* overlaps POST /members/*/leave" in revival["headline"]
    assert result["routes"]["never_written"] == ["ANY /members/*/expel"]
    assert recheck_recordings(result["folder"]).same

    repeat = shlex.split(point["command"])[3:]
    assert races(*repeat)["found"].keys() == {without_scope(point["key"])}
    monkeypatch.setenv("FIXED", "1")
    fixed = races("--", *DJANGO)
    assert "7 routes raced (and 1 pair), 0 not tried, 1 never written by any test" in fixed["sentence"]
    assert fixed["code"] == 0


def test_the_read_is_the_one_that_has_gone_stale(use, races, monkeypatch):
    use("postgresql")
    monkeypatch.chdir("django_club")
    result = races("--", *DJANGO, "club.causes")
    findings = {finding["test"].rpartition(".")[2]: finding for finding in result["failures"]}
    assert len(result["failures"]) == len(findings) == 5
    assert findings["test_join"]["write"]["function"] == "Join", "an override of dispatch changes no key"
    assert all(finding["read"]["text"].endswith("# stale") for finding in findings.values()), findings
    assert findings["test_outfit"]["rows"].endswith(
        "sequentially no change (apart from 5 changes that both runs make)"
    )
    (transfer,) = (finding for name, finding in findings.items() if name in ("test_deposit", "test_withdraw"))
    assert transfer["write"]["function"] == "transfer", "two functions save the object of one read"


def test_a_helper_for_several_tables_does_not_decide_and_an_error_report_is_no_damage(
    use, races, monkeypatch
):
    use("postgresql")
    monkeypatch.chdir("django_club")
    result = races("--", *DJANGO, "club.helpers")
    assert {finding["key"]: finding["damages_data"] for finding in result["failures"]} == {
        "race-more:club.helpers.found:club_team@db:POST_/found": True,
        "race-error:club.helpers.join:club_member@db:POST_/join": False,
    }


@pytest.fixture
def layers(use, races, monkeypatch):
    """Return a function that races some paths of `layers.py`."""
    use("postgresql+psycopg2")

    def layers(paths, *options):
        monkeypatch.setenv("PATHS", paths)
        return races(*options, "--", *UNITTEST, "layers_tests")

    return layers


def test_a_finding_names_the_line_that_decides(layers):
    result = layers(
        "through_service through_generic_helper through_answering_helper flushed_later preloaded?preload queued "
        "handled decorated after_another_read irregular_plural",
        "--strict",
        "mishaps",
    )
    assert {finding["key"] for finding in result["failures"]} == {
        "race-value:layers.reward:members@db:POST_/through_service:points",
        "race-value:layers.through_generic_helper:members@db:POST_/through_generic_helper:stars",
        "race-value:layers.through_answering_helper:members@db:POST_/through_answering_helper:status",
        "race-value:layers.flushed_later:members@db:POST_/flushed_later:points",
        "race-value:layers.preloaded:members@db:POST_/preloaded:points",
        "race-value:layers.decorated:members@db:POST_/decorated:points",
        "race-value:layers.queued:members@db:POST_/queued:points",
        "race-more:layers.handled:mishaps@db:POST_/handled",
        "race-value:layers.promote:members@db:POST_/after_another_read:stars",
        "race-more:layers.ensure_category:categories@db:POST_/irregular_plural",
    }
    for finding in result["failures"]:
        assert finding["write"]["text"].endswith("# stores" if "queued" in finding["key"] else "# decides")


def test_the_lines_of_a_finding_read_and_write_whoever_sends_the_statements(use, races, monkeypatch):
    use("postgresql+psycopg2")
    paths = "executor", "threadpool", "task", "unawaited", "beside-a-change", "assigned-twice"
    monkeypatch.setenv("PATHS", " ".join(paths))
    result = races("--", *UNITTEST, "handover_tests")
    marks = {
        finding["test"].rpartition("test_")[2]: [
            finding[role] and finding[role]["text"].partition("# ")[2] for role in ("read", "write")
        ]
        for finding in result["failures"]
    }
    assert (result["reasons"], marks) == ({}, {path: ["reads", "writes"] for path in paths})


@pytest.mark.long
def test_a_reason_names_the_line_that_has_stopped_the_race(use, races, monkeypatch):
    use("sqlite")
    monkeypatch.setenv("DATABASE_URL", "sqlite:///club.db")
    monkeypatch.setenv("PATHS", "stuck-in-thread stuck-in-task once locked")
    result = races("--", *UNITTEST, "handover_tests")
    assert f"one request waits at {line_with('handover.py', 'with lock')} while" in result["remarks"][-1]
    assert result["reasons"] == {
        "POST /stuck-in-thread": f"its copy is still at {line_with('handover.py', 'acquire()')} after 20 s",
        "POST /stuck-in-task": f"its copy is still at {line_with('handover.py', 'Event()')} after 20 s",
        "POST /once": "its copy skips the write to members at " + line_with("handover.py", "# is skipped"),
    }


def test_known_findings_hide_neither_a_new_route_nor_a_new_counter(layers, monkeypatch):
    known = Path(layers("through_service flushed_later handled?greet")["folder"], "known-findings.txt")
    monkeypatch.setenv("SECOND_COUNTER", "1")
    result = layers(
        "through_same_service through_service flushed_later innocent?greet", "--known", str(known)
    )
    assert {(finding["key"], bool(finding["accepted"])) for finding in result["failures"]} == {
        ("race-value:layers.reward:members@db:POST_/through_service:points", True),
        ("race-value:layers.begin:members@db:middleware:stars", True),
        ("race-value:layers.reward:members@db:POST_/through_same_service:points", False),
        ("race-value:layers.flushed_later:members@db:POST_/flushed_later:notes:points:stars", False),
    }


def test_two_requests_never_run_at_once_after_a_hold(layers):
    (finding,) = layers("after_a_lock")["failures"]
    assert "waited at UPDATE" in finding["fault"], "the earlier holds, within the lock, must show nothing"


@pytest.mark.thorough
def test_a_hold_outlasts_a_request_that_is_only_slow(layers):
    assert layers("slow_when_second")["found"].keys() == {"race-value:layers.reward:members@db"}


def test_a_locked_sqlite_database_is_no_finding(use, races, monkeypatch):
    use("sqlite")
    monkeypatch.chdir("django_club")
    result = races("--", *DJANGO)
    assert result["found"].keys() == set(list(RACES_OF_DJANGO)[:4])
    assert "database is locked" in result["reasons"]["POST /members/*/name/*"]
    assert "django.db.backends.postgresql" in result["remarks"][0]


@pytest.mark.thorough
def test_a_lock_that_sqlite_ignores_is_no_finding(use, races, monkeypatch):
    use("sqlite")
    monkeypatch.setenv("FIXED", "1")
    result = races("--", *UNITTEST, "flask_tests")
    assert (result["code"], result["reasons"]) == (
        0,
        {"POST /points/*": "it relies on FOR UPDATE, which SQLite ignores"},
    )


@pytest.mark.parametrize(
    ("scheme", "command"),
    [
        ("mysql+pymysql", (*UNITTEST, "flask_tests")),
        ("postgresql+psycopg2", (*PYTEST, "-pxdist", "-n2", "fastapi_tests.py")),
        ("postgresql+asyncpg", (*PYTEST, "fastapi_tests.py")),
        ("postgresql+psycopg_async", (*PYTEST, "fastapi_tests.py")),
        ("sqlite+aiosqlite", (*PYTEST, "fastapi_tests.py")),
        ("sqlite", (*UNITTEST, "flask_tests")),
    ],
)
@pytest.mark.parametrize("fixed", ["", "1"])
@pytest.mark.thorough(but=["[-postgresql+psycopg2", "[-postgresql+asyncpg"])
def test_sqlalchemy(use, races, monkeypatch, scheme, command, fixed):
    use(scheme)
    monkeypatch.setenv("FIXED", fixed)
    result = races("--", *command)
    assert result["reasons"] == {} or (fixed and "sqlite" in scheme)
    assert (result["found"].keys(), result["code"]) == ((set(), 0) if fixed else (RACES_OF_ALCHEMY, 1))
    assert all(
        finding["test"] and "select" in finding["read"]["text"].replace("query", "select")
        for finding in result["failures"]
    )


def test_copies_share_no_session_whatever_its_scope(use, races, monkeypatch):
    use("postgresql+psycopg2")
    monkeypatch.setenv("FIXED", "1")
    edit("flask_tests.py", "sessionmaker(engine))", "sessionmaker(engine), scopefunc=lambda: app)")
    edit("flask_tests.py", '"/points/ada"', '"points/ada"')  # Flask adds the slash
    result = races("--", *UNITTEST, "flask_tests")
    assert (result["code"], result["routes"]["raced"]) == (
        0,
        ["POST /badges/*", "POST /members/*", "POST /points/*"],
    )


@pytest.mark.parametrize("autoflush", ["", "1"])
def test_the_unflushed_changes_of_a_test_precede_its_request(use, races, monkeypatch, autoflush):
    use("postgresql+asyncpg")
    monkeypatch.setenv("AUTOFLUSH", autoflush)
    result = races("--", *UNITTEST, "unflushed_tests")
    assert "call session.flush() before the request" in result["reasons"].pop("POST /locked")
    assert (result["reasons"], result["routes"]["without_write"]) == ({}, ["POST /idle"])
    assert keys_in(result["failures"]) == {
        f"race-value:unflushed_tests.score:members@db:POST_/{path}:points"
        for path in ("other-row", "same-row", "added", "deleted", "unshared")
    }


@pytest.mark.parametrize("driver", ["psycopg2", "pymysql"])
@pytest.mark.thorough
def test_a_driver_without_an_orm(use, races, driver):
    use(driver)
    result = races("--", *PLAIN)
    assert (result["reasons"], result["found"].keys()) == ({}, {LOST_POINT})


@pytest.mark.thorough
def test_the_oldest_python_and_postgres(use, races, monkeypatch):
    python = from_conda("python", "3.8", "python")
    packages = "django", "djangorestframework", "flask", "psycopg2-binary", "pymysql", "sqlalchemy", "webtest"
    packages += "asyncpg", "httpx", "starlette", "pytest"
    subprocess.run([python, "-m", "pip", "install", "-qq", *packages], check=True, timeout=600)
    use("postgresql", "postgres13")
    result = races("--", python, "-m", "pytest", "flask_tests.py", "asyncpg_tests.py")
    assert result["reasons"] == {}
    assert result["found"].keys() == {*RACES_OF_ALCHEMY, "race-value:asyncpg_tests.score:members@db"}
    monkeypatch.chdir("django_club")
    result = races("--", python, *DJANGO[1:])
    assert (result["reasons"], result["found"].keys()) == ({}, RACES_OF_DJANGO.keys())


@pytest.mark.thorough
def test_pools_helpers_branches_and_overrides(use, races):
    use("postgresql")
    result = races("--", *UNITTEST, "styles_tests")
    assert result["reasons"].keys() == {"POST /pipeline", "POST /unknown"}
    functions = {finding["write"]["function"] for finding in result["failures"]}
    assert functions == {"branches", "job", "with_async_pool", "own_points"}
    assert {"POST /step1", "POST /step2", "POST /once"} < set(result["routes"]["raced"])


@pytest.mark.thorough
def test_no_write_and_no_setting_is_overlooked(use, races):
    use("psycopg2")
    result = races("--", *UNITTEST, "hidden_tests")
    assert {finding["write"]["function"] for finding in result["failures"]} == {"keyword", "amount", "job"}
    assert result["reasons"] == {"POST /copy": "it writes to guests in a way that the lab cannot hold"}


def test_different_inserts_are_overlapped_and_only_own_writes_count(use, races):
    use("sqlite3")
    result = races("--", *UNITTEST, "inserts_tests")
    tests = {key.rpartition(":")[2]: finding["test"] for key, finding in result["found"].items()}
    assert tests == {
        "teams@db": "inserts_tests.Club.test_first",
        "courts@db": "",
        "lanes@db": "inserts_tests.Club.test_second",
    }
    assert {finding["read"]["text"].split()[0] for finding in result["failures"]} == {"[[last]]", "[[count]]"}
    assert all("sequence" in finding["remedy"] for finding in result["failures"])
    assert result["routes"]["raced"] == [
        "POST /courts/*",
        "POST /lanes/*",
        "POST /lockers/*",
        "POST /teams/*",
    ]
    assert result["reasons"] == {
        "POST /preview": "only an incidental write to zebra was raced",
        "POST /closed": "only a request that is refused with 404 was raced",
    }
    assert races("--changed", "--", *UNITTEST, "inserts_tests")["reasons"] == result["reasons"]


def test_other_tests_change_no_verdict(use, races):
    use("sqlite3")
    for tests in ("journal_tests.Closing", "journal_tests"):
        result = races("--", *UNITTEST, tests)
        assert keys_in(result["failures"]) == {"race-more:journal_tests.refund:refunds@db:POST_/refund"}
        assert keys_in(result["suspicions"]) == {"race-more:journal_tests.close:journal@db:POST_/close"}


def test_a_request_that_never_commits_is_not_tried(use, races):
    use("sqlite3")
    edit(
        "plain.py", "connection.commit()", "'UPDATE' in sql and connection.rollback() or connection.commit()"
    )
    assert (
        "does not commit the write at plain.py"
        in races("--", *PLAIN, tests_pass=False)["reasons"]["POST /points"]
    )


def test_a_pool_of_asyncpg(use, races):
    use("postgresql")
    assert races("--", *UNITTEST, "asyncpg_tests")["found"].keys() == {
        "race-value:asyncpg_tests.score:members@db"
    }


@pytest.fixture(scope="module")
def node_modules():
    if not shutil.which("npm"):
        unavailable("there is no npm")
    (directory := ROOT / ".build/applications/club-node").mkdir(parents=True, exist_ok=True)
    shutil.copy(CLUB / "node/package.json", directory)
    subprocess.run(
        ["npm", "install", "--silent", "--no-audit", "--prefer-offline"],
        cwd=directory,
        check=True,
        timeout=600,
    )
    return directory / "node_modules"


@pytest.fixture
def counters(servers, monkeypatch):
    monkeypatch.setenv("REDIS_PORT", str(servers("redis").port))
    with redis.Redis.from_url(servers("redis").url, decode_responses=True) as client:
        client.flushall()
        yield lambda: {key: int(client.get(key)) for key in client.scan_iter()}


@pytest.mark.parametrize(
    ("runner", "scheme", "fixed"),
    [
        ("NODE_OPTIONS=--no-warnings jest", "mongodb", ""),
        ("vitest run --globals", "postgresql", ""),
        ("jest", "postgresql", "1"),
        ("vitest run --globals", "mongodb", "1"),
    ],
)
@pytest.mark.thorough(but=["globals-postgresql"])
@NODE
def test_supertest(use, races, node_modules, counters, monkeypatch, runner, scheme, fixed):
    use(scheme)
    monkeypatch.chdir("node")
    Path("node_modules").symlink_to(node_modules)
    Path("package.json").write_text(
        json.dumps({"scripts": {"test": f"{runner} --testTimeout=60000 club.test"}})
    )
    result = races("--", "npm", "test", "--no-update-notifier")
    assert result["routes"]["never_written"] == ["DELETE /teams/*/members/*", "PUT /admin/settings"]
    assert result["found"].keys() == {
        "race-error:app:members@db",
        "race-value:app:members@db",
    }
    point = result["found"]["race-value:app:members@db"]
    assert point["write"]["text"].startswith("await store.score(")
    assert point["test"] == "club.test.js \u203a points"
    assert [helper.partition(":")[0] for helper in point["helpers"]] == ["stores.js", "stores.js"]
    assert result["reasons"] == {
        "POST /file/*": f"it changes the file {Path('file').resolve()}",
        "POST /redis/*": f"it connects to localhost:{os.environ['REDIS_PORT']} "
        "(in the tests, mock that client, or use ioredis-mock in place of ioredis)",
    }
    assert (counters(), Path("file").read_text()) == ({"redis": 1}, "x")
    if fixed:
        repeat = shlex.split(point["command"])[3:]
        assert races(*repeat)["found"].keys() == {without_scope(point["key"])}
        monkeypatch.setenv("FIXED", fixed)
        assert races(*repeat)["code"] == 0


@pytest.mark.parametrize("target", ["", "ES2016"], ids=["plain", "generators"])
@NODE
def test_a_finding_in_node_names_the_line_that_decides(use, races, node_modules, monkeypatch, target):
    use("postgresql")
    monkeypatch.chdir("node")
    Path("node_modules").symlink_to(node_modules)
    if target:
        Path("layers.test.js").rename("layers.test.ts")
        subprocess.run(
            ["node_modules/.bin/tsc", "--noCheck", "--target", target, "layers.test.ts"], check=True
        )
    result = races("--", "node_modules/.bin/jest", "--testTimeout=60000", "layers.test.js")
    source = Path("layers.test.js").read_text().splitlines()
    marks = [
        [source[finding[role]["line"] - 1].partition("// ")[2] for role in ("read", "write")]
        for finding in result["failures"]
    ]
    assert sorted(marks) == [["reads", "decides"]] * 3 + [["reads and decides"] * 2]
    assert {"inKoa", "delegating"} < {finding["write"]["function"] for finding in result["failures"]}
    assert Path("sql.log").read_text().count("UPDATE") == 4
    assert not any("guard has stopped" in remark for remark in result["remarks"])


@NODE
def test_each_inline_handler_has_its_own_key(use, races, node_modules, monkeypatch):
    use("postgresql")
    monkeypatch.chdir("node")
    Path("node_modules").symlink_to(node_modules)
    result = races("--", "node_modules/.bin/jest", "--testTimeout=60000", "inline.test")
    assert keys_in([*result["failures"], *result["suspicions"]]) == {
        "race-error:inline.test:settings@db:GET_/theme",
        "race-error:inline.test:settings@db:GET_/layout",
        "race-error:inline.test:settings@db:middleware",
        "race-value:inline.test.abstain:votes@db:POST_/abstentions:blank",
        "race-value:inline.test:votes@db:GET_/votes/*:seen",
        "race-value:inline.test:votes@db:POST_/votes/*_up:up",
        "race-value:inline.test:votes@db:POST_/votes/*_down:down",
    }


@pytest.mark.long
@NODE
def test_a_copy_that_never_ends_spoils_no_other_test_in_node(use, races, node_modules, monkeypatch):
    use("postgresql")
    monkeypatch.chdir("node")
    Path("node_modules").symlink_to(node_modules)
    result = races("--", "node_modules/.bin/vitest", "run", "--globals", "--testTimeout=60000", "stuck.test")
    assert result["reasons"] == {
        "POST /hangs": f"its copy is still at {line_with('stuck.test.js', '// waits')} after 20 s",
        "POST /abandons": "its copy is answered with 500 instead of 200",
        "POST /fails": "its copy is answered with 500 instead of 200",
    }
    assert keys_in(result["failures"]) == {
        f"race-value:stuck.test.score:members@db:POST_/after-{path}:points"
        for path in ("hangs", "abandons", "fails", "polls")
    }


@NODE
def test_nothing_passes_silently_or_leaves_the_guard_in_node(use, races, node_modules, monkeypatch):
    database = use("mongodb")
    monkeypatch.chdir("node")
    monkeypatch.setenv("BYSTANDER", str(os.getpid()))
    Path("node_modules").symlink_to(node_modules)
    cache = Path("../node_modules/.cache")
    cache.mkdir(parents=True)
    Path("stamp").touch()
    os.utime("stamp", (0, 0))
    result = races("--", "node_modules/.bin/jest", "--testTimeout=60000", "--", "styles.test")
    with pymongo.MongoClient("127.0.0.1", database.server.port) as client:
        assert client[database.name].archive.count_documents({}) == 1
    assert Path("worker").read_text() == Path("link").read_text() == (cache / "queue").read_text() == "x"
    assert Path("stamp").stat().st_mtime == 1
    assert [len(finding["other_requests"]) for finding in result["failures"]] == [0, 2]
    assert result["routes"]["raced"] == [
        f"POST /{path}" for path in ("badges", "koa/*", "length", "spy", "timeout")
    ]
    reasons = {
        "POST /mock": "its copy skips the write to members at styles.test.js",
        "one form of POST /spy": "did not succeed in the second",
        "POST /archive": "` in one of its commands could reach beyond the temporary database",
        "POST /signal": "sends a signal",
        "POST /link": "changes the file",
        "POST /mode": "changes the file",
    }
    assert all(reason in result["reasons"][name] for name, reason in reasons.items()), result["reasons"]
    [log] = Path().glob("lab-runs/2*/logs/command.log")
    assert "isolated" not in error_in(log.read_text() + "Error: only in the isolated run\n")


@pytest.mark.parametrize(
    ("runner", "has_python"),
    [
        ("jest", True),
        ("jest", False),
        ("vitest run --globals --pool=threads", True),
        ("vitest run --globals", False),
    ],
)
@pytest.mark.thorough(but=["jest"])
@NODE
def test_native_code_changes_no_file(use, races, node_modules, monkeypatch, runner, has_python):
    use("postgresql")
    monkeypatch.chdir(Path("node").rename("jest_project"))  # named like jest's cache, which may be written
    Path("node_modules").symlink_to(node_modules)
    subprocess.run(["gcc", "-shared", "-fPIC", "-w", "-o", "addon.node", "addon.c"], check=True)
    command = from_conda("nodejs", "26", "node"), *f"node_modules/.bin/{runner}".split()
    environment = [] if has_python else ["LAILA_LAB_PYTHON=/missing", "PATH=/missing"]
    result = races("--", "env", *environment, *command, "--testTimeout=60000", "native.test")

    databases = "early", "late", "thread"
    files = "append", "kept", "shell"
    for name in databases:
        with closing(sqlite3.connect(name)) as jobs:
            assert jobs.execute("SELECT count(*) FROM jobs").fetchone() == (1,)
    assert [Path(name).read_text() for name in files] == ["x"] * 3
    assert not Path("fifo").exists()
    is_confined = not any("did not cover" in remark for remark in result["remarks"])
    if has_python and not is_confined:
        unavailable("this kernel lacks Landlock or seccomp")
    assert (result["routes"]["raced"], is_confined) == (["POST /harmless"], has_python)
    for name in (*databases, *files):
        reason = f"it changes the file {Path(name).resolve()}" if has_python else "with python3 installed"
        assert reason in result["reasons"][f"POST /{name}"]


@pytest.mark.parametrize(
    ("version", "runner", "scheme", "kind"),
    [
        ("26", "jest", "postgresql", "postgres"),
        ("18", "jest", "mongodb", "mongodb"),
        ("18", "vitest run --globals", "postgresql", "postgres13"),
    ],
)
@pytest.mark.thorough(but=["26"])
@NODE
def test_a_response_waits_for_its_races(use, races, node_modules, monkeypatch, version, runner, scheme, kind):
    use(scheme, kind)
    monkeypatch.chdir("node")
    Path("../node_modules").symlink_to(node_modules)
    Path("config/node_modules").mkdir(parents=True)  # Vite compiles the configuration into this directory
    Path("config/vitest.config.mjs").write_text("export default {test: {hookTimeout: 60000}};")
    options = [] if runner == "jest" else ["--config=config/vitest.config.mjs"]
    command = from_conda("nodejs", version, "node"), *f"../node_modules/.bin/{runner}".split(), *options
    result = races("--", *command, "--testTimeout=60000", "responses.test")
    assert "supertest(app.server)" in result["reasons"].pop("POST /inject")
    paths = "callback", "compressed", "events", "fastify/*/*", "flushed", "stream"
    assert (result["reasons"], result["routes"]["raced"]) == ({}, [f"POST /{path}" for path in paths])
    assert sum(1 + len(finding["other_requests"]) for finding in result["failures"]) == len(paths)
    assert {finding["write"]["function"] for finding in result["failures"]} == {"score"}


@pytest.mark.thorough
@NODE
def test_a_set_up_in_node_does_not_change_the_server_again(use, races, node_modules, monkeypatch):
    use("postgresql")
    monkeypatch.chdir("node")
    Path("node_modules").symlink_to(node_modules)
    edit(
        "stores.js",
        "DROP TABLE",
        "/* for all databases */ ALTER ROLE CURRENT_USER SET work_mem = 4096; DROP TABLE",
    )
    result = races("--", "node_modules/.bin/jest", "--testTimeout=60000", "-t", "points", "club.test")
    assert "it changes the database server with `ALTER ROLE`" in result["reasons"]["POST /points/*"]


@pytest.mark.thorough
@NODE
def test_a_server_that_the_tests_stop_leaves_no_error(use, races, servers, node_modules, monkeypatch):
    monkeypatch.chdir("node")
    monkeypatch.setenv("FIXED", "1")
    monkeypatch.setenv("MONGOMS_SYSTEM_BINARY", servers("mongodb").program())
    monkeypatch.setenv("MONGOMS_SYSTEM_BINARY_VERSION_CHECK", "false")
    monkeypatch.setenv("MONGOMS_RUNTIME_DOWNLOAD", "false")
    Path("node_modules").symlink_to(node_modules)
    result = races("--", "node_modules/.bin/jest", "memory.test")
    assert (result["code"], result["routes"]["raced"]) == (0, ["POST /points/*"]), result["sentence"]


@pytest.mark.container
@pytest.mark.xdist_group("in-process races in a service")
def test_tests_in_a_compose_service(races, tmp_path, monkeypatch):
    need_engine()
    packages = ROOT / ".build/applications/club", "flask", "sqlalchemy", "webtest"
    subprocess.run([ROOT / "tools/lib/example-packages", *packages], check=True, timeout=600)
    monkeypatch.chdir(CLUB)
    result = races("compose.yaml", "--out", str(tmp_path), "--", "docker", "compose", "run", "--rm", "app")
    assert (result["reasons"], result["found"].keys()) == ({}, RACES_OF_ALCHEMY)


# -- it harms nothing


def test_a_copy_reaches_nothing_but_its_shadow(use, races, counters, monkeypatch, request):
    class Mailbox(list):
        async def handle_DATA(self, server, session, envelope):
            self.append(envelope)
            return "250 OK"

    database, smtp = (
        use("psycopg"),
        Controller(mails := Mailbox(), "127.0.0.1", free_port(), server_hostname="club"),
    )
    smtp.start()
    request.addfinalizer(smtp.stop)
    monkeypatch.setenv("SMTP_PORT", str(smtp.port))
    monkeypatch.setenv("FIXED", "1")
    result = races("--", *UNITTEST, "guard_tests")
    if any("did not cover" in remark for remark in result["remarks"]):
        unavailable("this kernel lacks Landlock or seccomp")
    assert (counters(), len(mails)) == ({"redis": 1, "open-socket": 1, "c-socket": 1}, 1)
    assert [Path(name).read_text() for name in ("file", "c-file", "program", "journal", "mapped")] == [
        *"xxxx\x01"
    ]
    assert Path("stamp").stat().st_mtime == 1
    rows = "SELECT points FROM members UNION ALL SELECT count(*) FROM direct"
    assert database.execute(rows, dbname=database.name) == [14, 1]
    to_port = "it connects to 127.0.0.1:{} (in the tests, mock that client, or use fakeredis in place of redis)".format
    to_redis = to_port(os.environ["REDIS_PORT"])
    assert "a mock has no answer left" in result["reasons"].pop("POST /mock")
    assert result["reasons"] == {
        **dict.fromkeys(["POST /redis", "POST /open-socket", "POST /c-socket"], to_redis),
        "POST /libpq": to_port(database.server.port),
        "POST /mail": to_port(smtp.port),
        "POST /program": "it starts another process with subprocess.Popen",
        "POST /file": "it changes the file file",
        "POST /stamp": f"it changes the file {Path('stamp').resolve()}",
        "POST /memory": "its copy is answered with 410 instead of 200",
    }
    assert "4 routes raced, 10 not tried, 1 never written by any test" in result["sentence"]


def test_copies_have_a_cache_of_their_own(use, races, counters):
    use("sqlite3")
    result = races("--", *UNITTEST, "cache_tests")
    assert result["routes"]["raced"] == ["POST /add", "POST /flask", "POST /lock", "POST /session"]
    reported = str([(finding["headline"], finding["other_requests"]) for finding in result["failures"]])
    assert [name for name in result["routes"]["raced"] if name in reported] == [
        "POST /flask",
        "POST /session",
    ]
    assert "in two processes" not in str(result["remarks"]), "a lock in Redis holds between processes too"
    assert "counts under a key of the cache" in result["reasons"]["POST /busy"]
    assert counters() == dict.fromkeys(
        [":1:visits", ":1:refusals", ":1:locked", "flask_cache_visits", "direct"], 1
    )


@pytest.mark.thorough
def test_the_advice_for_a_direct_client_of_redis_works(use, races, counters):
    use("sqlite3")
    command = "--", *UNITTEST, "cache_tests.Club.test_direct"
    option = '"CONNECTION_POOL_KWARGS": {"connection_class": fakeredis.FakeConnection}'
    assert f"add {option} to the OPTIONS in CACHES" in races(*command)["reasons"]["POST /direct"]
    edit("cache_tests.py", '"OPTIONS": {}', f'"OPTIONS": {{{option}}}')
    edit("cache_tests.py", "import plain", "import fakeredis, plain")
    assert races(*command)["code"] == 1


@pytest.mark.parametrize("mode", ["session", "transaction"])
@pytest.mark.parametrize("served", ["*", "postgres"], ids=["all", "named"])
@pytest.mark.thorough(but=["all-transaction"])
def test_behind_pgbouncer_the_race_is_found_or_one_line_says_what_to_change(
    use, races, monkeypatch, served, mode
):
    database = use("psycopg2")
    with closing(started(PgBouncer, database.server, [database.name, served], pool_mode=mode)) as pooler:
        monkeypatch.setenv("DATABASE_URL", f"psycopg2://laila@127.0.0.1:{pooler.port}/{database.name}")
        result = races("--", *PLAIN)
    advice = result["sentence"].count("PgBouncer, give them the host and port of the database server")
    assert (result["code"], advice) == ((1, 0) if (served, mode) == ("*", "session") else (2, 1))


def test_requests_of_several_threads_on_one_connection_keep_their_writes(use, races, monkeypatch):
    use("psycopg2")
    monkeypatch.setenv("FIXED", "1")
    edit("plain.py", "connection = connect()", "connection = connect()\nconnection.autocommit = True")
    races("--", *UNITTEST, "threads_tests")


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("UPDATE members", "UPDATE NAME.members"),
        ("UPDATE members", "UPDATE LOW_PRIORITY NAME.members"),
        ("def score():", "def score():\n    connection.select_db('NAME')"),
        ("def score():", "def score():\n    connection.query('USE NAME')"),
    ],
)
@pytest.mark.thorough(but=["UPDATE NAME"])
def test_a_statement_that_names_the_tests_database_is_not_sent(use, races, old, new):
    database = use("pymysql")
    edit("plain.py", old, new.replace("NAME", database.name))
    result = races("--", *PLAIN)
    assert (result["code"], result["routes"]["not_tried"]) == (2, ["POST /points"])
    assert database.execute("SELECT points FROM members", database=database.name) == [1]


@pytest.mark.parametrize(
    ("driver", "statement"),
    [
        ("pymysql", "SELECT GET_LOCK('score', 0)"),
        ("psycopg", "/* for all databases */ ALTER ROLE CURRENT_USER SET work_mem = 4096"),
        ("sqlite3", "ATTACH ':memory:' AS other"),
    ],
)
@pytest.mark.thorough(but=["sqlite3", "psycopg"])
def test_a_statement_for_the_whole_server_is_not_sent(use, races, driver, statement):
    use(driver)
    edit("plain.py", "def score():", f'def score():\n    execute("{statement}")')
    assert "beyond the temporary database" in races("--", *PLAIN)["reasons"]["POST /points"]


@pytest.mark.thorough
def test_a_string_or_a_column_that_looks_like_another_database_is_allowed(use, races, request):
    database = use("pymysql")
    database.execute("CREATE DATABASE members")
    request.addfinalizer(lambda: database.execute("DROP DATABASE members"))
    database.execute(f"GRANT ALL ON members.* TO {database.name}")
    edit(
        "plain.py",
        "SELECT points FROM members",
        "SELECT members.points FROM members WHERE 'ada@members.test' > ''",
    )
    assert races("--", *PLAIN)["found"].keys() == {LOST_POINT}


@pytest.mark.thorough
def test_the_applications_listeners_do_not_run_in_the_maintenance_database(use, races):
    database = use("postgresql+psycopg")
    database.execute("CREATE EXTENSION citext", dbname=database.name)
    listener = 'sqlalchemy.event.listen(engine, "connect", lambda raw, _: raw.execute("SELECT NULL::citext"))'
    edit("flask_tests.py", "app = ", f"{listener}\napp = ")
    assert races("--", *UNITTEST, "flask_tests")["found"].keys() == RACES_OF_ALCHEMY


def test_an_engine_that_ignores_the_name_of_the_shadow_is_not_used(use, races):
    database = use("postgresql+psycopg")
    creator = f"creator=lambda: __import__('psycopg').connect('postgresql://{database.address}')"
    edit("flask_tests.py", '["DATABASE_URL"])', f'["DATABASE_URL"], {creator})')
    result = races("--", *UNITTEST, "flask_tests")
    assert (result["code"], result["races"]) == (2, 0)
    assert "do not let the lab choose the database" in result["sentence"]


@pytest.mark.parametrize(
    ("driver", "revoke"),
    [("psycopg", "ALTER ROLE {} NOCREATEDB"), ("pymysql", r"REVOKE ALL ON `laila\_shadow\_%`.* FROM {}")],
)
@pytest.mark.thorough
def test_the_error_says_what_to_grant(use, races, driver, revoke):
    database = use(driver)
    database.execute(revoke.format(database.name))
    result = races("--", *PLAIN)
    assert result["code"] == 2
    database.execute(result["sentence"].partition("run: ")[2])
    assert races("--", *PLAIN)["found"].keys() == {LOST_POINT}


def processes_with(mark):
    """Return the processes that have inherited a variable from this test."""
    found = []
    for environment in Path("/proc").glob("[0-9]*/environ"):
        with suppress(OSError):
            found += [int(environment.parent.name)] if mark.encode() in environment.read_bytes() else []
    return found


def kill_all(mark):
    for number in (signal.SIGSTOP, signal.SIGKILL):
        for pid in processes_with(mark):
            with suppress(ProcessLookupError):
                os.kill(pid, number)


@pytest.mark.parametrize("ending", ["Ctrl-C", "kill the lab", "kill everything"])
@pytest.mark.parametrize("driver", ["psycopg", ("pymysql")])
@pytest.mark.thorough(but=["psycopg-kill everything", "psycopg-Ctrl-C"])
def test_the_shadow_is_removed(use, races, request, driver, ending):
    database, mark = use(driver), secrets.token_hex()
    request.addfinalizer(lambda: kill_all(mark))
    command = sys.executable, "-m", "laila.cli.main", "lab", "races", "--", *PLAIN
    with subprocess.Popen(
        command, env={**os.environ, "LINGER": mark}, stdout=subprocess.PIPE, text=True
    ) as lab:
        assert any("overlaps itself" in line for line in lab.stdout)
        (shadow,) = database.shadows()
        if ending == "Ctrl-C":
            lab.send_signal(signal.SIGINT)
            assert (lab.wait(60), database.shadows()) == (2, [])
            (report,) = Path().glob("lab-runs/2*/report.html")
            rest = lab.stdout.read()
            assert all(text in rest for text in (str(report), "write: plain.py", "repeat: "))
            assert wait_until(lambda: not processes_with(mark), 60)
        elif ending == "kill the lab":
            lab.kill()
            assert wait_until(lambda: not database.shadows() and not processes_with(mark), 60)
        else:
            races("--", *PLAIN)
            kill_all(mark)
            assert database.shadows() == [shadow], "another run leaves it alone while it is in use"
            races("--", *PLAIN)


def test_ctrl_c_leaves_a_report_although_it_ends_the_reader_of_the_output(use, request):
    use("sqlite3")
    mark = secrets.token_hex()
    request.addfinalizer(lambda: kill_all(mark))
    command = sys.executable, "-m", "laila.cli.main", "lab", "races", "--", *PLAIN
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    with subprocess.Popen(command, env={**os.environ, "LINGER": mark}, text=True, **pipes) as lab:
        assert any("overlaps itself" in line for line in lab.stdout)
        lab.stdout.close()
        lab.send_signal(signal.SIGINT)
        errors = lab.stderr.read()
    (report,) = Path().glob("lab-runs/2*/report.html")
    assert errors == f"report: {report}\n"


@pytest.mark.thorough
def test_a_failing_test_is_reported_and_its_requests_are_raced(use, races, monkeypatch):
    use("sqlite3")
    edit("plain_tests.py", "== 1", "== 2")
    assert races("--", *PLAIN, tests_pass=False)["found"].keys() == {LOST_POINT}
    monkeypatch.setenv("FIXED", "1")
    assert races("--", *PLAIN, tests_pass=False)["code"] == 2


@pytest.mark.parametrize(
    ("arguments", "hint"),
    [
        (["--", "true"], "the tests sent no request to an application in their own process"),
        (
            ["--request", "POST /nope", "--", *PLAIN],
            "the tests send no request POST /nope; they send POST /points",
        ),
    ],
)
def test_a_search_without_races_does_not_pass(use, races, arguments, hint):
    use("sqlite3")
    result = races(*arguments)
    assert (result["code"], hint in result["sentence"]) == (2, True)


# -- in CI


def test_junit_annotations_and_known_findings(use, races, monkeypatch):
    use("sqlite3")
    monkeypatch.setenv("GITHUB_ACTIONS", "true")
    monkeypatch.setenv("GITHUB_WORKSPACE", str(Path.cwd().parent))
    result = races("--", *PLAIN)
    line = result["found"][LOST_POINT]["write"]["line"]
    assert "UPDATE members" in Path("plain.py").read_text().splitlines()[line - 1]
    assert f"\n::error file=club/plain.py,line={line},title=" in result["stderr"]
    assert f"\n::notice file=club/plain.py,line={line - 1},title=" in result["stderr"]
    key = f"{LOST_POINT}:POST_/points:points"
    case = ElementTree.parse(f"{result['folder']}/junit.xml").find(f".//testcase[@name='{key}']")  # noqa: S314
    assert (case.get("file"), case.get("line"), case[0].tag) == ("plain.py", str(line), "failure")

    known = "--known", f"{result['folder']}/known-findings.txt"
    edit("plain.py", '@app.post("/points")', '# A new line.\n@app.post("/points")')
    again = races(*known, "--", *PLAIN)
    assert (again["code"], "::error" in again["stderr"]) == (0, False)
    edit("plain.py", "def score", "def another")
    assert races(*known, "--", *PLAIN)["code"] == 1


def test_damage_comes_first_and_can_alone_fail_the_run(use, races, monkeypatch):
    use("sqlite3")
    command = "--", *UNITTEST, "damage_tests"
    *damaging, harmless = races(*command)["failures"]
    assert {finding["write"]["function"] for finding in damaging} == {"add_court", "score"}
    assert all(finding["damages_data"] for finding in damaging)
    assert (harmless["write"]["function"], harmless["status"]) == ("add_team", "found")

    if_harmless = "race-error:damage.add_court:courts@db:POST_/courts"
    assert f"{if_harmless}:damage" in [finding["key"] for finding in damaging]
    result = races("--fail-on", "damage", "--accept", if_harmless, *command)
    assert not result["reasons"], "a GET need not commit"
    assert result["code"] == 1
    assert [finding["status"] for finding in result["failures"]] == ["found", "found", "warning"]

    monkeypatch.setenv("GITHUB_ACTIONS", "true")
    result = races("--fail-on", "damage", "--request", "POST /teams", *command)
    assert (result["code"], result["sentence"].partition(":")[0]) == (0, "Only 1 warning occurred")
    assert "\n::warning file=" in result["stderr"]
    assert "<failure" not in Path(result["folder"], "junit.xml").read_text()


def test_changed_skips_a_request_until_its_code_changes(use, races, monkeypatch):
    use("sqlite3")
    monkeypatch.setenv("FIXED", "1")

    def raced():
        result = races("--changed", "--", *PLAIN)
        return result["code"], result["races"]

    assert [raced(), raced()] == [(0, 1), (0, 0)]
    edit("plain.py", 'return ""', 'return "done"')
    assert raced() == (0, 1)
    edit("plain.py", '"SELECT points FROM members"', 'os.getenv("READ", "SELECT points FROM members")')
    assert raced() == (0, 1)
    monkeypatch.setenv("READ", "SELECT max(points) FROM members")
    assert raced() == (0, 1), "a read may have lost its lock"
    monkeypatch.delenv("FIXED")
    assert [raced(), raced()] == [(1, 1), (1, 1)]
