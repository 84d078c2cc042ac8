"""Times short `laila` commands from the outside, against real nodes, files or a persistent lab.

In a container, `python -m benchmarks.command_works` measures the health check of the package in /source.
"""

from __future__ import annotations

import compileall
import contextlib
import json
import os
import resource
import secrets
import shutil
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from .processes import Child, ChildFailed

RUNS = 3
"""Timed runs of a command per repetition, after one warm-up run. The median is reported."""
COMMANDS = {
    "status": {"help": "--help", "version": "version", "status": "status", "peers": "peers"},
    "entries": {
        "memorize": "memorize 1 --nickname one",
        "remember": "remember --nickname one",
        "ls": "ls",
        "forget": "forget --nickname one",
    },
    "files": {
        "secret": "secret new",
        "node": "node --check",
        "artifact": "artifact verify plan.maif",
        "agents": "agents --store jobs",
        "results": "results --store jobs",
        "volume": "volume show jobs",
    },
    "store": {
        "status": "replicas status",
        "members": "replicas members",
        "history": "replicas history plan",
        "verify": "replicas verify plan",
    },
    "lab": {
        "status": "lab status",
        "logs": "lab logs node1",
        "exec": "lab exec node1 -- true",
        "faults": "lab fault list",
        "judge": "lab judge history.edn --as register",
    },
}
"""The arguments of each command, by workload and column."""
_NODE = "import benchmarks.processes as p, laila.cli.main as m; p.begin_child(); m.program()"
_FILES = """import laila, laila.maif
laila.maif.create_maif("plan").save("plan.maif")
with laila.DistributedAgent("worker", "jobs") as agent:
    agent.register()
    agent.publish_result("task", {"output": "done"})
"""
_STORE = """import os, laila, laila.maif
with laila.ReplicatedStore(os.environ["LAILA_STORE"], secret=open("secret").read()) as store:
    store.save("plan", laila.maif.create_maif("plan"))
"""
_HISTORY = """{:process 0 :type :invoke :f :write :value 1} {:process 0 :type :ok :f :write :value 1}
{:process 0 :type :invoke :f :read :value nil} {:process 0 :type :ok :f :read :value 1}
"""


@dataclass(frozen=True, slots=True)
class Shell:
    """Runs programs from one Python environment in a directory."""

    python: str
    folder: Path
    variables: dict[str, str]

    def run(self, *argv: str) -> tuple[float, float]:
        """Run a program, and return its wall-clock and CPU time in milliseconds. Raises ChildFailed."""
        before = resource.getrusage(resource.RUSAGE_CHILDREN)
        began = time.perf_counter()
        try:
            done = subprocess.run(
                argv, capture_output=True, text=True, env=self.variables, cwd=self.folder, timeout=120
            )
        except subprocess.TimeoutExpired as error:
            raise ChildFailed(str(error)) from None
        took = time.perf_counter() - began
        after = resource.getrusage(resource.RUSAGE_CHILDREN)
        # `volume show` exits with 2 for a volume that was never checked.
        if done.returncode and (done.stderr or argv[1:3] != ("volume", "show")):
            raise ChildFailed(f"{' '.join(argv)}: exit code {done.returncode}: {done.stderr or done.stdout}")
        return took * 1000, (after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime) * 1000

    def laila(self, args: str) -> tuple[float, float]:
        """Run a `laila` command; see `run`."""
        return self.run(str(Path(self.python).with_name("laila")), *args.split())

    def medians(self, commands: dict[str, str], which: int = 0) -> dict[str, float]:
        """Run the commands in turn, and return the median wall-clock time of each (CPU time with `which=1`)."""
        turns = [{name: self.laila(args)[which] for name, args in commands.items()} for _ in range(1 + RUNS)]
        return {name: statistics.median(turn[name] for turn in turns[1:]) for name in commands}


def measure(work: str, python: str, settings: dict[str, str]) -> dict[str, float]:
    """Time a workload's commands in milliseconds, with `settings` as their environment. Raises ChildFailed."""
    with tempfile.TemporaryDirectory(dir=settings["HOME"]) as name, contextlib.ExitStack() as stack:
        folder = Path(name)
        (folder / "secret").touch(mode=0o600)
        (folder / "secret").write_text(secrets.token_hex(32))
        own = {"PATH": os.environ["PATH"], "HOME": name, "LAILA_SECRET_FILE": str(folder / "secret")}
        shell = Shell(python, folder, settings | own)
        if work == "files":
            shell.run(python, "-c", _FILES)
        elif work == "lab":
            (folder / "history.edn").write_text(_HISTORY)
            shell.laila("lab up --driver process")
            stack.callback(shell.laila, "lab down")
        else:
            stack.enter_context(_nodes(shell, 1 if work in ("health", "image") else 3))
        if work == "store":
            shell.run(python, "-c", _STORE)
        found = (
            shell.medians(COMMANDS[work]) if work in COMMANDS else shell.medians({"processor": "health"}, 1)
        )
    return {f"{work}.{name}": value for name, value in found.items()}


@contextlib.contextmanager
def _nodes(shell: Shell, count: int) -> Iterator[None]:
    """Run peered nodes that each serve a replica, and point the shell's commands at the first one."""
    with contextlib.ExitStack() as stack:
        sockets = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(2 * count)]
        addresses = [f"127.0.0.1:{one.getsockname()[1]}" for one in sockets]
    listen = addresses[:count]
    status = addresses[count:]
    with contextlib.ExitStack() as stack:
        for number in range(count):
            own = shell.folder / str(number)
            args = (
                f"node --listen {listen[number]} --status {status[number]} --peers {','.join(listen)}".split()
            )
            more = {"LAILA_STATE_DIR": str(own), "LAILA_REPLICAS": f"store={own}/replica"}
            stack.enter_context(
                Child([shell.python, "-c", _NODE, *args], shell.variables | more, str(shell.folder))
            )
        for address in status:
            _await_health(shell, address)
        replicas = f"laila://{','.join(listen)}/store"
        shell.variables.update(LAILA_NODE=listen[0], LAILA_STATUS=status[0], LAILA_STORE=replicas)
        yield


def _await_health(shell: Shell, address: str) -> None:
    until = time.monotonic() + 60
    while True:
        try:
            shell.laila(f"health --status {address}")
            return
        except ChildFailed:
            if time.monotonic() > until:
                raise
            time.sleep(0.1)


if __name__ == "__main__":
    home = tempfile.mkdtemp()
    # Compile the package, as the image build does. Nothing else can be compiled, because the root is read-only.
    compileall.compile_dir(shutil.copytree("/source", f"{home}/laila"), quiet=1)
    path = f"{home}:{Path(__file__).parents[1]}"
    print(json.dumps(measure("image", sys.executable, {**os.environ, "HOME": home, "PYTHONPATH": path})))
