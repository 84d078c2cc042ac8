"""Redis with Sentinel: each client works on the primary that the Sentinel of its node names.

This test fails, because a primary that is cut off acknowledges writes and loses them afterwards.
"""

import pytest
import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from laila.testing import fail, ok

pytestmark = pytest.mark.lab("app.toml")


def connect(node, port):
    url = f"redis://{node.address(port)}"
    return redis.from_url(url, socket_timeout=2, retry=Retry(NoBackoff(), 0), decode_responses=True)


class Client:
    def __init__(self, node):
        self.sentinel = connect(node, 26379)
        self.servers = {name: connect(other, 6379) for name, other in node.lab.nodes.items()}

    def invoke(self, op):
        primary = self.servers[self.sentinel.sentinel_master("main")["ip"]]
        if op.op == "list":
            return ok(primary.smembers(op.key))
        try:
            (primary.sadd if op.op == "add" else primary.srem)(op.key, op.value)
        except redis.ReadOnlyError as error:
            return fail(str(error))
        return ok()

    def close(self):
        for connection in (self.sentinel, *self.servers.values()):
            connection.close()


def test_no_addition_is_lost(lab):
    lab.run("set", client=Client).check()
