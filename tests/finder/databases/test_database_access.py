"""The lab finds database servers in containers, and gets in with the project's own settings."""

from __future__ import annotations

import subprocess
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from laila.errors import LabError
from laila.finder.databases import logins
from laila.finder.databases.access import open_databases, recognize
from laila.finder.databases.endpoint import Login
from laila.lab.remote.fault_agent.streams import resolve_below
from laila.system.runtime.concurrency import wait_until
from tests.lab.remote.servers import MongoDbServer, MySqlServer
from tests.support.compose_projects import ROOT, need_engine, running, write

SERVICES = """
services:
  db: &postgres
    image: laila-shop:dev
    user: nobody
    environment: {PGDATA: /data/pg, POSTGRES_USER: owner, POSTGRES_PASSWORD_FILE: /tmp/secret}
    command:
      - sh
      - -ec
      - |
        echo sesame >/tmp/secret
        test -d $$PGDATA || initdb -N -A scram-sha-256 -U owner --pwfile /tmp/secret
        exec postgres -h '*' -p 6000 -k /tmp -c fsync=off
  locked:
    <<: *postgres
    environment: {PGDATA: /data/pg}
  api: {image: "laila-shop:dev", init: true, command: sleep 600}
"""


@pytest.fixture(scope="module")
def shop_image():
    need_engine()
    subprocess.run([ROOT / "tools/image", "shop"], check=True, timeout=600)


@pytest.mark.container
@pytest.mark.parametrize("agents", ["auto", pytest.param("side", marks=pytest.mark.thorough)])
@pytest.mark.thorough
def test_rows_are_read_from_a_container_also_after_a_kill(shop_image, tmp_path, monkeypatch, agents):
    monkeypatch.setenv("LAILA_LAB_AGENTS", agents)
    psql = ["psql", "postgresql://owner:sesame@127.0.0.1:6000/postgres", "-c"]
    with running(write(tmp_path, SERVICES)) as driver:
        for name in driver.topology.names:
            driver.start(name)
        databases, refusals = open_databases(driver)
        assert (list(databases), list(refusals)) == (["db"], ["locked"]), refusals
        assert "`LAILA_LAB_LOGIN: USER:PASSWORD` to the environment of locked" in refusals["locked"]
        with closing(databases["db"]) as database:
            database.watch()
            driver.exec("db", [*psql, "CREATE TABLE t (v text); INSERT INTO t VALUES (repeat('x', 2000000))"])
            driver.kill("db")
            with pytest.raises(LabError):
                database.changes()
            driver.start("db")
            assert wait_until(lambda: driver.exec("db", [*psql, "SELECT"]).code == 0, 60)
            [change] = database.changes()
            assert len(change.new.values["v"]) == 2_000_000
            database.undo([change])
            assert b"(0 rows)" in driver.exec("db", [*psql, "SELECT 1 FROM t"]).stdout


@pytest.mark.container
@pytest.mark.thorough
@pytest.mark.parametrize(("service", "server"), [("mysql", MySqlServer), ("mongodb", MongoDbServer)])
def test_the_servers_of_the_examples_let_the_lab_in(shop_image, tmp_path, monkeypatch, service, server):
    monkeypatch.setenv("SERVER", str(Path(server.program()).parent))
    file = ROOT / "docs/examples/applications/databases.yaml"
    services = f"services:\n  db:\n    extends: {{file: {file}, service: {service}}}\nvolumes:\n  db:\n"
    with running(write(tmp_path, services)) as driver, ExitStack() as stack:
        driver.start("db")
        databases, refusals = open_databases(driver)
        assert refusals == {}
        stack.enter_context(closing(databases["db"])).watch()
        assert databases["db"].changes() == []


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        ("/usr/lib/postgresql/15/bin/postgres -D /data", "PostgreSQL"),
        ("bash /usr/local/bin/docker-entrypoint.sh mariadbd", "MySQL"),
        ("/bin/bash /opt/bitnami/scripts/mongodb/setup.sh", "MongoDB"),
        ("pgbouncer -u postgres /etc/pgbouncer.ini", None),
        ("sh wait-for postgres", None),
        ("/bin/mysqld_exporter", None),
    ],
)
def test_a_server_is_recognized_by_its_process(command, expected):
    product = recognize([command])
    assert expected == (product and product.name)


def test_a_random_root_password_comes_from_the_log():
    settings = logins.Settings({}, bytes, lambda: b"[Note] [Entrypoint]: GENERATED ROOT PASSWORD: a/b+c\n")
    assert Login("root", "a/b+c") in logins.mysql_logins(settings)


def test_only_the_accounts_for_this_server_are_taken_from_its_clients():
    environment = {"URL": "mysql+pymysql://a:p%40@db/shop", "OTHER": "mysql://b:q@elsewhere/shop"}
    environment |= {"DB_HOST": "db:3306", "DB_USER": "c", "DB_PASSWORD": "r", "MAIL_USER": "d"}
    found = logins.client_logins(logins.Settings(environment, bytes, bytes), {"db"})
    assert list(found) == [Login("a", "p@", "shop"), Login("c", "r")]


@pytest.mark.parametrize("target", ["/run", "../run"])
def test_the_path_of_a_socket_stays_in_its_container(tmp_path, target):
    (tmp_path / "var").mkdir()
    (tmp_path / "var/run").symlink_to(target)
    assert resolve_below(str(tmp_path), "/var/run/db.sock") == f"{tmp_path}/run/db.sock"
