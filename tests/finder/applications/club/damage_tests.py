import unittest

import plain
from damage import app, execute


class Club(unittest.TestCase):
    def test_all(self):
        plain.create_tables()
        for table, column in ("teams", "name UNIQUE"), ("courts", "name UNIQUE"), ("halls", "courts"):
            execute(f"DROP TABLE IF EXISTS {table}")
            execute(f"CREATE TABLE {table} ({column})")
        execute("INSERT INTO halls VALUES (0)")
        for path in "/teams", "/courts", "/points":
            assert app.test_client().post(path).status_code == 200
        assert app.test_client().get("/halls").status_code == 200
