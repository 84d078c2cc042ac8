"""Flask without an ORM. The scheme of its URL is the module of its driver."""

import importlib
import os
from contextlib import closing
from urllib.parse import urlsplit

import flask

URL = urlsplit(os.environ["DATABASE_URL"])
driver = importlib.import_module(URL.scheme)
app = flask.Flask(__name__)


def connect():
    if URL.scheme == "sqlite3":
        return driver.connect("club.db")
    name = {"database" if URL.scheme == "pymysql" else "dbname": URL.path[1:]}
    return driver.connect(host=URL.hostname, port=URL.port, user=URL.username, password=URL.password, **name)


connection = connect()


def execute(sql):
    with closing(connection.cursor()) as cursor:
        cursor.execute(sql)
        rows = cursor.fetchall() if cursor.description else None
    connection.commit()
    return rows


def create_tables():
    execute("DROP TABLE IF EXISTS members")
    execute("CREATE TABLE members (id int PRIMARY KEY, points int)")
    execute("INSERT INTO members VALUES (1, 0)")


@app.post("/points")
def score():
    ((points,),) = execute("SELECT points FROM members")
    execute(f"UPDATE members SET points = {'points' if os.getenv('FIXED') else points} + 1")
    return ""
