"""An application that knows one address. It counts, holds a lock and watches, with default settings and no retry.

It reads requests as JSON lines. The first one has the address and the credential, and each gets a report as its answer.
"""

import json
import sys
import threading
import time

import laila

report = {"counted": 0, "stored": 0, "watched": 0, "locked": 0, "artifacts": 0, "errors": []}


def count():
    report["stored"] = cluster.update("count", lambda old: old + 1, default=0).data
    report["counted"] += 1


def watch():
    for entry in cluster.watch("count"):
        report["watched"] = entry.data


def lock():
    with cluster.lock("brief"):
        report["locked"] += 1


def add_to_artifact():
    with cluster.artifacts.edit(f"log-{report['artifacts'] // 20}", create=True) as log:
        log.add_text("line")
    report["artifacts"] += 1


def repeat(call):
    while True:
        try:
            call()
        except laila.errors.LailaError as error:
            executed = getattr(error, "executed", None)
            report["errors"].append({"call": call.__name__, "executed": executed, "error": repr(error)})
        time.sleep(0.1)


for number, request in enumerate(map(json.loads, sys.stdin)):
    if number == 0:
        cluster = laila.connect(request["address"], secret=request["credential"])
        hold = cluster.lock("scheduler", ttl=request["ttl"]).acquire()
        for call in (count, watch, lock, add_to_artifact):
            threading.Thread(target=repeat, args=(call,), daemon=True).start()
    print(json.dumps({"id": request["id"], **report, "loss": hold.loss}), flush=True)
