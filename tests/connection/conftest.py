"""Real nodes and servers for the tests of this directory."""

import os
import signal
from collections.abc import Callable
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass

import psutil
import pytest

import laila
from tests.locks.servers import DurablePostgresServer, started
from tests.node.conftest import cluster, nodes
from tests.node.replicated_nodes import configure, start
from tests.pools.seaweedfs import SeaweedServer
from tests.support.pauses import pause
from tests.support.running_nodes import Nodes

__all__ = ["cluster", "nodes"]


@dataclass
class Store:
    """What an address leads to. `pids` returns the ids of its processes, which this test has started."""

    address: str
    secret: str
    pids: Callable[[], list[int]]

    def connect(self, timeout=60):
        return laila.connect(self.address, secret=self.secret, timeout=timeout)

    @contextmanager
    def paused(self):
        pids = self.pids()
        try:
            for pid in pids:
                with suppress(ProcessLookupError):  # PostgreSQL has a process for each connection
                    pause(pid)
            yield
        finally:
            for pid in pids:
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGCONT)


@pytest.fixture(
    scope="module", params=["replicas", "node", "postgres", pytest.param("s3", marks=pytest.mark.thorough)]
)
def store(request, tmp_path_factory):
    """Each way on which a connection's calls can go."""
    with closing(Nodes(tmp_path_factory.mktemp("store"))) as group:
        if request.param == "postgres":
            with closing(started(DurablePostgresServer)) as server:
                main = psutil.Process(server.process.pid)
                yield Store(
                    f"{server.url}?application=shop",
                    group.secret,
                    lambda: [process.pid for process in (main, *main.children())],
                )
            return
        if request.param == "s3":
            with closing(started(SeaweedServer)) as server:
                yield Store(f"{server.url}&application=shop", group.secret, lambda: [server.process.pid])
            return
        running = start(configure(group) if request.param == "replicas" else [group.node("n1")])
        pids = [node.process.pid for node in running]
        yield Store(f"laila://{running[0].address}/alpha/shop", group.secret, lambda: pids)
