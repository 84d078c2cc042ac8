"""The objects that a lab hands to a test: its nodes, and the results of its runs."""

from __future__ import annotations

import shlex
import warnings
from collections.abc import Mapping
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Protocol

from laila.common.line_channel import Output
from laila.lab.checkers.verdict import Judgement, Verdict, worst
from laila.lab.drivers.base import Driver
from laila.lab.history import client_errors
from laila.lab.report import causes
from laila.lab.report.result import RunResult
from laila.lab.report.run_folder import REPORT
from laila.lab.run.client import address_lookup
from laila.lab.run.manual import ManualActions


class LabOfNode(Protocol):
    """The part of a `Lab` that clients, roles and hooks use."""

    @property
    def nodes(self) -> dict[str, Node]: ...

    @property
    def manual(self) -> ManualActions: ...

    @property
    def ports(self) -> set[tuple[str, int]]: ...

    def fault(self, text: str) -> AbstractContextManager[list[str]]: ...


@dataclass(frozen=True, slots=True)
class Node:
    """One node of a lab. All methods raise LabError when they fail.

    Example:
        def test_it_restarts(nodes):
            east = nodes["east"]
            east.kill()
            east.start()
            assert east.exec("myctl", "status").code == 0

    Attributes:
        name: The node's name in the topology.
        lab: The node's lab. Clients, roles and hooks reach the other nodes through `node.lab.nodes`.
    """

    name: str
    _driver: Driver
    lab: LabOfNode

    def exec(self, *argv: str, timeout: float = 30.0) -> Output:
        """Run a program on the node.

        Args:
            *argv: The program and its arguments.
            timeout: How long to wait for it, in seconds.

        Returns:
            Its exit `code`, and its `stdout` and `stderr` as bytes.
        """
        self.lab.manual.note_command(self.name, f"exec {shlex.join(argv)}")
        return self._driver.exec(self.name, argv, timeout=timeout)

    def address(self, port: int) -> str:
        """Return the `host:port` at which this machine reaches a port of the node.

        The address may change when the node restarts, so call this before each connection; the result is cached.

        Args:
            port: The port on which the node listens.

        Raises:
            LabError: The node is neither running nor paused. If a client's `invoke` raises this error before it can
                have sent anything, the operation counts as failed instead of unknown.
        """
        self.lab.ports.add((self.name, port))
        with address_lookup():
            return self._driver.reach(self.name, port)

    @property
    def state(self) -> str:
        """`running`, `paused`, `exited` or `absent`."""
        return self._driver.state(self.name).value

    def logs(self) -> str:
        """Return everything that the node has written, across all its restarts."""
        return self._driver.logs(self.name).decode("utf-8", "replace")

    def kill(self) -> None:
        """Kill the node with SIGKILL, along with every program that runs on it."""
        self.lab.manual.kill(self.name)

    def start(self) -> None:
        """Start the node again with the same state, reapply the active faults, and wait until it is ready.

        Under `pause`, `pids`, `nofile` or `oom` it cannot become ready, so the end of that fault waits for it instead.
        """
        self.lab.manual.start(self.name)

    def pause(self) -> None:
        """Freeze the node."""
        self.lab.manual.pause(self.name)

    def resume(self) -> None:
        """Resume the node after `pause`."""
        self.lab.manual.resume(self.name)

    def __str__(self) -> str:
        return self.name


@dataclass(frozen=True, slots=True)
class TrialResult:
    """The result of `Lab.run` or `Lab.run_steps`.

    Example:
        result = lab.run("register", client=Client, faults="kill")
        print(result.verdict, result.folder)
        result.check()

    Attributes:
        result: Everything in the run's `result.json`, such as `client_errors` and `idle_links`.
        judgements: The checkers' results, one for each check and key.
        summary: A sentence that describes the trial; empty if it ended with an error.
        error: Why the trial proves nothing, or that the system did not recover; otherwise empty.
        step_verdict: The verdict of `Lab.run_steps`, which has no judgements; None for a trial.
    """

    result: RunResult = field(repr=False)
    judgements: tuple[Judgement, ...] = ()
    summary: str = ""
    error: str = ""
    step_verdict: Verdict | None = None
    _read: set[str] = field(default_factory=set, init=False, repr=False, compare=False)

    @property
    def folder(self) -> Path:
        """The directory with the report, the history and the logs."""
        return self.result.directory

    @property
    def faults(self) -> tuple[Mapping[str, Any], ...]:
        """The injected faults, each with its `spec`, `nodes`, `proof`, `proof_of_healing`, `traffic` and times."""
        return self.result.faults

    @property
    def command(self) -> str:
        """The command that reproduces the operations and faults."""
        return self.result.command

    @property
    def unread(self) -> bool:
        """Whether none of `check`, `ok` and `verdict` has been used."""
        return not self._read

    @property
    def verdict(self) -> str:
        """`ok`, `illegal` or `unknown`."""
        found = self.step_verdict or worst(self.judgements)
        self._read.add("verdict")
        return Verdict.UNKNOWN.value if self.error and found is Verdict.OK else found.value

    @property
    def ok(self) -> bool:
        """Whether the verdict is `ok`."""
        return self.verdict == Verdict.OK.value

    def check(self) -> TrialResult:
        """Assert that the verdict is `ok`, and return this result.

        Warns about each volume that a power loss could not affect.

        Raises:
            AssertionError: The verdict is `illegal` or `unknown`. The message has the causes and the report's path.
        """
        __tracebackhide__ = True  # pytest shows the test's line, not this source
        if self.ok:
            for text in self.result.unaffected_volumes:
                warnings.warn(text, stacklevel=2)
            return self
        undecided = [str(one) for one in self.judgements if one.verdict is Verdict.UNKNOWN]
        lines = [f"verdict: {self.verdict}", self.error, causes.as_text(self.result.causes), *undecided]
        lines += [one.remark for one in self.judgements if one.verdict is Verdict.ILLEGAL]
        text = "\n".join(filter(None, lines)) + client_errors.summarize(self.result.client_errors)
        raise AssertionError(f"{text}\nreport: {self.folder / REPORT}\nagain: {self.command}")
