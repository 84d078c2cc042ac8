"""An atlas on two replicas behind a proxy. The bugs: its lock holds only within a process, and `publish` has none."""

import itertools
import socket
import sys
import threading
from collections import Counter
from contextlib import closing
from http.client import HTTPConnection

from service import serve

lock = threading.Lock()
drafts = set()
pins = Counter()


class Refused(Exception):
    def __init__(self, status):
        self.status = status


def sql(text, **values):
    from pg8000.native import Connection

    with Connection("postgres", host="db") as connection:
        return connection.run(text, **values)


def post(host, *path):
    with closing(HTTPConnection(host, 8000, timeout=60)) as connection:
        connection.request("POST", "/" + "/".join(path))
        response = connection.getresponse()
        if response.status != 200:
            raise Refused(response.status)
        return response.read().decode()


def create():
    sql("CREATE TABLE IF NOT EXISTS regions (name text UNIQUE, tree_id int)")
    sql("CREATE TABLE IF NOT EXISTS tags (name text); CREATE TABLE IF NOT EXISTS maps (name text)")
    sql("CREATE TABLE IF NOT EXISTS surveys (name text PRIMARY KEY, host text)")


def tag(name):
    with lock:
        if not sql("SELECT 1 FROM tags WHERE name = :name", name=name):
            sql("INSERT INTO tags VALUES (:name)", name=name)


def region(name):
    with lock:
        [[last]] = sql("SELECT coalesce(max(tree_id), 0) FROM regions")
        sql("INSERT INTO regions VALUES (:name, :tree) ON CONFLICT DO NOTHING", name=name, tree=last + 1)


def survey(name):
    """This is correct, although its result depends on the replica that writes last."""
    upsert = "INSERT INTO surveys VALUES (:name) ON CONFLICT (name) DO UPDATE SET host = :host"
    sql(upsert, name=name, host=socket.gethostname())


def publish(name):
    """Only the replica that has the draft in its memory can do this."""
    if name not in drafts:
        raise Refused(404)
    if not sql("SELECT 1 FROM maps WHERE name = :name", name=name):
        sql("INSERT INTO maps VALUES (:name)", name=name)


def pin(name):
    with lock:
        if post("store", "count", name) == "0":
            post("store", "add", name)
    return post("store", "count", name)


if sys.argv[1] == "proxy":
    replicas = itertools.cycle(socket.gethostbyname_ex("api")[2])
    serve(api=lambda *path: post(next(replicas), *path))
elif sys.argv[1] == "store":
    serve(count=pins.__getitem__, add=lambda name: pins.update([name]))
else:
    serve(create, tag, region, survey, publish, pin, draft=drafts.add)
