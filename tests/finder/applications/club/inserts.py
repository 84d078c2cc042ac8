"""Inserts that compute a value, and routes whose only raced write is not their own."""

from plain import app, execute


@app.before_request
def note_call():
    execute("INSERT INTO zebra VALUES (1)")


def store(table, name, value):
    execute(f"INSERT INTO {table} VALUES ('{name}', {value}) ON CONFLICT DO NOTHING")
    return ""


@app.post("/teams/<name>")
def team(name):
    [[last]] = execute("SELECT coalesce(max(tree_id), 0) FROM teams")
    if execute(f"SELECT 1 FROM teams WHERE name = '{name}'"):
        return "", 409
    return store("teams", name, last + 1)


@app.post("/courts/<name>")
def court(name):
    [[count]] = execute("SELECT count(*) FROM courts")
    return store("courts", name, count + 1)


@app.post("/lockers/<name>")
def locker(name):
    return store("lockers", name, "(SELECT count(*) FROM lockers)")


@app.post("/lanes/<name>")
def lane(name):
    store("lanes", name, 0)
    [[last]] = execute("SELECT max(tree_id) FROM lanes")
    execute(f"UPDATE lanes SET tree_id = {last + 1} WHERE name = '{name}' AND tree_id = 0")
    return ""


@app.post("/preview")
def preview():
    return ""


@app.post("/closed")
def closed():
    return "", 404
