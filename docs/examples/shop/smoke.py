"""An ordinary integration test. It knows nothing about laila, and runs against `docker compose up` too."""

import json
import os
import time
import uuid
from urllib.request import urlopen

API = f"http://127.0.0.1:{os.environ.get('API_PORT', '8400')}"
PSP = f"http://127.0.0.1:{os.environ.get('PSP_PORT', '8401')}"


def get(url):
    with urlopen(url, timeout=5) as response:
        return json.load(response)


def test_an_order_is_stored_and_charged():
    cart, order = uuid.uuid4(), str(uuid.uuid4())
    urlopen(f"{API}/orders/{cart}/{order}", b"", timeout=5).close()
    deadline = time.monotonic() + 5
    while not (charges := get(f"{PSP}/charges/{cart}")) and time.monotonic() < deadline:
        time.sleep(0.1)
    assert charges == [order]
    assert get(f"{API}/orders/{cart}") == [order]
