#!/usr/bin/env bash
# BullMQ for Python 3.4.4 with redis-py 8.2.1, both with their defaults; Valkey 9.1.0 (conda-forge).
# Expected: an idle worker waits up to 5 s for a marker in a sorted set, and then looks at the queue anyway. So if another client takes the marker
#   and disappears, as a worker may at a deployment, the job is 5 s late.
# Seen: the job still waits after 16 s, and runs only when the next job is added. redis-py 8 gives up on a read after 5 s too, and the worker then
#   begins to wait again without looking. With `socket_timeout` of 10 s, the job runs after 5 s.
# Why it matters: on a quiet queue, an accepted job stays in "waiting" beside an idle worker, and nothing is logged.
# Seen 2026-12-30. Needs micromamba. Installs into a temporary folder; the server listens on loopback.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
{
  micromamba create --yes --root-prefix "$dir/mamba" --prefix "$dir/programs" --override-channels -c conda-forge valkey-server=9.1.0
  python3 -m venv "$dir/env"
  "$dir/env/bin/pip" install --disable-pip-version-check bullmq==3.4.4 redis==8.2.1
} >"$dir/log" 2>&1 || { cat "$dir/log"; exit 1; }
cd "$dir"
export PATH=$dir/env/bin:$dir/programs/bin:$PATH
PORT=$(python -c 'import socket; print(socket.create_server(("127.0.0.1", 0)).getsockname()[1])')
export PORT
valkey-server --bind 127.0.0.1 --port "$PORT" --save '' >>log &
server=$!
trap 'kill "$server"; rm -rf "$dir"' EXIT
for _ in {1..100}; do valkey-cli -p "$PORT" ping >/dev/null 2>&1 && break; sleep 0.1; done
python - <<'PY'
import asyncio, os, sys

import bullmq
import redis.asyncio

ADDRESS = {"host": "127.0.0.1", "port": int(os.environ["PORT"])}


async def trial(name, **options):
    done, other = [], redis.asyncio.Redis(**ADDRESS, socket_timeout=None)

    async def process(job, token):
        done.append(job.name)

    # The server hands the marker to the client that has waited longest.
    taken = asyncio.create_task(other.bzpopmin(f"bull:{name}:marker", 30))
    await asyncio.sleep(0.5)
    worker = bullmq.Worker(name, process, {"connection": ADDRESS | options})
    queue = bullmq.Queue(name, {"connection": ADDRESS})
    await asyncio.sleep(2)
    await queue.add("first", {})
    assert await taken
    await asyncio.sleep(16)
    alone = done.copy()
    await queue.add("second", {})
    await asyncio.sleep(3)
    print(f"{name}: after 16 s {alone}, after another job {sorted(done)}")
    await asyncio.gather(worker.close(), queue.close(), other.aclose())
    return alone, sorted(done)


async def main():
    return await asyncio.gather(trial("defaults"), trial("socket_timeout", socket_timeout=10))


sys.exit(asyncio.run(main()) != [([], ["first", "second"]), (["first"], ["first", "second"])])
PY
