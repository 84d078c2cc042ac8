"""A client program for the notes: `client.py HOST:PORT`."""

import contextlib
import http.client
import json
import sys
from pathlib import Path

if __name__ == "__main__":
    for asked in map(json.loads, sys.stdin):
        answer = {"id": asked["id"], "ok": False, "error": {"code": "Unavailable"}}
        server = http.client.HTTPConnection(sys.argv[1], timeout=4)
        with contextlib.closing(server), contextlib.suppress(OSError, http.client.HTTPException, KeyError):
            method, body = ("PUT", json.dumps(asked["value"])) if asked["op"] == "write" else ("GET", None)
            server.request(method, f"/{asked['key']}", body, {"Token": Path("/access/token").read_text()})
            if (response := server.getresponse()).status == 200:
                answer = {"id": asked["id"], "ok": True, "result": {"value": json.load(response)}}
        print(json.dumps(answer), flush=True)
