#!/usr/bin/env bash
# PostgreSQL 18.6 (conda-forge) with its default settings, psycopg 3.3.11.
# Expected: if `SELECT pg_advisory_lock(1)` fails with lock_not_available (55P03), the session does not hold the lock.
# Seen: with four sessions and a lock_timeout of a few milliseconds, one soon gets that error although pg_locks shows it as the holder. The lock
#   was granted just as the timer fired, and a session-level lock outlives the failed transaction.
# Why it matters: a client that returns this connection to its pool keeps everybody else out until the connection ends. After the error, call
#   pg_advisory_unlock_all() or close the connection.
# Seen 2026-12-31. Needs micromamba. Installs into a temporary folder; the server listens on a socket there.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
{
  micromamba create --yes --root-prefix "$dir/mamba" --prefix "$dir/programs" --override-channels -c conda-forge postgresql=18.6
  python3 -m venv "$dir/env"
  "$dir/env/bin/pip" install --disable-pip-version-check 'psycopg[binary]==3.3.11'
} >"$dir/log" 2>&1 || { cat "$dir/log"; exit 1; }
cd "$dir"
export PATH=$dir/programs/bin:$PATH
chmod 777 "$dir" # PostgreSQL does not run as root
env/bin/python - <<'PY'
import os, random, subprocess, sys, time
from concurrent.futures import ThreadPoolExecutor

import psycopg

user = {"user": "nobody", "group": "nogroup"} if os.getuid() == 0 else {}
HELD = "SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND granted AND pid = pg_backend_pid()"
held_after_timeout = []


def run(*command):
    return subprocess.run(command, check=True, capture_output=True, text=True, **user).stdout.strip()


def compete(end):
    with psycopg.connect(host=os.getcwd(), user="postgres", autocommit=True) as session:
        while time.monotonic() < end and sum(held_after_timeout) < 3:
            try:
                session.execute(f"SET LOCAL lock_timeout = {random.randint(2, 8)}; SELECT pg_advisory_lock(1)")
                time.sleep(0.002)
            except psycopg.errors.LockNotAvailable:
                held_after_timeout.append(session.execute(HELD).fetchone()[0])
            session.execute("SELECT pg_advisory_unlock_all()")


run(*"initdb --no-sync -A trust -U postgres data".split())
run("pg_ctl", "start", "-D", "data", "-l", "server.log", "-o", f"-h '' -k {os.getcwd()}")
try:
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(compete, [time.monotonic() + 90] * 4))
finally:
    run(*"pg_ctl stop -D data -m fast".split())
print(f"{run('postgres', '-V')}: the session held the lock after {sum(held_after_timeout)} of {len(held_after_timeout)} lock timeouts")
sys.exit(not any(held_after_timeout))
PY
