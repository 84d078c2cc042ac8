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
from laila.errors import BadConfig
from laila.lab.checkers.verdict import Judgement, Verdict, worst
from laila.lab.drivers.base import Driver
from laila.lab.history import client_errors
from laila.lab.report import causes, run_folder
from laila.lab.run.client import address_lookup
from laila.testing.manual import ManualActions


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
    """A trial that was played. `folder` has its report and its history."""

    said: str
    """A sentence that says what was done."""
    judgements: tuple[Judgement, ...]
    faults: tuple[dict[str, Any], ...]
    """The faults with their proofs: `spec`, `nodes`, `proof`, `proof_of_healing`, `traffic`, times."""
    folder: Path
    command: str = ""
    """The command that repeats the same operations and faults."""
    trouble: str = ""
    """Why the trial shows nothing; empty if it does."""
    facts: Mapping[str, Any] = field(default_factory=dict, repr=False)
    """The facts of `result.json`, such as `client_errors` and `spared`."""
    _asked: set[str] = field(default_factory=set, init=False, repr=False, compare=False)

    @property
    def unread(self) -> bool:
        """Whether nobody has asked for the verdict, by `check`, `ok` or `verdict`."""
        return not self._asked

    @property
    def verdict(self) -> str:
        """`ok`, `illegal` or `unknown`."""
        found = worst(self.judgements)
        self._asked.add("verdict")
        return Verdict.UNKNOWN.value if self.trouble and found is Verdict.OK else found.value

    @property
    def ok(self) -> bool:
        return self.verdict == Verdict.OK.value

    def _causes(self) -> str:
        """The causes with their circumstances, which are in the folder; without it, the illegal judgements."""
        try:
            return causes.as_text(run_folder.read(self.folder, history=False).result.facts["causes"])
        except (BadConfig, KeyError):
            return "\n".join(str(one) for one in self.judgements if one.verdict is Verdict.ILLEGAL)

    def check(self) -> TrialResult:
        """Return this result if the verdict is ok; else raise AssertionError with the problems and the report.

        An ok verdict gives a warning for each volume that a power loss could not strike.
        """
        __tracebackhide__ = True  # pytest shows the test's line, and not this source
        if self.ok:
            for text in self.facts.get("spared", ()):
                warnings.warn(text, stacklevel=2)
            return self
        lines = [str(one) for one in self.judgements if one.verdict is Verdict.UNKNOWN]
        if self.verdict == Verdict.ILLEGAL.value:
            lines.insert(0, self._causes())
        text = "\n".join(filter(None, [f"verdict: {self.verdict}", self.trouble, *lines]))
        text += client_errors.told(self.facts)
        raise AssertionError(f"{text}\nreport: {self.folder / 'report.html'}\nagain: {self.command}")
