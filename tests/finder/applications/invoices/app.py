"""A worker that survives SIGKILL. The bug: after SIGTERM it skips the work of its job, but still acknowledges it."""

import signal
import sys
import threading
import time

import redis
from service import BUG, serve, valkey

STORE = valkey("store")


def send(mailbox, invoice):
    STORE.rpush("jobs", f"{mailbox}/{invoice}")


def delivered(mailbox):
    return sorted(STORE.smembers(mailbox))


def work():
    stopping = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: stopping.set())
    while not stopping.is_set():
        try:
            jobs = STORE.lrange("jobs", 0, 99)
            time.sleep(0.2)  # renders the invoices
            for job in jobs:
                if not (BUG and stopping.is_set()):
                    STORE.sadd(*job.split("/"))
                STORE.lrem("jobs", 1, job)
        except redis.RedisError as error:
            print(repr(error), flush=True)
            time.sleep(0.1)


if sys.argv[1] == "worker":
    work()
else:
    serve(send, delivered)
