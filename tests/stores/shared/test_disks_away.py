"""Disks that are away, exchanged, copied or restored: nothing begins in an empty mount point, no copy is a member."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.stores.shared.child import run
from tests.stores.shared.mounts import mounted

pytestmark = pytest.mark.real


@pytest.fixture(autouse=True)
def state(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("LAILA_STATE_DIR", str(tmp_path / "state"))


BACKUP = """
import os, shutil, subprocess, sys
from laila import ReplicatedStore
from laila.errors import MixedReplicas
from laila.maif import create_maif
base = sys.argv[1]
disk, backup = f"{base}/disk", f"{base}/backup"
os.mkdir(disk), os.mkdir(f"{disk}-real")
subprocess.run(["mount", "--bind", f"{disk}-real", disk], check=True)
places = [f"{disk}/a", f"{base}/b", f"{base}/c"]
with ReplicatedStore(places) as store:
    store.save("doc", create_maif("doc"))
    shutil.copytree(places[0], backup)
subprocess.run(["umount", disk], check=True)
for listed in ([backup], [backup, *places[1:]]):
    try:
        print("opened", ReplicatedStore(listed))
    except MixedReplicas as error:
        print(error)
"""


def test_a_copy_is_refused_while_the_disk_of_the_original_is_not_mounted(tmp_path: Path) -> None:
    output = run(BACKUP, tmp_path / "ours", before=mounted(tmp_path / "ours")).splitlines()
    assert len(output) == 2
    assert all("backup is a copy of" in line and "is not mounted" in line for line in output), output


POOLS = """
import os, subprocess, sys
from laila.errors import LailaError
from laila.locks import connect
from laila.pools import FilesystemPool, SqlitePool
base = sys.argv[1]
disk = f"{base}/disk"
os.mkdir(disk), os.mkdir(f"{disk}-real")
subprocess.run(["mount", "--bind", f"{disk}-real", disk], check=True)
ways = (
    lambda: FilesystemPool(f"{disk}/files"), lambda: SqlitePool(f"{disk}/pool.db"), lambda: connect(f"{disk}/locks")
)
for way in ways:
    way().close()
subprocess.run(["umount", disk], check=True)
for way in ways:
    try:
        print("opened", way())
    except LailaError as error:
        print(error)
assert os.listdir(disk) == []
"""


def test_no_pool_and_no_lock_directory_begins_where_a_disk_is_not_mounted(tmp_path: Path) -> None:
    output = run(POOLS, tmp_path / "ours", before=mounted(tmp_path / "ours")).splitlines()
    assert len(output) == 3
    assert all("mount it" in line for line in output), output


GONE = """
import os, subprocess, sys
from laila.errors import LockUnavailable
from laila.locks import connect
base = sys.argv[1]
disk = f"{base}/disk"
os.mkdir(disk), os.mkdir(f"{disk}-real")
subprocess.run(["mount", "--bind", f"{disk}-real", disk], check=True)
with connect(disk) as service:
    subprocess.run(["umount", "-l", disk], check=True)
    try:
        print("locked where no other node sees it", service.lock("x").acquire(1))
    except LockUnavailable as error:
        print(error)
"""


def test_a_volume_of_locks_that_is_unmounted_in_the_middle(tmp_path: Path) -> None:
    assert "is no longer mounted at" in run(GONE, tmp_path / "ours", before=mounted(tmp_path / "ours"))


EXCHANGED = """
import os, subprocess, sys, time
from laila import ReplicatedStore
from laila.maif import create_maif
base = sys.argv[1]
disks = [f"{base}/disk{number}" for number in range(3)]
for disk in disks:
    os.mkdir(disk)
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=4m", "none", disk], check=True)
with ReplicatedStore([f"{disk}/store" for disk in disks]) as store:
    store.save("doc", create_maif("doc"))
    subprocess.run(["umount", "-l", disks[0]], check=True)
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=5m", "none", disks[0]], check=True)
    os.mkdir(f"{disks[0]}/store")
    end = time.monotonic() + 40
    while [row["state"] for row in store.admin.status()["replicas"]] != ["ok"] * 3:
        assert time.monotonic() < end, store.admin.status()
        time.sleep(0.1)
"""


def test_a_disk_that_is_exchanged_below_a_replica_is_rebuilt(tmp_path: Path) -> None:
    run(EXCHANGED, tmp_path / "ours", before=mounted(tmp_path / "ours"))


LOGGED = """
import os, subprocess, sys, threading
from laila.pools import SqlitePool
here, there = [f"{sys.argv[1]}/{name}" for name in ("here", "there")]
subprocess.run(["mount", "--make-rprivate", "/"], check=True)
for disk in (here, there):
    os.mkdir(disk)
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=4m", "none", disk], check=True)
pid = os.fork()
if not pid:
    SqlitePool(f"{there}/pool.db")["kept"] = 1
    os._exit(0)  # as after a power cut, the entry is in the log only
os.waitpid(pid, 0)
pool = SqlitePool(f"{here}/pool.db")
pool["old"] = 1
reading, go = threading.Event(), threading.Event()
thread = threading.Thread(target=pool.backend._database.read, args=(lambda _: (reading.set(), go.wait()),))
thread.start()
reading.wait()
subprocess.run(["umount", "-l", here], check=True)
subprocess.run(["mount", "--move", there, here], check=True)
print(sorted(pool))
go.set()
thread.join()
pool["new"] = 1
print(sorted(pool))
with SqlitePool(f"{here}/pool.db") as other:
    print(sorted(other))
"""


def test_an_exchanged_disk_keeps_the_log_of_its_sqlite_pool(tmp_path: Path) -> None:
    """Connections to the old disk do not delete it, and no write goes to the old disk."""
    output = run(LOGGED, tmp_path / "ours", before=mounted(tmp_path / "ours"))
    assert output.splitlines() == ["['kept']", "['kept', 'new']", "['kept', 'new']"]
