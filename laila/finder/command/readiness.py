"""Finds out whether the services of a compose file are ready, which the file says only if it has health checks."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Collection

from laila.errors import LabError
from laila.lab.drivers.base import NodeState
from laila.lab.drivers.capabilities import Restarts
from laila.lab.drivers.compose.commands import CommandAccess
from laila.lab.drivers.error_lines import error_lines
from laila.lab.run.lab import LabController

_PORT_TIMEOUT = 180.0
"""Seconds to wait for busy services while a published port does not listen."""
_WORK_TIMEOUT = 20.0
"""Seconds to wait for busy services once all published ports listen."""
IDLE_ROUNDS = 4
"""For how many seconds nothing must happen before the lab gives up on a port."""
_MAX_RESTARTS = 5


class Readiness:
    """Looks after the nodes while no trial does. Methods raise LabError if a node has crashed for good."""

    def __init__(self, lab: LabController) -> None:
        self._lab = lab
        self._restarts = Counter[str]()

    def wait(self, *, for_work: bool = False) -> bool:
        """Wait until the published ports listen, or the services have stopped trying. Return whether any was busy.

        With `for_work`, also wait for a service that listens but is still at work, such as one that loads data.
        """
        access = self._lab.driver.require(CommandAccess)
        began = time.monotonic()
        work_timeout = _WORK_TIMEOUT if for_work else 0.0
        idle = 0
        was_busy = False
        while True:
            self.tend()
            listening = self._listening()
            published = access.published_ports()
            nodes = self._lab.topology.nodes
            is_silent = any(
                published.get(node.service or node.name, set()) - listening[node.name] for node in nodes
            )
            timeout = _PORT_TIMEOUT if is_silent else work_timeout
            if time.monotonic() >= began + timeout or idle >= (IDLE_ROUNDS if is_silent else 1):
                return was_busy
            is_busy = access.is_busy()
            idle = 0 if is_busy else idle + 1
            was_busy = was_busy or is_busy

    def state(self) -> object:
        """Return what changes as the services come up."""
        return self._listening(), self._restarts.copy()

    def tend(self) -> None:
        """Restart the nodes that have exited as their policies say, and retire those that have done their work."""
        lab = self._lab
        driver = lab.driver
        for name in lab.topology.names:
            if driver.state(name) is not NodeState.EXITED:
                continue
            code = driver.exit_status(name).code
            is_hopeless = (
                self._restarts[name] >= _MAX_RESTARTS and not driver.require(CommandAccess).is_busy()
            )
            if not is_hopeless and driver.require(Restarts).restart_by_policy(name):
                self._restarts[name] += 1
            elif code == 0 and not is_hopeless and len(lab.topology.names) > 1:
                lab.retire([name])
            else:
                lines = error_lines(driver.logs(name).decode("utf-8", "replace"))
                raise LabError(
                    f"{name} exited with code {code} without any fault: {'; '.join(lines) or 'no output'}"
                )

    def retire_finished(self, needed: Collection[str]) -> None:
        """Retire the slow one-shot services: those that have exited with 0, and have no part in any test."""
        driver = self._lab.driver
        for name in set(self._lab.topology.names) - set(needed):
            if driver.state(name) is NodeState.EXITED and driver.exit_status(name).code == 0:
                self._lab.retire([name])

    def _listening(self) -> dict[str, set[int]]:
        interception = self._lab.interception
        interception.begin(self._lab.topology.names)
        return {name: interception.listening_ports(name) for name in self._lab.topology.names}
