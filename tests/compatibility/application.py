"""A client program for the lab (docs/test/clients.md) on `laila.connect`. It repeats no failed call."""

import json
import sys

import laila
from laila.errors import ConditionFailed, EntryNotFound

cluster = laila.connect(timeout=90)
holds = {}


def read(op):
    try:
        return {"value": cluster.remember(nickname=op["key"]).data}
    except EntryNotFound:
        return {"value": None}


def write(op):
    cluster.memorize(laila.constant(op["value"], nickname=op["key"])).wait()
    return {}


def cas(op):
    new = laila.constant(op["new"], nickname=op["key"])
    while True:
        try:
            seen = cluster.remember(nickname=op["key"], versioned=True).result
            value, condition = seen.data, {"if_version": seen.version}
        except EntryNotFound:
            value, condition = None, {"if_absent": True}
        if value != op["old"]:
            return {"swapped": False}
        try:
            cluster.memorize(new, **condition).wait()
            return {"swapped": True}
        except ConditionFailed:  # the other write may have stored the same value
            continue


def acquire(op):
    holds[op["key"]] = cluster.lock(op["key"], ttl=60).acquire(op["wait"])
    return {"token": holds[op["key"]].token}


def release(op):
    holds.pop(op["key"]).release()
    return {}


OPERATIONS = {function.__name__: function for function in (read, write, cas, acquire, release)}

for op in map(json.loads, sys.stdin):
    try:
        answer = {"ok": True, "result": OPERATIONS[op["op"]](op)}
    except (laila.LailaError, KeyError) as error:
        executed = getattr(error, "executed", "maybe")
        answer = {
            "ok": False,
            "error": {"code": type(error).__name__, "message": str(error), "executed": executed},
        }
    print(json.dumps({"id": op["id"], **answer}), flush=True)
