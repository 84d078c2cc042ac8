"""A register that makes assertions with the Antithesis SDK. Usage: sdk_service.py HOST PORT [truncate]

`antithesis.zip` must be in the same directory. With `truncate`, it empties its output at startup, as Go's SDK does.
"""

import os
import sys
from pathlib import Path
from xmlrpc.server import SimpleXMLRPCServer

if "truncate" in sys.argv:
    Path(os.environ["ANTITHESIS_SDK_LOCAL_OUTPUT"]).write_bytes(b"")
sys.path.insert(0, str(Path(__file__).with_name("antithesis.zip")))

from antithesis.assertions import always, sometimes

values = {}


def charge(times):
    always(times <= 1, "charged once", {"times": times})


def attempt(number):
    sometimes(number > 1, "a retry happened", {})


def write(key, value):
    values[key] = value


server = SimpleXMLRPCServer((sys.argv[1], int(sys.argv[2])), allow_none=True, logRequests=False)
for function in (charge, attempt, write, values.get):
    server.register_function(function)
server.serve_forever()
