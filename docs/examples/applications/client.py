"""What the smoke tests share. They know nothing about laila, or about races."""

import json
import os
import uuid
from urllib.request import Request, urlopen

URL = f"http://127.0.0.1:{os.environ['PORT']}"


def fresh():
    """Return a name that no earlier run has used."""
    return f"n{uuid.uuid4().int}"[:16]


def call(method, path, body=None, **headers):
    """Send JSON, and return the reply's. In the name of a header, `_` stands for `-`. An error status raises."""
    data = None if body is None else json.dumps(body).encode()
    headers = {"Content-Type": "application/json"} | {
        name.replace("_", "-"): text for name, text in headers.items()
    }
    with urlopen(Request(URL + path, data, headers, method=method), timeout=20) as response:
        return json.loads(response.read() or "null")
