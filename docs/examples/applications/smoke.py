"""A smoke test for each application: `python smoke.py APPLICATION`. It knows nothing about laila."""

import json
import os
import sys
import uuid
from urllib.request import Request, urlopen


def call(method, path, body=None, authorization=""):
    data = None if body is None else json.dumps(body).encode()
    headers = {"Content-Type": "application/json", "Authorization": authorization}
    request = Request(f"http://127.0.0.1:{os.environ['PORT']}{path}", data, headers, method=method)
    with urlopen(request, timeout=10) as response:
        return json.load(response)


def jupyterhub(name):
    """A new user joins a new group."""
    login = "token only-for-this-test"
    call("POST", f"/hub/api/users/{name}", {}, login)
    call("POST", f"/hub/api/groups/{name}", {"users": [name]}, login)
    assert call("GET", f"/hub/api/users/{name}", None, login)["groups"] == [name]


def kinto(name):
    """A record is stored in a new collection."""
    login = "Basic dGVzdDp0ZXN0"  # test:test
    collection = f"/v1/buckets/{name}/collections/notes"
    call("PUT", f"/v1/buckets/{name}", {}, login)
    call("PUT", collection, {}, login)
    call("POST", f"{collection}/records", {"data": {"text": name}}, login)
    assert [record["text"] for record in call("GET", f"{collection}/records", None, login)["data"]] == [name]


def mlflow(name):
    """A run logs a metric."""
    runs = "/api/2.0/mlflow/runs"
    run = call("POST", f"{runs}/create", {"experiment_id": "0", "run_name": name})["run"]["info"]["run_id"]
    call("POST", f"{runs}/log-metric", {"run_id": run, "key": "loss", "value": 0.5, "timestamp": 1})
    metrics = call("GET", f"{runs}/get?run_id={run}")["run"]["data"]["metrics"]
    assert [metric["value"] for metric in metrics] == [0.5]


if __name__ == "__main__":
    {"jupyterhub": jupyterhub, "kinto": kinto, "mlflow": mlflow}[sys.argv[1]](str(uuid.uuid4()))
