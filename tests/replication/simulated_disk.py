"""Real files that lose what was not synced, fill up, and rot: the disks of the simulator."""

from __future__ import annotations

import errno
import math
import os
import random
import stat
from pathlib import Path
from types import SimpleNamespace

from laila.system.files.reserve import kept_free

_BLOCK, _BLOCKS = 4096, 1 << 22
_SMALL_DISK = 8 << 20


class PowerLoss(BaseException):
    """The machine has lost power in the middle of an fsync."""


class SimulatedDisk:
    """Records what each fsync below `root` has made durable.

    Attributes:
        failure: What the `countdown`-th next fsync raises.
        full: "new files" if there is no space for those, "all" if there is none for the log either, or "".
        capacity: If set, the bytes of large values that it can hold.
        hung_since: When it has stopped responding, or infinity. Its machine makes jobs and fsyncs wait.
        starves_probe: Whether only the member's probe waits, as behind a large transfer on a slow disk.
        syncs: The number of fsyncs so far.
        flipped: The inodes of the files in which a bit was flipped.
    """

    def __init__(self, root: Path, chance: random.Random) -> None:
        self.root, self._chance = root, chance
        self.metadata = root / ".laila"
        self._contents: dict[int, bytes] = {}
        self._names: dict[str, set[str]] = {}
        self._tables: dict[int, tuple[bytes, bytes]] = {}
        self._named_table = 0
        self._pins: dict[int, int] = {}
        """A descriptor for each recorded inode. Otherwise ext4 could give its number to a new file."""
        self.failure: BaseException | None = None
        self.countdown = 0
        self.full = ""
        self.capacity: int | None = None
        self.hung_since = math.inf
        self.starves_probe = False
        self.syncs = 0
        self.flipped: set[int] = set()

    @property
    def hangs(self) -> bool:
        return self.hung_since < math.inf

    def used(self) -> int:
        """Return the bytes of the large values, complete or not."""
        folders = (self.metadata / name for name in ("values", "incoming"))
        return sum(path.stat().st_size for folder in folders for path in folder.iterdir())

    def fail_soon(self, *, power: bool) -> None:
        self.failure = PowerLoss() if power else OSError(errno.EIO, "simulated")
        self.countdown = self._chance.randint(1, 4)

    def usage(self) -> SimpleNamespace:
        """Return what `os.fstatvfs` would."""
        if self.capacity is not None:
            free = max(0, kept_free(_SMALL_DISK) + self.capacity - self.used())
            return SimpleNamespace(f_frsize=1, f_blocks=_SMALL_DISK, f_bavail=free)
        return SimpleNamespace(f_frsize=_BLOCK, f_blocks=_BLOCKS, f_bavail=0 if self.full else _BLOCKS)

    def sync(self, descriptor: int, path: str) -> None:
        self.countdown -= 1
        self.syncs += 1
        if self.failure is not None and self.countdown <= 0:
            failure, self.failure = self.failure, None
            raise failure
        status, table = os.fstat(descriptor), self.metadata / "table"
        if stat.S_ISDIR(status.st_mode):
            self._names[path] = {entry.name for entry in os.scandir(path)}
            if path == str(self.metadata) and table.exists():
                self._named_table = table.stat().st_ino
        elif self.full == "all" or (self.full and "/incoming/" in path):
            raise OSError(errno.ENOSPC, "simulated")
        elif path.endswith("table-wal"):  # SQLite's own fsyncs are invisible, so its two files count as one
            if table.exists():
                self._tables[table.stat().st_ino] = table.read_bytes(), Path(path).read_bytes()
        else:
            self._contents[status.st_ino] = Path(f"/proc/self/fd/{descriptor}").read_bytes()
            self._tables.pop(status.st_ino, None)
            if status.st_ino not in self._pins:
                self._forget_removed_files()
                self._pins[status.st_ino] = os.open(f"/proc/self/fd/{descriptor}", os.O_PATH)

    def close(self) -> None:
        while self._pins:
            os.close(self._pins.popitem()[1])

    def _forget_removed_files(self) -> None:
        for inode, descriptor in list(self._pins.items()):
            if inode != self._named_table and not os.fstat(descriptor).st_nlink:
                del self._contents[inode]
                self._tables.pop(inode, None)
                os.close(self._pins.pop(inode))

    def lose_power(self) -> None:
        """Keep or undo, by chance, each change since its last fsync. No file may be open."""
        for directory in (self.metadata / "log", self.metadata / "values"):
            for path in sorted(directory.glob("*")):
                self._lose_part_of(path, named=path.name in self._names.get(str(directory), ()))
        for path in sorted(self.root.glob("*.maif")):
            self._lose_part_of(path, named=True)
        table = self.metadata / "table"
        if table.exists() and self._named_table and self._chance.random() < 0.7:
            durable = self._tables.get(self._named_table) or (self._contents[self._named_table], b"")
            table.write_bytes(durable[0])
            (self.metadata / "table-wal").write_bytes(durable[1])
            self._named_table = table.stat().st_ino
            self._tables[self._named_table] = durable

    def flip(self, path: Path) -> None:
        """Flip one bit in place. Most of a small table is zeros, where that would harm nothing."""
        data = path.read_bytes()
        if not data:
            return
        positions = (self._chance.randrange(len(data)) for _ in range(200))
        at = next((position for position in positions if data[position]), 0)
        if path.name == "table" and self._chance.random() < 0.5:  # in a key, of which an index has a copy
            found = data.find(b"eplain", self._chance.randrange(len(data)) // 4)
            at = found + 3 if found >= 0 else at
        with path.open("r+b") as file:
            file.seek(at)
            file.write(bytes([data[at] ^ 1 << self._chance.randrange(8)]))
        self.flipped.add(path.stat().st_ino)

    def _lose_part_of(self, path: Path, *, named: bool) -> None:
        current, synced = path.read_bytes(), self._contents.get(path.stat().st_ino, b"")
        if not named and self._chance.random() < 0.5:
            path.unlink()
        elif current != synced:
            kept = (
                current[len(synced) :][: self._chance.randint(0, len(current))]
                if current.startswith(synced)
                else b""
            )
            hole = bytes(len(kept) // 2) if self._chance.random() < 0.3 else b""
            path.write_bytes(synced + hole + kept[len(hole) :])
