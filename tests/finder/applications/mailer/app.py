"""A worker that delivers mail from a stream. The bug: it acknowledges a message before it has delivered it."""

import sys
import time
from contextlib import suppress

import redis
from service import BUG, serve, valkey

BROKER, MAILBOXES = valkey("broker"), valkey("mailboxes")


def send(mailbox, mail):
    BROKER.xadd("mail", {"mailbox": mailbox, "mail": mail})


def delivered(mailbox):
    return sorted(MAILBOXES.smembers(mailbox))


def retried(function, *args, **options):
    while True:
        try:
            return function(*args, **options)
        except (redis.ConnectionError, redis.TimeoutError, redis.ReadOnlyError) as error:
            print(repr(error), flush=True)
            time.sleep(0.1)


def work():
    with suppress(redis.ResponseError):  # the group exists
        retried(BROKER.xgroup_create, "mail", "workers", id="0", mkstream=True)
    while True:
        retried(BROKER.xreadgroup, "workers", "one", {"mail": ">"}, block=100)
        ((_, pending),) = retried(BROKER.xreadgroup, "workers", "one", {"mail": "0"})
        for number, message in pending:
            if BUG:
                retried(BROKER.xack, "mail", "workers", number)
            retried(MAILBOXES.sadd, message["mailbox"], message["mail"])
            if not BUG:
                retried(BROKER.xack, "mail", "workers", number)


if sys.argv[1] == "worker":
    work()
serve(send, delivered)
