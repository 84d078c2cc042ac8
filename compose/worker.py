"""A worker that shares out tasks with its copies, and records their progress in a checkpoint.

Run any number of copies, with workers.yaml or k8s/examples/workers.yaml. If one dies, another repeats its task. Each
exits with status 0 once all tasks have a result. They read these variables:

    STORAGE             a shared directory, laila://HOST:PORT/cluster, postgresql://… or s3://…
    LAILA_SECRET_FILE   the file with the cluster's read-write credential
    TASKS               the number of tasks (100)
    EXPIRY              the seconds after which a silent worker's task is taken over (30)
"""

import os
import random
import signal
import socket
import sys
import time
from functools import partial

from laila import DistributedAgent, SharedArtifactStore
from laila.errors import Closed

STORAGE = os.environ["STORAGE"]
TASKS = [f"image-{number}" for number in range(int(os.environ.get("TASKS", "100")))]
EXPIRY = float(os.environ.get("EXPIRY", "30"))


def work(store, task):
    print(f"working on {task}", flush=True)
    time.sleep(1)  # your work goes here
    # The checkpoint is written before the result, so it never lacks a finished task. A worker may die between the two,
    # so a repetition must find its task there and add nothing.
    with store.edit("checkpoint", create=True) as checkpoint:
        if task not in checkpoint.texts:
            checkpoint.add_text(task)
    return {"output": task.upper()}


def run(worker, tasks, work):
    worker.start_heartbeat()
    while tasks := worker.pending_tasks(tasks):  # neither finished nor failed
        random.shuffle(tasks)  # so that workers rarely reach for the same task
        for task in tasks:
            if worker.claim_task(task):
                try:
                    worker.publish_result(task, work(task))
                except Exception as error:  # also LockLost, if another worker has taken over
                    print(f"releasing {task}: {error}", flush=True)
                    worker.release_task(task, error)
        time.sleep(0.5)  # the remaining tasks are held by other workers, which may yet die


def main():
    name = f"{socket.gethostname()}-{os.getpid()}"
    with SharedArtifactStore(STORAGE) as store, DistributedAgent(name, STORAGE, expiry=EXPIRY) as worker:
        signal.signal(signal.SIGTERM, lambda *_: worker.close())  # frees its task at once
        run(worker, TASKS, partial(work, store))
        if failed := [task for task in TASKS if worker.get_result(task) is None]:
            sys.exit(f"gave up on {', '.join(failed)}; `laila agents --store ADDRESS` says why")
        print(
            f"{len(TASKS)} tasks have a result, and the checkpoint lists {len(store.load('checkpoint').texts)}"
        )


if __name__ == "__main__":
    try:
        main()
    except Closed:
        sys.exit("stopped before all tasks had a result")  # a Job would take status 0 for its completion
