"""Two routes insert a row once too often. `Others` uses the journal like data, and the refunds like a log."""

import unittest

from plain import app, create_tables, execute


@app.post("/close")
def close():
    if execute("SELECT 1 FROM members WHERE points = 0"):
        execute("UPDATE members SET points = -1")
        execute("INSERT INTO journal VALUES (1, 'closed')")
    return ""


@app.post("/refund")
def refund():
    if execute("SELECT 1 FROM members WHERE points = 0"):
        execute("UPDATE members SET points = -2")
        execute("INSERT INTO refunds VALUES (1, 20)")
    return ""


@app.post("/ping")
def ping():
    execute("INSERT INTO journal VALUES (1, 'pinged')")
    return execute("SELECT * FROM journal")


@app.post("/apologize")
@app.post("/compensate")
def compensate():
    execute("UPDATE members SET points = 1")
    execute("INSERT INTO refunds VALUES (1, 5)")
    return ""


def post(path):
    create_tables()
    execute("CREATE TABLE IF NOT EXISTS journal (member_id int, text text)")
    execute("CREATE TABLE IF NOT EXISTS refunds (member_id int, amount int)")
    assert app.test_client().post(path).status_code == 200


class Closing(unittest.TestCase):
    def test_close(self):
        post("/close")

    def test_refund(self):
        post("/refund")


class Others(unittest.TestCase):
    def test_others(self):
        for path in ("/ping", "/apologize", "/compensate"):
            post(path)
