"""Writes and settings that the lab once overlooked, with psycopg2."""

import io
import threading

from flask import request
from plain import app, connect, connection, execute

serializable = connect()
serializable.cursor().execute("SET SESSION CHARACTERISTICS AS TRANSACTION ISOLATION LEVEL SERIALIZABLE")
serializable.commit()


@app.post("/keyword")
def keyword():
    (row,) = execute("SELECT points FROM members")
    connection.cursor().execute(query="UPDATE members SET points = %s + 1", vars=row)
    connection.commit()
    return ""


@app.post("/amount")
def amount():
    ((points,),) = execute("SELECT points FROM members")
    execute(f"UPDATE members SET id = 2, points = {points + request.json}")
    return ""


def job():
    ((points,),) = execute("SELECT points FROM members")
    execute(f"UPDATE members SET points = {points + 1}")


@app.post("/thread")
def in_thread():
    execute("INSERT INTO guests VALUES (1)")
    threading.Thread(target=job, name="job").start()
    return ""


@app.post("/copy")
def copy():
    connection.cursor().copy_from(io.StringIO("1\n"), "guests")
    execute("UPDATE members SET points = 1")
    return ""


@app.post("/serializable")
def correct():
    try:
        with serializable, serializable.cursor() as cursor:
            cursor.execute("SELECT points FROM members")
            cursor.execute("UPDATE members SET points = %s + 1", cursor.fetchone())
    except serializable.OperationalError:
        return "", 409
    return ""
