"""These tests commit, and use a scoped session."""

import functools
import os
import unittest

import alchemy
import flask
import sqlalchemy.orm
import webtest

engine = sqlalchemy.create_engine(os.environ["DATABASE_URL"])
session = sqlalchemy.orm.scoped_session(sqlalchemy.orm.sessionmaker(engine))
app = flask.Flask(__name__)
app.teardown_request(lambda _: session.remove())


def view(action, name):
    return "", action(session, name)


for path, action in alchemy.ACTIONS.items():
    app.add_url_rule(f"/{path}/<name>", path, functools.partial(view, action), methods=["POST"])


class Club(unittest.TestCase):
    def setUp(self):
        alchemy.Base.metadata.create_all(engine)
        self.addCleanup(alchemy.Base.metadata.drop_all, engine)
        assert app.test_client().post("/members/ada").status_code == 201

    def test_badge(self):
        webtest.TestApp(app).post("/badges/ada", {"unused": "field"})

    def test_score(self):
        app.test_client().post("/points/ada")
        with engine.connect() as connection:
            assert connection.scalar(sqlalchemy.select(alchemy.Member.points)) == 1
