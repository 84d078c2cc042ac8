#!/usr/bin/env bash
# redis-py 8.2.1, Valkey 9.1.0 (conda-forge), through a relay that forwards about 6 MB/s without a pause.
# Expected: `socket_timeout` limits how long the connection may be silent, in both directions.
# Seen: with socket_timeout=3, GET of a 48 MiB value takes over twice the timeout and succeeds. SET of the same value raises "Timeout writing to
#   socket" after 3 s while its bytes flow: the value goes to one `sendall`, whose timeout covers the whole call.
# Why it matters: version 8 has a socket_timeout of 5 s by default, so large values can be read but not written over a slow link, and the error
#   suggests a dead server.
# Seen 2026-12-27. Needs micromamba. Installs into a temporary folder; server and relay listen on loopback.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
{
  micromamba create --yes --root-prefix "$dir/mamba" --prefix "$dir/programs" --override-channels -c conda-forge valkey-server=9.1.0
  python3 -m venv "$dir/env"
  "$dir/env/bin/pip" install --disable-pip-version-check redis==8.2.1
} >"$dir/log" 2>&1 || { cat "$dir/log"; exit 1; }
cd "$dir"
export PATH=$dir/programs/bin:$PATH
env/bin/python - <<'PY'
import contextlib, select, socket, subprocess, sys, threading, time

import redis

with socket.create_server(("127.0.0.1", 0)) as listener:
    port = listener.getsockname()[1]
server = subprocess.Popen(["valkey-server", "--bind", "127.0.0.1", "--port", str(port), "--save", ""], stdout=subprocess.DEVNULL)
for _ in range(600):
    with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", port)):
        break
    time.sleep(0.1)
relay = socket.create_server(("127.0.0.1", 0))


def forward():
    with contextlib.suppress(OSError), relay.accept()[0] as near, socket.create_connection(("127.0.0.1", port)) as far:
        other = {near: far, far: near}
        while data := (source := select.select([near, far], [], [])[0][0]).recv(65536):
            other[source].sendall(data)
            time.sleep(0.01)


value = bytes(48 << 20)
try:
    redis.Redis(port=port, socket_timeout=60).set("k", value)
    threading.Thread(target=forward, daemon=True).start()
    slow = redis.Redis.from_url(f"redis://127.0.0.1:{relay.getsockname()[1]}", socket_timeout=3)
    started = time.monotonic()
    assert slow.get("k") == value
    read = time.monotonic() - started
    print(f"redis-py {redis.__version__}: GET succeeded after {read:.1f} s")
    started = time.monotonic()
    try:
        slow.set("k", value)
    except redis.TimeoutError as error:
        print(f"SET failed after {time.monotonic() - started:.1f} s: {error}")
        sys.exit(read < 6 or "writing" not in str(error))
    sys.exit("SET succeeded")
finally:
    server.kill()
PY
