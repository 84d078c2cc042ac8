"""One request that stores an order. The bug: it ignores that the database has failed.

With BUG=late it tries again after some seconds.
"""

import os
import threading
from contextlib import closing

from pg8000.native import Connection
from service import BUG, serve


def sql(text, **values):
    with closing(Connection("postgres", host="db", timeout=2)) as connection:
        return connection.run(text, **values)


def orders(key):
    try:
        sql("INSERT INTO orders VALUES (:key)", key=key)
    except Exception:
        if not BUG:
            raise
        if os.environ["BUG"] == "late":
            threading.Timer(6, orders, [key]).start()


sql("CREATE TABLE IF NOT EXISTS orders (key text)")
serve(orders)
