"""Programs that are killed with SIGKILL at every line of a replica's code, and what they leave.

    python -m tests.stores.replicated.killing put|group|logged|entries|logged-entries|care|ballot PLACE KILLS

Runs in a process of its own, because it forks: each victim is a child that opens the replica as a new program would.
One JSON object per kill goes to stdout.
"""

from __future__ import annotations

import contextlib
import json
import os
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from laila.common.system.durable_files import sweep
from laila.stores.replicated.model.versions import VersionInfo, first_ballot
from laila.stores.replicated.storage import directory_replica, replica_log
from laila.stores.replicated.storage.directory_replica import DirectoryReplica
from laila.stores.shared import store_directory
from tests.stores.replicated.entries import entry
from tests.stores.replicated.versions import ANOTHER, IDENTITY, ME, Author, clear_suspect, trust_of
from tests.stores.shared.killing import ROOT, in_child, kill_me_at, killed, read_all

CODE = (f"{ROOT}/laila/stores/replicated/", f"{ROOT}/laila/pools/")
"""Where a kill may leave something; reading heads and taking locks has its own tests."""
TRUST = trust_of(ME, ANOTHER)
AUTHOR = Author(ME, TRUST)


class Victims:
    """Each does one thing to the replica at `place`, and says so when it is done. `number` counts from 1."""

    def __init__(self, place: str) -> None:
        self.place = place
        self.witness = self.open()
        self.witness.set_identity(IDENTITY)
        self.begin()

    def open(self) -> DirectoryReplica:
        return DirectoryReplica(self.place, TRUST)

    def begin(self) -> None:
        """What is there before the first victim."""

    def prepare(self, number: int) -> Callable[[DirectoryReplica], object]:
        """What a victim is to do; made before the lines are counted."""
        raise NotImplementedError

    def stat(self) -> dict[str, Any]:
        """What is there, by one who saw everything and by one who comes new."""
        found: dict[str, Any] = {"swept": sweep(Path(self.place, ".laila", "incoming"), older=-1.0)}
        for who, replica in (("witness", self.witness), ("newcomer", self.open())):
            found[who] = self.seen(replica)
        replica.close()
        return found

    def seen(self, replica: DirectoryReplica) -> Any:
        (one,) = replica.stat(["doc"], 0)
        if not isinstance(one, VersionInfo):
            return str(one)
        return [
            one.sequence,
            one.gone,
            replica.check("doc", 0).valid,
            replica.names(0).live == ([] if one.gone else ["doc"]),
        ]


class Puts(Victims):
    """A put of version `number`: every third one is a tombstone."""

    def prepare(self, number: int) -> Callable[[DirectoryReplica], object]:
        copy = AUTHOR.version("doc", number, "x" * 5000, gone=number % 3 == 0)
        return lambda replica: replica.put(copy, 0)


class Groups(Victims):
    """Version `number` of three names in one put."""

    NAMES = ("a", "doc", "z")

    def begin(self) -> None:
        store_directory.SETTLE_TIME = 0.0  # else the number of lines depends on the age of the files

    def prepare(self, number: int) -> Callable[[DirectoryReplica], object]:
        copies = [AUTHOR.version(name, number) for name in self.NAMES]
        return lambda replica: replica.put_many(copies, 0)

    def seen(self, replica: DirectoryReplica) -> Any:
        checks = [replica.check(name, 0) for name in self.NAMES]
        return [one.found.sequence if one.valid else str(one) for one in checks]


class Logged(Groups):
    """The same into the log, and then its checkpoint."""

    def begin(self) -> None:
        super().begin()
        replica_log.BUSY_THRESHOLD = 0
        directory_replica.mount_of = lambda path: SimpleNamespace(one_kernel=True)  # type: ignore[attr-defined, assignment]
        replica_log.ReplicaLog._start_checkpoints = lambda self: None  # type: ignore[method-assign]
        self.acknowledged = Path(self.place).with_name("acknowledged")

    def open(self) -> DirectoryReplica:
        return DirectoryReplica(self.place, TRUST, logs=True)

    def prepare(self, number: int) -> Callable[[DirectoryReplica], object]:
        copies = [AUTHOR.version(name, number) for name in self.NAMES]
        for copy in copies:
            copy.require_digest(TRUST)
        self.acknowledged.unlink(missing_ok=True)

        def work(replica: Any) -> None:
            replica.put_many(copies, 0)
            assert replica._storage.wal.segments
            self.acknowledged.touch()
            replica.checkpoint()

        return work

    def stat(self) -> dict[str, Any]:
        found = super().stat() | {"acknowledged": self.acknowledged.exists()}
        self.witness.checkpoint()  # type: ignore[attr-defined]  # else each victim reads more empty segments
        return found


class LoggedEntries(Logged):
    """A promise of ballot `number`, and that version of two entries and of an artifact in a contested ballot."""

    NAMES = ("entry:small", "entry:large", "doc")

    def prepare(self, number: int) -> Callable[[DirectoryReplica], object]:
        contested = AUTHOR.version("doc", number).under(first_ballot(number) + 1)
        copies = [entry("small", number), entry("large", number, size=100_000), contested]
        for copy in copies:
            copy.require_digest(TRUST)
        self.acknowledged.unlink(missing_ok=True)

        def work(replica: DirectoryReplica) -> None:
            replica.promise({"entry:promised": number}, 0)
            for copy in copies:
                replica.put(copy, 0)
            self.acknowledged.touch()
            replica.checkpoint()

        return work

    def seen(self, replica: DirectoryReplica) -> Any:
        (doc,) = replica.stat(["doc"], 0)
        assert doc.tag.ballot == first_ballot(doc.sequence) + 1
        return [replica.promises("", 1)[0][1], *super().seen(replica)]


class Entries(LoggedEntries):
    """The same without the log."""

    open = Victims.open


class Cares(Victims):
    """Distrust, a put and a settling, so that in the end version 1000 + `number` counts."""

    def begin(self) -> None:
        with AUTHOR.version("doc", 1) as copy:
            self.witness.put(copy, 0)

    def prepare(self, number: int) -> Callable[[DirectoryReplica], object]:
        copy = AUTHOR.version("doc", 1000 + number)

        def work(replica: DirectoryReplica) -> None:
            replica.mark_suspect("doc", "as a test")
            replica.put(copy, 0)
            clear_suspect(replica, copy.info.tag)

        return work


class Ballots(Victims):
    """Ballots that are as long as their number says."""

    def prepare(self, number: int) -> Callable[[DirectoryReplica], object]:
        return lambda replica: replica.swap_ballot(replica.ballot(), b"%d" % number * 500)

    def seen(self, replica: DirectoryReplica) -> Any:
        ballot = replica.ballot() or b""
        number = ballot[: len(ballot) // 500].decode()
        return [int(number or 0), ballot == number.encode() * 500]


def at_lines(victims: Victims, kills: int) -> Iterator[dict[str, Any]]:
    """Kills spread evenly over all lines that a victim runs, and over once more when that came to its end."""

    def victim(number: int, line: int) -> Callable[[int], None]:
        work = victims.prepare(number)

        def run(pipe: int) -> None:
            lines = kill_me_at(line, CODE)
            replica = victims.open()
            work(replica)
            sys.settrace(None)
            os.write(pipe, b"%d" % lines[0])

        return run

    for number in (1, 2):  # the first one has more to make
        pid, pipe = in_child(victim(number, 0))
        total = int(read_all(pipe))
        killed(pid)
    step = max(1.0, total / (kills * 0.9))
    place = start = 1.0
    for number in range(3, kills + 3):
        pid, pipe = in_child(victim(number, int(place)))
        died = killed(pid)
        yield {
            "number": number,
            "line": int(place),
            "killed": died,
            "done": bool(read_all(pipe)),
            **victims.stat(),
        }
        place += step
        if not died:
            start += step / 2
            place = start


def main() -> None:
    what, place, kills = sys.argv[1], sys.argv[2], int(sys.argv[3])
    kinds = {
        "put": Puts,
        "group": Groups,
        "logged": Logged,
        "entries": Entries,
        "logged-entries": LoggedEntries,
        "care": Cares,
        "ballot": Ballots,
    }
    with contextlib.closing(DirectoryReplica(place, TRUST)):
        for outcome in at_lines(kinds[what](place), kills):
            print(json.dumps(outcome), flush=True)


if __name__ == "__main__":
    main()
