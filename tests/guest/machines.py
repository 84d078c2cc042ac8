"""A real file server and its clients, for tests that run in the guest (tools/guest)."""

from __future__ import annotations

import contextlib
import ctypes
import multiprocessing
import os
import subprocess
import tempfile
from collections.abc import Callable
from concurrent.futures import Future, ProcessPoolExecutor
from pathlib import Path
from typing import Any

from laila.promises.file_server.session import MACHINE
from laila.system.runtime.concurrency import wait_until

TIMEOUT = 240.0


class Machines(contextlib.ExitStack):
    """A server of one kind. `mount` is where its clients have the share."""

    def __init__(self, kind: str, **environment: str) -> None:
        super().__init__()
        self.kind, self.directory = kind, Path(tempfile.mkdtemp())
        self.mount = self.directory / "mount"
        self._count = 0
        self._start("server", "server", kind, **environment)

    def client(self, options: str = "") -> Client:
        self._count += 1
        pid = self._start(f"client{self._count}", "client", self.kind, str(self._count), options)
        unmount = self.command("enter", self._count, "umount", self.mount)  # shut it down in order
        self.callback(subprocess.run, unmount, check=False, timeout=TIMEOUT)
        client = Client(self, self._count, pid)
        self.callback(client.close)
        return client

    def command(self, action: str, *arguments: object) -> list[str]:
        return ["bash", str(MACHINE), action, str(self.directory), *map(str, arguments)]

    def do(self, action: str, argument: object) -> None:
        subprocess.run(self.command(action, argument), check=True, timeout=TIMEOUT)

    def _start(self, name: str, action: str, *arguments: str, **environment: str) -> int:
        process = self.enter_context(
            subprocess.Popen(self.command(action, *arguments), env=os.environ | environment)
        )
        self.callback(process.kill)
        ready = self.directory / f"{name}.ready"
        wait_until(lambda: ready.exists() or process.poll() is not None, TIMEOUT, interval=0.2, what=name)
        assert ready.exists(), f"{name} could not be set up"
        return process.pid


class Client:
    """One process on a client. Calling it runs a function of a module there, and returns the result."""

    def __init__(self, machines: Machines, number: int, pid: int) -> None:
        self._machines, self.number, self._pid = machines, number, pid
        self._process = ProcessPoolExecutor(1, multiprocessing.get_context("fork"), _enter, (pid,))

    def __call__(self, function: Callable[..., Any], *arguments: Any) -> Any:
        return self.begin(function, *arguments).result(TIMEOUT)

    def begin(self, function: Callable[..., Any], *arguments: Any) -> Future[Any]:
        return self._process.submit(function, *arguments)

    def beside(self) -> Client:
        """Return another process on the same machine."""
        client = Client(self._machines, self.number, self._pid)
        self._machines.callback(client.close)
        return client

    def cut(self) -> None:
        self._machines.do("cut", self.number)

    def heal(self) -> None:
        self._machines.do("heal", self.number)

    def close(self) -> None:
        self.heal()
        for process in self._process._processes.values():
            process.kill()
        self._process.shutdown()


def _enter(pid: int) -> None:
    for name in ("net", "uts", "mnt"):
        with Path(f"/proc/{pid}/ns/{name}").open() as namespace:
            assert ctypes.CDLL(None).setns(namespace.fileno(), 0) == 0
    os.environ["LAILA_STATE_DIR"] = tempfile.mkdtemp()
    os.environ["LAILA_UNCHECKED_VOLUMES"] = "/"
