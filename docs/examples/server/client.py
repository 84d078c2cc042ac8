"""The lab's client for the server, `client.py HOST:PORT`: one operation per line in, one answer per line out."""

import json
import sys

from server import call

for request in map(json.loads, sys.stdin):
    answer = {"id": request["id"], "ok": True, "result": {}}
    if request["op"] != "hello":
        try:
            answer["result"] = call(sys.argv[1], request, request["timeout"])
        except (OSError, ValueError) as error:
            answer["result"] = {"error": str(error)}
    if "error" in answer["result"]:  # the write may or may not have happened
        error = {"code": "Unavailable", "message": answer["result"]["error"], "executed": "maybe"}
        answer = {"id": request["id"], "ok": False, "error": error}
    print(json.dumps(answer), flush=True)
