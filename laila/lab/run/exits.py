"""Unexpected exits of nodes: each is recorded, and the node is restarted where its restart policy says so."""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from functools import partial

from laila.errors import LabError
from laila.lab.drivers.base import Driver, NodeState
from laila.lab.polling import in_threads
from laila.lab.remote.supervisor import until

EVERY = 0.5
"""Seconds between two looks at a node. A look at a container is two requests to the engine."""


@dataclass(slots=True)
class Exit:
    """One unexpected exit. Times are the controller's monotonic clock."""

    node: str
    at: float
    text: str
    back: float = math.inf
    """When the node was ready again; infinite: not yet."""
    final: bool = False
    """Nothing restarts it."""


@dataclass(slots=True)
class ExitWatch:
    """Watches the nodes of a trial."""

    driver: Driver
    away: Callable[[str], bool] = lambda node: False
    """Whether a fault has ended the node, or is about to."""
    exited: Callable[[str, str], None] = lambda node, text: None
    """Called with each exit, before the node is restarted: the programs beside it are gone too."""
    ready: Callable[[str], None] = lambda node: None
    """Waits until a restarted node works. Raises LabError."""
    exits: list[Exit] = field(default_factory=list)
    _over: threading.Event = field(default_factory=threading.Event)

    def watching(self) -> AbstractContextManager[None]:
        """Watch each node in a thread of its own, because a restart may take a while. None restarts after the block."""
        tasks = {f"exits of {name}": partial(self._watch, name) for name in self.driver.topology.names}
        return in_threads(tasks, self._over)

    def settle(self, patience: float) -> None:
        """Wait, for at most `patience` seconds, until no node is between an exit and its restart: faults need it."""
        until(lambda: not any(map(self._restarting, self.driver.topology.names)), patience, EVERY / 4)

    def down(self, node: str) -> str:
        """The text of the exit after which a node is still down; empty when it runs."""
        last = next((one for one in reversed(self.exits) if one.node == node), None)
        if last is None or not last.final:
            return ""
        return "" if self.driver.state(node) is NodeState.RUNNING else last.text

    def since(self, moment: float) -> list[Exit]:
        """The exits that were noticed after a moment of the monotonic clock."""
        return [one for one in self.exits if one.at >= moment]

    def covers(self, node: str, began: float, ended: float, aftermath: float) -> bool:
        """Whether a client beside a node failed because the node had exited."""
        return any(
            one.node == node and began <= one.back + aftermath and one.at - EVERY <= ended
            for one in self.exits
        )

    def summary(self) -> str:
        """Each node that exited, with its last exit and the number of them; empty when there was none."""
        last = {one.node: one.text for one in self.exits}
        counts = {node: sum(one.node == node for one in self.exits) for node in last}
        return "; ".join(
            text + (f" ({counts[node]} times in all)" if counts[node] > 1 else "")
            for node, text in last.items()
        )

    # -- inside

    def _restarting(self, node: str) -> bool:
        if any(one.node == node and not one.final and one.back == math.inf for one in self.exits):
            return True
        exited = self.driver.state(node) is NodeState.EXITED
        return exited and not self.away(node) and not self.down(node)

    def _watch(self, node: str) -> None:
        before = ""
        while not self._over.wait(EVERY):
            try:
                exited, started = self.driver.state(node) is NodeState.EXITED, self.driver.started_at(node)
            except LabError:
                continue
            if self.away(node):  # asked last: a fault may have begun while the driver was asked
                before = ""
            elif exited or (before and started != before):
                self._restart(node)
                before = ""
            else:
                before = started

    def _restart(self, node: str) -> None:
        found = Exit(node, time.monotonic(), f"{node} exited by itself{_how(self.driver, node)}")
        self.exits.append(found)
        self.exited(node, found.text)
        try:
            found.final = self._over.is_set() or not self.driver.restart_by_policy(node)
            if not found.final:
                self.ready(node)
        except LabError as error:
            found.final = True
            found.text += f", and did not become ready again: {error}"
        if not found.final:
            found.back = time.monotonic()
            found.text += " and was restarted by its policy"


def _how(driver: Driver, node: str) -> str:
    """The exit code and the last log line of a node, as far as they are known."""
    try:
        ending = driver.ending(node)
        said = driver.logs(node).decode("utf-8", "replace").strip().rpartition("\n")[2]
    except LabError:
        return ""
    code = "" if ending.code is None else f" with code {ending.code}"
    memory = ", killed for lack of memory" if ending.oom else ""
    return f"{code}{memory}" + (f" ({said[-200:]})" if said else "")
