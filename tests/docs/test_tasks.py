"""The producer and the workers of docs/use/tasks.md, on a node that is restarted between two jobs of one name."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

import laila
from tests.support import pages
from tests.support.forked import Forked
from tests.support.ports import free_port
from tests.support.waiting import wait_until

pytestmark = pytest.mark.real
WORKER, PRODUCER = (
    block.text for block in pages.blocks("docs/use/tasks.md") if block.section == "A producer and workers"
)


def test_the_workers_serve_the_producer_across_a_restart_of_their_node(tmp_path: Path) -> None:
    def start_node(log: Path) -> Forked:
        argv = [
            sys.executable,
            "-m",
            "laila.cli.main",
            "node",
            "--listen",
            address,
            "--status",
            "127.0.0.1:0",
        ]
        pools = {"LAILA_POOLS": f"cluster=sqlite:{tmp_path / 'pool.sqlite'}"}
        node = stack.enter_context(
            Forked(argv, env=environ | pools, stderr=stack.enter_context(log.open("w")))
        )
        stack.callback(node.kill)
        wait_until(lambda: '"ready"' in log.read_text())
        return node

    def produce(text: str) -> str:
        with Forked(
            [sys.executable, "-c", PRODUCER, "report", text], env=client, stdout=subprocess.PIPE
        ) as producer:
            return str(producer.stdout.read().decode())

    (tmp_path / "secret").touch(0o600)
    (tmp_path / "secret").write_text(laila.new_secret())
    address = f"127.0.0.1:{free_port()}"
    environ = {name: value for name, value in os.environ.items() if not name.startswith(("LAILA_", "XDG_"))}
    environ |= {"LAILA_SECRET_FILE": str(tmp_path / "secret"), "HOME": str(tmp_path)}
    client = environ | {"LAILA_STORE": f"laila://{address}/cluster/words"}
    with contextlib.ExitStack() as stack:
        node = start_node(tmp_path / "first.log")
        worker = stack.enter_context(Forked([sys.executable, "-c", WORKER], env=client))
        stack.callback(worker.kill)
        assert produce("one two three") == "{'words': 3}\n"
        node.kill()
        node.wait()
        start_node(tmp_path / "second.log")
        assert produce("four") == "{'words': 1}\n"
        worker.send_signal(signal.SIGTERM)
        assert worker.wait(60) == 143
