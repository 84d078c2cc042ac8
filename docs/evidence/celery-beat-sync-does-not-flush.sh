#!/usr/bin/env bash
# Celery 5.7.0 on the Python 3.11 of Debian 12, whose default for new shelves is dbm.ndbm (without python3-gdbm).
# Expected: with `beat_sync_every = 1`, the schedule file has the last run of a task as soon as that was sent.
# Seen: beat calls `shelve.sync`, but dbm.ndbm cannot flush, and writes only when it is closed. A beat that ends without
#   closing it has stored nothing. If the file was created with dbm.dumb, the run is there.
# Why it matters: after a kill or a failover, the next beat sends the task again, or begins to count its interval anew.
# Seen 2027-01-04. Installs into a temporary folder.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
{
  python3 -m venv "$dir/env" && "$dir/env/bin/pip" install --disable-pip-version-check --no-compile celery==5.7.0
} >"$dir/log" 2>&1 || { cat "$dir/log"; exit 1; }
cd "$dir"
env/bin/python - <<'PY'
import dbm.dumb, dbm.ndbm, os, sys

import celery.beat

app = celery.Celery(broker="memory://")
app.conf.beat_sync_every = 1
app.conf.beat_schedule = {"report": {"task": "report", "schedule": 3600.0}}
runs = {}
for kind in (dbm.ndbm, dbm.dumb):
    file = kind.__name__
    kind.open(file, "c").close()
    if not os.fork():
        first = celery.beat.PersistentScheduler(app, schedule_filename=file)
        first.apply_async(first.schedule["report"])
        os._exit(0)  # without closing, as after kill -9
    assert os.wait()[1] == 0
    runs[file] = celery.beat.PersistentScheduler(app, schedule_filename=file).schedule["report"].total_run_count
    print(f"Celery {celery.__version__} with {file}: after one run, the next beat knows of {runs[file]}")
sys.exit(runs != {"dbm.ndbm": 0, "dbm.dumb": 1})
PY
