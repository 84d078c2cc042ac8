"""The objects that a lab gives to a test: its nodes, and the results of trials."""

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
    """A node by its name. All methods raise LabError with the reason when they fail."""

    name: str
    _driver: Driver
    lab: LabOfNode
    """The lab of the node: `node.lab.nodes["primary"]` is another node."""

    def exec(self, *argv: str, timeout: float = 30.0) -> Output:
        """Run a program beside the node. Returns its `code`, `stdout` and `stderr`."""
        self.lab.manual.note_command(self.name, f"exec {shlex.join(argv)}")
        return self._driver.exec(self.name, argv, timeout=timeout)

    def address(self, port: int) -> str:
        """The `host:port` at which this machine reaches a port of the node. It may change after `start`, so ask for it
        before each connection: it comes from a cache. Raises LabError for a node that neither runs nor is paused.

        If `invoke` of a client ends with that error before it can have sent anything, the outcome is `fail`.
        """
        self.lab.ports.add((self.name, port))
        with address_lookup():
            return self._driver.reach(self.name, port)

    @property
    def state(self) -> str:
        """`running`, `paused`, `exited` or `absent`."""
        return self._driver.state(self.name).value

    def logs(self) -> str:
        """Everything that the node wrote, in all its starts."""
        return self._driver.logs(self.name).decode("utf-8", "replace")

    def kill(self) -> None:
        """Kill the node with SIGKILL, and with it every program beside it."""
        self.lab.manual.kill(self.name)

    def start(self) -> None:
        """Start it again on the same state, and wait until it is ready. Faults that last are applied to it again.
        During `pause`, `pids`, `nofile` or `oom` it cannot become ready; the end of that fault waits for it instead.
        """
        self.lab.manual.start(self.name)

    def pause(self) -> None:
        """Freeze the node."""
        self.lab.manual.pause(self.name)

    def resume(self) -> None:
        """Continue the node after `pause`."""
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
        step_failed: Whether a step of `Lab.run_steps` found a violation.
    """

    result: RunResult = field(repr=False)
    judgements: tuple[Judgement, ...] = ()
    summary: str = ""
    error: str = ""
    step_failed: bool = False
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
        found = Verdict.ILLEGAL if self.step_failed else worst(self.judgements)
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
        text = "\n".join(filter(None, lines)) + client_errors.summarize(self.result.client_errors)
        raise AssertionError(f"{text}\nreport: {self.folder / REPORT}\nagain: {self.command}")
