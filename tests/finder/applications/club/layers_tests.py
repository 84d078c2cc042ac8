"""Sends each request that the variable PATHS lists, in a test of its own."""

import os
import unittest

from layers import Base, Member, Session, app, engine


class Layers(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        Base.metadata.drop_all(engine)
        Base.metadata.create_all(engine)
        with Session(engine) as session, session.begin():
            session.add(Member(id=1))

    def post(self, path):
        assert app.test_client().post(f"/{path}").status_code == 200


for number, path in enumerate(os.environ["PATHS"].split()):
    setattr(Layers, f"test_{number}", lambda self, path=path: self.post(path))
