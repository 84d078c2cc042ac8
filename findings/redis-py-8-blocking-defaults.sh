#!/usr/bin/env bash
# redis-py 8.2.1 with its defaults, beside 5.2.1; Valkey 9.1.0 (conda-forge).
# Expected: a client from `Redis.from_url` has no read timeout and practically no limit of connections, so BLPOP waits as long as it was told to,
#   in any number of threads. That is so in 5.2.1.
# Seen: with 8.2.1, BLPOP with a timeout of 7 s raises TimeoutError after 5 s, and of 130 threads that block at once, 30 get MaxConnectionsError.
# Why it matters: workers of queues and waiters for locks block in this way, and fail after an upgrade although the server is healthy. Pass
#   `socket_timeout` and `max_connections`.
# Seen 2026-12-27. Needs micromamba. Installs into a temporary folder; the server listens on loopback.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
{
  micromamba create --yes --root-prefix "$dir/mamba" --prefix "$dir/programs" --override-channels -c conda-forge valkey-server=9.1.0
  python3 -m venv "$dir/env"
  "$dir/env/bin/pip" install --disable-pip-version-check redis==8.2.1
  "$dir/env/bin/pip" install --disable-pip-version-check --target "$dir/old" redis==5.2.1
} >"$dir/log" 2>&1 || { cat "$dir/log"; exit 1; }
cd "$dir"
export PATH=$dir/programs/bin:$PATH
env/bin/python - <<'PY'
import contextlib, socket, subprocess, sys, time

CLIENT = """
import collections, sys
from concurrent.futures import ThreadPoolExecutor

import redis

client = redis.Redis.from_url(sys.argv[1])


def wait(seconds):
    try:
        return str(client.blpop(["jobs"], seconds))
    except redis.RedisError as error:
        return type(error).__name__


with ThreadPoolExecutor(130) as threads:
    print(redis.__version__, "7 s:", wait(7), "| 130 threads:", sorted(collections.Counter(threads.map(wait, [4] * 130)).items()))
"""

with socket.create_server(("127.0.0.1", 0)) as listener:
    port = listener.getsockname()[1]
server = subprocess.Popen(["valkey-server", "--bind", "127.0.0.1", "--port", str(port), "--save", ""], stdout=subprocess.DEVNULL)
for _ in range(600):
    with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", port)):
        break
    time.sleep(0.1)
try:
    command = [sys.executable, "-c", CLIENT, f"redis://127.0.0.1:{port}"]
    seen = "".join(subprocess.check_output(command, env=env, text=True) for env in ({"PYTHONPATH": "old"}, {}))
finally:
    server.kill()
print(seen, end="")
sys.exit(seen.splitlines() != [
    "5.2.1 7 s: None | 130 threads: [('None', 130)]",
    "8.2.1 7 s: TimeoutError | 130 threads: [('MaxConnectionsError', 30), ('None', 100)]",
])
PY
