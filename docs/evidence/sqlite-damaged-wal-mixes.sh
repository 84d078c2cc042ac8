#!/usr/bin/env bash
# SQLite 3.55.0 in apsw 3.55.0.0 (PyPI), in WAL mode. The process is killed after a checkpoint, and one bit of the log's last frame changes.
# Expected: the frames have checksums, so recovery drops the damaged transaction, or finds it whole in the database file. Either way the
#   database is in a state that was once committed.
# Seen: half of the last transaction is there. A passive checkpoint, which is the automatic kind, copies the log and leaves it in place. Recovery
#   then takes the log's intact beginning for newer than the database file, and lays older pages over it. integrity_check says ok.
# Why it matters: a program that keeps a position or a version in the same transaction as its data, as a replica does, trusts a state that
#   never existed. Checkpoints that truncate the log close the gap.
# Seen 2026-12-31. All runs from a temporary folder; nothing is installed.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
python3 -m venv venv
venv/bin/pip install -q apsw==3.55.0.0
venv/bin/python - <<'PY'
import pathlib, shutil, sys

import apsw

print("SQLite", apsw.sqlite_lib_version())
database = apsw.Connection("live")
database.execute("""
    PRAGMA journal_mode = wal;
    CREATE TABLE a (version); CREATE TABLE b (version); INSERT INTO a VALUES (0); INSERT INTO b VALUES (0);
    PRAGMA wal_checkpoint(truncate);
    UPDATE a SET version = 1;
    BEGIN; UPDATE a SET version = 2; UPDATE b SET version = 2; COMMIT;
    PRAGMA wal_checkpoint(passive);
""").fetchall()

shutil.copy("live", "crashed")  # the files as a kill would leave them
log = bytearray(pathlib.Path("live-wal").read_bytes())
log[-10] ^= 1
pathlib.Path("crashed-wal").write_bytes(log)

recovered = apsw.Connection("crashed")
state, check = recovered.execute("SELECT * FROM a, b").get, recovered.pragma("integrity_check")
print(f"committed: (0, 0), (1, 0), (2, 2); recovered: {state}; integrity_check: {check}")
sys.exit((state, check) != ((1, 2), "ok"))
PY
