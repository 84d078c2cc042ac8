"""A guest book in front of a store, which needs nothing but Python.

The bugs: it ignores that the store has failed, and it gives a table to whoever has seen that it is free.
"""

import json
import sys
from collections import Counter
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


def reserve(table):
    if not BUG or ask("guests", table) == 0:
        ask("seat", table)
    return ask("guests", table)


def ask(action, table):
    with urlopen(f"http://store:8000/{action}/{table}", b"", 5) as response:
        return json.load(response)


def ping():
    return "pong"


def append(name):
    for directory in ("/directory", "/volume"):
        Path(directory, name).touch()


def guests(table):
    return seats[table]


def seat(table):
    seats[table] = seats[table] + 1 if BUG else 1


seats = Counter()
serve(*{"api": [sign, ping, reserve], "store": [append, guests, seat]}[sys.argv[1]])
