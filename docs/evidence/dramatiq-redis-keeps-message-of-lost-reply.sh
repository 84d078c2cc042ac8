#!/usr/bin/env bash
# Dramatiq 2.2.1 (RedisBroker) with redis-py 8.2.1; Valkey 9.1.0 (conda-forge).
# Expected: a message whose delivery fails is delivered again after `heartbeat_timeout`.
# Seen: if the connection closes while the reply to a fetch is on its way, the message stays in the worker's set of unacknowledged ones. The worker
#   reconnects and keeps its heartbeat, so no maintenance returns the message: with a timeout of 2 s it has not run after 10 s, although later
#   messages have. It runs after the worker has been replaced.
# Why it matters: a connection that a proxy or a failover resets delays a job until the next deployment.
# Seen 2026-12-30. Needs micromamba. Installs into a temporary folder; the server listens on loopback.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
{
  micromamba create --yes --root-prefix "$dir/mamba" --prefix "$dir/programs" --override-channels -c conda-forge valkey-server=9.1.0
  python3 -m venv "$dir/env"
  "$dir/env/bin/pip" install --disable-pip-version-check 'dramatiq[redis]==2.2.1' redis==8.2.1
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
python - <<'PY'
import logging, sys, time

import dramatiq
import proxy
from dramatiq.brokers.redis import RedisBroker

logging.disable()
done = set()


def start():
    broker = RedisBroker(url=proxy.URL, heartbeat_timeout=2000, maintenance_chance=1_000_000)
    actor = dramatiq.actor(lambda name: done.add(name), actor_name="note", broker=broker)
    worker = dramatiq.Worker(broker, worker_threads=1, worker_timeout=200)
    worker.start()
    return actor, worker


actor, worker = start()
actor.send("first")
assert proxy.dropped.wait(30)
time.sleep(5)
actor.send("second")
time.sleep(5)
before = sorted(done)
worker.stop()
_, worker = start()
time.sleep(6)
worker.stop()
print(f"after 10 s {before}, with a new worker {sorted(done)}")
sys.exit((before, sorted(done)) != (["second"], ["first", "second"]))
PY
