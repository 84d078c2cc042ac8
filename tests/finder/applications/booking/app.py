"""A booking takes a payment and then a seat, and gives the money back if it gets no seat.

The bug needs two faults: the refund, which only a failed booking sends, is not repeated when it fails too.
"""

import contextlib
import itertools
import os
import sys
import time
from urllib.request import urlopen

from service import BUG, serve

paid, seated, cancelled = set(), set(), set()


def pay(booking):
    paid.add(booking)


def seat(booking):
    seated.add(booking)


def refund(booking):
    cancelled.add(booking)  # this also voids a payment that arrives late


def stranded(prefix):
    return sorted(one for one in paid - seated - cancelled if one.startswith(prefix))


def call(action, booking):
    urlopen(f"http://{os.environ.get('BANK', 'bank:8000')}/{action}/{booking}", b"", timeout=1).close()


def book(booking):
    try:
        call("pay", booking)
        call("seat", booking)
    except OSError:
        for _ in range(1) if BUG else itertools.count():
            with contextlib.suppress(OSError):
                call("refund", booking)
                break
            time.sleep(0.05)
        raise


serve(*{"api": [book], "bank": [pay, seat, refund, stranded]}[sys.argv[1]])
