"""An ordinary test of each application, as the command of a campaign: `python happy_paths.py APPLICATION`."""

import json
import os
import sys
import time
import uuid
from urllib.request import urlopen

KEY = f"k{uuid.uuid4().int}"


def call(*path):
    with urlopen(
        f"http://127.0.0.1:{os.environ.get('API_PORT', '8400')}/{'/'.join(path)}", b"", 5
    ) as response:
        return json.load(response)


def booking():
    call("book", KEY)


def cache():
    for price in (10, 8):
        call("set_price", KEY, str(price))
        assert call("price", KEY) == price


def loans():
    for action in ("add", "borrow", "like", "fine"):
        call(action, KEY)
    call("edit", KEY, "title", "Emma")
    call("edit", KEY, "shelf", "top")
    assert call("show", KEY) == {"book": KEY, "title": "Emma", "shelf": "top", "likes": 1}


def lock():
    assert [call("increment", KEY), call("increment", KEY)] == [1, 2]


def mailer():
    call("send", KEY, "hello")
    deadline = time.monotonic() + 5
    while not (mail := call("delivered", KEY)) and time.monotonic() < deadline:
        time.sleep(0.1)
    assert mail == ["hello"]


def notes():
    call("add", KEY)
    assert call("notes", KEY) == [KEY]


def orders():
    call("orders", KEY)


if __name__ == "__main__":
    globals()[sys.argv[1]]()
