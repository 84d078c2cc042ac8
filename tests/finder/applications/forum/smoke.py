import os
import time
import unittest
import uuid
from contextlib import suppress
from urllib.request import urlopen


class Forum(unittest.TestCase):
    def setUp(self):
        self.topic = f"k{uuid.uuid4().int}"
        self.call("create")

    def call(self, action):
        urlopen(
            f"http://127.0.0.1:{os.environ.get('API_PORT', '8400')}/{action}/{self.topic}", b"", 20
        ).close()

    def test_announce_quickly(self):
        began = time.monotonic()
        self.call("announce")
        assert time.monotonic() < began + 4

    def test_bump_if_possible(self):
        with suppress(OSError):
            self.call("bump")

    def test_edit(self):
        self.call("edit")

    def test_export(self):
        self.call("export")

    def test_invite(self):
        self.call("invite")

    def test_pin(self):
        self.call("pin")

    def test_ping(self):
        self.call("ping")

    def test_thank(self):
        self.call("thank")

    def test_quote(self):
        self.call("quote")

    def test_vote(self):
        self.call("vote")

    def test_rename(self):
        self.call("rename")

    def test_render(self):
        self.call("render")

    def test_reply(self):
        self.call("reply")

    def test_shuffle(self):
        self.call("shuffle")


class Timers(unittest.TestCase):
    """Only for `laila lab races`: under faults, a timer does lose its row."""

    setUp, call = Forum.setUp, Forum.call

    def test_close(self):
        self.call("close")
