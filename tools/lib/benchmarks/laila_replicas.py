"""laila on three `laila node` processes, each serving a directory. The client calls the public verbs on a pool."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
import urllib.request
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any

import laila
import laila.locks
import laila.pools
from laila.cli.main import COMMANDS

from . import slow_link
from .replica_contender import LOCK_TTL, SERVERS, Place, ReplicaContender, Update
from .works import check

STORE = "store"
START_TIMEOUT = 60.0


class Laila(ReplicaContender):
    """The pool as a user would open it."""

    def __init__(self, place: Place) -> None:
        super().__init__(place)
        self.host = slow_link.HOST if os.environ.get("BENCH_SLOW_LINK") else "127.0.0.1"
        self.addresses = [f"laila://{self.host}:{place.port(number)}/{STORE}" for number in range(SERVERS)]
        self.pool: Any = None

    def serve(self, number: int) -> Sequence[str]:
        place = self.place
        own = self.place.own(number)
        secret = own / "secret"
        secret.touch(mode=0o600)
        secret.write_text(place.secret)
        os.environ |= {
            "LAILA_NAME": f"bench{number}",
            "LAILA_LISTEN": f"127.0.0.1:{place.port(number)}",
            "LAILA_ADVERTISE": f"{self.host}:{place.port(number)}",
            "LAILA_STATUS": f"127.0.0.1:{place.other(number)}",
            "LAILA_SECRET_FILE": str(secret),
            "LAILA_STATE_DIR": str(own / "state"),
            "LAILA_REPLICAS": f"{STORE}={own / 'data'}",
            "LAILA_LOG_LEVEL": "warning",
        }
        if os.environ.get("BENCH_NODE_POOL"):
            os.environ["LAILA_POOLS"] = f"cluster=replicated:{STORE}"
        return [sys.executable, "-m", "laila.cli.main", "node"]

    def connect(self) -> None:
        self.await_nodes()
        # A build that is given with --against may be from before the class moved.
        kind = getattr(laila.pools, "ReplicatedPool", None) or laila.ReplicatedPool
        self.pool = kind(self.addresses, secret=self.place.secret)

    def put(self, name: str, value: bytes) -> None:
        laila.memorize(laila.constant(value, nickname=name), pool=self.pool).wait()

    def get(self, name: str) -> bytes:
        value: bytes = laila.remember(name, pool=self.pool).data
        return value

    def put_many(self, values: Mapping[str, bytes]) -> None:
        entries = [laila.constant(value, nickname=name) for name, value in values.items()]
        laila.memorize(entries, pool=self.pool).wait()

    def back_up(self, file: Path) -> None:
        self.run_backup_command("create", file)

    def run_backup_command(self, action: str, file: Path) -> None:
        """Run `laila backup create` or `restore`."""
        if "backup" in COMMANDS:
            words = ["backup", action, *(f"--store={address}" for address in self.addresses)]
        else:  # a build that is given with --against
            words = ["replicas", action.replace("create", "backup")]
            words += [f"--replica={address}" for address in self.addresses]
        words += [str(file), "--secret-file", str(self.place.own(0) / "secret")]
        done = subprocess.run(
            [sys.executable, "-m", "laila.cli.main", *words], capture_output=True, text=True
        )
        check(done.returncode == 0, f"{action}: {done.stderr}")

    def updates(self) -> Sequence[Update]:
        def update(name: str, function: Callable[[bytes], bytes]) -> None:
            laila.update(name, function, pool=self.pool)

        return [update]

    def lock(self, name: str) -> Callable[[], AbstractContextManager[object]]:
        nodes = ",".join(f"127.0.0.1:{self.place.port(number)}" for number in range(SERVERS))
        service = laila.locks.connect(
            f"laila://{nodes}/cluster", secret=self.place.secret, ttl=LOCK_TTL, timeout=START_TIMEOUT
        )
        return service.lock(name, timeout=None).hold

    def watch(self, prefix: str, existing: int) -> Iterator[object]:
        policy = laila.Policy()
        follower = ((self.leader() or 0) + 1) % SERVERS
        node = policy.add_peer(f"127.0.0.1:{self.place.port(follower)}", self.place.secret)
        changes = policy.watch(prefix=prefix, pool="cluster", policy=node)
        for _ in range(existing):
            next(changes)
        return changes

    def leader(self) -> int | None:
        return next((number for number in range(SERVERS) if self.replica(number).get("leader")), None)

    def replica(self, number: int) -> dict[str, Any]:
        """Return what a node's status page says about its replica, or nothing if it does not answer."""
        url = f"http://127.0.0.1:{self.place.other(number)}/status.json"
        try:
            with urllib.request.urlopen(url, timeout=START_TIMEOUT) as answer:
                return dict(*json.load(answer)["replicas"])
        except OSError:
            return {}

    def await_nodes(self) -> None:
        deadline = time.monotonic() + START_TIMEOUT
        while not all(map(self.replica, range(SERVERS))):
            if time.monotonic() > deadline:
                raise TimeoutError(f"the nodes did not start within {START_TIMEOUT:.0f} s")
            time.sleep(0.05)
