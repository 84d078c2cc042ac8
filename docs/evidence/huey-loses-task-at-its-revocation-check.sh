#!/usr/bin/env bash
# huey 3.5.6 (RedisHuey) with redis-py 8.2.1; Valkey 9.1.0 (conda-forge).
# Expected: huey's documentation says that a task is lost if the consumer dies while it runs. While the consumer lives, an error leads to a retry
#   of a task that has `retries`, or at least to a signal.
# Seen: after taking a task from the queue, the consumer asks with HMGET whether it was revoked. If the connection closes then, the task does not
#   run, is not retried, and emits no signal. The consumer logs the error and runs later tasks.
# Why it matters: `retries` and a handler for SIGNAL_INTERRUPTED or SIGNAL_ERROR do not cover a reset of the connection.
# Seen 2026-12-30. Needs micromamba. Installs into a temporary folder; the server listens on loopback.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
{
  micromamba create --yes --root-prefix "$dir/mamba" --prefix "$dir/programs" --override-channels -c conda-forge valkey-server=9.1.0
  python3 -m venv "$dir/env"
  "$dir/env/bin/pip" install --disable-pip-version-check huey==3.5.6 redis==8.2.1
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
"""Forwards connections to the server, and closes one instead of passing on the first HMGET."""
import contextlib, os, socket, threading

dropped = threading.Event()
listener = socket.create_server(("127.0.0.1", 0))
URL = f"redis://127.0.0.1:{listener.getsockname()[1]}"


def copy(source, sink, is_request):
    with contextlib.suppress(OSError):
        while data := source.recv(1 << 16):
            if is_request and b"HMGET" in data and not dropped.is_set():
                dropped.set()
                break
            sink.sendall(data)
        sink.shutdown(socket.SHUT_RDWR)


def accept():
    while True:
        client, server = listener.accept()[0], socket.create_connection(("127.0.0.1", os.environ["PORT"]))
        for ends in ((client, server, True), (server, client, False)):
            threading.Thread(target=copy, args=ends, daemon=True).start()


threading.Thread(target=accept, daemon=True).start()
PY
cat >tasks.py <<'PY'
import os

import huey
import redis

server = redis.Redis("127.0.0.1", int(os.environ["PORT"]), decode_responses=True)
app = huey.RedisHuey(url=os.environ["BROKER"])


@app.task(retries=5)
def note(name):
    server.sadd("done", name)


@app.signal()
def record(signal, task, *error):
    server.rpush(f"signals:{task.args[0]}", signal)
PY
python - <<'PY'
import os, subprocess, sys, time

import proxy

os.environ["BROKER"] = proxy.URL
from tasks import app, note, server

worker = subprocess.Popen(["huey_consumer", "tasks.app"], stderr=subprocess.DEVNULL)
try:
    note("first")
    assert proxy.dropped.wait(60)
    note("second")
    deadline = time.monotonic() + 60
    while time.monotonic() < deadline and not server.scard("done"):
        time.sleep(0.2)
    time.sleep(3)
    state = sorted(server.smembers("done")), app.pending_count() + app.scheduled_count(), server.lrange("signals:first", 0, -1)
finally:
    worker.kill()
    worker.wait()
print("have run: {}; waiting: {}; signals of the first task: {}".format(*state))
sys.exit(state != (["second"], 0, ["enqueued"]))
PY
