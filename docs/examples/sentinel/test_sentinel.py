"""Redis with Sentinel: each client works on the primary that the Sentinel of its node names.

This test fails, because a primary that is cut off acknowledges writes and loses them afterwards.
"""

import functools

import pytest
import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from laila.testing import fail, ok

pytestmark = pytest.mark.lab("app.toml")


@functools.cache
def connect(address):
    options = {"socket_timeout": 2, "retry": Retry(NoBackoff(), 0), "decode_responses": True}
    return redis.from_url(f"redis://{address}", **options)


class Client:
    def __init__(self, node):
        self.node = node

    def invoke(self, op):
        name = connect(self.node.address(26379)).sentinel_master("main")["ip"]
        primary = connect(self.node.lab.nodes[name].address(6379))
        if op.op == "list":
            return ok(primary.smembers(op.key))
        try:
            (primary.sadd if op.op == "add" else primary.srem)(op.key, op.value)
        except redis.ReadOnlyError as error:
            return fail(str(error))
        return ok()


def test_no_addition_is_lost(lab):
    lab.run("set", client=Client).check()
