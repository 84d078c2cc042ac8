#!/usr/bin/env bash
# PostgreSQL 18.6 (conda-forge) with its default settings, psycopg 3.3.11.
# Expected: once the transaction that called nextval has committed, the sequence never returns that number again, even after a crash.
# Seen: session A calls nextval in a transaction that stays open and gets 1. Session B calls nextval, gets 2, and commits. After an immediate
#   shutdown and recovery the sequence returns 1, 2 again. Without session A, it continues after the committed number.
# Why it matters: `SELECT nextval(...)` is a common source of fencing tokens and of ids that are used outside the database. Two holders can get the
#   same token. A counter in a table row does not have this problem.
# Seen 2026-12-27. Needs micromamba. Installs into a temporary folder; the server listens on loopback.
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
import os, signal, socket, subprocess, sys, time

import psycopg

with socket.create_server(("127.0.0.1", 0)) as listener:
    port = listener.getsockname()[1]
user = {"user": "nobody", "group": "nogroup"} if os.getuid() == 0 else {}
subprocess.run("initdb --no-sync -A trust -U postgres data".split(), check=True, capture_output=True, **user)


def connect():
    for _ in range(600):
        try:
            return psycopg.connect(f"postgresql://postgres@127.0.0.1:{port}/postgres", autocommit=True)
        except psycopg.OperationalError:
            time.sleep(0.1)
    sys.exit("the server did not start")


def start():
    return subprocess.Popen(["postgres", "-D", "data", "-p", str(port), "-k", ""], stderr=subprocess.DEVNULL, **user)


def nextval(session, name):
    return session.execute("SELECT nextval(%s)", [name]).fetchone()[0]


repeated = {}
server = start()
try:
    for name in ("alone", "beside_open_transaction"):
        a, b = connect(), connect()
        b.execute(f"CREATE SEQUENCE {name}")
        if name != "alone":
            a.execute("BEGIN")
            nextval(a, name)
        b.execute("BEGIN")
        committed = nextval(b, name)
        b.execute("COMMIT")
        server.send_signal(signal.SIGQUIT)  # what `pg_ctl stop -m immediate` does
        server.wait()
        server = start()
        with connect() as later:
            after = [nextval(later, name) for _ in range(2)]
            print(f"PostgreSQL {later.info.parameter_status('server_version')}, {name}: committed {committed}, after recovery {after}")
        repeated[name] = committed in after
finally:
    server.send_signal(signal.SIGQUIT)
    server.wait()
sys.exit(repeated != {"alone": False, "beside_open_transaction": True})
PY
