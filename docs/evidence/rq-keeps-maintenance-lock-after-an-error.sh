#!/usr/bin/env bash
# RQ 3.1.0 with redis-py 8.2.1; Valkey 9.1.0 (conda-forge).
# Expected: a job that a worker has taken but not started waits in the intermediate queue. The maintenance that runs every `maintenance_interval`
#   finds it there, and retries it after a minute. Since pull request 2024, maintenance releases its lock when it is done.
# Seen: if a connection closes during maintenance, the worker reconnects and runs later jobs, but keeps the queue's maintenance lock, which
#   expires after 899 s. Until then no worker does maintenance on that queue, so the job stays in the intermediate queue.
# Why it matters: one outage of a few seconds both strands a job and turns off its rescue, so it is 16 minutes late whatever the interval.
# Seen 2026-12-30. Needs micromamba, and takes 90 s. Installs into a temporary folder; the server listens on loopback.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
{
  micromamba create --yes --root-prefix "$dir/mamba" --prefix "$dir/programs" --override-channels -c conda-forge valkey-server=9.1.0
  python3 -m venv "$dir/env"
  "$dir/env/bin/pip" install --disable-pip-version-check rq==3.1.0 redis==8.2.1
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
"""Forwards connections to the server, and closes one instead of passing on each of the first two reads of a job."""
import contextlib, os, socket, threading

dropped = []
listener = socket.create_server(("127.0.0.1", 0))
URL = f"redis://127.0.0.1:{listener.getsockname()[1]}"


def copy(source, sink, is_request):
    with contextlib.suppress(OSError):
        while data := source.recv(1 << 16):
            if is_request and b"HGETALL" in data and b"rq:job:" in data and len(dropped) < 2:
                dropped.append(data)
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

import redis

server = redis.Redis("127.0.0.1", int(os.environ["PORT"]), decode_responses=True)


def note(name):
    server.sadd("done", name)
PY
python - <<'PY'
import os, subprocess, sys, time

import redis, rq

import proxy
from tasks import note, server

queue = rq.Queue(connection=redis.Redis("127.0.0.1", int(os.environ["PORT"])))
options = "--url", proxy.URL, "--maintenance-interval", "1", "--worker-ttl", "17"
worker = subprocess.Popen(["rq", "worker", *options], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
try:
    for name in ("first", "second"):
        queue.enqueue(note, name, retry=rq.Retry(5))
    time.sleep(80)
    waiting, ttl = len(queue.intermediate_queue.get_job_ids()), server.ttl(queue.registry_cleaning_key)
finally:
    worker.kill()
    worker.wait()
done = sorted(server.smembers("done"))
print(f"closed connections: {len(proxy.dropped)}; have run: {done}; in the intermediate queue: {waiting}; the lock expires in {ttl} s")
sys.exit((len(proxy.dropped), done, waiting) != (2, ["second"], 1) or ttl < 700)
PY
