"""MariaDB with Galera: each client reads and writes through its own node. It needs PyMySQL.

With the default `wsrep_sync_wait=0` the test fails: a node answers reads before it has applied the writes of others.
"""

import functools
import json

import pymysql
import pytest

from laila.testing import fail, ok

pytestmark = pytest.mark.lab("app.toml")


def connect(node, **options):
    host, port = node.address(3306).rsplit(":", 1)
    return pymysql.connect(
        host=host, port=int(port), user="root", autocommit=True, connect_timeout=3, **options
    )


class Client:
    def __init__(self, node, sync_wait):
        self.node, self.db, self.setting = node, None, f"set wsrep_sync_wait = {sync_wait}"

    def invoke(self, op):
        try:
            if self.db is None or not self.db.open:
                self.db = connect(self.node, read_timeout=3, init_command=self.setting)
        except pymysql.OperationalError as error:
            return fail(str(error))
        with self.db.cursor() as cursor:
            if op.op == "write":
                cursor.execute("replace into lab.kv values (%s, %s)", [op.key, json.dumps(op.value)])
                return ok()
            cursor.execute("select v from lab.kv where k = %s", [op.key])
            row = cursor.fetchone()
            return ok(row and json.loads(row[0]))

    def close(self):
        return self.db and self.db.open and self.db.close()


@pytest.mark.parametrize("sync_wait", [1, 0])
def test_reads_see_acknowledged_writes(lab, nodes, sync_wait):
    with connect(nodes["g1"]) as db:
        db.query("create database if not exists lab")
        db.query("create table if not exists lab.kv (k varchar(200) primary key, v text)")
    lab.run("register", client=functools.partial(Client, sync_wait=sync_wait), clients=2).check()
