#!/usr/bin/env bash
# Celery 5.7.0 with kombu 5.7.0 and redis-py 8.2.1; Valkey 9.1.0 (conda-forge).
# Expected: with `task_acks_late`, a task leaves the broker only after it has run.
# Seen: BRPOP removes the task, and the worker itself then stores it in the hash `unacked`. If the connection closes while that reply is on its way,
#   the task is in neither place, and never runs. The worker reconnects and runs later tasks.
# Why it matters: late acknowledgement does not give at-least-once delivery on Redis. Celery's issue 4354 describes the same window at a shutdown.
# Seen 2026-12-30. Needs micromamba. Installs into a temporary folder; the server listens on loopback.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
{
  micromamba create --yes --root-prefix "$dir/mamba" --prefix "$dir/programs" --override-channels -c conda-forge valkey-server=9.1.0
  python3 -m venv "$dir/env"
  "$dir/env/bin/pip" install --disable-pip-version-check 'celery[redis]==5.7.0' kombu==5.7.0 redis==8.2.1
} >"$dir/log" 2>&1 || { cat "$dir/log"; exit 1; }
cd "$dir"
export PATH=$dir/env/bin:$dir/programs/bin:$PATH
PORT=$(python -c 'import socket; print(socket.create_server(("127.0.0.1", 0)).getsockname()[1])')
export PORT
valkey-server --bind 127.0.0.1 --port "$PORT" --save '' >>log &
server=$!
trap 'kill "$server"; rm -rf "$dir"' EXIT
for _ in {1..100}; do valkey-cli -p "$PORT" ping >/dev/null 2>&1 && break; sleep 0.1; done
cat >proxy.py <<'PY'
"""Forwards connections to the server, and closes one instead of passing on the first reply that has the word first."""
import contextlib, os, socket, threading

dropped = threading.Event()
listener = socket.create_server(("127.0.0.1", 0))
URL = f"redis://127.0.0.1:{listener.getsockname()[1]}"


def copy(source, sink, is_reply):
    with contextlib.suppress(OSError):
        while data := source.recv(1 << 16):
            if is_reply and b"first" in data and not dropped.is_set():
                dropped.set()
                break
            sink.sendall(data)
        sink.shutdown(socket.SHUT_RDWR)


def accept():
    while True:
        client, server = listener.accept()[0], socket.create_connection(("127.0.0.1", os.environ["PORT"]))
        for ends in ((client, server, False), (server, client, True)):
            threading.Thread(target=copy, args=ends, daemon=True).start()


threading.Thread(target=accept, daemon=True).start()
PY
cat >tasks.py <<'PY'
import os

import celery
import redis

server = redis.Redis("127.0.0.1", int(os.environ["PORT"]), decode_responses=True)
app = celery.Celery(broker=os.environ["BROKER"], task_acks_late=True, broker_transport_options={"visibility_timeout": 2})


@app.task
def note(name):
    server.sadd("done", name)
PY
python - <<'PY'
import os, subprocess, sys, time

import proxy

os.environ["BROKER"] = proxy.URL
from tasks import note, server

options = "--pool=solo", "--without-mingle", "--without-gossip", "--without-heartbeat"
worker = subprocess.Popen(["celery", "--app=tasks", "worker", *options], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
try:
    note.delay("first")
    assert proxy.dropped.wait(60)
    time.sleep(2)
    note.delay("second")
    deadline = time.monotonic() + 60
    while time.monotonic() < deadline and not server.scard("done"):
        time.sleep(0.2)
    time.sleep(3)
    state = sorted(server.smembers("done")), server.llen("celery"), server.hlen("unacked")
finally:
    worker.terminate()
    worker.wait(30)
print("have run: {}; in the queue: {}; unacknowledged: {}".format(*state))
sys.exit(state != (["second"], 0, 0))
PY
