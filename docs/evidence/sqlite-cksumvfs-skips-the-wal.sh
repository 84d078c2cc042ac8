#!/usr/bin/env bash
# SQLite 3.55.0 with its checksum VFS (cksumvfs), as apsw 3.55.0.0 (PyPI) ships both, in WAL mode. One bit changes on the disk.
# Expected: a page with a flipped bit gives SQLITE_IOERR_DATA wherever it is read from, and so is never copied anywhere.
# Seen: that holds for the database file only. A page that is read from the write-ahead log of an open database is not verified, so the query
#   returns the changed value. The next checkpoint copies that page with a new, valid checksum, and from then on nothing can tell.
# Why it matters: the newest data of a busy database is in its log. A program that relies on the extension to notice a failing disk gets
#   wrong answers for exactly those rows, and keeps them.
# Seen 2026-12-31. All runs from a temporary folder; nothing is installed.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
python3 -m venv venv
venv/bin/pip install -q apsw==3.55.0.0
venv/bin/python - <<'PY'
import pathlib, sys

import apsw, apsw.sqlite_extra

apsw.sqlite_extra.load(apsw.Connection(":memory:"), "cksumvfs")
print("SQLite", apsw.sqlite_lib_version())


def connect(name):
    return apsw.Connection(name, vfs="cksmvfs")


def create(name):
    database = connect(name)
    database.reserve_bytes("main", 8)
    database.execute("CREATE TABLE accounts (balance)")
    database.pragma("journal_mode", "wal")
    database.execute("INSERT INTO accounts VALUES ('EUR 100')")
    assert database.pragma("checksum_verification") == "1"
    return database


def flip_a_bit(name):
    with open(name, "r+b") as file:
        file.seek(pathlib.Path(name).read_bytes().rindex(b"EUR 100") + 4)
        file.write(b"9")


def balance(name):
    try:
        return connect(name).execute("SELECT balance FROM accounts").get
    except apsw.Error as error:
        return type(error).__name__


create("closed").close()
flip_a_bit("closed")
seen = {"in the database file": balance("closed")}
writer = create("open")
flip_a_bit("open-wal")
seen["in the log"] = balance("open")
writer.pragma("wal_checkpoint", "truncate")
seen["in the log, after a checkpoint"] = balance("open")
for where, answer in seen.items():
    print(f"{where:32} {answer}")
sys.exit(list(seen.values()) != ["IOError", "EUR 900", "EUR 900"])
PY
