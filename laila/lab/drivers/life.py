"""What time does to a deployment after its first start, as events that a driver applies to the copy."""

from __future__ import annotations

import abc
from collections.abc import Collection, Sequence

from laila.lab.drivers.capabilities import Capability

STOP_GRACE = 1
"""Seconds that a container gets to stop. A node that the others cannot do without would wait much longer."""


class Life(Capability):
    """Takes a copy through the events of a deployment's life.

    Each event returns once everything is up again. Its result says why something is not, and is otherwise empty. The
    caller has disconnected from the nodes that stop. The programs of `Deployment.open_application` outlast an event,
    unless they would keep a part of the copy alive.
    """

    missing = "the lab has not created these nodes from the files of a deployment"

    @abc.abstractmethod
    def restart(self, nodes: Collection[str]) -> str:
        """Restart these nodes, and everything beside the system's nodes. What runs once at a start runs again."""

    @abc.abstractmethod
    def recreate(self) -> str:
        """Remove all containers, and start new ones on the copy's volumes."""

    @abc.abstractmethod
    def problem(self) -> str:
        """Wait until everything is up, and return why it is not. A program may exit soon after it counted as up."""

    @abc.abstractmethod
    def not_covered(self) -> Sequence[str]:
        """Return what the events so far could not show, each as the end of a sentence."""


class HostLife(Life):
    """The life of a deployment on one machine, which reboots, and whose real volumes are within reach."""

    missing = "these nodes do not share a machine that the lab can reboot"

    @abc.abstractmethod
    def reboot(self) -> str:
        """Kill all containers, and start them as the engine would."""

    @abc.abstractmethod
    def abandoned_data(self) -> str:
        """Say which data the real nodes would leave behind, because their volumes have other names now, or ""."""

    @abc.abstractmethod
    def real_volumes(self) -> Sequence[str]:
        """Return the names of the real deployment's volumes on whose files the copy can be started."""

    @abc.abstractmethod
    def start_on_real_volumes(self) -> str:
        """Like `recreate`, but with the files of `real_volumes`, which stay unchanged. `recreate` undoes it."""
