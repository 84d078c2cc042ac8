import os
import time
import unittest

import plain


class Club(unittest.TestCase):
    def test_score(self):
        plain.create_tables()
        plain.app.test_client().post("/points")
        assert plain.execute("SELECT points FROM members")[0][0] == 1
        if os.getenv("LINGER"):
            time.sleep(120)
