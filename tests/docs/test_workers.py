"""The programs of docs/examples/workers run with the real packages, against a node and on replicas."""

from __future__ import annotations

import importlib.util
import os
import shutil
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import pytest

import laila
from tests.support import pages
from tests.support.forked import Forked
from tests.support.ports import free_port
from tests.support.scheduling import DATA_PACKAGES
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.real, DATA_PACKAGES]
POOLS = {"node": "alpha", "replicas": "cluster/shop"}
Start = Callable[..., "subprocess.Popen[str]"]


def need(package: str) -> None:
    if importlib.util.find_spec(package) is None:
        (pytest.fail if os.environ.get("CI") else pytest.skip)(
            f"{package} is missing: run tools/lib/data-packages"
        )


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, str]]:
    """The environment for the clients of three running nodes."""
    folder = tmp_path_factory.mktemp("nodes")
    (folder / "secret").touch(0o600)
    (folder / "secret").write_text(laila.new_secret())
    environ = {name: value for name, value in os.environ.items() if not name.startswith(("LAILA_", "XDG_"))}
    environ |= {"LAILA_SECRET_FILE": str(folder / "secret"), "HOME": str(folder)}
    addresses = {name: f"127.0.0.1:{free_port()}" for name in "abc"}
    with ExitStack() as stack:
        for name, address in addresses.items():
            argv = [sys.executable, "-m", "laila.cli.main", "node", "--name", name, "--listen", address]
            argv += ["--status", "127.0.0.1:0", "--replicas", f"store={folder / name}"]
            argv += ["--pools", f"cluster=laila://{','.join(addresses.values())}/store"]
            log = stack.enter_context((folder / f"{name}.log").open("w"))
            stack.callback(stack.enter_context(Forked(argv, env=environ, stderr=log)).kill)
        wait_until(lambda: all('"ready"' in log.read_text() for log in folder.glob("*.log")))
        yield environ | {"NODE": addresses["a"]}


@pytest.fixture(params=POOLS)
def start(request: pytest.FixtureRequest, cluster: dict[str, str], tmp_path: Path) -> Iterator[Start]:
    """A function that starts Python in a folder with the example's files."""
    environ = cluster | {"LAILA_STORE": f"laila://{cluster['NODE']}/{POOLS[request.param]}"}
    shutil.copytree(pages.ROOT / "docs/examples/workers", tmp_path, dirs_exist_ok=True)
    with ExitStack() as stack:

        def start(*arguments: str, **options: Any) -> subprocess.Popen[str]:
            options |= {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
            process = subprocess.Popen([sys.executable, *arguments], cwd=tmp_path, env=environ, **options)
            stack.callback(stack.enter_context(process).terminate)
            return process

        yield start


def output(process: subprocess.Popen[str]) -> list[str]:
    """Return the lines that a program prints. It must end well, and laila must not complain in any worker."""
    printed, log = process.communicate(timeout=300)
    assert process.returncode == 0, log
    assert not any(sign in log for sign in ("laila: ", "laila.errors", "Exception ignored", "[ERROR]")), log
    return printed.splitlines()


@pytest.mark.thorough
@pytest.mark.parametrize("method", ["fork", "spawn"])
def test_a_data_loader_gets_every_sample_in_each_epoch(start: Start, method: str) -> None:
    need("torch")
    assert output(start("train.py", method)) == [str(sum(range(32)))] * 2


@pytest.mark.thorough
def test_dask_tasks_read_and_write(start: Start) -> None:
    need("distributed")
    assert output(start("squares.py")) == [str(sum(n * n for n in range(32)))]


@pytest.mark.thorough(but=["replicas-preload"])
@pytest.mark.parametrize("options", [[], ["--preload"]], ids=["plain", "preload"])
def test_gunicorn_counts_every_visit_while_its_workers_are_replaced(start: Start, options: list[str]) -> None:
    need("gunicorn")

    def visit(_: int) -> tuple[int, str]:
        with closing(HTTPConnection(*address, timeout=120)) as connection:
            connection.request("GET", "/")
            words = connection.getresponse().read().decode().replace(",", "").split()
        assert words[0] == "visit", words
        return int(words[1]), words[-1]

    with socket.create_server(("127.0.0.1", 0)) as listener:
        address, descriptor = listener.getsockname(), listener.fileno()
        argv = ["--workers=2", "--max-requests=12", "--timeout=120", f"--bind=fd://{descriptor}", *options]
        server = start("-m", "gunicorn", *argv, "web:app", pass_fds=[descriptor])
    try:
        with ThreadPoolExecutor(4) as threads:
            counts, workers = zip(*threads.map(visit, range(40)), strict=True)
    finally:
        server.terminate()
        output(server)
    assert sorted(counts) == list(range(min(counts), min(counts) + 40))
    assert len(set(workers)) > 2
