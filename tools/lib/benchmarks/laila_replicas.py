"""laila on three `laila node` processes, each serving a directory. The client knows the address of one of them."""

from __future__ import annotations

import json
import os
import secrets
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
from laila.cli.main import COMMANDS

from . import slow_link
from .replica_contender import LOCK_TTL, SERVERS, Place, ReplicaContender, Update
from .works import check

STORE = "store"
START_TIMEOUT = 60.0


class Laila(ReplicaContender):
    """The pool `cluster`, as an application would reach it."""

    def __init__(self, place: Place) -> None:
        super().__init__(place)
        self.host = slow_link.HOST if os.environ.get("BENCH_SLOW_LINK") else "127.0.0.1"
        self.addresses = [f"laila://{self.host}:{place.port(number)}/{STORE}" for number in range(SERVERS)]
        self.connection: Any = None
        self.target: dict[str, str] = {}
        """The further arguments of each verb."""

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
            "LAILA_POOLS": f"cluster=replicated:{STORE}",
        }
        return [sys.executable, "-m", "laila.cli.main", "node"]

    def connect(self) -> None:
        self.await_nodes()
        laila.ReplicatedPool(self.addresses, secret=self.place.secret).close()  # creates the store
        node = f"{self.host}:{self.place.port(secrets.randbelow(SERVERS))}"
        if hasattr(laila, "connect"):
            self.connection = laila.connect(f"laila://{node}/cluster", secret=self.place.secret)
        else:  # a build that is given with --against
            policy = laila.Policy()
            self.connection = policy.peers[policy.add_peer(node, self.place.secret, failover=True)]
            self.target = {"pool": "cluster"}
        self.connection.exists("anything", **self.target).wait()

    def put(self, name: str, value: bytes) -> None:
        self.connection.memorize(laila.constant(value, nickname=name), **self.target).wait()

    def get(self, name: str) -> bytes:
        value: bytes = self.connection.remember(name, **self.target).data
        return value

    def put_many(self, values: Mapping[str, bytes]) -> None:
        entries = [laila.constant(value, nickname=name) for name, value in values.items()]
        self.connection.memorize(entries, **self.target).wait()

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
            self.connection.update(name, function, **self.target)

        return [update]

    def lock(self, name: str) -> Callable[[], AbstractContextManager[object]]:
        if not self.target:
            return self.connection.lock(name, timeout=None, ttl=LOCK_TTL).hold  # type: ignore[no-any-return]
        nodes = ",".join(f"127.0.0.1:{self.place.port(number)}" for number in range(SERVERS))
        service = laila.locks.connect(
            f"laila://{nodes}/cluster", secret=self.place.secret, ttl=LOCK_TTL, timeout=START_TIMEOUT
        )
        return service.lock(name, timeout=None).hold

    def watch(self, prefix: str, existing: int) -> Iterator[object]:
        changes: Iterator[object] = self.connection.watch(prefix=prefix, **self.target)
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
