"""A counter under a lock that expires. The bug: the holder writes without checking that it still has the lock."""

import secrets
import time

from service import BUG, serve, valkey

STORE = valkey("store", timeout=2.0)
IF_HOLDER = "if redis.call('GET', KEYS[1]) == ARGV[1] then return redis.call(unpack(ARGV, 2)) end"


def increment(name):
    lock, token = f"lock/{name}", secrets.token_hex(8)
    while not STORE.set(lock, token, nx=True, px=700):
        time.sleep(0.01)
    value = int(STORE.get(name) or 0) + 1
    if BUG:
        STORE.set(name, value)
    elif not STORE.eval(IF_HOLDER, 1, lock, token, "SET", name, value):
        raise TimeoutError("the lock has expired")
    STORE.eval(IF_HOLDER, 1, lock, token, "DEL", lock)
    return value


serve(increment)
