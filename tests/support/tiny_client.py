"""A client program whose registers and lock are files in the directory $SHARED."""

import fcntl
import json
import os
import sys
from pathlib import Path

shared = Path(os.environ["SHARED"])
lock = os.open(shared, os.O_RDONLY)
for request in map(json.loads, sys.stdin):
    file, result = shared / request.get("key", ""), {}
    match request["op"]:
        case "hello":
            result = {"pid": os.getpid()}
        case "read":
            result = {"value": json.loads(file.read_text()) if file.exists() else None}
        case "write":
            temporary = shared / os.urandom(8).hex()
            temporary.write_text(json.dumps(request["value"]))
            temporary.replace(file)
        case "acquire":
            fcntl.flock(lock, fcntl.LOCK_EX)
        case "release":
            fcntl.flock(lock, fcntl.LOCK_UN)
    print(json.dumps({"id": request["id"], "ok": True, "result": result}), flush=True)
