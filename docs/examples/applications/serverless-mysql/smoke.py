import unittest

from client import call, fresh


class Notes(unittest.TestCase):
    def test_a_note_is_kept(self):
        call("POST", notes := f"/notes/{fresh()}", {"text": "Buy milk"})
        assert {"text": "Buy milk"} in call("GET", notes)
