"""Record unexpected exits of nodes, and restart the nodes whose restart policy asks for it."""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from functools import partial

from laila.errors import LabError
from laila.lab.drivers.base import Driver, NodeState, unsupported_reason
from laila.lab.drivers.capabilities import Restarts, Unsupported
from laila.lab.faults.base import Unrecovered
from laila.lab.remote.supervisor import last_line
from laila.system.runtime.concurrency import wait_until
from laila.system.runtime.threads import in_threads

POLL_INTERVAL = 0.5
"""Seconds between two polls of a node."""


@dataclass(slots=True)
class Exit:
    """An unexpected exit. Times are on the controller's monotonic clock."""

    node: str
    at: float
    text: str
    back: float = math.inf
    """When the node was ready again; infinite until then."""
    final: bool = False
    """Whether the node stays down."""


@dataclass(slots=True)
class ExitWatch:
    """Watches the nodes of a trial."""

    driver: Driver
    stopped_by_fault: Callable[[str], bool] = lambda node: False
    """Whether a fault has stopped the node, or is about to."""
    exited: Callable[[str, str], None] = lambda node, text: None
    """Called for each exit before the node is restarted; the node's client programs have died with it."""
    ready: Callable[[str], None] = lambda node: None
    """Waits until a restarted node works. Raises LabError."""
    exits: list[Exit] = field(default_factory=list)
    finished: set[str] = field(default_factory=set)
    """The one-shot services that have done their work. Their exits are expected."""
    _over: threading.Event = field(default_factory=threading.Event)

    def watching(self) -> AbstractContextManager[None]:
        """Watch the nodes for the duration of the block, each in its own thread because a restart can be slow."""
        tasks = {f"exits of {name}": partial(self._watch, name) for name in self.driver.topology.names}
        return in_threads(tasks, self._over)

    def settle(self, timeout: float) -> None:
        """Wait up to `timeout` seconds until no node is restarting, so that the next fault can be injected."""
        wait_until(
            lambda: not any(map(self._restarting, self.driver.topology.names)),
            timeout,
            interval=POLL_INTERVAL / 4,
        )

    def down(self, node: str) -> str:
        """Describe the exit after which a node is still down; empty if it is running."""
        last = next((event for event in reversed(self.exits) if event.node == node), None)
        if last is None or not last.final:
            return ""
        return "" if self.driver.state(node) is NodeState.RUNNING else last.text

    def require_running(self) -> None:
        """Raise Unrecovered if a node exited by itself and is still down, even if clients work without it."""
        if exits := {text for node in {event.node for event in self.exits} if (text := self.down(node))}:
            raise Unrecovered(f"{'; '.join(sorted(exits))}, and nothing restarts it")

    def since(self, moment: float) -> list[Exit]:
        """Return the exits noticed at or after a time on the monotonic clock."""
        return [event for event in self.exits if event.at >= moment]

    def covers(self, node: str, began: float, ended: float, grace: float) -> bool:
        """Whether an exit of the node explains the failure of one of its clients in this interval."""
        return any(
            event.node == node and began <= event.back + grace and event.at - POLL_INTERVAL <= ended
            for event in self.exits
        )

    def summary(self) -> str:
        """Describe the last exit and the number of exits of each node; empty if there were none."""
        last = {event.node: event.text for event in self.exits}
        counts = {node: sum(event.node == node for event in self.exits) for node in last}
        return "; ".join(
            text + (f" ({counts[node]} times in all)" if counts[node] > 1 else "")
            for node, text in last.items()
        )

    def _restarting(self, node: str) -> bool:
        if any(event.node == node and not event.final and event.back == math.inf for event in self.exits):
            return True
        exited = self._has_exited(node)
        return exited and not self.stopped_by_fault(node) and not self.down(node)

    def _has_exited(self, node: str) -> bool:
        if self.driver.state(node) is not NodeState.EXITED:
            return False
        if self.driver.has_finished(node):
            self.finished.add(node)
            return False
        return True

    def _watch(self, node: str) -> None:
        before = ""
        while not self._over.wait(POLL_INTERVAL):
            if self.stopped_by_fault(node):  # only the engine could say more, and asking it is slow
                before = ""
                continue
            try:
                exited = self._has_exited(node)
                started = _started_at(self.driver, node)
            except LabError:
                continue
            if self.stopped_by_fault(node):  # checked again: a fault may have begun during the calls above
                before = ""
            elif exited or (before and started != before):
                self._restart(node)
                before = ""
            else:
                before = started

    def _restart(self, node: str) -> None:
        event = Exit(node, time.monotonic(), f"{node} exited by itself{_exit_details(self.driver, node)}")
        self.exits.append(event)
        self.exited(node, event.text)
        try:
            event.final = self._over.is_set() or not _restart_by_policy(self.driver, node)
            if not event.final:
                self.ready(node)
        except LabError as error:
            event.final = True
            event.text += f", and did not become ready again: {error}"
        if not event.final:
            event.back = time.monotonic()
            event.text += " and was restarted by its policy"


def _exit_details(driver: Driver, node: str) -> str:
    """Describe the exit code and the last log line of a node, as far as they are known."""
    try:
        ending = driver.exit_status(node)
        message = last_line(driver.logs(node).decode("utf-8", "replace"), "").strip()
    except LabError:
        return ""
    code = "" if ending.code is None else f" with code {ending.code}"
    memory = ", killed for lack of memory" if ending.oom else ""
    return f"{code}{memory}" + (f" ({message[-200:]})" if message else "")


def _started_at(driver: Driver, node: str) -> str:
    """Identify the node's latest start; empty if only the lab can start it."""
    try:
        return driver.require(Restarts).started_at(node)
    except Unsupported:
        return ""


def _restart_by_policy(driver: Driver, node: str) -> bool:
    return not unsupported_reason(driver, Restarts) and driver.require(Restarts).restart_by_policy(node)
