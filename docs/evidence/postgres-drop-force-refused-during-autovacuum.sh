#!/usr/bin/env bash
# PostgreSQL 18.6 (conda-forge), psycopg 3.3.11.
# Expected: DROP DATABASE ... WITH (FORCE) succeeds wherever a plain DROP DATABASE does.
# Seen: while a worker of autovacuum is in the database, its owner, who is no superuser, gets insufficient_privilege (42501)
#   with FORCE. Without FORCE, the server stops the worker and drops the database.
# Why it matters: a test harness that drops its temporary databases with FORCE leaves one behind now and then. End your own
#   sessions with pg_terminate_backend, and drop the database without FORCE.
# Seen 2027-01-04. Needs micromamba. Installs into a temporary folder; the server listens on a socket there.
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
import os, subprocess, sys, time

import psycopg

user = {"user": "nobody", "group": "nogroup"} if os.getuid() == 0 else {}
WORKERS = "SELECT count(*) FROM pg_stat_activity WHERE query LIKE 'autovacuum: %numbers%'"


def run(*command):
    return subprocess.run(command, check=True, capture_output=True, text=True, **user).stdout.strip()


def connect(role, database="postgres"):
    return psycopg.connect(host=os.getcwd(), user=role, dbname=database, autocommit=True)


run(*"initdb --no-sync -A trust -U postgres data".split())
run("pg_ctl", "start", "-D", "data", "-l", "server.log", "-o", f"-h '' -k {os.getcwd()} -c autovacuum_naptime=1")
outcomes = []
try:
    with connect("postgres") as administrator:
        administrator.execute("CREATE ROLE app LOGIN CREATEDB")
        administrator.execute("CREATE DATABASE scratch OWNER app")
        with connect("app", "scratch") as session:
            slowly = "autovacuum_vacuum_cost_delay = 100, autovacuum_vacuum_cost_limit = 1"
            session.execute(f"CREATE TABLE numbers WITH ({slowly}) AS SELECT generate_series(1, 200000)")
        deadline = time.monotonic() + 60
        while not administrator.execute(WORKERS).fetchone()[0] and time.monotonic() < deadline:
            time.sleep(0.1)
    with connect("app") as owner:
        for statement in ("DROP DATABASE scratch WITH (FORCE)", "DROP DATABASE scratch"):
            try:
                owner.execute(statement)
                outcomes.append("dropped")
            except psycopg.Error as error:
                outcomes.append(error.sqlstate)
            print(f"{run('postgres', '-V')}: {statement}: {outcomes[-1]}")
finally:
    run(*"pg_ctl stop -D data -m fast".split())
sys.exit(outcomes != ["42501", "dropped"])
PY
