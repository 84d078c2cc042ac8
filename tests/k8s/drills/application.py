"""An application that connects as docs/operate/kubernetes.md says.

It is a client program of the lab. Each operation is one call with laila's default settings, and nothing is retried.
A key that starts with `artifact` is in a `ReplicatedStore`; any other is an entry, reached through the Service.

Drills use an application in its own pod, not laila's lab clients. Those run in the nodes' pods and stop with them, so
they cannot show that no call fails.
"""

import json
import os
import re
import sys
from functools import cached_property
from pathlib import Path

import laila
from laila.errors import ArtifactNotFound, EntryNotFound
from laila.maif import create_maif


def padding(value):
    """Every fifth value is a large one, which the members keep as a file."""
    return os.urandom(0 if value % 5 else 300_000)


class Artifacts:
    @cached_property
    def store(self):
        namespace = re.search(r"search ([\w-]+)\.svc", Path("/etc/resolv.conf").read_text())[1]
        return laila.ReplicatedStore(
            [f"laila://laila-{n}.laila-peers.{namespace}.svc:7400/store" for n in range(3)]
        )

    def write(self, key, value):
        artifact = create_maif("drill")
        artifact.add_text(json.dumps(value))
        artifact.add_value(padding(value))
        self.store.save(key, artifact)

    def read(self, key):
        try:
            return json.loads(self.store.load(key).get_content_list()[0]["text"])
        except ArtifactNotFound:
            return None


class Entries:
    @cached_property
    def cluster(self):
        return laila.connect("laila://laila:7400/cluster")

    def write(self, key, value):
        self.cluster.memorize(laila.constant([value, padding(value)], nickname=key)).wait()

    def read(self, key):
        try:
            return self.cluster.remember(nickname=key).data[0]
        except EntryNotFound:
            return None


artifacts, entries = Artifacts(), Entries()


def perform(request):
    if request["op"] == "hello":
        return {}
    data = artifacts if request["key"].startswith("artifact") else entries
    if request["op"] == "read":
        return {"value": data.read(request["key"])}
    data.write(request["key"], request["value"])
    return {}


for request in map(json.loads, sys.stdin):
    try:
        answer = {"ok": True, "result": perform(request)}
    except Exception as error:
        executed = getattr(error, "executed", "maybe")
        answer = {
            "ok": False,
            "error": {"code": type(error).__name__, "message": str(error), "executed": executed},
        }
    print(json.dumps({"id": request["id"], **answer}), flush=True)
