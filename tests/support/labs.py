"""What the lab's tests need more than once: small efforts, registered runs, a channel whose other end is the test."""

from __future__ import annotations

import contextlib
import functools
import io
import os
import queue
import re
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest

from laila.cli.main import main, make_parser
from laila.errors import LabError
from laila.lab.drivers import Choice
from laila.lab.drivers.base import Driver
from laila.lab.drivers.client_connection import RemoteClient
from laila.lab.remote import supervisor
from laila.lab.report.result import RunResult
from laila.lab.run import trial_steps
from laila.lab.run.exits import ExitWatch
from laila.lab.run.lab import LabController
from laila.lab.run.plan import Plan, RunOptions, plan_check
from laila.lab.run.progress import ProgressDisplay
from laila.lab.run.steps import Step
from laila.lab.topology import Topology
from laila.promises import commands
from laila.promises.builtin_topologies import replicated
from laila.promises.nodes import PoolSpec, laila_node
from laila.promises.steps import FINAL_STEPS, PEERING, READY
from laila.promises.system import LailaSystem
from laila.promises.thresholds import LailaThresholds
from laila.system.line_channel import LineChannel
from tests.support import forked

IMPORTS = ("laila.cli.lab.check",)
"""What a forked controller of a lab needs."""
MUTANTS = Path(__file__).parents[1] / "promises" / "mutants"
PEERING_CHECK = (*READY, *PEERING, *FINAL_STEPS)
QUICK = LailaThresholds(
    load_pause=0.3,
    small=3,
    array_bytes=1 << 20,
    load_duration=0.8,
    min_writes=20,
    min_ops_after_heal=10,
    ready_within=120.0,
    stranger_duration=0.3,
)
FORGETFUL = (PoolSpec("scratch", "memory"), PoolSpec("durable", "memory"))
"""A node that calls a pool durable and keeps it in memory."""


def collects(test: Callable[..., None]) -> Callable[..., None]:
    """For tests that call `laila lab gc`, and those whose labs it would take: it looks at the whole engine, so they go
    one by one. The first word of their group lets them wait for the engine (tests/support/scheduling.py).
    """
    return pytest.mark.xdist_group("container laila lab gc")(pytest.mark.usefixtures("only_collector")(test))


def break_nodes(monkeypatch: pytest.MonkeyPatch, mutants: str) -> None:
    """Every program of the nodes runs with these mutants in it, which are joined by `+`."""
    paths = [
        str(MUTANTS),
        *(str(MUTANTS / name) for name in mutants.split("+")),
        os.environ.get("PYTHONPATH", ""),
    ]
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join(filter(None, paths)))


def with_thresholds(topology: Topology, thresholds: LailaThresholds | None) -> Topology:
    assert isinstance(topology.system, LailaSystem)
    return replace(topology, system=replace(topology.system, fixed_thresholds=thresholds))


def run_check(
    topology: Topology,
    driver: str,
    out: Path,
    steps: Sequence[Step] = (),
    thresholds: LailaThresholds | None = QUICK,
    **changes: Any,
) -> tuple[RunResult, Path]:
    """A small check in this process; without `steps` the standard check."""
    topology = with_thresholds(topology, thresholds)
    topology, plan = plan_steps(topology, steps) if steps else plan_check(topology)
    result = run_plan(topology, plan, RunOptions(7, out, driver=Choice(driver, "a test"), **changes))
    return result, result.directory


def run_plan(
    topology: Topology, plan: Plan, options: RunOptions, progress: ProgressDisplay | None = None
) -> RunResult:
    """Run a plan as `laila lab check` does."""
    with LabController(topology, options, progress) as running:
        return running.run(plan, last=True)


def plan_steps(topology: Topology, steps: Sequence[Step]) -> tuple[Topology, Plan]:
    """Plan a check that runs only these steps, after those that start the nodes."""
    starting = {step.key for step in LailaSystem().start_steps(topology)}
    others = tuple(step for step in steps if step.key not in starting)
    return LailaSystem().for_check(topology), Plan(steps=others, trial=False)


def check_steps(topology: Topology, trial: Plan | None = None) -> tuple[Step, ...]:
    """Return the steps of the standard check, or of a check with only this trial."""
    topology, plan = plan_check(topology, trial)
    trial_and_verdicts = trial_steps.steps(topology, plan)
    return (*LailaSystem().start_steps(topology), *plan.steps, *trial_and_verdicts, *plan.final_steps)


def no_exits() -> ExitWatch:
    """A watch without nodes, for a trial that has no driver."""
    return ExitWatch(SimpleNamespace(topology=SimpleNamespace(names=())))  # type: ignore[arg-type]  # all that it asks for


def only(*keys: str) -> tuple[Step, ...]:
    """Nodes that see each other, and then these steps on peering."""
    return tuple(step for step in PEERING_CHECK if step.key in ("start", "links", *keys))


def states(result: RunResult) -> dict[str, str]:
    return {step.key: step.state for step in result.steps}


def evidence(result: RunResult, key: str) -> str:
    """What a step said, all of it."""
    return next("\n".join((step.detail, *step.evidence)) for step in result.steps if step.key == key)


def with_pools(topology: Topology, pools: tuple[PoolSpec, ...]) -> Topology:
    for name in topology.names:
        topology = with_node(topology, name, pools=pools)
    return topology


def with_node(topology: Topology, name: str, **changes: Any) -> Topology:
    """The topology with other settings for one laila node, or for the stranger."""
    system, changed = topology.system, replace(laila_node(topology, name), **changes)
    assert isinstance(system, LailaSystem)
    if name in topology.names:
        return replace(topology, system=replace(system, nodes={**system.nodes, name: changed})).completed()
    return replace(topology, system=replace(system, stranger=changed)).completed()


def open_client(driver: Driver, node: str, argv: Sequence[str] = ()) -> RemoteClient:
    """A client program on a laila node; by default the client of its memory."""
    return RemoteClient(driver.open(node, argv or commands.command("node", wait="30")), node)


def secret_file(driver: Driver, node: str) -> str:
    """The path of a running laila node's secret, as the node sees it."""
    return driver.exec(node, ["printenv", "LAILA_SECRET_FILE"]).stdout.decode().strip()


def forgetful() -> Topology:
    return with_pools(replicated(), FORGETFUL)


def command(*words: str) -> list[str]:
    return [sys.executable, "-m", "laila.cli.main", "lab", *words]


def started(*words: str, **options: Any) -> subprocess.Popen[str]:
    """Start `laila lab …` in a process of its own, and pipe its output."""
    return forked.Forked(command(*words), imports=IMPORTS, stdout=subprocess.PIPE, text=True, **options)


def typed(*words: str, timeout: float = 600) -> subprocess.CompletedProcess[str]:
    """Run `laila lab …` as a person does, in a process of its own."""
    done = forked.run(command(*words), imports=IMPORTS, text=True, timeout=timeout)
    return _checked(words, done.returncode, done.stdout, done.stderr)


cached_parser = functools.cache(make_parser)
"""Building the parser of `laila lab` takes longer than most of the commands that tests give it."""


def lab(*words: str) -> subprocess.CompletedProcess[str]:
    """Run `laila lab …` in this process, which saves the half second that every start of a program costs."""
    out, err = (io.TextIOWrapper(io.BytesIO(), encoding="utf-8", write_through=True) for _ in range(2))
    with (
        contextlib.redirect_stdout(out),
        contextlib.redirect_stderr(err),
        mock.patch("laila.cli.main.make_parser", cached_parser),
    ):
        try:
            code = main(["lab", *words])
        except SystemExit as end:  # --help
            code = int(end.code or 0)
    output = [stream.buffer.getvalue().decode() for stream in (out, err)]  # type: ignore[attr-defined]  # of BytesIO
    return _checked(words, code, *output)


def _checked(words: Sequence[str], code: int, out: str, err: str) -> subprocess.CompletedProcess[str]:
    """Assert that a command's output fits a terminal, and return it unwrapped."""
    if not {"logs", "exec"}.intersection(words[:1]):  # these pass on the output of a node
        assert_fits(err if "--json" in words else out + err)
        out, err = unwrapped(out), unwrapped(err)
    return subprocess.CompletedProcess(words, code, out, err)


def assert_fits(output: str) -> None:
    """Only a path or a command may make a line longer than 120 characters, and no key has its prefix."""
    for line in output.splitlines():
        assert len(line) <= 120 or re.fullmatch(r"(repeat|again): .*|(\S+:)? *\S*/\S*", line), line
        assert not re.search(r"[0-9a-f]{8}(-\d+)?-(register|cas|lock|elements|queue)", line), line


def unwrapped(output: str) -> str:
    """Join wrapped lines, so that a test finds a message wherever it was broken. pytest starts them with `E`."""
    lines: list[str] = []
    previous = ""
    for line in output.split("\n"):
        word = re.match(r"E? +(\S*`[^`]*`\S*|(laila lab|pip install) .*|\S+)", line)
        if lines and word and len(f"{previous} {word[1]}") > 120:
            lines[-1] += f" {line[word.start(1) :]}"
        else:
            lines.append(line)
        previous = line
    return "\n".join(lines)


def interrupted(words: Sequence[str], when: Callable[[str], bool], number: signal.Signals) -> tuple[int, str]:
    """Start `laila lab …`, send a signal as soon as a line of its output says so; exit code and output."""
    with started(*words, stderr=subprocess.STDOUT) as process:
        assert process.stdout is not None
        lines = []
        for line in process.stdout:
            lines.append(line)
            if when(line):
                process.send_signal(number)
                break
        rest, _ = process.communicate(timeout=90)
        return process.returncode, unwrapped("".join(lines) + rest)


def processes_of(run_id: str) -> list[int]:
    return supervisor.marked((supervisor.RUN, run_id))


class TestedEnd(LineChannel):
    """A channel: what is sent to it lies in `sent`, what it says is put into `says` (None ends it)."""

    __test__ = False  # not a test class, though its name begins like one

    def __init__(self) -> None:
        self.sent: queue.Queue[bytes] = queue.Queue()
        self.says: queue.Queue[bytes | None] = queue.Queue()
        self.closed = False

    def send(self, line: bytes) -> None:
        if self.closed:
            raise LabError("the program on the node has exited")
        self.sent.put(line)

    def lines(self) -> Iterator[bytes]:
        while (line := self.says.get()) is not None:
            yield line

    def stderr(self) -> str:
        return "first\nlast words\n"

    def close(self, timeout: float = 5.0) -> int | None:
        self.closed = True
        self.says.put(None)
        return 0
