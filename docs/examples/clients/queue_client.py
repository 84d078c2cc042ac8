"""A Redis list for the workload `queue`, as a client program: `queue_client.py HOST:PORT`."""

import json
import sys

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

host, port = sys.argv[1].rsplit(":", 1)
# Without this, redis-py 6 and later retry a command after a broken connection: that enqueues a message twice.
server = redis.Redis(host, int(port), socket_timeout=2, retry=Retry(NoBackoff(), 0))

for asked in map(json.loads, sys.stdin):
    answer, executed = {"id": asked["id"], "ok": False}, "no"
    try:
        if asked["op"] not in ("enqueue", "dequeue"):
            raise ValueError(f"no operation {asked['op']}")
        server.ping()  # make a down server a definite failure: an unknown dequeue excuses a lost message
        executed = "maybe"
        if asked["op"] == "enqueue":
            server.rpush(asked["key"], json.dumps(asked["value"]))
            answer |= {"ok": True, "result": {}}
        else:
            answer |= {"ok": True, "result": {"value": json.loads(server.lpop(asked["key"]) or "null")}}
    except (redis.RedisError, ValueError) as error:
        answer["error"] = {"code": type(error).__name__, "message": str(error), "executed": executed}
    print(json.dumps(answer), flush=True)
