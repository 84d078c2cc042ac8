"""Measures locked additions on NFS: `./tools/guest --newest .venv/bin/python -m tests.guest.additions`.

One client adds a text to an artifact again and again, with laila's store and with the seed's own `flock` pattern. The
round trips are the calls that the client's kernel has counted.
"""

from __future__ import annotations

import fcntl
import re
import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path

from laila.maif import create_maif, load_maif
from laila.stores.shared import SharedArtifactStore
from tests.guest.machines import Machines

ADDITIONS = 100


def by_the_store(directory: Path) -> Callable[[], object]:
    store = SharedArtifactStore(directory)
    store.create("doc", "first")
    return lambda: store.add("doc", "more")


def by_the_seed(directory: Path) -> Callable[[], object]:
    def add() -> None:
        with (directory / "doc.lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            artifact = load_maif(directory / "doc.maif")
            artifact.add_text("more")
            artifact.save(directory / "doc.maif")

    directory.mkdir()
    create_maif("doc").save(directory / "doc.maif")
    return add


def calls() -> Counter[str]:
    found = re.findall(r"\n\s+([A-Z_]+): (\d+)", Path("/proc/self/mountstats").read_text())
    return Counter({name: int(count) for name, count in found})


def measure(prepare: Callable[[Path], Callable[[], object]], mount: Path) -> str:
    add = prepare(mount / prepare.__name__)
    before, began = calls(), time.monotonic()
    for _ in range(ADDITIONS):
        add()
    rate, call_count = ADDITIONS / (time.monotonic() - began), calls() - before
    kinds = ", ".join(f"{name} {count / ADDITIONS:.0f}" for name, count in call_count.most_common(6))
    return f"{rate:4.0f} a second, {call_count.total() / ADDITIONS:3.0f} round trips each ({kinds})"


if __name__ == "__main__":
    for kind in ("nfs", "nfs3"):
        with Machines(kind) as machines:
            client = machines.client()
            for pattern in (by_the_store, by_the_seed):
                print(f"{kind:5}{pattern.__name__:13}", client(measure, pattern, machines.mount))
