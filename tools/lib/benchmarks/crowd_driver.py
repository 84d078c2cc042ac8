"""Runs a workload of the group `crowds`: `python -m benchmarks.crowd_driver WORK FOLDER`."""

from __future__ import annotations

import contextlib
import os
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

import laila
from laila.errors import Unreachable

from .driver import say
from .memory import resident
from .processes import begin_child

WARM_UP = 10
IDLE = 100
BUSY = 128
LATE = 40
PATIENCE = 300
"""Seconds for every timeout, so that no handshake is repeated and no link is lost."""
LIMITS = laila.Limits(connect_timeout=PATIENCE, ping_interval=PATIENCE, dead_after=2 * PATIENCE, spin=0)


class Node(NamedTuple):
    pid: int
    address: str
    secret: str

    def connect(self, policy: laila.Policy) -> laila.Peer:
        return policy.peers[policy.add_peer(self.address, self.secret)]

    def threads(self) -> list[Path]:
        return list(Path(f"/proc/{self.pid}/task").iterdir())

    def cpu_seconds(self) -> float:
        return sum(int((thread / "schedstat").read_text().split()[0]) for thread in self.threads()) / 1e9


@contextlib.contextmanager
def running_node(folder: Path) -> Iterator[Node]:
    secret = laila.new_secret()
    (folder / "secret").touch(mode=0o600)
    (folder / "secret").write_text(secret)
    with socket.create_server(("127.0.0.1", 0)) as one, socket.create_server(("127.0.0.1", 0)) as other:
        address, status = (f"127.0.0.1:{port.getsockname()[1]}" for port in (one, other))
    command = [
        *(str(Path(sys.executable).with_name("laila")), "node", "--secret-file", str(folder / "secret")),
        *("--listen", address, "--status", status),
        *("--limits", f"connect_timeout={PATIENCE},ping_interval={PATIENCE},dead_after={2 * PATIENCE}"),
    ]
    with subprocess.Popen(command, stdout=sys.stderr) as process:
        try:
            node = Node(process.pid, address, secret)
            with laila.Policy() as policy:
                while process.poll() is None and not policy.peers:
                    with contextlib.suppress(Unreachable):
                        node.connect(policy)
                    time.sleep(0.1)
            yield node
        finally:
            process.kill()


def links(node: Node) -> dict[str, float]:
    """Measure the growth of the node with each link: after a small call, and after a large value in each direction."""
    entry = laila.constant(os.urandom(1 << 20), nickname="large")

    def connect(count: int) -> list[laila.Peer]:
        peers = [node.connect(laila.Policy(limits=LIMITS)) for _ in range(count)]
        for peer in peers:
            peer.exists(nickname="large").wait()
        return peers

    def use(peers: list[laila.Peer]) -> None:
        for peer in peers:
            peer.memorize(entry).wait()
            peer.remember("large").wait()

    def growth_per_link(before: int) -> float:
        return (resident(node.pid) - before) / IDLE / 1024

    first = connect(WARM_UP)
    before = resident(node.pid)
    peers = connect(IDLE)
    fresh = growth_per_link(before)
    use(first)  # the value and the buffers that all links share are not counted
    before = resident(node.pid)
    use(peers)
    return {"links.fresh": fresh, "links.used": fresh + growth_per_link(before)}


def admission(node: Node) -> dict[str, float]:
    """Let clients dial at once. The node runs only while its clients have nothing to do, so it always has work."""
    stop = threading.Event()
    answers = [0] * BUSY

    def ask(number: int) -> None:
        while not stop.is_set():
            peers[number].exists(nickname="x").wait(PATIENCE)
            answers[number] += 1

    core = {max(os.sched_getaffinity(0))}
    os.sched_setaffinity(0, core)
    peers = [node.connect(laila.Policy(limits=LIMITS)) for _ in range(BUSY)]
    late = [laila.Policy(limits=LIMITS) for _ in range(LATE)]
    for thread in node.threads():
        os.sched_setaffinity(int(thread.name), core)
        os.sched_setscheduler(int(thread.name), os.SCHED_IDLE, os.sched_param(0))
    with ThreadPoolExecutor(BUSY + LATE) as threads:
        asking = threads.map(ask, range(BUSY))
        try:
            while min(answers) < 2:
                time.sleep(0.1)
            seconds = node.cpu_seconds()
            served = sum(answers)
            list(threads.map(node.connect, late))
            seconds = node.cpu_seconds() - seconds
            served = sum(answers) - served
        finally:
            stop.set()
        list(asking)
    return {"admission.computing": 1000 * seconds / LATE, "admission.requests": served / LATE}


def main() -> None:
    begin_child()
    work, folder = sys.argv[1:]
    with running_node(Path(folder)) as node:
        numbers = {"links": links, "admission": admission}[work](node)
    say(numbers)


if __name__ == "__main__":
    main()
