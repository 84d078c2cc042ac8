"""A guest book in front of a store, which needs nothing but Python. The bug: it ignores that the store has failed."""

import sys
from pathlib import Path
from urllib.request import Request, urlopen

from service import BUG, serve


def sign(name):
    try:
        urlopen(
            Request(f"http://store:8000/append/{name}", b"", {"Idempotency-Key": name}), timeout=5
        ).close()
    except OSError:
        if not BUG:
            raise


def ping():
    return "pong"


def append(name):
    for directory in ("/directory", "/volume"):
        Path(directory, name).touch()


serve(*{"api": [sign, ping], "store": [append]}[sys.argv[1]])
