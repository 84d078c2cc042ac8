import unittest
from concurrent.futures import ThreadPoolExecutor

import plain


class Club(unittest.TestCase):
    def test_score_in_parallel(self):
        plain.create_tables()
        with ThreadPoolExecutor(4) as pool:
            statuses = set(pool.map(lambda _: plain.app.test_client().post("/points").status_code, range(40)))
        assert (statuses, plain.execute("SELECT points FROM members")) == ({200}, [(40,)])
