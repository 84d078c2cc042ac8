"""Starts the user's command, with the hooks for its test runner and a `docker` that leads to the lab's project."""

from __future__ import annotations

import itertools
import json
import os
import shlex
import shutil
import sys
import time
from collections.abc import Callable, Collection, Sequence
from contextlib import ExitStack, closing, suppress
from datetime import datetime
from pathlib import Path
from typing import Any

from laila.errors import LabError
from laila.finder.command import docker_shim
from laila.finder.command.process import CommandProcess
from laila.finder.effects.recording import CommandRun, Window
from laila.lab.drivers.compose.commands import CommandAccess
from laila.lab.drivers.error_lines import error_lines
from laila.lab.remote import supervisor
from laila.lab.remote.protocols import writes
from laila.lab.run import persistent_labs
from laila.lab.run.lab import LabController

Event = dict[str, Any]
_MAX_OUTPUT = 1 << 16
_POLL_INTERVALS = 0.001, 0.02
_HOOKS = Path(__file__).parents[1] / "hooks"
_ISOLATED_RUN = "\nlaila lab: running the tests again"
"""The mark with which hooks/node/isolated-run.cjs begins the output of a run whose errors do not count."""
_PLUGIN = {
    "METADATA": "Metadata-Version: 2.1\nName: laila-lab-tests\nVersion: 0\n",
    "entry_points.txt": "[pytest11]\nlaila_lab_tests = laila_lab_tests\n",
}
"""The package metadata through which a script that calls `pytest.main` finds the lab's plugin."""


class Trespass(LabError):
    """The command has reached for a project that is not the lab's."""


class Launcher:
    """Starts a command against the current nodes of a lab.

    Attributes:
        pauses: Whether the command's runner stays alive, and pauses around each test.
        uses_containers: Whether it has run `docker compose run`.
        has_application: Whether its tests have loaded a web application into their own process.
    """

    def __init__(self, lab: LabController, argv: Sequence[str]) -> None:
        self.lab = lab
        self.argv = tuple(argv)
        self.pauses = False
        self.uses_containers = False
        self.has_application = False
        self.runner_service: str | None = None
        """The service in which `docker compose exec` has started a known runner; empty if that runs elsewhere."""
        self._numbers = itertools.count(1)
        self._installed_for = ""
        self._settings: dict[str, Any] = {}

    @property
    def access(self) -> CommandAccess:
        return self.lab.driver.require(CommandAccess)

    @property
    def test_hosts(self) -> set[str]:
        """The nodes in which the tests may run."""
        nodes = [node for node in self.lab.topology.nodes if node.name in self.lab.interception.hosts]
        return {node.name for node in nodes if self.runner_service in (None, node.service or node.name)}

    def start(self, test: str = "", *, in_order: bool = False, races: Path | None = None) -> RunningCommand:
        """Start the command, or only one of its tests; `in_order` after the earlier ones. Raises BadConfig.

        `races` is a short path to `race_directory`. With it, the runner gets the agents for races instead of the hooks.
        """
        private = self._install()
        directory = self.access.directory / str(next(self._numbers))
        directory.mkdir()
        for name in ("orders", "events"):
            (directory / name).touch()
            (directory / name).chmod(0o666)  # a container may run as any user
        directory.chmod(0o777)
        environment = {
            **os.environ,
            **docker_shim.hook_variables(os.environ, str(private / "hooks"), str(directory)),
            supervisor.RUN: self.lab.run_id,  # so that `laila lab gc` finds it
            "LAILA_LAB_COMMAND": str(directory),
            "LAILA_LAB_TEST": test,
            "LAILA_LAB_IN_ORDER": "1" if in_order else "",
            "PATH": os.pathsep.join([str(private / "bin"), *os.get_exec_path()]),
            # These two are for a `docker` that is not looked up on the PATH.
            "COMPOSE_PROJECT_NAME": self._settings["project"],
            "COMPOSE_FILE": self._settings["file"],
        }
        if races:
            environment |= docker_shim.race_variables(str(races), test) | {
                "LAILA_LAB_RACES_ROOT": str(Path.cwd())
            }
        argv = list(self.argv)
        if docker_shim.ComposeCall.of(argv):
            argv[0] = Path(argv[0]).name
        return RunningCommand(self, argv, environment, directory, private / f"output-{directory.name}")

    def race_directory(self) -> Path:
        """Return the directory that the agents for races share with the lab, also from within a service."""
        (directory := self.access.directory / docker_shim.RACE_DIRECTORY).mkdir(exist_ok=True)
        directory.chmod(0o777)
        return directory

    def enter(self, service: str) -> None:
        """Read the calls within a service too, because the command is about to run a program there."""
        lab = self.lab
        for node in lab.topology.nodes:
            if (node.service or node.name) == service and node.name not in lab.interception.hosts:
                lab.interception.hosts.add(node.name)
                lab.interception.begin([node.name])
        (self.access.directory / f"local.{service}").touch()

    def _install(self) -> Path:
        """Write the hooks and the stand-ins for new nodes. No service can change those that run on this machine."""
        private = self.lab.driver.run.path / "launcher"
        if self._installed_for == self.lab.run_id:
            return private
        for hooks in (private / "hooks", self.access.directory / "hooks"):
            install_hooks(hooks)
        self._settings = self.access.describe() | {"docker": shutil.which("docker")}
        (settings := private / "settings.json").write_text(json.dumps(self._settings), encoding="ascii")
        (private / "bin").mkdir(exist_ok=True)
        for program in ("docker", "docker-compose"):
            words = [sys.executable, "-IS", docker_shim.__file__, str(settings), program]
            (private / "bin" / program).write_text(
                f'#!/bin/sh\nexec {shlex.join(words)} "$@"\n', encoding="utf-8"
            )
            (private / "bin" / program).chmod(0o755)
        self._installed_for = self.lab.run_id
        return private


class RunningCommand:
    """A command that has been started. Methods that wait raise Trespass. `close` kills whatever is left of it.

    Attributes:
        output_file: All of its output.
        events: What its runner has reported so far.
    """

    def __init__(
        self,
        launcher: Launcher,
        argv: Sequence[str],
        environment: dict[str, str],
        directory: Path,
        output: Path,
    ) -> None:
        self._launcher = launcher
        self._directory = directory
        self.output_file = output
        self.events: list[Event] = []
        self._taken = 0
        self._trespass = ""
        self._entered = ""
        self._unread = b""
        with ExitStack() as stack:
            # Tests in a container outlive the client that has started them, so a lab that dies removes its run.
            stack.callback(persistent_labs.start_watchdog(launcher.lab.run_id).close)
            stack.callback(shutil.rmtree, directory, ignore_errors=True)
            stack.callback(self._remove_containers)
            stack.enter_context(launcher.access.guarding(self._stop_trespass))
            self._events = stack.enter_context((directory / "events").open("rb", buffering=0))
            self._orders = stack.enter_context((directory / "orders").open("ab", buffering=0))
            self.start = time.time()
            self._process = stack.enter_context(closing(CommandProcess(argv, environment, output)))
            self._cleanup = stack.pop_all()

    @property
    def has_ended(self) -> bool:
        return self._process.poll() is not None

    def order(self, text: str) -> None:
        """Send the runner its next test, or anything to end a pause, or nothing to end it."""
        self._orders.write(json.dumps(text).encode() + b"\n")

    def wait(
        self, seconds: float, kinds: Collection[str] = (), tick: Callable[[], None] = lambda: None
    ) -> Event | None:
        """Return the next event of these kinds; None when the command has ended, or the time has."""
        deadline = time.monotonic() + seconds
        interval, longest = _POLL_INTERVALS
        while True:
            has_ended = self.has_ended
            self._read_events()
            if self._trespass:
                self._process.kill()
                raise Trespass(f"the command was stopped, because {self._trespass}")
            while kinds and self._taken < len(self.events):
                self._taken += 1
                if self.events[self._taken - 1]["kind"] in kinds:
                    return self.events[self._taken - 1]
            if has_ended or time.monotonic() >= deadline:
                return None
            tick()
            time.sleep(interval := min(longest, 1.05 * interval))

    def result(self) -> CommandRun:
        """Return the run of the whole session, as far as it has got."""
        starts: dict[str, float] = {}
        windows = []
        for event in self.events:
            if event["kind"] == "begin":
                starts[event["test"]] = event["time"]
            elif event["kind"] == "end" and not event["error"] and event["test"] in starts:
                windows.append(Window(event["test"], starts[event["test"]], event["time"], "pauses" in event))
        with self.output_file.open("rb") as file:
            file.seek(max(0, file.seek(0, os.SEEK_END) - _MAX_OUTPUT))
            output = file.read(_MAX_OUTPUT).decode("utf-8", "replace")
        windows.sort(key=lambda window: window.start)
        return CommandRun(
            self.start, time.time(), self._process.poll(), output, error_in(output), tuple(windows)
        )

    @property
    def may_linger(self) -> bool:
        """Whether a process that nothing ends may still run in a service."""
        return bool(self._entered) and not self.has_ended and not self._launcher.pauses

    def close(self) -> None:
        with self._cleanup:
            self._process.kill()

    def _stop_trespass(self, reason: str) -> None:
        """Kill the command, because it has reached for another project. The engine's watcher thread calls this."""
        self._trespass = self._trespass or reason
        with suppress(AttributeError):  # it has not started yet
            self._process.kill()

    def _remove_containers(self) -> None:
        if self._launcher.uses_containers:
            self._launcher.access.remove_one_offs()

    def _read_events(self) -> None:
        *lines, self._unread = (self._unread + self._events.read()).split(b"\n")
        launcher = self._launcher
        for event in filter(None, map(parse_event, lines)):
            self.events.append(event)
            launcher.pauses |= bool(event.get("pauses"))
            launcher.has_application |= event["kind"] == "application"
            if event["kind"] == "refused":
                self._trespass = self._trespass or event["reason"]
            elif event["kind"] == "run":
                launcher.uses_containers = True
                self._entered = ""
            elif event["kind"] == "exec":
                launcher.enter(event["service"])
                self._entered = event["service"]
            elif event["kind"] == "begin" and launcher.runner_service is None:
                launcher.runner_service = self._entered


def install_hooks(directory: Path) -> None:
    """Copy the hooks for the test runners to a directory, in which any user can read them."""
    shutil.copytree(_HOOKS, directory, ignore=shutil.ignore_patterns("__pycache__"), dirs_exist_ok=True)
    (directory / "__init__.py").unlink()
    (directory / "writes.json").write_text(json.dumps(writes.DEFINITION), encoding="ascii")
    (directory / "bin").mkdir(exist_ok=True)
    (directory / "node.sh").replace(directory / "bin" / "node")
    (metadata := directory / "laila_lab_tests-0.dist-info").mkdir(exist_ok=True)
    for name, text in _PLUGIN.items():
        (metadata / name).write_text(text, encoding="ascii")
    for path in (directory, *directory.rglob("*")):
        path.chmod(0o755)


def error_in(output: str) -> str:
    """Return the lines of a command's output that look like its error, in one line."""
    return " | ".join(error_lines(output.partition(_ISOLATED_RUN)[0]))


def parse_event(line: bytes) -> Event | None:
    """Return an event of a hook, or that of Go's test2json in the same form; None for any other line."""
    try:
        event = json.loads(line)
        if "kind" in event:
            return dict(event)
        kind = {"run": "begin", "pass": "end"}[event["Action"]]
        if "/" in event["Test"]:
            return None
        moment = datetime.fromisoformat(event["Time"]).timestamp()
        return {"kind": kind, "test": f"{event['Package']} {event['Test']}", "time": moment, "error": ""}
    except ValueError, LookupError, TypeError:
        return None
