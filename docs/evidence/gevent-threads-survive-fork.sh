#!/usr/bin/env bash
# gevent 26.9.0 with greenlet 3.5.6, on Python 3.11.2.
# Expected: after os.fork() only the forking thread exists in the child, and Thread.is_alive() tells the truth.
# Seen: after monkey.patch_all(), another threading.Thread goes on running in the child, although is_alive() is False there.
#   When it ends, the module threading prints a KeyError.
# Why it matters: a library that closes its parent's sockets in a child must also stop its own I/O thread, and must not
#   reset the locks that such threads hold.
# Seen 2026-12-27. The packages go into a temporary folder.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
python3 -m venv "$dir/venv"
"$dir/venv/bin/pip" install -q gevent==26.9.0 greenlet==3.5.6
"$dir/venv/bin/python" - >"$dir/out" 2>"$dir/errors" <<'PY'
from gevent import monkey

monkey.patch_all()
import os, threading, time

go, ran_in = threading.Event(), []
thread = threading.Thread(target=lambda: (go.wait(), ran_in.append(os.getpid())), daemon=True)
thread.start()
if child := os.fork():
    os.waitpid(child, 0)
else:
    alive = thread.is_alive()
    go.set()
    time.sleep(0.5)
    print(f"in the child: is_alive() {alive}, ran {ran_in == [os.getpid()]}", flush=True)
    os._exit(0)
PY
cat "$dir/out"
grep -q 'is_alive() False, ran True' "$dir/out"
grep '^KeyError' "$dir/errors"
