"""The Kubernetes API for the cluster's own controllers, through the `kubectl proxy` beside them."""

from __future__ import annotations

import http.client
import json
import sys
import threading
import time
from collections.abc import Callable
from typing import Any, NoReturn
from urllib.request import ProxyHandler, Request, build_opener

Object = dict[str, Any]
ERRORS = (OSError, http.client.HTTPException, json.JSONDecodeError)


def request(method: str, path: str, body: Object | None = None) -> http.client.HTTPResponse:
    """Send a request, ignoring any HTTP proxy of the host. Raises OSError."""
    data = None if body is None else json.dumps(body).encode()
    message = Request(
        f"http://127.0.0.1:8001{path}", data, {"Content-Type": "application/json"}, method=method
    )
    return build_opener(ProxyHandler({})).open(message)


def control(reconcile: Callable[..., None], *paths: str) -> NoReturn:
    """Call `reconcile` with a list of the objects at each path, whenever one of them changes."""
    changed = threading.Event()
    lists: dict[str, list[Object]] = {}

    def publish(path: str, objects: list[Object]) -> None:
        lists[path] = objects
        changed.set()

    for path in paths:
        threading.Thread(target=_watch_forever, args=(path, publish), daemon=True).start()
    while True:
        changed.wait()
        changed.clear()
        if len(lists) < len(paths):
            continue
        try:
            reconcile(*(lists[path] for path in paths))
        except ERRORS as error:  # usually a conflict, because a list was a moment behind
            _back_off(error)
            changed.set()


def _watch_forever(path: str, publish: Callable[[str, list[Object]], None]) -> None:
    while True:
        try:
            _watch(path, publish)
        except ERRORS as error:
            _back_off(error)


def _watch(path: str, publish: Callable[[str, list[Object]], None]) -> None:
    with request("GET", path) as response:
        listing = json.load(response)
    objects = {item["metadata"]["uid"]: item for item in listing["items"]}
    publish(path, list(objects.values()))
    with request(
        "GET", f"{path}?watch=true&resourceVersion={listing['metadata']['resourceVersion']}"
    ) as lines:
        for event in map(json.loads, lines):
            if event["type"] == "ERROR":  # the version has expired
                return
            uid = event["object"]["metadata"]["uid"]
            if event["type"] == "DELETED":
                objects.pop(uid, None)
            else:
                objects[uid] = event["object"]
            publish(path, list(objects.values()))


def _back_off(error: Exception) -> None:
    print(f"will retry after {error!r}", file=sys.stderr)
    time.sleep(0.5)
