#!/usr/bin/env bash
# PySyncObj 0.3.17 (Raft in Python), three nodes in one process, each with a `journalFile`.
# Expected: its configuration says of the journal "Save each record as soon as received", and Raft requires an entry to be on stable storage
#   before a node acknowledges it. So 100 calls with `sync=True`, one after the other, should cause at least 200 syncs.
# Seen: none. The journal is a memory map that is flushed only by `destroy()`, and the term and vote are renamed into place without an fsync.
# Why it matters: the journal survives a killed process, so tests pass, but nothing puts an acknowledged write on a disk before a power failure.
# Seen 2026-12-29. Needs strace. Installs into a temporary folder; the nodes listen on loopback.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
{ python3 -m venv env && env/bin/pip install --disable-pip-version-check pysyncobj==0.3.17; } >log 2>&1 || { cat log; exit 1; }
cat >nodes.py <<'PY'
import os, socket, time
from pysyncobj import SyncObj, SyncObjConf
from pysyncobj.batteries import ReplDict

probes = [socket.create_server(("127.0.0.1", 0)) for _ in range(3)]
addresses = [f"127.0.0.1:{probe.getsockname()[1]}" for probe in probes]
for probe in probes:
    probe.close()
tables = [ReplDict() for _ in addresses]
nodes = [
    SyncObj(own, [one for one in addresses if one != own], SyncObjConf(journalFile=f"journal-{n}"), consumers=[tables[n]])
    for n, own in enumerate(addresses)
]
for n in range(100):
    tables[0].set(n, f"value-{n}", sync=True, timeout=30)
time.sleep(2)
journals = sum(b"value-99" in open(f"journal-{n}", "rb").read() for n in range(3))
print(f"100 writes were acknowledged; the last one is in {journals} journals", flush=True)
os.fdatasync(os.open("journal-0", os.O_RDONLY))  # shows that the trace would see a sync
os._exit(journals != 3)
PY
strace -f -qq -o trace -e trace=fsync,fdatasync,msync,sync,syncfs,sync_file_range,openat env/bin/python nodes.py
syncs=$(($(grep -cE '^[0-9]+ +[a-z]*sync[a-z_]*\(|O_D?SYNC' trace) - 1))
echo "syncs, and files opened with O_SYNC or O_DSYNC: $syncs"
[ "$syncs" = 0 ]
