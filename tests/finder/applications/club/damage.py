"""A double click that only gets a 500, one that also leaves half of its writes, and a lost update."""

import sqlite3

import plain
from plain import app, execute


@app.post("/teams")
def add_team():
    if not execute("SELECT 1 FROM teams"):
        execute("INSERT INTO teams VALUES ('red')")
    return ""


@app.post("/courts")
def add_court():
    if not execute("SELECT 1 FROM courts"):
        execute("UPDATE halls SET courts = courts + 1")
        execute("INSERT INTO courts VALUES ('north')")
    return ""


@app.get("/halls")
def write_without_commit():
    plain.connection.execute("UPDATE halls SET courts = 9")
    plain.connection.rollback()
    return ""


@app.errorhandler(sqlite3.IntegrityError)
def roll_back(error):
    plain.connection.rollback()
    return "", 500
