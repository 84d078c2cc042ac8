"""A worker that shares out tasks with its copies.

Run any number of copies, with workers.yaml or k8s/examples/workers.yaml. If one dies, another repeats its task. Each
exits with status 0 once all tasks have a result. They read these variables:

    LAILA_STORE         laila://HOST:PORT/cluster/APPLICATION, postgresql://…, s3://…, or a shared directory
    LAILA_SECRET_FILE   the file with a credential that may write there
    TASKS               the number of tasks (100)
    EXPIRY              the seconds after which a silent worker's task is taken over (30)
"""

import os
import socket
import sys
import time

import laila

STORE = os.environ["LAILA_STORE"]
TASKS = [f"image-{number}" for number in range(int(os.environ.get("TASKS", "100")))]
EXPIRY = float(os.environ.get("EXPIRY", "30"))


def work(task):
    print(f"working on {task}", flush=True)
    time.sleep(1)  # your work goes here
    return {"output": task.upper()}  # it is signed and stored, so the job needs no checkpoint of its own


def new_worker():
    if "://" not in STORE:  # a directory needs no connection
        return laila.DistributedAgent(f"{socket.gethostname()}-{os.getpid()}", STORE, expiry=EXPIRY)
    return laila.connect().agent(expiry=EXPIRY)


if __name__ == "__main__":
    with new_worker() as worker:
        summary = worker.run(work, TASKS)  # SIGTERM frees the task, and ends the program with status 143
    if summary.failed:
        sys.exit(f"gave up on {summary.failed} tasks")  # the log has the command that lists their failures
    print(f"{summary.finished} tasks have a result")
