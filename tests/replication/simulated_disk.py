"""Real files that lose what was not synced: the disks of the simulator."""

from __future__ import annotations

import errno
import os
import random
import stat
from pathlib import Path


class PowerLoss(BaseException):
    """The machine has lost power in the middle of an fsync."""


class SimulatedDisk:
    """Records what each fsync below `root` has made durable. `failure` is raised by the `countdown`-th next one."""

    def __init__(self, root: Path, chance: random.Random) -> None:
        self.root, self._chance = root, chance
        self._metadata = root / ".laila"
        self._contents: dict[int, bytes] = {}
        self._names: dict[str, set[str]] = {}
        self._table: tuple[int, bytes, bytes] | None = None
        self.failure: BaseException | None = None
        self.countdown = 0

    def fail_soon(self, *, power: bool) -> None:
        self.failure = PowerLoss() if power else OSError(errno.EIO, "simulated")
        self.countdown = self._chance.randint(1, 4)

    def sync(self, descriptor: int, path: str) -> None:
        self.countdown -= 1
        if self.failure is not None and self.countdown <= 0:
            failure, self.failure = self.failure, None
            raise failure
        status = os.fstat(descriptor)
        if stat.S_ISDIR(status.st_mode):
            self._names[path] = {entry.name for entry in os.scandir(path)}
        elif path.endswith("table-wal"):  # SQLite's own fsyncs are invisible, so its two files count as one
            table = self._metadata / "table"
            self._table = table.stat().st_ino, table.read_bytes(), Path(path).read_bytes()
        else:
            self._contents[status.st_ino] = Path(path).read_bytes()

    def lose_power(self) -> None:
        """Keep or undo, by chance, each change since its last fsync. No file may be open."""
        for directory in (self._metadata / "log", self._metadata / "values"):
            for path in sorted(directory.glob("*")):
                self._lose_part_of(path, named=path.name in self._names.get(str(directory), ()))
        for path in sorted(self.root.glob("*.maif")):
            self._lose_part_of(path, named=True)
        table = self._metadata / "table"
        if table.exists() and self._chance.random() < 0.7:
            inode = table.stat().st_ino
            _, content, log = (
                self._table if self._table and self._table[0] == inode else (0, self._contents[inode], b"")
            )
            table.write_bytes(content)
            (self._metadata / "table-wal").write_bytes(log)
            (self._metadata / "table-shm").unlink(missing_ok=True)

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
