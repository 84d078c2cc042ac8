"""Record which nodes have which roles during a trial, for the report's timeline. No verdict depends on it.

Roles are polled during the whole trial, not only when a fault needs them. Otherwise the report would miss an unplanned
failover, and the moment at which a deposed primary steps down. Polling does not use the seeded generator.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial

from laila.lab.faults.base import FaultContext
from laila.lab.faults.roles import Roles
from laila.lab.history import ROLE, ROLE_END
from laila.lab.history.record import History
from laila.system.runtime.threads import in_threads

INTERVAL = 1.0
"""Seconds between two queries of a role on one node. Each query may start a process there."""


class RoleWatch:
    """Polls the roles of all nodes, and adds an event to the history for each change.

    The schedule's own queries count too, so a node that is killed as soon as it has a role is not missed.
    """

    def __init__(self, context: FaultContext, history: History) -> None:
        self._context = context
        self._history = history
        self._held: set[tuple[str, str]] = set()
        self._asked: dict[tuple[str, str], float] = {}
        """By role and node: when the latest query with an answer began."""
        self._lock = threading.Lock()
        self._over = threading.Event()

    @contextmanager
    def watching(self, *, polls: bool = True) -> Iterator[None]:
        """Watch during the block. Each node has its own threads, so one that hangs hides no failover.

        Without `polls`, only the queries of the schedule are recorded.
        """
        self._context.on_role = self._record
        tasks = {
            f"role {role} of {node}": partial(self._poll, role, node)
            for role in self._context.role_names
            for node in self._context.names
            if polls
        }
        try:
            with in_threads(tasks, self._over):
                yield
        finally:
            for role, node in sorted(self._held):
                self._history.event(ROLE_END, f"{node} had the role {role} to the end", node=node, role=role)

    def _poll(self, role: str, node: str) -> None:
        roles = Roles(self._context)
        reported = False
        while not self._over.is_set():
            try:
                roles.query(role, node)
            except BaseException as error:  # also pytest.fail; the run ends only if a fault needs the role
                if not reported:
                    self._history.event("note", str(error), node=node)
                reported = True
            self._over.wait(INTERVAL)

    def _record(self, role: str, node: str, why_not: str, asked: float) -> None:
        key = (role, node)
        with self._lock:
            if asked < self._asked.get(key, 0.0):
                return
            self._asked[key] = asked
            if why_not and key in self._held:
                self._held.remove(key)
                text = f"{node} no longer has the role {role}: {why_not}"
                self._history.event(ROLE_END, text, node=node, role=role, at=asked)
            elif not why_not and key not in self._held:
                self._held.add(key)
                self._history.event(ROLE, f"{node} has the role {role}", node=node, role=role, at=asked)
