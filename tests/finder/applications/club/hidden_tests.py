import threading
import unittest

from hidden import app
from plain import create_tables, execute


class Club(unittest.TestCase):
    def post(self, path, body):
        create_tables()
        execute("CREATE TABLE IF NOT EXISTS guests (id int)")
        assert app.test_client().post(f"/{path}", json=body).status_code == 200
        for thread in threading.enumerate():
            if thread.name == "job":
                thread.join()


for path, body in (
    ("keyword", 0),
    ("amount", 0),
    ("amount", 1),
    ("thread", 0),
    ("copy", 0),
    ("serializable", 0),
):
    setattr(Club, f"test_{path}_{body}", lambda self, path=path, body=body: self.post(path, body))
