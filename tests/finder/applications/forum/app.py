"""A correct forum that loses and repeats what does not matter. Each function needs one of the judge's conventions."""

import sys
import threading
from contextlib import closing, suppress
from urllib.request import urlopen

from pg8000.native import Connection, DatabaseError
from service import serve, valkey

SCHEMA = """
CREATE TABLE IF NOT EXISTS topics (
    name text PRIMARY KEY, title text, former text, version int DEFAULT 0, place bigint DEFAULT 0, last_seen timestamptz
);
CREATE TABLE IF NOT EXISTS replies (topic text);
CREATE TABLE IF NOT EXISTS quotes (topic text);
CREATE TABLE IF NOT EXISTS markup (topic text, html text);
CREATE TABLE IF NOT EXISTS badges (topic text);
CREATE TABLE IF NOT EXISTS outbox (topic text);
CREATE TABLE IF NOT EXISTS digests (topic text);
CREATE TABLE IF NOT EXISTS snippets (topic text, html text, until timestamptz);
CREATE TABLE IF NOT EXISTS pins (topic text PRIMARY KEY)
"""
one_at_a_time = threading.Lock()


class Refusal(Exception):
    def __init__(self, status):
        self.status = status


def sql(text, topic=None):
    with closing(Connection("postgres", host="db", timeout=2)) as connection:
        return connection.run(text, topic=topic) if topic else connection.run(text)


def tell_partner(action, topic, timeout=20):
    urlopen(f"http://partner:8000/{action}/{topic}", b"", timeout).close()


def with_retry(function, *arguments):
    try:
        function(*arguments)
    except Exception:
        function(*arguments)


def create(topic):
    sql("INSERT INTO topics (name, title) VALUES (:topic, 'old') ON CONFLICT DO NOTHING", topic)


def reply(topic):
    sql("INSERT INTO replies VALUES (:topic)", topic)
    for extra in (
        lambda: sql("INSERT INTO badges VALUES (:topic)", topic),
        lambda: valkey("store").set(f"recent:{topic}", 1, ex=60),
        lambda: valkey("store").delete(f"page:{topic}"),
    ):
        with suppress(Exception):
            extra()


def ping(topic):
    with suppress(Exception):
        sql("UPDATE topics SET last_seen = now() WHERE name = :topic", topic)
    with suppress(Exception):
        valkey("store").eval("return 1", 0)


def thank(topic):
    with suppress(Exception):
        valkey("store").set(f"copy:{topic}", 1)
    sql("INSERT INTO badges VALUES (:topic)", topic)


def quote(topic):
    if not sql("SELECT html FROM markup WHERE topic = :topic", topic):
        sql("INSERT INTO markup VALUES (:topic, '<q>')", topic)
    sql("INSERT INTO quotes VALUES (:topic)", topic)


def vote(topic):
    """The loser of the compare-and-swap is told so, with the status 200."""
    [[seen]] = sql("SELECT place FROM topics WHERE name = :topic", topic)
    update = f"UPDATE topics SET place = {seen + 1} WHERE name = :topic AND place = {seen} RETURNING 1"
    return {"counted": bool(sql(update, topic))}


def render(topic):
    sql("UPDATE topics SET title = 'rendered' WHERE name = :topic", topic)
    with suppress(Exception):
        if not sql("SELECT html FROM snippets WHERE topic = :topic", topic):
            sql("INSERT INTO snippets VALUES (:topic, '<p>', now() + interval '1 hour')", topic)


def announce(topic):
    with_retry(tell_partner, "news", topic)


def invite(topic):
    try:
        tell_partner("guests", topic)
    except Exception:
        sql("INSERT INTO outbox VALUES (:topic)", topic)


def edit(topic):
    with_retry(sql, "UPDATE topics SET title = 'new', version = version + 1 WHERE name = :topic", topic)


def shuffle(topic):
    with_retry(sql, "UPDATE topics SET place = random() * 1e8 WHERE name = :topic", topic)


def rename(topic):
    [[title]] = sql("SELECT title FROM topics WHERE name = :topic", topic)
    sql(f"UPDATE topics SET title = 'new', former = '{title}' WHERE name = :topic", topic)


def pin(topic):
    if not sql("SELECT FROM pins WHERE topic = :topic", topic):
        try:
            sql("INSERT INTO pins VALUES (:topic)", topic)
        except DatabaseError as error:
            raise Refusal(503) from error


def bump(topic):
    [[seen]] = sql("SELECT version FROM topics WHERE name = :topic", topic)
    if not sql(
        f"UPDATE topics SET version = {seen + 1} WHERE name = :topic AND version = {seen} RETURNING 1", topic
    ):
        raise Refusal(400)


def export(topic):
    with one_at_a_time:
        sql("UPDATE topics SET title = 'exported' WHERE name = :topic", topic)
        tell_partner("archive", topic, timeout=0.28)


def close(topic):
    """Its timer fires while a request is held, and otherwise after the reply."""
    threading.Timer(0.25, with_retry, (sql, "INSERT INTO digests VALUES (:topic)", topic)).start()
    with one_at_a_time:
        sql("UPDATE topics SET title = 'closed' WHERE name = :topic", topic)


if sys.argv[1] == "partner":
    serve(news=set().add, guests=set().add, archive=set().add)
else:
    sql(SCHEMA)
    serve(
        create,
        reply,
        ping,
        thank,
        quote,
        vote,
        render,
        announce,
        invite,
        edit,
        shuffle,
        rename,
        pin,
        bump,
        export,
        close,
    )
