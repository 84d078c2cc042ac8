"""Prices behind a cache. The bug: entries never expire, so one that a failed invalidation leaves behind stays stale."""

from contextlib import suppress

import redis
from service import BUG, serve, valkey

DB, CACHE = valkey("db"), valkey("cache")


def set_price(product, value):
    DB.set(product, value)
    with suppress(redis.RedisError):
        CACHE.delete(product)


def price(product):
    if (value := CACHE.get(product)) is None:
        value = DB.get(product)
        CACHE.set(product, value, px=None if BUG else 300)
    return int(value)


serve(set_price, price)
