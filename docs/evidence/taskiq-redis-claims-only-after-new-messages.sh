#!/usr/bin/env bash
# taskiq 0.13.0 with taskiq-redis 1.2.4 (RedisStreamBroker) and redis-py 8.2.1; Valkey 9.1.0 (conda-forge).
# Expected: a message that a dead worker has left unacknowledged is claimed by another worker once `idle_timeout` has passed.
# Seen: with `idle_timeout` of 1 s it is still pending after 10 s. The worker looks for such messages only after it has received a new one, so the
#   task runs when the next one is sent.
# Why it matters: on a quiet queue, such as one for nightly work, a crash or a lost reply delays a task until the next one, however long that is.
# Seen 2026-12-30. Needs micromamba. Installs into a temporary folder; the server listens on loopback.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
{
  micromamba create --yes --root-prefix "$dir/mamba" --prefix "$dir/programs" --override-channels -c conda-forge valkey-server=9.1.0
  python3 -m venv "$dir/env"
  "$dir/env/bin/pip" install --disable-pip-version-check taskiq==0.13.0 taskiq-redis==1.2.4 redis==8.2.1
} >"$dir/log" 2>&1 || { cat "$dir/log"; exit 1; }
cd "$dir"
export PATH=$dir/env/bin:$dir/programs/bin:$PATH
PORT=$(python -c 'import socket; print(socket.create_server(("127.0.0.1", 0)).getsockname()[1])')
export PORT
valkey-server --bind 127.0.0.1 --port "$PORT" --save '' >>log &
server=$!
trap 'kill "$server"; rm -rf "$dir"' EXIT
for _ in {1..100}; do valkey-cli -p "$PORT" ping >/dev/null 2>&1 && break; sleep 0.1; done
cat >tasks.py <<'PY'
import os

import redis
import taskiq_redis

URL = f"redis://127.0.0.1:{os.environ['PORT']}"
broker = taskiq_redis.RedisStreamBroker(URL, idle_timeout=1000, unacknowledged_lock_timeout=1)


@broker.task
def note(name):
    redis.Redis.from_url(URL).sadd("done", name)
PY
python - <<'PY'
import asyncio, os, signal, subprocess, sys, time

import redis
from tasks import URL, broker, note

server = redis.Redis.from_url(URL, decode_responses=True)


async def main():
    await broker.startup()
    await note.kiq("first")
    assert server.xreadgroup("taskiq", "a worker that dies", {"taskiq": ">"})
    worker = subprocess.Popen(["taskiq", "worker", "tasks:broker", "--workers=1", "--log-level=ERROR"], process_group=0)
    try:
        deadline = time.monotonic() + 60
        while time.monotonic() < deadline and not any(client["cmd"] == "xreadgroup" and "b" in client["flags"] for client in server.client_list()):
            time.sleep(0.2)
        time.sleep(10)
        alone = sorted(server.smembers("done"))
        await note.kiq("second")
        time.sleep(4)
        return alone, sorted(server.smembers("done"))
    finally:
        os.killpg(worker.pid, signal.SIGKILL)
        worker.wait()
        await broker.shutdown()


alone, later = asyncio.run(main())
print(f"after 10 s {alone}, after another task {later}")
sys.exit((alone, later) != ([], ["first", "second"]))
PY
