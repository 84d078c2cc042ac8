import unittest

from inserts import app, execute


class Club(unittest.TestCase):
    def post(self, *paths):
        for table in ("teams", "courts", "lockers", "lanes"):
            execute(f"CREATE TABLE IF NOT EXISTS {table} (name text PRIMARY KEY, tree_id int)")
            execute(f"DELETE FROM {table}")
        execute("CREATE TABLE IF NOT EXISTS zebra (value int)")
        for path in paths:
            app.test_client().post(path)

    def test_first(self):
        self.post("/teams/red", "/teams/blue", "/courts/north", "/lockers/a", "/lockers/b")

    def test_second(self):
        self.post("/courts/south", "/preview", "/closed", "/lanes/a", "/lanes/b")
