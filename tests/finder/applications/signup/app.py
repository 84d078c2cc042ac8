"""A sign-up that looks for the name and then inserts it. The bug: no unique index backs the check."""

from contextlib import closing

from pg8000.native import Connection
from service import BUG, serve


def connect():
    return closing(Connection("postgres", host="db", timeout=2))


def migrate():
    with connect() as db:
        db.run(
            f"CREATE TABLE IF NOT EXISTS users (site text, name text {'' if BUG else ', UNIQUE (site, name)'})"
        )


def sign_up(site, name):
    with connect() as db:
        db.run("BEGIN")
        if not db.run("SELECT 1 FROM users WHERE site = :site AND name = :name", site=site, name=name):
            db.run("INSERT INTO users VALUES (:site, :name) ON CONFLICT DO NOTHING", site=site, name=name)
        db.run("COMMIT")


def users(site):
    with connect() as db:
        return [name for (name,) in db.run("SELECT name FROM users WHERE site = :site", site=site)]


serve(migrate, sign_up, users)
